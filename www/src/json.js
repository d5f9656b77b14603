// Reads and writes JSON values. A log stores bytes, so its application appends `JSON.stringify(value)`.

import { isBytes } from "../frame.js";
import { invalid } from "./check.js";

const DECODER = new TextDecoder("utf-8", { fatal: true });

/**
 * Parses a record's value as JSON. Returns undefined if there is no record, as after a read past the end of the log, or
 * if its value is empty, as in a record that deletes its key.
 *
 * @template [T=any]
 * @param {{ value: Uint8Array, offset?: bigint } | undefined} record
 * @returns {T | undefined}
 * @throws {import("./error.js").ProglogError} "InvalidArgument" if the value is not JSON
 */
export function json(record) {
  if (record === undefined) return undefined;
  if (!isBytes(record?.value)) throw invalid("json takes a record of a log; give the whole record, as in json(await log.read(0))");
  try {
    return record.value.length > 0 ? JSON.parse(DECODER.decode(record.value)) : undefined;
  } catch (error) {
    const which = record.offset === undefined ? "the record" : `record ${record.offset}`;
    throw invalid(`${which} is not JSON (${/** @type {Error} */ (error).message}); append JSON.stringify(value), or read the bytes in record.value`);
  }
}

/**
 * Like `JSON.stringify`, but rejects a value at any depth that JSON would alter, such as NaN (to null) or a Map (to {}).
 * Allows `toJSON`, and properties that are undefined, because those read the same when they are left out.
 *
 * @param {unknown} root
 * @returns {string | undefined} undefined for undefined
 */
export function toJson(root) {
  return JSON.stringify(root, function (key, value) {
    const kind = typeof value;
    if (kind === "string" || kind === "boolean" || Number.isFinite(value)) return value;
    // An invalid Date's `toJSON` returns null.
    const altered = value === null && this[key] instanceof Date ? this[key] : value;
    const type = Object.prototype.toString.call(altered).slice(8, -1);
    if (altered === null || type === "Object" || type === "Array" || (value === undefined && !Array.isArray(this))) return value;
    const where = key ? ` at ${JSON.stringify(key)}` : "";
    throw invalid(`JSON cannot store this ${type}${where}; give a finite number, a string, a boolean, null, an array or a plain object`);
  });
}
