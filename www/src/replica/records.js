// Encodes and decodes a replica's records. It reads fields with the decoder of frame.js, but builds only what a replica
// needs. Offsets are numbers here: a stream never gets to 2^53.

import { FieldReader, LENGTH_BYTES, VARINT, encodeBatch, frameEnd } from "../../frame.js";

/** @typedef {import("../../frame.js").Bytes} Bytes */

/**
 * A record to append. Its id stays the same if it is rebased or sent again.
 *
 * @typedef {import("../../frame.js").NewRecord & { id: string, original?: number | undefined }} Draft
 */

/**
 * A record or a gap in a replica's logs.
 *
 * @typedef {object} Stored
 * @property {Bytes} frame
 * @property {number} offset for a gap, its last offset
 * @property {number} gap the number of offsets in the gap, or 0 for a record
 * @property {number} cause of the gap
 * @property {Bytes} value
 * @property {string | undefined} key
 * @property {import("../../frame.js").Header[]} headers the application's headers, without the reserved ones
 * @property {number | undefined} timestampMs
 * @property {number} remaining how many records of its batch follow
 * @property {string} id empty unless a replica wrote it
 * @property {string} source the server's name for its sender, or empty
 * @property {string} user its author, or empty
 * @property {number} sequence its offset in the sender's outbox
 * @property {number | undefined} original if it was sent again or rebased, its first sequence
 */

/** The causes of gaps; see core/FORMAT.md. */
export const LOST = 2;
export const SKIPPED = 3;
export const REDACTED = 4;
/** @type {Bytes} */
export const NO_BYTES = new Uint8Array();

const ID_HEADER = "replica-id";
const ORIGINAL_HEADER = "replica-original";
/** Headers that the server or a replica adds. */
export const RESERVED = /^(:|replica-(id|original)$|source-timestamp-ms$)/;
const DECODER = new TextDecoder("utf-8", { ignoreBOM: true });
/** Up to this length, a loop decodes ASCII faster than a call of `TextDecoder`. */
const SHORT_BYTES = 12;

/** @param {Draft[]} drafts @returns {Bytes} */
export function encode(drafts) {
  const withId = drafts.map(({ id, value, key, headers = [], timestampMs, original }) => {
    const more = original === undefined ? [] : [{ name: ORIGINAL_HEADER, value: `${original}` }];
    return { value, key, headers: [...headers, { name: ID_HEADER, value: id }, ...more], timestampMs };
  });
  return encodeBatch(withId, Date.now());
}

/**
 * Decodes consecutive frames. Does not verify them: a log does that when it appends or reads them.
 *
 * @param {Bytes} frames
 */
export function recordsIn(frames) {
  /** @type {Stored[]} */
  const records = [];
  const fields = new FieldReader(frames);
  for (let start = 0, end; start < frames.length; start = end) {
    end = frameEnd(frames, start);
    /** @type {Stored} */
    const record = { frame: frames.subarray(start, end), offset: 0, gap: 0, cause: 0, value: NO_BYTES, key: undefined, headers: [], timestampMs: undefined, remaining: 0, id: "", source: "", user: "", sequence: 0, original: undefined };
    // The fields are those of core/proto/log.proto.
    for (let at = start + LENGTH_BYTES; (at = nextField(fields, at, Math.min(end, frames.length))); ) {
      const { number, content, varint } = fields;
      if (fields.type === VARINT) {
        if (number === 2) record.offset = varint;
        else if (number === 5) record.timestampMs = varint;
        else if (number === 8) record.remaining = varint;
        else if (number === 12) record.gap = varint;
        else if (number === 13) record.cause = varint;
      } else if (number === 1) record.value = frames.subarray(content, at);
      else if (number === 6) record.key = textOf(frames, content, at);
      else if (number === 7) addHeader(record, frames, fields, at);
      else if (number === 14) record.timestampMs = ownTime(fields, at) ?? record.timestampMs;
    }
    records.push(record);
  }
  return records;
}

/**
 * Reads a field, and returns the position after it. Returns 0 at the end of the message, and at a damaged field.
 *
 * @param {FieldReader} fields
 * @param {number} start
 * @param {number} limit the end of the message
 */
