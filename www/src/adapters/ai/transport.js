// The page's side: sends turns to the backend, and gives their answers to the SDK.

import { HttpChatTransport, generateId } from "ai";

import { checkOptions, invalid } from "../../check.js";
import { checksum } from "../../digest.js";
import { ProglogError } from "../../error.js";
import { Late, pause, within } from "../../waiting.js";
import { Connection, isLasting } from "./connection.js";
import { Failed } from "./failed.js";
import { Follower } from "./follower.js";
import { OUTDATED, acceptOf, dropsOf, requireCurrentSdk, warnOfOldSdk } from "./protocol.js";
import { Reading, grantIn } from "./reading.js";
import { chunksOf } from "./replay.js";
import { Submission } from "./submission.js";
import { TIMEOUT_SECONDS, timingOf } from "./timing.js";

/** @typedef {import("./protocol.js").Grant} Grant */
/** @typedef {Parameters<import("ai").ChatTransport<any>["reconnectToStream"]>[0]} ChatRequest */

/** The backend retries for `timeoutSeconds`. A page waits this much longer for its response. */
const RESPONSE_MARGIN_MS = 5000;

/** The last turn that any transport of this page has asked for, by chat. @type {Map<string, string>} */
const turnsOfPage = new Map();

/** What a transport is doing for one chat. */
class Activity {
  /** Resolves when the backend has responded to the latest question. @type {Promise<unknown> | undefined} */
  sending;
  /** The request of the latest question. @type {Submission | undefined} */
  submission;
  /** The backend's setting, from the latest answer. */
  timeoutSeconds = TIMEOUT_SECONDS;
  /** Resolves when the next question may be sent: it must neither overtake a stop, nor cut off an answer that is being stored. @type {Promise<unknown> | undefined} */
  settled;
  /** One entry for each question that is being sent, and each answer that is being read. @type {Set<{ signal?: AbortSignal | undefined }>} */
  tasks = new Set();
  /** The last turn that the page has read, or begun to read. @type {string | undefined} */
  turn;
  /** The turn of the latest question, until the backend has taken it. @type {string | undefined} */
  unanswered;
  /** The turn of the latest question that the backend has taken. @type {string | undefined} */
  accepted;
  /** The latest answer that the page has asked for. @type {Reading | undefined} */
  asked;
  /** The last answer whose reading ended by itself. @type {{ url: string, isDisconnected: boolean } | undefined} */
  last;
  /** @type {Follower | undefined} */
  follower;
  failed = new Failed();

  get isBusy() {
    return this.tasks.size > 0;
  }

  get timing() {
    return timingOf(this.follower?.timeoutSeconds ?? this.timeoutSeconds);
  }

  /** Waits until a question or a stop may be sent. Gives up on an earlier question that gets no response. */
  async awaitEarlier() {
    const { submission } = this;
    submission?.hurry();
    await Promise.all([this.sending, this.settled]);
    submission?.discard();
  }

  /** Returns the function that ends the task. @param {AbortSignal | undefined} signal */
  begin(signal) {
    const task = { signal };
    this.tasks.add(task);
    // Wait until the SDK has set its status, and has begun any automatic request.
    return () => void setTimeout(() => this.tasks.delete(task) && this.follower?.show());
  }
}

/**
 * A transport for `useChat`, with the options of the SDK's `DefaultChatTransport`.
 *
 * @template {import("ai").UIMessage} [Message=import("ai").UIMessage]
 */
export class ProglogChatTransport {
  /** @readonly */
  resumeStreamIsReplay = true;
  #options;
  /** @type {Map<string, Activity>} */
  #chats = new Map();
  /** No history that the page has is older than this. */
  #loadedMs = globalThis.document ? 0 : performance.now();

  /**
   * @param {import("ai").HttpChatTransportInitOptions<Message> & { onlyNewMessages?: boolean }} [options] with `onlyNewMessages`, a page
   *   that follows its chat leaves out of `messages` what the backend has
   */
  constructor(options = {}) {
    warnOfOldSdk();
    this.#options = options;
  }

  /** Vue wraps an object without a tag in a Proxy, through which private fields cannot be read. */
  get [Symbol.toStringTag]() {
    return "ProglogChatTransport";
  }

