// The methods of an open device: all replicas of a user, open or closed. They are the same in browsers and in Node.js.

import { checkOptions, invalid } from "../check.js";
import { ProglogError, receiveError } from "../error.js";
import { NETWORK, SHOWN, listen } from "../visibility.js";
import { within } from "../waiting.js";
import { Background } from "./background.js";
import { removals } from "./base.js";
import { tokenOf } from "./callbacks.js";
import { Client } from "./client.js";
import { Codec, summaryOf } from "./entries.js";
import { imagesIn } from "./image.js";
import { HOME_OPTIONS, checkReplicaOptions, targetOf } from "./options.js";
import { Status } from "./status.js";

/**
 * @typedef {Pick<import("./options.js").Options, "user" | "directory" | "memory" | "persist" | "wasmUrl" | "workerUrl" | "worker">
 *   & { token?: string | ((url: string) => string | undefined | Promise<string | undefined>) | undefined,
 *   keep?: string | URL | (string | URL)[] | undefined }} DeviceOptions
 *   `token` is used by every replica without its own token. If it is a function, it gets the stream's URL, or one of `keep`.
 *   `keep` downloads all streams whose URLs begin with it, and keeps them current
 */

/**
 * @typedef {object} DeviceStatus
 * @property {number} pending how many records of all replicas the server has not confirmed
 * @property {number} refused how many records all replicas have set aside
 * @property {ProglogError | undefined} error why some of the pending records cannot be sent or counted, or kept streams not downloaded
 * @property {number} [kept] with `keep`: how many streams the server has below it, as far as known
 * @property {number} [behind] with `keep`: how many replicas below it lack changes, or are not here yet
 * @property {number} [removed] with `keep`: how many replicas below it have lost their streams
 * @property {boolean} [isUpToDate] with `keep`: the server is connected, and no replica is behind
 * @property {true} [isInMemory]
 */

/**
 * @typedef {object} DeviceReplica
 * @property {string | undefined} url undefined for a replica last opened by version 0.2.0
 * @property {number} pending
 * @property {number} refused
 * @property {boolean} isOpen whether a tab has it open
 * @property {boolean} isConnected false if it was left disconnected; nothing is sent until the application connects it
 * @property {ProglogError | undefined} error why its records cannot be sent, or its stream not downloaded
 * @property {boolean} [isBehind] only if it is kept
 * @property {"deleted" | "expired" | "unknown" | undefined} [removal] only if it is kept: why the server no longer gives its stream
 */

/**
 * The contents of a kept replica.
 *
 * @template [T=any]
 * @typedef {object} DeviceDocument
 * @property {string} url
 * @property {string} type the stream's content type, by which the values were decoded
 * @property {import("./entries.js").Summary | undefined} summary
 * @property {import("./entries.js").Entry<T>[]} entries the confirmed records after the summary, and then the pending ones
 * @property {DeviceReplica["removal"]} removal
 * @property {ProglogError | undefined} error why a record was skipped, or the document could not be read
 */

// An imported type is not exported, so the published types do not pull in the worker's.
/** @import { Listed } from "./overview.js" */

/** How long to wait for a stream's token if its prefix's token would do as well. */
const OWN_TOKEN_MS_MAX = 5000;

/** All of a user's replicas. While a device is open, even closed replicas send their pending records. */
export class DeviceBase {
  /** @type {Client} */
  #client = /** @type {any} */ (undefined);
  /** @type {Background} */
  #background = /** @type {any} */ (undefined);
  #wish = { id: "", callbacks: /** @type {string[]} */ ([]), keep: /** @type {import("./hub.js").Target[]} */ ([]) };
  #status = new Status(/** @type {DeviceStatus} */ ({ pending: 0, refused: 0, error: undefined }));
  /** The replicas, by name. @type {Map<string, Listed>} */
  #replicas = new Map();
  #sums = { pending: 0, refused: 0, kept: 0, behind: 0, removed: 0 };
  /** The hub's errors that belong in the status, by name. @type {Map<string, ProglogError>} */
  #errors = new Map();
  /** One for each kept prefix. @type {import("./keeper.js").Feed[]} */
  #feeds = [];
  #wasAttached = false;
  #stop = new AbortController();
  #stopListening = () => {};
  /** Resolves when the present leader has listed the replicas. @type {Promise<void>} */
  #listed = Promise.resolve();
  /** The error from listing the replicas, if that failed. @type {ProglogError | undefined} */
  #error;
  /** @type {ProglogError | undefined} */
  #ended;
  /** @type {Promise<void> | undefined} */
  #closed;

