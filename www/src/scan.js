// Implements `Log.scan`: yields the records that a log has, oldest or newest first.

import { decodeFrames } from "../frame.js";
import { max, min } from "./bigint.js";
import { checkNumber, checkOffset, checkOptions, invalid } from "./check.js";
import { ProglogError } from "./error.js";
import { LastRecord } from "./last_record.js";
import { NO_RECORDS, ReadAhead, SCANNED_BYTES } from "./read_ahead.js";

/** @typedef {import("../frame.js").LogRecord} LogRecord */
/** @typedef {import("./reader.js").Connection} Connection */
/** @typedef {{ from: bigint | undefined, to: bigint | undefined, limit: number }} Range */

/** How many offsets a reverse scan reads at first. It then adapts that to the size of the records. */
const WINDOW_OFFSETS = 128;

/** @param {import("./base.js").ScanOptions} options @returns {Range} */
function rangeOf(options) {
  checkOptions(options, "a scan", ["from", "to", "reverse", "limit"]);
  const { to, reverse = false, limit = Infinity } = options;
  const from = options.from ?? undefined;
  if (typeof reverse !== "boolean") throw invalid("reverse must be true or false");
  if (limit !== Infinity) checkNumber(limit, "limit");
  return { from: from === undefined ? undefined : checkOffset(from), to: to === undefined ? undefined : checkOffset(to), limit };
}

function replaced() {
  return new ProglogError("OffsetOutOfRange", "the log was truncated during the scan, which removed records that it had yielded; scan again");
}

/**
 * @param {Connection} log
 * @param {import("./base.js").ScanOptions} options
 * @returns {AsyncGenerator<LogRecord, void, void>}
 */
export async function* scanForward({ calls, queue, isClosed }, options) {
  const { from, to, limit } = rangeOf(options);
  const ahead = new ReadAhead(calls, queue, isClosed);
  let [next, left] = [from, limit];
  // A caller that has chosen the start must learn of removed records, so only other scans adapt to a truncation.
  const adapts = from === undefined;
  let isStale = false;
  const { ends } = calls;
  let seen = ends.length;
  let yieldedTo = 0n;
  const last = new LastRecord(calls);
  /** The lowest truncation that has removed yielded records. @type {bigint | undefined} */
  let cut;
  const checkNotReplaced = () => {
    for (const end of ends.slice(seen)) if (end !== undefined && end < (cut ?? yieldedTo)) cut = end;
    seen = ends.length;
    if (cut === undefined || cut >= calls.offsets.nextOffset) return;
    throw new ProglogError("OffsetOutOfRange", `the log was truncated to offset ${cut} before record ${next} was read; continue from ${cut}`);
  };
  while (left > 0 && (to === undefined || next === undefined || next < to)) {
    const { records, revision } = await queue.read(async (call) => {
      if (next === undefined || (adapts && next < calls.offsets.lowestOffset)) next = calls.offsets.lowestOffset;
      const at = next;
      const isOvertaken = () => adapts && (at < calls.offsets.lowestOffset || at > calls.offsets.nextOffset);
      const records = isOvertaken() ? NO_RECORDS : await ahead.read(call, at, isStale, isOvertaken);
      const { isInDoubt } = last;
      if (await last.isReplaced(call)) throw replaced();
      checkNotReplaced();
      // More may have been removed while the last record was compared, so read again.
      return { records: isInDoubt ? undefined : records, revision: calls.revision };
    });
    if (!records) continue;
    let record = records.next();
    if (!record) return;
    for (; record; record = records.next()) {
      if (to !== undefined && record.offset >= to) return;
      last.note(record);
      yield record;
      if (--left === 0) return;
      yieldedTo = next = record.offset + 1n;
      isStale = revision !== calls.revision;
      if (isStale) break;
    }
  }
}

/**
 * Reads windows of offsets forwards, from the last window to the first.
 *
 * @param {Connection} log
 * @param {import("./base.js").ScanOptions} options
 * @returns {AsyncGenerator<LogRecord, void, void>}
 */
export async function* scanBackward({ calls, queue }, options) {
  const { from, to, limit } = rangeOf(options);
  // The cached offsets may lack another tab's appends.
  await queue.read(async (call) => {
    await call("look");
    // Fail as a forward scan does.
    if (from !== undefined && from > calls.offsets.nextOffset) await call("readBatch", from, SCANNED_BYTES);
  });
  const { ends } = calls;
  const seen = ends.length;
  /** The records from this offset on were yielded. */
  let end = min(to ?? calls.offsets.nextOffset, calls.offsets.nextOffset);
  /** The offset after the records that are still as they were when the scan began. */
  const intactTo = () => ends.slice(seen).filter((it) => it !== undefined).reduce(min, end);
  const last = new LastRecord(calls);
  for (let [yielded, window] = [0, BigInt(Math.min(limit, WINDOW_OFFSETS))]; yielded < limit; ) {
    while (last.isInDoubt) if (await queue.read((call) => last.isReplaced(call))) throw replaced();
    const { lowestOffset, nextOffset } = calls.offsets;
    const cut = intactTo();
    if (cut < end && cut < nextOffset && yielded > 0) {
      throw new ProglogError("OffsetOutOfRange", `the log was truncated to offset ${cut} before record ${end - 1n} was read, and has grown again; scan again`);
    }
    const [below, lowest] = [yielded > 0 ? cut : min(end, nextOffset), from ?? lowestOffset];
    if (below <= lowest) return;
    // Reading below the log's lowest offset fails, so first yield what is left.
    const start = max(below - window, below > lowestOffset ? max(lowest, lowestOffset) : lowest);
    const { revision } = calls;
    /** @type {LogRecord[]} */
    let records;
    try {
      records = decodeFrames(await queue.read((call) => call("readBatch", start, SCANNED_BYTES)));
    } catch (error) {
      const kind = error instanceof ProglogError ? error.kind : undefined;
      // Yield the records after a damaged one first.
      if (kind === "Corrupt" && below - start > 1n) window = (below - start) / 2n;
      else if (kind !== "OffsetOutOfRange" || revision === calls.revision) throw error;
      continue;
    }
    if (revision !== calls.revision) continue;
    const reached = records.at(-1)?.offset;
    if (reached !== undefined && reached + 1n < below) {
      // The batch has ended early, because of its size, the end of a segment, or damage.
      window = min(below - reached - 1n, BigInt(records.length));
      continue;
    }
    const within = records.filter(({ offset }) => offset < below);
    for (const record of within.reverse()) {
      last.note(record);
      yield record;
      end = record.offset;
      if (++yielded === limit || revision !== calls.revision) break;
    }
    if (revision === calls.revision) end = start;
    // Widen the window as long as it leaves the batch half empty, or lies in a gap.
    if (within.reduce((bytes, { frame }) => bytes + frame.length, 0) < SCANNED_BYTES / 2) window *= 2n;
  }
}
