// Performs calls on an open log and its files. Browsers and Node.js share this code; each has its own files and module.

import { FrameReader } from "../frame.js";
import { Appended } from "./appended.js";
import { Compressor } from "./compressor.js";
import { NOT_WRITTEN, ProglogError, sendError } from "./error.js";
import { checkProgress, commitProgress, findDamaged } from "./progress.js";
import { reported } from "./report.js";
import { Revisions } from "./revisions.js";
import { wholeBatches } from "./shipment.js";
import { Sources } from "./sources.js";
import { newBlob } from "./support.js";
import * as tar from "./tar.js";

/** @typedef {import("./exported.js").ExportedLog} ExportedLog */
/** @typedef {import("./appended.js").AppendCall} AppendCall */

/**
 * The arguments of opening a log.
 *
 * @typedef {object} OpenCall
 * @property {string} name
 * @property {{ durability?: string, compress?: boolean }} options
 * @property {Blob | undefined} [tar]
 * @property {import("./sequences.js").Sequences} [sequences] what a leader remembers from one opening to the next
 * @property {Revisions} [revisions] likewise
 */

/**
 * A log's files: `Files` of files.js in a browser, `DiskFiles` of node/files.js in Node.js.
 *
 * @typedef {object} LogFiles
 * @property {Pick<import("./module.js").Directory, "names" | "isCopied" | "isSetAside" | "fileBytes" | "readFile" | "importFile" | "finishImport" | "erase" | "eraseLeftovers">} directory
 * @property {((bytes: number) => void) | undefined} [checkMemory] must precede `readFile` and `importFile`, which trap in a browser if
 *   memory is short
 * @property {boolean} [isReleased] whether a browser's files are closed for a moment, between two calls
 * @property {() => void} [releaseQuota]
 * @property {() => Promise<string>} room
 * @property {() => Promise<void>} close
 */

/** The wasm module's durability codes. */
const SYNCED = 1;
const BUFFERED = 3;
/** Added to such a code, makes the module skip its check of the producer. */
const UNCHECKED = 4;

const OFFSET_MAX = 2n ** 64n - 1n;
/** How many bytes of a file are exported or imported at a time. */
const EXPORTED_BYTES = 4 << 20;
/** Limit for a batch that is sent to a server, because it has to fit into memory. */
const SHIPPED_BYTES_MAX = 1 << 30;

export class OpenLog {
  #files;
  #open;
  #log;
  #name;
  #sources;
  #synced;
  #sequences;
  #compressor;
  #hasCompressed = false;
  #revisions;
  /** The segments in which an import has found damage. @type {import("./report.js").SegmentReport[]} */
  #damaged = [];

  /**
   * Opens the log in `files`, and takes ownership of them. Closes them if opening fails.
   *
   * @param {OpenCall} call
   * @param {LogFiles} files
   * @param {import("./sources.js").SourceFiles} sourceFiles
   * @param {() => ExportedLog} open
   * @returns {Promise<OpenLog>}
   */
  static async open({ name, options, tar, sequences, revisions = new Revisions() }, files, sourceFiles, open) {
    try {
      if (tar) {
        await importTar(files, name, tar);
        await Sources.remove(sourceFiles);
      }
      const sources = await Sources.open(sourceFiles);
      const log = open();
      const damaged = tar ? checkImported(log) : [];
      await sources.settle(log);
      // Erase bytes left by an interrupted removal, or by earlier package versions, which did not erase.
      tryErase(() => files.directory.eraseLeftovers());
      const opened = new OpenLog(name, files, open, log, sources, options, sequences, revisions);
      opened.#damaged = damaged;
      return opened;
    } catch (error) {
      await files.close();
      throw error;
    }
  }

