// Runs one turn: asks the model, and sends the answer to its stream, to the asking page, and to the chat's history.

import { pause } from "../../waiting.js";
import { FAILED, generated } from "./generate.js";
import { CLOSED, unlessDown } from "./server.js";
import { sortedJson, stepOf } from "./transcript.js";

/** @typedef {import("./transcript.js").Message} Message */
/** @typedef {((ended: import("./generate.js").Ended) => unknown) | undefined} OnEnd */

const BATCH_CHARS_MAX = 32 << 10;
/** Bounds the calls of an `onEnd` that itself replaces a message each time. */
const REPAIRS_MAX = 2;
/** WebKit can hold back the end of a response until more arrives (its bug 322545), so a heartbeat follows a pause this long. */
const RELEASE_MS = 100;
const DONE = JSON.stringify({ type: "done" });
export const ALIVE = JSON.stringify({ type: "alive" });

export class Writer {
  #turns;
  #turn;
  /** Pieces that the stream lacks. The queue keeps the server from slowing the model. @type {string[]} */
  #queue = [];
  #arrival = new AbortController();
  /** The response, while the page reads it. @type {ReadableStreamDefaultController<Uint8Array> | undefined} */
  #page;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #release;
  #isGenerating = true;
  #isFailed = false;
  stop = new AbortController();

  /**
   * @param {import("./turns.js").Turns} turns
   * @param {string | undefined} turn undefined for an answer that bypasses the server
   */
  constructor(turns, turn) {
    this.#turns = turns;
    this.#turn = turn;
  }

  /** Whether the model is still answering. */
  get isGenerating() {
    return this.#isGenerating;
  }

