// A page's reading of one answer: from the response to its question for as long as that works, and otherwise from the server.

import { invalid } from "../../check.js";
import { ProglogError } from "../../error.js";
import { eventReader } from "../../events.js";
import { STREAM_PATH } from "../../remote.js";
import { within } from "../../waiting.js";
import { isLasting } from "./connection.js";
import { joinDeltas } from "./replay.js";
import { timingOf } from "./timing.js";

/** @typedef {import("./protocol.js").Grant} Grant */

/** The pieces of an answer that have arrived, and that the SDK has not taken yet. */
export class Reading {
  /** @type {any[]} */
  #queue = [];
  #arrived = () => {};
  #count = 0;
  /** Whether the last piece has arrived. */
  isOver = false;

  /** Waits for pieces, and takes them. A failure is a piece of the type `failed`, so that it follows the others. */
  async take() {
    while (this.#queue.length === 0) await new Promise((/** @type {(value: void) => void} */ arrived) => (this.#arrived = arrived));
    return joinDeltas(this.#queue.splice(0));
  }

  /** @param {any} piece */
  add(piece) {
    if (piece.type === "alive" || this.isOver) return;
    this.isOver = ["done", "abort", "failed"].includes(piece.type);
    this.#count++;
    this.#queue.push(piece);
    this.#arrived();
  }

  /**
   * Reads the response to a question. Returns its grant, and a promise for its end, which never rejects.
   *
   * @param {ReadableStream<Uint8Array>} body
   * @param {AbortSignal | undefined} ended
   * @returns {Promise<{ grant: Grant & { awaitsEnd?: boolean }, closed: Promise<unknown> }>}
   */
  async fromResponse(body, ended) {
    const reader = body.getReader();
    /** @type {any} */
    let grant;
    const events = eventReader((event) => (grant ? this.add(event) : (grant = event)));
    const head = [];
    for (let bytes; !grant && (bytes = (await reader.read()).value); events(bytes)) head.push(bytes);
    if (!grant) return { grant: grantIn(await new Blob(/** @type {BlobPart[]} */ (head)).text()), closed: Promise.resolve() };
    const rest = async (/** @type {AbortSignal} */ _, /** @type {() => void} */ renew) => {
      for (let bytes; (bytes = (await reader.read()).value); renew()) events(bytes);
    };
    const cancel = () => reader.cancel().catch(() => {});
    if (!(grant.timeoutSeconds > 0)) throw (void cancel(), noGrant());
    // Without a stream to turn to, a silent response is still the best hope.
    return { grant, closed: within({ signals: [ended], ms: grant.url ? timingOf(grant.timeoutSeconds).requestMs : undefined }, rest).catch(() => void cancel()) };
  }

  /**
   * Reads the pieces that have not arrived yet from the server. Rejects when no more can arrive, even after a complete answer.
   *
   * @param {import("./connection.js").Connection} connection
   * @param {Grant} grant
   * @param {AbortSignal} ended
   * @param {boolean} waitsForever whether to outlast any outage
   */
  async fromServer(connection, { url, timeoutSeconds }, ended, waitsForever) {
    if (!url) throw new TypeError("network error: the backend's response was cut off");
    const { timeoutMs, outageMs } = timingOf(timeoutSeconds);
    let known = this.#count;
    /** When the stream last became silent, and when requests began to fail. */
    let [silentSinceMs, failingSinceMs] = [Infinity, Infinity];
    const hear = (/** @type {{ messages?: any[], streamClosed?: boolean }} */ { messages = [], streamClosed }) => {
      failingSinceMs = Infinity;
      // The response can be ahead of a stream that was stopped.
      for (const piece of messages) if (piece.type === "abort" || (piece.type !== "alive" && known-- <= 0)) this.add(piece);
      if (streamClosed || this.isOver) throw new ProglogError("Closed", "the backend could not store the rest of the answer; ask again");
      // Check for a dead backend only on an event, because silence may be a network fault. A silent connection is
      // replaced after `requestMs`, and each new connection begins with an event.
      if (messages.length > 0 || silentSinceMs === Infinity) silentSinceMs = performance.now();
      if (performance.now() - silentSinceMs > timeoutMs) throw new ProglogError("Unavailable", "the backend has stopped in the middle of the answer; ask again");
    };
    const miss = (/** @type {Error} */ error) => {
      if (isLasting(error)) throw error;
      // The outage may affect the writer too, so restart its timeout.
      silentSinceMs = Infinity;
      failingSinceMs = Math.min(failingSinceMs, performance.now());
      // The SDK treats this TypeError as a lost connection, and resumes when the tab becomes visible.
      if (!waitsForever && performance.now() - failingSinceMs > (this.#count === 0 ? timeoutMs : outageMs)) throw new TypeError(`network error: ${error.message}`);
    };
    await connection.read({ stream: STREAM_PATH.exec(url)?.[2] ?? "", offset: "-1", hear, miss }, ended);
  }
}

/** @param {string} text @returns {Grant} */
export function grantIn(text) {
  const grant = text.startsWith("{") && JSON.parse(text);
  if (STREAM_PATH.test(grant.url) && grant.token && grant.timeoutSeconds > 0) return grant;
  throw noGrant();
}

function noGrant() {
  return invalid("the backend's response names no answer; return that of `answers.write` or `answers.resume` from the route");
}
