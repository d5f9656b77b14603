// The methods of an open replica. They are the same in browsers and in Node.js.

import { isBytes } from "../../frame.js";
import { checkNumber, checkOptions, invalid } from "../check.js";
import { digest } from "../digest.js";
import { ProglogError, receiveError } from "../error.js";
import { Client } from "./client.js";
import { Codec } from "./entries.js";
import { NO_BYTES, encode } from "./records.js";

/** @template [T=any] @typedef {import("./entries.js").Entry<T>} Entry */
/** @template [T=any] @typedef {import("./entries.js").NewEntry<T>} NewEntry */
/** @typedef {import("./client.js").Home} Home */
/** @typedef {{ offset: bigint, bytes: import("../../frame.js").Bytes }} Summary the state of all records below the offset */
/** @typedef {{ summary: Summary | undefined }} Missed says that records are gone, with the summary that has them, if any */

/**
 * @template [T=any]
 * @typedef {object} Options
 * @property {string | (() => string | undefined | Promise<string | undefined>) | undefined} [token] a function is called again when
 *   the server refuses its token
 * @property {string} [user] each user has a copy and a connection of her own; "" by default
 * @property {string} [type] the stream's content type. Values are JSON by default, strings with "text/…", else `Uint8Array`s
 * @property {boolean | { compact?: boolean | "key", retainBytes?: number, retainSeconds?: number, ttlSeconds?: number }} [create]
 *   creates the stream if this device has never seen it, or if it has `ttlSeconds`
 * @property {boolean} [online] false opens it disconnected
 * @property {(pending: Entry<T>[], confirmed: Entry<T>[], missed: Missed | undefined) => NewEntry<T>[] | Promise<NewEntry<T>[]>} [rebase]
 *   makes appends go only on top of what this device has seen. Gets the records that came first, and returns those to send
 *   instead. If some of the former are gone and it has no parameter `missed`, the pending records are set aside
 * @property {boolean | ((lost: Entry<T>[]) => Entry<T>[] | Promise<Entry<T>[]>)} [resend] which of this device's records are
 *   sent again if the server has lost them; none by default
 * @property {string} [directory] Node.js only, and required there: where the replicas are stored
 * @property {boolean} [persist] browsers only, like the following: see the options of a log
 * @property {string | URL} [wasmUrl]
 * @property {string | URL} [workerUrl] the URL of a module with `proglog/replica/worker`
 * @property {() => any} [worker]
 */

/**
 * @typedef {object} Status
 * @property {"offline" | "catching-up" | "live"} state
 * @property {number} pending how many records the server has not confirmed
 * @property {ProglogError | undefined} error why a `watch` has stopped or syncing fails, or else why the last record was set aside
 */

/**
 * What a subscriber gets.
 *
 * @template [T=any]
 * @typedef {object} Change
 * @property {boolean} reset true at first and after a removal: `confirmed` then has all records after the summary
 * @property {Summary | undefined} summary only with `reset`
 * @property {[bigint, bigint][]} redacted only with `reset`: the first and last offsets of the stream's redacted records
 * @property {Entry<T>[]} confirmed the new records, in the server's order
 * @property {Entry<T>[]} added the records that became pending
 * @property {Entry<T>[]} pending all pending records, in order
 */

const OPTIONS = ["token", "user", "type", "create", "online", "rebase", "resend", "directory", "persist", "wasmUrl", "workerUrl", "worker"];
const LIMITS = { retainBytes: "stream-retain-bytes", retainSeconds: "stream-retain-seconds", ttlSeconds: "stream-ttl" };

/**
 * A device's copy of a stream. Calls take effect in the order in which they are made.
 *
 * @template [T=any]
 */