function nextField(fields, start, limit) {
  try {
    return start < limit ? fields.read(start, limit) : 0;
  } catch {
    return 0;
  }
}

/**
 * Decodes field 14, which holds the append time, then the record's timestamp if it differs from field 5.
 *
 * @param {FieldReader} fields has just read the field
 * @param {number} end
 */
function ownTime(fields, end) {
  try {
    return fields.packed(fields.content, end)[1];
  } catch {
    return undefined;
  }
}

/**
 * Decodes a header into a record. An empty name or value is omitted in the frame.
 *
 * @param {Stored} record
 * @param {Bytes} frames
 * @param {FieldReader} fields has just read the header's field
 * @param {number} end
 */
function addHeader(record, frames, fields, end) {
  let name = "";
  let value = end;
  for (let at = fields.content; (at = nextField(fields, at, end)); ) {
    if (fields.number === 1) name = textOf(frames, fields.content, at);
    else value = fields.content;
  }
  if (name === ID_HEADER) record.id = textOf(frames, value, end);
  else if (name === ":source") record.source = textOf(frames, value, end);
  else if (name === ":user") record.user = textOf(frames, value, end);
  else if (name === ":seq") record.sequence = Number(textOf(frames, value, end));
  else if (name === ORIGINAL_HEADER) record.original = Number(textOf(frames, value, end));
  else if (!RESERVED.test(name)) record.headers.push({ name, value: frames.subarray(value, end) });
}

/**
 * Decodes UTF-8.
 *
 * @param {Uint8Array} bytes
 * @param {number} [from]
 * @param {number} [to]
 */
export function textOf(bytes, from = 0, to = bytes.length) {
  let text = "";
  for (let n = from; n < to; n++) {
    const byte = /** @type {number} */ (bytes[n]);
    if (byte > 127 || to - from > SHORT_BYTES) return DECODER.decode(bytes.subarray(from, to));
    text += String.fromCharCode(byte);
  }
  return text;
}

/**
 * Returns the offset after these frames, and their size up to the end of the last complete batch. Builds no records.
 *
 * @param {Uint8Array} frames
 */
export function skim(frames) {
  const fields = new FieldReader(frames);
  let next = 0;
  let wholeBytes = 0;
  for (let start = 0, end; start < frames.length; start = end) {
    end = frameEnd(frames, start);
    let offset = 0;
    let endsBatch = true;
    for (let at = start + LENGTH_BYTES; (at = nextField(fields, at, Math.min(end, frames.length))); ) {
      if (fields.type !== VARINT) continue;
      if (fields.number === 2) offset = fields.varint;
      else if (fields.number === 8 || fields.number === 12) endsBatch = false;
    }
    next = offset + 1;
    if (endsBatch) wholeBytes = end;
  }
  return { next, wholeBytes };
}

/** Copies parts into one array. @param {Uint8Array[]} parts @returns {Bytes} */
export function join(parts) {
  const joined = new Uint8Array(parts.reduce((bytes, part) => bytes + part.length, 0));
  parts.reduce((start, part) => (joined.set(part, start), start + part.length), 0);
  return joined;
}

/** Returns the kind of value that a content type decodes to. @param {string} type */
export function valuesOf(type) {
  return /^application\/json\s*(;|$)/i.test(type) ? "JSON" : /^text\//i.test(type) ? "a string" : "a Uint8Array";
}

/** Splits a cursor into its life (the stream's generation) and its offset. @param {string} cursor */
export function partsOf(cursor) {
  const [life = "", offset] = cursor.split("_");
  return { life, offset: Number(offset) };
}

/** Parses the generation from `life`, dropping the last four digits (part of the offset). @param {string} life */
export function numberOf(life) {
  return Number(life.slice(0, -4));
}

/**
 * @param {number} offset
 * @param {string} [life] defaults to "0", which matches any life
 */
export function cursorOf(offset, life = "0") {
  return `${life.padStart(16, "0")}_${`${offset}`.padStart(16, "0")}`;
}
