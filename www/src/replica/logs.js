// The logs of a replica and of the catalogue. They must survive a crash between any two calls into the wasm module.

import { encodeBatch } from "../../frame.js";
import { ProglogError } from "../error.js";
import { LOST, NO_BYTES, SKIPPED, encode, recordsIn, skim, textOf } from "./records.js";

/** @typedef {import("./records.js").Bytes} Bytes */
/** @typedef {import("./records.js").Stored} Stored */

/**
 * The open files of a log.
 *
 * @typedef {object} Place
 * @property {{ directory: { erase: () => void }, close: () => Promise<void> }} files
 * @property {(options: import("../node.js").Options) => import("../exported.js").ExportedLog} open
 */

/** @typedef {{ at?: number | undefined, bytes: Bytes }} Kept bytes that the state refers to by their offset in the outbox */

/** Segments are small because a removal rewrites a whole segment. Limiting the record size is left to the server. */
const OPTIONS = /** @type {const} */ ({ durability: "buffered", segmentBytesMax: 4 << 20, recordBytesMax: 1 << 30 });
const READ_BYTES = 1 << 20;
/** Skipping this many offsets makes the log start a new segment. */
const WIDE_GAP = 5000;

/** Wraps a wasm log, with offsets as numbers instead of bigints. */
class Base {
  #place;
  #options;
  /** @type {import("../exported.js").ExportedLog | undefined} */
  #log;
  #next;

  /** @param {Place} place */
  constructor(place, segmentBytesMax = OPTIONS.segmentBytesMax) {
    this.#place = place;
    this.#options = { ...OPTIONS, segmentBytesMax };
    this.#log = place.open(this.#options);
    this.#next = Number(this.log.nextOffset);
  }