  /**
   * Loads a chat's messages, and keeps them current with the other tabs and devices. Returns the function that stops following.
   *
   * @param {import("./follower.js").Page<Message>} chat the result of `useChat`, or a `Chat`
   * @param {{ onLoad?: () => void }} [options] `onLoad` is called once, when the page has the chat's messages, even if there are none
   * @returns {() => void}
   */
  follow(chat, options = {}) {
    checkOptions(options, "follow", ["onLoad"]);
    if (options.onLoad !== undefined && typeof options.onLoad !== "function") throw invalid("`onLoad` must be a function");
    requireCurrentSdk("`transport.follow`");
    if (typeof chat?.resumeStream !== "function") throw invalid("follow needs the result of `useChat`; call `useEffect(() => transport.follow(chat), [chat.id])`");
    const [chatId, activity] = [chat.id, this.#activity(chat.id)];
    if (activity.follower) throw invalid("this transport follows that chat already; share one `Chat` between the components, or give each its own transport");
    // A new component does not show the answer that an unmounted one has read, so it must read that answer again.
    if ([...activity.tasks].every((it) => it.signal?.aborted)) activity.turn = undefined;
    activity.failed.keep([]);
    const backend = (/** @type {string | undefined} */ has) => this.#backend({ accept: acceptOf("application/json", { follow: "1", has }) });
    const follower = (activity.follower = new Follower(chat, activity, (abortSignal, has) => backend(has).reconnectToStream({ chatId, abortSignal }), options.onLoad));
    return () => {
      follower.end();
      if (activity.follower === follower) activity.follower = undefined;
    };
  }

  /** @param {Parameters<import("ai").ChatTransport<Message>["sendMessages"]>[0]} request */
  async sendMessages(request) {
    const { chatId, abortSignal, messages } = request;
    const [activity, reading] = [this.#activity(chatId), new Reading()];
    activity.asked = reading;
    const { follower, failed } = activity;
    const question = messages.findLast((it) => it.role === "user");
    const [end, fail] = [activity.begin(abortSignal), follower?.sending(messages.at(-1))];
    const submission = new Submission();
    // Replace the SDK's abort signal, so that the question is sent even if its component unmounts.
    const send = async (/** @type {AbortSignal} */ discarded) => {
      activity.unanswered = submission.turn;
      const asked = activity.accepted || turnsOfPage.get(chatId);
      const age = activity.accepted ? undefined : `${Math.ceil(performance.now() - this.#loadedMs)}`;
      const own = { asked: asked && checksum(asked), age, count: `${messages.length}` };
      const known = follower ? { version: follower.version } : own;
      const accept = acceptOf("text/event-stream", { turn: activity.unanswered, ...known, drops: dropsOf(failed.drops(messages)) });
      const needed = follower && this.#options.onlyNewMessages ? follower.onlyNew(messages) : messages;
      const body = await this.#backend({ accept }).sendMessages({ ...request, messages: needed, abortSignal: discarded });
      return reading.fromResponse(body, abortSignal);
    };
    const sent = activity.awaitEarlier().then(async () => {
      const response = await submission.send(send, activity.timing.requestMs);
      if (!response) throw stopped();
      return response;
    });
    activity.submission = submission;
    activity.sending = sent.then(({ grant }) => {
      [activity.unanswered, activity.accepted] = [undefined, turnOf(grant)];
      if (globalThis.document) turnsOfPage.set(chatId, turnOf(grant));
      failed.keep(messages);
      follower?.accept(turnOf(grant), messages);
    }, (error) => {
      // Only the response was lost, so the next question follows this turn.
      if (submission.isAbandoned && follower?.hasTurn(submission.turn)) return follower.accept(submission.turn, messages);
      fail?.(error);
      if (`${error.message}`.startsWith(OUTDATED)) {
        failed.keep([]);
        follower?.connection.reset();
      } else if (!follower && request.trigger === "submit-message" && !request.messageId) {
        // The question may have arrived. A follower would hear of that.
        failed.add([question]);
      }
    });
    try {
      const { grant, closed } = await within({ signals: [abortSignal] }, () => sent);
      // An answer that bypasses the server has no turn.
      activity.turn = turnOf(grant) || generateId();
      return this.#read(grant, request, reading, end, question, closed);
    } catch (error) {
      // A follower shows no other tab's turns until the task ends.
      if (follower) submission.hurry();
      void activity.sending.then(end);
      throw error;
    }
  }

  /** @param {ChatRequest} request */
  async reconnectToStream(request) {
    const { chatId, abortSignal } = request;
    const [activity, ageMs] = [this.#activity(chatId), performance.now() - this.#loadedMs];
    const { sending } = activity;
    const responded = sending && within({ signals: [abortSignal], ms: activity.timing.timeoutMs }, () => sending).catch(() => {});
    // Yield even without a question: `resume: true` calls this just before the effect that calls `follow`.
    await responded;
    const grant = activity.follower ? activity.follower.running() : await this.#grant(request);
    if (activity.sending !== sending) {
      // A new question was sent meanwhile. Wait for the abort: returning now would make the SDK report "ready" too early.
      if (abortSignal) await pause(undefined, abortSignal);
      return null;
    }
    if (!grant || abortSignal?.aborted) return null;
    // Without a follower, nothing says which messages the page has. It can lack a stored answer only if it lost its
    // connection, or if the answer ended while it loaded.
    const { storedMsAgo, url, timeoutSeconds } = grant;
    const mayLack = activity.last?.url === url ? activity.last.isDisconnected : Number(storedMsAgo) < Math.min(ageMs, timeoutSeconds * 1000);
    if (storedMsAgo !== undefined && !mayLack) return null;
    activity.turn = turnOf(grant);
    return this.#read(grant, request, new Reading(), activity.begin(abortSignal), activity.follower?.lastQuestion);
  }

  /**
   * Stops a chat's answer for all its readers, and aborts the model's request. The `stop` of `useChat` only ends this
   * page's reading, because the SDK also calls it when a component unmounts.
   *
   * @param {string} chatId
   */
  async stop(chatId) {
    if (typeof chatId !== "string") throw invalid("stop needs the chat's id; call `transport.stop(chat.id)`");
    const activity = this.#activity(chatId);
    const { asked } = activity;
    const stopping = activity.awaitEarlier().then(() => this.#stop(chatId, { unanswered: activity.unanswered }));
    activity.settled = stopping.catch(() => {});
    await stopping;
    // Another instance of the backend may need a heartbeat to notice.
    asked?.add({ type: "abort" });
  }

  /** @param {string} chatId @param {import("./protocol.js").Wishes} wishes with `turn`, no later turn is stopped */
  #stop(chatId, wishes) {
    const backend = this.#backend({ accept: acceptOf("text/plain", wishes) }, "DELETE");
    return this.#withTimeout({ chatId }, (abortSignal) => backend.reconnectToStream({ chatId, abortSignal }));
  }

  /** @param {ChatRequest} request */
  #grant(request) {
    return this.#withTimeout(request, async (abortSignal) => {
      const body = await this.#backend({}).reconnectToStream({ ...request, abortSignal });
      return body && grantIn(await new Response(body).text());
    });
  }

