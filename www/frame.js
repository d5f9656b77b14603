// Encodes records, and decodes frames. A frame is a record as it is in a store: eight bytes of length (big-endian),
// then the record in protobuf's wire format, as defined in core/proto/log.proto.

/** Size of a frame's length field, which is in front of the record. */
export const LENGTH_BYTES = 8;

export const VARINT = 0;
const FIXED64 = 1;
const BYTES = 2;
const FIXED32 = 5;

const VALUE = 1;
const OFFSET = 2;
const TIMESTAMP_MS = 5;
const KEY = 6;
const HEADERS = 7;
const BATCH_REMAINING = 8;
const PRODUCER_ID = 10;
const PRODUCER_SEQUENCE = 11;
const GAP_RECORDS = 12;
const TIMES = 14;
const CHECKSUM = 15;

/**
 * @typedef {"length" | "value" | "offset" | "timestamp_ms" | "key" | "headers" | "batch_remaining"
 *   | "producer_id" | "producer_sequence" | "times" | "checksum" | "other"} FieldName
 */

/**
 * A field's byte positions in a frame. Its tag, followed by any length prefix, begins at `start`. Its content runs from
 * `content` to `end` (exclusive).
 *
 * @typedef {{ field: FieldName, start: number, content: number, end: number }} Part
 */

/**
 * Bytes backed by a non-shared buffer. From TypeScript 5.7 on this is `Uint8Array<ArrayBuffer>`, which `Blob` and
 * `crypto` accept; earlier versions have no such type.
 *
 * @typedef {ReturnType<Uint8ArrayConstructor["of"]>} Bytes
 */

/** @typedef {{ name: string, value: Bytes }} Header */

/** @typedef {{ id: Bytes, sequence: bigint }} Producer a producer's id, and the sequence number of its record */

/**
 * A record that was read from a log.
 *
 * @typedef {object} LogRecord
 * @property {bigint} offset the record's number in the log; a bigint, because it is a u64
 * @property {Bytes} value the value that was appended
 * @property {Bytes | undefined} key
 * @property {Header[]} headers
 * @property {number | undefined} timestampMs the record's own timestamp in milliseconds since 1970-01-01 UTC, if it has
 *   one
 * @property {number | undefined} appendedMs when the record was appended, in the same unit, if it has a timestamp
 * @property {Producer | undefined} producer
 * @property {number} batchRemaining number of records that follow in the same batch
 * @property {boolean} isGap whether this is not a record but a gap: offsets removed on purpose, the last of which is
 *   `offset`
 * @property {bigint | undefined} checksum XXH3-64 of all bytes before it; records written by the Go program of the book
 *   "Distributed Services with Go" have none
 * @property {Bytes} frame the bytes of the whole frame
 * @property {Part[]} parts the place of each field in `frame`, in order; together they cover the frame
 */

/**
 * A record to append. Strings are encoded as UTF-8. A string with half of a surrogate pair is refused.
 *
 * @typedef {object} NewRecord
 * @property {Uint8Array | string} value
 * @property {Uint8Array | string | undefined} [key] an empty key means none
 * @property {{ name: string, value: Uint8Array | string }[]} [headers]
 * @property {number | undefined} [timestampMs] milliseconds since 1970-01-01 UTC; 0 means none
 * @property {number | undefined} [appendedMs] if this record is a copy: when the original was appended; the current
 *   time by default
 * @property {{ id: Uint8Array | string, sequence: bigint } | undefined} [producer] the producer's id and the sequence
 *   number of this record. The log appends such a record only once, however often it is sent. An id has at most 32
 *   bytes; an empty id means no producer
 */

/**
 * Decodes one whole frame. Does not verify the checksum: the log did that when it read the frame.
 *
 * @param {Bytes} frame
 * @returns {LogRecord}
 * @throws {RangeError} if the bytes are not a frame
 */
export function decodeFrame(frame) {
  const reader = new FrameReader(frame);
  if (frame.length < LENGTH_BYTES || frameEnd(frame, 0) !== frame.length) throw new RangeError(WRONG_LENGTH);
  return reader.decode(0, frame.length);
}

/**
 * Decodes the records of consecutive frames. Leaves out gaps.
 *
 * @param {Bytes} frames
 * @returns {LogRecord[]}
 * @throws {RangeError} if the bytes are not frames
 */
export function decodeFrames(frames) {
  const reader = new FrameReader(frames);
  const records = [];
  for (let record; (record = reader.next()); ) records.push(record);
  return records;
}

const WRONG_LENGTH = "the length field of a frame does not match its size";

