// The backend's side: writes, finds and stops answers. The server stores them, so any instance can serve any request.

import { createUIMessageStream } from "ai";

import { checkName, checkOptions, invalid } from "../../check.js";
import { digest } from "../../digest.js";
import { ProglogError } from "../../error.js";
import { Remote } from "../../remote.js";
import { varied, within } from "../../waiting.js";
import { isTemporary, pause, timingOf } from "./timing.js";

/** @typedef {{ user: string, chat: string }} Chat the ids of an authenticated user and one of that user's chats */
/** @typedef {ReadableStream<import("ai").UIMessageChunk>} Chunks */
/** @typedef {(abortSignal: AbortSignal) => Chunks | PromiseLike<Chunks>} Generate */

const TOKEN_SECONDS = 600;
/** A chat's list of answers is idle while an answer runs, so its time to live must exceed the longest answer. */
const ANSWER_SECONDS_MAX = 86_400;
const BATCH_CHARS_MAX = 32 << 10;
const CLOSED = { "stream-closed": "true" };
const UNCACHED = { "cache-control": "no-store" };

export class Answers {
  #url;
  #publicUrl;
  #token;
  #ttlSeconds;
  #timeoutSeconds;
  /** Running answers by chat, so `stop` can abort one if the server is down. @type {Map<string, AbortController>} */
  #running = new Map();

  /**
   * @param {object} options
   * @param {string} options.url the server's URL
   * @param {string | undefined} options.token needs `create`, `append` and `read` on `answers/*`
   * @param {string} [options.publicUrl] the server's URL or path for browsers; `url` by default
   * @param {number} [options.ttlSeconds] how long an answer stays after its last use; 3,600 by default
   * @param {number} [options.timeoutSeconds] how long readers wait for a backend that has died; 30 by default
   */
  constructor(options) {
    checkOptions(options, "Answers", ["url", "token", "publicUrl", "ttlSeconds", "timeoutSeconds"]);
    const { url, token, publicUrl = url, ttlSeconds = 3600, timeoutSeconds = 30 } = options;
    if (typeof token !== "string" || !/^\s*[!-~]+\s*$/.test(token)) throw invalid("`token` is missing or invalid; make one with `proglog token`");
    if (![ttlSeconds, timeoutSeconds].every(Number.isSafeInteger) || timeoutSeconds < 1 || timeoutSeconds > Math.min(ttlSeconds, 3600)) {
      throw invalid("`timeoutSeconds` must be a whole number from 1 to 3600 (30 by default), and `ttlSeconds` a whole number that is not below it");
    }
    this.#url = new Remote(url, {}).url;
    this.#publicUrl = String(publicUrl).replace(/\/?$/, "/");
    this.#token = token.trim();
    this.#ttlSeconds = ttlSeconds;
    this.#timeoutSeconds = timeoutSeconds;
  }

  /**
   * Starts an answer and stops the previous one. Returns the response to `POST /api/chat` while writing continues.
   *
   * @template {import("ai").UIMessage} Message
   * @param {Chat & {
   *   messages: Message[],
   *   onEnd?: import("ai").UIMessageStreamOnEndCallback<Message>,
   *   waitUntil?: (written: Promise<void>) => void,
   * }} options `onEnd` gets the messages to store, also after a stop or an error. `waitUntil` keeps a serverless function running
   * @param {Generate} generate asks the model
   * @throws {ProglogError} "Refused" or "Unavailable", before `generate` is called
   */
  async write(options, generate) {
    checkOptions(options, "write", ["user", "chat", "messages", "onEnd", "waitUntil"]);
    const { user, messages, onEnd = () => {}, waitUntil } = options;
    if (!Array.isArray(messages)) throw invalid("`messages` is not an array; give the messages that `useChat` has sent");
    if (typeof generate !== "function") throw invalid("write needs a function that takes an AbortSignal and returns `toUIMessageStream(…)`");
    const list = await listOf(options);
    const answer = `${list}/${crypto.randomUUID()}`;
    const message = messages.at(-1);
    const first = JSON.stringify(message?.role === "assistant" ? [{ type: "continues", message }] : []);
    const response = await this.#grant(user, list, answer);
    await Promise.all([
      this.#request("PUT", `stream/${answer}`, { body: first, headers: { "stream-ttl": `${this.#ttlSeconds}` } }),
      this.#request("PUT", `stream/${list}`, { headers: { "stream-ttl": `${this.#ttlSeconds + ANSWER_SECONDS_MAX}` }, allowed: [409] }),
    ]);
    await this.#request("POST", `stream/${list}`, { body: JSON.stringify(answer), headers: producer(answer, 0) });
    // Each answer stops the previous one, so only the last of several concurrent answers continues.
    const latest = await this.#latest(list, 100);
    await this.#abort(latest[latest.indexOf(answer) - 1]);

    const stop = new AbortController();
    const chunks = createUIMessageStream({
      originalMessages: messages,
      generateId: () => crypto.randomUUID(),
      execute: ({ writer }) => relay(generate, writer, stop.signal),
      onEnd,
    });
    this.#running.set(list, stop);
    const written = this.#append(answer, chunks, stop).finally(() => this.#running.get(list) === stop && this.#running.delete(list));
    waitUntil?.(written);
    return response;
  }

