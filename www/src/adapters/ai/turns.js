// Reads and changes the stream of one chat's turns. Each request to the backend has its own instance.

import { fromBase64 } from "../../base64.js";
import { invalid } from "../../check.js";
import { digest } from "../../digest.js";
import { assemble } from "./generate.js";
import { CLOSED } from "./server.js";
import { Transcript } from "./transcript.js";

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
    const found = more ?? (await this.server.read(this.stream, "-1"));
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
      const stored = new Set(records.map((it) => it.type === "stored" && it.turn));
      const last = records.findLastIndex((it) => it.type === "turn" && stored.has(it.turn));
      first = records.findIndex((it, n) => n > last && it.type === "turn");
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
    const body = JSON.stringify(this.history ? records : records.filter((it) => it.type !== "message"));
    const expiry = this.history !== "proglog" && { "stream-ttl": `${this.#ttlSeconds + ANSWER_SECONDS_MAX}` };
    const [method, headers] = this.offset ? ["POST", { "if-match": this.offset }] : ["PUT", { "if-none-match": "*", ...expiry }];
    const answer = await this.server.request(method, `stream/${this.stream}`, { body, headers, allowed: [404, 409, 412, ...allowed] });
    if (answer.ok) [this.#records, this.offset] = [this.#records.concat(records), answer.next];
    else await this.read();
    return answer;
  }

  /**
   * Records the end of a turn, unless it has ended or its chat was deleted. Returns false if the message is too large.
   *
   * @param {string} turn
   * @param {{ message: Message | undefined, isPartial?: boolean, retry?: string | undefined }} answer
   */
  async end(turn, { message, isPartial = false, retry }) {
    /** @type {ChatRecord} */
    const end = { type: "end", turn, id: message?.id, retry, ms: Date.now() };
    this.#unrecorded = message ? [end, { type: "message", message }] : [];
    let fits = true;
    for (let chat; (chat = this.recorded).running?.turn === turn; ) {
      const { status } = await this.append(message && fits ? [end, { ...chat.recordOf(message), isPartial }] : [end], fits ? [413] : []);
      fits &&= status !== 413;
    }
    if (fits) this.#unrecorded = [];
    return fits;
  }

  /** Stops a turn's answer, whether its backend runs or has died, and records how far it came. @param {string} turn */
  async stop(turn) {
    const pieces = `${this.prefix}/${turn}`;
    await abort(this.server, pieces);
    const read = this.history && (await this.server.read(pieces, "-1"));
    await this.end(turn, { message: read ? (await assemble(read.messages)).message : undefined, isPartial: true });
  }

  /**
   * Removes or replaces a message, and erases its old text. Returns whether the stream knew of the message.
   *
   * @param {string} id
   * @param {Message} [message]
   */
  async replace(id, message) {
    const version = crypto.randomUUID();
    await this.read();
    while (this.offset && !this.#records.some((it) => it.type === "remove" && it.version === version)) {
      const { running } = this.recorded;
      // The id of a new answer is only in its pieces until it ends.
      const pieces = running && (await this.server.read(`${this.prefix}/${running.turn}`, "-1"));
      if (running && (running.id === id || pieces?.messages.some((it) => it.messageId === id))) await this.stop(running.turn);
      else await this.append([{ type: "remove", id, version }, ...(message ? [/** @type {const} */ ({ type: "message", message })] : [])]);
    }
    if (!this.offset) await this.announce();
    const turns = [...this.recorded.turns.values()].filter((turn) => turn.id === id || turn.adds?.includes(id));
    for (const { turn } of turns.filter((it) => it.id === id)) await this.server.erase(`${this.prefix}/${turn}`);
    for await (const { offset, record } of this.#numbered()) {
      if (record.type === "remove" && record.version === version) break;
      if (record.type === "message" && record.message.id === id) await this.server.request("DELETE", `records/${this.stream}?offset=${offset}`, { allowed: [404, 410] });
    }
    return turns.length > 0;
  }

  /** Reads the records with their numeric offsets. @returns {AsyncGenerator<{ offset: number, record: ChatRecord }>} */
  async *#numbered() {
    for (let from = "0"; ; ) {
      const { ok, text, headers } = await this.server.request("GET", `records/${this.stream}?from=${from}`, { headers: { accept: "application/x-ndjson" }, allowed: [404] });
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
