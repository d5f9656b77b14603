// Identifies a log to the servers that it is shipped to. A server identifies a record by its offset and a random
// *source* id. A truncation lets the log reuse offsets, so it starts a new source. The sources, and the receipts for
// acknowledged records, are written alternately to two files in the log's directory. An export omits these files,
// because a copy of the log needs its own sources.
//
// The files also hold a *cursor* for each target: the offset below which nothing is left to send or to report. If the
// log's lowest offset passes a cursor, records were removed before they were sent.

import { max, min } from "./bigint.js";
import { digest, toHex } from "./digest.js";
import { indexOf, shippedBy } from "./shipment.js";

/**
 * The records from offset `from` up to the next source are shipped under `id`.
 *
 * @typedef {{ from: bigint, id: Uint8Array }} Source
 */

/**
 * A server's acknowledgement of a source's records, from local offset `first` to local offset `sequence`. `offset` is
 * the last record's offset on the server.
 *
 * @typedef {{ id: Uint8Array, first: bigint, sequence: bigint, offset: bigint }} Receipt
 */

/**
 * Says that no record of the source `id` below `next` is left to send.
 *
 * @typedef {{ id: Uint8Array, next: bigint }} Passed
 */

/**
 * @typedef {object} State
 * @property {number} generation
 * @property {Source[]} sources
 * @property {bigint | undefined} cutBelow set only during a truncation: the log's previous next offset
 */

/** @typedef {State & { receipts: (Receipt & { target: string })[], cursors: [string, bigint][] }} Stored */

/**
 * Reads and writes the two files.
 *
 * @typedef {object} SourceFiles
 * @property {(name: string) => Promise<string>} read returns "" if the file is missing
 * @property {(name: string, bytes: Uint8Array) => Promise<void>} write durably replaces the contents
 */

export const SOURCE_FILES = ["sources-0", "sources-1"];
const ID_BYTES = 16;
const DIGEST_DIGITS = 64;
/** Spaces keep a file's size the same from one write to the next, so that a write needs no free quota. */
const PADDED_TO = 4000;
/** Largest number of sources. If a log is truncated more often, some of its records are sent again. */
const SOURCES_MAX = 1000;
/** Maximum receipts per target, and in total. Once a receipt is evicted, a loss of its records goes unreported. */
const TARGET_RECEIPTS_MAX = 16;
const RECEIPTS_MAX = 256;
/** Largest number of cursors. The one that has not changed for the longest time is evicted. */
const CURSORS_MAX = 256;

/** A log's sources, in the order of their offsets. */
export class Sources {
  #files;
  /** @type {State | undefined} */
  #state;
  /** The receipts, oldest first. `target` is the URL of the server's log. @type {(Receipt & { target: string })[]} */
  #receipts;
  /** The cursors by target. @type {Map<string, bigint>} */
  #cursors;

  /** Reads the sources of a log. @param {SourceFiles} files */
  static async open(files) {
    const states = await Promise.all(SOURCE_FILES.map((name) => read(files, name)));
    const latest = states.reduce((a, b) => ((b?.generation ?? -1) > (a?.generation ?? -1) ? b : a), undefined);
    return new Sources(files, latest);
  }

  /**
   * Removes the sources that an earlier log left in the directory.
   *
   * @param {SourceFiles} files
   */
  static async remove(files) {
    for (const name of SOURCE_FILES) {
      // Empty the file instead of deleting it, because a recreated file's name would not be durable at once.
      if (await files.read(name)) await files.write(name, new Uint8Array());
    }
  }

  /**
   * Use {@link Sources.open}.
   *
   * @param {SourceFiles} files
   * @param {Stored | undefined} state
   */
  constructor(files, state) {
    this.#receipts = state?.receipts ?? [];
    this.#cursors = new Map(state?.cursors);
    this.#files = files;
    this.#state = state;
  }

  /** Whether the log has sources yet. It gets the first one when it is shipped for the first time. */
  get isUsed() {
    return this.#state !== undefined;
  }

