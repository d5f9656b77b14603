// The methods of an open device: all replicas of a user, open or closed. They are the same in browsers and in Node.js.

import { checkOptions, invalid } from "../check.js";
import { ProglogError, receiveError } from "../error.js";
import { retryMs } from "../sending.js";
import { isLate, varied, within } from "../waiting.js";
import { removals } from "./base.js";
import { tokenOf } from "./callbacks.js";
import { Client } from "./client.js";
import { Drain } from "./drain.js";
import { HOME_OPTIONS, checkReplicaOptions } from "./options.js";
import { Status } from "./status.js";

/**
 * @typedef {Pick<import("./options.js").Options, "user" | "directory" | "memory" | "persist" | "wasmUrl" | "workerUrl" | "worker">
 *   & { token?: string | ((url: string) => string | undefined | Promise<string | undefined>) | undefined }} DeviceOptions
 *   `token` is used by every replica without its own token. If it is a function, it gets the stream's URL
 */

/**
 * @typedef {object} DeviceStatus
 * @property {number} pending how many records of all replicas the server has not confirmed
 * @property {number} refused how many records all replicas have set aside
 * @property {ProglogError | undefined} error why some of the pending records cannot be sent or counted
 * @property {true} [isInMemory]
 */

/**
 * @typedef {object} DeviceReplica
 * @property {string | undefined} url undefined for a replica last opened by version 0.2.0
 * @property {number} pending
 * @property {number} refused
 * @property {boolean} isOpen whether a tab has it open
 * @property {boolean} isConnected false if it was left disconnected; nothing is sent until the application connects it
 * @property {ProglogError | undefined} error why its records cannot be sent
 */

/** How many closed replicas may send at once. A drain gives up its slot after `SLOW_MS`, so that it cannot block the others. */
const DRAINS_MAX = 4;
const SLOW_MS = 1000;

/** All of a user's replicas. While a device is open, even closed replicas send their pending records. */
export class DeviceBase {
  /** @type {Client} */
  #client = /** @type {any} */ (undefined);
  #wish = { id: "", callbacks: /** @type {string[]} */ ([]) };
  #status = new Status(/** @type {DeviceStatus} */ ({ pending: 0, refused: 0, error: undefined }));
  /** The replicas, by name. @type {Map<string, import("./overview.js").Listed>} */
  #replicas = new Map();
  /** @type {Map<string, Drain>} */
  #drains = new Map();
  #countedDrains = 0;
  /** The replicas whose last drain has failed. `timer` is set during the pause. @type {Map<string, { count: number, error: ProglogError, timer?: any }>} */
  #failures = new Map();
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
    checkOptions(options, "a device", ["token", ...HOME_OPTIONS]);
    checkReplicaOptions(options);
    resolve(this.#open(options, homeOf));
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
    return Array.from(this.#replicas, ([name, { url, pending = 0, refused = 0, isOpen, isHeld }]) => {
      return { url, pending, refused, isOpen, isConnected: Boolean(url) && !isHeld, error: this.#errorOf(name) };
    });
  }

