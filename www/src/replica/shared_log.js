// The log that a device's small, unwritten replicas share. A replica's own files, if it has any, take precedence.
//
// Each batch is some images (see image.js), followed by a *trailer* that names them. A replica's last image wins.
// Opening reads only the trailers, from the last to the first. They have no URLs or contents, so they are never erased.
//
// An image that may have removed records is erased after its successor is durable. The trailer lists its offset, so
// that the next start finishes the erasure. Other outdated images stay until the log is rewritten.
//
// An image is valid only while the catalogue's entry has its `shareId`. So dropping the entry removes the replica, even
// for a leader of an earlier version, which does not know this log.

import { encodeBatch } from "../../frame.js";
import { sendError } from "../error.js";
import { OwnLog } from "./logs.js";
import { CALL, isFull, openOrReplace } from "./open_files.js";
import { SKIPPED, recordsIn, textOf } from "./records.js";

/** @typedef {import("./records.js").Bytes} Bytes */
/** @typedef {Pick<import("./copy.js").Copy, "bookmark" | "version"> & { shareId?: number }} Label */
/** @typedef {Label & { name: string, bytes: Bytes, erases?: boolean }} Write `erases` erases the replica's earlier images */
/** @typedef {{ named: [name: string, bytes: number, bookmark: string, version: string, shareId: number][], dropped: string[], erased: number[] }} Trailer */

/** An erasure rewrites a whole segment. */
const SEGMENT_BYTES_MAX = 512 << 10;
const BATCH_BYTES = 128 << 10;
/** The log is rewritten once it has taken twice the bytes of its current images, and this many more. */
const DEAD_BYTES_MAX = 1 << 20;
/** An erasure can leave a short segment, so it counts as this many bytes. */
const ERASURE_BYTES = 64 << 10;
const RETRIED_MS = 1000;

export class SharedLog {
  /** Ends in ".confirmed" so that earlier package versions also remove this log on logout. */
  name = "shared.confirmed";
  #files;
  #storage;
  #catalogue;
  #onLost;
  /** @type {OwnLog} */
  #log = /** @type {any} */ (undefined);
  /** Each replica's images, by its name. The other fields describe the last. @type {Map<string, Label & { bytes: number, offsets: number[] }>} */
  #index = new Map();
  #isIndexed = false;
  /** @type {Promise<void> | undefined} */
  #loaded;
  /** Whether the images have been checked against the catalogue. */
  #isLoaded = false;
  /** @type {Promise<void> | undefined} */
  #removal;
  #lastId = Number(crypto.getRandomValues(new Uint32Array(1))[0]) >>> 3;
  #writtenBytes = 0;
  /** The replicas that the next trailer drops. @type {Set<string>} */
  #dropped = new Set();
  /** The offsets that still have to be erased. @type {number[]} */
  #erased = [];
  /** @type {OwnLog["damage"]} */
  #damage;
  /** @type {any} */
  #timer;

  /**
   * @param {import("./open_files.js").OpenFiles} files
   * @param {import("./open_files.js").Storage} storage
   * @param {import("./catalogue.js").Catalogue} catalogue
   * @param {(name: string) => void} onLost is called for a replica whose image is damaged or evicted
   */
  constructor(files, storage, catalogue, onLost) {
    this.#catalogue = catalogue;
    this.#files = files;
    this.#storage = storage;
    this.#onLost = onLost;
  }

  get isEmpty() {
    return this.#index.size === 0;
  }

  /** Describes a replica's image, if it has one. Call `load` first. @param {string} name */
  get(name) {
    return !this.#isLoaded || this.#dropped.has(name) ? undefined : this.#index.get(name);
  }

  /** Returns a `shareId` that no earlier image of a replica has. */
  newId() {
    return ++this.#lastId;
  }

