// Deduplicates a tab's retried appends by finding their records in the log.

import { decodeFrames, encodeBatch } from "../frame.js";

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
 * @property {bigint | undefined} [lastSequence] the sequence of the last record; tabs of earlier versions omit it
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
   * @param {Uint8Array} entries as `encodeBatch` returned them
   * @param {bigint} from
   * @returns {{ offset: bigint, next: bigint } | undefined}
   */
  findBatch(entries, from) {
    let next = from > this.#lowest ? from : this.#lowest;
    /** @type {import("../frame.js").LogRecord[]} */
    let batch = [];
    for (;;) {
      const records = decodeFrames(this.#readBatch(next, READ_BYTES));
      if (records.length === 0) return undefined;
      for (const record of records) {
        batch.push(record);
        next = record.offset + 1n;
        if (record.batchRemaining > 0) continue;
        if (isSame(batch, entries)) return { offset: /** @type {typeof record} */ (batch[0]).offset, next };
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
 * Returns whether `entries` is the encoding of these records.
 *
 * @param {import("../frame.js").LogRecord[]} batch
 * @param {Uint8Array} entries
 */
function isSame(batch, entries) {
  const { timestampMs, appendedMs } = /** @type {typeof batch[0]} */ (batch[0]);
  const withoutTime = batch.map(({ value, key, headers, producer }) => ({ value, key, headers, producer }));
  const withTime = withoutTime.map((record, n) => ({ ...record, timestampMs: batch[n]?.timestampMs ?? 0 }));
  const isEqual = (/** @type {Uint8Array} */ encoded) =>
    encoded.length === entries.length && encoded.every((byte, at) => byte === entries[at]);
  return isEqual(encodeBatch(withoutTime, timestampMs)) || isEqual(encodeBatch(withTime, appendedMs));
}
