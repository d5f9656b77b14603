// Follows a log for a subscription or a consumer: reads batches, drops them after a removal, and waits at the end.

import { max, min } from "./bigint.js";
import { checkOffset, checkOptions, checkSignal, invalid } from "./check.js";
import { ProglogError } from "./error.js";
import { LastRecord } from "./last_record.js";
import { parsePosition } from "./position.js";
import { NO_RECORDS, ReadAhead } from "./read_ahead.js";

/** @typedef {import("../frame.js").LogRecord} LogRecord */
/** @typedef {(call: string, ...args: any[]) => Promise<any>} Call */
/** @typedef {{ calls: import("./base.js").Calls, queue: import("./queue.js").Queue, isClosed: () => boolean }} Connection to a log */

/**
 * How a reader learns of removals, which differs between subscriptions and consumers.
 *
 * @typedef {object} Tracker
 * @property {(call: Call) => Promise<(() => unknown) | undefined>} check runs before each batch is read, and corrects
 *   the reader's `next`. If the caller has to be told, it returns a function that does so
 * @property {() => boolean} isOvertaken whether `check` must run again, because of a removal since
 * @property {(record: LogRecord) => void} note gets each record that is yielded
 */

export class Reader {
  /** The offset at which reading continues. */
  next = 0n;
  /** Changes when a pending read becomes useless. */
  moves = 0;
  /** Ends the reading. */
  signal;
  #log;
  #tracker;
  #onTruncate;
  #ahead;
  /** The rest of the last batch. It is valid while the log has `#revision`. */
  #records = NO_RECORDS;
  /** @type {number | undefined} */
  #revision;

  /**
   * @param {Connection} log
   * @param {import("./base.js").ConsumerOptions} options
   * @param {Tracker} tracker
   */
  constructor(log, { signal, onTruncate }, tracker) {
    checkSignal(signal);
    if (onTruncate !== undefined && typeof onTruncate !== "function") throw invalid("onTruncate must be a function");
    this.signal = signal;
    this.#onTruncate = onTruncate;
    this.#log = log;
    this.#tracker = tracker;
    this.#ahead = new ReadAhead(log.calls, log.queue, log.isClosed);
  }

  /** Returns the next record if it was already read. */
  take() {
    if (this.#revision !== this.#log.calls.revision || this.signal?.aborted) return undefined;
    const record = this.#records.next();
    if (record) {
      this.next = record.offset + 1n;
      this.#tracker.note(record);
    }
    return record;
  }

  /**
   * Returns the next record, or undefined once the signal is aborted.
   *
   * @param {boolean} waits whether to wait at the end of the log, instead of returning undefined
   */
  async read(waits) {
    while (!this.signal?.aborted) {
      const taken = this.take();
      if (taken) return taken;
      const { moves } = this;
      const { report, records, offsets, revision } = await this.#log.queue.read((call) => this.#readBatch(call, waits));
      if (moves !== this.moves || this.signal?.aborted) continue;
      this.moveTo(this.next);
      // `onTruncate` runs outside the queue's turn, so that it can call the log.
      if (report) await report();
      if (!records || revision !== this.#log.calls.revision) continue;
      [this.#records, this.#revision] = [records, revision];
      const first = this.take();
      if (first) return first;
      // Skip a gap (offsets without records) at the end of the log.
      if (this.next < offsets.nextOffset) this.next = offsets.nextOffset;
      if (!waits) break;
      await this.#log.calls.changed(offsets, this.signal);
    }
    return undefined;
  }

  /** Drops the records that were read, and continues at an offset. @param {bigint} offset */
  moveTo(offset) {
    this.next = offset;
    this.moves++;
    this.#records = NO_RECORDS;
  }

  /** Tells the caller that the log was truncated to `next`. @param {string} advice how to continue */
  reportTruncation(advice) {
    const onTruncate = this.#onTruncate;
    if (onTruncate) return onTruncate(this.next);
    throw new ProglogError("OffsetOutOfRange", `the log was truncated to offset ${this.next}; discard the records from there on, and ${advice}, or give onTruncate`);
  }

  /** @param {Call} call @param {boolean} waits */
  async #readBatch(call, waits) {
    const { calls } = this.#log;
    const { isOvertaken } = this.#tracker;
    const report = await this.#tracker.check(call);
    // Take the offsets before reading, so that an append during the read counts as a change.
    const { offsets } = calls;
    if (report) return { report, offsets };
    const isStale = this.#revision !== undefined && this.#revision !== calls.revision;
    // The cached offsets may lack another tab's appends, of which only a waiting reader is told.
    const records = waits && this.next === offsets.nextOffset ? NO_RECORDS : await this.#ahead.read(call, this.next, isStale, isOvertaken);
    return { records: isOvertaken() ? undefined : records, offsets, revision: calls.revision };
  }
}

/**
 * Implements `Log.subscribe`. It learns of truncations from the offsets that this tab has seen. After one that the tab
 * has missed, it goes back to its start, or to the lowest offset if that start is a position or was truncated too.
 *
 * @param {Connection} log
 * @param {import("./base.js").SubscribeOptions} options
 * @returns {AsyncGenerator<LogRecord, void, void>}
 */
export async function* subscribe(log, options) {
  checkOptions(options, "a subscription", ["from", "signal", "onTruncate"]);
  const { calls } = log;
  const { ends } = calls;
  const given = options.from ?? undefined;
  const position = typeof given === "string" && given !== "end" ? parsePosition(given) : undefined;
  const from = position?.offset ?? (given === undefined || given === "end" ? undefined : checkOffset(given));
  /** How many of `ends` were applied to the reader, once the subscription has begun. @type {number | undefined} */
  let seen;
  // Without `from`, the subscription begins at the lowest offset, even if the cached one is outdated.
  let isAtLowest = given === undefined;
  // The caller has the records below this offset: those that were yielded, or that precede its own start.
  let heldTo = from ?? 0n;
  let start = 0n;
  const last = new LastRecord(calls);
  const isTrimmed = () => isAtLowest && reader.next < calls.offsets.lowestOffset;
  /** @type {Reader} */
  const reader = new Reader(log, options, {
    async check(call) {
      let isIntact = true;
      if (seen === undefined) {
        // Refresh the cached offsets, to get the current end of the log.
        if (given === "end") await call("look");
        if (position) isIntact = await call("checkPosition", position.offset, position.checksum);
        reader.next = given === "end" ? calls.offsets.nextOffset : (from ?? calls.offsets.lowestOffset);
        if (position) last.notePosition(position);
        else if (!isAtLowest) start = reader.next;
      }
      const passed = reader.next;
      const unseen = ends.slice(seen ?? ends.length);
      seen = ends.length;
      if (!isIntact || (await last.isReplaced(call))) reader.next = max(last.offset < start ? 0n : start, calls.offsets.lowestOffset);
      // Rewind after a truncation, because new records reuse offsets that this subscription may have passed.
      for (const end of unseen) reader.next = min(reader.next, end ?? passed);
      start = min(start, reader.next);
      if (reader.next < passed) await last.rewind(call, reader.next);
      if (reader.next < (options.onTruncate ? passed : heldTo)) return () => reader.reportTruncation("subscribe again");
      if (isTrimmed()) reader.next = calls.offsets.lowestOffset;
      return undefined;
    },
    isOvertaken: () => ends.length !== seen || isTrimmed(),
    note(record) {
      isAtLowest = false;
      heldTo = reader.next;
      last.note(record);
    },
  });
  for (let record; (record = reader.take() ?? (await reader.read(true))); ) yield record;
}
