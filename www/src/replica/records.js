// Encodes and decodes a replica's records. This is several times as fast as `decodeFrames` in frame.js, which describes
// every field and uses bigints. Offsets are numbers here: a stream never gets to 2^53.

import { LENGTH_BYTES, encodeBatch } from "../../frame.js";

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
/** The position in the frames that `recordsIn` or `skim` is reading. */
let at = 0;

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
  const text = (/** @type {number} */ end) => textOf(frames, at, (at = end));
  for (at = 0; at < frames.length; ) {
    const end = frameEnd(frames, at);
    /** @type {Stored} */
    const record = { frame: frames.subarray(at, end), offset: 0, gap: 0, cause: 0, value: NO_BYTES, key: undefined, headers: [], timestampMs: undefined, remaining: 0, id: "", source: "", user: "", sequence: 0, original: undefined };
    for (at += LENGTH_BYTES; at < end; ) {
      // The fields are those of core/proto/log.proto. Only the checksum has a fixed size, and it is the last.
      const tag = number(frames);
      if (tag & 1) break;
      const field = tag >> 3;
      const content = number(frames);
      const next = tag & 2 ? at + content : at;
      if (field === 1) record.value = frames.subarray(at, next);
      else if (field === 2) record.offset = content;
      else if (field === 5) record.timestampMs = content;
      else if (field === 6) record.key = text(next);
      else if (field === 8) record.remaining = content;
      else if (field === 12) record.gap = content;
      else if (field === 13) record.cause = content;
      else if (field === 14) {
        // Field 14 holds the append time, then the record's timestamp if it differs from field 5.
        number(frames);
        if (at < next) record.timestampMs = number(frames);
      } else if (field === 7) {
        // Field 7 is a header: a name and a value, each with a tag and a length. An empty name or value is omitted.
        const name = at < next && frames[at] === 10 ? text((number(frames), number(frames)) + at) : "";
        if (at < next) number(frames), number(frames);
        if (name === ID_HEADER) record.id = text(next);
        else if (name === ":source") record.source = text(next);
        else if (name === ":user") record.user = text(next);
        else if (name === ":seq") record.sequence = Number(text(next));
        else if (name === ORIGINAL_HEADER) record.original = Number(text(next));
        else if (!RESERVED.test(name)) record.headers.push({ name, value: frames.subarray(at, next) });
      }
      at = next;
    }
    at = end;
    records.push(record);
  }
  return records;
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
 * Returns the position after a frame.
 *
 * @param {Uint8Array} frames
 * @param {number} start
 */
function frameEnd(frames, start) {
  let bytes = 0;
  for (let n = start + 4; n < start + LENGTH_BYTES; n++) bytes = bytes * 256 + (frames[n] ?? 0);
  return start + LENGTH_BYTES + bytes;
}

/**
 * Returns the offset after these frames, and their size up to the end of the last complete batch. Allocates nothing.
 *
 * @param {Uint8Array} frames
 */
export function skim(frames) {
  let next = 0;
  let wholeBytes = 0;
  for (at = 0; at < frames.length; ) {
    const end = frameEnd(frames, at);
    let offset = 0;
    let endsBatch = true;
    at += LENGTH_BYTES;
    for (let tag; at < end && !((tag = number(frames)) & 1); ) {
      const content = number(frames);
      if (tag & 2) at += content;
      else if (tag >> 3 === 2) offset = content;
      else if (tag >> 3 === 8 || tag >> 3 === 12) endsBatch = false;
    }
    next = offset + 1;
    at = end;
    if (endsBatch) wholeBytes = end;
  }
  return { next, wholeBytes };
}

/** Reads a varint. @param {Uint8Array} frames */
function number(frames) {
  let sum = 0;
  for (let scale = 1, byte = 128; byte > 127; scale *= 128) sum += ((byte = frames[at++] ?? 0) & 127) * scale;
  return sum;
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
