// The package's entry for Node.js: an append-only log in a directory, in the same files that the native program uses.

import { setMaxListeners } from "node:events";
import { join, resolve } from "node:path";

import { LogBase } from "./base.js";
import { LOG_OPTIONS, checkArchive, checkDurability, checkLimits, checkOptions, invalid } from "./check.js";
import { ProglogError, receiveError, sendError } from "./error.js";
import { ExportedLog } from "./exported.js";
import { KnownOffsets } from "./known_offsets.js";
import { typed } from "./node/errors.js";
import { DiskFiles, checkDirectory, deleteFiles, entriesOf, logBytes, waitForJournal } from "./node/files.js";
import { instantiate } from "./node/module.js";
import { atExit, repeatExitTasks, yieldIfDue } from "./node/process.js";
import { GUEST_PATH, Wasi } from "./node/wasi.js";
import { OpenLog } from "./open_log.js";
import { Slots } from "./waiting.js";

export { ProglogError };
export { json } from "./json.js";
export { positionAfter } from "./position.js";

/** @typedef {import("./base.js").LogRecord} LogRecord */
/** @typedef {import("./base.js").NewRecord} NewRecord */
/** @typedef {import("./base.js").RecordOptions} RecordOptions */
/** @typedef {import("./base.js").AppendOptions} AppendOptions */
/** @typedef {import("./consumer.js").Consumer} Consumer */
/** @typedef {import("./base.js").ConsumerOptions} ConsumerOptions */
/** @typedef {import("./base.js").Durability} Durability */
/** @typedef {import("./base.js").Kind} Kind */
/** @typedef {import("./base.js").Offsets} Offsets */
/** @typedef {import("./base.js").Role} Role */
/** @typedef {import("./base.js").ShipOptions} ShipOptions */
/** @typedef {import("./base.js").Progress} Progress */

/**
 * @typedef {object} Options
 * @property {Durability} [durability] how durable an append is by default; "synced" if this is left out
 * @property {number} [segmentBytesMax] a segment is sealed once its store has this many bytes
 * @property {number} [indexBytesMax]
 * @property {number} [recordBytesMax]
 * @property {bigint | number} [initialOffset] the first offset of a new log
 * @property {boolean} [compress] compresses sealed segments in the background. proglog 0.7.0 and older cannot read them
 * @property {boolean} [lock] whether to lock the directory against other writers; true by default. Use false only if
 *   nothing else writes to it
 * @property {string | URL} [wasmUrl] the path or the file: URL of `proglog/proglog_wasi.wasm`, if it is not in the
 *   package
 * @property {boolean} [create] with false, `Log.open` fails with "NotFound" instead of creating a log; true by default
 */

/** @typedef {import("./base.js").Calls} Calls */

/**
 * An open log. Its calls run one after the other and block this thread while they wait for the disk. If the thread has
 * other work, open the log in a `worker_threads` Worker. Only one process at a time can have the log open. If that
 * process is killed, the next one finds all acknowledged records. A record is durable once fsync of the files and of
 * the directory has returned. Buffered records are synced when the process exits normally.
 */
export class Log extends LogBase {
  /**
   * Opens the log in a directory, and creates the directory if it is missing. Recovers the log after an unclean stop.
   *
   * @param {string} directory
   * @param {Options} [options]
   * @returns {Promise<Log>}
   * @throws {ProglogError} "Locked" if any program has the log open for writing, "NotFound" if `create` is false and
   *   there is no log
   */
  static async open(directory, options = {}) {
    const open = () => openLog(directory, options);
    return open().catch(async (error) => {
      // The request can fail because the journal has just gone, so try again then too.
      if (error?.kind === "Locked" && (await waitForJournal(directory).catch(() => true))) return open();
      throw error;
    });
  }

  /**
   * Creates a log from a tar archive of a log's directory, and opens it. {@link Log.export} and `tar` make such
   * archives. A failed import leaves no files. If the process is killed, the directory cannot be opened until you import again.
   *
   * @param {string} directory a directory that is missing or empty
   * @param {Blob | ArrayBuffer | Uint8Array} archive
   * @param {Omit<Options, "create">} [options]
   * @returns {Promise<Log>}
   * @throws {ProglogError}
   */
  static async import(directory, archive, options = {}) {
    return openLog(directory, options, checkArchive(archive));
  }

