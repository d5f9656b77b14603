// Keeps small values across a reload, if the browser allows it.

/** @template T */
export class Stored {
  #storage;
  key;

  /**
   * @param {"localStorage" | "sessionStorage"} storage
   * @param {string} name
   */
  constructor(storage, name) {
    this.#storage = storage;
    // Include the path, because several servers may share an origin under different path prefixes.
    this.key = `proglog ${name} ${new URL(".", location.href).pathname}`;
  }

  /** @returns {T | undefined} */
  get() {
    try {
      return JSON.parse(globalThis[this.#storage].getItem(this.key) ?? "");
    } catch {
      return undefined;
    }
  }

  /** @param {T | undefined} value */
  set(value) {
    try {
      if (value === undefined) globalThis[this.#storage].removeItem(this.key);
      else globalThis[this.#storage].setItem(this.key, JSON.stringify(value));
    } catch {
      // The storage is forbidden or full. The page works without it.
    }
  }
}
