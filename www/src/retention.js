// Keeps a log near a size limit, even if its segments are larger than that. The module removes only whole segments,
// and never the active one.

import { decodeFrames } from "../frame.js";
import { ProglogError } from "./error.js";
import { reported } from "./report.js";

/** @typedef {import("./exported.js").ExportedLog} ExportedLog */
/** @typedef {import("./report.js").SegmentSummary} SegmentSummary */
/** @typedef {{ segmentBytesMax?: number, indexBytesMax?: number }} Limits the options of the log */

/** The module's defaults. */
const SEGMENT_BYTES_MAX = 64 << 20;
const INDEX_BYTES_MAX = 8 << 20;
const ENTRY_BYTES = 12;
/** The active segment is rolled once it has this part of the size limit, and at least `ROLLED_BYTES_MIN`. */
const ROLLED_PART = 1 / 8;
const ROLLED_BYTES_MIN = 4 << 10;
/** A segment with more than this part of the size limit is oversized: its removal could leave far too little. */
const OVERSIZED_PART = 1 / 4;

/**
 * Returns the size to which the log may be trimmed now. That is more than `bytesMax` if the limit is smaller than a
 * segment, and ends in an oversized one that was rolled early.
 *
 * @param {ExportedLog} log
 * @param {Limits} limits
 * @param {number} bytesMax
 */
export function bytesToKeep(log, limits, bytesMax) {
  // A limit that has room for any segment is strict.
  if ((limits.segmentBytesMax || SEGMENT_BYTES_MAX) <= bytesMax) return bytesMax;
  let bytes = 0;
  for (const segment of segmentsOf(log).reverse()) {
    const isNewest = bytes === 0;
    bytes += segment.storeBytes;
    if (bytes < bytesMax) continue;
    const isOversized = segment.storeBytes >= ROLLED_BYTES_MIN && segment.storeBytes > bytesMax * OVERSIZED_PART;
    return isOversized && (isNewest || !wasFull(log, limits, segment)) ? bytes : bytesMax;
  }
  return bytesMax;
}

/**
 * Begins a new segment if the active one has its share of the size limit.
 *
 * @param {ExportedLog} log
 * @param {Limits} limits
 * @param {number} bytesMax
 */
export function rollEarly(log, limits, bytesMax) {
  if (hasSmallSegments(limits, bytesMax)) return;
  const bytes = segmentsOf(log).at(-1)?.storeBytes ?? 0;
  const isFull = bytes > (limits.segmentBytesMax || SEGMENT_BYTES_MAX);
  if (isFull || bytes < Math.max(bytesMax * ROLLED_PART, ROLLED_BYTES_MIN)) return;
  try {
    log.roll();
  } catch (error) {
    // Retention is the way to free space, so it must succeed on a full disk, also after a failed write.
    if (!(error instanceof ProglogError && ["StorageFull", "Poisoned"].includes(error.kind))) throw error;
  }
}

/**
 * Returns whether the log's own segments suit the size limit. There may be many of them, and listing them opens each.
 *
 * @param {Limits} limits
 * @param {number} bytesMax
 */
function hasSmallSegments({ segmentBytesMax }, bytesMax) {
  return (segmentBytesMax || SEGMENT_BYTES_MAX) <= bytesMax * ROLLED_PART;
}

/**
 * Returns whether a sealed segment had no room for the batch after it.
 *
 * @param {ExportedLog} log
 * @param {Limits} limits
 * @param {SegmentSummary} segment
 */
function wasFull(log, { segmentBytesMax, indexBytesMax }, { base, next, storeBytes }) {
  const batch = firstBatch(log, next);
  const indexBytes = (Number(next - base) + batch.records) * ENTRY_BYTES;
  return storeBytes + batch.bytes > (segmentBytesMax || SEGMENT_BYTES_MAX) || indexBytes > (indexBytesMax || INDEX_BYTES_MAX);
}

/**
 * Returns the size of a segment's first batch.
 *
 * @param {ExportedLog} log
 * @param {bigint} base
 */
function firstBatch(log, base) {
  try {
    const remaining = decodeFrames(log.readFrame(base))[0]?.batchRemaining ?? 0;
    const last = base + BigInt(remaining);
    const [, position] = log.locate(last);
    return { records: remaining + 1, bytes: Number(position) + log.readFrame(last).length };
  } catch {
    // The batch is removed or damaged, which must not stop retention.
    return { records: 1, bytes: 0 };
  }
}

/** @param {ExportedLog} log @returns {SegmentSummary[]} */
function segmentsOf(log) {
  return reported(log.segments());
}
