// An in-memory fallback for browsers without file storage. Implements only the OPFS methods that a hub uses.

/** A device's downloads stop short of this size. */
const QUOTA_BYTES = 128 << 20;
/** The size of all files. */
let usage = 0;

export class MemoryDirectory {
  static estimate() {
    return { quota: QUOTA_BYTES, usage };
  }

  /** @type {Map<string, MemoryDirectory | MemoryFile>} */
  #entries = new Map();

  /** @param {string} name @param {{ create?: boolean }} [options] */
  async getDirectoryHandle(name, options) {
    return this.#entry(name, options?.create && MemoryDirectory);
  }

  /** @param {string} name @param {{ create?: boolean }} [options] */
  async getFileHandle(name, options) {
    return this.#entry(name, options?.create && MemoryFile);
  }

  /** @param {string} name */
  async removeEntry(name) {
    usage -= this.#entries.get(name)?.size ?? 0;
    this.#entries.delete(name);
  }

  /** The size of all files below this directory. @returns {number} */
  get size() {
    return [...this.#entries.values()].reduce((sum, { size }) => sum + size, 0);
  }

  keys() {
    return this.#entries.keys();
  }

  /** @param {string} name @param {typeof MemoryDirectory | typeof MemoryFile | false | undefined} Missing creates a missing entry */
  #entry(name, Missing) {
    if (Missing && !this.#entries.has(name)) this.#entries.set(name, new Missing());
    if (!this.#entries.has(name)) throw new DOMException(`there is no ${name}`, "NotFoundError");
    return this.#entries.get(name);
  }
}

/** Acts as both a file handle and its sync access handle. */
class MemoryFile {
  #bytes = new Uint8Array();
  size = 0;
  /** A write counter that stands in for the modification time. */
  lastModified = 0;

  async getFile() {
    return this;
  }

  async createSyncAccessHandle() {
    return this;
  }

  getSize() {
    return this.size;
  }

  /** @param {Uint8Array} buffer @param {{ at: number }} options */
  read(buffer, { at }) {
    const part = this.#bytes.subarray(at, Math.min(at + buffer.length, this.size));
    buffer.set(part);
    return part.length;
  }

  /** @param {Uint8Array} bytes @param {{ at: number }} options */
  write(bytes, { at }) {
    this.truncate(Math.max(this.size, at + bytes.length));
    this.#bytes.set(bytes, at);
    return bytes.length;
  }

  /** @param {number} size */
  truncate(size) {
    const old = this.#bytes.fill(0, size, this.size);
    if (size > old.length) (this.#bytes = new Uint8Array(Math.max(size, 2 * old.length))).set(old);
    usage += size - this.size;
    this.size = size;
    this.lastModified++;
  }

  flush() {}

  close() {}
}