  /**
   * Resolves when every replica has been checked and none has a pending record.
   *
   * @returns {Promise<void>}
   * @throws {ProglogError} "Closed" if it is closed first
   */
  async settled() {
    for (await this.#current(); this.status.pending > 0 || this.status.error; await this.#current()) await this.#status.changed();
  }

  /**
   * Stops sending the records of closed replicas. Open replicas stay open.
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
    const { token } = options;
    await removals;
    const client = (this.#client = await Client.take(await homeOf(options)));
    this.#wish = { id: client.newId(), callbacks: token ? ["token"] : [] };
    const hear = (/** @type {any} */ { replicas, isAll, removed, call, target }) => {
      if (call) return client.reply(target, call, () => tokenOf(typeof token === "function" ? () => token(target.url) : token));
      if (isAll) this.#replicas.clear();
      for (const [name, listed] of replicas) listed ? this.#replicas.set(name, listed) : this.#replicas.delete(name);
      this.#update();
      if (removed) this.close();
    };
    client.listeners.set(this.#wish.id, { hear, rejoin: () => this.#attach(), end: (reason) => this.#end(reason, reason) });
    globalThis.addEventListener?.("online", this.#retryNow);
    await this.#attach();
    if (this.#ended) throw this.#ended;
    return this;
  }

  #attach() {
    // A leader from an earlier package version ignores this call and returns undefined.
    const attached = this.#client.connection.call("open device", [undefined, this.#wish]).then((isListed) => {
      if (!isListed) throw new ProglogError("Unavailable", "a tab with an earlier version of proglog has the replicas; reload or close it");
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

  /** Waits until the status reflects all earlier appends of this page. */
  async #current() {
    if (!this.#ended) await Promise.all([this.#client.idle(), this.#listed]);
    if (this.#ended) throw this.#ended;
  }

  /** @param {string} name */
  #errorOf(name) {
    const { error } = this.#replicas.get(name) ?? {};
    return this.#failures.get(name)?.error ?? (error && receiveError(error));
  }

  /** Starts the drains that are due, and updates the status. */
  #update() {
    if (this.#ended) return;
    let [pending, refused, error] = [0, 0, this.#error];
    for (const [name, { timer }] of this.#failures) {
      const listed = this.#replicas.get(name);
      if ((!listed?.pending || listed.isOpen || listed.isHeld) && this.#failures.delete(name)) clearTimeout(timer);
    }
    for (const [name, listed] of this.#replicas) {
      pending += listed.pending ?? 0;
      refused += listed.refused ?? 0;
      if (listed.pending || !listed.isOpen) error ??= this.#errorOf(name);
    }
    // Drain the replicas without a recorded failure first.
    for (const name of this.#replicas.keys()) if (!this.#failures.has(name)) this.#drain(name);
    for (const [name, { timer }] of this.#failures) if (!timer) this.#drain(name);
    this.#status.set({ pending, refused, error, ...this.#client.flags });
  }

  /** Starts a replica's drain, if it needs one and a slot is free. @param {string} name */
  #drain(name) {
    const listed = this.#replicas.get(name);
    if (!listed?.pending || !listed.url || listed.isOpen || listed.isHeld || this.#error) return;
    if (this.#drains.has(name) || this.#countedDrains >= DRAINS_MAX) return;
    const drain = new Drain(this.#client, { name, url: listed.url }, listed);
    this.#drains.set(name, drain);
    drain.onError = (error) => {
      const { count = 0, timer } = this.#failures.get(name) ?? {};
      clearTimeout(timer);
      const failure = { count: count + 1, error, timer: /** @type {any} */ (undefined) };
      failure.timer = setTimeout(() => ((failure.timer = undefined), this.#update()), varied(retryMs(count)));
      this.#failures.set(name, failure);
      drain.end();
    };
    const ended = drain.ended.then(() => (this.#drains.delete(name), this.#update()));
    this.#countedDrains++;
    void isLate(within({ signals: [], ms: SLOW_MS }, () => ended)).then(() => (this.#countedDrains--, this.#update()));
  }

  #retryNow = () => {
    for (const failure of this.#failures.values()) failure.timer = clearTimeout(failure.timer);
    this.#update();
  };

  /**
   * @param {ProglogError} reason
   * @param {ProglogError} [error] the final value of `status.error`
   */
  #end(reason, error) {
    if (this.#ended) return;
    const client = this.#client;
    this.#ended = reason;
    globalThis.removeEventListener?.("online", this.#retryNow);
    for (const { timer } of this.#failures.values()) clearTimeout(timer);
    client.listeners.delete(this.#wish.id);
    const drained = Array.from(this.#drains.values(), (drain) => (drain.end(), drain.ended));
    const detached = client.connection.call("close device", [undefined, this.#wish.id]).catch(() => {});
    this.#closed = Promise.all([detached, ...drained]).then(() => client.release());
    this.#status.set({ ...this.status, error }, true);
  }
}
