// A page's one connection to the server for a chat. It carries the chat's turns, and the pieces of the running answer.

import { isTemporary } from "../../answer.js";
import { ProglogError } from "../../error.js";
import { eventReader } from "../../events.js";
import { Remote } from "../../remote.js";
import { pause, varied, within } from "../../waiting.js";
import { TIMEOUT_SECONDS, timingOf } from "./timing.js";

/** @typedef {import("./protocol.js").Grant} Grant */
/**
 * A reader ends when one of its functions throws.
 *
 * @typedef {object} Reader
 * @property {string} stream
 * @property {string} offset where to continue
 * @property {boolean} [isIdle] whether the stream may be silent for long. Such a reader rests while the page is hidden, and
 *   gets a new grant if its stream fails
 * @property {(event: any) => void} hear gets each event of the stream
 * @property {(error: Error) => void} miss is called for each attempt that brings no event
 */

/** The server sends a keep-alive comment every 15 s. */
const IDLE_MS_MAX = 40_000;
/** The longest pause between attempts, in multiples of the first. */
const BACKOFF_MAX = 5;

export class Connection {
  #renew;
  #grant;
  #timing;
  /** Each reader, with the function that ends it. @type {Map<Reader, (error: unknown) => void>} */
  #readers = new Map();
  /** Undefined while there are no readers. @type {AbortController | undefined} */
  #attempt;

  /**
   * @param {(signal: AbortSignal, progress: () => void) => Promise<Grant>} renew
   * @param {Grant} [grant]
   */
  constructor(renew, grant) {
    this.#renew = renew;
    this.#grant = grant;
    this.#timing = timingOf(grant?.timeoutSeconds ?? TIMEOUT_SECONDS);
  }

  /**
   * Delivers each message of a stream once, across reconnects and token renewals. Rejects when the reader ends or the signal aborts.
   *
   * @param {Reader} reader
   * @param {AbortSignal} ended
   */
  async read(reader, ended) {
    // A request may name a stream only once.
    for (const [other, end] of this.#readers) if (other.stream === reader.stream) end(new DOMException("the answer is read again", "AbortError"));
    const end = new AbortController();
    this.#readers.set(reader, (error) => (this.#readers.delete(reader), end.abort(error)));
    if (this.#attempt) this.restart();
    else void this.#run();
    try {
      await within({ signals: [ended, end.signal] }, () => new Promise(() => {}));
    } finally {
      this.#readers.delete(reader);
      // A request's streams are fixed, and an answer's writer may go on sending.
      if (this.#attempt && (this.#grant || this.#readers.size === 0)) this.restart();
    }
  }

  /** Connects again at once. */
  restart() {
    this.#attempt?.abort();
  }

  /** Asks the backend for a new grant. */
  reset() {
    this.#grant = undefined;
    this.restart();
  }

  async #run() {
    for (let failures = 0; this.#readers.size > 0; ) {
      const { signal } = (this.#attempt = new AbortController());
      let isHeard = false;
      try {
        this.#grant ??= await within({ signals: [signal], ms: this.#timing.timeoutMs }, this.#renew);
        this.#timing = timingOf(this.#grant.timeoutSeconds);
        await this.#listen(this.#grant, signal, () => ([isHeard, failures] = [true, 0]));
      } catch (error) {
        if (signal.aborted) continue;
        if (!isHeard) for (const reader of this.#readers.keys()) this.#call(reader, () => reader.miss(/** @type {Error} */ (error)));
        await pause(varied(this.#timing.retryMs * Math.min(++failures, BACKOFF_MAX)), signal);
      }
    }
    this.#attempt = undefined;
  }

  /**
   * Makes one request to `/v1/follow`. Always throws.
   *
   * @param {Grant} grant
   * @param {AbortSignal} ended
   * @param {() => void} onHeard
   */
  async #listen({ url, token }, ended, onHeard) {
    if (!url) this.#giveUpGrant("the backend cannot reach the server");
    const readers = [...this.#readers.keys()];
    const isIdle = readers.every((it) => it.isIdle);
    // Over HTTP/1.1, all tabs share six connections.
    if (isIdle && globalThis.document?.hidden) await within({ signals: [ended] }, () => new Promise(() => {}));

    const hear = (/** @type {any} */ event) => {
      const concerned = readers.filter((it) => this.#readers.has(it) && (event.stream ?? it.stream) === it.stream);
      if (event.error) return this.#fail(concerned, event);
      onHeard();
      for (const reader of concerned) {
        reader.offset = event.streamNextOffset;
        this.#call(reader, () => reader.hear(event));
      }
    };
    const [failure, events] = [new AbortController(), eventReader((event) => ended.aborted || hear(event))];
    const take = (/** @type {Uint8Array} */ bytes) => {
      try {
        events(bytes);
      } catch (error) {
        failure.abort(error);
      }
    };
    const remote = new Remote(url, () => ({ authorization: `Bearer ${token}` }), "token");
    const request = { method: "POST", body: JSON.stringify({ streams: Object.fromEntries(readers.map((it) => [it.stream, it.offset])) }) };
    const silentMsMax = isIdle ? IDLE_MS_MAX : this.#timing.requestMs;
    const { status, text } = await within({ signals: [ended, failure.signal] }, (signal) => remote.request("follow", request, silentMsMax, signal, take));
    if (status >= 300) hear({ status, error: `the server answers with ${status}: ${text.slice(0, 1000)}` });
    throw new Error("the server's events have ended; check `publicUrl`, and that no proxy holds them back");
  }

  /**
   * Ends the readers of a stream that cannot be read. Throws if a new attempt can help.
   *
   * @param {Reader[]} readers
   * @param {{ status?: number, kind?: string, error: string }} event
   */
  #fail(readers, { status, kind = "", error }) {
    if (status === 401 || ["token_expired", "unauthorized"].includes(kind)) this.#giveUpGrant(error);
    if (isTemporary(status ?? 503) && kind !== "corrupt") throw new Error(error);
    const refusal = Object.assign(new ProglogError("Refused", `the answer cannot be read: ${error}`), { isGone: ["not_found", "offset_out_of_range"].includes(kind) });
    for (const reader of readers) if (!reader.isIdle) this.#readers.get(reader)?.(refusal);
    if (readers.some((it) => it.isIdle)) this.#giveUpGrant(error);
  }

  /** @param {string} reason @returns {never} */
  #giveUpGrant(reason) {
    this.#grant = undefined;
    throw new Error(reason);
  }

  /** @param {Reader} reader @param {() => void} call */
  #call(reader, call) {
    try {
      call();
    } catch (error) {
      this.#readers.get(reader)?.(error);
    }
  }
}

/** Returns whether a failed request to the backend or the server would fail again. @param {Error & { statusCode?: number }} error */
export function isLasting(error) {
  return error instanceof ProglogError || !isTemporary(error.statusCode ?? 503);
}