  /**
   * Returns the logs in the subdirectories of `directory`, sorted by name, without opening or locking them. Returns none
   * if the directory is missing. Leaves out unfinished copies, and subdirectories that this user may not read.
   *
   * @param {string} directory
   * @returns {Promise<{ name: string, bytes: number }[]>} each subdirectory's name, and the size of its log's files
   */
  static async list(directory) {
    checkDirectory(directory);
    const path = resolve(directory);
    const logs = [];
    try {
      for (const name of entriesOf(path).map((entry) => entry.name).sort()) {
        const bytes = logBytes(join(path, name));
        if (bytes !== undefined) logs.push({ name, bytes });
        await yieldIfDue();
      }
    } catch (error) {
      throw typed(error);
    }
    return logs;
  }

  /**
   * Deletes the log in a directory, and the directory too if nothing else is in it. Does nothing if the directory is
   * missing. Refuses a symbolic link without deleting anything: give the path of the directory itself.
   *
   * @param {string} directory
   * @throws {ProglogError} "Locked" if it is open
   */
  static async delete(directory) {
    checkDirectory(directory);
    try {
      deleteFiles(resolve(directory));
    } catch (error) {
      throw typed(error);
    }
  }
}

/**
 * @param {string} directory
 * @param {Options} given
 * @param {Blob} [tar]
 */
async function openLog(directory, given, tar) {
  checkDirectory(directory);
  checkOptions(given, "a log", [...LOG_OPTIONS, "lock", ...(tar ? [] : ["create"])]);
  const { lock: isLocked = true, create = true, wasmUrl, ...options } = given;
  if (typeof isLocked !== "boolean") throw invalid("lock must be true or false");
  if (typeof create !== "boolean") throw invalid("create must be true or false");
  checkLimits(options);
  const { durability = "synced" } = options;
  checkDurability(durability);
  const path = resolve(directory);
  const wasi = new Wasi(path);
  try {
    const exports = await instantiate(wasi, wasmUrl);
    const files = tar ? DiskFiles.openImport(path, isLocked) : DiskFiles.open(path, isLocked, create);
    wasi.pins.set(path, files.checkInPlace);
    /** @type {ExportedLog} */
    let exported;
    const open = () => (exported = new ExportedLog(exports, GUEST_PATH, options, wasi));
    const log = await OpenLog.open({ name: path, options, tar }, files, files.sourceFiles, open);
    try {
      if (tar) files.completeImport();
    } catch (error) {
      await log.close().catch(() => {});
      throw error;
    }
    const calls = new OwnCalls(path, log, wasi, () => exported.closeIdleFiles());
    calls.connection.addEventListener("abort", atExit(() => syncAtExit(exported, path)));
    /** The consumers in use. No other process has the log open. @type {Set<string>} */
    const names = new Set();
    const lock = async (/** @type {string} */ name) => (names.has(name) ? undefined : (names.add(name), () => void names.delete(name)));
    return new Log(calls, durability, true, lock);
  } catch (error) {
    wasi.end();
    throw wasi.explain(error);
  }
}

/**
 * Makes the buffered records of a log that was not closed durable. No caller is left to catch an error, so it is printed.
 *
 * @param {ExportedLog} log
 * @param {string} path
 */
function syncAtExit(log, path) {
  try {
    if (log.durableOffset < log.nextOffset) log.sync();
  } catch (error) {
    console.warn(`proglog: the newest records of ${path} could not be synced at exit, and may be lost: ${sendError(error).message}`);
  }
}

/** A log that was not used for this long closes the files that it can open again. */
const IDLE_MS = 2000;

/**
 * Performs the calls on a log whose files are open in this process.
 *
 * @implements {Calls}
 */
class OwnCalls extends KnownOffsets {
  #log;
  #wasi;
  /** Settles when all calls so far are done. @type {Promise<unknown>} */
  #done = Promise.resolve();
  /** @type {ProglogError | undefined} */
  #ended;
  #connection = new AbortController();
  #closeIdleFiles;
  /** Set while the log may have idle files. @type {ReturnType<typeof setTimeout> | undefined} */
  #idleTimer;
  /** Whether a call has ended since the timer was set. */
  #isUsed = false;
  /** @type {Map<string, Slots>} */
  #locks = new Map();
  /** The members of all channels. @type {Set<{ name: string, heard: (message: any) => void }>} */
  #members = new Set();