/**
 * Decodes consecutive frames one at a time. That is faster than `decodeFrames` for a caller that keeps few records,
 * because the garbage collector has to copy all objects that are still in use.
 */
export class FrameReader {
  #frames;
  #buffer;
  #byteOffset;
  #view;
  #fields;
  /** The position of the next frame. */
  #at = 0;
  /** How many parts the last frame had. Most frames have as many, and an array of the right size saves growing it. */
  #partCount = 1;

  /** @param {Bytes} frames */
  constructor(frames) {
    this.#frames = frames;
    this.#buffer = frames.buffer;
    this.#byteOffset = frames.byteOffset;
    this.#view = new DataView(frames.buffer, frames.byteOffset, frames.length);
    this.#fields = new FieldReader(frames);
  }

  /**
   * Returns the next record, or undefined after the last one. Skips gaps.
   *
   * @throws {RangeError} if the bytes are not frames
   */
  next() {
    const frames = this.#frames;
    while (this.#at < frames.length) {
      const start = this.#at;
      if (frames.length - start < LENGTH_BYTES) throw new RangeError("a frame is cut short");
      const end = frameEnd(frames, start);
      if (end > frames.length) throw new RangeError(WRONG_LENGTH);
      const record = this.decode(start, end);
      this.#at = end;
      if (!record.isGap) return record;
    }
    return undefined;
  }

  /** Returns the record of the last frame, without moving on. Returns undefined if that is a gap, or there is none. */
  last() {
    const frames = this.#frames;
    let start = 0;
    for (let end; (end = frameEnd(frames, start)) < frames.length; ) start = end;
    return new FrameReader(frames.subarray(start)).next();
  }

