// An open log of the wasm module, for browsers and Node.js.

import { invalid } from "./check.js";
import { ProglogError, receiveError, sendError } from "./error.js";
import { check, openHandle, unpack, withBytes } from "./exports.js";

/** @typedef {import("./exports.js").Exports} Exports */

const DAY_MS = 24 * 60 * 60 * 1000;

/**
 * What runs the module: in Node.js a `Wasi`.
 *
 * @typedef {object} Runner
 * @property {string} directory the log's path, for messages
 * @property {string} lastWords what the module wrote before it failed
 */

export class ExportedLog {
  #exports;
  #name;
  #runner;
  #handle;
  /** Set after the module has failed, because it cannot be called again then. @type {ProglogError | undefined} */
  #failure;

  /**
   * Opens a log.
   *
   * @param {Exports} exports
   * @param {string} name the log's name in the module
   * @param {import("./node.js").Options} options
   * @param {Runner} [runner]
   */
  constructor(exports, name, options, runner = { directory: name, lastWords: "" }) {
    this.#exports = exports;
    this.#name = name;
    this.#runner = runner;
    this.#handle = this.#guard(() => openHandle(exports, name, options));
  }

  /**
   * @param {Uint8Array} request
   * @param {number} promise
   * @param {bigint} expected
   */
  appendEntries(request, promise, expected) {
    return this.#given(request, (pointer, length) =>
      this.#number((exports, handle) => exports.append_batch(handle, pointer, length, promise, expected)),
    );
  }

  /** Appends the frames of another log as they are, durably. @param {Uint8Array} frames */
  appendFrames(frames) {
    this.#given(frames, (pointer, length) => this.#number((exports, handle) => exports.append_frames(handle, pointer, length)));
  }

  /** Removes the records in these gaps. @param {number[][]} gaps for each, its first and last offset and its cause */
  applyGaps(gaps) {
    const numbers = new Uint8Array(BigUint64Array.from(gaps.flat(), BigInt).buffer);
    this.#given(numbers, (pointer, length) => this.#number((exports, handle) => exports.apply_gaps(handle, pointer, length)));
  }

  /**
   * @param {bigint} next
   * @param {number} cause of the gap
   */
  skipTo(next, cause) {
    this.#number((exports, handle) => exports.skip_to(handle, next, cause));
  }

  /** @param {Uint8Array} id */
  producerLast(id) {
    return this.#given(id, (pointer, length) =>
      this.#numbers((exports, handle) => exports.producer_last(handle, pointer, length)),
    );
  }

  /** @param {bigint} offset */
  readFrame(offset) {
    return this.#bytes((exports, handle) => exports.read(handle, offset));
  }

  /**
   * @param {bigint} from
   * @param {number} bytesMax
   */
  readBatch(from, bytesMax) {
    return this.#bytes((exports, handle) => exports.read_batch(handle, from, bytesMax));
  }

  /** @param {bigint} offset */
  locate(offset) {
    return this.#numbers((exports, handle) => exports.locate(handle, offset));
  }

  /** @param {bigint} offset */
  truncateBefore(offset) {
    this.#number((exports, handle) => exports.truncate_before(handle, offset));
  }

  /** @param {bigint} offset */
  truncateAfter(offset) {
    this.#number((exports, handle) => exports.truncate_after(handle, offset));
  }

  /** @param {bigint} offset */
  redact(offset) {
    this.#number((exports, handle) => exports.redact(handle, offset));
  }

  /** @param {bigint} timestampMs */
  offsetSince(timestampMs) {
    return BigInt(this.#number((exports, handle) => exports.first_since(handle, timestampMs)));
  }

  reset() {
    this.#number((exports, handle) => exports.reset(handle));
  }

  /** @param {import("./base.js").Compaction} options */
  compact({ memoryBytesMax = 0, tombstonesKeptMs = DAY_MS, nowMs = Date.now() }) {
    return this.#json((exports, handle) =>
      exports.compact(handle, toInteger(memoryBytesMax), toInteger(tombstonesKeptMs), toInteger(nowMs)),
    );
  }

  /** @param {import("./base.js").Retention} options */
  enforceRetention({ bytesMax = 0, ageMaxMs = 0, nowMs = Date.now() }) {
    this.#number((exports, handle) =>
      exports.enforce_retention(handle, toInteger(bytesMax), toInteger(ageMaxMs), toInteger(nowMs)),
    );
  }

  sync() {
    this.#number((exports, handle) => exports.sync(handle));
  }

  close() {
    this.#number((exports, handle) => exports.close(handle));
  }

  get lowestOffset() {
    return this.#number((exports, handle) => exports.lowest_offset(handle));
  }

  get nextOffset() {
    return this.#number((exports, handle) => exports.next_offset(handle));
  }

  get durableOffset() {
    return this.#number((exports, handle) => exports.durable_offset(handle));
  }

  recoveryReport() {
    return this.#json((exports, handle) => exports.recovery_report(handle));
  }

  verify() {
    return this.#json((exports, handle) => exports.verify(handle));
  }

  segments() {
    return this.#json((exports, handle) => exports.segments(handle));
  }

  /** Closes the log, if it is still open, and ignores errors. */
  free() {
    try {
      this.close();
    } catch {
      // It is closed already, or the module has failed.
    }
  }

  /**
   * @template T
   * @param {Uint8Array} bytes
   * @param {(pointer: number, length: number) => T} call
   */
  #given(bytes, call) {
    return this.#guard(() => withBytes(this.#exports, bytes, call));
  }

  /**
   * @template {number | bigint} T
   * @param {(exports: Exports, handle: number) => T} call
   */
  #number(call) {
    return this.#guard(() => check(this.#exports, call(this.#exports, this.#handle)));
  }

  /** @param {(exports: Exports, handle: number) => bigint} call */
  #bytes(call) {
    return unpack(this.#exports, this.#number(call));
  }

  /** @param {(exports: Exports, handle: number) => bigint} call */
  #numbers(call) {
    return new BigUint64Array(this.#bytes(call).buffer);
  }

  /** @param {(exports: Exports, handle: number) => bigint} call */
  #json(call) {
    return new TextDecoder().decode(this.#bytes(call));
  }

  /**
   * Runs a call of the module. Puts the directory's real path into error messages. Once the module has failed, refuses
   * all calls.
   *
   * @template T
   * @param {() => T} call
   */
  #guard(call) {
    if (this.#failure) throw this.#failure;
    try {
      return call();
    } catch (error) {
      if (error instanceof ProglogError) throw error;
      if (error instanceof WebAssembly.RuntimeError) {
        const words = this.#runner.lastWords || error.message;
        const message = `the wasm module failed, which is a bug in proglog: ${words}; open the log again`;
        throw (this.#failure = new ProglogError("Poisoned", message));
      }
      const { message, ...sent } = sendError(error);
      throw receiveError({ ...sent, message: message.replaceAll(this.#name, this.#runner.directory) });
    }
  }
}

/**
 * Converts a number for the module, which itself refuses negative ones.
 *
 * @param {number} number
 */
function toInteger(number) {
  if (!Number.isSafeInteger(number)) throw invalid(`${number} is not a whole number below 2^53; give one`);
  return BigInt(number);
}
