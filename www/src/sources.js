// Identifies a log to the servers that it is shipped to. A server knows each record by its offset and by the id of its
// source. If a truncation lets the log use offsets again, a new source begins there. The sources, and the receipts for what
// servers have acknowledged, are kept in two files beside the log's own, which are written in turn. An export leaves
// these files out, because a copy is another log.

import { digest, toHex } from "./digest.js";

/**
 * The id of the records from an offset on, up to the next source.
 *
 * @typedef {{ from: bigint, id: Uint8Array }} Source
 */

/**
 * Says that a server has acknowledged the records of a source from the offset `first` to the offset `sequence`.
 * `offset` is that of the last one on the server.
 *
 * @typedef {{ id: Uint8Array, first: bigint, sequence: bigint, offset: bigint }} Receipt
 */

/**
 * @typedef {object} State
 * @property {number} generation
 * @property {Source[]} sources
 * @property {bigint | undefined} cutBelow set during a truncation: the log's next offset before it
 */

/** @typedef {State & { receipts: (Receipt & { target: string })[] }} Stored */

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
/** Largest number of sources. If a log is truncated more often, some of its records are sent again. */
const SOURCES_MAX = 1000;
/** Largest number of receipts for one target, and in all. Without its receipt, a loss on the server is not reported. */
const TARGET_RECEIPTS_MAX = 16;
const RECEIPTS_MAX = 256;

/** A log's sources, in the order of their offsets. */
export class Sources {
  #files;
  /** @type {State | undefined} */
  #state;
  /** The receipts, oldest first, each with the server's log that it is from. @type {(Receipt & { target: string })[]} */
  #receipts;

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
   * Returns the receipts from a server's log, oldest first.
   *
   * @param {string} target
   * @returns {Receipt[]}
   */
  receipts(target) {
    return this.#receipts.filter((receipt) => receipt.target === target);
  }

  /**
   * Replaces the receipts from a server's log. If they cannot be written, they are kept in memory all the same.
   *
   * @param {string} target
   * @param {Receipt[]} receipts
   */
  async keepReceipts(target, receipts) {
    const own = receipts.slice(-TARGET_RECEIPTS_MAX).map((receipt) => ({ ...receipt, target }));
    this.#receipts = [...this.#receipts.filter((receipt) => receipt.target !== target), ...own].slice(-RECEIPTS_MAX);
    await this.#write(await this.list(), this.#state?.cutBelow);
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
   * Completes the change that `cutting` began: after the truncation, or when the log is opened after a stop in the
   * middle of it. Starts a new source if records were removed.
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
    await this.#write([...before, { from: nextOffset, id: newId() }], undefined);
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
      ...(cutBelow !== undefined && { cutBelow: `${cutBelow}` }),
    });
    const bytes = new TextEncoder().encode((await digest(text)) + text);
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
  const json = text.slice(DIGEST_DIGITS);
  if ((await digest(json)) !== text.slice(0, DIGEST_DIGITS)) return undefined;
  const { generation, sources, receipts = [], cutBelow } = JSON.parse(json);
  return {
    generation,
    sources: sources.map((/** @type {any} */ { from, id }) => ({ from: BigInt(from), id: fromHex(id) })),
    receipts: receipts.map((/** @type {any} */ [target, id, first, sequence, offset]) => {
      return { target, id: fromHex(id), first: BigInt(first), sequence: BigInt(sequence), offset: BigInt(offset) };
    }),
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
