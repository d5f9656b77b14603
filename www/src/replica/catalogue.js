// The list of a device's replicas, stored in its own log. Each record is a JSON entry, and the last entry for a name wins.
//
// An entry's count of pending records is valid only while its *stamp* (size and modification time) matches the outbox's
// files. The stamp is cleared before each append. Earlier package versions do not clear it, but their writes make it
// mismatch.

import { encodeBatch } from "../../frame.js";
import { sendError } from "../error.js";
import { OwnLog } from "./logs.js";
import { SYNC, openOrReplace } from "./open_files.js";
import { FEED } from "./options.js";
import { textOf } from "./records.js";

/**
 * The options that a replica's records need. Never includes a token.
 *
 * @typedef {object} Settings
 * @property {Record<string, string> | undefined} [create] the headers that create the stream
 * @property {boolean | undefined} [revive]
 * @property {boolean} [resends] whether the application set the option `resend`
 * @property {boolean} [isHeld] whether the application has disconnected the replica
 */

/**
 * For keeper.js. An entry whose name ends in `FEED` is a kept prefix, and has only the fields from `cursor` on.
 *
 * @typedef {object} Keeping
 * @property {string} [bookmark] how far the replica has its stream; set once the feed has named it
 * @property {true | undefined} [isBehind]
 * @property {"deleted" | "expired" | "unknown" | undefined} [removal]
 * @property {number | undefined} [shareId] marks the replica's images in the shared log
 * @property {string | undefined} [cursor]
 * @property {string | undefined} [sharedCursor] differs from `cursor` once version 0.4.0 has moved the cursor
 * @property {number} [count] how many streams the cursor stands for
 * @property {number} [savedMs]
 */

/**
 * For owners.js.
 *
 * @typedef {object} Owning
 * @property {string} [owner] the hash of the user or token that a replica belongs to. In a token's entry, that of its user
 * @property {Record<string, string>} [owners] the same for the kept prefixes, by their URLs
 */

/**
 * `version` is that of a closed replica's own files. `type` is the content type of its last append. `failedReads` is for documents.js.
 *
 * @typedef {Settings & Keeping & Owning & { url?: string | undefined, pending?: number, refused?: number, stamp?: string,
 *   version?: string | undefined, type?: string | undefined, failedReads?: number }} Entry
 */

/** Ends in ".outbox" so that earlier package versions also remove this log on logout. */
export const CATALOGUE = "catalogue.outbox";
/** Changes that are not urgent are collected for this long, then written together. */
const SAVED_AFTER_MS = 500;
/** The log is rewritten once it has more than `2 * entries.size + DEAD_RECORDS_MAX` records. */
const DEAD_RECORDS_MAX = 100;

export class Catalogue {
  name = CATALOGUE;
  /** The entries by replica name. Incomplete until `load` has finished. @type {Map<string, Entry>} */
  entries = new Map();
  #files;
  #storage;
  /** @type {OwnLog | undefined} */
  #log;
  /** The stored JSON of each entry. Undefined until the log is read. @type {Map<string, string> | undefined} */
  #stored;
  /** @type {Set<string>} */
  #changed = new Set();
  #records = 0;
  #mustRewrite = false;
  /** @type {any} */
  #timer;

  /**
   * @param {import("./open_files.js").OpenFiles} files
   * @param {import("./open_files.js").Storage} storage
   */
  constructor(files, storage) {
    this.#files = files;
    this.#storage = storage;
  }

  get isLoaded() {
    return this.#stored !== undefined;
  }

  /** The names of the replicas. */
  get names() {
    return [...this.entries.keys()].filter((name) => !name.endsWith(FEED));
  }

