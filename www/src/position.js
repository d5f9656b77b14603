// A position is an offset with the checksum of the record before it, which shows whether the log still has that record.

import { isBytes } from "../frame.js";
import { checkOffset, invalid } from "./check.js";

const CHECKSUM_BYTES = 8;

/**
 * Returns the position after a record, as text that a program can store and later give to `subscribe` as `from`. Unlike
 * an offset, it shows whether the log was truncated or restored in between. Rust programs use the same text.
 *
 * @param {import("../frame.js").LogRecord} record
 * @returns {string}
 */
export function positionAfter(record) {
  if (typeof record?.offset !== "bigint" || !isBytes(record.frame) || record.frame.length < CHECKSUM_BYTES) {
    throw invalid("positionAfter takes a record of a log; give the whole record, as in positionAfter(await log.read(0))");
  }
  return `${record.offset + 1n}-${checksumOf(record.frame).toString(16).padStart(16, "0")}`;
}

/** @param {string} text */
export function parsePosition(text) {
  const [, offset, checksum] = /^([1-9]\d{0,18})-([0-9a-f]{16})$/.exec(text.trim()) ?? [];
  if (!offset) throw invalid(`${JSON.stringify(text.slice(0, 100))} is not an offset or a position; give a number, a bigint, "end", or a result of positionAfter`);
  return { offset: checkOffset(BigInt(offset)), checksum: BigInt(`0x${checksum}`) };
}

/** Returns the last bytes of a frame. Unlike `record.checksum`, every record has them. @param {Uint8Array} frame */
export function checksumOf(frame) {
  return new DataView(frame.buffer).getBigUint64(frame.byteOffset + frame.length - CHECKSUM_BYTES);
}