  /** Returns the sources, at least one. The first one also identifies any records below its offset. */
  async list() {
    if (!this.#state) await this.#write([{ from: 0n, id: newId() }], undefined);
    return /** @type {State} */ (this.#state).sources;
  }

  /**
   * Returns the receipts from a server's log, oldest first. Gives a new target its cursor.
   *
   * @param {string} target
   * @param {bigint} lowestOffset
   * @returns {Promise<Receipt[]>}
   */
  async receipts(target, lowestOffset) {
    const receipts = this.#receiptsOf(target);
    if (this.#cursors.has(target)) return receipts;
    const sources = await this.list();
    // Version 0.7.0 stored receipts, but no cursors.
    this.#setCursor(target, receipts.length > 0 ? max(shippedBy(receipts, sources), sources[0]?.from ?? 0n) : lowestOffset);
    // A log must be shipped even if its storage is full. The next write includes the cursor.
    await this.#write(sources, this.#state?.cutBelow).catch(() => {});
    return receipts;
  }

  /**
   * Replaces the receipts for `target`, and moves its cursor. The change takes effect in memory even if the write fails.
   *
   * @param {string} target
   * @param {Receipt[]} receipts
   * @param {Passed | undefined} passed
   * @param {bigint} lowestOffset
   */
  async keepReceipts(target, receipts, passed, lowestOffset) {
    const sources = await this.list();
    const shipped = shippedBy(receipts, sources);
    let cursor = max(this.#cursors.get(target) ?? lowestOffset, shipped);
    // The server has lost records. Those that are still here have to be sent again.
    if (shipped < shippedBy(this.#receiptsOf(target), sources)) cursor = min(cursor, max(shipped, lowestOffset));
    const n = passed ? indexOf(sources, passed) : -1;
    // A truncation may have ended the source in the meantime.
    if (passed && n >= 0) cursor = max(cursor, min(passed.next, sources[n + 1]?.from ?? passed.next));
    this.#setCursor(target, cursor);
    const own = receipts.slice(-TARGET_RECEIPTS_MAX).map((receipt) => ({ ...receipt, target }));
    this.#receipts = [...this.#receipts.filter((receipt) => receipt.target !== target), ...own].slice(-RECEIPTS_MAX);
    await this.#write(sources, this.#state?.cutBelow);
  }

  /** Returns the offset below which nothing is left to send to `target`, or to report. @param {string} target */
  cursor(target) {
    return this.#cursors.get(target);
  }

  /**
   * Durably records the next offset before a truncation of the log's end. All records must already be durable.
   *
   * @param {bigint} nextOffset
   */
  async cutting(nextOffset) {
    await this.#write(await this.list(), nextOffset);
  }

  /**
   * Clears the mark that `cutting` stored, and starts a new source if records were removed. Called after a truncation,
   * and on open in case a crash interrupted one.
   *
   * @param {{ lowestOffset: bigint, nextOffset: bigint }} log
   */
  async settle(log) {
    const state = this.#state;
    if (state?.cutBelow === undefined) return;
    if (log.nextOffset < state.cutBelow) await this.renew(log);
    else await this.#write(state.sources, undefined);
  }

  /**
   * Starts a new source for the records that are appended from now on.
   *
   * @param {{ lowestOffset: bigint, nextOffset: bigint }} log
   */
  async renew({ lowestOffset, nextOffset }) {
    const before = (await this.list()).filter(({ from }) => from < nextOffset);
    // Remove the first sources if the log has no records of them left, or if there are too many.
    while (before[1] && (before[1].from <= lowestOffset || before.length >= SOURCES_MAX)) before.shift();
    for (const [target, cursor] of this.#cursors) this.#cursors.set(target, min(cursor, nextOffset));
    await this.#write([...before, { from: nextOffset, id: newId() }], undefined);
  }

  /** @param {string} target */
  #receiptsOf(target) {
    return this.#receipts.filter((receipt) => receipt.target === target);
  }

  /** @param {string} target @param {bigint} cursor */
  #setCursor(target, cursor) {
    const others = [...this.#cursors].filter(([other]) => other !== target);
    this.#cursors = new Map(others.slice(1 - CURSORS_MAX)).set(target, cursor);
  }

  /**
   * @param {Source[]} sources
   * @param {bigint | undefined} cutBelow
   */
  async #write(sources, cutBelow) {
    const state = { generation: (this.#state?.generation ?? 0) + 1, sources, cutBelow };
    const text = JSON.stringify({
      generation: state.generation,
      sources: sources.map(({ from, id }) => ({ from: `${from}`, id: toHex(id) })),
      receipts: this.#receipts.map(({ target, id, first, sequence, offset }) => [target, toHex(id), `${first}`, `${sequence}`, `${offset}`]),
      cursors: [...this.#cursors].map(([target, cursor]) => [target, `${cursor}`]),
      ...(cutBelow !== undefined && { cutBelow: `${cutBelow}` }),
    });
    const padded = text.padEnd(Math.ceil(text.length / PADDED_TO) * PADDED_TO);
    const bytes = new TextEncoder().encode((await digest(padded)) + padded);
    const name = /** @type {string} */ (SOURCE_FILES[state.generation % SOURCE_FILES.length]);
    await this.#files.write(name, bytes);
    this.#state = state;
  }
}

/**
 * Reads a file. Returns undefined if the file is missing or damaged.
 *
 * @param {SourceFiles} files
 * @param {string} name
 * @returns {Promise<Stored | undefined>}
 */
async function read(files, name) {
  const text = await files.read(name);
  if (!text) return undefined;
  const json = text.slice(DIGEST_DIGITS);
  if ((await digest(json)) !== text.slice(0, DIGEST_DIGITS)) return undefined;
  const { generation, sources, receipts = [], cursors = [], cutBelow } = JSON.parse(json);
  return {
    generation,
    sources: sources.map((/** @type {any} */ { from, id }) => ({ from: BigInt(from), id: fromHex(id) })),
    receipts: receipts.map((/** @type {any} */ [target, id, first, sequence, offset]) => {
      return { target, id: fromHex(id), first: BigInt(first), sequence: BigInt(sequence), offset: BigInt(offset) };
    }),
    cursors: cursors.map((/** @type {any} */ [target, cursor]) => [target, BigInt(cursor)]),
    cutBelow: cutBelow === undefined ? undefined : BigInt(cutBelow),
  };
}

function newId() {
  return crypto.getRandomValues(new Uint8Array(ID_BYTES));
}

/** @param {string} digits */
function fromHex(digits) {
  return Uint8Array.from(digits.match(/../g) ?? [], (byte) => parseInt(byte, 16));
}
