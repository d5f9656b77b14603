// Keeps the messages of a page equal to those of its chat.
//
// The SDK changes the messages itself while it sends a question or reads an answer. So the follower keeps its own copy of
// the chat, and shows that copy whenever the SDK is idle.

import { generateId } from "ai";

import { invalid } from "../../check.js";
import { STREAM_PATH } from "../../remote.js";
import { pause, varied } from "../../waiting.js";
import { Connection, isLasting } from "./connection.js";
import { fingerprintOf, onlyNew } from "./difference.js";
import { TIMEOUT_SECONDS, timingOf } from "./timing.js";
import { Transcript, isSame, withResults } from "./transcript.js";

/** @typedef {import("./transcript.js").Message} Message */
/** @typedef {import("./protocol.js").Grant} Grant */
/**
 * The result of `useChat`, or a `Chat`.
 *
 * @template {Message} [M=any]
 * @typedef {{ id: string, messages: M[], setMessages?: (change: (shown: M[]) => M[]) => void, resumeStream: () => Promise<void> }} Page
 */

export class Follower {
  #page;
  #activity;
  #request;
  #onLoad;
  #ended = new AbortController();
  /** Undefined until it has loaded. @type {Transcript | undefined} */
  #chat;
  /** @type {Grant | undefined} */
  #grant;
  /** The ids of all questions that the chat has had. A failed edit needs another id to stay on the page. @type {Set<string>} */
  #ids = new Set();
  /** Whether the chat has changed since it was last shown. */
  #isChanged = false;
  /** The user's messages that the backend has not taken. They stay at the end of the page. @type {Message[]} */
  #unsent = [];
  /** The page's messages in the turns that the backend has taken. @type {WeakSet<Message>} */
  #accepted = new WeakSet();
  /** @type {unknown} */
  #sendError;
  /** @type {Error | undefined} */
  #loadError;
  /** @type {import("./connection.js").Reader} */
  #reader = { stream: "", offset: "", isIdle: true, hear: (event) => this.#hear(event.messages ?? []), miss: (error) => this.#miss(error) };
  connection = new Connection((signal, progress) => this.#load(signal, progress));
  /** The version of the chat that the page shows. @type {string | undefined} */
  version;

  /**
   * @param {Page} page
   * @param {{ readonly isBusy: boolean, turn: string | undefined, failed: import("./failed.js").Failed }} activity what the SDK is
   *   doing, and the last turn that it has read
   * @param {(signal: AbortSignal, has: string | undefined) => Promise<ReadableStream<Uint8Array> | null>} request asks the backend for the chat
   * @param {(() => void) | undefined} onLoad
   */
  constructor(page, activity, request, onLoad) {
    this.#page = page;
    this.#activity = activity;
    this.#request = request;
    this.#onLoad = onLoad;
    const { signal } = this.#ended;
    globalThis.document?.addEventListener("visibilitychange", () => this.connection.restart(), { signal });
    this.connection.read(this.#reader, signal).catch((error) => signal.aborted || console.error(error));
  }

  end() {
    this.#ended.abort();
  }

  /** The error that the page must show after another tab's answer, because its own message still waits. */
  get sendError() {
    return this.#unsent.length > 0 ? this.#sendError : undefined;
  }

  get timeoutSeconds() {
    return this.#grant?.timeoutSeconds;
  }

  /** A chat that was loaded after a turn's end has that turn only as its version. @param {string} turn */
  hasTurn(turn) {
    return this.#chat?.version === turn || Boolean(this.#chat?.turns.has(turn));
  }

  get lastQuestion() {
    return this.#chat?.lastExchange[0];
  }

  /** Shortens the messages of a turn. Only a chat that has loaded proves that the backend has a history. @param {Message[]} messages */
  onlyNew(messages) {
    return this.#chat ? onlyNew(messages, this.#chat, this.#accepted) : messages;
  }

  /** Returns a grant for the running answer, if there is one. Throws if the chat cannot be loaded. */
  running() {
    if (this.#loadError) throw this.#loadError;
    const turn = this.#chat?.running?.turn;
    return turn && this.#grant ? { ...this.#grant, url: this.#grant.url.replace(/[^/]+$/, turn) } : null;
  }

  /** Returns a function to call if sending this message fails. @param {Message | undefined} message */
  sending(message) {
    const isNew = message?.role === "user" && !isSame(message, this.#chat?.message(message.id));
    return (/** @type {unknown} */ error) => {
      this.#sendError = error;
      if (isNew) this.#unsent = [...this.#unsent.filter((it) => it.id !== message.id), message];
    };
  }

  /** Moves the unsent messages below an answer that the SDK has just added. */
  keepUnsentLast() {
    const isUnsent = (/** @type {Message} */ { id }) => this.#unsent.some((it) => it.id === id);
    if (this.#unsent.length > 0) this.#update((shown) => [...shown.filter((it) => !isUnsent(it)), ...shown.filter(isUnsent)]);
  }

  /** Forgets the unsent messages, which the backend has taken with a later one. @param {string} turn @param {Message[]} messages */
  accept(turn, messages) {
    for (const message of messages) this.#accepted.add(message);
    [this.#unsent, this.version] = [[], turn];
  }

  /** Shows the chat and its running answer, unless the SDK is busy or the page is ahead. */
  show() {
    const [chat, activity] = [this.#chat, this.#activity];
    if (!chat || activity.isBusy || this.#ended.signal.aborted) return;
    if (activity.turn !== undefined && !chat.turns.has(activity.turn)) return this.connection.reset();
    if (activity.turn !== undefined && activity.turn === chat.running?.turn) return;
    // Leave a failed edit in its place, so that the user can repeat it.
    if (!this.#isChanged && this.#unsent.length > 0) return;

    // A question can have arrived although its response was lost. The page's error is that of the last one.
    const hasArrived = this.#unsent.slice(-1).some((it) => isSame(it, chat.message(it.id)));
    if (this.version && chat.version && this.version !== chat.version) activity.failed.keep([]);
    this.#update((shown) => {
      const byId = new Map(shown.map((it) => [it.id, it]));
      this.#unsent = this.#unsent
        .filter((it) => byId.has(it.id) && !isSame(it, chat.message(it.id)))
        .map((it) => (this.#ids.has(it.id) ? { ...it, id: generateId() } : it));
      // The chat keeps a failed turn that the page has dropped until the page's next turn.
      const dropped = chat.droppable(activity.failed.drops(shown), chat.version);
      const messages = chat.messages.filter((it) => !dropped.includes(it));
      activity.failed.add(messages.filter((it) => chat.failedIds.has(it.id)));
      const [last, own] = [messages.at(-1), byId.get(messages.at(-1)?.id ?? "")];
      if (last && own && own !== last) messages[messages.length - 1] = withResults(last, own);
      return [...messages, ...this.#unsent];
    });
    [this.#isChanged, this.version, activity.turn] = [false, chat.version, chat.running?.turn];
    if (this.#onLoad) queueMicrotask(this.#onLoad);
    this.#onLoad = undefined;
    if (chat.running || hasArrived) void this.#page.resumeStream();
  }

  /** Waits before another request to the backend. */
  rest() {
    return pause(varied(timingOf(this.#grant?.timeoutSeconds ?? TIMEOUT_SECONDS).requestMs), this.#ended.signal);
  }

  /** @param {AbortSignal} signal @param {() => void} progress */
  async #load(signal, progress) {
    const activity = this.#activity;
    const turn = activity.isBusy ? undefined : activity.turn;
    const known = this.#chat?.messages ?? [];
    const body = await this.#request(signal, known.length > 0 ? fingerprintOf(known) : undefined);
    const text = await new Response(body?.pipeThrough(new TransformStream({ transform: (bytes, all) => (progress(), all.enqueue(bytes)) }))).text();
    signal.throwIfAborted();
    const { from = 0, messages, version, running, failed, offset, ...grant } = text.startsWith("{") ? JSON.parse(text) : /** @type {any} */ ({});
    if (!Array.isArray(messages)) throw invalid("the backend's response has no chat to follow; give `Answers` the option `history`, and `answers.resume` the `request`");

    const chat = (this.#chat = new Transcript());
    if (running) chat.apply({ type: "turn", turn: running });
    [chat.messages, chat.version, chat.failedIds] = [known.slice(0, from).concat(messages), version, new Set(failed)];
    [this.#grant, this.#isChanged] = [grant, true];
    for (const { id } of messages) this.#ids.add(id);
    Object.assign(this.#reader, { stream: STREAM_PATH.exec(grant.url)?.[2] ?? "", offset });
    // The response has every turn that the page had finished reading before the request, even if the server is down.
    if (activity.turn === turn && turn !== running) activity.turn = undefined;
    const hadFailed = this.#loadError;
    this.#loadError = undefined;
    this.show();
    if (hadFailed && !running && !activity.isBusy) void this.#page.resumeStream();
    return /** @type {Grant} */ (grant);
  }

  /** @param {(import("./transcript.js").ChatRecord | { type: "changed" })[]} records */
  #hear(records) {
    const chat = /** @type {Transcript} */ (this.#chat);
    const removed = new Set();
    for (const record of records) {
      // Load again if the chat has got its stream, or if the app's history has changed without a record.
      const differs = record.type === "turn" ? record.after !== chat.messages.at(-1)?.id : record.type === "stored" && record.isLate;
      if (record.type === "changed" || differs) return this.connection.reset();
      if (record.type === "turn") for (const id of record.adds ?? []) this.#ids.add(id);
      if (record.type === "remove") removed.add(record.id);
      chat.apply(record);
      this.#isChanged = true;
    }
    // A removal does not wait for a long answer to end.
    if (removed.size > 0) this.#update((shown) => shown.flatMap((it) => (removed.has(it.id) ? (chat.message(it.id) ?? []) : it)));
    if (records.length > 0) this.show();
  }

  /** Shows an error that will not pass by itself, such as a lost login. @param {Error} error */
  #miss(error) {
    if (!isLasting(error) || this.#loadError || this.#activity.isBusy) return;
    this.#loadError = error;
    void this.#page.resumeStream();
  }

  /** @param {(shown: Message[]) => Message[]} change */
  #update(change) {
    const page = this.#page;
    if (this.#ended.signal.aborted) return;
    if (page.setMessages) page.setMessages(change);
    else page.messages = change(page.messages);
  }
}
