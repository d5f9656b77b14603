// Reads JSON values. A log stores bytes, so an application appends `JSON.stringify(value)`.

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