  /**
   * Makes a small request to the backend. Without a response, it fails like a lost connection.
   *
   * @template T
   * @param {ChatRequest} request
   * @param {(signal: AbortSignal) => Promise<T>} send
   */
  async #withTimeout({ chatId, abortSignal }, send) {
    try {
      return await within({ signals: [abortSignal], ms: this.#activity(chatId).timing.timeoutMs + RESPONSE_MARGIN_MS }, send);
    } catch (error) {
      throw error instanceof Late ? new TypeError(`network error: the backend gave ${error.message}`) : error;
    }
  }

  /**
   * Returns an answer's chunks for the SDK.
   *
   * @param {Grant & { awaitsEnd?: boolean }} grant
   * @param {Omit<ChatRequest, "abortSignal"> & { abortSignal?: AbortSignal | undefined }} request
   * @param {Reading} reading
   * @param {() => void} end
   * @param {import("ai").UIMessage | undefined} question
   * @param {Promise<unknown>} [response] the end of the response to this page's question; undefined for a replay
   * @returns {ReadableStream<import("ai").UIMessageChunk>}
   */
  #read(grant, request, reading, end, question, response) {
    const [activity, cancel] = [this.#activity(request.chatId), new AbortController()];
    const { follower, turn } = activity;
    activity.timeoutSeconds = grant.timeoutSeconds;
    const renew = async (/** @type {AbortSignal} */ abortSignal) =>
      (await this.#grant({ ...request, abortSignal })) ?? Promise.reject(new ProglogError("Closed", "the answer has expired; load the chat again"));
    within({ signals: [cancel.signal, request.abortSignal] }, async (ended) => {
      await response;
      if (reading.isOver || ended.aborted) return;
      await reading.fromServer(follower?.connection ?? new Connection(renew, grant), grant, ended, Boolean(follower && !response));
    }).catch((error) => {
      if (reading.isOver) return;
      // Have a backend record how far a dead answer came, so that the chat is idle again in all tabs.
      if (follower && (error.isGone || ["Unavailable", "Closed"].includes(error.kind))) void this.#retire(request.chatId, turn, follower);
      reading.add({ type: "failed", error: follower && error.isGone ? stopped() : error });
    });

    const finish = (/** @type {Error | undefined} */ error) => {
      if (cancel.signal.aborted) return;
      cancel.abort();
      if (!request.abortSignal?.aborted) activity.last = { url: grant.url, isDisconnected: error instanceof TypeError };
      const { timeoutMs, heartbeatMs } = timingOf(grant.timeoutSeconds);
      if (response && grant.awaitsEnd && error?.name !== "AbortError") {
        const stored = within({ signals: [], ms: error ? heartbeatMs : timeoutMs, keepsAlive: false }, () => response);
        activity.settled = Promise.allSettled([activity.settled, stored]).then(() => {});
      }
      end();
    };
    request.abortSignal?.addEventListener("abort", () => finish(stopped()));
    const chunks = chunksFor(reading, response ? undefined : follower, !response, activity.failed, question);
    // Without a buffer, the SDK pulls only when it has handled the previous chunk.
    return new ReadableStream({
      async pull(queue) {
        const { value, done } = await chunks.next().catch((error) => (finish(error), Promise.reject(error)));
        if (done) finish(undefined);
        return done ? queue.close() : queue.enqueue(value);
      },
      cancel: (reason) => finish(reason ?? stopped()),
    }, { highWaterMark: 0 });
  }

  /**
   * Stops a dead turn. Retries while the page follows the chat, because the backend may still be down.
   *
   * @param {string} chatId
   * @param {string | undefined} turn
   * @param {Follower} follower
   */
  async #retire(chatId, turn, follower) {
    while (turn && this.#activity(chatId).follower === follower) {
      if (await this.#stop(chatId, { turn }).then(() => true, isLasting)) return;
      await follower.rest();
    }
  }

  /**
   * @param {Record<string, string>} headers
   * @param {string} [method]
   * @returns {{ sendMessages: (request: any) => Promise<ReadableStream>, reconnectToStream: (request: ChatRequest) => Promise<ReadableStream | null> }}
   */
  #backend(headers, method) {
    /** @type {typeof globalThis.fetch} */
    const fetch = (url, init) => (this.#options.fetch ?? globalThis.fetch)(url, { ...init, ...(method && { method }), headers: { ...init?.headers, ...headers } });
    return new Backend({ ...this.#options, fetch });
  }

  /** @param {string} chatId */
  #activity(chatId) {
    const activity = this.#chats.get(chatId) ?? new Activity();
    this.#chats.set(chatId, activity);
    return activity;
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
 * @param {Reading} reading
 * @param {Follower | undefined} follower
 * @param {boolean} isReplay
 * @param {Failed} failed learns how the answer ends before the app does
 * @param {import("ai").UIMessage | undefined} question
 * @returns {AsyncGenerator<any, void>}
 */
async function* chunksFor(reading, follower, isReplay, failed, question) {
  /** @type {import("./failed.js").Named | undefined} */
  let answer;
  let isFailed = false;
  for (;;) {
    for (const piece of await reading.take()) {
      if (piece.type === "start") answer = { id: piece.messageId, role: "assistant" };
      isFailed ||= ["error", "failed"].includes(piece.type);
      if (isFailed) failed.add([question, answer]);
      else if (["abort", "done"].includes(piece.type)) failed.keep([]);
      if (piece.type === "failed") throw piece.error;
      // Throw on a stop: after a normal end, `sendAutomaticallyWhen` could ask the model again.
      if (piece.type === "abort" || (piece.type === "done" && follower?.sendError)) throw follower?.sendError ?? stopped();
      if (piece.type === "done") return;
      if (piece.type !== "continues") yield piece;
      else if (isReplay) yield* chunksOf(piece.message);
      if (piece.type === "start") follower?.keepUnsentLast();
    }
  }
}

/** @param {Grant} grant */
function turnOf({ url }) {
  return url.slice(url.lastIndexOf("/") + 1);
}

/** The SDK takes this error for the end of a stopped answer, and does not show it. */
function stopped() {
  return new DOMException("the answer was stopped", "AbortError");
}
