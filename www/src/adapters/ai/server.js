// The backend's requests to the server.

import { isTemporary } from "../../answer.js";
import { ProglogError } from "../../error.js";
import { pause, varied, within } from "../../waiting.js";
import { timingOf } from "./timing.js";

export const CLOSED = { "stream-closed": "true" };

export class Server {
  #url;
  #token;
  #timeoutSeconds;
  #retryingMs;

  /**
   * @param {URL} url
   * @param {string} token
   * @param {number} timeoutSeconds
   * @param {number} [retryingMs] how long to repeat a request after temporary failures
   */
  constructor(url, token, timeoutSeconds, retryingMs = timeoutSeconds * 1000) {
    this.#url = url;
    this.#token = token;
    this.#timeoutSeconds = timeoutSeconds;
    this.#retryingMs = retryingMs;
    this.timing = timingOf(timeoutSeconds);
  }

  /** @param {number} ms */
  retryingFor(ms) {
    return new Server(this.#url, this.#token, this.#timeoutSeconds, ms);
  }

  /**
   * @param {string} method
   * @param {string} route the path after `/v1/`
   * @param {{ body?: string, headers?: Record<string, string>, allowed?: number[] }} [request] `allowed` statuses do not count as errors
   * @throws {ProglogError} "Refused" or "Unavailable"
   */
  async request(method, route, { body, headers, allowed = [] } = {}) {
    const { requestMs, retryMs } = this.timing;
    const url = new URL(`v1/${route}`, this.#url);
    const all = { authorization: `Bearer ${this.#token}`, "content-type": "application/json", ...headers };
    for (const startMs = performance.now(); ; await pause(varied(retryMs))) {
      const { response, text } = await within({ signals: [], ms: requestMs }, async (signal) => {
        const response = await fetch(url, { method, headers: all, body: body ?? null, cache: "no-store", redirect: "manual", signal });
        return { response, text: await response.text() };
      }).catch((error) => ({ response: new Response(null, { status: 503 }), text: `${error.cause ?? error}` }));
      const { ok, status } = response;
      if (ok || allowed.includes(status)) return { ok, status, text, headers: response.headers, next: response.headers.get("stream-next-offset") ?? "" };
      if (!isTemporary(status)) throw new ProglogError("Refused", `${method} ${url} is refused with ${status}: ${text.slice(0, 1000)}`);
      if (performance.now() - startMs >= this.#retryingMs) {
        throw new ProglogError("Unavailable", `${method} ${url} keeps failing: ${text.slice(0, 1000)}; check that the server runs`);
      }
    }
  }

  /**
   * Reads a stream to its end. Returns undefined if the stream is missing, or does not have the offset.
   *
   * @param {string} stream
   * @param {string} offset
   */
  async read(stream, offset) {
    /** @type {any[][]} */
    const pages = [];
    for (;;) {
      const { ok, text, headers, next } = await this.request("GET", `stream/${stream}?offset=${offset}`, { allowed: [404, 409] });
      if (!ok) return undefined;
      pages.push(JSON.parse(text));
      if (headers.has("stream-up-to-date")) return { messages: pages.flat(), next, isClosed: headers.has("stream-closed") };
      offset = next;
    }
  }

  /**
   * Deletes a stream for good. Its first record must have no text.
   *
   * @param {string} stream
   * @param {{ keepsFirst?: boolean }} [how] `keepsFirst` leaves the stream with its first record, if the server can truncate it
   */
  async erase(stream, { keepsFirst = false } = {}) {
    // Truncate first, so that an interruption leaves no text in the deleted stream.
    const { status } = await this.request("DELETE", `records/${stream}?after=0`, { allowed: [400, 404, 501] });
    if (!keepsFirst || [400, 501].includes(status)) await this.request("DELETE", `stream/${stream}`, { allowed: [404] });
    await this.request("DELETE", `removed/${stream}`, { allowed: [404] });
  }

  /** Erases the streams below a prefix that have expired, and that the server still keeps. @param {string} prefix */
  async eraseExpired(prefix) {
    for await (const name of this.names("removed", prefix)) await this.request("DELETE", `removed/${name}`, { allowed: [404] });
  }

  /**
   * Yields the names in a list. Yields none if the server lacks that list.
   *
   * @param {"streams" | "removed"} list
   * @param {string} prefix
   * @returns {AsyncGenerator<string>}
   */
  async *names(list, prefix) {
    for (let after = ""; after !== undefined; ) {
      const { ok, text } = await this.request("GET", `${list}?prefix=${prefix}${after && `&after=${after}`}`, { allowed: [404] });
      const page = ok ? JSON.parse(text) : { streams: [] };
      for (const { name } of page.streams) yield name;
      after = page.next ?? undefined;
    }
  }
}

/** Swallows the error of an unreachable server, and rethrows any other. @param {unknown} error @returns {undefined} */
export function unlessDown(error) {
  if (!(error instanceof ProglogError && error.kind === "Unavailable")) throw error;
}
