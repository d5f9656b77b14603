// Reads and changes the stream of one chat's turns. Each request to the backend has its own instance.

import { fromBase64 } from "../../base64.js";
import { invalid } from "../../check.js";
import { digest } from "../../digest.js";
import { ProglogError } from "../../error.js";
import { pause } from "../../waiting.js";
import { assemble } from "./generate.js";
import { CLOSED } from "./server.js";
import { Transcript, isSame } from "./transcript.js";

/** @typedef {import("./transcript.js").Message} Message */
/** @typedef {import("./transcript.js").ChatRecord} ChatRecord */
/** @typedef {"proglog" | (() => Message[] | PromiseLike<Message[]>) | undefined} History */

/** The stream is idle while an answer runs, so its time to live must exceed the longest answer. */
const ANSWER_SECONDS_MAX = 86_400;
const NEW_CHAT_SECONDS = 3600;

export class Turns {
  #ttlSeconds;
  /** @type {ChatRecord[]} */
  #records = [];
  /** The end of this request's answer, while the stream lacks it. @type {ChatRecord[]} */
  #unrecorded = [];
  /** The offset after the records that were read. Empty if the stream does not exist. */
  offset = "";
  /** @type {import("./cache.js").ChatCache | undefined} */
  cache;

  /**
   * @param {import("./server.js").Server} server
   * @param {string} prefix
   * @param {History} history without it, the records have no messages
   * @param {number} ttlSeconds
   */
  constructor(server, prefix, history, ttlSeconds) {
    this.server = server;
    this.prefix = prefix;
    this.history = history;
    this.#ttlSeconds = ttlSeconds;
    // The names differ, so that a history can never land in a stream that expires.
    this.stream = `${prefix}/${history === "proglog" ? "chat" : "turns"}`;
  }

  /** Reads the records that are new since the last call. */
  async read() {
    const { offset } = this;
    const more = offset ? await this.server.read(this.stream, offset) : undefined;
    const found = more ?? (await (this.cache?.read(this.server, this.stream) ?? this.server.read(this.stream, "-1")));
    this.#records = (more ? this.#records : []).concat(found?.messages ?? []);
    this.offset = found?.next ?? "";
  }

  /** Reads the records, and returns where a page follows them. A page that only looks must not leave a stream behind for good. */
  async place() {
    await this.read();
    if (this.offset) return { stream: this.stream, offset: this.offset };
    const stream = `${this.prefix}/new`;
    const { next } = await this.server.request("PUT", `stream/${stream}`, { headers: { "stream-ttl": `${NEW_CHAT_SECONDS}` } });
    // The first turn may have announced itself just before.
    await this.read();
    return this.offset ? { stream: this.stream, offset: this.offset } : { stream, offset: next };
  }

  /** Makes the pages load the chat again that found it without a stream. */
  async announce() {
    await this.server.request("POST", `stream/${this.prefix}/new`, { body: JSON.stringify({ type: "changed" }), allowed: [404] });
  }

