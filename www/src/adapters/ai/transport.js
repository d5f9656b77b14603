// The page's side: asks the backend where an answer is, and reads it from the server.

import { HttpChatTransport } from "ai";

import { invalid } from "../../check.js";
import { ProglogError } from "../../error.js";
import { Remote, STREAM_PATH } from "../../remote.js";
import { varied, within } from "../../waiting.js";
import { chunksOf, joinDeltas } from "./replay.js";
import { isTemporary, pause, timingOf } from "./timing.js";

/** @typedef {{ url: string, token: string, timeoutSeconds: number }} Grant the backend's permission to read an answer */
/** @typedef {Parameters<import("ai").ChatTransport<any>["reconnectToStream"]>[0]} ChatRequest */

/**
 * A transport for `useChat`, with the options of the SDK's `DefaultChatTransport`.
 *
 * @template {import("ai").UIMessage} [Message=import("ai").UIMessage]
 */
export class ProglogChatTransport {
  /** @readonly */
  resumeStreamIsReplay = true;
  #options;
  /** For each chat, resolves when the backend has responded to its latest question. @type {Map<string, Promise<unknown>>} */
  #sending = new Map();
  /**
   * For each chat, resolves when its latest `stop` call is done. `sendMessages` waits for it, so that a late stop
   * request cannot abort the new answer.
   *
   * @type {Map<string, Promise<unknown>>}
   */
  #stopping = new Map();

  /** @param {import("ai").HttpChatTransportInitOptions<Message>} [options] */
  constructor(options = {}) {
    this.#options = options;
  }

