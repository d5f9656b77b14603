// Reads the records of a scan or a subscription in batches. During a long replay, it requests the next batch early, so
// that the worker reads and verifies it while the page decodes the current one.

import { FrameReader } from "../frame.js";
import { ProglogError } from "./error.js";

/** How many bytes a scan reads at a time. */
export const SCANNED_BYTES = 256 << 10;
/** How many it reads after a removal. Few, because a caller may remove something after every record. */
const RESCANNED_BYTES = 4 << 10;
export const NO_RECORDS = new FrameReader(new Uint8Array());

export class ReadAhead {
  #calls;
  #queue;
  #isClosed;
  /** The bytes read since the start or the last removal. */
  #bytes = 0;
  /**
   * The batch that was requested early. It is valid while the log has this revision. `frames` is undefined after a failure.
   *
   * @type {{ from: bigint, revision: number | undefined, frames: Promise<import("../frame.js").Bytes | undefined> } | undefined}
   */
  #early;

  /**
   * @param {import("./base.js").Calls} calls
   * @param {import("./queue.js").Queue} queue
   * @param {() => boolean} isClosed
   */
  constructor(calls, queue, isClosed) {
    this.#calls = calls;
    this.#queue = queue;
    this.#isClosed = isClosed;
  }

  /**
   * Reads the next records. Returns `undefined` if the caller has to correct its position, because another tab's
   * truncation reached the leader just before the read.
   *
   * @param {(call: string, ...args: any[]) => Promise<any>} call
   * @param {bigint} from
   * @param {boolean} isStale whether a removal has made the last read useless
   * @param {() => boolean} isOvertaken called after a failed read, whose answer has updated the offsets
   */
  async read(call, from, isStale, isOvertaken) {
    const early = this.#early;
    this.#early = undefined;
    let frames = early?.from === from && !this.#isClosed() ? await early.frames : undefined;
    try {
      // An early batch without records would hide those that were appended after it was read.
      const isValid = frames && early?.revision === this.#calls.revision && new FrameReader(frames).next();
      if (!isValid) frames = await call("readBatch", from, isStale ? RESCANNED_BYTES : SCANNED_BYTES);
    } catch (error) {
      if (error instanceof ProglogError && error.kind === "OffsetOutOfRange" && isOvertaken()) return undefined;
      throw error;
    }
    const batch = /** @type {import("../frame.js").Bytes} */ (frames);
    const records = new FrameReader(batch);
    this.#bytes = isStale ? 0 : this.#bytes + batch.length;
    // Many callers want only a few records, so wait until more than one batch was needed.
    if (this.#bytes > SCANNED_BYTES && this.#bytes > batch.length) this.#requestAfter(records.last()?.offset);
    return records;
  }

  /** @param {bigint | undefined} offset */
  #requestAfter(offset) {
    const { revision, offsets } = this.#calls;
    if (offset === undefined || offset + 1n >= offsets.nextOffset) return;
    const from = offset + 1n;
    // If this fails, `read` tries again and reports the error in its turn.
    const frames = this.#queue.read((call) => call("readBatch", from, SCANNED_BYTES)).catch(() => undefined);
    this.#early = { from, revision, frames };
  }
}
