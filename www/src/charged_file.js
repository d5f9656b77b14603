// An open file whose charge against the site's quota stays close to its size.
//
// Chromium charges an open file for a capacity, which starts at the file's size. Any change of the size, even a
// truncation, raises it to a power of two that holds the new size, and at least 1 MiB. It falls only when the file is closed.

import { openFile } from "./open_file.js";

/** A data file is extended by a sixteenth, or this many zeros if that is more, so that it rarely changes its size. */
const SLACK_BYTES_MIN = 64 << 10;

/** Has the methods of a `FileSystemSyncAccessHandle`, which the wasm module calls. They fail while `isReleased`. */
export class ChargedFile {
  #file;
  #handle;
  #isData;
  /** The size without the slack, which the module would truncate. */
  #bytes;
  #slackBytes = 0;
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
    this.#bytes = handle.getSize();
  }

  getSize() {
    return this.#bytes;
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
    const addedBytes = written <= bytes.length ? Math.max(options.at + written - this.#bytes, 0) : 0;
    this.#isOvercharged ||= addedBytes > this.#slackBytes;
    this.#bytes += addedBytes;
    this.#slackBytes = Math.max(this.#slackBytes - addedBytes, 0);
    return written;
  }

  /** @param {number} bytes */
  truncate(bytes) {
    this.#handle.truncate(bytes);
    [this.#bytes, this.#slackBytes] = [bytes, 0];
    this.#isDirty = this.#isOvercharged = true;
  }

  flush() {
    const error = this.#flushError;
    this.#flushError = undefined;
    if (error) throw error;
    this.#handle.flush();
    this.#isDirty = false;
  }

  close() {
    this.#setSlack(0);
    this.#handle.close();
  }

  /** Closes the file if that gives quota back. */
  release() {
    if (!this.#isOvercharged) return;
    if (this.#isData) {
      try {
        // The next handle might not hear of a failure to store what this one has written.
        if (this.#isDirty) this.flush();
      } catch (error) {
        this.#flushError = error;
      }
      this.#setSlack(Math.max(Math.floor(this.#bytes / 16), SLACK_BYTES_MIN));
    }
    this.#handle.close();
    [this.#isOvercharged, this.isReleased] = [false, true];
  }

  /** Opens the file again after `release`. */
  async reopen() {
    if (!this.isReleased) return;
    this.#handle = await openFile(this.#file);
    this.isReleased = false;
  }

  /** @param {number} bytes */
  #setSlack(bytes) {
    try {
      if (bytes !== this.#slackBytes) this.#handle.truncate(this.#bytes + bytes);
      this.#slackBytes = bytes;
    } catch {
      // The quota may be full. Slack only saves time, and the module takes any that remains for free space.
    }
  }
}