  /**
   * @param {string} name
   * @param {LogFiles} files
   * @param {() => ExportedLog} open
   * @param {ExportedLog} log
   * @param {Sources} sources
   * @param {OpenCall["options"]} options
   * @param {OpenCall["sequences"]} sequences
   * @param {Revisions} revisions
   */
  constructor(name, files, open, log, sources, options, sequences, revisions) {
    const { durability = "synced" } = options;
    this.#sequences = sequences;
    this.#revisions = revisions;
    this.#name = name;
    this.#files = files;
    this.#open = open;
    this.#log = log;
    this.#sources = sources;
    this.#synced = durability === "synced";
    this.#compressor = options.compress ? new Compressor(() => this.#compress()) : undefined;
    this.#compressor?.soon();
  }

  /** Compresses one block, and returns false if there is nothing to do for now. */
  #compress() {
    if (this.#files.isReleased) {
      this.#compressor?.soon();
      return false;
    }
    if (this.#log.compress()) return (this.#hasCompressed = true);
    // Free the space of the segments that were replaced.
    if (this.#hasCompressed) tryErase(() => this.#files.directory.erase());
    this.#hasCompressed = false;
    this.#files.releaseQuota?.();
    return false;
  }

  get offsets() {
    const { lowestOffset, nextOffset, durableOffset } = this.#log;
    return { lowestOffset, nextOffset, durableOffset, revision: this.#revisions.current };
  }

  /**
   * Appends several batches. Each one succeeds or fails by itself. Those that have to be durable share a write and a
   * flush.
   *
   * @param {AppendCall[]} calls
   */
  async append(calls) {
    const isSynced = (/** @type {AppendCall} */ { promise }) => promise === SYNCED || (promise === 0 && this.#synced);
    const synced = calls.filter(isSynced);
    const appended = new Appended((from, bytesMax) => this.readBatch(from, bytesMax), this.#log.lowestOffset);
    /** @type {{ offset?: bigint, error?: import("./error.js").SentError }[]} */
    const results = [];
    /** For each sender, where the search for its next append begins. @type {Map<string | undefined, bigint>} */
    const searched = new Map();
    for (const call of calls) {
      const promise = isSynced(call) ? (synced.length === 1 ? SYNCED : BUFFERED) : call.promise;
      try {
        const { entries, producer, sentAt, sender } = call;
        // Without a producer, only the content tells whether an earlier leader appended the records.
        const isUnknown = sentAt !== undefined && !producer;
        const from = searched.get(sender) ?? sentAt ?? 0n;
        // Skip the search if the log ends at or before `from`: the records were never stored, or lost before a sync.
        const found = isUnknown && from < this.#log.nextOffset ? appended.findBatch(entries, from) : undefined;
        const offset = found?.offset ?? this.#appendBatch(call, promise);
        if (found && isSynced(call)) this.#log.sync();
        if (isUnknown) searched.set(sender, found?.next ?? this.#log.nextOffset);
        results.push({ offset });
      } catch (error) {
        const sent = sendError(await this.#told(error));
        results.push(await before(appended, call, sent).catch(() => ({ error: sent })));
      }
    }
    if (synced.length > 1) {
      try {
        this.#log.sync();
      } catch (error) {
        const sent = sendError(await this.#told(error));
        calls.forEach((call, n) => {
          if (isSynced(call) && results[n]?.offset !== undefined) results[n] = { error: sent };
        });
      }
    }
    this.#compressor?.soon();
    return results;
  }

  /**
   * @param {AppendCall} call
   * @param {number} promise
   */
  #appendBatch(call, promise) {
    const { entries, expected, producer } = call;
    const sequences = this.#sequences;
    if (!producer || !sequences) return this.#log.appendEntries(entries, promise, expected);
    try {
      const { nextOffset } = this.#log;
      const offset = this.#log.appendEntries(entries, sequences.isNew(call) ? promise + UNCHECKED : promise, expected);
      if (offset >= nextOffset) sequences.noteAppended(call);
      return offset;
    } catch (error) {
      sequences.noteFailed(call);
      throw error;
    }
  }

  /** Returns the revision. A caller also uses it to get the current offsets, which come with every answer. */
  look() {
    return this.#revisions.current;
  }

  /** @param {bigint} offset */
  read(offset) {
    return this.#log.readFrame(offset);
  }

  /**
   * @param {bigint} from
   * @param {number} bytesMax
   */
  readBatch(from, bytesMax) {
    return this.#log.readBatch(from, bytesMax);
  }

  /** @param {Uint8Array} id */
  producerLast(id) {
    return this.#log.producerLast(id);
  }

  /** @param {bigint} offset */
  locate(offset) {
    return this.#log.locate(offset);
  }

  sync() {
    return this.#change(() => this.#log.sync());
  }

  /** @param {bigint} offset */
  truncateBefore(offset) {
    return this.#trim(() => this.#log.truncateBefore(offset));
  }

  /** @param {bigint} offset */
  redact(offset) {
    this.#revisions.advance();
    return this.#change(() => {
      try {
        return this.#log.redact(offset);
      } finally {
        // Erase even after a "Gap" error: an earlier attempt may have removed the record but failed to erase it.
        this.#files.directory.erase();
      }
    });
  }

  /** @param {bigint} timestampMs */
  offsetSince(timestampMs) {
    return this.#log.offsetSince(timestampMs);
  }

  /** @param {bigint} offset @param {bigint} [expected] @param {number} [revision] the last one that the caller knew */
  async truncateAfter(offset, expected, revision) {
    // After a truncation, appends may have restored the next offset with records that the caller has never seen.
    const { nextOffset } = this.#log;
    const intactTo = this.#revisions.intactTo(revision, nextOffset);
    if (expected === nextOffset && intactTo !== nextOffset) {
      const reason = intactTo === undefined ? "the log's leader has changed" : `the log was truncated to offset ${intactTo}`;
      throw new ProglogError("Conflict", `${reason} in the meantime, so nothing was changed; read it again`, { expected, nextOffset });
    }
    return this.#cut(() => this.#log.truncateAfter(offset, expected));
  }

  reset() {
    return this.#cut(() => this.#log.reset());
  }

  /** @param {object} options */
  async compact(options) {
    this.#revisions.advance();
    return reported(await this.#remove(() => this.#log.compact(options)));
  }

  /** @param {import("./base.js").Retention} retention */
  enforceRetention(retention) {
    // A size limit may compress segments, whose old space must be freed, and may end the active one.
    this.#hasCompressed ||= retention.bytesMax !== undefined;
    this.#compressor?.soon();
    return this.#trim(() => this.#log.enforceRetention(retention));
  }

  /** @param {string} name */
  openConsumer(name) {
    return this.#change(() => this.#log.openConsumer(name));
  }

  /** @param {string} name @param {import("./progress.js").Progress} progress */
  checkConsumer(name, progress) {
    return checkProgress(this.#log, this.#revisions, name, progress);
  }

  /** @param {string} name @param {import("./progress.js").Progress} progress */
  commit(name, progress) {
    return this.#change(() => commitProgress(this.#log, this.#revisions, name, progress));
  }

  /** @param {bigint} from */
  findDamaged(from) {
    return findDamaged(this.#log, from);
  }

  consumers() {
    return reported(this.#log.consumers());
  }

  /** @param {string} name */
  removeConsumer(name) {
    return this.#change(() => this.#log.removeConsumer(name));
  }

  /**
   * Returns whether the record before `offset` has this checksum. Throws if that record is gone or damaged.
   *
   * @param {bigint} offset
   * @param {bigint} checksum
   */
  checkPosition(offset, checksum) {
    try {
      return this.#log.checkPosition(offset, checksum);
    } catch (error) {
      if (error instanceof ProglogError && error.kind === "OffsetOutOfRange" && offset > this.#log.lowestOffset) return false;
      throw error;
    }
  }

  diskBytes() {
    return this.#log.diskBytes();
  }

  recoveryReport() {
    /** @type {import("./report.js").Report} */
    const report = reported(this.#log.recoveryReport());
    const others = report.segments.filter(({ base }) => !this.#damaged.some((it) => it.base === base));
    return { ...report, segments: [...others, ...this.#damaged].sort((a, b) => Number(a.base - b.base)) };
  }

  verify() {
    return reported(this.#log.verify());
  }

  segments() {
    return reported(this.#log.segments());
  }

  /**
   * @param {string} name
   * @param {number} position
   * @param {number} bytes
   */
  readFile(name, position, bytes) {
    const { directory, checkMemory } = this.#files;
    checkMemory?.(Math.min(bytes, directory.fileBytes(name) - position));
    return directory.readFile(name, position, bytes);
  }

  /** Returns the log's files as a tar archive. */
  async export() {
    // A log that cannot be written any more must still give up its records.
    await this.sync().catch((error) => NOT_WRITTEN.includes(error.kind) || Promise.reject(error));
    const { directory } = this.#files;
    const active = lastStore(directory.names());
    /** @type {BlobPart[]} */
    const parts = [];
    for (const name of directory.names().filter((it) => directory.isCopied(it) || it === tar.UNFINISHED)) {
      const contents = name === active ? this.#activeStore(name) : this.#contents(name, Infinity);
      parts.push(tar.header(name, contents.size), contents, tar.padding(contents.size));
    }
    return newBlob([...parts, tar.end()], { type: "application/x-tar" });
  }

  /** Returns a store without its preallocated zeros, and with the records that could not be written to it. @param {string} name */
  #activeStore(name) {
    const { base = 0n, storeBytes = Infinity } = this.segments().at(-1) ?? {};
    const { durableOffset, nextOffset } = this.#log;
    let from = durableOffset > base ? durableOffset : BigInt(base);
    if (from >= nextOffset) return this.#contents(name, storeBytes);
    const [, position] = this.locate(from);
    /** @type {BlobPart[]} */
    const parts = [this.#contents(name, Number(position))];
    for (let frames; (frames = this.readBatch(from, EXPORTED_BYTES)).length > 0; ) {
      parts.push(newBlob([frames]));
      from = (new FrameReader(frames).last()?.offset ?? nextOffset - 1n) + 1n;
    }
    return newBlob(parts);
  }

  /** @param {string} name @param {number} bytesMax */
  #contents(name, bytesMax) {
    const bytes = Math.min(this.#files.directory.fileBytes(name), bytesMax);
    const parts = [];
    for (let at = 0; at < bytes; at += EXPORTED_BYTES) parts.push(newBlob([this.readFile(name, at, Math.min(EXPORTED_BYTES, bytes - at))]));
    return newBlob(parts);
  }

  /** Opens the log again. This is necessary after a failed write. */
  async reopen() {
    const before = this.#log.nextOffset;
    // `free` ignores errors. The failed write was already reported.
    this.#log.free();
    this.#revisions.advance();
    this.#log = this.#open();
    this.#damaged = [];
    this.#revisions.advance(this.#log.nextOffset);
    if (this.#sources.isUsed && this.#log.nextOffset < before) await this.#sources.renew(this.#log);
  }

  async close() {
    this.#compressor?.stop();
    try {
      this.#log.close();
    } finally {
      this.#log.free();
      await this.#files.close();
    }
  }

  /** Returns the ids that identify this log to servers, in the order of offsets. */
  sources() {
    return this.#sources.list();
  }

  /**
   * Returns the next records of a source to send: about `bytesMax` bytes, but at least one whole batch. Syncs them
   * first, because a record that is not durable may be lost and its offset used again.
   *
   * @param {Uint8Array} id
   * @param {bigint} from
   * @param {number} bytesMax
   * @param {string} target
   * @returns {Promise<import("./shipment.js").Shipment | undefined>} undefined if the log no longer has this source
   */
  async shipment(id, from, bytesMax, target) {
    const sources = await this.#sources.list();
    const n = sources.findIndex((source) => `${source.id}` === `${id}`);
    if (n < 0) return undefined;
    this.#log.sync();
    const { lowestOffset, nextOffset } = this.#log;
    const after = sources[n + 1];
    const end = after?.from ?? nextOffset;
    const first = from > lowestOffset ? from : lowestOffset;
    const nothing = { frames: new Uint8Array(), batches: 0, next: first, last: undefined, isLast: after !== undefined };
    const cursor = this.#sources.cursor(target);
    // A cursor at the source's end shows no loss: the server may have records of the next source without a receipt.
    if (cursor !== undefined && cursor < end && cursor < lowestOffset) {
      // Sources are sent in order, so the removed records of later ones were not sent either.
      const holder = sources.findLast((source) => source.from <= lowestOffset);
      return { ...nothing, removed: { from: cursor, id: holder?.id ?? id, next: lowestOffset } };
    }
    if (first >= end) return nothing;
    let frames = this.readBatch(first, bytesMax);
    for (let isAll = false; ; ) {
      const { reached, ...shipment } = wholeBatches(frames, first, end, bytesMax, isAll);
      if (shipment.next > first) return { ...shipment, isLast: false, revision: this.#revisions.current };
      // No whole batch yet, so read more. If its last records were removed, only the next batch or the source's end shows that.
      if (frames.length >= SHIPPED_BYTES_MAX) {
        throw new ProglogError("TooLarge", `the batch at offset ${first} is larger than 1 GiB, and cannot be sent; remove it with truncateBefore, and call syncTo again`);
      }
      const more = reached < end ? this.readBatch(reached, Math.max(bytesMax, frames.length)) : new Uint8Array();
      isAll = more.length === 0;
      frames = new Uint8Array(await newBlob([frames, more]).arrayBuffer());
    }
  }

  /**
   * Starts a new source for future records. Needed when the server has records that this log has lost.
   */
  renewSource() {
    return this.#sources.renew(this.#log);
  }

  /** @param {string} target */
  receipts(target) {
    return this.#sources.receipts(target, this.#log.lowestOffset);
  }

  /**
   * @param {string} target
   * @param {import("./sources.js").Receipt[]} receipts
   * @param {import("./sources.js").Passed} [passed]
   */
  keepReceipts(target, receipts, passed) {
    return this.#sources.keepReceipts(target, receipts, passed, this.#log.lowestOffset);
  }

  /**
   * Removes the segments before the one that contains `offset`, if that offset still belongs to the source `id`.
   *
   * @param {bigint} offset
   * @param {Uint8Array} id
   */
  async removeSegmentsBelow(offset, id) {
    const sources = await this.#sources.list();
    const n = sources.findIndex((source) => `${source.id}` === `${id}`);
    // Check the source, because after a truncation the offset may belong to a new record that was not sent yet.
    if (n < 0 || offset < this.#log.lowestOffset || offset >= (sources[n + 1]?.from ?? this.#log.nextOffset)) return;
    const [base = 0n] = await this.locate(offset);
    if (base > this.#log.lowestOffset) await this.truncateBefore(base);
  }

  /**
   * @template T
   * @param {() => T} truncate a call that may remove records at the end of the log
   */
  async #cut(truncate) {
    const call = () => {
      try {
        return truncate();
      } finally {
        this.#revisions.advance(this.#log.nextOffset);
      }
    };
    if (!this.#sources.isUsed) return this.#remove(call);
    await this.sync();
    await this.#sources.cutting(this.#log.nextOffset);
    // If the removal fails, the next open calls `Sources.settle`, which detects whether records were removed.
    const result = await this.#remove(call);
    await this.#sources.settle(this.#log);
    return result;
  }

  /** @param {() => void} call a call that may remove the oldest segments */
  #trim(call) {
    const { lowestOffset } = this.#log;
    const hasRemoved = () => this.#log.lowestOffset > lowestOffset;
    // Most calls remove nothing, and readers then keep what they have read ahead.
    return this.#remove(call, hasRemoved).finally(() => hasRemoved() && this.#revisions.advance());
  }

  /**
   * @template T
   * @param {() => T} call a call that may remove records
   * @param {() => boolean} [hasRemoved] avoids a needless erasure, which reads all free space
   */
  #remove(call, hasRemoved = () => true) {
    return this.#change(() => {
      const result = call();
      if (hasRemoved()) tryErase(() => this.#files.directory.erase());
      return result;
    });
  }

  /**
   * @template T
   * @param {() => T} call
   */
  async #change(call) {
    try {
      return call();
    } catch (error) {
      throw await this.#told(error);
    }
  }

  /**
   * Returns the error to report. If the storage is full, its message also says how much space is free.
   *
   * @param {unknown} error
   */
  async #told(error) {
    const { kind, message } = /** @type {{ kind?: string, message?: string }} */ (error);
    if (kind !== "StorageFull") return error;
    return new ProglogError(
      "StorageFull",
      `${message}; ${await this.#files.room()}. All acknowledged records of "${this.#name}" can be read; open the log ` +
        "again, and remove records or free some space before appending",
    );
  }
}

/** Overwrites the bytes of removed records. @param {() => void} erase */
function tryErase(erase) {
  try {
    erase();
  } catch {
    // Ignore errors: only a redaction guarantees erasure. The next removal or opening tries again.
  }
}

/**
 * Returns the name of the store file with the highest base offset. Uses bigints, because offsets may exceed 2^53.
 *
 * @param {string[]} names
 */
function lastStore(names) {
  const bases = names.flatMap((name) => {
    const [, base = ""] = name.match(/^(0|[1-9]\d*)\.store$/) ?? [];
    return base && BigInt(base) <= OFFSET_MAX ? [BigInt(base)] : [];
  });
  return bases.length > 0 ? `${bases.reduce((a, b) => (a > b ? a : b))}.store` : undefined;
}

/**
 * Returns the original offset if an append failed only because an earlier leader had already stored it. Otherwise
 * returns an error.
 *
 * @param {Appended} appended
 * @param {AppendCall} call
 * @param {import("./error.js").SentError} error
 */
async function before(appended, { producer, sentAt }, error) {
  const { conflict } = error;
  if (!producer || sentAt === undefined || !conflict || !("lastOffset" in conflict)) return { error };
  const offset = await appended.find(producer, conflict.lastOffset);
  if (offset !== undefined) return { offset };
  const message = "the record was not appended: the tab that had the log refused it, and ended before it could say why; append it again";
  return { error: sendError(new ProglogError("Unavailable", message)) };
}

/**
 * Writes the files of an archive into an empty directory.
 *
 * @param {LogFiles} files
 * @param {string} name
 * @param {Blob} archive
 */
async function importTar(files, name, archive) {
  const { directory } = files;
  if (directory.names().length > 0) {
    throw new ProglogError("InvalidArgument", `a log "${name}" already exists; import under another name, or delete it first`);
  }
  // `filesOf` validates the whole archive before anything is written.
  for (const [name, contents] of await tar.filesOf(archive, (it) => directory.isCopied(it))) {
    // Leave out what a repair has kept. It may hold redacted records, and in a browser nobody could delete it.
    if (directory.isSetAside(name)) continue;
    let at = 0;
    do {
      const part = new Uint8Array(await contents.slice(at, at + EXPORTED_BYTES).arrayBuffer());
      files.checkMemory?.(part.length);
      directory.importFile(name, part, at);
      at += part.length;
    } while (at < contents.size);
  }
  directory.finishImport();
}

/**
 * Verifies an imported log, and returns its damaged segments, whose other records can still be read. Closes it and throws
 * if any other file is damaged, or if it is a snapshot that has lost a file.
 *
 * @param {ExportedLog} log
 */
function checkImported(log) {
  try {
    /** @type {import("./report.js").Report} */
    const { segments, damagedFiles = [] } = reported(log.verify());
    const names = [...damagedFiles, ...(reported(log.recoveryReport()).damagedFiles ?? [])];
    if (names.length === 0) return segments.filter((it) => it.damage.length > 0);
    const advice = "make a new archive, or unpack this one and run `proglog repair` on it";
    throw new ProglogError("Corrupt", `"${names[0]}" in the archive is damaged or missing; ${advice}`);
  } catch (error) {
    log.free();
    throw error;
  }
}
