// The two Web Locks by which one worker at a time leads a log.
//
// A phone suspends a hidden tab without an event, and the tab keeps its locks. So a hidden leader holds the *files lock*
// only while it has files open. It keeps the *log's lock*, and with it its connections and all that it has in memory. A
// worker that gets the files lock steals the log's lock, and the former leader drops its state when it wakes.

import { holderOf, newId, scope } from "./scope.js";
import { pause } from "./waiting.js";

/** Begins the id of each worker that respects the files lock. Workers of older releases could go on writing after a theft. */
const STEALABLE = "rests-";
const AGAIN_MS = 20;

/** The id by which the tabs know this worker. */
export const workerId = STEALABLE + newId();

/** Waits for the log's lock, and then holds it once. */
export class LeaderLock {
  #name;
  #isVisible;
  #queue = new AbortController();
  #isHeld = false;
  #isEnded = false;
  #isClaimed = false;
  #hasFiles = false;
  /** How many of the leader's tasks use files. */
  #users = 0;
  /** Aborted and replaced at each change of the fields above. */
  #change = new AbortController();
  /** Called at most once. `hadFiles` means that a program has ignored the files lock. @type {(hadFiles: boolean) => void} */
  onStolen = () => {};

  /** @param {string} name @param {boolean} isVisible */
  constructor(name, isVisible) {
    this.#name = name;
    this.#isVisible = isVisible;
    this.#request({ signal: this.#queue.signal });
    void this.#takeFiles();
  }

  /** A visible tab takes over as soon as the leader has no files open. @param {boolean} isVisible */
  show(isVisible) {
    this.#isVisible = isVisible;
    this.#changed();
  }

  /** Takes over if the leader has no files open now. */
  claim() {
    this.#isClaimed = true;
    this.#changed();
  }

  /**
   * Waits until this worker leads and may use the files. Never resolves once the lock is stolen.
   *
   * @returns {Promise<() => void>} a function to call when the files are closed
   */
  async enter() {
    this.#users++;
    if (!this.#hasFiles) this.#changed();
    while (!this.#hasFiles || this.#isEnded) await pause(undefined, this.#change.signal);
    let hasLeft = false;
    return () => {
      if (!hasLeft && --this.#users === 0 && !this.#isVisible) this.#changed();
      hasLeft = true;
    };
  }

  /** Returns a promise if the lock may have been stolen unnoticed. It resolves once that is known. */
  confirm() {
    return this.#hasFiles || this.#isEnded ? undefined : this.#holder();
  }

  release() {
    this.#isEnded = true;
    this.#queue.abort();
    this.#changed();
  }

  get #wantsFiles() {
    return !this.#isEnded && (this.#isVisible || (this.#isHeld ? this.#users > 0 : this.#isClaimed));
  }

  #changed() {
    const before = this.#change;
    this.#change = new AbortController();
    before.abort();
  }

  /** @param {LockOptions} options */
  #request(options) {
    let wasHeld = false;
    const hold = async () => {
      if (options.signal?.aborted) return;
      wasHeld = this.#isHeld = true;
      this.#changed();
      while (!this.#isEnded) await pause(undefined, this.#change.signal);
    };
    return navigator.locks.request(scope(this.#name), options, hold).catch(() => wasHeld && this.#lose());
  }

  #lose() {
    if (this.#isEnded) return;
    this.release();
    this.onStolen(this.#hasFiles);
  }

  async #takeFiles() {
    while (!this.#isEnded) {
      const { signal } = this.#change;
      // A hidden tab never queues, because it could get the lock while it is suspended.
      const options = this.#isVisible ? { signal } : { ifAvailable: true };
      const request = () => navigator.locks.request(scope(this.#name, "files", ""), options, (lock) => (lock ? this.#holdFiles() : AGAIN_MS));
      const againMs = this.#wantsFiles ? await request().catch(() => AGAIN_MS) : undefined;
      this.#isClaimed &&= signal.aborted;
      await pause(againMs, signal);
    }
  }

  /** Returns the locks of whoever holds the log's lock. Notices a theft, whose news may still be on its way. */
  async #holder() {
    const [wasHeld, locks] = [this.#isHeld, await holderOf(scope(this.#name))];
    const isOwn = locks.includes(scope(this.#name, "worker", workerId));
    if (wasHeld && !isOwn) this.#lose();
    return { locks, isOwn };
  }

  async #areAllStealable() {
    const [{ held = [] }, workers] = [await navigator.locks.query(), scope(this.#name, "worker", "")];
    return held.every(({ name = "" }) => !name.startsWith(workers) || name.startsWith(workers + STEALABLE));
  }

  /** Makes sure of the log's lock, and waits until the files are not needed. Returns the delay before the next attempt. */
  async #holdFiles() {
    const [wasHeld, workers] = [this.#isHeld, scope(this.#name, "worker", STEALABLE)];
    const maySteal = !wasHeld && (await this.#areAllStealable());
    const { locks, isOwn } = await this.#holder();
    if (!this.#wantsFiles || this.#isHeld !== wasHeld) return 0;
    if (!wasHeld) {
      if (isOwn || !maySteal || !locks.some((lock) => lock.startsWith(workers))) return AGAIN_MS;
      this.#queue.abort();
      this.#request({ steal: true });
      while (!this.#isHeld && !this.#isEnded) await pause(undefined, this.#change.signal);
    }
    this.#hasFiles = true;
    this.#changed();
    while (this.#wantsFiles) await pause(undefined, this.#change.signal);
    this.#hasFiles = false;
    return 0;
  }
}