  /**
   * Use `Device.open`.
   *
   * @param {DeviceOptions} options
   * @param {(options: any) => Promise<import("./options.js").Home>} homeOf
   * @param {(opened: Promise<any>) => void} resolve gets this device, once it is open
   */
  constructor(options, homeOf, resolve) {
    checkOptions(options, "a device", ["token", "keep", ...HOME_OPTIONS]);
    const { keep, ...shared } = options;
    checkReplicaOptions(shared);
    resolve(this.#open(options, homeOf));
  }

  /** Vue wraps an object without a tag in a Proxy, through which private fields cannot be read. */
  get [Symbol.toStringTag]() {
    return "Device";
  }

  /** The current status. The object keeps its identity until the status changes. */
  get status() {
    return this.#status.value;
  }

  /**
   * Calls `listener` whenever the status changes. Returns an unsubscribe function.
   *
   * @param {(status: DeviceStatus) => void} listener
   * @returns {() => void}
   */
  onStatus(listener) {
    if (this.#ended) throw this.#ended;
    if (typeof listener !== "function") throw invalid("an argument must be a function");
    return this.#status.listen(listener);
  }

  /**
   * Returns all replicas of the user on this device.
   *
   * @returns {Promise<DeviceReplica[]>}
   */
  async replicas() {
    await this.#current();
    if (this.#error) throw this.#error;
    return Array.from(this.#replicas, ([name, listed]) => {
      const { url, pending = 0, refused = 0, isOpen, isHeld, isBehind = false, removal } = listed;
      const error = this.#background.errorOf(name) ?? (listed.error && receiveError(listed.error));
      return { url, pending, refused, isOpen, isConnected: Boolean(url) && !isHeld, error, ...(this.#keeps(listed) && { isBehind, removal }) };
    });
  }

  /**
   * Reads the kept replicas that are on this device, in no order. Needs no network.
   *
   * `documents` can be iterated once. After that, give `cursor` as `since` to get only those that have changed. With
   * `reset`, it has all of them: forget any others.
   *
   * @template [T=any]
   * @param {{ since?: string | undefined }} [options]
   * @returns {Promise<{ documents: AsyncIterable<DeviceDocument<T>>, cursor: string, reset: boolean }>}
   */
  async documents(options = {}) {
    checkOptions(options, "documents", ["since"]);
    const [{ since }, prefixes] = [options, this.#wish.keep.map(({ url }) => url)];
    if (since !== undefined && typeof since !== "string") throw invalid("`since` must be the `cursor` of an earlier call");
    await this.#current();
    if (prefixes.length === 0) throw invalid("the device keeps no documents; open it with the option `keep`");
    const { pages, cursor, reset } = await this.#call("list documents", prefixes, since);
    return { documents: this.#read(pages), cursor, reset };
  }

  /**
   * Asks `token` again for each kept prefix. Call it when the user's rights have changed. `settled` then waits for the result.
   *
   * @returns {Promise<void>}
   */
  async refresh() {
    await this.#current();
    await this.#call("refresh");
  }

  /**
   * Resolves when every replica has been checked, none has a pending record, and the kept ones are up to date.
   *
   * @returns {Promise<void>}
   * @throws {ProglogError} "Closed" if it is closed first
   */
  async settled() {
    const isSettled = (/** @type {DeviceStatus} */ { pending, error, isUpToDate = true }) => pending === 0 && !error && isUpToDate;
    for (await this.#current(); !isSettled(this.status); await this.#current()) await this.#status.changed();
  }

  /**
   * Stops sending the records of closed replicas, and downloading. Open replicas stay open.
   *
   * @returns {Promise<void>}
   */
  close() {
    this.#end(new ProglogError("Closed", "the device is closed; open it again"));
    return /** @type {Promise<void>} */ (this.#closed);
  }

  /**
   * @param {DeviceOptions} options
   * @param {(options: any) => Promise<import("./options.js").Home>} homeOf
   */
  async #open(options, homeOf) {
    const { token, keep: urls = [] } = options;
    const tokenFor = (/** @type {string} */ url) => tokenOf(typeof token === "function" ? () => token(url) : token);
    const [keep] = await Promise.all([Promise.all([urls].flat().map((url) => targetOf(url, true))), removals]);
    const client = (this.#client = await Client.take(await homeOf(options)));
    this.#background = new Background(client, (url) => this.#tokenToCheck(url, tokenFor), () => this.#update());
    this.#wish = { id: client.newId(), callbacks: token ? ["token"] : [], keep };
    const hear = (/** @type {any} */ { replicas, feeds, isAll, removed, error, call, target }) => {
      if (call) return client.reply(target, call, () => (this.#isGone(target.name) ? this.#tokenToCheck(target.url, tokenFor) : tokenFor(target.url)));
      const listed = new Map(replicas);
      for (const name of isAll ? this.#replicas.keys() : []) if (!listed.has(name)) listed.set(name, undefined);
      for (const [name, one] of listed) this.#note(name, one);
      const wasFailing = this.#feeds.some(({ error }) => error);
      this.#feeds = feeds ?? [];
      if (wasFailing && !this.#feeds.some(({ error }) => error)) this.#background.retry();
      this.#update();
      if (error) this.#end(receiveError(error), receiveError(error));
      else if (removed) this.close();
    };
    const fail = (/** @type {ProglogError} */ error) => ((this.#error = error), this.#update());
    client.listeners.set(this.#wish.id, { hear, fail, rejoin: () => this.#attach(), end: (reason) => this.#end(reason, reason) });
    this.#stopListening = listen([...NETWORK, ...SHOWN], () => this.#background.retry());
    await this.#attach();
    if (this.#ended) await this.#closed;
    if (this.#ended) throw this.#ended;
    return this;
  }

  /** Returns whether the change feed lacks a replica's stream, and the replica connects only to confirm that. @param {string} name */
  #isGone(name) {
    const { removal, isUnnamed, isOpen, pending } = this.#replicas.get(name) ?? {};
    return Boolean(removal || isUnnamed) && !isOpen && !pending;
  }

  /**
   * Returns a token for checking whether a stream exists. Falls back to the token of its kept prefix, because an
   * application may give none for a deleted stream.
   *
   * @param {string} url
   * @param {(url: string) => Promise<string | undefined>} tokenFor
   */
  async #tokenToCheck(url, tokenFor) {
    const prefix = this.#wish.keep.find((kept) => url.startsWith(kept.url));
    if (!prefix) return tokenFor(url);
    const { signal } = this.#stop;
    const own = await within({ signals: [signal], ms: OWN_TOKEN_MS_MAX }, () => tokenFor(url)).catch(() => undefined);
    signal.throwIfAborted();
    return own || tokenFor(prefix.url);
  }

  #attach() {
    const attached = this.#client.connection.call("open device", [undefined, this.#wish, this.#wasAttached]).then(() => {
      this.#wasAttached = true;
    });
    const note = (/** @type {any} */ error) => {
      if (this.#listed !== listed) return;
      this.#error = error;
      this.#update();
      if (error) /** @type {any} */ (setTimeout(() => this.#listed === listed && !this.#ended && this.#attach(), 1000)).unref?.();
    };
    /** @type {Promise<void>} */
    const listed = (this.#listed = attached.then(note, note));
    return listed;
  }

  /** @param {string} call @param {unknown[]} args */
  async #call(call, ...args) {
    if (this.#ended) throw this.#ended;
    // A hub that closes does not answer.
    return within({ signals: [this.#stop.signal] }, () => this.#client.connection.call(call, [undefined, ...args]));
  }

  /** Reads each page while the one before it is decoded. @param {string[][]} pages the names of replicas */
  async *#read(pages) {
    const read = (/** @type {number} */ n) => pages[n] && this.#call("read documents", pages[n]);
    for (let n = 0, next = read(0); next; ) {
      const [bytes, removed] = [await next, pages[n]?.map((name) => this.#replicas.get(name)).filter((listed) => listed?.removal)];
      (next = read(++n))?.catch(() => {});
      for (const { url, state, frames, pending } of imagesIn(bytes)) {
        if (this.#ended) throw this.#ended;
        const type = state.type ?? "application/json";
        const summary = summaryOf(state.summary);
        const codec = new Codec(type);
        const confirmed = codec.entries(frames, state.sources ?? []).filter(({ offset = 0n }) => !summary || offset >= summary.offset);
        const removal = removed?.find((listed) => listed?.url === url)?.removal;
        yield { url, type, summary, entries: codec.entries(pending, undefined, confirmed), removal, error: state.error ? receiveError(state.error) : codec.error };
      }
    }
  }

  /** Waits until the status reflects all earlier appends of this page. */
  async #current() {
    if (!this.#ended) await Promise.all([this.#client.idle(), this.#listed]);
    if (this.#ended) throw this.#ended;
  }

  /** @param {Listed | undefined} listed */
  #keeps(listed) {
    return this.#wish.keep.some(({ url }) => listed?.url?.startsWith(url));
  }

  /** @param {string} name @param {Listed | undefined} listed */
  #note(name, listed) {
    this.#add(this.#replicas.get(name), -1);
    this.#add(listed, 1);
    if (listed) this.#replicas.set(name, listed);
    else this.#replicas.delete(name);
    if (listed?.error && (listed.pending || (!listed.isOpen && !listed.removal))) this.#errors.set(name, receiveError(listed.error));
    else this.#errors.delete(name);
    this.#background.note(name, listed, this.#keeps(listed));
  }

  /** @param {Listed | undefined} listed @param {1 | -1} sign */
  #add(listed, sign) {
    if (!listed) return;
    const { pending = 0, refused = 0, isBehind, isUnnamed, removal } = listed;
    const sums = this.#sums;
    sums.pending += sign * pending;
    sums.refused += sign * refused;
    if (!this.#keeps(listed)) return;
    if (removal || !isUnnamed) sums[removal ? "removed" : "kept"] += sign;
    if (isBehind) sums.behind += sign;
  }

  /** Starts the drains that are due, and updates the status. */
  #update() {
    if (this.#ended) return;
    if (!this.#error) this.#background.start();
    const [{ pending, refused, ...kept }, feeds, [ofHub]] = [this.#sums, this.#feeds, this.#errors.values()];
    const ofFeed = feeds.find(({ error }) => error)?.error;
    const error = this.#error ?? this.#background.error ?? ofHub ?? (ofFeed && receiveError(ofFeed));
    const isUpToDate = kept.behind === 0 && feeds.length > 0 && feeds.every(({ isUpToDate }) => isUpToDate);
    this.#status.set({ pending, refused, error, ...(this.#wish.keep.length > 0 && { ...kept, isUpToDate }), ...this.#client.flags });
  }

  /**
   * @param {ProglogError} reason
   * @param {ProglogError} [error] the final value of `status.error`
   */
  #end(reason, error) {
    if (this.#ended) return;
    const client = this.#client;
    this.#ended = reason;
    this.#stop.abort(reason);
    this.#stopListening();
    client.listeners.delete(this.#wish.id);
    const drained = this.#background.end();
    const detached = client.connection.call("close device", [undefined, this.#wish.id]).catch(() => {});
    this.#closed = Promise.all([detached, drained]).then(() => client.release());
    this.#status.set({ ...this.status, error }, true);
  }
}