  name;
  /** @type {Role} */
  role = "leader";
  isShared = false;

  /**
   * @param {string} name
   * @param {OpenLog} log
   * @param {Wasi} wasi
   * @param {() => void} closeIdleFiles
   */
  constructor(name, log, wasi, closeIdleFiles) {
    super();
    this.#closeIdleFiles = closeIdleFiles;
    this.name = name;
    this.#log = log;
    this.#wasi = wasi;
    this.note(log.offsets);
    // Lift the listener limit: each `syncTo` adds a listener, and Node.js warns of a leak above ten.
    try {
      setMaxListeners(0, this.#connection.signal);
    } catch {
      // Test environments such as happy-dom replace AbortController. Their signals have no listener limit to lift.
    }
  }

  get connection() {
    return this.#connection.signal;
  }

  /**
   * @param {string} call
   * @param {any[]} args
   * @returns {Promise<any>}
   */
  call(call, args) {
    const done = this.#done.then(() => this.#do(call, args));
    this.#done = done.catch(() => {});
    return done;
  }

  /**
   * @param {string} call
   * @param {any[]} args
   */
  async #do(call, args) {
    const yielding = yieldIfDue();
    if (yielding) await yielding;
    if (this.#ended) throw this.#ended;
    const isClose = call === "close";
    // Cache the offsets first, because they cannot be read once the log is closed.
    if (isClose) this.#read();
    this.#wasi.cause = undefined;
    try {
      const result = await /** @type {any} */ (this.#log)[call](...args);
      // Appends return their errors, because each succeeds or fails by itself.
      if (call === "append" && this.#wasi.cause) {
        for (const each of result) each.error &&= sendError(this.#wasi.explain(receiveError(each.error)));
      }
      return result;
    } catch (error) {
      throw this.#wasi.explain(error);
    } finally {
      if (isClose) this.end();
      else this.#read();
      repeatExitTasks();
      if (this.#idleTimer) this.#isUsed = true;
      else this.#restLater();
    }
  }

  /** Closes the files of the sealed segments once the log is idle. */
  #restLater() {
    if (this.#ended) return;
    this.#isUsed = false;
    this.#idleTimer = setTimeout(() => {
      this.#idleTimer = undefined;
      if (this.#isUsed) return this.#restLater();
      // Ignore errors: one that matters makes the next call fail.
      this.#done = this.#done.then(() => this.#ended ?? this.#closeIdleFiles()).catch(() => {});
    }, IDLE_MS);
    // The process need not wait for it. The timers of test environments may lack the method.
    /** @type {{ unref?: () => void }} */ (this.#idleTimer).unref?.();
  }

  /**
   * @param {Offsets} offsets
   * @param {AbortSignal} [signal]
   */
  async changed(offsets, signal) {
    if (this.#ended) throw this.#ended;
    if (this.offsets !== offsets || signal?.aborted) return;
    await this.nextChange(signal);
  }

  /**
   * Runs a task after earlier tasks with the same `lock`. An in-process lock is enough, because no other process has
   * the log open.
   *
   * @param {string} lock
   * @param {AbortSignal} signal
   * @param {() => Promise<void>} run
   */
  alone(lock, signal, run) {
    const slot = this.#locks.get(lock) ?? new Slots(1);
    this.#locks.set(lock, slot);
    return slot.run(signal, run);
  }

  /**
   * Joins a channel until the signal is aborted. Returns a function that posts to the other members.
   *
   * @param {string} name
   * @param {AbortSignal} signal
   * @param {(message: any) => void} heard
   */
  channel(name, signal, heard) {
    const own = { name, heard };
    this.#members.add(own);
    signal.addEventListener("abort", () => this.#members.delete(own));
    return (/** @type {object} */ message) => {
      for (const member of this.#members) {
        if (member !== own && member.name === name) queueMicrotask(() => member.heard(message));
      }
    };
  }

  end() {
    if (this.#ended) return;
    const reason = new ProglogError("Closed", "the log is closed; open it again");
    this.#ended = reason;
    clearTimeout(this.#idleTimer);
    this.#connection.abort();
    this.#wasi.end();
    this.watchers.forEach((wake) => wake(reason));
  }

  #read() {
    try {
      this.note(this.#log.offsets);
    } catch {
      // The module has trapped. Ignore the error here, because every call reports it.
    }
  }
}
