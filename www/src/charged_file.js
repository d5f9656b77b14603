// An open file whose charge against the site's quota stays close to its size.
//
// Chromium charges an open file for a capacity, which starts at the file's size. When the file outgrows it, it rises to
// the next power of two, and at least 1 MiB. It falls only when the file is closed.

import { openFile } from "./open_file.js";

const SLACK_BYTES_MIN = 64 << 10;

/** Has the methods of a `FileSystemSyncAccessHandle`, which the wasm module calls. They fail while `isReleased`. */
export class ChargedFile {
  #file;
  #handle;
  #isData;
  /** The size with which the file was opened. */
  #capacity;
  #isOvercharged = false;
  #isDirty = false;
  /** The error of a flush that the module has not asked for. Its next flush fails with it. @type {unknown} */
  #flushError;
  /** Whether `release` has closed the file. */
  isReleased = false;

  /**
   * @param {FileSystemFileHandle} file
   * @param {FileSystemSyncAccessHandle} handle
   * @param {boolean} isData false for a copy of the manifest, which rarely grows, and whose content other copies have too
   */
  constructor(file, handle, isData) {
    this.#file = file;
    this.#handle = handle;
    this.#isData = isData;
    this.#capacity = handle.getSize();
  }

  getSize() {
    return this.#handle.getSize();
  }

  /** @param {Uint8Array} buffer @param {{ at: number }} options */
  read(buffer, options) {
    return this.#handle.read(buffer, options);
  }

  /** @param {Uint8Array} bytes @param {{ at: number }} options */
  write(bytes, options) {
    this.#isDirty = true;
    const written = this.#handle.write(bytes, options);
    // Chromium returns a larger number if the quota is full.
    this.#isOvercharged ||= written <= bytes.length && options.at + written > this.#capacity;
    return written;
  }

  /** @param {number} bytes */
  truncate(bytes) {
    this.#handle.truncate(bytes);
    this.#isDirty = true;
    this.#isOvercharged ||= bytes > this.#capacity || bytes + 2 * slackBytes(bytes) < this.#capacity;
  }

  flush() {
    const error = this.#flushError;
    this.#flushError = undefined;
    if (error) throw error;
    this.#handle.flush();
    this.#isDirty = false;
  }

  close() {
    this.#handle.close();
  }

  /** Closes the file if that gives quota back. */
  release() {
    if (!this.#isOvercharged) return;
    if (this.#isData) this.#prepareRelease();
    this.close();
    [this.#isOvercharged, this.isReleased] = [false, true];
  }

  /** Opens the file again after `release`. */
  async reopen() {
    if (!this.isReleased) return;
    this.#handle = await openFile(this.#file);
    this.isReleased = false;
    this.#capacity = this.getSize();
  }

  #prepareRelease() {
    try {
      // The next handle might not hear of a failure to store what this one has written.
      if (this.#isDirty) this.flush();
    } catch (error) {
      this.#flushError = error;
    }
    try {
      const bytes = this.getSize();
      this.#handle.truncate(bytes + slackBytes(bytes));
    } catch {
      // Without room for the slack, the file only outgrows its capacity sooner.
    }
  }
}

/** Returns how many zeros are added to a data file, so that it is rarely reopened. The module takes them for free space. @param {number} bytes */
function slackBytes(bytes) {
  return Math.max(Math.floor(bytes / 16), SLACK_BYTES_MIN);
}
