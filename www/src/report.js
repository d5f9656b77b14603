// The reports that opening, verifying and compacting a log return.

import { camelCase } from "./error.js";

/**
 * @typedef {object} Report
 * @property {SegmentReport[]} segments the segments that were examined, lowest first
 * @property {string[]} [damagedFiles] the log's other files that are damaged or missing, if there are any
 */

/**
 * @typedef {object} SegmentReport
 * @property {bigint} base its first offset, which names its files
 * @property {bigint} next the offset after its last record
 * @property {number} storeBytes
 * @property {number} records number of intact records
 * @property {number} uncheckedRecords number of intact records without a checksum. Only the original Go proglog writes
 *   such records
 * @property {"sound" | "unfinished" | "missing" | "disagrees" | "needed"} index the state of the index file. A bad index
 *   loses no records, because it can be rebuilt from the store. "needed" means that a damaged compressed store depends on it
 * @property {TornTail | null} tornTail an unfinished end of the store, left by an unclean stop. None of its records was
 *   acknowledged
 * @property {Damage[]} damage
 * @property {Gaps} gaps offsets that were left out on purpose
 */

/**
 * @typedef {object} TornTail
 * @property {bigint} segment
 * @property {number} position
 * @property {number} bytes
 * @property {number} records number of whole records that were dropped with it
 * @property {boolean} zeros whether it has only zeros: space that was never written
 * @property {boolean} sealed whether the segment is sealed, so that these bytes stay in the store
 */

/**
 * @typedef {object} Damage
 * @property {bigint} segment
 * @property {bigint} first the first lost offset
 * @property {bigint} last the last lost offset
 * @property {number} position
 * @property {number} bytes size of the damaged part; 0 if bytes are missing
 * @property {"length" | "checksum" | "malformed" | "misplaced" | "missing"} reason
 * @property {boolean} [bytesOnly] whether no record is lost
 */

/**
 * @typedef {object} Gaps
 * @property {number} compacted
 * @property {number} skipped
 * @property {number} redacted
 * @property {number} lost
 * @property {{ first: bigint, last: bigint, cause: string | number }[]} lostStretches
 * @property {number} other
 */

/** @typedef {{ base: bigint, next: bigint, storeBytes: number }} SegmentSummary */

/**
 * @typedef {object} Compacted
 * @property {number} recordsRemoved
 * @property {number} bytesRemoved
 * @property {number} storeBytesBefore
 * @property {number} storeBytesAfter
 * @property {{ base: bigint, recordsRemoved: number, storeBytesBefore: number, storeBytesAfter: number }[]} segments
 * @property {{ base: bigint, reason: string }[]} leftAlone
 */

/** The JSON fields that hold offsets, which may exceed 2^53. */
const OFFSETS = ["base", "next", "segment", "first", "last", "offset", "lag"];
/** Matches an offset field in JSON. Cannot match within a string, because quotes are escaped there. */
const OFFSET = new RegExp(`([{,]"(?:${OFFSETS.join("|")})":)(\\d+)`, "g");

/**
 * Parses a report of the module. Returns offsets as bigints, and converts names to camelCase.
 *
 * @param {string} json
 * @returns {any}
 */
export function reported(json) {
  return JSON.parse(json.replace(OFFSET, '$1"$2"'), (name, value) => {
    if (OFFSETS.includes(name)) return BigInt(value);
    if (typeof value !== "object" || value === null || Array.isArray(value)) return value;
    return Object.fromEntries(Object.entries(value).map(([name, value]) => [camelCase(name), value]));
  });
}
