// Selects the frames that are sent to a server in one request: whole batches, as they are in the stores.
// Also tells how far a server's receipts reach.

import { decodeFrame, LENGTH_BYTES } from "../frame.js";
import { max, min } from "./bigint.js";

const OFFSET_MAX = 2n ** 63n - 2n;
/** The first 32 bytes of XXH3's default secret, as little-endian words. */
const SECRET = [0xbe4b_a423_396c_feb8n, 0x1cad_21f7_2c81_017cn, 0xdb97_9083_e96d_d4den, 0x1f67_b3b7_a4a4_4072n];

/**
 * @typedef {object} Shipment
 * @property {Uint8Array} frames whole batches; empty if there is nothing to send yet
 * @property {number} batches number of batches
 * @property {bigint} next the offset after these batches
 * @property {bigint | undefined} [first] the offset of the first record
 * @property {bigint | undefined} last the offset of the last record, if there is one
 * @property {boolean} isLast whether the source is fully sent and a newer source follows it
 * @property {number | undefined} [revision] the log's revision at the read
 * @property {{ from: bigint } & import("./sources.js").Passed} [removed] the range of records that were removed before they were sent
 */

/**
 * Returns the offset below which all records are on the server, according to the receipts.
 *
 * @param {import("./sources.js").Receipt[]} receipts
 * @param {import("./sources.js").Source[]} sources
 */
export function shippedBy(receipts, sources) {
  const ends = sources.map((source, n) => {
    const end = (receipts[indexOf(receipts, source)]?.sequence ?? -1n) + 1n;
    return min(end, sources[n + 1]?.from ?? end);
  });
  return ends.reduce(max, 0n);
}

/**
 * Returns the whole batches at the beginning of these frames: as many as fit into `bytesMax`, but at least one. Leaves
 * out the last batch if it may have more records after these frames.
 *
 * @param {import("../frame.js").Bytes} frames
 * @param {bigint} from the offset of the first frame
 * @param {bigint} end the source's end: frames from this offset on are ignored
 * @param {number} bytesMax
 * @param {boolean} isAll whether the source has no records after these frames
 * @returns {Omit<Shipment, "isLast"> & { reached: bigint }} `reached` is the offset after the last frame examined
 */
export function wholeBatches(frames, from, end, bytesMax, isAll) {
  let whole = { bytes: 0, batches: 0, next: from, last: /** @type {bigint | undefined} */ (undefined), batchLast: -1n };
  let batches = 0;
  let reached = from;
  let first = whole.last;
  let last = whole.last;
  // The last offset of the current batch.
  let batchLast = -1n;
  const view = new DataView(frames.buffer, frames.byteOffset, frames.byteLength);
  let at = 0;
  while (at < frames.length) {
    const bytes = LENGTH_BYTES + Number(view.getBigUint64(at));
    const { offset, batchRemaining, isGap } = decodeFrame(frames.subarray(at, at + bytes));
    if (offset >= end) {
      reached = end;
      break;
    }
    reached = offset + 1n;
    if (!isGap) {
      if (offset > batchLast) {
        // A new batch begins, so the previous one is complete, even if its last records were removed.
        if (last !== undefined) whole = { bytes: at, batches, next: offset, last, batchLast };
        batches += 1;
        batchLast = offset + BigInt(batchRemaining);
      }
      first ??= offset;
      last = offset;
    }
    if (whole.batches > 0 && at + bytes > bytesMax) break;
    at += bytes;
    if (offset >= batchLast) whole = { bytes: at, batches, next: offset + 1n, last, batchLast };
  }
  if (isAll && whole.batches === 0) whole = { bytes: at, batches, next: end, last, batchLast };
  const { bytes, batchLast: expectedLast, ...rest } = whole;
  // A server ignores a batch that lacks its last record, unless a gap shows that the record was removed.
  const gap = rest.last !== undefined && rest.last < expectedLast ? gapAfter(rest.last) : [];
  const sent = new Uint8Array(bytes + gap.length);
  sent.set(frames.subarray(0, bytes));
  sent.set(gap, bytes);
  return { frames: sent, ...rest, first, reached };
}

/**
 * Returns a gap frame for all offsets after `last`; see core/FORMAT.md. A server stores no gaps, so it only ends the request's last batch.
 *
 * @param {bigint} last
 */
function gapAfter(last) {
  /** @type {(number: bigint) => number[]} */
  const varint = (number) => (number < 0x80n ? [Number(number)] : [Number(number & 0x7fn) | 0x80, ...varint(number >> 7n)]);
  // The fields `offset`, `gap_records`, `gap_cause` (skipped), and the tag of `checksum`.
  const fields = [0x10, ...varint(OFFSET_MAX), 0x60, ...varint(OFFSET_MAX - last), 0x68, 3, 0x79];
  const frame = new Uint8Array(LENGTH_BYTES + fields.length + 8);
  const view = new DataView(frame.buffer);
  frame.set(fields, LENGTH_BYTES);
  view.setBigUint64(0, BigInt(frame.length - LENGTH_BYTES));
  view.setBigUint64(frame.length - 8, shortXxh3(view, frame.length - 9), true);
  return frame;
}

/** Returns the XXH3-64 with seed 0 of the first 17 to 32 bytes. @param {DataView} view @param {number} bytes */
function shortXxh3(view, bytes) {
  const [a = 0n, b = 0n, c = 0n, d = 0n] = [0, 8, bytes - 16, bytes - 8].map((at, n) => view.getBigUint64(at, true) ^ (SECRET[n] ?? 0n));
  const fold = (/** @type {bigint} */ wide, /** @type {bigint} */ bits) => BigInt.asUintN(64, wide ^ (wide >> bits));
  const sum = BigInt.asUintN(64, BigInt(bytes) * 0x9e37_79b1_85eb_ca87n + fold(a * b, 64n) + fold(c * d, 64n));
  return fold(BigInt.asUintN(64, fold(sum, 37n) * 0x1656_6791_9e37_79f9n), 32n);
}

/**
 * @param {{ id: Uint8Array }[]} all
 * @param {{ id: Uint8Array }} one
 */
export function indexOf(all, one) {
  return all.findIndex(({ id }) => `${id}` === `${one.id}`);
}
