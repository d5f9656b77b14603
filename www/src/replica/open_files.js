// Opens the files of a hub's logs when they are needed, and closes them again. Chromium charges a megabyte of quota for
// each open file, and opening takes time, so only a few logs are open at once.

import { sendError } from "../error.js";
import { REST_AFTER_MS } from "../visibility.js";

/** @typedef {import("./logs.js").Place} Place */

/**
 * The storage of a hub's logs: OPFS, memory, or a directory on disk.
 *
 * @typedef {object} Storage
 * @property {(name: string) => Promise<Place>} open creates the files if they are missing
 * @property {() => Promise<string[]>} names
 * @property {(name: string) => Promise<string | undefined>} stamp returns a text that changes when the log is written to, or
 *   undefined if there is no such log
 * @property {(name: string) => Promise<void>} remove
 * @property {() => Promise<{ all: number, free: number } | undefined>} [space] in bytes
 */

/**
 * A replica or the catalogue. Its files are only guaranteed to stay open during a synchronous task.
 *
 * @typedef {object} Owner
 * @property {string} name
 * @property {(storage: Storage) => Promise<Promise<Place>[]>} open begins to open its files
 * @property {(places: Place[]) => void} opened opens its logs
 * @property {() => void} closing closes its logs
 */

/** @typedef {{ task: () => any, resolve: (result: any) => void, reject: (error: unknown) => void }} Task */

/** Task priorities (ranks), most urgent first: appends, other calls from tabs, syncing, and background work. */
export const [APPEND, CALL, SYNC, IDLE] = [0, 1, 2, 3];
/** How many owners may be opening their files at once, indexed by the rank of the waiting task. */
const OPENING_MAX = [4, 3, 2, 1];
/**
 * Delay for idle work at startup. Tabs reattach all replicas to a new leader before they resend appends, and loading
 * those replicas would hold the appends up.
 */
const IDLE_AFTER_MS = 200;
const OPEN_MAX = 8;
/** An owner's files are closed after this idle time, except for the `KEPT` most recently used owners of a visible tab. */
const UNUSED_MS = 2000;
const KEPT = 3;

/** A hidden tab stores received records only in short turns, so that it is rarely suspended with open files. */
const TURN_MS = 150;
const TURNS_EVERY_MS = 2000;

export class OpenFiles {
  #storage;
  #openMax;
  /** Least recently used first. @type {Map<Owner, { places: Place[], usedMs: number }>} */
  #open = new Map();
  /** @type {Map<Owner, { rank: number, tasks: Task[] }>} */
  #waiting = new Map();
  /**
   * The opens in progress. Keyed by name, because a reopened replica is a new owner of the same files.
   *
   * @type {Map<string, Promise<void>>}
   */
  #opening = new Map();
  /** @type {any} */
  #timer;
  #isEnded = false;
  #isVisible = true;
  #turnMs = -Infinity;
  /** Set until `IDLE_AFTER_MS` have passed. @type {any} */
  #starting = setTimeout(() => ((this.#starting = undefined), this.#openNext()), IDLE_AFTER_MS);

  /**
   * @param {Storage} storage
   * @param {number} [openMax] how many owners may have open files
   */
  constructor(storage, openMax = OPEN_MAX) {
    this.#storage = storage;
    this.#openMax = openMax;
  }

