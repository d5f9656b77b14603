// Stops a device's downloads before the storage is full, so that its own records can still be saved.

import { ProglogError } from "../error.js";
import { pause } from "../waiting.js";

/** Downloads leave a tenth of the space free, within these bounds. */
export const RESERVE_BYTES_MIN = 16 << 20;
const RESERVE_BYTES_MAX = 256 << 20;
/** How often the space is checked while downloads run, and while they are stopped. */
const RUNNING_MS = 200;
const STOPPED_MS = 5000;
/** How long downloads stay stopped after a write has failed. A browser may have promised more space than there is. */
const FILLED_MS = 60_000;

export class Room {
  /** @type {ProglogError | undefined} */
  error;
  #space;
  #changed;
  #isEnough = false;
  #filledMs = -Infinity;
  /** @type {AbortController | undefined} */
  #watching;

  /**
   * @param {NonNullable<import("./open_files.js").Storage["space"]>} space
   * @param {() => void} changed
   */
  constructor(space, changed) {
    this.#space = space;
    this.#changed = changed;
  }

  /** Returns whether downloads may run. Watches the space only while some are wanted. @param {boolean} areWanted */
  allows(areWanted) {
    if (areWanted && !this.#watching) void this.#watch((this.#watching = new AbortController()).signal);
    if (!areWanted) [this.#watching, this.#isEnough, this.error] = [void this.#watching?.abort(), false, undefined];
    return this.#isEnough;
  }

  /** Notes that a download has found the storage full. */
  fill() {
    [this.#filledMs, this.#isEnough] = [performance.now(), false];
  }

  /** @param {AbortSignal} ended */
  async #watch(ended) {
    for (; !ended.aborted; await pause(this.#isEnough ? RUNNING_MS : STOPPED_MS, ended)) {
      const space = await this.#space().catch(() => undefined);
      if (ended.aborted) return;
      this.#isEnough = hasRoom(space) && performance.now() > this.#filledMs + FILLED_MS;
      this.error = this.#isEnough ? undefined : noRoom();
      this.#changed();
    }
  }
}

/** Returns whether more than the reserve is free. */
export function hasRoom({ all = 0, free = Infinity } = {}) {
  return free >= Math.min(Math.max(all / 10, RESERVE_BYTES_MIN), RESERVE_BYTES_MAX);
}

export function noRoom() {
  return new ProglogError("StorageFull", "downloads have stopped, because the storage is nearly full; free some space, or keep fewer streams");
}
