// The requests of `followChanges`.

import { Passing, isTemporary, senseless } from "../answer.js";
import { invalid } from "../check.js";
import { ProglogError } from "../error.js";
import { eventReader } from "../events.js";
import { Remote, STREAM_PATH, msOf } from "../remote.js";
import { within } from "../waiting.js";

/** @typedef {{ stream: string, streamNextOffset: string, lowestOffset: number, revision: string, streamClosed?: boolean, removal?: string, unreadable?: boolean }} Change */
/** @typedef {{ changes: Change[], cursor: string, reset: boolean, upToDate: boolean }} Page */
/** @typedef {{ streamNextOffset: string, lowestOffset: number, revision: string, upToDate?: boolean, streamClosed?: boolean, frames?: string }} Chunk */
/** @typedef {{ status: number, error: string, kind?: string, resumeOffset?: string }} Failure */

/** Time limit for each step of a request. A long poll takes 20 seconds. */
const SILENT_MS_MAX = 60_000;

/** Its methods throw `Passing` if a retry may succeed. */
export class Client {
  #url;
  #token;
  #fetch;
  #signal;
  /** Cached until the server rejects the token. @type {Headers | undefined} */
  #headers;
  /** Aborts the latest request when one of its steps fails. */
  #latest = new AbortController();
  /** Whether the server has sent a page. From then on, only refused rights are final. */
  #hasFeed = false;

  /**
   * @param {string | URL} url
   * @param {import("../changes.js").Options["token"]} token
   * @param {typeof globalThis.fetch} fetch
   * @param {AbortSignal | undefined} signal
   */
  constructor(url, token, fetch, signal) {
    this.#url = new Remote(url, {}).url;
    if (STREAM_PATH.test(this.#url.pathname)) throw invalid("the URL is that of a stream; give the server's URL, and a prefix");
    this.#token = token;
    this.#fetch = fetch;
    this.#signal = signal;
  }

  /**
   * @param {string} prefix
   * @param {string} since empty for a reset
   * @param {boolean} waits whether to wait for a change
   * @returns {Promise<Page>}
   */
  async page(prefix, since, waits) {
    const query = new URLSearchParams({ prefix, ...(since && { since }), ...(waits && { live: "long-poll" }) });
    const response = await this.#request(`changes?${query}`);
    if (response.status === 404 && !this.#hasFeed && !since) throw new ProglogError("Unsupported", `${this.#url} has no feed of changes; give the root URL of a server with proglog 0.4.0 or later`);
    if (!response.ok) throw await this.#errorOf(response, Boolean(since));
    const page = await this.#step(() => response.json());
    if (!Array.isArray(page?.changes) || typeof page.cursor !== "string") throw senseless("has no changes");
    this.#hasFeed = true;
    return page;
  }

  /**
   * Yields the streams' events until the caller stops. Unlike a plain read, an event has its records' revision.
   *
   * @param {{ stream: string, offset: string }[]} list
   * @returns {AsyncGenerator<{ stream: string } & (Chunk | Failure)>}
   */
  async *follow(list) {
    const response = await this.#request("follow", JSON.stringify({ list, format: "frames" }));
    if (!response.ok || !response.body) throw await this.#errorOf(response);
    const reader = response.body.getReader();
    /** @type {any[]} */
    const events = [];
    const parse = eventReader((event) => events.push(event));
    try {
      for (;;) {
        await this.#step(async () => {
          const { value } = await reader.read();
          if (!value) throw new Error("the answer has ended early");
          parse(value);
        });
        for (const event of events.splice(0)) {
          if (event?.stream === undefined) throw new Passing(`the server has ended its answer: ${event?.error}`);
          yield event;
        }
      }
    } finally {
      reader.cancel().catch(() => {});
    }
  }

  /**
   * @param {string} stream
   * @returns {Promise<{ bytes: import("../../frame.js").Bytes, offset: string } | Failure | undefined>} undefined if it has none
   */
  async summary(stream) {
    if (/^\.\.?$/.test(stream)) return { status: 500, kind: "corrupt", error: "no URL can name its summary; give the stream another name" };
    // Escape the slashes too, or `fetch` would resolve the segments "." and "..".
    const response = await this.#request(`summary/${encodeURIComponent(stream)}`);
    const offset = response.headers.get("stream-next-offset");
    if (response.ok && offset) return { bytes: new Uint8Array(await this.#step(() => response.arrayBuffer())), offset };
    const failure = await this.#failureOf(response);
    return failure.kind === "no_summary" ? undefined : failure;
  }

  /**
   * @param {string} route the path and query after `/v1/`
   * @param {string} [body]
   * @returns {Promise<Response>}
   */
  async #request(route, body) {
    const wasCached = this.#headers !== undefined;
    const headers = (this.#headers ??= await this.#newHeaders());
    const [url, fetch] = [new URL(`v1/${route}`, this.#url), this.#fetch];
    const { signal } = (this.#latest = new AbortController());
    const init = { method: body ? "POST" : "GET", headers, body: body ?? null, signal };
    const response = await this.#step(() => fetch(url, { ...init, cache: "no-store", redirect: "manual" }));
    if (![401, 403].includes(response.status) || typeof this.#token !== "function") return response;
    this.#headers = undefined;
    const { message } = await this.#errorOf(response);
    if (!wasCached) throw new Passing(message);
    return this.#request(route, body);
  }

  async #newHeaders() {
    const own = this.#token;
    const token = typeof own === "function" ? await this.#step(async () => own(), "the function `token` has failed") : own;
    try {
      return new Headers({ "content-type": "application/json", ...(token && { authorization: `Bearer ${token.trim()}` }) });
    } catch {
      // Discard the original error, whose message would reveal the token.
      throw invalid("the token is not a string that HTTP allows; check it for line breaks");
    }
  }

  /** @param {Response} response @param {boolean} [hasCursor] whether an earlier call has had the feed */
  async #errorOf(response, hasCursor) {
    const { status, error } = await this.#failureOf(response);
    const message = `the server answers with ${status}: ${error}`;
    const mayPass = this.#hasFeed || (hasCursor && status !== 501) ? ![401, 403].includes(status) : isTemporary(status);
    if (mayPass) return Object.assign(new Passing(message), { waitMs: msOf(response.headers.get("retry-after")) ?? 0 });
    return new ProglogError(status === 501 ? "Unsupported" : "Refused", message);
  }

  /** @param {Response} response @returns {Promise<Failure>} */
  async #failureOf(response) {
    // A proxy's answer may be something other than JSON.
    const { error = "no reason is given", kind } = (await this.#step(() => response.json().catch(() => undefined))) ?? {};
    return { status: response.status, error, kind };
  }

  /**
   * Runs one step of a request within the time limit.
   *
   * @template T
   * @param {() => Promise<T>} task
   * @param {string} [what] begins the message of a failure
   */
  async #step(task, what = `the request to ${this.#url} has failed`) {
    return within({ signals: [this.#signal], ms: SILENT_MS_MAX }, task).catch((error) => {
      this.#latest.abort();
      this.#signal?.throwIfAborted();
      throw new Passing(`${what}: ${error?.cause?.message ?? error?.message ?? error}`);
    });
  }
}
