// The methods of an open replica. They are the same in browsers and in Node.js.

import { isBytes, toBytes } from "../../frame.js";
import { asArgument, checkOptions, invalid } from "../check.js";
import { ProglogError, receiveError } from "../error.js";
import { NETWORK, listen } from "../visibility.js";
import { callBack } from "./callbacks.js";
import { Client } from "./client.js";
import { Drain } from "./drain.js";
import { Codec, asList, summaryOf } from "./entries.js";
import { rescuePending } from "./former.js";
import { NEW_TOKEN, checkReplicaOptions, creationOf, formerTargetOf, storedTargetOf, targetOf } from "./options.js";
import { NO_BYTES, encode } from "./records.js";
import { Status as Observed, attempt } from "./status.js";
import { Watch } from "./watch.js";

/** @template [T=any] @typedef {import("./entries.js").Entry<T>} Entry */
/** @template [T=any] @typedef {import("./entries.js").NewEntry<T>} NewEntry */
/** @template [T=any] @typedef {import("./options.js").Options<T>} Options */
/** @typedef {import("./options.js").Home} Home */
/** @typedef {import("./entries.js").Summary} Summary */

/**
 * @typedef {object} Status
 * @property {"offline" | "catching-up" | "live"} state
 * @property {number} pending how many records the server has not confirmed
 * @property {ProglogError | undefined} error why a `watch` has stopped or syncing fails, or else why a record was set aside or skipped
 * @property {true} [isStuck] with "catching-up": the replica was live, but sending fails or receiving is slow
 * @property {true} [isInMemory] the browser stores no files, so the records last only as long as this page
 */

/**
 * The argument of a `subscribe` listener.
 *
 * @template [T=any]
 * @typedef {object} Change
 * @property {boolean} reset true on the first call and after a removal. `confirmed` then has all records after the
 *   summary
 * @property {Summary | undefined} summary only with `reset`
 * @property {[bigint, bigint][]} redacted only with `reset`: the first and last offsets of the stream's redacted records
 * @property {Entry<T>[]} confirmed the new records, in the server's order
 * @property {Entry<T>[]} added the records that became pending
 * @property {Entry<T>[]} pending all pending records, in order
 */

/**
 * Settles when this page's `remove` calls finish. `open` waits for it, so that they cannot close what it opens.
 *
 * @type {unknown}
 */