  /** Returns a response with the grant, and then the pieces. It ends with `run`, because hosts keep a process alive for an open response. @param {object} grant */
  response(grant) {
    const body = new ReadableStream({ start: (page) => void (this.#page = page), cancel: () => (this.#page = undefined) });
    this.#tell(JSON.stringify(grant));
    return new Response(body, { headers: { "content-type": "text/event-stream", "cache-control": "no-store, no-transform", "x-accel-buffering": "no" } });
  }

  /**
   * Never rejects.
   *
   * @param {Message[]} messages
   * @param {Parameters<typeof generated>[1]} generate
   * @param {OnEnd} onEnd
   */
  async run(messages, generate, onEnd) {
    const heartbeat = setInterval(() => this.#tell(ALIVE), this.#turns.server.timing.heartbeatMs);
    const appended = this.#turn && this.#appendAll();
    const last = messages.at(-1);
    if (last?.role === "assistant") this.#send({ type: "continues", message: last });
    const answer = await generated(messages, generate, this.stop, (chunk) => this.#send(chunk));
    this.#isGenerating = false;
    if (this.stop.signal.aborted) this.#send({ type: "abort" });
    await this.#finish(answer, onEnd).catch((error) => this.#fail(error));
    this.#enqueue(DONE);
    await appended;
    clearInterval(heartbeat);
    this.#closePage();
  }

  /**
   * Records the answer, and gives it to the app. Readers learn of the end only afterwards, so that their next turn follows it.
   *
   * @param {import("./generate.js").Generated} answer
   * @param {OnEnd} onEnd
   */
  async #finish({ ended, message }, onEnd) {
    const [turns, turn] = [this.#turns, this.#turn];
    if (!turn) return this.#store(onEnd, ended).then(() => this.#tell(DONE));
    const { server, history } = turns;
    const isStopped = this.stop.signal.aborted;
    const ending = { message, isFailed: this.#isFailed, retry: message && !isStopped ? stepOf(message) : undefined };
    // Neither the app's history nor the asking page should wait for an outage to end. But a stop may stem from a removal.
    turns.server = server.retryingFor(!history ? 0 : isStopped ? server.timing.timeoutMs : server.timing.heartbeatMs);
    const fits = await turns.end(turn, ending).catch(unlessDown).catch((error) => (this.#fail(error), true));
    if (fits === false && history === "proglog") this.#fail(new Error("the answer is too large for the chat's history; raise `proglog serve --record-bytes-max`"));
    if (fits !== undefined && (history ? history !== "proglog" : onEnd)) await turns.awaitPrevious(turn).catch(unlessDown);

    const [isDeleted, { removal }] = [!turns.recorded.turns.has(turn), turns];
    const needsMark = !isDeleted && (await this.#store(onEnd, ended)) && (history ? history !== "proglog" : onEnd);
    const mark = (/** @type {boolean} */ isLate) =>
      turns.server.request("POST", `stream/${turns.stream}`, { body: JSON.stringify({ type: "stored", turn, ms: Date.now(), isLate }), allowed: [404] });
    const isComplete = fits !== undefined && (!needsMark || (await mark(false).catch(unlessDown)));
    this.#tell(DONE);
    turns.server = server.retryingFor(server.timing.outageMs);
    if (!isComplete) await turns.end(turn, ending);
    if (!isComplete && needsMark) await mark(fits === undefined);
    if (!needsMark || !onEnd || typeof history !== "function") return;

    // `onEnd` may have stored a message that was removed meanwhile.
    for (let [seen, repairs] = [removal, 0]; repairs < REPAIRS_MAX; [seen, repairs] = [turns.removal, repairs + 1]) {
      await turns.read();
      if (turns.removal === seen || sortedJson((await turns.chat()).messages) === sortedJson(await history())) return;
      if (await this.#store(onEnd, ended)) await mark(false);
    }
  }

  /**
   * Calls `onEnd` with the chat as it is now, so that a late call erases no later turn. Returns whether it succeeded.
   *
   * @param {OnEnd} onEnd
   * @param {import("./generate.js").Ended} ended
   */
  async #store(onEnd, ended) {
    try {
      const chat = onEnd && this.#turn && this.#turns.history ? await this.#turns.chat() : undefined;
      await onEnd?.(chat ? { ...ended, messages: chat.messages, responseMessage: chat.message(ended.responseMessage.id) ?? ended.responseMessage } : ended);
      return true;
    } catch (error) {
      this.#fail(error);
      return false;
    }
  }

  /** Appends the queue's pieces, and closes the stream. Never rejects. */
  async #appendAll() {
    const { timing } = this.#turns.server;
    const [server, route] = [this.#turns.server.retryingFor(timing.outageMs), `stream/${this.#turns.prefix}/${this.#turn}`];
    try {
      for (let sequence = 0, isOver = false; !isOver; sequence++) {
        if (this.#queue.length === 0) await pause(timing.heartbeatMs, (this.#arrival = new AbortController()).signal);
        const batch = this.#queue.length > 0 ? takeBatch(this.#queue) : [ALIVE];
        const isLast = batch.at(-1) === DONE;
        const headers = { "producer-id": "writer", "producer-epoch": "0", "producer-seq": `${sequence}`, ...(isLast && CLOSED) };
        const append = () => server.request("POST", route, { body: `[${batch.join()}]`, headers, allowed: [404, 409] });
        let appended;
        // No outage is too long while the asking page still gets the model's output.
        while (!appended) appended = await append().catch((error) => (this.#page && this.#isGenerating ? unlessDown(error) : Promise.reject(error)));
        if (!appended.ok && this.#isGenerating) this.stop.abort();
        isOver = isLast || !appended.ok;
      }
    } catch (error) {
      console.error(error);
      // The asking page turns to the stream, and learns of the failure like any reader.
      this.#closePage();
      this.stop.abort();
      // Try to close the stream, which works even if it is full. If closing fails too, readers time out.
      await server.retryingFor(0).request("POST", route, { headers: CLOSED }).catch(() => {});
    }
  }

  /** @param {unknown} error */
  #fail(error) {
    console.error(error);
    this.#send(FAILED);
  }

  /** @param {{ type: string, message?: Message }} piece */
  #send(piece) {
    this.#isFailed ||= piece.type === "error";
    const json = JSON.stringify(piece);
    this.#enqueue(json);
    this.#tell(json);
  }

  /** @param {string} json */
  #enqueue(json) {
    this.#queue.push(json);
    this.#arrival.abort();
  }

  /** @param {string} json */
  #tell(json) {
    this.#page?.enqueue(new TextEncoder().encode(`data: ${json}\n\n`));
    clearTimeout(this.#release);
    if (this.#page && json !== ALIVE) this.#release = setTimeout(() => this.#tell(ALIVE), RELEASE_MS);
  }

  #closePage() {
    this.#page?.close();
    this.#page = undefined;
  }
}

/** Removes the pieces for one request from the queue: at least one. @param {string[]} queue */
function takeBatch(queue) {
  let chars = 0;
  const end = queue.findIndex((json) => (chars += json.length) > BATCH_CHARS_MAX);
  return queue.splice(0, end < 0 ? queue.length : Math.max(end, 1));
}