  /** Returns the response to `GET /api/chat/ID/stream`: where to read the chat's latest answer, or status 204. @param {Chat} chat */
  async resume(chat) {
    const list = await listOf(chat);
    const [answer] = await this.#latest(list, 1);
    const exists = answer && (await this.#request("HEAD", `stream/${answer}`, { allowed: [404] })).ok;
    return exists ? this.#grant(chat.user, list, answer) : new Response(null, { status: 204, headers: UNCACHED });
  }

  /** Stops the chat's answer, if one is running. Returns the response to `DELETE /api/chat/ID/stream`. @param {Chat} chat */
  async stop(chat) {
    const list = await listOf(chat);
    this.#running.get(list)?.abort();
    const [answer] = await this.#latest(list, 1);
    await this.#abort(answer);
    return new Response(null, { status: 204 });
  }

  /**
   * Appends all chunks, and closes the stream. Queues chunks so that the server cannot slow the model. Never rejects.
   *
   * @param {string} answer
   * @param {Chunks} chunks
   * @param {AbortController} stop
   */
  async #append(answer, chunks, stop) {
    const { heartbeatMs, outageMs } = timingOf(this.#timeoutSeconds);
    /** @type {string[]} */
    const queue = [];
    const done = JSON.stringify({ type: "done" });
    let arrival = new AbortController();
    const push = (/** @type {string} */ json) => {
      queue.push(json);
      arrival.abort();
    };
    const queued = chunks
      .pipeTo(new WritableStream({ write: (chunk) => push(JSON.stringify(chunk)) }))
      .catch((error) => {
        console.error(error);
        stop.abort();
        push(JSON.stringify({ type: "error", errorText: "An error occurred." }));
      })
      .then(() => push(done));
    try {
      for (let sequence = 0, isOver = false; !isOver; sequence++) {
        if (queue.length === 0) await pause(heartbeatMs, (arrival = new AbortController()).signal);
        const batch = queue.length > 0 ? takeBatch(queue) : [JSON.stringify({ type: "alive" })];
        const isLast = batch.at(-1) === done;
        const headers = { ...producer("writer", sequence), ...(isLast && CLOSED) };
        const { ok } = await this.#request("POST", `stream/${answer}`, { body: `[${batch.join()}]`, headers, allowed: [409] }, outageMs);
        if (!ok) stop.abort();
        isOver = isLast || !ok;
      }
    } catch (error) {
      console.error(error);
      stop.abort();
      // Try to close the stream, which works even if it is full. If closing fails too, readers time out.
      await this.#request("POST", `stream/${answer}`, { headers: CLOSED }, 0).catch(() => {});
    }
    await queued;
  }

  /** @param {string | undefined} answer */
  async #abort(answer) {
    if (answer) await this.#request("POST", `stream/${answer}`, { body: JSON.stringify({ type: "abort" }), headers: CLOSED, allowed: [404, 409] });
  }

