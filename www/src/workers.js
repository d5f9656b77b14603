// Starts a tab's workers. Keeps a spare one, because a new worker's script and module may need a network.

import { ProglogError, receiveError } from "./error.js";

/** Delay before the spare worker is started, so that it does not slow down the page's start. */
const SPARE_AFTER_MS = 1000;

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
    return worker;
  }

  /**
   * Starts the spare worker after `ms`, and again later if it cannot be loaded.
   *
   * @param {string | undefined} wasmUrl
   * @param {() => void} [onLoad]
   */
  keepSpare(wasmUrl, ms = SPARE_AFTER_MS, onLoad) {
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => {
      if (this.#spare) return;
      const spare = (this.#spare = this.#make());
      spare.addEventListener("error", (event) => {
        if (spare !== this.#spare) return;
        event.preventDefault();
        this.end();
        this.keepSpare(wasmUrl, Math.min(2 * ms, 60_000), onLoad);
      });
      spare.addEventListener("message", () => spare === this.#spare && onLoad?.());
      spare.postMessage({ call: "load", args: [wasmUrl] });
    }, ms);
  }

  end() {
    clearTimeout(this.#timer);
    this.#spare = void this.#spare?.terminate();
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
  const worker = makeWorker();
  try {
    return await new Promise((resolve, reject) => {
      worker.addEventListener("message", ({ data }) => {
        if (data.error) reject(receiveError(data.error));
        else resolve(data.result);
      });
      worker.addEventListener("error", ({ message }) => reject(workerFailed(message)));
      worker.postMessage({ id: 0, call, args });
    });
  } finally {
    worker.terminate();
  }
}

/** @param {string | undefined} message */
export function workerFailed(message) {
  const reason = message || "its script could not be loaded";
  const advice = "if your bundler left it out or the page restricts scripts, import proglog/inline or proglog/replica/inline, or give the option workerUrl";
  return new ProglogError("Io", `the log's worker failed: ${reason}; ${advice}`);
}
