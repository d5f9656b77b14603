// Runs first in each worker. Replaces `createSyncAccessHandle`, which always fails in WebKitGTK up to 2.54.
//
// The file in the origin private file system holds only an id, and front.js stores the bytes under that id. The lock is
// a real writable stream, so WebKit decides when a dead worker or storage process releases it. The errors are those of
// WebKit's FileSystemSyncAccessHandle.cpp and FileSystemStorageHandle.cpp.

/** A stand-in for `FileSystemSyncAccessHandle`. Unlike a real one, it loses unflushed writes when its worker ends. */
class AccessHandle {
  #url;
  #lock;
  #bytes;
  #isChanged = false;
  #isClosed = false;

  /**
   * @param {URL} url
   * @param {WritableStreamDefaultWriter} lock
   * @param {Uint8Array<ArrayBuffer>} bytes
   */
  constructor(url, lock, bytes) {
    this.#url = url;
    this.#lock = lock;
    this.#bytes = bytes;
    // When the storage process ends, WebKit closes its access handles and fails its writable streams in the same step.
    lock.closed.catch(() => (this.#isClosed = true));
  }

  getSize() {
    this.#checkOpen();
    return this.#bytes.length;
  }

  /** @param {Uint8Array} buffer @param {{ at: number }} options */
  read(buffer, { at }) {
    this.#checkOpen();
    const part = this.#bytes.subarray(at, at + buffer.length);
    buffer.set(part);
    return part.length;
  }

  /** @param {Uint8Array} part @param {{ at: number }} options */
  write(part, { at }) {
    if (at + part.length > this.getSize()) this.truncate(at + part.length);
    this.#bytes.set(part, at);
    this.#isChanged = true;
    return part.length;
  }

  /** @param {number} size */
  truncate(size) {
    this.#checkOpen();
    const kept = this.#bytes.subarray(0, size);
    this.#bytes = new Uint8Array(size);
    this.#bytes.set(kept);
    this.#isChanged = true;
  }

  flush() {
    this.#checkOpen();
    if (!this.#isChanged) return;
    const request = new XMLHttpRequest();
    request.open("PUT", this.#url, false);
    try {
      request.send(this.#bytes);
    } catch {
      throw invalidState("Failed to flush file");
    }
    this.#isChanged = false;
  }

  close() {
    if (this.#isClosed) return;
    try {
      this.flush();
    } catch {
      // A real handle closes without an error.
    }
    this.#isClosed = true;
    this.#lock.abort().catch(() => {});
  }

  #checkOpen() {
    if (this.#isClosed) throw invalidState("AccessHandle is closed");
  }
}

/** Returns the id in a file, after writing one if the file is new. @param {FileSystemFileHandle} file */
async function idOf(file) {
  const stored = await (await file.getFile()).text();
  if (stored) return stored;
  const id = crypto.randomUUID();
  const stream = await file.createWritable();
  await stream.write(id);
  await stream.close();
  return id;
}

/** @param {string} id */
async function lockOf(id) {
  const locks = await (await navigator.storage.getDirectory()).getDirectoryHandle("locks", { create: true });
  // Writable streams do not exclude each other, but a file that has one cannot be removed.
  await locks.removeEntry(id).catch(({ name }) => {
    if (name !== "NotFoundError") throw invalidState("The object is in an invalid state.");
  });
  const file = await locks.getFileHandle(id, { create: true });
  return (await file.createWritable()).getWriter();
}

/** @param {string} message */
function invalidState(message) {
  return new DOMException(message, "InvalidStateError");
}

/** @this {FileSystemFileHandle} */
async function createSyncAccessHandle() {
  const id = await idOf(this);
  const lock = await lockOf(id);
  const url = new URL(`files/${id}`, import.meta.url);
  const bytes = await (await fetch(url, { cache: "no-store" })).arrayBuffer();
  return new AccessHandle(url, lock, new Uint8Array(bytes));
}

Object.assign(FileSystemFileHandle.prototype, { createSyncAccessHandle });
