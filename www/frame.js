// Encodes records, and decodes frames. A frame is a record as it is in a store: eight bytes of length (big-endian),
// then the record in protobuf's wire format, as defined in core/proto/log.proto.

/** Size of a frame's length field, which is in front of the record. */
export const LENGTH_BYTES = 8;

const VARINT = 0;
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
  const view = viewOf(frame);
  if (frame.length < LENGTH_BYTES || view.getBigUint64(0) !== BigInt(frame.length - LENGTH_BYTES)) {
    throw new RangeError("the length field of a frame does not match its size");
  }
  /** @type {LogRecord} */
  const record = {
    offset: 0n,
    value: new Uint8Array(),
    key: undefined,
    headers: [],
    timestampMs: undefined,
    appendedMs: undefined,
    producer: undefined,
    batchRemaining: 0,
    isGap: false,
    checksum: undefined,
    frame,
    parts: [{ field: "length", start: 0, content: 0, end: LENGTH_BYTES }],
  };
  let sequence = 0n;
  /** The latest timestamp of this record and all before it in the log. */
  let latestMs = 0;
  for (const { number, type, start, content, end, varint } of fields(frame, LENGTH_BYTES)) {
    /** @type {FieldName} */
    let field = "other";
    if (number === VALUE && type === BYTES) {
      field = "value";
      record.value = frame.subarray(content, end);
    } else if (number === OFFSET && type === VARINT) {
      field = "offset";
      record.offset = varint;
    } else if (number === TIMESTAMP_MS && type === VARINT) {
      field = "timestamp_ms";
      latestMs = Number(varint);
    } else if (number === KEY && type === BYTES) {
      field = "key";
      record.key = content < end ? frame.subarray(content, end) : undefined;
    } else if (number === HEADERS && type === BYTES) {
      field = "headers";
      record.headers.push(decodeHeader(frame.subarray(content, end)));
    } else if (number === BATCH_REMAINING && type === VARINT) {
      field = "batch_remaining";
      record.batchRemaining = Number(varint);
    } else if (number === PRODUCER_ID && type === BYTES) {
      field = "producer_id";
      record.producer = content < end ? { id: frame.subarray(content, end), sequence } : undefined;
    } else if (number === PRODUCER_SEQUENCE && type === VARINT) {
      field = "producer_sequence";
      sequence = varint;
      if (record.producer) record.producer.sequence = sequence;
    } else if (number === TIMES && type === BYTES) {
      field = "times";
      const [appended, own] = readVarints(frame.subarray(content, end));
      record.appendedMs = Number(appended);
      if (own !== undefined) record.timestampMs = Number(own);
    } else if (number === GAP_RECORDS) {
      record.isGap = true;
    } else if (number === CHECKSUM && type === FIXED64) {
      field = "checksum";
      record.checksum = view.getBigUint64(content, true);
    }
    record.parts.push({ field, start, content, end });
  }
  record.timestampMs ??= latestMs || undefined;
  record.appendedMs ??= latestMs || undefined;
  return record;
}

/**
 * Decodes the records of consecutive frames. Leaves out gaps.
 *
 * @param {Bytes} frames
 * @returns {LogRecord[]}
 * @throws {RangeError} if the bytes are not frames
 */
export function decodeFrames(frames) {
  const records = [];
  for (let at = 0; at < frames.length; ) {
    if (frames.length - at < LENGTH_BYTES) throw new RangeError("a frame is cut short");
    const end = at + LENGTH_BYTES + Number(viewOf(frames).getBigUint64(at));
    const record = decodeFrame(frames.subarray(at, end));
    if (!record.isGap) records.push(record);
    at = end;
  }
  return records;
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
  for (const record of records) bytes += RECORD_BYTES + checked(record?.value, "the value").length;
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

/**
 * Throws unless a value is a string or a Uint8Array: other types would be encoded as no bytes or as wrong ones.
 *
 * @template {Uint8Array | string} T
 * @param {T} value
 * @param {string} what the value's name, for the message
 */
function checked(value, what) {
  if (typeof value !== "string" && !isBytes(value)) throw new TypeError(`${what} is neither a string nor a Uint8Array; give one of these`);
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

/**
 * @param {Bytes} header
 * @returns {Header}
 */
function decodeHeader(header) {
  /** @type {Header} */
  const decoded = { name: "", value: new Uint8Array() };
  for (const { number, type, content, end } of fields(header, 0)) {
    if (type !== BYTES) continue;
    if (number === 1) decoded.name = new TextDecoder().decode(header.subarray(content, end));
    if (number === 2) decoded.value = header.subarray(content, end);
  }
  return decoded;
}

/**
 * Yields the fields of a protobuf message, starting at the position `from`.
 *
 * @param {Uint8Array} bytes
 * @param {number} from
 */
function* fields(bytes, from) {
  for (let at = from; at < bytes.length; ) {
    const start = at;
    const tag = readVarint(bytes, at);
    const type = Number(tag.varint & 7n);
    let [content, end, varint] = [tag.end, tag.end, 0n];
    if (type === VARINT) {
      ({ varint, end } = readVarint(bytes, content));
    } else if (type === BYTES) {
      const length = readVarint(bytes, content);
      content = length.end;
      end = content + Number(length.varint);
    } else if (type === FIXED64 || type === FIXED32) {
      end = content + (type === FIXED64 ? 8 : 4);
    } else {
      throw new RangeError(`a field has the unknown wire type ${type}`);
    }
    if (end > bytes.length) throw new RangeError("a field runs past the end of its record");
    yield { number: Number(tag.varint >> 3n), type, start, content, end, varint };
    at = end;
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

/** @param {Uint8Array} bytes */
function viewOf(bytes) {
  return new DataView(bytes.buffer, bytes.byteOffset, bytes.byteLength);
}
