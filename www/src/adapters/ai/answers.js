// The backend's side: begins, finds, stops and removes a chat's turns. The server stores them, so any instance can serve any request.

import * as sdk from "ai";

import { asArgument, checkName, checkOptions, invalid } from "../../check.js";
import { digest } from "../../digest.js";
import { toJson } from "../../json.js";
import { Remote } from "../../remote.js";
import { pause } from "../../waiting.js";
import { ChatCache } from "./cache.js";
import { sharedCount } from "./difference.js";
import { assemble } from "./generate.js";
import { changeOf, checkMessages, missedTurns, placeOf, takerOf } from "./proposal.js";
import { ONLY_LAST, OUTDATED, TOO_LARGE, idsIn, requireCurrentSdk, warnOfOldSdk, wishesOf } from "./protocol.js";
import { Server, unlessDown } from "./server.js";
import { TIMEOUT_SECONDS } from "./timing.js";
import { Transcript, stepOf } from "./transcript.js";
import { Turns, abort } from "./turns.js";
import { ALIVE, Writer } from "./writer.js";

/** @typedef {{ user: string, chat: string }} Chat the ids of an authenticated user and one of that user's chats */
/** @typedef {{ request?: import("./protocol.js").Incoming }} Requested the route's request, which says what the page shows and can read */
/** @typedef {import("ai").UIMessage} UIMessage */
/** @typedef {import("./protocol.js").Grant} Grant */
/** @typedef {import("./protocol.js").Wishes} Wishes */
/**
 * The messages for the model, or the turn that has answered them already. With neither, the turn is refused.
 *
 * @typedef {{ grant: Grant, messages?: UIMessage[] | undefined, taker?: string, isFirst?: boolean, isTooLarge?: boolean }} Begun
 */

const TOKEN_SECONDS = 600;
const UNCACHED = { "cache-control": "no-store" };

export class Answers {
  #server;
  #publicUrl;
  #history;
  #bypassWhenDown;
  #ttlSeconds;
  #timeoutSeconds;
  /** Running answers by chat, so `stop` can abort one if the server is down. @type {Map<string, { turn: string, writer: Writer }>} */
  #running = new Map();
  #cache = new ChatCache();

  /**
   * @param {object} options
   * @param {string} options.url the server's URL
   * @param {string | undefined} options.token needs `create`, `append` and `read` on `answers/*`, and `admin` to remove anything
   * @param {"proglog" | ((chat: Chat) => UIMessage[] | PromiseLike<UIMessage[]>)} [options.history] who keeps the messages: the server, or
   *   the database that this function reads. Without it, the page's messages are trusted unless they lack a turn that `onEnd` has stored, and pages cannot follow a chat
   * @param {boolean} [options.bypassWhenDown] answers questions while the server is down, for the asking page only
   * @param {string} [options.publicUrl] the server's URL or path for browsers; `url` by default
   * @param {number} [options.ttlSeconds] how long an answer's pieces stay after their last use; 3,600 by default
   * @param {number} [options.timeoutSeconds] how long readers wait for a backend that has died; 30 by default
   */
  constructor(options) {
    checkOptions(options, "Answers", ["url", "token", "history", "bypassWhenDown", "publicUrl", "ttlSeconds", "timeoutSeconds"]);
    const { url, token, history, bypassWhenDown = false, publicUrl = url, ttlSeconds = 3600, timeoutSeconds = TIMEOUT_SECONDS } = options;
    if (typeof token !== "string" || !/^\s*[!-~]+\s*$/.test(token)) throw invalid("`token` is missing or invalid; make one with `proglog token`");
    if (![ttlSeconds, timeoutSeconds].every(Number.isSafeInteger) || timeoutSeconds < 1 || timeoutSeconds > Math.min(ttlSeconds, 3600)) {
      throw invalid("`timeoutSeconds` must be a whole number from 1 to 3600 (30 by default), and `ttlSeconds` a whole number that is not below it");
    }
    if (history !== undefined && history !== "proglog" && typeof history !== "function") {
      throw invalid('`history` must be "proglog", or a function that returns a chat\'s messages from your database');
    }
    if (bypassWhenDown && history === "proglog") throw invalid("`bypassWhenDown` needs a history in your own database; give `history` as a function");
    const isSeven = "toUIMessageStream" in sdk;
    if (history) requireCurrentSdk("the option `history`", isSeven);
    warnOfOldSdk(isSeven);
    this.#server = new Server(new Remote(url, {}).url, token.trim(), timeoutSeconds);
    this.#publicUrl = String(publicUrl).replace(/\/?$/, "/");
    this.#history = history;
    this.#bypassWhenDown = bypassWhenDown;
    this.#ttlSeconds = ttlSeconds;
    this.#timeoutSeconds = timeoutSeconds;
  }