  /** @param {Parameters<import("ai").ChatTransport<Message>["sendMessages"]>[0]} request */
  async sendMessages(request) {
    const { chatId, abortSignal } = request;
    // Omit the abort signal, so that the question is sent even if its component unmounts.
    const send = () => new Backend(this.#options).sendMessages({ ...request, abortSignal: undefined });
    const sent = Promise.resolve(this.#stopping.get(chatId)).then(send).then(grantIn);
    this.#sending.set(chatId, sent.catch(() => {}));
    return this.#read(await within({ signals: [abortSignal] }, () => sent), request, false);
  }

  /** @param {ChatRequest} request */
  async reconnectToStream(request) {
    const { chatId, abortSignal } = request;
    const sending = this.#sending.get(chatId);
    await sending;
    const grant = await this.#grant(request);
    if (this.#sending.get(chatId) === sending) return grant && this.#read(grant, request, true);
    // A new question was sent meanwhile. Wait for the abort: returning now would make the SDK report "ready" too early.
    if (abortSignal) await pause(undefined, abortSignal);
    return null;
  }

  /**
   * Stops a chat's answer for all its readers, and aborts the model's request. The `stop` of `useChat` only ends this
   * page's reading, because the SDK also calls it when a component unmounts.
   *
   * @param {string} chatId
   */
  async stop(chatId) {
    if (typeof chatId !== "string") throw invalid("stop needs the chat's id; call `transport.stop(chat.id)`");
    const { fetch = globalThis.fetch } = this.#options;
    const backend = new Backend({ ...this.#options, fetch: (url, init) => fetch(url, { ...init, method: "DELETE" }) });
    const earlier = [this.#sending.get(chatId), this.#stopping.get(chatId)];
    const stopped = Promise.all(earlier).then(() => backend.reconnectToStream({ chatId }));
    this.#stopping.set(chatId, stopped.catch(() => {}));
    await stopped;
  }

  /** @param {ChatRequest} request */
  async #grant(request) {
    const body = await new Backend(this.#options).reconnectToStream(request);
    return body && grantIn(body);
  }

  /**
   * @param {Grant} grant
   * @param {Omit<ChatRequest, "abortSignal"> & { abortSignal?: AbortSignal | undefined }} request
   * @param {boolean} isReplay
   * @returns {ReadableStream<import("ai").UIMessageChunk>}
   */
  #read(grant, request, isReplay) {
    const cancel = new AbortController();
    const renew = (/** @type {AbortSignal} */ abortSignal) => this.#grant({ ...request, abortSignal });
    const messages = new ReadableStream({
      start(queue) {
        within({ signals: [cancel.signal, request.abortSignal] }, (ended) => follow(grant, renew, (it) => queue.enqueue(it), ended))
          // Enqueue the error as a message, because `queue.error` would drop the unread messages.
          .catch((error) => cancel.signal.aborted || queue.enqueue({ type: "failed", error }));
      },
      cancel: () => cancel.abort(),
    });
    return messages.pipeThrough(new TransformStream({
      transform(message, chunks) {
        if (message.type === "failed") throw message.error;
        // Throw on a stop: after a normal end, `sendAutomaticallyWhen` could ask the model again.
        if (message.type === "abort") throw new DOMException("the answer was stopped", "AbortError");
        if (message.type === "done") chunks.terminate();
        else if (message.type === "continues") for (const chunk of isReplay ? chunksOf(message.message) : []) chunks.enqueue(chunk);
        else if (message.type !== "alive") chunks.enqueue(message);
      },
    }));
  }
}

/** Makes the SDK's requests, and returns their bodies unparsed. @extends {HttpChatTransport<any>} */
class Backend extends HttpChatTransport {
  /**
   * @override
   * @param {ReadableStream} body
   */
  processResponseStream(body) {
    return body;
  }
}

/**
 * @param {ReadableStream} body
 * @returns {Promise<Grant>}
 */
async function grantIn(body) {
  const text = await new Response(body).text();
  const grant = text.startsWith("{") && JSON.parse(text);
  if (STREAM_PATH.test(grant.url) && grant.token && grant.timeoutSeconds > 0) return grant;
  throw invalid("the backend's response names no answer; return that of `answers.write` or `answers.resume` from the route");
}

/**
 * Delivers each message of an answer once, across reconnects and token renewals. Throws when no more messages can
 * arrive, even after a complete answer. The caller must ignore the error in that case.
 *
 * @param {Grant} grant
 * @param {(signal: AbortSignal) => Promise<Grant | null>} renew
 * @param {(message: unknown) => void} deliver
 * @param {AbortSignal} ended
 */
async function follow({ url, token, timeoutSeconds }, renew, deliver, ended) {
  const { timeoutMs, requestMs, retryMs, outageMs } = timingOf(timeoutSeconds);
  const remote = new Remote(url, () => ({ authorization: `Bearer ${token}` }), "token");
  const stream = STREAM_PATH.exec(url)?.[2] ?? "";
  let offset = "-1";
  /** When the stream last became silent, and when requests began to fail. */
  let [silentSinceMs, failingSinceMs] = [Infinity, Infinity];
  for (; !ended.aborted; await pause(varied(retryMs), ended)) {
    let isHeard = false;
    try {
      token ||= (await within({ signals: [ended], ms: timeoutMs }, renew))?.token ?? "";
      if (!token) throw new ProglogError("Closed", "the answer has expired; load the chat again");
      await listen(remote, { [stream]: offset }, requestMs, ended, ({ status, kind, error, messages = [], streamNextOffset, streamClosed }) => {
        if (error) {
          const isOfToken = status === 401 || ["token_expired", "unauthorized"].includes(kind);
          if (isOfToken) token = "";
          if (isOfToken || (isTemporary(status ?? 503) && kind !== "corrupt")) throw new Error(error);
          throw new ProglogError("Refused", `the answer cannot be read: ${error}`);
        }
        [isHeard, offset, failingSinceMs] = [true, streamNextOffset, Infinity];
        for (const message of joinDeltas(messages)) deliver(message);
        if (streamClosed) throw new ProglogError("Closed", "the backend could not store the rest of the answer; ask again");
        // Check for a dead backend only on an event, because silence may be a network fault. A silent connection is
        // replaced after `requestMs`, and each new connection begins with an event.
        if (messages.length > 0 || silentSinceMs === Infinity) silentSinceMs = performance.now();
        if (performance.now() - silentSinceMs > timeoutMs) throw new ProglogError("Unavailable", "the backend has stopped in the middle of the answer; ask again");
      });
    } catch (error) {
      const { message, statusCode = 503 } = /** @type {Error & { statusCode?: number }} */ (error);
      if (error instanceof ProglogError || !isTemporary(statusCode)) throw error;
      if (isHeard) continue;
      // The outage may affect the writer too, so restart its timeout.
      silentSinceMs = Infinity;
      failingSinceMs = Math.min(failingSinceMs, performance.now());
      // The SDK treats this TypeError as a lost connection, and resumes when the tab becomes visible.
      if (performance.now() - failingSinceMs > (offset === "-1" ? timeoutMs : outageMs)) throw new TypeError(`network error: ${message}`);
    }
  }
}

/**
 * Calls `hear` with each event of one `/v1/follow` request. An HTTP error also becomes an event. Throws when the
 * response ends or `hear` throws.
 *
 * @param {Remote} remote
 * @param {Record<string, string>} streams
 * @param {number} silentMsMax
 * @param {AbortSignal} ended
 * @param {(event: any) => void} hear
 */
async function listen(remote, streams, silentMsMax, ended, hear) {
  const [decoder, failure] = [new TextDecoder(), new AbortController()];
  let rest = "";
  const take = (/** @type {Uint8Array} */ piece) => {
    const lines = decoder.decode(piece, { stream: true }).split("\n");
    lines[0] = rest + lines[0];
    rest = lines.pop() ?? "";
    try {
      for (const line of lines) if (line.startsWith("data:")) hear(JSON.parse(line.slice(5)));
    } catch (error) {
      failure.abort(error);
    }
  };
  const request = { method: "POST", body: JSON.stringify({ streams }) };
  const { status, text } = await within({ signals: [ended, failure.signal] }, (signal) => remote.request("follow", request, silentMsMax, signal, take));
  if (status >= 300) hear({ status, error: `the server answers with ${status}: ${text.slice(0, 1000)}` });
  throw new Error("the server's events have ended; check `publicUrl`, and that no proxy holds them back");
}
