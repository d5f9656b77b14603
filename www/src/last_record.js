// Finds a truncation of which a tab was not told, because it was frozen or the leader has changed.

import { ProglogError } from "./error.js";

/** @typedef {import("./reader.js").Call} Call */

/** A fingerprint is the end of a checksum. As a number, unlike a bigint, it is cheap to take of each record. */
const FINGERPRINT_BYTES = 6;

/** The record that a scan or a subscription has yielded last. */
export class LastRecord {
  #calls;
  /** How many of the log's `ends` were considered. */
  #seen;
  offset = 0n;
  /** Undefined if there is no record to compare. @type {number | undefined} */
  #fingerprint;

  /** @param {import("./base.js").Calls} calls */
  constructor(calls) {
    this.#calls = calls;
    this.#seen = calls.ends.length;
  }

  /** Whether the tab may have missed a truncation since `isReplaced` last ran. */
  get isInDoubt() {
    return this.#calls.ends.includes(undefined, this.#seen);
  }

  /** @param {import("../frame.js").LogRecord} record */
  note({ offset, frame }) {
    this.offset = offset;
    this.#fingerprint = fingerprintOf(frame);
  }

  /** Takes the record before a position for the last one. @param {{ offset: bigint, checksum: bigint }} position */
  notePosition({ offset, checksum }) {
    this.offset = offset - 1n;
    this.#fingerprint = Number(BigInt.asUintN(8 * FINGERPRINT_BYTES, checksum));
  }

  /** Takes the record before `next` for the last one, after a truncation that was noticed. @param {Call} call @param {bigint} next */
  async rewind(call, next) {
    this.offset = next - 1n;
    // Ignore errors, so that the truncation is still reported. The next read fails too.
    this.#fingerprint = next > 0n ? await this.#read(call).catch(() => undefined) : undefined;
  }

  /** Returns whether a missed truncation has removed the record. Asks the log only if that is in doubt. @param {Call} call */
  async isReplaced(call) {
    const unseen = this.#calls.ends.slice(this.#seen);
    this.#seen += unseen.length;
    const doubt = unseen.indexOf(undefined);
    if (doubt < 0 || this.#fingerprint === undefined) return false;
    // The caller deals with a truncation that the tab has noticed before.
    if (unseen.slice(0, doubt).some((end) => end !== undefined && end <= this.offset)) return false;
    const found = await this.#read(call);
    return found === undefined ? this.offset >= this.#calls.offsets.nextOffset : found !== this.#fingerprint;
  }

  /** Returns undefined if the record is gone or damaged. @param {Call} call */
  async #read(call) {
    try {
      return fingerprintOf(await call("read", this.offset));
    } catch (error) {
      if (error instanceof ProglogError && ["OffsetOutOfRange", "Gap", "Corrupt"].includes(error.kind)) return undefined;
      throw error;
    }
  }
}

/** @param {Uint8Array} frame */
function fingerprintOf(frame) {
  let fingerprint = 0;
  for (let at = frame.length - FINGERPRINT_BYTES; at < frame.length; at++) fingerprint = fingerprint * 256 + (frame[at] ?? 0);
  return fingerprint;
}