  /** Vue wraps an object without a tag in a Proxy, through which private fields cannot be read. */
  get [Symbol.toStringTag]() {
    return "Answers";
  }

  /**
   * Begins a turn, and stops the previous one. Returns the response to `POST /api/chat` while writing continues. Does not
   * call `generate` if the page has missed a turn (status 409), or if another request has taken the same step.
   *
   * @template {UIMessage} Message
   * @param {Chat & Requested & {
   *   messages: Message[],
   *   onEnd?: import("ai").UIMessageStreamOnEndCallback<Message>,
   *   waitUntil?: (written: Promise<void>) => void,
   * }} options `onEnd` gets the messages to store, also after a stop or an error. `waitUntil` keeps a serverless function running
   * @param {(abortSignal: AbortSignal, messages: Message[]) => import("./generate.js").Chunks | PromiseLike<import("./generate.js").Chunks>} generate
   *   asks the model about these messages
   * @throws {ProglogError} "Refused" or "Unavailable", before `generate` is called
   */
  async write(options, generate) {
    checkOptions(options, "write", ["user", "chat", "request", "messages", "onEnd", "waitUntil"]);
    const { user, messages: sent, onEnd, waitUntil } = options;
    if (!Array.isArray(sent)) throw invalid("`messages` is not an array; give the messages that `useChat` has sent");
    if (this.#history) checkMessages(sent);
    if (typeof generate !== "function") throw invalid("write needs a function that takes an AbortSignal and returns `toUIMessageStream(…)`");
    const wishes = wishesOf(options.request);
    const mayBypass = this.#bypassWhenDown && wishes.turn !== undefined;
    const turns = await this.#turnsOf(options, mayBypass ? this.#server.retryingFor(0) : this.#server);
    const turn = wishes.turn ?? crypto.randomUUID();
    const beginning = this.#begin(turns, user, turn, sent, wishes, Boolean(onEnd));
    const { grant, messages, taker, isFirst, isTooLarge } = (await (mayBypass ? beginning.catch(unlessDown) : beginning)) ?? (await this.#bypass(options, sent, wishes));
    turns.server = this.#server;

    if (taker) {
      // An app without `history` may have stored this request's messages already, so it needs their answer too.
      const stored = this.#history || !onEnd ? undefined : this.#join(`${turns.prefix}/${taker}`, sent, onEnd).catch(console.error);
      if (stored) waitUntil?.(stored);
      return Response.json({ ...grant, url: this.#urlOf(`${turns.prefix}/${taker}`) }, { headers: UNCACHED });
    }
    const advice = !this.#history && !options.request && sent.length === 1 ? ONLY_LAST : "";
    if (!messages) return isTooLarge ? new Response(TOO_LARGE, { status: 413 }) : new Response(OUTDATED + advice, { status: 409 });

    const writer = new Writer(turns, grant.url ? turn : undefined);
    const response = wishes.turn ? writer.response({ ...grant, awaitsEnd: !mayBypass }) : Response.json(grant, { headers: UNCACHED });
    const running = { turn, writer };
    this.#running.set(turns.prefix, running);
    const written = Promise.all([
      writer.run(messages, (signal) => generate(signal, /** @type {Message[]} */ ([...messages])), onEnd),
      isFirst && turns.announce().catch(console.error),
    ]).then(() => void (this.#running.get(turns.prefix) === running && this.#running.delete(turns.prefix)));
    waitUntil?.(written);
    return response;
  }

  /**
   * Returns the response to `GET /api/chat/ID/stream`. A page that follows the chat gets the messages that it lacks, and where to read on.
   * Any other page learns where to read the latest answer, or gets status 204.
   *
   * @param {Chat & Requested} chat
   */
  async resume(chat) {
    const [follows, { heartbeatMs, requestMs }] = [this.#history && wishesOf(chat.request).follow, this.#server.timing];
    // Only a page that follows asks again by itself.
    const turns = await this.#turnsOf(chat, this.#server.retryingFor(follows ? heartbeatMs : requestMs));
    if (!follows) {
      const grant = await this.#latest(turns, chat.user).catch(unlessDown);
      return grant ? Response.json(grant, { headers: UNCACHED }) : new Response(null, { status: 204, headers: UNCACHED });
    }
    const place = await this.#place(turns, chat.user).catch(unlessDown);
    if (!place && this.#history === "proglog") return new Response("The chat cannot be loaded now.", { status: 503 });
    const [{ messages, version, running, failedIds }, { has }] = [await turns.chat(), wishesOf(chat.request)];
    const from = has ? sharedCount(messages, has) : undefined;
    const state = { from, messages: messages.slice(from), version: place && version, running: running?.turn, failed: [...failedIds] };
    return Response.json({ ...(place ?? this.#noGrant()), ...state }, { headers: UNCACHED });
  }

  /** Stops the chat's answer, if one is running. Returns the response to `DELETE /api/chat/ID/stream`. @param {Chat & Requested} chat */
  async stop(chat) {
    const [turns, wishes] = [await this.#turnsOf(chat), wishesOf(chat.request)];
    const own = this.#running.get(turns.prefix);
    const writer = own && (wishes.turn ?? own.turn) === own.turn ? own.writer : undefined;
    // A writer records its own stop, even after an outage.
    const isEnough = writer?.isGenerating && (wishes.unanswered ?? own?.turn) === own?.turn;
    writer?.stop.abort();
    if (isEnough) turns.server = this.#server.retryingFor(this.#server.timing.heartbeatMs);
    const stopping = this.#stopOnServer(turns, wishes);
    await (isEnough ? stopping.catch(unlessDown) : stopping);
    return new Response(null, { status: 204 });
  }

  /** Stops an answer through its stream, whichever instance writes it. @param {Turns} turns @param {Wishes} wishes */
  async #stopOnServer(turns, { turn: wanted, unanswered }) {
    if (unanswered) {
      // If that turn still begins, its writer finds the stream closed.
      await this.#createPieces(turns, unanswered);
      await abort(turns.server, `${turns.prefix}/${unanswered}`);
    }
    await turns.read();
    const { running } = turns.recorded;
    if (running && (wanted ?? running.turn) === running.turn) await turns.stop(running.turn);
  }

  /** Creates the stream of a turn's pieces, unless it exists. @param {Turns} turns @param {string} turn */
  #createPieces({ server, prefix }, turn) {
    return server.request("PUT", `stream/${prefix}/${turn}`, { body: ALIVE, headers: { "stream-ttl": `${this.#ttlSeconds}` }, allowed: [409] });
  }

  /** Returns a chat's messages. They lack an answer until it has ended. @param {Chat} chat */
  async messages(chat) {
    if (!this.#history) throw invalid("Answers has no messages without the option `history`");
    const turns = await this.#turnsOf(chat);
    await turns.read();
    return (await turns.chat()).messages;
  }

  /**
   * Replaces the message that has this message's id, in all tabs, and erases the old text from the server.
   *
   * @param {Chat & { message: UIMessage }} options
   */
  async replace(options) {
    checkOptions(options, "replace", ["user", "chat", "message"]);
    checkMessages([options.message]);
    asArgument(() => toJson(options.message));
    await (await this.#erasable(options)).replace(options.message.id, options.message);
  }

  /** Removes a message from all tabs, and erases its text from the server. @param {Chat & { id: string }} options */
  async remove(options) {
    checkOptions(options, "remove", ["user", "chat", "id"]);
    checkName(options.id, "message's id");
    await (await this.#erasable(options)).replace(options.id);
  }

  /** Stops a chat's answer, empties the chat in all tabs, and erases it from the server. @param {Chat} chat */
  async delete(chat) {
    await (await this.#erasable(chat)).delete();
  }

  /**
   * Appends a turn to the chat. Unless another turn interferes, that takes two requests in a row.
   *
   * @param {Turns} turns
   * @param {string} user
   * @param {string} turn
   * @param {UIMessage[]} sent
   * @param {Wishes} wishes
   * @param {boolean} stores whether the request has `onEnd`
   * @returns {Promise<Begun>}
   */
  async #begin(turns, user, turn, sent, wishes, stores) {
    const [{ version, drops }, isCompared] = [wishes, stores && !this.#history];
    const [pieces, writer, last] = [`${turns.prefix}/${turn}`, crypto.randomUUID(), sent.at(-1)];
    const [grant] = await Promise.all([this.#grant(turns, user, pieces), turns.read(), this.#createPieces(turns, turn)]);
    for (let isAlone = false; ; ) {
      const chat = await turns.chat();
      const taker = chat.turns.get(turn) ?? takerOf(chat, last, version);
      if (taker) return { grant, taker: taker.turn };
      // One of the erased turns may have taken this step.
      if (last?.role === "assistant" && this.#history && turns.isBeingDeleted) return { grant };
      const change = this.#history ? changeOf(chat, sent, version, idsIn(drops, chat.messages)) : { drops: [], sets: [] };
      if (!change || (isCompared && (await isOutdated(turns, sent, wishes)))) return { grant };
      if (isAlone) change.sets = change.sets.filter((it) => it === last || it.role !== "user");
      if (chat.running) {
        await turns.stop(chat.running.turn);
        continue;
      }
      const isFirst = !turns.offset && this.#history !== undefined;
      const records = recordsOf(chat, change, { type: "turn", turn, writer, ...(last?.role === "assistant" && { id: last.id, step: stepOf(last) }) });
      if (isCompared) Object.assign(records[0] ?? {}, placeOf(sent));
      if ((await turns.append(records, [413])).status === 413) {
        if (isAlone) return { grant, isTooLarge: true };
        // An earlier question that was too large must not block the later ones.
        isAlone = true;
      }
      if (turns.recorded.turns.get(turn)?.writer !== writer) continue;
      for (const record of records) chat.apply(record);
      return { grant, messages: this.#history ? chat.messages : sent, isFirst };
    }
  }

  /**
   * Begins a turn without the server. Only the app's history can tell that the page is outdated.
   *
   * @param {Chat} options
   * @param {UIMessage[]} sent
   * @param {Wishes} wishes
   * @returns {Promise<Begun>}
   */
  async #bypass(options, sent, { drops }) {
    const turns = await this.#turnsOf(options);
    const chat = turns.history ? await turns.chat() : new Transcript();
    const change = turns.history && changeOf(chat, sent, undefined, idsIn(drops, chat.messages));
    if (change) for (const record of recordsOf(chat, change, { type: "turn", turn: "" })) chat.apply(record);
    return { grant: this.#noGrant(), messages: turns.history ? change && chat.messages : sent };
  }

  /**
   * Waits for another request's answer, and gives it to `onEnd`. Gives up if that request's backend dies.
   *
   * @param {string} pieces
   * @param {UIMessage[]} messages
   * @param {(ended: import("./generate.js").Ended) => unknown} onEnd
   */
  async #join(pieces, messages, onEnd) {
    const { heartbeatMs, timeoutMs } = this.#server.timing;
    const pages = [];
    for (let offset = "-1", silentMs = 0; silentMs < timeoutMs; await pause(heartbeatMs / 10)) {
      const read = await this.#server.read(pieces, offset);
      if (!read) return;
      pages.push(read.messages);
      if (read.isClosed) break;
      [offset, silentMs] = [read.next, read.next === offset ? silentMs + heartbeatMs / 10 : 0];
    }
    await onEnd((await assemble(pages.flat(), messages)).ended);
  }

  /** Returns a grant for the chat's latest answer, if its pieces still exist. @param {Turns} turns @param {string} user */
  async #latest(turns, user) {
    await turns.read();
    const { lastTurn } = turns.recorded;
    if (!lastTurn) return undefined;
    const pieces = `${turns.prefix}/${lastTurn.turn}`;
    if (!(await turns.server.request("HEAD", `stream/${pieces}`, { allowed: [404] })).ok) return undefined;
    const storedMs = this.#history === "proglog" ? lastTurn.end?.ms : lastTurn.storedMs;
    return { ...(await this.#grant(turns, user, pieces)), storedMsAgo: storedMs === undefined ? undefined : Date.now() - storedMs };
  }

  /** Reads the chat, and returns a grant with the offset at which a page follows it. @param {Turns} turns @param {string} user */
  async #place(turns, user) {
    const [grant, { stream, offset }] = await Promise.all([this.#grant(turns, user, turns.stream), turns.place()]);
    return { ...grant, url: this.#urlOf(stream), offset };
  }

  /**
   * Issues a read token for all of the chat's streams, so a renewed token still covers an earlier answer.
   *
   * @param {Turns} turns
   * @param {string} user
   * @param {string} stream
   * @returns {Promise<Grant>}
   */
  async #grant({ server, prefix }, user, stream) {
    const { text } = await server.request("POST", "tokens", { body: JSON.stringify({ user, read: [`${prefix}/*`], ttl_seconds: TOKEN_SECONDS }) });
    return { url: this.#urlOf(stream), token: JSON.parse(text).token, timeoutSeconds: this.#timeoutSeconds };
  }

  #noGrant() {
    return { url: "", token: "", timeoutSeconds: this.#timeoutSeconds };
  }

  /** @param {string} stream */
  #urlOf(stream) {
    return `${this.#publicUrl}v1/stream/${stream}`;
  }

  /** Checks the right to erase before anything is changed, so that no text is hidden but kept. @param {Chat} chat */
  async #erasable(chat) {
    const turns = await this.#turnsOf(chat);
    await this.#server.request("DELETE", `stream/${turns.prefix}/none`, { allowed: [404] });
    this.#cache.forget(turns.stream);
    turns.cache = undefined;
    return turns;
  }

  /** Hashes the ids, so `..` or `*` in one cannot reach another chat. @param {Chat} chat */
  async #turnsOf({ user, chat }, server = this.#server) {
    checkName(user, "user's id");
    checkName(chat, "chat's id");
    const history = this.#history;
    const prefix = `answers/${await digest(JSON.stringify([user, chat]))}`;
    const turns = new Turns(server, prefix, typeof history === "function" ? () => history({ user, chat }) : history, this.#ttlSeconds);
    if (history) turns.cache = this.#cache;
    return turns;
  }
}

/**
 * Without a history: returns whether storing the page's messages would erase a turn, or bring back a removed message.
 *
 * @param {Turns} turns
 * @param {UIMessage[]} sent
 * @param {Wishes} wishes
 * @returns {Promise<boolean>}
 */
async function isOutdated(turns, sent, wishes) {
  const { goneIds, recorded } = turns;
  if (sent.some((it) => goneIds.has(it?.id))) return true;
  const missed = missedTurns(recorded, sent, wishes, goneIds);
  if (missed.some(({ storedMs }) => storedMs !== undefined)) return true;
  // No page can load a turn that the app has failed to store.
  if (missed[0] && (await turns.isKept(missed[0].turn))) return true;
  // Another turn may have begun during that wait.
  return turns.recorded.version !== recorded.version && isOutdated(turns, sent, wishes);
}

/**
 * @param {Transcript} chat
 * @param {import("./proposal.js").Change} change
 * @param {import("./transcript.js").TurnRecord} turn
 * @returns {import("./transcript.js").ChatRecord[]}
 */
function recordsOf(chat, { drops, sets }, turn) {
  const adds = sets.map((it) => it.id).filter((id) => !chat.message(id));
  return [{ ...turn, after: chat.messages.at(-1)?.id, drops: drops.map((it) => it.id), adds }, ...sets.map((it) => chat.recordOf(it))];
}