  get log() {
    if (!this.#log) throw new ProglogError("Io", "the replica's files could not be opened; try again");
    return this.#log;
  }

  close() {
    this.#log = void this.#log?.free();
  }

  /** Reopens the log after `close`. Fails if its next offset has changed. @param {Place} place */
  resume(place) {
    this.#place = place;
    this.#log = place.open(this.#options);
    if (Number(this.log.nextOffset) !== this.#next) throw new ProglogError("Io", "the replica's files have changed while they were closed");
  }

  /** The next offset. It can also be read after the log has failed, and while it is closed. */
  get next() {
    return this.#next;
  }

  /** Refreshes the cached next offset. */
  moved() {
    this.#next = Number(this.log.nextOffset);
  }

  /**
   * Yields frames from an offset on, in pieces. Gap frames may be left out.
   *
   * @param {number} from
   */
  *pieces(from) {
    if (from >= this.next) return;
    for (let at = Math.max(from, Number(this.log.lowestOffset)); at < this.next; ) {
      let frames;
      try {
        frames = this.log.readBatch(BigInt(at), READ_BYTES);
      } catch (error) {
        if (!(error instanceof ProglogError && error.kind === "Corrupt")) throw error;
        this.damaged(at++, error);
        continue;
      }
      if (frames.length === 0) return;
      at = skim(frames).next;
      yield frames;
    }
  }

  /** Yields the records and gaps from an offset on. @param {number} from */
  *records(from) {
    for (const frames of this.pieces(from)) yield* recordsIn(frames);
  }

  /**
   * Handles a damaged record. Throws by default; if an override returns, the record is skipped.
   *
   * @param {number} offset
   * @param {ProglogError} error
   */
  damaged(offset, error) {
    throw Object.assign(error, { offset });
  }

  /**
   * @param {number} next
   * @param {number} cause
   */
  skipTo(next, cause) {
    if (next <= this.next) return;
    this.log.skipTo(BigInt(next), cause);
    this.log.sync();
    this.moved();
  }

  /** Removes the records from an offset on. @param {number} offset */
  cut(offset) {
    if (offset > this.log.lowestOffset) this.log.truncateAfter(BigInt(offset - 1));
    else this.log.reset();
    this.moved();
  }

  /**
   * Removes records, and overwrites their bytes.
   *
   * @param {number} below removes all records below this offset
   * @param {number[][]} gaps further ranges to remove, which must begin at `below` or later
   */
  remove(below, gaps) {
    if (below > this.log.lowestOffset) this.log.truncateBefore(BigInt(below));
    this.log.applyGaps(below > 0 ? [[0, below - 1, SKIPPED], ...gaps] : gaps);
    this.#place.files.directory.erase();
  }
}

/** The server's frames, byte for byte, at the server's offsets. */
export class Confirmed extends Base {
  /** Appends whole batches durably. Skips batches that are already stored, and fills holes with gaps. @param {Bytes} frames */
  append(frames) {
    try {
      if (frames.length > 0) this.log.appendFrames(frames);
      return this.moved();
    } catch (error) {
      // Decode the frames only after an offset conflict, because decoding is slow.
      if (!(error instanceof ProglogError && error.kind === "Conflict")) throw error;
    }
    let [start, end, next] = [0, 0, this.next];
    for (const { frame, offset, gap, cause } of recordsIn(frames)) {
      const first = offset + 1 - (gap || 1);
      if (first !== next) {
        this.append(frames.subarray(start, end));
        this.skipTo(first < next ? offset + 1 : first, first < next ? cause : SKIPPED);
        start = first < next ? end + frame.length : end;
      }
      [end, next] = [end + frame.length, Math.max(next, offset + 1)];
    }
    this.append(frames.subarray(start));
  }
}

/** A log that exists only on this device. It cannot be downloaded again, so reads skip damaged records. */
export class OwnLog extends Base {
  /** @type {ProglogError | undefined} */
  damage;

  /**
   * @override
   * @param {number} _
   * @param {ProglogError} error
   */
  damaged(_, error) {
    this.damage = error;
  }

  /** Starts a new segment after damage, so that the damaged segment can be removed whole. */
  leaveDamage() {
    if (this.damage) this.skipTo(this.next + WIDE_GAP, LOST);
  }

  /** Appends a batch, without a sync. Returns its first offset. @param {Uint8Array} entries */
  append(entries) {
    const first = this.log.appendEntries(entries, 0, -1n);
    this.moved();
    return Number(first);
  }
}

/**
 * The log of the device's own records, whose offsets are their sequences. It also holds JSON snapshots of the replica's
 * state (the last one wins) and the bytes that they refer to. Only the device's own records have an id.
 */
export class Outbox extends OwnLog {
  /** How many bytes are no longer needed. */
  deadBytes = 0;

  /** Returns the last state and all records. Undoes a `rewrite` that was not completed by a `save`. */
  load() {
    let records = [...this.records(0)];
    const marks = records.filter(({ id, key }) => !id && key);
    const last = marks.at(-1);
    if (last?.key === "rewrite" && !this.damage) {
      this.cut(last.offset);
      records = records.filter(({ offset }) => offset < last.offset);
    }
    const state = marks.filter(({ key }) => key === "state").at(-1);
    this.leaveDamage();
    const values = new Map(records.map(({ offset, value }) => [offset, value]));
    const withBytes = (/** @type {string} */ _, /** @type {any} */ value) => {
      return typeof value?.at !== "number" ? value : { ...value, bytes: values.get(value.at)?.slice() ?? NO_BYTES };
    };
    return { state: state && JSON.parse(textOf(state.value), withBytes), records };
  }

  /**
   * Appends a state, without a sync.
   *
   * @param {object} state
   * @param {Kept[]} kept the state's binary parts. Any that are not stored yet (no `at`) are appended first
   */
  save(state, kept) {
    for (const one of kept) one.at ??= this.append(encodeBatch([{ value: one.bytes }]));
    const value = JSON.stringify(state, (name, value) => (name === "bytes" ? undefined : value));
    this.append(encodeBatch([{ key: "state", value }]));
    this.deadBytes += value.length;
  }

  /**
   * Appends records that take effect only at the next `save`. Returns their first offset.
   *
   * @param {(import("./records.js").Draft & { remaining: number })[]} drafts
   */
  rewrite(drafts) {
    const first = this.append(encodeBatch([{ key: "rewrite", value: "" }])) + 1;
    let start = 0;
    drafts.forEach(({ remaining }, n) => {
      if (!remaining || n === drafts.length - 1) this.append(encode(drafts.slice(start, (start = n + 1))));
    });
    return first;
  }
}