  /**
   * @param {string} list
   * @param {number} count
   * @returns {Promise<string[]>}
   */
  async #latest(list, count) {
    const { ok, text } = await this.#request("GET", `stream/${list}?last=${count}`, { allowed: [404] });
    return ok ? JSON.parse(text) : [];
  }

  /**
   * Issues a read token for all of the chat's answers, so a renewed token still covers an earlier answer.
   *
   * @param {string} user
   * @param {string} list
   * @param {string} answer
   */
  async #grant(user, list, answer) {
    const { text } = await this.#request("POST", "tokens", { body: JSON.stringify({ user, read: [`${list}/*`], ttl_seconds: TOKEN_SECONDS }) });
    const grant = { url: `${this.#publicUrl}v1/stream/${answer}`, token: JSON.parse(text).token, timeoutSeconds: this.#timeoutSeconds };
    return Response.json(grant, { headers: UNCACHED });
  }

  /**
   * Makes a request, and repeats it after temporary failures for `retryingMs`.
   *
   * @param {string} method
   * @param {string} route the path after `/v1/`
   * @param {{ body?: string, headers?: Record<string, string>, allowed?: number[] }} request `allowed` statuses do not count as errors
   */
  async #request(method, route, { body, headers, allowed = [] }, retryingMs = timingOf(this.#timeoutSeconds).timeoutMs) {
    const { requestMs, retryMs } = timingOf(this.#timeoutSeconds);
    const url = new URL(`v1/${route}`, this.#url);
    const all = { authorization: `Bearer ${this.#token}`, "content-type": "application/json", ...headers };
    for (const startMs = performance.now(); ; await pause(varied(retryMs))) {
      const { ok, status, text } = await within({ signals: [], ms: requestMs }, async (signal) => {
        const response = await fetch(url, { method, headers: all, body: body ?? null, cache: "no-store", redirect: "manual", signal });
        return { ok: response.ok, status: response.status, text: await response.text() };
      }).catch((error) => ({ ok: false, status: 503, text: `${error.cause ?? error}` }));
      if (ok || allowed.includes(status)) return { ok, text };
      if (!isTemporary(status)) throw new ProglogError("Refused", `${method} ${url} is refused with ${status}: ${text.slice(0, 1000)}`);
      if (performance.now() - startMs >= retryingMs) {
        throw new ProglogError("Unavailable", `${method} ${url} keeps failing: ${text.slice(0, 1000)}; check that the server runs`);
      }
    }
  }
}

/**
 * Forwards the model's chunks as one message. Returns when `stopped` aborts, even if the model or a tool ignores it.
 *
 * @param {Generate} generate
 * @param {import("ai").UIMessageStreamWriterWithOutcome<any>} writer
 * @param {AbortSignal} stopped
 */
async function relay(generate, writer, stopped) {
  // The SDK adds the message id to this chunk. A replay uses that id to replace the stored message.
  writer.write({ type: "start" });
  try {
    await within({ signals: [stopped] }, async () => {
      const chunks = await generate(stopped);
      if (!chunks?.getReader) throw invalid("the function given to write must return a stream, such as `toUIMessageStream({ stream: result.stream })`");
      for await (const chunk of chunks) {
        if (stopped.aborted) return;
        if (chunk.type === "error") writer.setOutcome({ status: "failed", error: new Error(chunk.errorText) });
        if (chunk.type === "finish") writer.setOutcome({ status: "completed" });
        if (chunk.type !== "start") writer.write(chunk);
        else if (chunk.messageMetadata) writer.write({ type: "message-metadata", messageMetadata: chunk.messageMetadata });
      }
    });
  } catch (error) {
    if (stopped.aborted) return writer.write({ type: "abort" });
    console.error(error);
    throw error;
  }
}

/** Returns a chat's stream name. Hashes the ids, so `..` or `*` in one cannot reach another chat. @param {Chat} chat */
async function listOf({ user, chat }) {
  checkName(user, "user's id");
  checkName(chat, "chat's id");
  return `answers/${await digest(JSON.stringify([user, chat]))}`;
}

/**
 * @param {string} id
 * @param {number} sequence
 */
function producer(id, sequence) {
  return { "producer-id": id, "producer-epoch": "0", "producer-seq": `${sequence}` };
}

/** Removes the chunks for one request from the queue: at least one. @param {string[]} queue */
function takeBatch(queue) {
  let chars = 0;
  const end = queue.findIndex((json) => (chars += json.length) > BATCH_CHARS_MAX);
  return queue.splice(0, end < 0 ? queue.length : Math.max(end, 1));
}