  /**
   * Decodes the frame between two positions.
   *
   * @param {number} from
   * @param {number} to
   * @returns {LogRecord}
   */
  decode(from, to) {
    const fields = this.#fields;
    /** @type {Part[]} */
    const parts = new Array(this.#partCount);
    let count = 0;
    parts[count++] = { field: "length", start: 0, content: 0, end: LENGTH_BYTES };
    /** @type {Header[]} */
    const headers = [];
    let value, key, timestampMs, appendedMs, producerId, checksum;
    let offset = 0n;
    let sequence = 0n;
    let batchRemaining = 0;
    let isGap = false;
    /** The latest timestamp of this record and all before it in the log. */
    let latestMs = 0;
    for (let start = from + LENGTH_BYTES; start < to; ) {
      const end = fields.read(start, to);
      const { number, type, content } = fields;
      /** @type {FieldName} */
      let field = "other";
      if (number === VALUE && type === BYTES) {
        field = "value";
        value = this.#bytes(content, end);
      } else if (number === OFFSET && type === VARINT) {
        field = "offset";
        offset = fields.bigint();
      } else if (number === TIMESTAMP_MS && type === VARINT) {
        field = "timestamp_ms";
        latestMs = fields.varint;
      } else if (number === KEY && type === BYTES) {
        field = "key";
        key = content < end ? this.#bytes(content, end) : undefined;
      } else if (number === HEADERS && type === BYTES) {
        field = "headers";
        headers.push(this.#header(content, end));
      } else if (number === BATCH_REMAINING && type === VARINT) {
        field = "batch_remaining";
        batchRemaining = fields.varint;
      } else if (number === PRODUCER_ID && type === BYTES) {
        field = "producer_id";
        producerId = content < end ? this.#bytes(content, end) : undefined;
      } else if (number === PRODUCER_SEQUENCE && type === VARINT) {
        field = "producer_sequence";
        sequence = fields.bigint();
      } else if (number === TIMES && type === BYTES) {
        field = "times";
        const times = fields.packed(content, end);
        appendedMs = times[0] ?? NaN;
        timestampMs = times[1] ?? timestampMs;
      } else if (number === GAP_RECORDS) {
        isGap = true;
      } else if (number === CHECKSUM && type === FIXED64) {
        field = "checksum";
        checksum = this.#view.getBigUint64(content, true);
      }
      parts[count++] = { field, start: start - from, content: content - from, end: end - from };
      start = end;
    }
    if (count !== this.#partCount) parts.length = this.#partCount = count;
    return {
      offset,
      value: value ?? new Uint8Array(),
      key,
      headers,
      timestampMs: timestampMs ?? (latestMs || undefined),
      appendedMs: appendedMs ?? (latestMs || undefined),
      producer: producerId && { id: producerId, sequence },
      batchRemaining,
      isGap,
      checksum,
      frame: this.#bytes(from, to),
      parts,
    };
  }

  /**
   * @param {number} from
   * @param {number} to
   * @returns {Header}
   */
  #header(from, to) {
    const fields = this.#fields;
    let name = "";
    let value;
    for (let at = from; at < to; ) {
      at = fields.read(at, to);
      if (fields.type !== BYTES) continue;
      if (fields.number === 1) name = DECODER.decode(this.#bytes(fields.content, at));
      if (fields.number === 2) value = this.#bytes(fields.content, at);
    }
    return { name, value: value ?? new Uint8Array() };
  }

  /**
   * Returns a view of the bytes between two positions, as `subarray` does, but faster.
   *
   * @param {number} from
   * @param {number} to
   */
  #bytes(from, to) {
    return new Uint8Array(this.#buffer, this.#byteOffset + from, to - from);
  }
}

const DECODER = new TextDecoder();

/**
 * Returns the position after a frame, according to its length field.
 *
 * @param {Uint8Array} frames
 * @param {number} start
 */
export function frameEnd(frames, start) {
  let bytes = 0;
  for (let at = start; at < start + LENGTH_BYTES; at++) bytes = bytes * 256 + (frames[at] ?? 0);
  return start + LENGTH_BYTES + bytes;
}

/**
 * Encodes records for the module's `append_batch`: for each record its length and its fields. The log adds the offset
 * and the checksum.
 *
 * @param {NewRecord[]} records
 * @param {number} [nowMs] the current time, in milliseconds since 1970; 0 if it is unknown
 * @param {ArrayBuffer} [spare] a buffer to reuse; ignored unless the records fit and nearly fill it
 * @returns {Bytes}
 */
export function encodeBatch(records, nowMs = 0, spare) {
  let bytes = 0;
  for (const record of records) bytes += RECORD_BYTES + checked(record?.value, "the value", JSON_ADVICE).length;
  const isSpareFilled = spare !== undefined && bytes <= spare.byteLength && isNearly(bytes, spare.byteLength);
  const output = new Output(isSpareFilled ? spare : new ArrayBuffer(bytes));
  for (const record of records) encodeRecord(output, record, nowMs);
  return output.taken();
}

/**
 * Returns whether a value is a Uint8Array, even one from another realm such as an iframe.
 *
 * @param {unknown} value
 * @returns {value is Uint8Array}
 */
export function isBytes(value) {
  return value instanceof Uint8Array || (ArrayBuffer.isView(value) && toString.call(value) === "[object Uint8Array]");
}

const { toString } = Object.prototype;

/** Ends the message about a value that a log cannot store as it is. */
export const JSON_ADVICE = ". To store JSON, append JSON.stringify(value), and read it with json(record)";

/**
 * Throws unless a value is a string or a Uint8Array: other types would be encoded as no bytes or as wrong ones.
 *
 * @template {Uint8Array | string} T
 * @param {T} value
 * @param {string} what the value's name, for the message
 * @param {string} [advice] is added to the message
 */
function checked(value, what, advice = "") {
  if (typeof value !== "string" && !isBytes(value)) throw new TypeError(`${what} is neither a string nor a Uint8Array; give one of these${advice}`);
  return value;
}

/**
 * @template T
 * @param {T} option
 * @returns {option is NonNullable<T>}
 */
function isGiven(option) {
  return option !== undefined && option !== null;
}

/** Matches half of a surrogate pair without the other half. */
const LONE_SURROGATE = /\p{Surrogate}/u;

/**
 * Returns the bytes of a value. A string is encoded as UTF-8.
 *
 * @param {Uint8Array | string} value
 * @returns {Uint8Array}
 * @throws {RangeError} if a string has half of a surrogate pair, which has no UTF-8
 */
export function toBytes(value) {
  if (typeof value !== "string") return value;
  if (LONE_SURROGATE.test(value)) {
    throw new RangeError("a string contains half of a surrogate pair, which would be lost in UTF-8; give whole characters, or bytes");
  }
  return ENCODER.encode(value);
}

const ENCODER = new TextEncoder();

/**
 * @param {Output} output
 * @param {NewRecord} record
 * @param {number} nowMs the default for `timestampMs` and `appendedMs`
 */
function encodeRecord(output, { value, key, headers, timestampMs, appendedMs, producer }, nowMs) {
  const ms = checkedMs(timestampMs ?? nowMs);
  const start = output.begin(LENGTH_BYTES);
  // `encodeBatch` has checked `value`, but a getter may return something else on this second access.
  output.bytesField(VALUE, checked(value, "the value"));
  output.numberField(TIMESTAMP_MS, ms);
  if (isGiven(key)) output.bytesField(KEY, checked(key, "the key"));
  if (isGiven(headers)) {
    if (!Array.isArray(headers)) throw new TypeError("the headers must be an array of { name, value }");
    for (const header of headers) {
      if (typeof header?.name !== "string") throw new TypeError("the name of a header must be a string; give each header as { name, value }");
      const encoded = new Output(new ArrayBuffer(RECORD_BYTES));
      encoded.bytesField(1, header.name);
      encoded.bytesField(2, checked(header.value, "the value of a header"));
      const bytes = encoded.taken();
      output.varint((HEADERS << 3) | BYTES);
      output.varint(bytes.length);
      output.put(bytes);
    }
  }
  if (isGiven(producer)) {
    output.bytesField(PRODUCER_ID, checked(producer.id, "the producer's id"));
    output.numberField(PRODUCER_SEQUENCE, producer.sequence);
  }
  const isNow = !isGiven(timestampMs) && !isGiven(appendedMs);
  if (ms && !isNow) output.numberField(TIMES, checkedMs(appendedMs ?? nowMs));
  output.endWithLength(start);
}

/** @param {number} ms */
function checkedMs(ms) {
  const isNumber = typeof ms === "number" || typeof ms === "bigint";
  if (!isNumber) throw new TypeError("a timestamp must be a number: the milliseconds since 1970");
  if (ms < 0) throw new RangeError(`a timestamp of ${ms} ms is before 1970; give 0 or more`);
  return ms;
}

/** Typical overhead of a record in bytes: its length, its timestamp, and the tag and length of its value. */
const RECORD_BYTES = 24;
const U32_VALUES = 2 ** 32;
/** Four varint bytes hold 28 bits. */
const U28_VALUES = 2 ** 28;

/**
 * Returns whether a buffer is nearly full: its unused part is at most an eighth of the used part.
 *
 * @param {number} filled number of used bytes
 * @param {number} bytes size of the buffer
 */
function isNearly(filled, bytes) {
  return bytes - filled <= filled >> 3;
}

/**
 * Collects bytes in one growing array, to avoid an allocation per field.
 */
class Output {
  #bytes;
  #end = 0;

  /** @param {ArrayBuffer} buffer ideally as large as the output will be */
  constructor(buffer) {
    this.#bytes = new Uint8Array(buffer);
  }

  /** Returns the bytes written. Copies them out of an oversized buffer, because `postMessage` clones whole buffers. */
  taken() {
    const isNearlyFull = isNearly(this.#end, this.#bytes.length);
    return isNearlyFull ? this.#bytes.subarray(0, this.#end) : this.#bytes.slice(0, this.#end);
  }

  /** @param {Uint8Array} bytes */
  put(bytes) {
    this.#makeRoom(bytes.length);
    this.#bytes.set(bytes, this.#end);
    this.#end += bytes.length;
  }

  /** @param {number | bigint} number a whole number, 0 or more */
  varint(number) {
    this.#makeRoom(10);
    const bytes = this.#bytes;
    let at = this.#end;
    let rest = number;
    if (typeof rest === "number" && !Number.isSafeInteger(rest)) rest = BigInt(rest);
    if (typeof rest === "bigint") {
      for (; rest >= U32_VALUES; rest >>= 7n) bytes[at++] = Number(rest & 0x7fn) | 0x80;
      rest = Number(rest);
    }
    // Work on 28 bits at a time: operations on 32-bit integers are several times as fast.
    for (let high; rest >= U28_VALUES; rest = high) {
      high = Math.floor(rest / U28_VALUES);
      const low = rest - high * U28_VALUES;
      for (let shift = 0; shift < 28; shift += 7) bytes[at++] = (low >>> shift) | 0x80;
    }
    for (; rest >= 0x80; rest >>>= 7) bytes[at++] = rest | 0x80;
    bytes[at++] = rest;
    this.#end = at;
  }

  /**
   * Writes a field of bytes. Writes nothing if it is empty, as proto3 requires.
   *
   * @param {number} number
   * @param {Uint8Array | string} value
   */
  bytesField(number, value) {
    const bytes = toBytes(value);
    if (bytes.length === 0) return;
    this.varint((number << 3) | BYTES);
    this.varint(bytes.length);
    this.put(bytes);
  }

  /**
   * Writes a field that is a number. Writes nothing if it is 0, as proto3 requires.
   *
   * @param {number} number
   * @param {number | bigint} value
   */
  numberField(number, value) {
    const isWhole = typeof value === "bigint" || Number.isInteger(value);
    if (!isWhole || value < 0 || value >= 2 ** 64) throw new RangeError(`${String(value)} is not a whole number from 0 to 2^64 - 1; give one`);
    if (!value) return;
    this.varint((number << 3) | VARINT);
    this.varint(value);
  }

  /**
   * Reserves bytes for a length, and returns the position after them.
   *
   * @param {number} bytes
   */
  begin(bytes) {
    this.#makeRoom(bytes);
    for (const end = this.#end + bytes; this.#end < end; ) this.#bytes[this.#end++] = 0;
    return this.#end;
  }

  /**
   * Fills in the length field that `begin` reserved, with the number of bytes written since `start`.
   *
   * @param {number} start
   */
  endWithLength(start) {
    let at = start;
    for (let rest = this.#end - start; rest > 0; rest = Math.floor(rest / 0x100)) this.#bytes[--at] = rest % 0x100;
  }

  /** @param {number} bytes */
  #makeRoom(bytes) {
    const least = this.#end + bytes;
    if (least <= this.#bytes.length) return;
    const grown = new Uint8Array(Math.max(2 * this.#bytes.length, least));
    grown.set(this.#bytes.subarray(0, this.#end));
    this.#bytes = grown;
  }
}

/** Reads protobuf fields in place, without allocating. The public properties describe the field that was read last. */
export class FieldReader {
  number = 0;
  type = 0;
  /** The position of the field's content, after its tag and any length prefix. */
  content = 0;
  /** The content of a varint field. From 2^53 on it is rounded; see `bigint`. */
  varint = 0;
  #bytes;
  #at = 0;

  /** @param {Uint8Array} bytes */
  constructor(bytes) {
    this.#bytes = bytes;
  }

  /**
   * Reads a field, and returns the position after it.
   *
   * @param {number} start
   * @param {number} limit the end of the message
   * @throws {RangeError} if the bytes are not a field
   */
  read(start, limit) {
    this.#at = start;
    const first = /** @type {number} */ (this.#bytes[start]);
    const type = (this.type = first & 7);
    // All known fields have a tag of one byte.
    if (first < 0x80) this.#at++;
    this.number = first < 0x80 ? first >> 3 : Math.floor(this.#next(limit) / 8);
    let bytes = 0;
    if (type === BYTES) bytes = this.#next(limit);
    else if (type === FIXED64) bytes = 8;
    else if (type === FIXED32) bytes = 4;
    else if (type !== VARINT) throw new RangeError(`a field has the unknown wire type ${type}`);
    this.content = this.#at;
    if (type === VARINT) this.varint = this.#next(limit);
    if (bytes > limit - this.#at) throw new RangeError("a field runs past the end of its record");
    // `>>> 0` lets the engine keep positions as integers.
    return this.#at + (bytes >>> 0);
  }

  /** Returns the exact content of a varint field. */
  bigint() {
    const { varint } = this;
    // V8 converts a 32-bit integer several times as fast as another number.
    if (varint < 2 ** 31) return BigInt(varint | 0);
    return varint <= Number.MAX_SAFE_INTEGER ? BigInt(varint) : readVarint(this.#bytes, this.content).varint;
  }

  /**
   * Returns the numbers of a packed field.
   *
   * @param {number} content
   * @param {number} end
   */
  packed(content, end) {
    const numbers = [];
    for (this.#at = content; this.#at < end; ) numbers.push(this.#next(end));
    return numbers;
  }

  /** Reads a varint. @param {number} limit */
  #next(limit) {
    const bytes = this.#bytes;
    const start = this.#at;
    let sum = 0;
    // Seven bytes hold 49 bits, which a number represents exactly.
    for (let at = start, scale = 1; at < limit && at < start + 7; scale *= 0x80) {
      const byte = /** @type {number} */ (bytes[at++]);
      sum += (byte & 0x7f) * scale;
      if (byte < 0x80) {
        this.#at = at;
        return sum;
      }
    }
    const { varint, end } = readVarint(bytes.subarray(0, limit), start);
    this.#at = end;
    return Number(varint);
  }
}

/**
 * Decodes the numbers of a packed field.
 *
 * @param {Uint8Array} bytes
 */
export function readVarints(bytes) {
  const numbers = [];
  for (let at = 0; at < bytes.length; ) {
    const { varint, end } = readVarint(bytes, at);
    numbers.push(varint);
    at = end;
  }
  return numbers;
}

/**
 * @param {Uint8Array} bytes
 * @param {number} at
 */
function readVarint(bytes, at) {
  let varint = 0n;
  for (let shift = 0n; shift < 70n; shift += 7n) {
    const byte = bytes[at++];
    if (byte === undefined) break;
    varint |= BigInt(byte & 0x7f) << shift;
    if (byte < 0x80) return { varint: BigInt.asUintN(64, varint), end: at };
  }
  throw new RangeError("a number is cut short or longer than ten bytes");
}
