// Validates the arguments of the public methods, in both browsers and Node.js.

import { isBytes, toBytes } from "../frame.js";
import { ProglogError, isOutOfMemory, toProglogError } from "./error.js";
import { newBlob } from "./support.js";

/** The names of the options of `Log.open` in both browsers and Node.js. */
export const LOG_OPTIONS = ["durability", "segmentBytesMax", "indexBytesMax", "recordBytesMax", "initialOffset", "compress", "wasmUrl"];
const DURABILITIES = ["synced", "written", "buffered"];
const ARCHIVES = ["[object ArrayBuffer]", "[object Blob]", "[object File]"];
const OFFSET_MAX = 2n ** 63n - 1n;

/**
 * Returns an offset as a bigint, or rejects it. A value above the maximum would wrap in the wasm module and address
 * another record, and a number from 2^53 on may have been rounded.
 *
 * @param {unknown} offset
 */
export function checkOffset(offset) {
  const exact = Number.isSafeInteger(offset) ? BigInt(/** @type {number} */ (offset)) : offset;
  if (typeof exact !== "bigint" || exact < 0n || exact > OFFSET_MAX) {
    throw invalid(`${show(offset)} is not an offset; give a whole number from 0 to 2 ** 53 - 1, or a bigint from 0n to 2n ** 63n - 1n`);
  }
  return exact;
}

/**
 * @param {{ segmentBytesMax?: number, indexBytesMax?: number, recordBytesMax?: number, initialOffset?: bigint | number, compress?: boolean }} limits
 */
export function checkLimits({ segmentBytesMax, indexBytesMax, recordBytesMax, initialOffset = 0n, compress = false }) {
  checkOffset(initialOffset);
  if (typeof compress !== "boolean") throw invalid(`compress is ${show(compress)}; give true or false`);
  for (const [option, bytes] of Object.entries({ segmentBytesMax, indexBytesMax, recordBytesMax })) {
    if (bytes !== undefined && !(Number.isSafeInteger(bytes) && bytes > 0)) {
      throw invalid(`${option} is ${show(bytes)}; give a whole number of bytes, 1 or more`);
    }
  }
}

/**
 * Returns the wasm module's numeric code for a durability. Throws if the durability is unknown.
 *
 * @param {unknown} durability
 */
export function checkDurability(durability) {
  const promise = DURABILITIES.indexOf(/** @type {string} */ (durability)) + 1;
  if (promise === 0) throw invalid(`the durability must be one of ${DURABILITIES.join(", ")}`);
  return promise;
}

/**
 * @param {unknown} name
 * @param {string} what the kind of name, for the message
 */
export function checkName(name, what) {
  if (typeof name !== "string" || name === "") throw invalid(`${show(name)} is not a ${what}; give a string that is not empty`);
  checkBytes(name);
}

/**
 * Refuses unknown options, so that a misspelt option is not silently ignored.
 *
 * @param {unknown} options
 * @param {string} what the name of the call, for the error message
 * @param {readonly string[]} names the known options
 * @param {string} [advice] is added to the message
 */
export function checkOptions(options, what, names, advice = "") {
  if (typeof options !== "object" || options === null) {
    throw invalid(`the options of ${what} must be an object, not ${show(options)}${advice}`);
  }
  for (const name in options) {
    if (!names.includes(name)) throw invalid(`${what} has no option ${show(name)}; the options are ${names.join(", ")}${advice}`);
  }
}

/**
 * Refuses options for a call that has none, and would ignore a condition in them. An event or an index may pass.
 *
 * @param {unknown} options
 * @param {string} what the name of the call
 */
export function refuseOptions(options, what) {
  const [name] = options?.constructor?.name === "Object" ? Object.keys(options) : [];
  if (name !== undefined) throw invalid(`${what} has no option ${show(name)}; it takes no options`);
}

/**
 * @param {unknown} number
 * @param {string} what the argument's name
 */
export function checkNumber(number, what) {
  if (!Number.isSafeInteger(number) || Number(number) < 0) {
    throw invalid(`${what} is ${show(number)}; give a whole number, 0 or more`);
  }
}

/** @param {any} signal may come from another realm, where `instanceof` fails */
export function checkSignal(signal) {
  if (signal !== undefined && !(typeof signal?.aborted === "boolean" && typeof signal.addEventListener === "function")) {
    throw invalid(`${show(signal)} is not an AbortSignal; give the signal of an AbortController`);
  }
}

/**
 * Warns if a method that returns a generator gets a callback. A generator checks its arguments only when it is
 * iterated, so such a call would silently do nothing.
 *
 * @param {string} method
 * @param {unknown[]} args
 */
export function warnOfCallback(method, args) {
  if (!args.some((given) => typeof given === "function")) return;
  console.warn(`proglog: log.${method} takes no callback, and will not call this one; write \`for await (const record of log.${method}()) { … }\``);
}

/**
 * Returns an archive as a Blob. Accepts Blobs and buffers, even those of another realm.
 *
 * @param {unknown} archive
 * @returns {Blob}
 */
export function checkArchive(archive) {
  if (archive instanceof Blob) return archive;
  if (ARCHIVES.includes(Object.prototype.toString.call(archive)) || ArrayBuffer.isView(archive)) {
    return newBlob([/** @type {ArrayBuffer | Uint8Array<ArrayBuffer>} */ (archive)]);
  }
  throw invalid(`${show(archive)} is not an archive; give a Blob or bytes`);
}

/** @param {unknown} bytes */
export function checkBytes(bytes) {
  if (typeof bytes !== "string" && !isBytes(bytes)) throw invalid(`${show(bytes)} is neither a string nor a Uint8Array; give one of these`);
  asArgument(() => toBytes(bytes));
}

/**
 * Runs a task, and rethrows any error as "InvalidArgument".
 *
 * @template R
 * @param {() => R} task
 */
export function asArgument(task) {
  try {
    return task();
  } catch (error) {
    throw isOutOfMemory(error) ? toProglogError(error) : invalid(/** @type {Error} */ (error).message);
  }
}

/** @param {string} message */
export function invalid(message) {
  return new ProglogError("InvalidArgument", message);
}

/**
 * Formats a value for an error message. Gives only the type of objects and symbols, whose conversion can throw.
 *
 * @param {unknown} value
 */
function show(value) {
  if (typeof value === "string") return JSON.stringify(value.slice(0, 100));
  if (value === null) return "null";
  return typeof value === "object" || typeof value === "function" || typeof value === "symbol" ? `a value of type ${typeof value}` : `${value}`;
}
