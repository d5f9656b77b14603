// The request that sends a question. It may take any time, as a large upload does, until something else has to wait for it.

import { generateId } from "ai";

import { pause, within } from "../../waiting.js";

export class Submission {
  turn = generateId();
  /** Whether the page has stopped waiting for the response. The question may still arrive. */
  isAbandoned = false;
  #hurried = new AbortController();
  #request = new AbortController();

  /**
   * Makes the request. Returns undefined if it is abandoned.
   *
   * @template T
   * @param {(signal: AbortSignal) => Promise<T>} request
   * @param {number} graceMs how much longer the request may take after `hurry`
   */
  send(request, graceMs) {
    const abandon = async (/** @type {AbortSignal} */ answered) => {
      await pause(undefined, this.#hurried.signal);
      await pause(graceMs, answered);
      this.isAbandoned = !answered.aborted;
      return undefined;
    };
    return within({ signals: [] }, (answered) => Promise.race([request(this.#request.signal), abandon(answered)]));
  }

  /** Starts the time limit. */
  hurry() {
    this.#hurried.abort();
  }

  /** Aborts an abandoned request, so that it does not arrive after the next one. */
  discard() {
    if (this.isAbandoned) this.#request.abort();
  }
}