  /** Allows images of these replicas. Await it before writing them. @param {string[]} names */
  async admit(names) {
    const catalogue = this.#catalogue;
    for (const name of names) if (catalogue.entries.has(name) && !this.#shareIdOf(name)) catalogue.note(name, { shareId: this.newId() });
    if (names.length > 0) await catalogue.save(CALL, names.length > 1 ? undefined : names[0]);
  }

  /** Reads the trailers, once, and erases invalid images soon. Does not create the log. */
  load() {
    const load = async () => {
      const isThere = (await this.#storage.stamp(this.name)) !== undefined;
      if (isThere && !this.#isLoaded) await Promise.all([this.#catalogue.load(CALL), this.use(() => {})]);
      for (const [name, { shareId }] of this.#index) if (shareId !== this.#shareIdOf(name)) this.#dropped.add(name);
      this.#isLoaded = true;
      if (isThere) this.#saveAfter(0);
    };
    return (this.#loaded ??= load().catch((error) => ((this.#loaded = undefined), Promise.reject(error))));
  }

  /**
   * Runs a task that may call `read` and `write`. Replaces a log that is too damaged to open.
   *
   * @template T
   * @param {() => T} task
   */
  async use(task) {
    let hasBegun = false;
    try {
      return await this.#files.use(this, CALL, () => ((hasBegun = true), task()));
    } catch (error) {
      if (hasBegun || sendError(error).kind !== "Corrupt") throw error;
      await this.#storage.remove(this.name);
      this.#isIndexed = false;
      return this.#files.use(this, CALL, task);
    }
  }

  /** Returns a replica's encoded image, unless it has none or that is damaged. @param {string} name */
  read(name) {
    const offset = this.get(name)?.offsets.at(-1);
    if (offset === undefined) return undefined;
    const bytes = this.#guard(() => this.#recordAt(offset))?.value;
    if (!bytes) this.#lose(name);
    return bytes;
  }

  /** Like `read` for each name, but reads neighbours together. @param {string[]} names */
  readAll(names) {
    /** @type {Map<number, Bytes>} */
    const ahead = new Map();
    const offsets = names.map((name) => this.get(name)?.offsets.at(-1));
    return names.map((name, n) => {
      const offset = Number(offsets[n]);
      try {
        const frames = !ahead.has(offset) && offsets[n + 1] === offset + 1 && this.#log.log.readBatch(BigInt(offset), BATCH_BYTES);
        for (const { offset, value, gap } of frames ? recordsIn(frames) : []) if (!gap) ahead.set(offset, value);
      } catch {
        // `read` handles the error.
      }
      return ahead.get(offset) ?? this.read(name);
    });
  }

  /** Stores images durably, and erases what is due. @param {Write[]} writes */
  write(writes) {
    this.#guard(() => {
      if (this.#damage) this.#rewrite();
      this.#append(writes);
      const lowest = Number(this.#log.log.lowestOffset);
      const offsets = [...new Set(this.#erased)].filter((offset) => offset >= lowest).sort((a, b) => a - b);
      if (this.#erased.length > 0) this.#log.remove(lowest, offsets.map((offset) => [offset, offset, SKIPPED]));
      this.#erased = [];
      let bytesMax = DEAD_BYTES_MAX;
      for (const { bytes } of this.#index.values()) bytesMax += 2 * bytes;
      if (this.#writtenBytes > bytesMax) this.#rewrite();
    });
  }

  /** Forgets a replica, and erases its images soon. @param {string} name */
  drop(name) {
    if (this.#isLoaded && this.#shareIdOf(name)) this.#catalogue.note(name, { shareId: undefined });
    if (!this.get(name)) return;
    this.#dropped.add(name);
    this.#saveAfter(0);
  }

  /** Erases a replica's images now. In a full storage, evicts the oldest images for that, and at worst all. @param {string} name */
  async erase(name) {
    const isShared = () => !this.#catalogue.isLoaded || this.#shareIdOf(name) || this.#index.has(name);
    try {
      await this.load();
      if (!isShared()) return;
      this.drop(name);
      while (await this.save().catch(async (error) => (isFull(error) && (await this.use(() => this.#evict()))) || Promise.reject(error)));
    } catch (error) {
      if (!isFull(error)) throw error;
      if (!this.#isLoaded && !isShared()) return;
      const names = [...this.#index.keys()].filter((name) => this.get(name));
      this.#removal = this.clear(error).then(() => this.#storage.remove(this.name));
      names.forEach(this.#onLost);
      await this.#removal.finally(() => (this.#removal = undefined));
    }
  }

  /** Erases what is due. */
  async save() {
    this.#timer = clearTimeout(this.#timer);
    if (this.#isLoaded && (this.#dropped.size + this.#erased.length > 0 || this.#damage)) await this.use(() => this.write([]));
  }

  /** Forgets all replicas, and closes the files so that they can be removed. @param {unknown} error rejects the waiting tasks */
  async clear(error) {
    [this.#index, this.#dropped, this.#erased, this.#damage, this.#isIndexed] = [new Map(), new Set(), [], undefined, false];
    [this.#loaded, this.#isLoaded] = [Promise.resolve(), true];
    await this.#files.release(this, error);
  }

  /** @param {import("./open_files.js").Storage} storage */
  async open(storage) {
    if (this.#removal) await this.#removal;
    return [openOrReplace(storage, this.name)];
  }

  /** @param {import("./logs.js").Place[]} places */
  opened([place]) {
    const [names, next] = [[...this.#index.keys()], this.#log?.next];
    this.#log = new OwnLog(/** @type {import("./logs.js").Place} */ (place), SEGMENT_BYTES_MAX);
    if (this.#isIndexed && this.#log.next === next) return;
    /** @type {[Trailer, number][]} */
    const trailers = [];
    for (let offset = this.#log.next - 1, lowest = this.#log.log.lowestOffset; offset >= lowest; offset--) {
      const record = this.#recordAt(offset);
      const trailer = record?.key && JSON.parse(textOf(record.value));
      if (trailer) trailers.push([trailer, (offset -= trailer.named.length)]);
    }
    [this.#index, this.#writtenBytes, this.#isIndexed] = [new Map(), 0, true];
    for (const [trailer, first] of trailers.reverse()) this.#apply(trailer, first);
    for (const name of names) if (!this.#index.has(name) && !this.#dropped.has(name)) this.#onLost(name);
    this.#saveAfter(0);
  }

  closing() {
    this.#log?.close();
  }

  /** @param {string} name */
  #shareIdOf(name) {
    return this.#catalogue.entries.get(name)?.shareId;
  }

  /** @param {string} name */
  #lose(name) {
    this.#dropped.add(name);
    this.#saveAfter(0);
    this.#onLost(name);
  }

  /** The current images, oldest first. */
  get #current() {
    return Array.from(this.#index, ([name, one]) => ({ ...one, name, offset: Number(one.offsets.at(-1)) })).sort((a, b) => a.offset - b.offset);
  }

  /** Frees the oldest segment. Returns false if only one is left. */
  #evict() {
    const [{ log }, current] = [this.#log, this.#current];
    const { lowestOffset } = log;
    this.#guard(() => current.some(({ offset }) => offset > lowestOffset && (log.truncateBefore(BigInt(offset)), log.lowestOffset > lowestOffset)));
    for (const { name, offset } of current) if (offset < log.lowestOffset && this.get(name)) this.#lose(name);
    this.#guard(() => this.#log.remove(0, []));
    return log.lowestOffset > lowestOffset;
  }

  /** @param {number} ms */
  #saveAfter(ms) {
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => this.save().catch(() => this.#saveAfter(RETRIED_MS)), ms);
    this.#timer.unref?.();
  }

  /** After an error, closes the files, so that the next use recovers as from a crash. @template T @param {() => T} task */
  #guard(task) {
    try {
      return task();
    } catch (error) {
      if (sendError(error).kind === "Corrupt") this.#damage = /** @type {any} */ (error);
      this.#isIndexed = false;
      void this.#files.release(this, error);
      this.#saveAfter(RETRIED_MS);
      throw error;
    }
  }

  /** Returns a record, unless it is erased or damaged. @param {number} offset */
  #recordAt(offset) {
    try {
      return recordsIn(this.#log.log.readFrame(BigInt(offset)))[0];
    } catch (error) {
      const { kind } = sendError(error);
      if (kind === "Corrupt") this.#damage = /** @type {any} */ (error);
      else if (kind !== "Gap" && kind !== "OffsetOutOfRange") throw error;
      return undefined;
    }
  }

  /** Updates the index. @param {Trailer} trailer @param {number} first the offset of its batch */
  #apply({ named, dropped, erased }, first) {
    for (const name of dropped) this.#index.delete(name);
    for (const [name, bytes, bookmark, version, shareId] of named) {
      this.#index.set(name, { bytes, bookmark, version, shareId, offsets: [...(this.#index.get(name)?.offsets ?? []), first++] });
      this.#writtenBytes += bytes;
    }
    if (dropped.length > 0) this.#writtenBytes += ERASURE_BYTES;
    this.#erased = erased;
  }

  /** @param {Write[]} writes */
  #append(writes) {
    for (let start = 0, end = 0; start < writes.length || this.#dropped.size > 0; start = end) {
      for (let bytes = 0; bytes < BATCH_BYTES && end < writes.length; ) bytes += Number(writes[end++]?.bytes.length);
      const batch = writes.slice(start, end);
      const dropped = [...this.#dropped, ...batch.filter(({ name, erases }) => erases && this.get(name)).map(({ name }) => name)];
      const erased = this.#erased.concat(dropped.flatMap((name) => this.#index.get(name)?.offsets ?? []));
      /** @type {Trailer["named"]} */
      const named = batch.map(({ name, bytes, bookmark, version }) => [name, bytes.length, bookmark, version, this.#shareIdOf(name) ?? 0]);
      const trailer = { named, dropped, erased };
      const first = this.#log.append(encodeBatch([...batch.map(({ bytes }) => ({ value: bytes })), { key: "trailer", value: JSON.stringify(trailer) }]));
      if (end === writes.length || this.#dropped.size > 0) this.#log.log.sync();
      this.#apply(trailer, first);
      this.#dropped.clear();
    }
  }

  /** Copies the current images to the end, oldest first. Frees each segment once it is copied, so it needs little space. */
  #rewrite() {
    const log = this.#log;
    log.damage = this.#damage;
    log.leaveDamage();
    const end = log.next;
    let [writes, writesBytes] = [/** @type {Write[]} */ ([]), 0];
    this.#writtenBytes = 0;
    for (const one of this.#current) {
      const bytes = this.read(one.name);
      if (bytes) writes.push({ ...one, bytes });
      if ((writesBytes += one.bytes) < SEGMENT_BYTES_MAX) continue;
      this.#append(writes);
      log.log.truncateBefore(BigInt(one.offset));
      [writes, writesBytes] = [[], 0];
    }
    this.#append(writes);
    log.remove(end, []);
    for (const one of this.#index.values()) one.offsets = one.offsets.slice(-1);
    this.#damage = undefined;
  }
}