  /** @param {number} rank */
  async load(rank) {
    if (!this.#stored) await this.create(rank);
  }

  /** @param {number} rank */
  create(rank) {
    return this.#use(rank, () => {});
  }

  /**
   * Updates an entry in memory, and schedules a save.
   *
   * @param {string} name
   * @param {Entry} fields
   */
  note(name, fields) {
    this.entries.set(name, { ...this.entries.get(name), ...fields });
    if (!this.#changed.has(name) && this.#isStored(name)) return;
    this.#changed.add(name);
    // Ignore errors: the next append saves the entry again and reports any failure.
    this.#timer ??= setTimeout(() => this.save(SYNC).catch(() => {}), SAVED_AFTER_MS);
    this.#timer.unref?.();
  }

  /**
   * Makes the changes durable.
   *
   * @param {number} rank
   * @param {string} [name] skips the save if this entry is already stored
   */
  async save(rank, name) {
    if (name !== undefined && this.#isStored(name)) return;
    this.#timer = clearTimeout(this.#timer);
    if (this.#changed.size > 0 || this.#mustRewrite) await this.#use(rank, () => this.#write());
  }

  /** Drops an entry. The next `save` erases its URL. Call `load` first. @param {string} name */
  drop(name) {
    this.#changed.delete(name);
    this.#mustRewrite = this.entries.delete(name) || this.#mustRewrite;
  }

  /**
   * Forgets all entries, and closes the files so that they can be removed.
   *
   * @param {unknown} error rejects the tasks that are waiting for the files
   */
  async clear(error) {
    this.#timer = clearTimeout(this.#timer);
    [this.entries, this.#stored, this.#changed, this.#mustRewrite] = [new Map(), new Map(), new Set(), false];
    await this.#files.release(this, error);
  }

  /** @param {import("./open_files.js").Storage} storage */
  async open(storage) {
    return [openOrReplace(storage, this.name)];
  }

  /** @param {import("./logs.js").Place[]} places */
  opened([place]) {
    const log = (this.#log = new OwnLog(/** @type {import("./logs.js").Place} */ (place)));
    if (this.#stored) return;
    const [last, stored] = [new Map(), new Map()];
    for (const { key, value } of log.records(0)) if (key && ++this.#records) last.set(key, value);
    last.forEach((value, name) => {
      stored.set(name, textOf(value));
      this.entries.set(name, Object.assign(decode(stored.get(name)), this.entries.get(name)));
    });
    this.#stored = stored;
    // Invalidate all stamps after damage: a lost record may have marked a replica as changed or disconnected.
    if (log.damage) this.#distrust();
  }

  closing() {
    this.#log?.close();
  }

  /** @param {string} name */
  #isStored(name) {
    const json = this.#stored?.get(name);
    return json !== undefined && json === encode(this.entries.get(name));
  }

  #distrust() {
    for (const entry of this.entries.values()) Object.assign(entry, { stamp: "", cursor: undefined });
    this.#stored &&= new Map();
    this.#mustRewrite = true;
  }

  /**
   * Runs a task on the log. Replaces a corrupt log, which would otherwise block all appends.
   *
   * @param {number} rank
   * @param {() => void} task
   */
  async #use(rank, task, mayReplace = true) {
    try {
      await this.#files.use(this, rank, task);
    } catch (error) {
      await this.#files.release(this, error);
      if (!mayReplace || sendError(error).kind !== "Corrupt") throw error;
      await this.#storage.remove(this.name);
      this.#distrust();
      await this.#use(rank, task, false);
    }
  }

  #write() {
    const [log, { entries }] = [/** @type {OwnLog} */ (this.#log), this];
    const isWhole = this.#mustRewrite || this.#records > 2 * entries.size + DEAD_RECORDS_MAX;
    const all = Array.from(isWhole ? entries.keys() : this.#changed, (key) => ({ key, value: encode(entries.get(key)) }));
    const records = all.filter(({ key, value }) => isWhole || value !== this.#stored?.get(key));
    log.leaveDamage();
    log.damage = undefined;
    const first = records.length > 0 ? log.append(encodeBatch(records)) : log.next;
    if (records.length > 0) log.log.sync();
    if (isWhole) log.remove(first, []);
    if (isWhole) [this.#stored, this.#records] = [new Map(), 0];
    this.#records += records.length;
    for (const { key, value } of records) this.#stored?.set(key, value);
    this.#changed.clear();
    this.#mustRewrite = false;
  }
}

/**
 * Stores a shared replica so that version 0.4.0 sees one that is not downloaded yet. That version then drops the entry
 * only if it removes the replica.
 *
 * @param {Entry} entry
 */
function encode(entry = {}) {
  const { shareId, bookmark, isBehind, removal } = entry;
  return JSON.stringify(shareId ? { ...entry, bookmark: bookmark && "", isBehind: true, shared: { bookmark, isBehind, removal } } : entry);
}

/** @param {string} json @returns {Entry} */
function decode(json) {
  const entry = JSON.parse(json);
  const { shared } = entry;
  if (!shared) return entry;
  delete entry.shared;
  // Version 0.4.0 has downloaded the stream, or has heard of its removal.
  const isOutdated = entry.bookmark || entry.removal !== shared.removal;
  return Object.assign(entry, isOutdated ? { shareId: undefined } : { bookmark: shared.bookmark, isBehind: shared.isBehind });
}
