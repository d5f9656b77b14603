// An open log of the wasm module, for browsers and Node.js.

import { LENGTH_BYTES, toBytes } from "../frame.js";
import { invalid } from "./check.js";
import { ProglogError, receiveError, sendError, trapped } from "./error.js";
import { check, openHandle, unpack, withBytes } from "./exports.js";

/** @typedef {import("./exports.js").Exports} Exports */
/** @typedef {Exclude<keyof Exports, "memory">} Name */
/**
 * @template {Name} N
 * @typedef {Parameters<Exports[N]> extends [number, ...infer Rest] ? Rest : never} Arguments the parameters of an
 *   export, without the leading handle
 */

const DAY_MS = 24 * 60 * 60 * 1000;
/** Tells `limit_disk` that it is called again and again. */
const REGULARLY = 2;
/** Tells it to remove what all consumers have committed. */
const CONSUMED = 4;
/** The protobuf tags of a record's fields `value` and `timestamp_ms`. */
const VALUE_TAG = 0x0a;
const TIMESTAMP_TAG = 0x28;

/**
 * The module's host environment. In Node.js it is a `Wasi`.
 *
 * @typedef {object} Runner
 * @property {string} directory the log's path, for messages
 * @property {string} lastWords the module's latest output on standard error
 */

export class ExportedLog {
  #exports;
  #name;
  #runner;
  #handle;
  /** The error that every call throws once the module has trapped. @type {ProglogError | undefined} */
  #failure;

  /**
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
   * Appends a batch, and returns its first offset. Calls the export `append` if its parameters can express the batch, and
   * `append_batch` otherwise. Both store the same bytes.
   *
   * @param {Uint8Array} request as `encodeBatch` returned it
   * @param {number} promise
   * @param {bigint} expected
   */
  appendEntries(request, promise, expected) {
    const lone = loneValue(request);
    if (lone) return this.#given(lone.value, (pointer, length) => this.#number("append", pointer, length, lone.timestampMs, promise, expected));
    return this.#given(request, (pointer, length) => this.#number("append_batch", pointer, length, promise, expected));
  }

  /** Durably appends frames from another log, byte for byte. @param {Uint8Array} frames */
  appendFrames(frames) {
    this.#given(frames, (pointer, length) => this.#number("append_frames", pointer, length));
  }

  /** Replaces ranges of records with gaps. @param {number[][]} gaps each is `[first offset, last offset, cause]` */
  applyGaps(gaps) {
    const numbers = new Uint8Array(BigUint64Array.from(gaps.flat(), BigInt).buffer);
    this.#given(numbers, (pointer, length) => this.#number("apply_gaps", pointer, length));
  }

  /**
   * @param {bigint} next
   * @param {number} cause the cause to record in the gap frame
   */
  skipTo(next, cause) {
    this.#number("skip_to", next, cause);
  }

  /** @param {Uint8Array} id */
  producerLast(id) {
    return this.#given(id, (pointer, length) => this.#numbers("producer_last", pointer, length));
  }

  /** @param {bigint} offset */
  readFrame(offset) {
    return this.#bytes("read", offset);
  }

  /**
   * @param {bigint} from
   * @param {number} bytesMax
   */
  readBatch(from, bytesMax) {
    return this.#bytes("read_batch", from, bytesMax);
  }

  /** @param {bigint} offset */
  locate(offset) {
    return this.#numbers("locate", offset);
  }

  /** @param {bigint} offset */
  truncateBefore(offset) {
    this.#number("truncate_before", offset);
  }

  /** @param {bigint} offset @param {bigint} [expected] the log's next offset */
  truncateAfter(offset, expected) {
    if (expected === undefined) this.#number("truncate_after", offset);
    else this.#number("truncate_after_if", offset, expected);
  }

