// Stands in for the two logs of a replica that is in the shared log, so that copy.js needs no rules of its own for it.
// The confirmed log is in memory. The outbox stores nothing, because such a replica has never been written to.

import { encodeImage, imagesIn } from "./image.js";
import { NO_BYTES, join, recordsIn } from "./records.js";

/** @typedef {import("./records.js").Bytes} Bytes */

/** A larger replica gets its own files. */
export const SHARED_BYTES_MAX = 64 << 10;

export class SharedCopy {
  #copy;
  /** @type {import("./records.js").Stored[]} */
  #records = [];
  next = 0;
  /** Whether the copy differs from its last image. */
  isChanged = false;

  /**
   * Loads `copy` from an encoded image, or as a new replica.
   *
   * @param {import("./copy.js").Copy} copy
   * @param {Bytes} [bytes]
   */
  constructor(copy, bytes = NO_BYTES) {
    const [[image], save] = [imagesIn(bytes), () => (this.isChanged = true)];
    const outbox = { next: 0, deadBytes: 0, log: { sync() {} }, load: () => ({ records: [] }), save, remove() {}, close() {} };
    this.#copy = copy;
    copy.loadFrom(/** @type {any} */ (this), /** @type {any} */ (outbox), image);
    this.isChanged = !image;
  }

  /** Returns the copy's encoded image. It has only the state that a reader can change. @param {string} url */
  encode(url) {
    const { life, lifeFrom, lastLife, revision, type = null, lowest, summary, redacted = [], skipped, firstEnd, epoch, isMissing, aside } = this.#copy.state;
    const state = { life, lifeFrom, lastLife, revision, type, lowest, summary, redacted, skipped, firstEnd, epoch, isMissing, aside };
    this.isChanged = false;
    return encodeImage({ url, state, next: this.next, frames: this.pieces(0)[0] ?? NO_BYTES, pending: NO_BYTES });
  }

  // The methods of `Confirmed` in logs.js.

  /** @param {number} from */
  records(from) {
    return this.#records.filter(({ offset }) => offset >= from);
  }

  /** @param {number} from */
  pieces(from) {
    const frames = this.records(from).map(({ frame }) => frame);
    return frames.length > 0 ? [join(frames)] : [];
  }

  /** @param {Bytes} frames */
  append(frames) {
    for (const record of recordsIn(frames)) {
      if (record.offset >= this.next) this.#records.push(record);
      this.skipTo(record.offset + 1);
    }
  }

  /** @param {number} next */
  skipTo(next) {
    if (next > this.next) [this.next, this.isChanged] = [next, true];
  }

  /** @param {number} end */
  cut(end) {
    this.remove(0, [[end, Infinity]]);
    this.next = Math.min(this.next, end);
  }

  /** @param {number} below @param {number[][]} gaps */
  remove(below, gaps) {
    this.#records = this.records(below).filter(({ offset }) => !gaps.some(([first = 0, last = 0]) => first <= offset && offset <= last));
    this.isChanged = true;
  }

  close() {}
}