  /** The chat according to the stream alone. */
  get recorded() {
    const chat = new Transcript();
    for (const record of this.#records) chat.apply(record);
    return chat;
  }

  /** Returns the chat: the app's history if it has one, and then the turns that this history may lack. */
  async chat() {
    const [chat, records] = [new Transcript(), this.#records.concat(this.#unrecorded)];
    const { history } = this;
    let first = 0;
    if (typeof history === "function") {
      // The last `onEnd` decides what the history has, even if it is that of an earlier turn. A late one saw no later record.
      const stored = records.findLast((it) => it.type === "stored");
      const own = records.findIndex((it) => it.type === "turn" && it.turn === stored?.turn);
      first = records.findIndex((it, n) => ["turn", "remove"].includes(it.type) && (n > own || (n === own && stored?.isLate)));
      if (first < 0) first = records.length;
      for (const record of records.slice(0, first)) chat.apply(record);
      // Load this after reading the stream, so that it has every turn that the stream calls stored.
      const messages = await history();
      if (!Array.isArray(messages)) throw invalid("the function `history` must return an array of messages, which is empty for a new chat");
      chat.messages = messages;
    }
    for (const record of records.slice(first)) chat.apply(record);
    chat.version ||= (await digest(JSON.stringify([chat.messages.at(-1)?.id]))).slice(0, 16);
    return chat;
  }

  /**
   * Appends the records if the stream has not changed since it was read, and otherwise reads it again. A repeated request
   * can fail although the first one has succeeded, so the caller must then look for its records.
   *
   * @param {ChatRecord[]} records
   * @param {number[]} [allowed] further statuses that are no error
   */
  async append(records, allowed = []) {
    // Erasing a stream leaves its first record for a moment, so that must say nothing.
    const body = JSON.stringify([...(this.offset ? [] : [{ type: "first" }]), ...records.filter((it) => this.history || it.type !== "message")]);
    const expiry = this.history !== "proglog" && { "stream-ttl": `${this.#ttlSeconds + ANSWER_SECONDS_MAX}` };
    const [method, headers] = this.offset ? ["POST", { "if-match": this.offset }] : ["PUT", { "if-none-match": "*", ...expiry }];
    const answer = await this.server.request(method, `stream/${this.stream}`, { body, headers, allowed: [404, 409, 412, ...allowed] });
    const { offset } = this;
    if (answer.ok) [this.#records, this.offset] = [this.#records.concat(records), answer.next];
    else await this.read();
    // Another try would fail again, as when somebody has closed the stream.
    if (answer.status === 409 && this.offset === offset) throw new ProglogError("Refused", `${this.stream} takes no turn: ${answer.text}`);
    return answer;
  }

  /**
   * Records the end of a turn, unless its chat was deleted. If another request has ended it with fewer pieces, completes
   * the message, which the asking page has shown. Returns false if the message is too large.
   *
   * @param {string} turn
   * @param {{ message: Message | undefined, isPartial?: boolean, isFailed?: boolean, retry?: string | undefined }} answer
   */
  async end(turn, { message, isPartial = false, isFailed, retry }) {
    /** @type {ChatRecord} */
    const end = { type: "end", turn, id: message?.id, retry, ...(isFailed && { isFailed }), ms: Date.now() };
    this.#unrecorded = message ? [end, { type: "message", message }] : [];
    let fits = true;
    for (;;) {
      const chat = this.recorded;
      /** @type {ChatRecord[]} */
      const records = chat.running?.turn === turn ? [end] : [];
      const isWanted = message && fits && (records.length > 0 || (!isPartial && this.#isCutShort(chat, message)));
      if (isWanted) records.push({ ...chat.recordOf(message), isPartial });
      if (records.length === 0) break;
      const { status } = await this.append(records, fits ? [413] : []);
      fits &&= status !== 413;
    }
    if (fits) this.#unrecorded = [];
    return fits;
  }

  /** @param {Transcript} chat @param {Message} whole */
  #isCutShort(chat, whole) {
    const [latest, message] = [this.#records.findLast((it) => it.type === "message" && it.message.id === whole.id), chat.message(whole.id)];
    return latest?.type === "message" && latest.isPartial && message && !isSame(whole, message);
  }

  /** Waits a while for the previous turn's `onEnd`, which would erase this turn if it came later. @param {string} turn */
  async awaitPrevious(turn) {
    const { requestMs, retryMs } = this.server.timing;
    for (let waitedMs = 0; waitedMs < requestMs; waitedMs += retryMs / 4) {
      const turns = [...this.recorded.turns.values()];
      const { end, storedMs } = turns[turns.findIndex((it) => it.turn === turn) - 1] ?? {};
      if (!end || storedMs !== undefined || Date.now() - end.ms > requestMs) return;
      await pause(retryMs / 4);
      await this.read();
    }
  }

  /**
   * Returns whether `onEnd` has stored a turn, or is going to. Waits a while for a sign that its backend is alive.
   *
   * @param {string} turn
   */
  async isKept(turn) {
    const { requestMs, retryMs } = this.server.timing;
    for (let waitedMs = 0, first; waitedMs < requestMs; waitedMs += retryMs / 4) {
      const { end, storedMs } = this.recorded.turns.get(turn) ?? {};
      if (storedMs !== undefined) return true;
      if (end && Date.now() - end.ms > requestMs) return false;
      const { next } = await this.server.request("HEAD", `stream/${this.prefix}/${turn}`, { allowed: [404] });
      if (!end && next !== (first ??= next)) return true;
      await pause(retryMs / 4);
      await this.read();
    }
    return false;
  }

  /** The ids of the messages that were removed, and not replaced. */
  get goneIds() {
    return new Set(this.#records.flatMap((it) => (it.type === "remove" && it.isGone ? [it.id] : [])));
  }

  /** Stops a turn's answer, whether its backend runs or has died, and records how far it came. @param {string} turn */
  async stop(turn) {
    const pieces = `${this.prefix}/${turn}`;
    await abort(this.server, pieces);
    const read = this.history && (await this.server.read(pieces, "-1"));
    await this.end(turn, { message: read ? (await assemble(read.messages)).message : undefined, isPartial: true });
  }

  /**
   * Removes or replaces a message, and erases its old text.
   *
   * @param {string} id
   * @param {Message} [message]
   */
  async replace(id, message) {
    const version = crypto.randomUUID();
    await this.read();
    // The app's history may have the message although the stream has expired. The record hides it until the app has changed it.
    const isNew = !this.offset && typeof this.history === "function";
    while ((this.offset || isNew) && !this.#records.some((it) => it.type === "remove" && it.version === version)) {
      const { running } = this.recorded;
      if (running && (await this.#hasAnswer(running, id))) await this.stop(running.turn);
      else await this.append([{ type: "remove", id, version, ...(!message && !this.history && { isGone: true }) }, ...(message ? [/** @type {const} */ ({ type: "message", message })] : [])]);
    }
    if (isNew) await this.announce();
    for (const turn of this.recorded.turns.values()) {
      if (await this.#hasAnswer(turn, id)) await this.server.erase(`${this.prefix}/${turn.turn}`);
    }
    for await (const { offset, record } of this.#numbered()) {
      if (record.type === "remove" && record.version === version) break;
      if (record.type !== "message" || record.message.id !== id) continue;
      await this.server.request("DELETE", `records/${this.stream}?offset=${offset}`, { allowed: [404, 410] });
    }
    await this.server.eraseExpired(this.prefix);
  }

  /**
   * Returns whether a turn's answer has this id. While the turn runs, and after some stops, only its pieces have the id.
   *
   * @param {import("./transcript.js").Turn} turn
   * @param {string} id
   */
  async #hasAnswer(turn, id) {
    if (turn.id !== undefined) return turn.id === id;
    const pieces = await this.server.read(`${this.prefix}/${turn.turn}`, "-1");
    return Boolean(pieces?.messages.some((it) => it.messageId === id));
  }

  /** Erases all of the chat's streams. */
  async delete() {
    const { server, prefix } = this;
    await this.read();
    const { running } = this.recorded;
    if (running) await this.stop(running.turn);
    const chat = typeof this.history === "function" ? await this.chat() : this.history ? new Transcript() : this.recorded;
    // What an earlier deletion has hidden must stay hidden.
    const hidden = this.#records.flatMap((it) => (it.type === "remove" && this.history !== "proglog" ? [it.id] : []));
    const ids = [...new Set([...chat.messages.map((it) => it.id), ...chat.addedIds, ...hidden])];
    // Without its stream, the chat would look like one whose turns have expired, and whose waiting tools have not run.
    await server.erase(this.stream, { keepsFirst: ids.length > 0 });
    await this.read();
    // Hide what the app's history has until the app has deleted it, and what an `onEnd` that is under way may store.
    const version = crypto.randomUUID();
    while (ids.length > 0 && !this.#records.some((it) => it.type === "remove" && it.version === version)) {
      await this.append(ids.map((id) => ({ type: "remove", id, version, ...(!this.history && { isGone: true }) })));
    }
    const names = [];
    for await (const name of server.names("streams", prefix)) names.push(name);
    // The chat may have begun again meanwhile.
    await this.read();
    const kept = new Set([this.stream, ...[...this.recorded.turns.keys()].map((turn) => `${prefix}/${turn}`)]);
    for (const name of names) if (!kept.has(name)) await server.erase(name);
    await server.eraseExpired(prefix);
    await this.announce();
  }

  /** Whether a deletion has erased the turns, but has not yet hidden the app's history. Any other stream has a turn or a removal. */
  get isBeingDeleted() {
    return this.#records.length > 0 && !this.#records.some((it) => it.type === "turn" || it.type === "remove");
  }

  /** Identifies the latest removal. */
  get removal() {
    return this.#records.findLast((it) => it.type === "remove")?.version;
  }

  /** Reads the records with their numeric offsets. @returns {AsyncGenerator<{ offset: number, record: ChatRecord }>} */
  async *#numbered() {
    for (let from = "0"; ; ) {
      const request = { headers: { accept: "application/x-ndjson" }, allowed: [404] };
      const { ok, text, headers } = await this.server.request("GET", `records/${this.stream}?from=${from}`, request);
      if (!ok || headers.get("next-offset") === from) return;
      for (const { offset, value } of text.split("\n").filter(Boolean).map((line) => JSON.parse(line))) {
        if (value) yield { offset, record: JSON.parse(new TextDecoder().decode(fromBase64(value))) };
      }
      from = `${headers.get("next-offset")}`;
    }
  }
}

/** Closes the stream of an answer's pieces, unless it is closed or gone. @param {import("./server.js").Server} server @param {string} pieces */
export async function abort(server, pieces) {
  await server.request("POST", `stream/${pieces}`, { body: JSON.stringify({ type: "abort" }), headers: CLOSED, allowed: [404, 409] });
}
