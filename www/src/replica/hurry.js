// For a while after a page is shown or the network changes, a working network must be noticed within two seconds.

import { Passing } from "../answer.js";
import { retryMs } from "../sending.js";
import { varied, within } from "../waiting.js";

const HURRIED_FOR_MS = 30_000;
/** In a hurry, a request that fails or has no answer is repeated within this time. */
const HURRIED_MS = 1000;

export class Hurry {
  #sinceMs = performance.now();

  get isOn() {
    return performance.now() < this.#sinceMs + HURRIED_FOR_MS;
  }

  /**
   * Returns the pause after a failure. A server that answers with an error gets the full backoff.
   *
   * @param {number} failures the number of consecutive earlier ones
   * @param {unknown} error
   */
  pauseMs(failures, error) {
    const isHurried = this.isOn && error instanceof Passing && !("status" in error);
    return varied(Math.min(retryMs(failures), isHurried ? HURRIED_MS : Infinity) + 2 * (error instanceof Passing ? error.waitMs : 0));
  }
}

/**
 * Makes a request. While it has no answer, also tries anew from time to time, because its connection may have died while
 * the page was suspended. The first attempt goes on meanwhile, as the network may only be slow.
 *
 * @template T
 * @param {AbortSignal} signal
 * @param {() => boolean} mayRepeat
 * @param {(signal: AbortSignal, win: () => boolean) => Promise<T>} attempt `win` ends the others, or returns false if one has won
 * @returns {Promise<T>}
 */
export function hedged(signal, mayRepeat, attempt) {
  return new Promise((resolve, reject) => {
    /** The first attempt and the latest. @type {AbortController[]} */
    const attempts = [];
    const start = () => {
      attempts.splice(1)[0]?.abort();
      const own = new AbortController();
      attempts.push(own);
      const win = () => {
        if (own.signal.aborted) return false;
        clearTimeout(timer);
        for (const other of attempts.splice(0)) if (other !== own) other.abort();
        return true;
      };
      timer = setTimeout(() => mayRepeat() && start(), HURRIED_MS);
      within({ signals: [signal, own.signal] }, (signal) => attempt(signal, win)).then((answer) => win() && resolve(answer), (error) => win() && reject(error));
    };
    /** @type {ReturnType<typeof setTimeout>} */
    let timer;
    start();
  });
}