  /**
   * Runs a task with the owner's files open. Runs it synchronously if they are already open.
   *
   * @template T
   * @param {Owner} owner
   * @param {number} rank
   * @param {() => T} task
   * @returns {Promise<T>}
   */
  async use(owner, rank, task) {
    const open = this.#open.get(owner);
    if (open) {
      this.#open.delete(owner);
      this.#open.set(owner, { ...open, usedMs: performance.now() });
      return task();
    }
    const waiting = this.#waiting.get(owner) ?? { rank, tasks: [] };
    waiting.rank = Math.min(waiting.rank, rank);
    this.#waiting.set(owner, waiting);
    // Defer `#openNext`, because it could evict files that the caller is still using.
    queueMicrotask(() => this.#openNext());
    return new Promise((resolve, reject) => waiting.tasks.push({ task, resolve, reject }));
  }

  /**
   * Closes an owner's files at once. Resolves after any open in progress has finished.
   *
   * @param {Owner} owner
   * @param {unknown} [error] rejects its waiting tasks; if omitted, they never settle
   */
  async release(owner, error) {
    if (error) this.#waiting.get(owner)?.tasks.forEach(({ reject }) => reject(error));
    this.#waiting.delete(owner);
    this.#close(owner);
    if (this.#open.size === 0) this.#timer = clearTimeout(this.#timer);
    await this.#opening.get(owner.name);
  }

  /** Closes an owner's files until its next task. @param {Owner} owner */
  rest(owner) {
    this.#close(owner);
  }

  /** A hidden tab closes all files soon after their use, because it may be suspended. @param {boolean} isVisible */
  show(isVisible) {
    const wasVisible = this.#isVisible;
    this.#isVisible = isVisible;
    if (wasVisible && !isVisible) for (const owner of this.#open.keys()) this.#close(owner);
  }

  /** Returns how long received records must wait before they are stored. */
  untilTurn() {
    const nowMs = performance.now();
    if (this.#isVisible) return 0;
    if (nowMs >= this.#turnMs + TURNS_EVERY_MS) this.#turnMs = nowMs;
    return nowMs < this.#turnMs + TURN_MS ? 0 : this.#turnMs + TURNS_EVERY_MS - nowMs;
  }

  /** Closes all files, and opens none again. */
  async end() {
    this.#isEnded = true;
    clearTimeout(this.#starting);
    await Promise.all([...this.#open.keys(), ...this.#waiting.keys()].map((owner) => this.release(owner)));
    await Promise.all(this.#opening.values());
  }

  #openNext() {
    if (this.#isEnded) return;
    /** @type {[Owner, number] | undefined} */
    let next;
    for (const [owner, { rank }] of this.#waiting) {
      // Among idle tasks, prefer the latest replica: the user is most likely looking at it.
      if (!this.#opening.has(owner.name) && (!next || rank < next[1] || next[1] === IDLE)) next = [owner, rank];
    }
    if (!next || (next[1] === IDLE && this.#starting) || this.#opening.size >= Math.min(Number(OPENING_MAX[next[1]]), this.#openMax)) return;
    const [[owner], [oldest]] = [next, this.#open.keys()];
    if (oldest && this.#open.size + this.#opening.size >= this.#openMax) this.#close(oldest);
    const opening = this.#openFor(owner).finally(() => {
      this.#opening.delete(owner.name);
      this.#openNext();
    });
    this.#opening.set(owner.name, opening);
    this.#openNext();
  }

  /** @param {Owner} owner */
  async #openFor(owner) {
    const opened = await Promise.allSettled(await owner.open(this.#storage).catch((error) => [Promise.reject(error)]));
    const places = opened.flatMap((one) => (one.status === "fulfilled" ? [one.value] : []));
    const { tasks } = this.#waiting.get(owner) ?? {};
    this.#waiting.delete(owner);
    this.#open.set(owner, { places, usedMs: performance.now() });
    try {
      if (!tasks) return this.#close(owner);
      for (const one of opened) if (one.status === "rejected") throw one.reason;
      owner.opened(places);
    } catch (error) {
      this.#close(owner);
      return tasks?.forEach(({ reject }) => reject(error));
    }
    for (const { task, resolve, reject } of tasks) this.use(owner, APPEND, task).then(resolve, reject);
    this.#closeUnused();
  }

  #closeUnused() {
    const [kept, ms] = this.#isVisible ? [KEPT, UNUSED_MS] : [0, REST_AFTER_MS];
    const unusedMs = performance.now() - ms;
    for (const [owner, { usedMs }] of this.#open) if (this.#open.size > kept && usedMs <= unusedMs) this.#close(owner);
    clearTimeout(this.#timer);
    this.#timer = this.#open.size > kept ? setTimeout(() => this.#closeUnused(), ms / 2) : undefined;
    this.#timer?.unref?.();
  }

  /** @param {Owner} owner */
  #close(owner) {
    const { places } = this.#open.get(owner) ?? {};
    if (!this.#open.delete(owner)) return;
    owner.closing();
    // Ignore errors: all important data is already synced.
    places?.forEach(({ files }) => files.close().catch(() => {}));
  }
}

/**
 * Opens the files of a log that can be rebuilt. If its manifest is damaged, replaces the log with an empty one.
 *
 * @param {Storage} storage
 * @param {string} name
 */
export async function openOrReplace(storage, name) {
  try {
    return await storage.open(name);
  } catch (error) {
    if (sendError(error).kind !== "Corrupt") throw error;
    await storage.remove(name);
    return storage.open(name);
  }
}

/** @param {unknown} error */
export function isFull(error) {
  return sendError(error).kind === "StorageFull";
}
