// The leader's side of a consumer: decides, within one call, whether records that it has passed were truncated.
//
// The log itself marks a truncation below the last commit. For the records that were yielded since, the leader knows its
// own truncations exactly. After a change of leader, the checksum of the last yielded record decides. If that differs or
// cannot be checked, the consumer goes back to its last commit, which skips nothing.

import { min } from "./bigint.js";
import { checksumOf } from "./position.js";

/** @typedef {import("./exported.js").ExportedLog} ExportedLog */
/** @typedef {import("./revisions.js").Revisions} Revisions */
/** @typedef {{ next: bigint, passed: bigint }} Stored `passed > next` marks a truncation to `next` */

/**
 * The caller has the records below `offset`, as they were at `revision`. `checksum` is that of the last of them.
 *
 * @typedef {{ offset: bigint, checksum: bigint | undefined, revision: number | undefined }} Held
 */

/**
 * How far a consumer has read. `next` is above `held.offset` after a gap or a damaged record. `left` has what it held
 * before seeking. A truncation that is marked in `told` was already reported.
 *
 * @typedef {{ next: bigint, held: Held, left: Held[], told: Stored }} Progress
 */

/** @typedef {{ next: bigint, held: Held, stored: Stored, isTruncated: boolean }} Checked */

/** How many offsets of a gap are tried to find the damaged record after it. */
const PROBED_OFFSETS_MAX = 10_000n;

/**
 * Returns where a consumer continues.
 *
 * @param {ExportedLog} log
 * @param {Revisions} revisions
 * @param {string} name
 * @param {Progress} progress
 * @returns {Checked}
 */
export function checkProgress(log, revisions, name, progress) {
  const { next, stored, isTruncated } = rewind(log, revisions, name, progress);
  const offset = min(next, progress.held.offset);
  const checksum = offset > 0n ? attempt(() => checksumOf(log.readFrame(offset - 1n))) : undefined;
  return { next, held: { offset, checksum, revision: revisions.current }, stored, isTruncated };
}

/**
 * Stores a consumer's offset, or the mark of a truncation that it was not told of.
 *
 * @param {ExportedLog} log
 * @param {Revisions} revisions
 * @param {string} name
 * @param {Progress} progress
 * @returns {Stored}
 */
export function commitProgress(log, revisions, name, progress) {
  const { next, stored, isTruncated } = rewind(log, revisions, name, progress);
  const passed = isTruncated ? [stored.passed, progress.next, next + 1n].reduce((a, b) => (a > b ? a : b)) : next;
  log.commit(name, next, passed);
  return { next, passed };
}

/** Returns the offset of the first record from `from` on, if that record is damaged. @param {ExportedLog} log @param {bigint} from */
export function findDamaged(log, from) {
  for (let offset = from; offset < from + PROBED_OFFSETS_MAX; offset++) {
    try {
      return void log.readFrame(offset);
    } catch (error) {
      const { kind } = /** @type {import("./error.js").ProglogError} */ (error);
      if (kind !== "Gap") return kind === "Corrupt" ? offset : undefined;
    }
  }
  return undefined;
}

/** @param {ExportedLog} log @param {Revisions} revisions @param {string} name @param {Progress} progress */
function rewind(log, revisions, name, { next, held, left, told }) {
  const [committed = 0n, passed = 0n] = log.openConsumer(name);
  /** Returns how much of the log below `end` is certainly as the consumer has seen it. @param {Held} held @param {bigint} end */
  const intactTo = ({ offset, checksum, revision }, end) => {
    const isIntact = () => offset <= log.lowestOffset || (checksum !== undefined && attempt(() => log.checkPosition(offset, checksum)));
    return revisions.intactTo(revision, end) ?? min(end, offset > committed && isIntact() ? offset : committed);
  };
  const ends = left.flatMap((it) => [intactTo(it, it.offset)].filter((end) => end < it.offset));
  if (passed > committed && (committed !== told.next || passed !== told.passed)) ends.push(committed);
  const end = intactTo(held, next);
  return { next: ends.reduce(min, end), stored: { next: committed, passed }, isTruncated: ends.length > 0 || end < held.offset };
}

/** Returns undefined if the record that `read` needs is gone or damaged. @template T @param {() => T} read */
function attempt(read) {
  try {
    return read();
  } catch (error) {
    if (["OffsetOutOfRange", "Gap", "Corrupt"].includes(/** @type {import("./error.js").ProglogError} */ (error).kind)) return undefined;
    throw error;
  }
}
