// Deduplicates a tab's retried appends by finding their records in the log.

import { LENGTH_BYTES, decodeFrame, decodeFrames, encodeBatch, readVarints } from "../frame.js";

/** @typedef {import("../frame.js").LogRecord} LogRecord */
/** @typedef {{ id: Uint8Array, sequence: bigint }} Producer */

/**
 * One append, as the leader receives it. `producer` is the producer of its first record. Only retries have `sentAt` and
 * `sender`. `sentAt` is the log's next offset as the tab knew it at the first attempt. `sender` identifies the tab, or
 * the closed page that saved the append.
 *
 * @typedef {object} AppendCall
 * @property {import("../frame.js").Bytes} entries
 * @property {number} promise
 * @property {bigint} expected
 * @property {Producer | undefined} producer
 * @property {bigint | undefined} [lastSequence] the sequence of the last record; an append that an earlier version has saved lacks it
 * @property {boolean} [isNumberedByTab] whether the producer is the tab's own, which repeats a sequence only in a retry
 * @property {bigint} [sentAt]
 * @property {string} [sender]
 */

/** How many offsets and bytes are read at a time, from the end of the log backwards. */
const OFFSETS = 512n;
const READ_BYTES = 256 << 10;
/** How many offsets to search back from the producer's last record. Retries are never older than that. */
const OFFSETS_MAX = 100_000n;

/**
 * Finds a record's offset by its producer and sequence. This needs a scan: the log remembers only a producer's last few
 * batches, but a leader that dies may leave a thousand appends stored and unanswered.
 */
export class Appended {
  #readBatch;
  #lowest;
  /** @type {Map<string, { offsets: Map<bigint, bigint>, reached: bigint | undefined, to: bigint }>} */
  #producers = new Map();

  /**
   * @param {(from: bigint, bytesMax: number) => import("../frame.js").Bytes} readBatch
   * @param {bigint} lowest the log's lowest offset
   */
  constructor(readBatch, lowest) {
    this.#readBatch = readBatch;
    this.#lowest = lowest;
  }

  /**
   * Finds a batch by its content, which includes the time when it was encoded.
   *
   * @param {import("../frame.js").Bytes} entries as `encodeBatch` returned them
   * @param {bigint} from
   * @returns {{ offset: bigint, next: bigint } | undefined}
   */
  findBatch(entries, from) {
    let next = from > this.#lowest ? from : this.#lowest;
    const wanted = [...decodeEntries(entries)];
    /** @type {LogRecord[]} */
    let batch = [];
    for (;;) {
      const records = decodeFrames(this.#readBatch(next, READ_BYTES));
      if (records.length === 0) return undefined;
      for (const record of records) {
        batch.push(record);
        next = record.offset + 1n;
        if (record.batchRemaining > 0) continue;
        const isFound = batch.length === wanted.length && batch.every((stored, n) => isSame(stored, wanted[n]));
        if (isFound) return { offset: /** @type {typeof record} */ (batch[0]).offset, next };
        batch = [];
      }
    }
  }

  /**
   * @param {Producer} producer
   * @param {bigint} lastOffset the offset of the producer's last record
   * @returns {Promise<bigint | undefined>} the offset of the record with this sequence, if the log has it
   */
  async find({ id, sequence }, lastOffset) {
    const key = `${id}`;
    const known = this.#producers.get(key) ?? { offsets: new Map(), reached: undefined, to: lastOffset + 1n };
    this.#producers.set(key, known);
    const least = lastOffset > OFFSETS_MAX ? lastOffset - OFFSETS_MAX : 0n;
    const end = least > this.#lowest ? least : this.#lowest;
    // A producer's sequences increase, so the search can stop at this sequence or a lower one.
    while (known.to > end && (known.reached === undefined || known.reached > sequence)) {
      const from = known.to - OFFSETS > end ? known.to - OFFSETS : end;
      for (let next = from; next < known.to; ) {
        const records = decodeFrames(this.#readBatch(next, READ_BYTES));
        for (const { offset, producer } of records) {
          if (offset >= known.to || !producer || `${producer.id}` !== key) continue;
          known.offsets.set(producer.sequence, offset);
          if (known.reached === undefined || producer.sequence < known.reached) known.reached = producer.sequence;
        }
        const last = records.at(-1);
        if (!last) break;
        next = last.offset + 1n;
      }
      known.to = from;
    }
    return known.offsets.get(sequence);
  }
}

/**
 * Decodes the records of an append one by one, with the fields that they have in the log, except their offsets.
 *
 * @param {import("../frame.js").Bytes} entries as `encodeBatch` returned them
 */
export function* decodeEntries(entries) {
  const view = new DataView(entries.buffer, entries.byteOffset, entries.length);
  for (let at = 0; at < entries.length; ) {
    const record = decodeFrame(entries.subarray(at, (at += LENGTH_BYTES + Number(view.getBigUint64(at)))));
    // Unlike a frame, an entry has its time of arrival as a plain number. It is the only field that the decoder skips.
    const arrival = record.parts.find(({ field }) => field === "other");
    if (arrival) record.appendedMs = Number(readVarints(record.frame.subarray(arrival.content, arrival.end))[0]);
    yield record;
  }
}

/**
 * Returns whether two records have the same content and times.
 *
 * @param {LogRecord} a
 * @param {LogRecord | undefined} b
 */
function isSame(a, b) {
  if (!b || a.timestampMs !== b.timestampMs || a.appendedMs !== b.appendedMs) return false;
  const contentOf = (/** @type {LogRecord} */ { value, key, headers, producer }) => encodeBatch([{ value, key, headers, producer }]);
  const [first, second] = [contentOf(a), contentOf(b)];
  return first.length === second.length && first.every((byte, at) => byte === second[at]);
}