export class ReplicaBase {
  #options;
  #codec;
  #wish;
  /** @type {Client} */
  #client = /** @type {any} */ (undefined);
  #target = { name: "", url: "" };
  /** @type {Status} */
  #status = { state: "offline", pending: 0, error: undefined };
  /** The error that the hub has reported. @type {ProglogError | undefined} */
  #syncError;
  /** Why watches cannot render, by their reducing functions. @type {Map<unknown, ProglogError>} */
  #watchErrors = new Map();
  /** @type {Set<(status: Status) => void>} */
  #statusListeners = new Set();
  /** The functions that stop the subscribers. @type {Set<() => void>} */
  #stops = new Set();
  /** The confirmed end that the subscribers have got. */
  #seen = 0;
  /** @type {ProglogError | undefined} */
  #ended;
  /** @type {Promise<void> | undefined} */
  #closed;

  /**
   * Use `Replica.open`.
   *
   * @param {string | URL} url
   * @param {Options<T>} options
   * @param {(options: Options) => Promise<Home>} homeOf
   * @param {(opened: Promise<any>) => void} resolve gets this replica, once it is open
   */
  constructor(url, options, homeOf, resolve) {
    checkReplicaOptions(options);
    const { type = "application/json", create, online = true } = (this.#options = options);
    this.#codec = new Codec(type);
    const callbacks = /** @type {const} */ (["token", "rebase", "resend"]).filter((name) => options[name]);
    this.#wish = { id: "", isOnline: false, callbacks, create: create ? headersOf(type, create) : undefined };
    resolve(this.#open(url, homeOf, online));
  }

  /** The same object until the status changes. */
  get status() {
    return this.#status;
  }

  /**
   * Appends a record. Returns its id once it is durable on this device, with or without a network.
   *
   * @param {T} value
   * @param {Pick<NewEntry, "key" | "headers">} [options]
   * @returns {Promise<string>}
   */
  async append(value, options = {}) {
    checkOptions(options, "an append", ["key", "headers"]);
    if (value === undefined) throw invalid("the value is undefined; to delete a key, call `delete`");
    return /** @type {string} */ ((await this.appendBatch([{ ...options, value }]))[0]);
  }

  /**
   * Appends all records or none, here and on the server, and returns their ids.
   *
   * @param {NewEntry<T>[]} records
   * @returns {Promise<string[]>}
   */
  async appendBatch(records) {
    this.#check();
    const drafts = asArgument(() => Array.from(asList(records), (record) => this.#codec.draft(record, this.#client.newId())));
    const ids = drafts.map(({ id }) => id);
    const seen = this.#options.rebase && (this.#stops.size > 0 ? this.#seen : Number.MAX_SAFE_INTEGER);
    const append = { target: this.#target, entries: asArgument(() => encode(drafts)), id: ids.at(-1), seen };
    if (ids.length > 0) await this.#client.queue.append(/** @type {any} */ (append));
    return ids;
  }

  /**
   * Appends a record that deletes a key, and returns its id.
   *
   * @param {string} key
   * @returns {Promise<string>}
   */
  async delete(key) {
    return /** @type {string} */ ((await this.appendBatch([{ key }]))[0]);
  }

  /**
   * Calls a listener with all records, soon, and then with each change. Returns a function that stops it.
   *
   * @param {(change: Change<T>) => void} listener
   * @returns {() => void}
   */
  subscribe(listener) {
    this.#check(listener);
    const [client, codec] = [this.#client, this.#codec];
    const wish = { id: client.newId(), view: { next: 0, sent: 0 } };
    /** The pending entries and their sequences. Records of an earlier history come first, and stay until a reset. */
    let [pending, sequences, doubted] = /** @type {[Entry[], number[], number]} */ ([[], [], 0]);
    const hear = (/** @type {any} */ { changes }) => {
      const { view, floor, reset, added: frames } = changes ?? { view: wish.view, added: NO_BYTES, reset: { doubted: NO_BYTES, redacted: [] } };
      if (reset) [pending, sequences] = [codec.entries(reset.doubted), []];
      if (reset) doubted = pending.length;
      let left = 0;
      while (Number(sequences[left]) < floor) left++;
      sequences.splice(0, left);
      const added = codec.entries(frames, undefined, [], sequences);
      if (left + added.length > 0) pending = (left > 0 ? pending.slice(0, doubted).concat(pending.slice(doubted + left)) : pending).concat(added);
      const { summary, confirmed } = this.#contents(changes ?? { frames: [] });
      const redacted = reset ? reset.redacted.map((/** @type {number[]} */ gap) => gap.slice(0, 2).map(BigInt)) : [];
      [wish.view, this.#seen] = [view, view.next];
      if (reset || left + added.length + confirmed.length > 0) {
        attempt(() => listener({ reset: Boolean(reset), summary, redacted, confirmed, added: reset ? pending : added, pending }));
      }
    };
    const stop = () => {
      if (!this.#stops.delete(stop)) return;
      client.listeners.delete(wish.id);
      client.call("detach", this.#target, wish.id).catch(() => {});
    };
    client.listeners.set(wish.id, { hear, rejoin: () => this.#attach(wish, "leader"), end: stop });
    this.#stops.add(stop);
    this.#attach(wish);
    return stop;
  }

  /**
   * Renders the state of everybody's records in the server's order, and then of this device's pending ones, soon and
   * after each change. Returns a function that stops it. While the stream has a summary that it cannot read, it renders
   * nothing, and `status.error` says so.
   *
   * @template S
   * @param {(state: S, entry: Entry<T>) => S} reduce must not change the state that it gets, unless `copy` is given. An entry
   *   for which it throws is skipped
   * @param {S} initial
   * @param {(state: S) => void} render
   * @param {{ fromSummary?: (bytes: import("../../frame.js").Bytes) => S, copy?: (state: S) => S }} [options] `copy` makes a state
   *   that `reduce` may change, which is faster for large ones
   * @returns {() => void}
   */
  watch(reduce, initial, render, options = {}) {
    checkOptions(options, "watch", ["fromSummary", "copy"]);
    const { fromSummary, copy = (state) => state } = options;
    for (const given of [reduce, render, copy]) this.#check(given);
    const fold = (/** @type {S} */ state, /** @type {Entry[]} */ entries) => {
      for (const entry of entries) attempt(() => (state = reduce(state, entry)));
      return state;
    };
    let [base, shown, count] = [initial, initial, 0];
    const stop = this.subscribe(({ reset, summary, confirmed, added, pending }) => {
      try {
        if (reset) base = summary ? (fromSummary ?? noSummary)(summary.bytes) : copy(initial);
      } catch (error) {
        this.#showWatchError(fold, invalid(`\`watch\` cannot read the stream's summary: ${/** @type {Error | undefined} */ (error)?.message ?? error}`));
        throw error;
      }
      if (reset) this.#showWatchError(fold);
      if (this.#watchErrors.has(fold)) return;
      base = fold(base, confirmed);
      const isOnTop = !reset && confirmed.length === 0 && pending.length === count + added.length;
      shown = isOnTop ? fold(copy(shown), added) : fold(copy(base), pending);
      count = pending.length;
      render(shown);
    });
    return () => {
      stop();
      this.#showWatchError(fold);
    };
  }

  /**
   * Calls a listener whenever the status changes. Returns a function that stops it.
   *
   * @param {(status: Status) => void} listener
   * @returns {() => void}
   */
  onStatus(listener) {
    this.#check(listener);
    const own = (/** @type {Status} */ status) => listener(status);
    this.#statusListeners.add(own);
    return () => void this.#statusListeners.delete(own);
  }

  /**
   * Resolves when the replica is live and nothing is pending.
   *
   * @returns {Promise<void>}
   * @throws {ProglogError} "Closed" if it is closed first
   */
  async settled() {
    await this.#call("look");
    for (; this.#status.state !== "live" || this.#status.pending > 0; this.#check()) {
      await new Promise((resolve) => {
        const stop = this.onStatus(() => resolve(stop()));
      });
    }
  }

  /**
   * Stores the state of all confirmed records on the server. New devices begin there, and the server may remove the
   * records, unless `history` is "keep". Returns false if another device's summary or a removal came first.
   *
   * @param {(contents: { summary: Summary | undefined, confirmed: Entry<T>[] }) => Uint8Array | string | Promise<Uint8Array | string>} make
   * @param {{ history?: "keep" | undefined }} [options]
   * @returns {Promise<boolean>}
   * @throws {ProglogError} "Unavailable" without a network, "Refused" without the right
   */
  async summarize(make, options = {}) {
    this.#check(make);
    checkOptions(options, "summarize", ["history"]);
    const { history } = options;
    if (history !== undefined && history !== "keep") throw invalid('history must be "keep", or left out');
    const contents = await this.#call("contents");
    const bytes = await make(this.#contents(contents));
    if (!isBytes(bytes) && typeof bytes !== "string") throw invalid("a summary must be a Uint8Array or a string");
    this.#check();
    const query = new URLSearchParams({ ...contents.query, ...(history && { history }) });
    return this.#client.connection.call("summarize", [this.#target, `${query}`, bytes]);
  }

  /**
   * Returns the records that the server has refused for good or has lost. A report of damage has no value.
   *
   * @returns {Promise<(Entry<T> & { reason: ProglogError })[]>}
   */
  async refused() {
    /** @type {import("./copy.js").Aside[]} */
    const aside = await this.#call("refused");
    return aside.map(({ id, bytes, reason = { kind: "Gap", message: "the stream was deleted" } }) => {
      const none = { value: undefined, key: undefined, headers: [], timestampMs: undefined, offset: undefined, isMine: true };
      return { ...none, ...this.#codec.entries(bytes)[0], id, isPending: false, reason: receiveError(reason) };
    });
  }

  /**
   * Removes a record from those that `refused` returns.
   *
   * @param {string} id
   * @returns {Promise<void>}
   */
  dismiss(id) {
    return this.#call("dismiss", `${id}`);
  }

  /** Stops syncing, unless another tab has the replica open and connected. */
  disconnect() {
    this.#check();
    this.#wish.isOnline = false;
    this.#attach(this.#wish);
  }

  /** Syncs again. If an attempt has failed, makes the next one at once. */
  connect() {
    this.#check();
    this.#wish.isOnline = true;
    this.#attach(this.#wish);
  }

  /**
   * Closes the replica, after all earlier calls. Pending records are sent when it is open again.
   *
   * @returns {Promise<void>}
   */
  close() {
    this.#end(new ProglogError("Closed", "the replica is closed; open it again"), true);
    return /** @type {Promise<void>} */ (this.#closed);
  }

  /**
   * @param {string | URL} url
   * @param {(options: Options) => Promise<Home>} homeOf
   * @param {boolean} isOnline
   */
  async #open(url, homeOf, isOnline) {
    const [target, home] = await Promise.all([targetOf(url), homeOf(this.#options)]);
    const client = (this.#client = await Client.take(home));
    const wish = this.#wish;
    [this.#target, wish.id] = [target, client.newId()];
    const listener = { hear: (/** @type {any} */ news) => this.#hear(news), rejoin() {}, end: (/** @type {ProglogError} */ reason) => this.#end(reason) };
    client.listeners.set(wish.id, listener);
    try {
      await client.call("attach", target, { ...wish }, "create");
    } catch (error) {
      await this.close();
      throw error;
    }
    listener.rejoin = () => this.#attach(wish, "leader");
    for (const type of ["online", "offline"]) globalThis.addEventListener?.(type, this.#networkChanged);
    if (!isOnline) return this;
    if (this.#status.state === "offline") this.#status = { ...this.#status, state: "catching-up" };
    wish.isOnline = true;
    // Connect one call later, so that a subscriber that comes at once gets what the device had before.
    client.call("look").then(() => this.#attach(wish), () => {});
    return this;
  }

  #networkChanged = () => this.#attach(this.#wish, "network");

  /**
   * Tells the hub what this replica or a subscriber wants.
   *
   * @param {import("./session.js").Wish} wish
   * @param {"network" | "leader"} [cause] a new leader hears of it first, so that a subscriber gets a record before its append returns
   */
  #attach(wish, cause) {
    const client = this.#client;
    const attach = async () => {
      const args = [this.#target, { ...wish, view: wish.view && { ...wish.view } }, cause];
      return client.listeners.has(wish.id) && client.connection.call("attach", args);
    };
    (cause === "leader" ? attach() : client.queue.change(attach)).catch((/** @type {ProglogError} */ error) => {
      if (error.kind === "Closed") return client.listeners.get(wish.id)?.hear({ removed: error });
      // The leader does not answer, or cannot open the files.
      if (!this.#ended) this.#show({ ...this.#status, state: "offline", error });
      if (!this.#ended) /** @type {any} */ (setTimeout(() => this.#attach(wish), 1000)).unref?.();
    });
  }

  /** @param {any} news */
  async #hear({ status, removed, call, name, args, sources }) {
    // A connected replica is offline only because of an error. Without one, the hub has not heard of the wish yet.
    if (status?.state === "offline" && !status.error && this.#wish.isOnline) status.state = "catching-up";
    if (status) return this.#show({ ...status, error: status.error && receiveError(status.error) });
    // Let the subscribers hear of it first.
    if (removed) return this.#client.call("look").finally(() => this.#end(receiveError(removed))).catch(() => {});
    const [{ token, rebase, resend }, codec] = [this.#options, this.#codec];
    let reply;
    try {
      const entries = name === "token" ? [] : codec.entries(args[0]);
      if (name === "token") {
        const result = await (typeof token === "function" ? token() : token);
        if (result !== undefined && typeof result !== "string") throw new Error("it must return a string");
        reply = { result };
      } else if (name === "resend") {
        reply = { result: asList(typeof resend === "function" ? await resend(entries) : entries).map(({ id }) => id) };
      } else if (args[2] && Number(rebase?.length) < 3) {
        // It would take the records that are gone for no conflict.
        reply = { result: {} };
      } else {
        const unused = new Map(entries.map((entry) => [entry.id, entry]));
        const missed = args[2] && { summary: summaryOf(args[2].summary) };
        const drafts = asList(await rebase?.(entries, codec.entries(args[1], sources), missed)).map((record) => {
          const { id = this.#client.newId(), timestampMs } = unused.get(record?.id) ?? {};
          unused.delete(id);
          return { ...codec.draft(record, id), timestampMs };
        });
        encode(drafts);
        reply = { result: { drafts } };
      }
    } catch (error) {
      reply = { error: `${/** @type {Error | undefined} */ (error)?.message ?? error}` };
    }
    await this.#client.connection.call("reply", [this.#target, call, reply]).catch(() => {});
  }

  /**
   * @param {unknown} watch
   * @param {ProglogError} [error] none if the watch renders again, or has ended
   */
  #showWatchError(watch, error) {
    if (error) this.#watchErrors.set(watch, error);
    else if (!this.#watchErrors.delete(watch)) return;
    if (!this.#ended) this.#show({ ...this.#status, error: this.#syncError });
  }

  /** @param {Status} reported */
  #show(reported) {
    const { state, pending, error } = this.#status;
    const [watchError] = this.#watchErrors.values();
    const status = { ...reported, error: watchError ?? reported.error };
    this.#syncError = reported.error;
    if (status.state === state && status.pending === pending && status.error?.message === error?.message) return;
    this.#status = status;
    for (const listener of [...this.#statusListeners]) attempt(() => listener(status));
  }

  /** @param {{ frames: import("../../frame.js").Bytes[], sources?: string[], reset?: any }} changes */
  #contents({ frames, sources, reset }) {
    /** @type {Entry<T>[]} */
    const confirmed = [];
    for (const piece of frames) this.#codec.entries(piece, sources, confirmed);
    return { confirmed, summary: summaryOf(reset?.summary) };
  }

  /**
   * @param {string} name
   * @param {any[]} args
   */
  async #call(name, ...args) {
    this.#check();
    return this.#client.call(name, name === "look" ? undefined : this.#target, ...args);
  }

  /** Throws if the replica is closed, or an argument is no function. @param {unknown[]} functions */
  #check(...functions) {
    if (this.#ended) throw this.#ended;
    if (functions.some((given) => typeof given !== "function")) throw invalid("an argument must be a function");
  }

  /**
   * @param {ProglogError} reason
   * @param {boolean} [isWanted]
   */
  #end(reason, isWanted = false) {
    if (this.#ended) return;
    const client = this.#client;
    this.#ended = reason;
    for (const type of ["online", "offline"]) globalThis.removeEventListener?.(type, this.#networkChanged);
    this.#stops.forEach((stop) => stop());
    client.listeners.delete(this.#wish.id);
    this.#closed = client.call("detach", this.#target, this.#wish.id).catch(() => {}).then(() => client.release());
    this.#status = { state: "offline", pending: isWanted ? this.#status.pending : 0, error: isWanted ? undefined : reason };
    for (const listener of [...this.#statusListeners]) attempt(() => listener(this.#status));
  }
}

/**
 * Removes one replica of a user from this device, or all.
 *
 * @param {string | URL | null} url null for all
 * @param {Options} options
 * @param {(options: Options) => Promise<Home>} homeOf
 */
export async function remove(url, options, homeOf) {
  checkReplicaOptions(options);
  const prefix = url === null ? "" : (await targetOf(url)).name;
  const client = await Client.take(await homeOf(options));
  await client.call("remove", prefix).finally(() => client.release());
}

/** Returns a name for files, which does not show the text. @param {string} text */
export async function nameOf(text) {
  return (await digest(text)).slice(0, 32);
}

/** @param {string | URL} given */
async function targetOf(given) {
  let url = "";
  try {
    const { origin, pathname, username } = new URL(given, globalThis.location?.href);
    // Each stream has one spelling.
    if (!username) url = origin + decodeURIComponent(pathname).split("/").map(encodeURIComponent).join("/");
  } catch {
    // It is refused below.
  }
  if (!/^https?:.*\/v1\/stream\/./.test(url)) throw invalid("the URL is not that of a stream; give one like https://logs.example/v1/stream/NAME");
  return { url, name: await nameOf(url) };
}

/** @param {Options} options */
function checkReplicaOptions(options) {
  checkOptions(options, "a replica", OPTIONS);
  const types = { token: "string function", user: "string", type: "string", create: "boolean object", online: "boolean", rebase: "function", resend: "boolean function" };
  for (const [name, allowed] of Object.entries(types)) {
    const given = /** @type {any} */ (options)[name];
    if (given !== undefined && !allowed.includes(typeof given)) throw invalid(`${name} must be of the type ${allowed.replace(" ", " or ")}`);
  }
}

/**
 * Returns the headers that create a stream.
 *
 * @param {string} type
 * @param {any} create
 */
function headersOf(type, create) {
  /** @type {Record<string, string>} */
  const headers = { "content-type": type };
  if (create !== true) checkOptions(create, "create", ["compact", ...Object.keys(LIMITS)]);
  if (![undefined, false, true, "key"].includes(create.compact)) throw invalid("compact must be true or false");
  if (create.compact) headers["stream-compact"] = "key";
  for (const [option, header] of Object.entries(LIMITS)) {
    if (create[option] === undefined) continue;
    checkNumber(create[option], option);
    headers[header] = `${create[option]}`;
  }
  return headers;
}

/** @param {{ offset: number, bytes: Summary["bytes"] } | undefined} sent @returns {Summary | undefined} */
function summaryOf(sent) {
  return sent && { offset: BigInt(sent.offset), bytes: sent.bytes };
}

/** @param {unknown} records @returns {any[]} */
function asList(records) {
  if (!Array.isArray(records)) throw invalid("the records must be in an array");
  return records;
}

/**
 * Runs a task that fails only because of an argument.
 *
 * @template R
 * @param {() => R} task
 */
function asArgument(task) {
  try {
    return task();
  } catch (error) {
    throw invalid(/** @type {Error} */ (error).message);
  }
}

/** Runs a function of the application. Its error is logged, and stops nothing. @param {() => unknown} task */
function attempt(task) {
  try {
    task();
  } catch (error) {
    console.error(error);
  }
}

/** @returns {never} */
function noSummary() {
  throw invalid("give `watch` the option `fromSummary`");
}
