// Detects the loss of appends that were acknowledged before they were durable. They are lost if the leader's worker ends,
// or if it reopens the log after a failed write. The next sync would succeed, because it knows nothing of them.

import { decodeFrame } from "../frame.js";
import { decodeEntries } from "./appended.js";
import { ProglogError } from "./error.js";

/** @typedef {import("./known_offsets.js").Offsets} Offsets */

/** How many bytes of a key and of a value help to identify a record. */
const SAMPLE_BYTES = 64;

/** A tab's acknowledged appends that may not be durable. A log loses only its end, so it is enough to track the last. */
export class Unsynced {
  #name;
  #read;
  /**
   * `isCounted` is false if the leader's offsets do not include the record, because its module has trapped.
   *
   * @type {{ writer: string, offset: bigint, isCounted: boolean, fingerprint: string } | undefined}
   */
  #last;
  /** Resolves when all checks so far are over. @type {Promise<unknown>} */
  #checked = Promise.resolve();
  /** The latest loss. @type {ProglogError | undefined} */
  #loss;
  /** The latest loss that a call has reported. @type {ProglogError | undefined} */
  #reported;

  /**
   * @param {string} name of the log
   * @param {(offset: bigint) => Promise<import("../frame.js").Bytes>} read reads a frame from the current leader
   */
  constructor(name, read) {
    this.#name = name;
    this.#read = read;
  }

  /**
   * Notes a leader's response to appends.
   *
   * @param {string} leader
   * @param {Offsets} offsets
   * @param {import("./appended.js").AppendCall[]} appends
   * @param {{ offset?: bigint }[]} results
   */
  add(leader, offsets, appends, results) {
    this.note(leader, offsets);
    // The last result need not have the highest offset: a producer's duplicate gets the offset of its original.
    let [last, highest] = [-1, this.#last?.offset ?? offsets.durableOffset - 1n];
    results.forEach(({ offset }, n) => {
      if (offset !== undefined && offset > highest && appends[n]?.entries.length) [last, highest] = [n, offset];
    });
    // A batch survives as a whole, so its first record stands for it.
    const [record] = last < 0 ? [] : decodeEntries(/** @type {typeof appends[0]} */ (appends[last]).entries);
    if (record) this.#last = { writer: writerOf(leader, offsets), offset: highest, isCounted: highest < offsets.nextOffset, fingerprint: fingerprintOf(record) };
  }

  /**
   * Notes the current leader and its offsets. Checks the last append at once if it may be lost, because later, a
   * deliberate removal would look like a loss.
   *
   * @param {string} leader
   * @param {Offsets | undefined} offsets
   */
  note(leader, offsets) {
    const last = this.#last;
    if (!last || !offsets) return;
    const isSameWriter = last.writer === writerOf(leader, offsets);
    const isRemoved = last.isCounted && offsets.nextOffset <= last.offset;
    if (isSameWriter && offsets.durableOffset <= last.offset && !isRemoved) return;
    // With the same writer, the record is durable, or a truncation has removed it and written the rest to the files.
    this.#last = undefined;
    if (!isSameWriter) this.#checked = Promise.all([this.#checked, this.#check(last.offset, last.fingerprint, offsets)]);
  }

  /**
   * Wraps a task that syncs the log. It fails if there is a loss that no call had reported when the task was queued.
   *
   * @param {import("./queue.js").Task<void>} task
   * @returns {import("./queue.js").Task<void>}
   */
  guard(task) {
    const reported = this.#reported;
    return async (call) => {
      await task(call);
      await this.#checked;
      if (this.#loss !== reported) throw (this.#reported = this.#loss);
    };
  }

  /**
   * Compares the record at an offset, because other appends may have reused it.
   *
   * @param {bigint} offset
   * @param {string} fingerprint
   * @param {Offsets} offsets
   */
  async #check(offset, fingerprint, { lowestOffset }) {
    if (offset < lowestOffset) return;
    let outcome = "were lost";
    try {
      if (fingerprintOf(decodeFrame(await this.#read(offset))) === fingerprint) return;
    } catch (error) {
      const { kind } = /** @type {ProglogError} */ (error);
      // A redaction or compaction has removed the record.
      if (kind === "Gap") return;
      if (kind !== "OffsetOutOfRange") outcome = "may have been lost";
    }
    this.#loss = new ProglogError(
      "Gap",
      `buffered records of "${this.#name}" ${outcome}, including the one at offset ${offset}, because their leader ended or ` +
        'failed before a sync; append the missing records again, and use the durability "written" or "synced" to prevent this',
    );
  }
}

/** Identifies the memory that holds buffered records. @param {string} leader @param {Offsets} offsets */
function writerOf(leader, { reopenings }) {
  return `${leader} ${reopenings}`;
}

/** Tells a record from others that may get its offset. @param {import("../frame.js").LogRecord} record */
function fingerprintOf({ producer, timestampMs, appendedMs, key, value }) {
  if (producer) return `${producer.id} ${producer.sequence}`;
  return [timestampMs, appendedMs, value.length, value.subarray(0, SAMPLE_BYTES), key?.subarray(0, SAMPLE_BYTES)].join(" ");
}
