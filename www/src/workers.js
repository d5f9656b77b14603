// Starts a tab's workers. Keeps a spare one, because a new worker's script and module may need a network.

import { ProglogError, receiveError } from "./error.js";

/** Delay before the spare worker is started, so that it does not slow down the page's start. */
const SPARE_AFTER_MS = 1000;
/** Limits the threads and the memory that a page with many logs spends on spares. */
const SPARES_MAX = 16;
/** How long a call waits for a worker that has not started, perhaps because of a slow network. */
export const STARTED_MS_MAX = 120_000;

/** The page's `Workers` that have a spare. @type {Set<Workers>} */
const withSpare = new Set();

export class Workers {
  #make;
  /** @type {Worker | undefined} */
  #spare;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #timer;

  /** @param {() => Worker} make */
  constructor(make) {
    this.#make = make;
  }

  start() {
    const worker = this.#spare ?? this.#make();
    this.#spare = undefined;
    withSpare.delete(this);
    return worker;
  }

  /**
   * Starts the spare worker after `ms`, and again later if it cannot be loaded or the page has enough spares.
   *
   * @param {string | undefined} wasmUrl
   * @param {() => void} [onLoad] given if the spare is needed now
   */
  keepSpare(wasmUrl, ms = SPARE_AFTER_MS, onLoad) {
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => {
      if (this.#spare) return;
      const retry = () => this.keepSpare(wasmUrl, Math.min(2 * ms, 60_000), onLoad);
      if (!onLoad && withSpare.size >= SPARES_MAX) return retry();
      /** @type {Worker} */
      let spare;
      try {
        spare = this.#spare = this.#make();
      } catch {
        // The option `worker` has thrown. That is reported when a worker is needed.
        return;
      }
      withSpare.add(this);
      spare.addEventListener("error", (event) => {
        if (spare !== this.#spare) return;
        event.preventDefault();
        this.end();
        retry();
      });
      spare.addEventListener("message", () => spare === this.#spare && onLoad?.());
      spare.postMessage({ call: "load", args: [wasmUrl] });
    }, ms);
  }

  end() {
    clearTimeout(this.#timer);
    this.#spare = void this.#spare?.terminate();
    withSpare.delete(this);
  }
}

/**
 * Starts a worker for one call that needs no open log.
 *
 * @param {() => Worker} makeWorker
 * @param {string} call
 * @param {any[]} args
 */
export async function once(makeWorker, call, args) {
  /** @type {Worker} */
  let worker;
  try {
    worker = makeWorker();
  } catch (error) {
    throw workerFailed(`${error}`);
  }
  let timer;
  try {
    return await new Promise((resolve, reject) => {
      const message = `the log's worker has not answered within ${STARTED_MS_MAX / 1000} s; check the network, and try again`;
      timer = setTimeout(() => reject(new ProglogError("Unavailable", message)), STARTED_MS_MAX);
      worker.addEventListener("message", ({ data }) => {
        if (data.error) reject(receiveError(data.error));
        else resolve(data.result);
      });
      worker.addEventListener("error", ({ message }) => reject(workerFailed(message)));
      worker.postMessage({ id: 0, call, args });
    });
  } finally {
    clearTimeout(timer);
    worker.terminate();
  }
}

/** @param {string | undefined} message @param {boolean} [wasOpen] if so, the page and its bundler are not at fault */
export function workerFailed(message, wasOpen) {
  const reason = message || "its script could not be loaded";
  if (wasOpen) return new ProglogError("Io", `the log's worker failed: ${reason}; check the network, or reload the page`);
  const advice = "if your bundler left it out or the page restricts scripts, import proglog/inline or proglog/replica/inline, or give the option workerUrl";
  return new ProglogError("Io", `the log's worker failed: ${reason}; ${advice}`);
}
