// Reads a stream's records in either direction, and keeps excerpts of those that match a filter.

import { decodeFrames } from "../frame.js";
import { EXCERPT_BYTES } from "./records.js";
import { ServerError, pathOf, request } from "./server.js";

/** @typedef {import("../frame.js").LogRecord} LogRecord */
/** @typedef {import("./records.js").Excerpt} Excerpt */
/** @typedef {{ key: string, text: string }} Filter a whole key and a part of the value, in any case; "" matches all */
/** @typedef {{ found: Excerpt[], reached: bigint }} Step the matches, and the offset that the search has reached */

/** Maximum number of matches per step. */
export const STEP_RECORDS = 100;
const READ_BYTES_MIN = 16 << 10;
const READ_BYTES_MAX = 1 << 20;

const utf8 = new TextDecoder("utf-8", { ignoreBOM: true });

export class RecordSearch {
  #name;
  #signal;
  #key;
  #text;
  /** How many offsets `backward` covers per step. The server reads only forward, so each step reads a whole range. */
  #span = STEP_RECORDS / 4;
  /** The average number of bytes per offset in the latest answer. */
  #density = 0;

  /**
   * @param {string} name
   * @param {Filter} filter
   * @param {AbortSignal} signal
   */
  constructor(name, { key, text }, signal) {
    this.#name = name;
    this.#signal = signal;
    this.#key = key.toUpperCase();
    this.#text = text.toUpperCase();
  }

  get isFiltered() {
    return this.#key !== "" || this.#text !== "";
  }

  /**
   * Searches one step forward from `from` toward `end` (exclusive).
   *
   * @param {bigint} from
   * @param {bigint} end
   * @returns {Promise<Step>}
   */
  async forward(from, end) {
    const { matches, next } = await this.#read(from, end, this.isFiltered ? Number(end - from) : STEP_RECORDS);
    return { found: matches.slice(0, STEP_RECORDS).map(excerptOf), reached: matches[STEP_RECORDS]?.offset ?? next };
  }

  /**
   * Searches one step backward from `end` (exclusive) toward `lowest`.
   *
   * @param {bigint} end
   * @param {bigint} lowest
   * @returns {Promise<Step>}
   */
  async backward(end, lowest) {
    const start = end - lowest > this.#span ? end - BigInt(this.#span) : lowest;
    /** @type {Excerpt[]} */
    let found = [];
    let [matched, bytes] = [0, 0];
    for (let from = start; from < end; ) {
      const read = await this.#read(from, end, Number(end - from));
      found = [...found, ...read.matches.slice(-STEP_RECORDS).map(excerptOf)].slice(-STEP_RECORDS);
      [matched, bytes, from] = [matched + read.matches.length, bytes + read.bytes, read.next];
    }
    if (matched > STEP_RECORDS || bytes > 4 * READ_BYTES_MAX) this.#span = Math.ceil(this.#span / 4);
    else if (matched < STEP_RECORDS / 2 && bytes < READ_BYTES_MAX) this.#span *= 4;
    return { found, reached: found[0] && matched > STEP_RECORDS ? found[0].offset : start };
  }

  /**
   * Makes one request, sized to cover about `offsets` records, and returns the matches below `end`.
   *
   * @param {bigint} from
   * @param {bigint} end
   * @param {number} offsets
   * @returns {Promise<{ matches: Excerpt[], next: bigint, bytes: number }>}
   */
  async #read(from, end, offsets) {
    const bytesMax = Math.min(Math.max(Math.ceil(offsets * this.#density * 1.1), READ_BYTES_MIN), READ_BYTES_MAX);
    try {
      const { frames, next } = await readFrames(this.#name, from, bytesMax, this.#signal);
      if (next <= from) throw new RangeError(`the stream no longer has the offset ${from}`);
      this.#density = frames.length / Number(next - from);
      // Search the raw bytes first, to avoid decoding the many responses without a match.
      const all = this.isFiltered ? upperCaseOf(frames) : "";
      const records = all.includes(this.#key) && all.includes(this.#text) ? decodeFrames(frames) : [];
      return { matches: records.filter((it) => it.offset < end && this.#matches(it)), next: next < end ? next : end, bytes: frames.length };
    } catch (error) {
      // For a damaged record, the server answers 500 with the offset at which to resume.
      const after = error instanceof ServerError && error.status === 500 && error.headers?.get("next-offset");
      if (!after) throw error;
      const damaged = { offset: BigInt(after) - 1n, timestampMs: undefined, key: undefined, value: undefined, frame: { length: 0 } };
      return damaged.offset < end ? { matches: [damaged], next: BigInt(after), bytes: 0 } : { matches: [], next: end, bytes: 0 };
    }
  }

  /** @param {LogRecord} record */
  #matches({ key, value }) {
    return (!this.#key || upperCaseOf(key) === this.#key) && (!this.#text || upperCaseOf(value).includes(this.#text));
  }
}

/**
 * Reads one whole record.
 *
 * @param {string} name
 * @param {bigint} offset
 * @param {AbortSignal} signal
 * @throws {RangeError} if the stream does not have it
 */
export async function readRecord(name, offset, signal) {
  const { frames, next } = await readFrames(name, offset, 1, signal);
  const [record] = decodeFrames(frames);
  if (record?.offset === offset) return record;
  throw new RangeError(next > offset ? `Record ${offset} was removed.` : `There is no record ${offset} yet.`);
}

/**
 * @param {string} name
 * @param {bigint} from
 * @param {number} bytesMax
 * @param {AbortSignal} signal
 */
async function readFrames(name, from, bytesMax, signal) {
  const response = await request(`${pathOf("records", name)}?from=${from}&bytes_max=${bytesMax}`, { signal });
  return { frames: new Uint8Array(await response.arrayBuffer()), next: BigInt(response.headers.get("next-offset") ?? from) };
}

/** Upper case is used because, unlike lower case, it does not depend on the adjacent letters. @param {Uint8Array | undefined} bytes */
function upperCaseOf(bytes) {
  return utf8.decode(bytes).toUpperCase();
}

/** Copies the displayed parts of a record, so that the response buffer can be freed. @param {Excerpt} record */
function excerptOf({ offset, timestampMs, key, value, frame: { length } }) {
  return { offset, timestampMs, key: key?.slice(0, EXCERPT_BYTES + 1), value: value?.slice(0, EXCERPT_BYTES + 1), frame: { length } };
}
