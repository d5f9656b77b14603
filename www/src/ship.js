// Ships a log: performs the steps of pushing.js in one tab at a time, and reports the progress in all tabs.

import { checkSignal, invalid } from "./check.js";
import { ProglogError, receiveError, sendError } from "./error.js";
import { Pushing } from "./pushing.js";
import { Remote } from "./remote.js";
import { scope } from "./scope.js";
import { REQUEST_BYTES } from "./sending.js";
import { NETWORK, SHOWN, listen } from "./visibility.js";
import { drive, isLate, varied, within } from "./waiting.js";

/** @typedef {import("./base.js").Calls} Calls */

/**
 * The progress of shipping. The server has all records below `shippedOffset` on stable storage. `error` says why the
 * latest attempt failed; another one follows.
 *
 * @typedef {{ shippedOffset: bigint, nextOffset: bigint, error?: ProglogError }} Progress
 */

/**
 * @typedef {object} ShipOptions
 * @property {AbortSignal} [signal] stops shipping when it is aborted
 * @property {Record<string, string> | (() => Record<string, string> | Promise<Record<string, string>>)} [headers] for
 *   each request, such as `authorization`. A function is called before each request, so it can give a fresh token; the
 *   request is then retried after a 401, or if the function throws or takes more than 30 s
 * @property {number} [batchBytes] size of a request in bytes; 512 KiB by default. A larger batch is sent by itself, in
 *   parts if necessary
 * @property {boolean} [retain] removes segments once the server has all of their records. Use it only if you ship to a
 *   single server
 * @property {(progress: Progress) => void} [onProgress] is called in each tab that ships to this URL
 */

export const SHIP_OPTIONS = ["signal", "headers", "batchBytes", "retain", "onProgress"];
const BATCH_BYTES_MAX = 256 << 20;

/**
 * Sends all records, and new ones as they are appended, until the signal is aborted. Only one tab at a time sends.
 *
 * @param {Calls} tab
 * @param {string | URL} url
 * @param {ShipOptions} options
 * @param {() => Promise<void>} [earlier] waits for the earlier calls on the log
 */
export async function ship(tab, url, { signal, headers = {}, batchBytes = REQUEST_BYTES, retain = false, onProgress = () => {} }, earlier = async () => {}) {
  if (!Number.isSafeInteger(batchBytes) || batchBytes < 1 || batchBytes > BATCH_BYTES_MAX) {
    throw invalid(`batchBytes is ${String(batchBytes)}; give 1 to ${BATCH_BYTES_MAX}`);
  }
  if (typeof retain !== "boolean") throw invalid("retain must be true or false");
  if (typeof onProgress !== "function") throw invalid("onProgress must be a function");
  if (typeof headers !== "function" && (typeof headers !== "object" || headers === null)) {
    throw invalid("headers must be an object of names and values, or a function that returns one");
  }
  checkSignal(signal);
  const remote = new Remote(url, headers);
  await earlier();
  const pushing = new Pushing(remote.url.origin + remote.url.pathname, { batchBytes, retain });
  const shipping = new Shipping(tab, remote, pushing, onProgress, earlier);
  while (!signal?.aborted) {
    const { connection } = tab;
    try {
      await within({ signals: [signal, connection] }, (ended) => shipping.takeTurn(ended));
    } catch (error) {
      if (shipping.owed) throw shipping.owed;
      if (!signal?.aborted && !connection.aborted) throw error;
    }
    // If the page was frozen, wait until it has reconnected. Throws if the log is closed.
    if (!signal?.aborted) await tab.call("look", []).catch(ignoreUnavailable);
  }
}

/** One call of `syncTo`. */
class Shipping {
  #tab;
  #remote;
  #pushing;
  #onProgress;
  #earlier;
  /** The headers for the next request. They outlast a shipment that is read again, or removals could starve sending. @type {Headers | undefined} */
  #headers;
  /** @type {Progress | undefined} */
  #progress;
  /** An error that no later call will report, until `onProgress` has got it. @type {ProglogError | undefined} */
  owed;

