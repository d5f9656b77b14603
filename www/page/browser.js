// This browser's log, which all tabs of the site share. Wraps the package's `Log` and remembers its worker, so that the
// page can kill it.

import { Log } from "../src/index.js";

/** @typedef {import("../frame.js").LogRecord} LogRecord */
/** @typedef {import("../frame.js").NewRecord} NewRecord */
/** @typedef {import("../src/index.js").Durability} Durability */

const NAME = "page";
/** This limit is small, so that the page soon has more than one segment to show. */
const SEGMENT_BYTES_MAX = 64 << 10;

export class BrowserLog {
  /** @type {Log | undefined} */
  #log;
  /** The workers since the last kill. After a slow start, the one in use may not be the latest. @type {Worker[]} */
  #workers = [];

  name = NAME;
  /** @type {Durability} */
  durability = "synced";
  /** Called after each single append, with its duration. @type {(durability: Durability, ms: number) => void} */
  onAppended = () => {};

  async open() {
    this.#log = await Log.open(NAME, {
      segmentBytesMax: SEGMENT_BYTES_MAX,
      worker: () => {
        const worker = new Worker(new URL("../src/worker.js", import.meta.url), { type: "module", name: "proglog" });
        this.#workers.push(worker);
        return worker;
      },
    });
  }

  /** Whether this tab's worker has the log's files open. */
  get isLeader() {
    return this.#open.role === "leader";
  }

  /** "leader" if the files are open in this tab, "follower" if in another. Undefined while the log is closed. */
  get role() {
    return this.#log?.role;
  }

  /** Kills this tab's worker, even in the middle of a write. The log then starts another. */
  kill() {
    for (const worker of this.#workers.splice(0)) worker.terminate();
  }

  /** Deletes the log, then opens it again. Opens it even if the deletion failed because another tab has it open. */
  async delete() {
    const log = this.#open;
    this.#log = undefined;
    // A log that cannot be closed can still be deleted.
    await log.close().catch(() => {});
    try {
      await Log.delete(NAME);
    } finally {
      await this.open();
    }
  }

  /**
   * Appends a record with the durability chosen on the page.
   *
   * @param {NewRecord} record
   * @returns {Promise<bigint>}
   */
  async append({ value, ...options }) {
    const { durability } = this;
    const began = performance.now();
    const offset = await this.#open.append(value, { ...options, durability });
    this.onAppended(durability, performance.now() - began);
    return offset;
  }

  /**
   * Appends the records concurrently, one append each, so that they share flushes.
   *
   * @param {NewRecord[]} records
   * @param {Durability} [durability]
   * @returns {Promise<bigint>} the offset of the first record
   */
  async appendEach(records, durability = this.durability) {
    const log = this.#open;
    const appended = records.map(({ value, ...options }) => log.append(value, { ...options, durability }));
    const [first = 0n] = await Promise.all(appended);
    return first;
  }

  /**
   * @param {bigint} from
   * @param {number} bytesMax
   * @param {{ waits?: boolean }} [options]
   * @returns {Promise<LogRecord[]>}
   */
  async readBatch(from, bytesMax, { waits = false } = {}) {
    const log = this.#open;
    const records = await log.readBatch(from, bytesMax);
    if (records.length > 0 || !waits) return records;
    for await (const _ of log.subscribe({ from })) break;
    return log.readBatch(from, bytesMax);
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

  /** Returns the report of the latest recovery scan. */
  async recoveryReport() {
    return this.#open.recoveryReport();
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