  /** @param {bigint} offset */
  redact(offset) {
    return Number(this.#number("redact", offset)) === 1;
  }

  /** @param {bigint} timestampMs */
  offsetSince(timestampMs) {
    return BigInt(this.#number("first_since", timestampMs));
  }

  reset() {
    this.#number("reset");
  }

  /** @param {import("./base.js").Compaction} options */
  compact({ memoryBytesMax = 0, tombstonesKeptMs = DAY_MS, nowMs = Date.now() }) {
    return this.#json("compact", toInteger(memoryBytesMax), toInteger(tombstonesKeptMs), toInteger(nowMs));
  }

  /** @param {import("./base.js").Retention} options */
  enforceRetention({ bytesMax = 0, ageMaxMs = 0, nowMs = Date.now(), removeConsumed }) {
    this.#number("limit_disk", toInteger(bytesMax), toInteger(ageMaxMs), toInteger(nowMs), REGULARLY + (removeConsumed ? CONSUMED : 0));
  }

  /** Creates the consumer if it is missing, and returns its `next` and `passed`. @param {string} name */
  openConsumer(name) {
    return this.#given(toBytes(name), (pointer, length) => this.#numbers("open_consumer", pointer, length));
  }

  /** @param {string} name @param {bigint} next @param {bigint} passed */
  commit(name, next, passed) {
    this.#given(toBytes(name), (pointer, length) => this.#number("commit", pointer, length, next, passed));
  }

  consumers() {
    return this.#json("consumers");
  }

  /** @param {string} name */
  removeConsumer(name) {
    return this.#given(toBytes(name), (pointer, length) => this.#number("remove_consumer", pointer, length)) === 1;
  }

  /** Returns true, or throws. @param {bigint} offset @param {bigint} checksum wraps to the signed parameter */
  checkPosition(offset, checksum) {
    return this.#number("check_position", offset, checksum) === 0;
  }

  /** Compresses about one block. Returns false if there is nothing to do now. */
  compress() {
    return this.#number("compress") > 0;
  }

  /** Closes the files of the sealed segments. Only in Node.js. */
  closeIdleFiles() {
    this.#number("close_idle_files");
  }

  diskBytes() {
    return Number(this.#number("disk_bytes"));
  }

  sync() {
    this.#number("sync");
  }

  close() {
    this.#number("close");
  }

  get lowestOffset() {
    return this.#number("lowest_offset");
  }

  get nextOffset() {
    return this.#number("next_offset");
  }

  get durableOffset() {
    return this.#number("durable_offset");
  }

  recoveryReport() {
    return this.#json("recovery_report");
  }

  verify() {
    return this.#json("verify");
  }

  segments() {
    return this.#json("segments");
  }

  /** Closes the log, if it is still open, and ignores errors. */
  free() {
    try {
      this.close();
    } catch {
      // The log is already closed, or the module has trapped.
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
   * Calls a function of the module with the log's handle.
   *
   * @template {Name} N
   * @param {N} name
   * @param {Arguments<N>} args
   * @returns {ReturnType<Exports[N]>}
   */
  #number(name, ...args) {
    return this.#guard(() => check(this.#exports, /** @type {any} */ (this.#exports[name])(this.#handle, ...args)));
  }

  /** @template {Name} N @param {N} name @param {Arguments<N>} args */
  #bytes(name, ...args) {
    return unpack(this.#exports, /** @type {bigint} */ (this.#number(name, ...args)));
  }

  /** @template {Name} N @param {N} name @param {Arguments<N>} args */
  #numbers(name, ...args) {
    return new BigUint64Array(this.#bytes(name, ...args).buffer);
  }

  /** @template {Name} N @param {N} name @param {Arguments<N>} args */
  #json(name, ...args) {
    return new TextDecoder().decode(this.#bytes(name, ...args));
  }

  /**
   * Runs a call into the wasm module, and puts the directory's real path into error messages. After a trap, all calls
   * throw.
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
      if (error instanceof WebAssembly.RuntimeError) throw (this.#failure = trapped(this.#runner.lastWords || error.message));
      const { message, ...sent } = sendError(error);
      throw receiveError({ ...sent, message: message.replaceAll(this.#name, this.#runner.directory) });
    }
  }
}

/**
 * Returns the value and the timestamp of an encoded batch, or undefined unless it is one record with no other field.
 * Runs for every append, so it reads only these two fields instead of calling `decodeFrame`.
 *
 * @param {Uint8Array} request
 */
function loneValue(request) {
  let at = LENGTH_BYTES;
  /** Consumes a tag and the varint after it. Returns 0 if the field is omitted. @param {number} tag */
  const take = (tag) => {
    if (request[at] !== tag) return 0;
    at++;
    for (let number = 0, scale = 1; ; scale *= 0x80) {
      const byte = request[at++] ?? 0;
      number += (byte & 0x7f) * scale;
      if (byte < 0x80) return number;
    }
  };
  const length = take(VALUE_TAG);
  const start = at;
  at += length;
  const timestampMs = take(TIMESTAMP_TAG);
  if (at !== request.length || !Number.isSafeInteger(timestampMs)) return undefined;
  return { value: request.subarray(start, start + length), timestampMs: BigInt(timestampMs) };
}

/**
 * Converts a safe integer to a bigint. Leaves it to the wasm module to reject negative values.
 *
 * @param {number} number
 */
function toInteger(number) {
  if (!Number.isSafeInteger(number)) throw invalid(`${number} is not a whole number below 2^53; give one`);
  return BigInt(number);
}