  /**
   * @param {Calls} tab
   * @param {Remote} remote
   * @param {Pushing} pushing
   * @param {(progress: Progress) => void} onProgress
   * @param {() => Promise<void>} earlier
   */
  constructor(tab, remote, pushing, onProgress, earlier) {
    this.#tab = tab;
    this.#remote = remote;
    this.#pushing = pushing;
    this.#onProgress = onProgress;
    this.#earlier = earlier;
  }

  /**
   * Relays the sending tab's progress until this tab gets the lock. Then sends until a failure specific to this tab.
   *
   * @param {AbortSignal} ended
   * @returns {Promise<void>}
   */
  takeTurn(ended) {
    const tab = this.#tab;
    const lock = scope(tab.name, "ship", this.#remote.url.href);
    return new Promise((resolve, reject) => {
      let isSending = false;
      /** The last progress message that this tab broadcast while sending. @type {object | undefined} */
      let shared;
      const post = tab.channel(lock, ended, ({ progress }) => {
        if (!progress) return void (shared && post(shared));
        const { error, ...offsets } = progress;
        const report = () => isSending || ended.aborted || this.#report(error ? { ...offsets, error: receiveError(error) } : offsets);
        // First bring this tab's offsets up to date, because callers compare the progress with them.
        tab.call("look", []).then(report, () => {}).catch(reject);
      });
      const share = (/** @type {Progress} */ progress) => {
        shared = { progress: { ...progress, error: progress.error && sendError(progress.error) } };
        post(shared);
      };
      // Ask the sender for its progress.
      post({});
      const send = () => {
        isSending = true;
        // Release the lock at once when the page is frozen, because a frozen page would keep it.
        return within({ signals: [ended] }, () => drive(this.#pushing.run(), (step) => this.#perform(step, share, ended), ended));
      };
      tab.alone(lock, ended, send).then(resolve, reject);
    });
  }

  /**
   * @param {import("./pushing.js").Step} step
   * @param {(progress: Progress) => void} share
   * @param {AbortSignal} ended
   */
  async #perform(step, share, ended) {
    const [tab, headers] = [this.#tab, this.#headers];
    if (["request", "idle", "pause"].includes(step.do)) this.#headers = undefined;
    switch (step.do) {
      case "call":
        return tab.call(step.call, step.args);
      case "offsets":
        return tab.offsets;
      case "prepare":
        this.#headers ??= await this.#remote.ownHeaders(ended);
        return this.#earlier();
      case "request":
        return this.#remote.ask(step.request, ended, headers);
      case "idle":
        return isLate(within({ signals: [ended], ms: step.ms, keepsAlive: false }, (signal) => tab.changed(step.offsets, signal)));
      case "pause":
        if (step.waitMs > 0) await isLate(within({ signals: [ended], ms: step.waitMs }, () => new Promise(() => {})));
        return isLate(within({ signals: [ended], ms: varied(step.ms) }, online));
      case "owe":
        return void (this.owed = step.error);
      case "report": {
        const { shippedOffset, error } = step;
        if (error === this.owed) this.owed = undefined;
        const progress = { shippedOffset, nextOffset: tab.offsets.nextOffset, ...(error && { error }) };
        share(progress);
        return this.#report(progress);
      }
    }
  }

  /** Calls `onProgress`, unless nothing has changed. @param {Progress} progress */
  #report(progress) {
    const before = this.#progress;
    const isSame = before?.shippedOffset === progress.shippedOffset && before.nextOffset === progress.nextOffset;
    if (isSame && !before.error && !progress.error) return;
    this.#progress = { ...progress };
    this.#onProgress(progress);
  }
}

/** Resolves when the network may be back. @param {AbortSignal} signal */
function online(signal) {
  return new Promise((resolve) => signal.addEventListener("abort", listen([...NETWORK, ...SHOWN], () => resolve(undefined))));
}

/** @param {unknown} error */
function ignoreUnavailable(error) {
  if (!(error instanceof ProglogError && error.kind === "Unavailable")) throw error;
}
