// This browser's demo log, which all tabs of the site share. Wraps the package's `Log`, which a deletion replaces.

import { Log } from "proglog";
import { ENTRY_BYTES } from "./dump.js";

/** @typedef {import("../frame.js").LogRecord} LogRecord */
/** @typedef {import("../frame.js").NewRecord} NewRecord */

const NAME = "page";
/** A segment's index is full after this many records, so the ninth append begins the third segment. */
export const SEGMENT_RECORDS = 4;
const LIMITS = { indexBytesMax: SEGMENT_RECORDS * ENTRY_BYTES, segmentBytesMax: 4 << 10 };
/** How often a waiting read compares the log's cached offsets and role. A subscription reports only new records. */
const POLL_MS = 100;

/** Starts `proglog/worker`. The server and the static demo both have it at this path. */
export function startWorker() {
  return new Worker(new URL("../src/worker.js", import.meta.url), { type: "module", name: "proglog" });
}

export class BrowserLog {
  /** @type {Log | undefined} */
  #log;

  name = NAME;

  async open() {
    this.#log = await Log.open(NAME, { ...LIMITS, worker: startWorker });
  }

  /** "leader" if the files are open in this tab, "follower" if in another. Undefined while the log is closed. */
  get role() {
    return this.#log?.role;
  }

  /** Deletes the log, then opens it again. Opens it even if the deletion failed because another tab has it open. */
  async delete() {
    const log = this.#open;
    this.#log = undefined;
    // A log that cannot be closed can still be deleted.
    await log.close().catch(() => {});
    try {
      await Log.delete(NAME, { worker: startWorker });
    } finally {
      await this.open();
    }
  }

  /** @param {NewRecord} record */
  async append({ value, ...options }) {
    return this.#open.append(value, options);
  }

  /** @param {bigint} offset */
  async read(offset) {
    return this.#open.read(offset);
  }

  /** Removes the oldest segment, and returns its summary. */
  async removeOldestSegment() {
    const [oldest] = await this.segments();
    if (!oldest || oldest.next === oldest.base) throw new Error("There were no records to remove");
    await this.#open.truncateBefore(oldest.next);
    return oldest;
  }

  /**
   * With `waits`, a read at the end of the log returns when any tab has changed the log, possibly without records.
   *
   * @param {bigint} from
   * @param {number} bytesMax
   * @param {{ waits?: boolean }} [options]
   * @returns {Promise<LogRecord[]>}
   */
  async readBatch(from, bytesMax, { waits = false } = {}) {
    const log = this.#open;
    if (waits && from === log.nextOffset) await untilChanged(log);
    // Scan, because the package's `readBatch` stops at the end of a segment.
    const records = [];
    let bytes = 0;
    for await (const record of log.scan({ from: waits && from < log.lowestOffset ? log.lowestOffset : from })) {
      records.push(record);
      bytes += record.frame.length;
      if (bytes >= bytesMax) break;
    }
    return records;
  }

  async offsets() {
    const { lowestOffset, nextOffset, durableOffset } = this.#open;
    return { lowestOffset, nextOffset, durableOffset };
  }

  /** @returns {Promise<import("../src/report.js").SegmentSummary[]>} */
  async segments() {
    return this.#open.segments();
  }

  /** @param {bigint} offset */
  async locate(offset) {
    return this.#open.locate(offset);
  }

  /**
   * @param {string} name
   * @param {number} position
   * @param {number} bytes
   */
  async readFile(name, position, bytes) {
    return this.#open.readFile(name, position, bytes);
  }

  /**
   * Sends all records to a server, and new ones as they are appended, until the signal is aborted.
   *
   * @param {string} url
   * @param {import("../src/ship.js").ShipOptions} options
   */
  async syncTo(url, options) {
    return this.#open.syncTo(url, options);
  }

  async export() {
    return this.#open.export();
  }

  /** @returns {Log} */
  get #open() {
    if (!this.#log) throw new Error("this browser’s log is not open; wait a moment, or reload the page");
    return this.#log;
  }
}

/** Waits until a log's offsets or this tab's role have changed. @param {Log} log */
async function untilChanged(log) {
  const state = () => `${log.lowestOffset} ${log.nextOffset} ${log.durableOffset} ${log.role}`;
  const [before, changed] = [state(), new AbortController()];
  const timer = setInterval(() => state() === before || changed.abort(), POLL_MS);
  try {
    await log.subscribe({ from: log.nextOffset, signal: changed.signal, onTruncate: () => changed.abort() }).next();
  } finally {
    clearInterval(timer);
  }
}
