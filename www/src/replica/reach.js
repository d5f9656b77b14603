// Whether a device can reach a server. After a failure, one small request at a time finds out, which needs no files.

import { isTemporary } from "../answer.js";
import { Remote } from "../remote.js";
import { retryMs } from "../sending.js";
import { pause, varied, within } from "../waiting.js";
import { STREAMS } from "./options.js";

/** @typedef {import("../error.js").ProglogError} ProglogError */

const ANSWERED_MS_MAX = 20_000;
/** If more streams than this get no token, the backend that issues them may be down, so further probes are spaced out. */
const QUICK_PROBES_MAX = 32;
const PROBE_PAUSE_MS = 500;

export class Reach {
  /** Set until the server has answered again. @type {ProglogError | undefined} */
  error;
  #urls;
  #token;
  #changed;
  /** The stream whose request has failed. */
  #url = "";
  /** The streams that may have a fault of their own, such as a refused token. The others are probed first. @type {Set<string>} */
  #suspects = new Set();
  #hasOnlySuspects = false;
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
    this.#suspects = new Set([url]);
    this.probeNow();
  }

  /** Probes a stream that has begun to wait, if only other streams' faults may hold it back. @param {string} url */
  noteWaiting(url) {
    if (this.error && this.#hasOnlySuspects && !this.#suspects.has(url)) this.probeNow();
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
    for (let failures = 0; !ended.aborted; ) {
      // Take turns among the streams, because the fault may be that of one.
      const waiting = [...this.#urls(), this.#url];
      const unsuspected = waiting.filter((url) => !this.#suspects.has(url));
      this.#hasOnlySuspects = unsuspected.length === 0;
      const urls = this.#hasOnlySuspects ? waiting : unsuspected;
      const url = /** @type {string} */ (urls[failures % urls.length]);
      const { answer, hasTokenFailed } = await this.#ask(url, ended);
      if (ended.aborted) return;
      const isServerUp = answer && !isTemporary(answer.status);
      if (isServerUp && !hasTokenFailed) break;
      if (answer) this.#suspects.add(url);
      if (isServerUp && !this.#hasOnlySuspects) {
        if (this.#suspects.size > QUICK_PROBES_MAX) await pause(PROBE_PAUSE_MS, ended);
        continue;
      }
      await pause(Math.max(varied(retryMs(failures++)), answer?.waitMs ?? 0), ended);
    }
    if (ended.aborted) return;
    this.error = undefined;
    this.#changed();
  }

  /**
   * Requests a stream's headers. Does so even if the function `token` fails, to tell a refusal from a network outage.
   *
   * @param {string} url
   * @param {AbortSignal} ended
   */
  async #ask(url, ended) {
    const limits = { signals: [ended], ms: ANSWERED_MS_MAX };
    const [given] = await Promise.allSettled([within(limits, () => this.#token(url))]);
    const token = given.status === "fulfilled" ? given.value?.trim() : undefined;
    const head = async (/** @type {AbortSignal} */ signal) => {
      const remote = new Remote(url, token ? { authorization: `Bearer ${token}` } : {}, "token");
      return remote.request(`stream/${url.slice(url.indexOf(STREAMS) + STREAMS.length)}`, { method: "HEAD" }, undefined, signal, () => {});
    };
    return { answer: await within(limits, head).catch(() => undefined), hasTokenFailed: given.status === "rejected" };
  }
}
