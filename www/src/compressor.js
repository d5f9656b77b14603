// Has the wasm module compress sealed segments in short slices of time, between the calls on its log.

/** How soon after an append a log looks for segments to compress. */
const AFTER_MS = 100;
const SLICE_MS = 4;

export class Compressor {
  #step;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #timer;

  /** @param {() => boolean} step compresses one block, and returns false if there is nothing to do */
  constructor(step) {
    this.#step = step;
  }

  soon(ms = AFTER_MS) {
    this.#timer ??= setTimeout(() => this.#run(), ms);
    // A Node.js process need not wait for it.
    /** @type {{ unref?: () => void }} */ (this.#timer).unref?.();
  }

  stop() {
    clearTimeout(this.#timer);
    this.#timer = undefined;
  }

  #run() {
    this.stop();
    const end = performance.now() + SLICE_MS;
    try {
      while (this.#step()) {
        if (performance.now() >= end) return this.soon(0);
      }
    } catch {
      // An error that matters makes the next call fail, and the next segment tries again.
    }
  }
}
