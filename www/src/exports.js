// Calls the exports of the wasm module, which the native program calls too. docs/embed/module.md describes them.

import { toBytes } from "../frame.js";
import { checkDurability } from "./check.js";
import { MEMORY_ADVICE, ProglogError } from "./error.js";

/**
 * The module's raw exports that this package calls. A function that returns bytes gives their place as
 * `length << 32 | pointer`; they are valid until the next call. A negative result is a status, and `last_error` returns
 * the message.
 *
 * @typedef {object} Exports
 * @property {WebAssembly.Memory} memory
 * @property {() => number} abi_version
 * @property {(length: number) => number} alloc
 * @property {(pointer: number, length: number) => number} dealloc
 * @property {(name: number, nameLength: number, flags: number, segmentBytesMax: bigint,
 *   indexBytesMax: bigint, recordBytesMax: bigint, initialOffset: bigint) => number} open
 * @property {(handle: number, value: number, valueLength: number, timestampMs: bigint, promise: number, expected: bigint) => bigint} append
 * @property {(handle: number, batch: number, batchLength: number, promise: number, expected: bigint) => bigint} append_batch
 * @property {(handle: number, frames: number, framesLength: number) => number} append_frames
 * @property {(handle: number, gaps: number, gapsLength: number) => bigint} apply_gaps
 * @property {(handle: number, next: bigint, cause: number) => number} skip_to
 * @property {(handle: number, id: number, idLength: number) => bigint} producer_last
 * @property {(handle: number, offset: bigint) => bigint} read
 * @property {(handle: number, from: bigint, bytesMax: number) => bigint} read_batch
 * @property {(handle: number, offset: bigint) => number} truncate_before
 * @property {(handle: number, offset: bigint) => number} redact
 * @property {(handle: number, timestampMs: bigint) => bigint} first_since
 * @property {(handle: number, offset: bigint) => number} truncate_after
 * @property {(handle: number, offset: bigint, expected: bigint) => number} truncate_after_if
 * @property {(handle: number) => number} reset
 * @property {(handle: number, memoryBytesMax: bigint, tombstonesKeptMs: bigint, nowMs: bigint) => bigint} compact
 * @property {(handle: number, bytesMax: bigint, ageMaxMs: bigint, nowMs: bigint, how: number) => bigint} limit_disk
 * @property {(handle: number) => bigint} disk_bytes
 * @property {(handle: number, name: number, nameLength: number) => bigint} open_consumer
 * @property {(handle: number, name: number, nameLength: number, next: bigint, passed: bigint) => number} commit
 * @property {(handle: number) => bigint} consumers
 * @property {(handle: number, name: number, nameLength: number) => number} remove_consumer
 * @property {(handle: number, offset: bigint, checksum: bigint) => number} check_position
 * @property {(handle: number) => number} compress
 * @property {(handle: number) => number} close_idle_files
 * @property {(handle: number) => number} sync
 * @property {(handle: number) => number} close
 * @property {(handle: number) => bigint} lowest_offset
 * @property {(handle: number) => bigint} next_offset
 * @property {(handle: number) => bigint} durable_offset
 * @property {(handle: number, offset: bigint) => bigint} locate
 * @property {(handle: number) => bigint} recovery_report
 * @property {(handle: number) => bigint} verify
 * @property {(handle: number) => bigint} segments
 * @property {() => bigint} last_error
 * @property {() => bigint} last_conflict
 */

const ABI_VERSION = 3;
/** A flag of `open`. */
const COMPRESS = 8;

/** The error kinds for the status codes -1, -2 and so on. */
const KINDS = /** @type {const} */ ([
  "InvalidArgument",
  "OffsetOutOfRange",
  "Corrupt",
  "Poisoned",
  "Locked",
  "ReadOnly",
  "Closed",
  "TooLarge",
  "IndexFull",
  "Io",
  "OutOfMemory",
  "Conflict",
  "SequenceConflict",
  "Gap",
  "StorageFull",
]);

/**
 * Opens the log with this name, and creates it if it does not exist.
 *
 * @param {Exports} exports
 * @param {string} name
 * @param {import("./node.js").Options} options
 * @returns {number} its handle
 */
export function openHandle(exports, name, options) {
  const version = exports.abi_version();
  if (version !== ABI_VERSION) {
    throw new Error(`the wasm module has ABI version ${version}, and this code needs ${ABI_VERSION}; use both from the same version of proglog`);
  }
  const { durability = "synced", segmentBytesMax = 0, indexBytesMax = 0, recordBytesMax = 0, initialOffset = 0n } = options;
  const flags = ((checkDurability(durability) - 1) << 1) | (options.compress ? COMPRESS : 0);
  const limits = /** @type {const} */ ([BigInt(segmentBytesMax), BigInt(indexBytesMax), BigInt(recordBytesMax)]);
  const handle = withBytes(exports, toBytes(name), (pointer, length) =>
    exports.open(pointer, length, flags, ...limits, BigInt(initialOffset)),
  );
  return check(exports, handle);
}

/**
 * Runs `call` with a copy of these bytes in the module's memory.
 *
 * @template T
 * @param {Exports} exports
 * @param {Uint8Array} bytes
 * @param {(pointer: number, length: number) => T} call
 * @returns {T}
 */
export function withBytes(exports, bytes, call) {
  const { length } = bytes;
  // The module cannot allocate 0 bytes, and needs no buffer for them.
  if (length === 0) return call(0, 0);
  const pointer = allocate(exports, length);
  try {
    new Uint8Array(exports.memory.buffer, pointer, length).set(bytes);
    return call(pointer, length);
  } finally {
    exports.dealloc(pointer, length);
  }
}

/** Throws "OutOfMemory" unless the module can allocate this many bytes. @param {Exports} exports @param {number} length */
export function checkMemory(exports, length) {
  if (length > 0) exports.dealloc(allocate(exports, length), length);
}

/** @param {Exports} exports @param {number} length */
function allocate(exports, length) {
  const pointer = exports.alloc(length) >>> 0;
  if (pointer === 0) throw new ProglogError("OutOfMemory", `the wasm module has no memory left for ${length} bytes; ${MEMORY_ADVICE}`);
  return pointer;
}

/**
 * Returns `result` unless it is negative. Otherwise throws the module's last error, with its `kind` and `conflict`.
 *
 * @template {number | bigint} T
 * @param {Exports} exports
 * @param {T} result
 * @returns {T}
 */
export function check(exports, result) {
  if (result >= 0) return result;
  const message = new TextDecoder().decode(unpack(exports, exports.last_error()));
  const kind = KINDS[-Number(result) - 1];
  const isConflict = kind === "Conflict" || kind === "SequenceConflict";
  const conflict = isConflict ? [...new BigUint64Array(unpack(exports, exports.last_conflict()).buffer)] : undefined;
  throw Object.assign(new Error(message), { kind, conflict });
}

/**
 * Copies bytes out of the module's memory. `packed` is `length << 32 | pointer`.
 *
 * @param {Exports} exports
 * @param {bigint} packed
 */
export function unpack(exports, packed) {
  const pointer = Number(packed & 0xffff_ffffn);
  return new Uint8Array(exports.memory.buffer, pointer, Number(packed >> 32n)).slice();
}
