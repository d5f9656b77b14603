// A leader's log, whose files are closed while its page is hidden and no call needs them. See leader_lock.js.

import { unknownCall } from "./error.js";
import { REST_AFTER_MS } from "./visibility.js";

/** @typedef {import("./open_log.js").OpenLog} OpenLog */
/** @typedef {{ log: OpenLog, files: import("./files.js").Files, leave: () => void }} Opened `leave` releases the files lock */

/** When a log that has no call yet releases the quota that opening took. At once would delay its first call. */
const RELEASED_AFTER_MS = 50;

export class RestingLog {
  #open;
  /** @type {Opened | undefined} */
  #opened;
  /** The offsets that were last read from the log. */
  #offsets;
  /** The recovery report from before the first rest. @type {unknown} */
  #report;
  #reopenings = 0;
  #isVisible = true;
  #isInUse = false;
  #closed = Promise.resolve();
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #timer;

  /**
   * @param {Opened} opened
   * @param {() => Promise<Opened>} open opens the log again
   */
  constructor(opened, open) {
    this.#opened = opened;
    this.#offsets = opened.log.offsets;
    this.#open = open;
    setTimeout(() => this.#opened?.files.releaseQuota(), RELEASED_AFTER_MS);
  }

  get offsets() {
    try {
      this.#offsets = this.#opened?.log.offsets ?? this.#offsets;
    } catch {
      // The module has trapped. The response that reports this needs offsets too.
    }
    return { ...this.#offsets, reopenings: this.#reopenings, checksCalls: true };
  }

  /** @param {import("./appended.js").AppendCall[]} calls */
  append(calls) {
    return this.#use((log) => log.append(calls));
  }

  /** @param {string} call @param {any[]} args */
  perform(call, args) {
    if (call === "recoveryReport" && this.#report) return this.#report;
    if (call === "look") return this.#opened?.log.look();
    const needsFiles = call !== "leave" && (call !== "sync" || this.#opened);
    return needsFiles ? this.#use((log) => (call in log ? /** @type {any} */ (log)[call](...args) : Promise.reject(unknownCall(call)))) : undefined;
  }

  reopen() {
    this.#report = undefined;
    this.#reopenings++;
    return this.#use((log) => log.reopen());
  }

  /** @param {boolean} isVisible */
  show(isVisible) {
    this.#isVisible = isVisible;
    if (!this.#isInUse) this.#restIn(0);
  }

  async close() {
    const opened = this.#opened;
    clearTimeout(this.#timer);
    if (!opened) return this.#closed;
    [this.#offsets, this.#opened] = [this.offsets, undefined];
    // If a file cannot be reopened, closing reports whether that loses records.
    const closed = opened.files.keepOpen().then(() => opened.log.close()).finally(opened.leave);
    this.#closed = closed.catch(() => {});
    return closed;
  }

  /** @template T @param {(log: OpenLog) => Promise<T>} call */
  async #use(call) {
    this.#isInUse = true;
    clearTimeout(this.#timer);
    try {
      /** @type {Opened} */
      const opened = this.#opened ?? (await this.#closed.then(this.#open));
      this.#opened = opened;
      return await opened.files.use(() => call(opened.log));
    } finally {
      this.#isInUse = false;
      this.#restIn(REST_AFTER_MS);
    }
  }

  /** @param {number} ms */
  #restIn(ms) {
    clearTimeout(this.#timer);
    if (!this.#isVisible) this.#timer = setTimeout(() => this.#rest(), ms);
  }

  #rest() {
    const { log, files } = this.#opened ?? {};
    this.#report ??= log?.recoveryReport();
    // If the sync fails, keep the log open, so that the next call reports that records may be lost.
    const synced = log && files && log.offsets.durableOffset < log.offsets.nextOffset ? files.use(() => log.sync()) : Promise.resolve();
    synced.then(() => (this.#isInUse ? undefined : this.close())).catch(() => {});
  }
}