export let removals;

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
  /** Keeps the order of the page's calls to this replica. @type {import("../queue.js").Queue} */
  #queue = /** @type {any} */ (undefined);
  #status = new Observed(/** @type {Status} */ ({ state: "offline", pending: 0, error: undefined }));
  /** The last status that the hub reported. Still updated after the replica is closed. @type {Status} */
  #reported = this.#status.value;
  /** @type {Set<Watch<any>>} */
  #watches = new Set();
  /** The encoded appends that have no answer yet. @type {Set<import("../../frame.js").Bytes>} */
  #unsaved = new Set();
  /** @type {Set<{ stop: () => void, clear: () => void }>} */
  #subscribers = new Set();
  /** The offset after the last confirmed record delivered to subscribers. */
  #seen = 0;
  #isDownloaded = false;
  #stopListening = () => {};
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
    const { type = "application/json", create, revive, online = true } = (this.#options = options);
    this.#codec = new Codec(type);
    const callbacks = /** @type {const} */ (["token", "rebase", "resend"]).filter((name) => options[name]);
    this.#wish = { id: "", isOnline: false, isHeld: !online, isReading: true, isShared: false, type, callbacks, create: create ? creationOf(type, create) : undefined, revive };
    resolve(this.#open(url, homeOf, online));
  }

  /** Vue wraps an object without a tag in a Proxy, through which private fields cannot be read. */
  get [Symbol.toStringTag]() {
    return "Replica";
  }

  /** The current status. The object keeps its identity until the status changes. */
  get status() {
    return this.#status.value;
  }

  /**
   * Whether this device has ever had the whole stream. If not, an empty replica may only be not here yet. `status` changes
   * with it.
   */
  get isDownloaded() {
    return this.#isDownloaded;
  }

  /**
   * Appends a record. Returns its id once it is durable on this device, with or without a network. `watch` shows it at once.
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
   * Appends records atomically, both on this device and on the server, and returns their ids.
   *
   * @param {NewEntry<T>[]} records
   * @returns {Promise<string[]>}
   */
  async appendBatch(records) {
    this.#check();
    const drafts = asArgument(() => Array.from(asList(records), (record) => this.#codec.draft(record, this.#client.newId())));
    const ids = drafts.map(({ id }) => id);
    const seen = this.#options.rebase && (this.#subscribers.size > 0 ? this.#seen : Number.MAX_SAFE_INTEGER);
    const append = { target: this.#target, entries: asArgument(() => encode(drafts)), id: ids.at(-1), seen, wish: this.#wish };
    if (ids.length === 0) return ids;
    this.#wish.isReading = false;
    const saved = this.#queue.append(/** @type {any} */ (append));
    this.#unsaved.add(append.entries);
    for (const watch of [...this.#watches]) watch.add(this.#codec.entries(append.entries.slice()));
    try {
      await saved;
    } finally {
      this.#unsaved.delete(append.entries);
      for (const watch of this.#watches) watch.drop(ids);
    }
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
   * Calls `listener` asynchronously with all records, and then with each change. Returns an unsubscribe function.
   *
   * @param {(change: Change<T>) => void} listener
   * @returns {() => void}
   */
  subscribe(listener) {
    this.#check(listener);
    return this.#subscribe((change) => listener({ ...change, added: [...change.added], pending: [...change.pending] }));
  }

  /**
   * @param {(change: Change<T>, appended: number | undefined) => void} listener on a reset, `appended` is the number in
   *   the id of this page's last stored record
   */
  #subscribe(listener) {
    const [client, codec] = [this.#client, this.#codec];
    const wish = { id: client.newId(), view: { next: 0, sent: 0 } };
    /**
     * Pending entries and their sequences. `pending` starts with `doubted` entries that the server may have lost. Those
     * have no item in `sequences`, and stay until the next reset.
     */
    let [pending, sequences, doubted] = /** @type {[Entry[], number[], number]} */ ([[], [], 0]);
    /** @param {any} [changes] if omitted, the subscriber is reset to no records */
    const deliver = (changes) => {
      const { view, floor, reset, added: frames } = changes ?? { view: wish.view, added: NO_BYTES, reset: { doubted: NO_BYTES, redacted: [] } };
      if (reset) {
        pending = codec.entries(reset.doubted);
        sequences = [];
        doubted = pending.length;
        codec.error = undefined;
      }
      let left = 0;
      while (Number(sequences[left]) < floor) left++;
      sequences.splice(0, left);
      const added = codec.entries(frames, undefined, [], sequences);
      if (left + added.length > 0) pending = (left > 0 ? pending.slice(0, doubted).concat(pending.slice(doubted + left)) : pending).concat(added);
      const { summary, confirmed } = this.#contents(changes ?? { frames: [] });
      const redacted = reset ? reset.redacted.map((/** @type {number[]} */ gap) => gap.slice(0, 2).map(BigInt)) : [];
      [wish.view, this.#seen] = [view, view.next];
      if (reset || left + added.length + confirmed.length > 0) {
        attempt(() => listener({ reset: Boolean(reset), summary, redacted, confirmed, added: reset ? pending : added, pending }, reset ? changes?.appended : undefined));
      }
      this.#show();
    };
    const stop = () => {
      if (!this.#subscribers.delete(subscriber)) return;
      client.listeners.delete(wish.id);
      this.#ask("detach", wish.id).catch(() => {});
    };
    const subscriber = { stop, clear: deliver };
    const hear = (/** @type {any} */ { changes, removed }) => (removed ? this.#endRemoved(removed) : deliver(changes));
    client.listeners.set(wish.id, { hear, rejoin: () => this.#attach(wish, "leader"), end: stop });
    this.#subscribers.add(subscriber);
    this.#attach(wish);
    return stop;
  }

  /**
   * Reduces the confirmed records in the server's order, followed by this device's pending records, and renders the result. Renders soon
   * after the call and after each change. An append through this object is rendered at once, and rolled back if it cannot be stored. If the
   * stream's summary cannot be read, rendering pauses and `status.error` says why. Returns a function that stops watching.
   *
   * @template S
   * @param {(state: S, entry: Entry<T>) => S} reduce must not change the state that it gets, unless `copy` is given. An entry
   *   for which it throws is skipped
   * @param {S} initial
   * @param {(state: S) => void} render
   * @param {{ fromSummary?: (bytes: import("../../frame.js").Bytes) => S, copy?: (state: S) => S }} [options] `copy`
   *   clones a state so that `reduce` may mutate it, which is faster for large states
   * @returns {() => void}
   */
  watch(reduce, initial, render, options = {}) {
    checkOptions(options, "watch", ["fromSummary", "copy"]);
    for (const given of [reduce, render, options.copy ?? reduce]) this.#check(given);
    const watch = new Watch(reduce, initial, render, options);
    for (const entries of this.#unsaved) watch.add(this.#codec.entries(entries.slice()));
    this.#watches.add(watch);
    const stop = this.#subscribe((change, appended) => watch.hear(change, (id) => Number(id.split(".")[1]) <= Number(appended)));
    return () => {
      stop();
      watch.stop();
      this.#watches.delete(watch);
      this.#show();
    };
  }

  /**
   * Calls `listener` whenever the status changes. Returns an unsubscribe function.
   *
   * @param {(status: Status) => void} listener
   * @returns {() => void}
   */
  onStatus(listener) {
    this.#check(listener);
    return this.#status.listen(listener);
  }

  /**
   * Resolves when the replica is live and nothing is pending.
   *
   * @returns {Promise<void>}
   * @throws {ProglogError} "Closed" if it is closed first
   */
  async settled() {
    await this.#call("look");
    for (this.#check(); this.status.state !== "live" || this.status.pending > 0; this.#check()) await this.#status.changed();
  }

  /**
   * Uploads a summary of all confirmed records, built by `make`. New devices start from the summary, and the server may
   * remove the records unless `history` is "keep". Returns false if another summary or a removal came first.
   *
   * @param {(contents: { summary: Summary | undefined, confirmed: Entry<T>[] }) => Uint8Array | string | Promise<Uint8Array | string>} make
   * @param {{ history?: "keep" | undefined }} [options]
   * @returns {Promise<boolean>}
   * @throws {ProglogError} "Unavailable" without a network, "Refused" if the token lacks permission, "Corrupt" if a record cannot be read
   */
  async summarize(make, options = {}) {
    this.#check(make);
    checkOptions(options, "summarize", ["history"]);
    const { history } = options;
    if (history !== undefined && history !== "keep") throw invalid('history must be "keep", or left out');
    const contents = await this.#call("contents");
    for (const frames of contents.frames) this.#codec.check(frames);
    const bytes = await make(this.#contents(contents));
    if (!isBytes(bytes) && typeof bytes !== "string") throw invalid("a summary must be a Uint8Array or a string");
    this.#check();
    const query = new URLSearchParams({ ...contents.query, ...(history && { history }) });
    return this.#client.connection.call("summarize", [this.#target, `${query}`, asArgument(() => toBytes(bytes))]);
  }

  /**
   * Returns the records that the server has permanently refused or lost. Entries that report damage have no `value`.
   *
   * @returns {Promise<(Entry<T> & { reason: ProglogError })[]>}
   */
  async refused() {
    /** @type {import("./loss.js").Aside[]} */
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

  /**
   * Internal: returns a token for this stream from whoever supplies the replica's, such as a device in any tab.
   *
   * @returns {Promise<string | undefined>}
   */
  [NEW_TOKEN]() {
    return this.#client.connection.call("token", [undefined, this.#target.name]);
  }

  /** Stops syncing, unless another tab has the replica open and connected. */
  disconnect() {
    this.#check();
    Object.assign(this.#wish, { isOnline: false, isHeld: true });
    this.#attach(this.#wish);
  }

  /** Resumes syncing. After a failed attempt, retries at once. */
  connect() {
    this.#check();
    Object.assign(this.#wish, { isOnline: true, isHeld: false });
    this.#attach(this.#wish);
  }

  /**
   * Closes the replica, after all earlier calls. If it is connected, its pending records are still sent.
   *
   * @returns {Promise<void>}
   */
  close() {
    this.#end(new ProglogError("Closed", "the replica is closed; open it again"), this.status.pending, true);
    return /** @type {Promise<void>} */ (this.#closed);
  }

  /**
   * @param {string | URL} url
   * @param {(options: Options) => Promise<Home>} homeOf
   * @param {boolean} isOnline
   */
  async #open(url, homeOf, isOnline) {
    // Where a server renders a page, both fail, and the home's error is the one that helps.
    const [home, target, former] = await Promise.all([homeOf(this.#options), targetOf(url), formerTargetOf(url), removals]);
    const client = (this.#client = await Client.take(home));
    const wish = this.#wish;
    [this.#target, this.#queue, wish.id] = [target, client.queueOf(target.name), client.newId()];
    let hasNewLeader = false;
    /** @type {import("./client.js").Listener} */
    const listener = {
      hear: (news) => this.#hear(news),
      rejoin: () => void (hasNewLeader = true),
      isShared: () => wish.isShared,
      fail: (error) => this.#fail(error),
      end: (reason) => this.#end(reason, this.status.pending),
    };
    client.listeners.set(wish.id, listener);
    try {
      // The hub may wait for `token`, so do not hold up the later calls of a replica that is open already.
      const { attached } = await this.#queue.change(async (call) => ({ attached: call("attach", this.#target, { ...wish }, "create") }));
      await attached;
      if (former) await this.#rescue(former, isOnline);
    } catch (error) {
      await this.close();
      throw error;
    }
    listener.rejoin = () => {
      // Stop reporting "live", because the new leader may take a while to resume syncing this replica.
      if (this.#reported.state === "live") this.#show({ ...this.#reported, state: "catching-up" });
      this.#attach(wish, "leader");
    };
    // Attach again if the leader changed meanwhile, because the old leader may have handled the first attach.
    if (hasNewLeader) listener.rejoin();
    this.#stopListening = listen(NETWORK, () => this.#attach(wish, "network"));
    if (!isOnline) return this;
    if (this.status.state === "offline") this.#show({ ...this.#reported, state: "catching-up" });
    wish.isOnline = true;
    // Delay connecting by one call, so that an immediate subscriber first sees the locally stored records.
    this.#ask("look").then(() => this.#attach(wish), () => {});
    return this;
  }

  /**
   * Takes care of the records that an earlier version has left pending under another URL. After a failure they stay
   * there, and the next opening tries again.
   *
   * @param {import("./hub.js").Target} former
   * @param {boolean} isOnline
   */
  async #rescue(former, isOnline) {
    const [client, wish, { token, rebase, resend }] = [this.#client, this.#wish, this.#options];
    const append = (/** @type {Uint8Array} */ entries, /** @type {string} */ id) => {
      wish.isReading = false;
      return this.#queue.append(/** @type {any} */ ({ target: this.#target, entries, id, seen: rebase && 0, wish }));
    };
    const drain = async () => {
      if (isOnline) await client.keep(new Drain(client, former, { create: wish.create, revive: wish.revive, resends: Boolean(resend), isRescue: true }, token));
    };
    await rescuePending(client, former, append, drain).catch((error) => {
      if (error.kind !== "Closed") console.warn(`proglog: the pending records of ${former.url} were not moved: ${error.message}`);
    });
  }

  /** @param {ProglogError} error */
  #fail(error) {
    this.#show({ pending: this.#reported.pending, state: "offline", error });
  }

  /**
   * Registers this replica or a subscriber with the hub, or updates its settings.
   *
   * @param {import("./session.js").Wish} wish
   * @param {"network" | "leader"} [cause] "leader" bypasses the queue, so that a subscriber is reattached in time to
   *   get a record before its `append` resolves
   */
  #attach(wish, cause) {
    const client = this.#client;
    const attach = async () => {
      if (!client.listeners.has(wish.id)) return;
      const sent = { ...wish, view: wish.view && { ...wish.view } };
      // A full storage may have evicted the image while the tab was suspended. Unless the replica is a download, a new
      // leader would take it for removed.
      if (cause === "leader" && wish.isShared) client.connection.call("attach", [this.#target, { ...sent, isDownload: true }, cause]).catch(() => {});
      await client.connection.call("attach", [this.#target, sent, cause]);
    };
    (cause === "leader" ? attach() : this.#queue.change(attach)).catch((/** @type {ProglogError} */ error) => {
      if (error.kind === "Closed") return client.listeners.get(wish.id)?.hear({ removed: error });
      // The leader does not answer or cannot open the files. Report the error, and retry.
      this.#fail(error);
      if (!this.#ended) /** @type {any} */ (setTimeout(() => this.#attach(wish), 1000)).unref?.();
    });
  }

  /** @param {any} news */
  #hear(news) {
    const [{ status, removed }, client] = [news, this.#client];
    // "offline" without an error only means that the hub has not yet received the request to connect.
    if (status?.state === "offline" && !status.error && this.#wish.isOnline) status.state = "catching-up";
    if (status) {
      this.#wish.isShared = Boolean(news.isShared);
      const wasDownloaded = this.#isDownloaded;
      // The hub does not know until it has loaded the replica.
      this.#isDownloaded = news.isDownloaded ?? wasDownloaded;
      const reported = { ...status, pending: status.pending ?? this.#reported.pending, error: status.error && receiveError(status.error) };
      return this.#show(reported, this.#isDownloaded !== wasDownloaded);
    }
    if (removed) return this.#endRemoved(removed);
    return client.reply(this.#target, news.call, () => callBack(news, this.#options, this.#codec, () => client.newId("r")));
  }

  /**
   * Empties all subscribers and closes the replica, whichever of them hears of its removal first. They attach to a new
   * leader one by one, so the others might hear of it only after the replica is closed.
   *
   * @param {import("../error.js").SentError} reason
   */
  #endRemoved(reason) {
    // Close after the earlier calls, so that `watch` still rolls back the appends that fail.
    this.#ask("look").finally(() => this.#end(receiveError(reason), 0)).catch(() => {});
    for (const subscriber of [...this.#subscribers]) {
      // An earlier listener may have stopped this one.
      if (!this.#subscribers.has(subscriber)) continue;
      subscriber.stop();
      subscriber.clear();
    }
  }

  /** Updates the status from the hub's report and this page's own errors. */
  #show(reported = this.#reported, isNew = false) {
    this.#reported = reported;
    const error = [...this.#watches, reported, this.#codec].find(({ error }) => error)?.error;
    if (!this.#ended) this.#status.set({ ...reported, error, ...this.#client.flags }, isNew);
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
    return this.#ask(name, ...args);
  }

  /**
   * Makes a call after all earlier ones.
   *
   * @param {string} name
   * @param {any[]} args
   */
  #ask(name, ...args) {
    return this.#queue.change((call) => call(name, name === "look" ? undefined : this.#target, ...args));
  }

  /** Throws if the replica is closed, or if an argument is not a function. @param {unknown[]} functions */
  #check(...functions) {
    if (this.#ended) throw this.#ended;
    if (functions.some((given) => typeof given !== "function")) throw invalid("an argument must be a function");
  }

  /**
   * @param {ProglogError} reason
   * @param {number} pending the final value of `status.pending`
   * @param {boolean} [isWanted]
   */
  #end(reason, pending, isWanted = false) {
    if (this.#ended) return;
    const client = this.#client;
    this.#ended = reason;
    this.#stopListening();
    this.#watches.forEach((watch) => watch.stop());
    this.#subscribers.forEach(({ stop }) => stop());
    const detach = async () => {
      const [{ id, isOnline, create, revive }, { token, resend }] = [this.#wish, this.#options];
      // `pending` now includes all earlier appends. Attach the drain before detaching, to keep the connection open.
      const isSending = isWanted && isOnline && this.#reported.pending > 0;
      if (isSending) await client.keep(new Drain(client, this.#target, { create, revive, resends: Boolean(resend) }, token));
      client.listeners.delete(id);
      await client.connection.call("detach", [this.#target, id]);
    };
    this.#closed = this.#queue.change(detach).catch(() => {}).then(() => client.release());
    this.#status.set({ state: "offline", pending, error: isWanted ? undefined : reason, ...client.flags }, true);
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
  const run = async () => {
    const targets = url === null ? [{ name: "" }] : await Promise.all([formerTargetOf(url), storedTargetOf(url)]);
    const client = await Client.take(await homeOf(options));
    try {
      await client.idle();
      for (const target of targets) if (target) await client.connection.call("remove", [target.name]);
    } finally {
      await client.release();
    }
  };
  const removal = run();
  removals = Promise.allSettled([removals, removal]).then(() => {});
  return removal;
}
