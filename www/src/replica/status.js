// A status that the application can read and listen to.

/** @template {{ error: Error | undefined }} S */
export class Status {
  /** The current status. The object keeps its identity until the status changes. */
  value;
  /** @type {Set<(status: S) => void>} */
  #listeners = new Set();

  /** @param {S} value */
  constructor(value) {
    this.value = value;
  }

  /**
   * @param {S} status
   * @param {boolean} [isForced] whether to call the listeners even if the status is unchanged
   */
  set(status, isForced = false) {
    if (!isForced && textOf(status) === textOf(this.value)) return;
    this.value = status;
    for (const listener of [...this.#listeners]) {
      // An earlier listener may have caused a newer status, which all listeners have got.
      if (this.value === status) attempt(() => listener(status));
    }
  }

  /** Adds a listener, and returns a function that removes it. @param {(status: S) => void} listener */
  listen(listener) {
    const own = (/** @type {S} */ status) => listener(status);
    this.#listeners.add(own);
    return () => void this.#listeners.delete(own);
  }

  /** Resolves at the next change. */
  changed() {
    return new Promise((resolve) => {
      const stop = this.listen(() => resolve(stop()));
    });
  }
}

/** Runs an application callback, and logs any error instead of throwing. @param {() => unknown} task */
export function attempt(task) {
  try {
    task();
  } catch (error) {
    console.error(error);
  }
}

/** @param {{ error: Error | undefined }} status */
function textOf(status) {
  return JSON.stringify({ ...status, error: status.error?.message }, Object.keys(status).sort());
}
