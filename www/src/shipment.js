// Selects the frames that are sent to a server in one request: whole batches, as they are in the stores.

import { decodeFrame, LENGTH_BYTES } from "../frame.js";

/**
 * @typedef {object} Shipment
 * @property {Uint8Array} frames whole batches; empty if there is nothing to send yet
 * @property {number} batches number of batches
 * @property {bigint} next the offset after these batches
 * @property {bigint | undefined} [first] the offset of the first record
 * @property {bigint | undefined} last the offset of the last record, if there is one
 * @property {boolean} isLast whether the source is fully sent and a newer source follows it
 * @property {number | undefined} [revision] the log's revision at the read
 */

/**
 * Returns the whole batches at the beginning of these frames: as many as fit into `bytesMax`, but at least one. Leaves
 * out the last batch if it may have more records after these frames.
 *
 * @param {import("../frame.js").Bytes} frames
 * @param {bigint} from the offset of the first frame
 * @param {bigint} end the source's end: frames from this offset on are ignored
 * @param {number} bytesMax
 * @returns {Omit<Shipment, "isLast"> & { reached: bigint }} `reached` is the offset after the last frame examined
 */
export function wholeBatches(frames, from, end, bytesMax) {
  let whole = { bytes: 0, batches: 0, next: from, last: /** @type {bigint | undefined} */ (undefined) };
  let batches = 0;
  let reached = from;
  let first = whole.last;
  let last = whole.last;
  // The last offset of the current batch.
  let batchLast = -1n;
  const view = new DataView(frames.buffer, frames.byteOffset, frames.byteLength);
  for (let at = 0; at < frames.length; ) {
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
        if (last !== undefined) whole = { bytes: at, batches, next: offset, last };
        batches += 1;
        batchLast = offset + BigInt(batchRemaining);
      }
      first ??= offset;
      last = offset;
    }
    if (whole.batches > 0 && at + bytes > bytesMax) break;
    at += bytes;
    if (offset >= batchLast) whole = { bytes: at, batches, next: offset + 1n, last };
  }
  const { bytes, ...rest } = whole;
  return { frames: frames.slice(0, bytes), ...rest, first, reached };
}
