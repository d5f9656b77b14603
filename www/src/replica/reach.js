// Whether a device can reach a server. After a failure, one small request at a time finds out, which needs no files.

import { isTemporary } from "../answer.js";
import { Remote } from "../remote.js";
import { retryMs } from "../sending.js";
import { pause, varied, within } from "../waiting.js";
import { STREAMS } from "./options.js";

/** @typedef {import("../error.js").ProglogError} ProglogError */

const ANSWERED_MS_MAX = 20_000;

export class Reach {
  /** Set until the server has answered again. @type {ProglogError | undefined} */
  error;
  #urls;
  #token;
  #changed;
  /** The stream whose request has failed. */
  #url = "";
  #probing = new AbortController();

  /**
   * @param {() => string[]} urls returns the streams that wait for the server
   * @param {(url: string) => Promise<string | undefined>} token
   * @param {() => void} changed
   */
  constructor(urls, token, changed) {
    this.#urls = urls;
    this.#token = token;
    this.#changed = changed;
  }

  /** @param {string} url @param {ProglogError} error */
  doubt(url, error) {
    if (this.error) return;
    [this.#url, this.error] = [url, error];
    this.probeNow();
  }

  probeNow() {
    this.end();
    if (this.error) void this.#probe((this.#probing = new AbortController()).signal);
  }

  end() {
    this.#probing.abort();
  }

  /** @param {AbortSignal} ended */
  async #probe(ended) {
    for (let failures = 0; !ended.aborted; failures++) {
      // Take turns among the streams, because the fault may be that of one.
      const urls = [...this.#urls(), this.#url];
      const url = /** @type {string} */ (urls[failures % urls.length]);
      const ask = async (/** @type {AbortSignal} */ signal) => {
        const token = (await this.#token(url))?.trim();
        const remote = new Remote(url, token ? { authorization: `Bearer ${token}` } : {}, "token");
        return remote.request(`stream/${url.slice(url.indexOf(STREAMS) + STREAMS.length)}`, { method: "HEAD" }, undefined, signal, () => {});
      };
      const answer = await within({ signals: [ended], ms: ANSWERED_MS_MAX }, ask).catch(() => undefined);
      if (ended.aborted) return;
      if (answer && !isTemporary(answer.status)) break;
      await pause(Math.max(varied(retryMs(failures)), answer?.waitMs ?? 0), ended);
    }
    if (ended.aborted) return;
    this.error = undefined;
    this.#changed();
  }
}
