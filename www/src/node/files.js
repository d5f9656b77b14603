// Handles a log's directory in Node.js: creates, locks and deletes it, and exports and imports whole files. The module
// itself reads and writes the files through wasi.js.

import {
  closeSync,
  constants,
  existsSync,
  fstatSync,
  fsyncSync,
  lstatSync,
  mkdirSync,
  openSync,
  readSync,
  readdirSync,
  realpathSync,
  renameSync,
  rmSync,
  rmdirSync,
  statfsSync,
  writeSync,
} from "node:fs";
import { basename, dirname, join } from "node:path";

import { checkName, invalid } from "../check.js";
import { COMPRESSED_FORMAT_BYTES, FORMAT_FILE, ProglogError, isOutOfMemory, newerFormat, toProglogError } from "../error.js";
import { LOCK_FILE, lock } from "./lock.js";
import { createFile, giveNewDirectory } from "./owner.js";
import { IS_WINDOWS, checkUnheld, isFileName, removeAll, syncDirectory, unlink, whileHeld } from "./system.js";
import { exists, list } from "./wasi.js";

/** Files in the directory that an export leaves out; see core/FORMAT.md. */
const NOT_COPIED = /^(\d+\.proglog\.deleted|sources-\d|proglog\.(lock|outbox))$/;
/** Read limit for the files that sources.js writes. Valid files are always smaller. */
const SOURCES_BYTES_MAX = 1 << 20;
/** The names of a log's files, and of files that an interrupted operation can leave; see core/FORMAT.md. */
const OWN = /^((0|[1-9]\d*)\.((store|index)(\.cut|\.rewritten|\.next)?|prepared|proglog\.deleted)|sources-\d|proglog\.(lock|outbox|(format|consumers)(\.cut)?))$/;
/** A marker file that exists while a directory is still being copied. */
const UNFINISHED = "proglog.unfinished";

/** How long a writer waits for a server to remove its journal, and how often it looks. */
const [JOURNAL_WAIT_MS, JOURNAL_POLL_MS] = [3000, 20];

/** The directory of an open log. */
export class DiskFiles {
  #directory;
  #lock;
  /** The destination directory, set only during an import. @type {string | undefined} */
  #target;

  /**
   * Opens a directory, and creates it if it is missing.
   *
   * @param {string} directory
   * @param {boolean} isLocked whether to lock it
   */
  static open(directory, isLocked) {
    makeDirectory(directory);
    checkFormat(directory);
    const files = new DiskFiles(directory, isLocked ? lock(directory) : undefined);
    try {
      checkComplete(directory);
    } catch (error) {
      void files.close();
      throw error;
    }
    return files;
  }

  /**
   * Opens a temporary directory that replaces `directory` when the import is complete.
   *
   * @param {string} directory
   * @param {boolean} isLocked whether to lock it
   */
  static openImport(directory, isLocked) {
    const isThere = existsSync(directory);
    if (isThere && readdirSync(directory).length > 0) {
      throw invalid(`the directory ${directory} is not empty; import into another, or delete it`);
    }
    makeDirectory(dirname(directory));
    const target = isThere ? realpathSync(directory) : directory;
    const beside = `${target}.importing-${crypto.randomUUID()}`;
    // A private directory must stay private.
    const replaced = isThere ? lstatSync(target) : undefined;
    mkdirSync(beside, { mode: replaced ? (replaced.mode & 0o077) | 0o700 : 0o777 });
    giveNewDirectory(beside, replaced);
    try {
      const files = new DiskFiles(beside, isLocked ? lock(beside) : undefined);
      files.#target = target;
      return files;
    } catch (error) {
      removeAll(beside);
      throw error;
    }
  }

  /**
   * Use {@link DiskFiles.open}.
   *
   * @param {string} directory
   * @param {number | undefined} lock
   */
  constructor(directory, lock) {
    this.#directory = directory;
    this.#lock = lock;
  }

  /** Operations on whole files, like those of the browser's `Directory`; see ../module.d.ts. */
  get directory() {
    return {
      names: () => this.#names(),
      fileBytes: (/** @type {string} */ name) => this.#in(name, "r", (fd) => fstatSync(fd).size),
      readFile: (/** @type {string} */ name, /** @type {number} */ position, /** @type {number} */ bytes) =>
        this.#in(name, "r", (fd) => read(fd, position, bytes)),
      importFile: (/** @type {string} */ name, /** @type {Uint8Array} */ bytes, /** @type {number} */ position) => {
        if (!isFileName(name)) throw invalid(`the archive has a file with the invalid name "${name}"; make an archive of a log's directory`);
        return this.#in(name, "a", (fd) => write(fd, bytes, position));
      },
      finishImport: () => this.#finishImport(),
      // Nothing to erase: unlike in a browser, removed files leave no bytes in a shared data file.
      erase: () => {},
      eraseLeftovers: () => {},
    };
  }

  /** @type {import("../sources.js").SourceFiles} */
  sourceFiles = {
    read: async (name) => {
      if (!exists(join(this.#directory, name))) return "";
      return new TextDecoder().decode(this.directory.readFile(name, 0, SOURCES_BYTES_MAX));
    },
    write: async (name, bytes) => {
      const isNew = !exists(join(this.#directory, name));
      this.#in(name, "w", (fd) => {
        if (isNew) syncDirectory(this.#directory);
        write(fd, bytes, 0);
        fsyncSync(fd);
      });
    },
  };

  /** Describes the free space, for an error message. */
  async room() {
    const { bavail, bsize } = statfsSync(this.#directory);
    return `the disk has ${bavail * bsize} bytes free`;
  }

  async close() {
    this.#unlock();
    if (this.#target !== undefined) removeAll(this.#directory);
  }

  #unlock() {
    if (this.#lock !== undefined) closeSync(this.#lock);
    this.#lock = undefined;
  }

  #names() {
    return list(this.#directory)
      .filter((entry) => entry.isFile() && !NOT_COPIED.test(entry.name))
      .map(({ name }) => name);
  }

  #finishImport() {
    if (this.#target === undefined) return;
    for (const name of this.#names()) this.#in(name, "r+", fsyncSync);
    syncDirectory(this.#directory);
    const target = this.#target;
    const isLocked = this.#lock !== undefined;
    // Windows renames no directory with an open file, and replaces no empty one.
    if (IS_WINDOWS) this.#unlock();
    if (IS_WINDOWS && existsSync(target)) rmdirSync(target);
    whileHeld(() => renameSync(this.#directory, target), ["EBUSY", "EPERM"]);
    this.#directory = target;
    this.#target = undefined;
    if (isLocked) this.#lock ??= lock(target);
    syncDirectory(dirname(this.#directory));
  }

  /**
   * @template T
   * @param {string} name
   * @param {"r" | "r+" | "w" | "a"} how
   * @param {(fd: number) => T} call
   */
  #in(name, how, call) {
    try {
      const fd = openFile(join(this.#directory, name), how);
      try {
        return call(fd);
      } finally {
        closeSync(fd);
      }
    } catch (error) {
      throw typed(error);
    }
  }
}

/** @param {unknown} directory */
export function checkDirectory(directory) {
  checkName(directory, "directory path");
  if (/** @type {string} */ (directory).includes("\0")) throw invalid("the directory path contains a NUL character; give another path");
}

/** Throws if the log has a newer format. Call it before locking, which may create a file. @param {string} directory */
function checkFormat(directory) {
  const found = existsSync(`${directory}/.`) && lstatSync(join(directory, FORMAT_FILE), { throwIfNoEntry: false });
  if (found && !found.isDirectory() && !(found.isFile() && found.size === COMPRESSED_FORMAT_BYTES)) throw newerFormat(directory);
}

/**
 * Throws if the directory may lack records: it is an unfinished copy, or a stream whose newest records may be in a
 * server's journal. core/src/storage/fs makes the same checks.
 *
 * @param {string} directory
 */
function checkComplete(directory) {
  const parent = dirname(realpathSync(directory));
  const [isInServer, journal] = [basename(parent) === "streams", join(parent, ".journal")];
  if (existsSync(join(directory, UNFINISHED)) || (isInServer && existsSync(join(parent, "..", UNFINISHED)))) {
    throw new ProglogError("Io", `${directory} is an unfinished copy; wait for the command that writes it, or run that command again`);
  }
  const isStream = isInServer || existsSync(join(directory, "stream.json"));
  if (isStream && existsSync(journal) && (readdirSync(journal).some((name) => !isOwnLock(name)) || isHeld(journal))) {
    const advice = "use the stream's URL, or stop the server and run `proglog checkpoint` on its directory";
    throw new ProglogError("Locked", `the newest records of ${directory} may be in a server's journal; ${advice}`);
  }
}

/**
 * Asks a stream's running server to remove its journal, and waits briefly for that. A busy server ignores the request.
 *
 * @param {string} directory
 * @returns {Promise<boolean>} whether there was a journal, and it is gone
 */
export async function waitForJournal(directory) {
  const journal = join(dirname(realpathSync(directory)), ".journal");
  const request = join(journal, "wanted");
  if (!existsSync(journal)) return false;
  for (let waitedMs = 0; waitedMs < JOURNAL_WAIT_MS; waitedMs += JOURNAL_POLL_MS) {
    if (!existsSync(request)) {
      if (!isHeld(journal)) return readdirSync(journal).every(isOwnLock);
      closeSync(openFile(request, "a"));
    }
    await new Promise((resolve) => setTimeout(resolve, JOURNAL_POLL_MS));
    if (!existsSync(journal)) return true;
  }
  rmSync(request, { force: true });
  return false;
}

/** Returns whether a running server may be holding the journal's lock. @param {string} journal */
function isHeld(journal) {
  try {
    closeSync(lock(journal));
    return false;
  } catch {
    return true;
  }
}

/**
 * Deletes the log in a directory, and the directory if nothing else is in it.
 *
 * @param {string} directory
 * @throws {ProglogError} "Locked" if it is open
 */
export function deleteFiles(directory) {
  const found = lstatSync(directory, { throwIfNoEntry: false });
  if (!found) return;
  if (found.isSymbolicLink()) {
    throw invalid(`${directory} is a symbolic link; delete the log by the path of its directory, then remove the link`);
  }
  checkFormat(directory);
  const held = lock(directory);
  try {
    removeFiles(directory);
    removeIfEmpty(directory);
  } finally {
    closeSync(held);
  }
  if (IS_WINDOWS) {
    whileHeld(() => rmSync(join(directory, LOCK_FILE)));
    removeIfEmpty(directory);
  }
}

/** @param {string} directory */
function removeIfEmpty(directory) {
  if (readdirSync(directory).length > 0) return;
  rmdirSync(directory);
  syncDirectory(dirname(directory));
}

/** Returns whether {@link lock} makes this file, and keeps it open. @param {string} name */
function isOwnLock(name) {
  return IS_WINDOWS && name === LOCK_FILE;
}

/** @param {string} directory */
function removeFiles(directory) {
  // Keep all directories, whatever their names, because a log has none.
  const own = list(directory).filter((entry) => OWN.test(entry.name) && !entry.isDirectory() && !isOwnLock(entry.name));
  // Older programs must refuse the log as long as any compressed segment is left.
  own.sort((a, b) => Number(a.name === FORMAT_FILE) - Number(b.name === FORMAT_FILE));
  const paths = own.map(({ name }) => join(directory, name));
  paths.forEach(checkUnheld);
  paths.forEach(unlink);
  syncDirectory(directory);
}

/**
 * Creates a directory and its missing parents, and makes each durable.
 *
 * @param {string} directory
 */
function makeDirectory(directory) {
  if (existsSync(directory)) return;
  // A missing drive is its own parent.
  if (dirname(directory) !== directory) makeDirectory(dirname(directory));
  try {
    mkdirSync(directory);
    giveNewDirectory(directory);
  } catch (error) {
    // Ignore the error if another process created the directory in the meantime.
    if (!existsSync(directory)) throw error;
  }
  syncDirectory(dirname(directory));
}

/**
 * Opens a regular file. Refuses everything else: opening a pipe, for example, could wait for a writer for ever.
 *
 * @param {string} path
 * @param {"r" | "r+" | "w" | "a"} how
 */
function openFile(path, how) {
  const found = lstatSync(path, { throwIfNoEntry: false });
  if (found && !found.isFile()) {
    const what = "is not a regular file; a log's files cannot be links, directories or pipes: move it away";
    throw new ProglogError("Io", `${path} ${what}`);
  }
  const { O_RDONLY, O_WRONLY, O_TRUNC, O_APPEND, O_CREAT, O_NOFOLLOW = 0, O_NONBLOCK = 0 } = constants;
  const flags = { r: O_RDONLY, "r+": constants.O_RDWR, w: O_WRONLY | O_TRUNC | O_CREAT, a: O_WRONLY | O_APPEND | O_CREAT }[how];
  if (!found && flags & O_CREAT) return createFile(path, flags | O_NOFOLLOW | O_NONBLOCK);
  return whileHeld(() => openSync(path, flags | O_NOFOLLOW | O_NONBLOCK, 0o644));
}

/**
 * @param {number} fd
 * @param {number} position
 * @param {number} bytes
 * @returns {Uint8Array<ArrayBuffer>}
 */
function read(fd, position, bytes) {
  const buffer = new Uint8Array(Math.max(Math.min(bytes, fstatSync(fd).size - position), 0));
  let sum = 0;
  while (sum < buffer.length) {
    const part = readSync(fd, buffer, sum, buffer.length - sum, position + sum);
    if (part === 0) break;
    sum += part;
  }
  return buffer.subarray(0, sum);
}

/**
 * @param {number} fd
 * @param {Uint8Array} bytes
 * @param {number} position
 */
function write(fd, bytes, position) {
  for (let sum = 0; sum < bytes.length; ) sum += writeSync(fd, bytes, sum, bytes.length - sum, position + sum);
}

/**
 * Converts an error of Node.js to a ProglogError.
 *
 * @param {unknown} error
 */
export function typed(error) {
  if (isOutOfMemory(error)) return toProglogError(error);
  if (error instanceof ProglogError || !(error instanceof Error && "code" in error)) return error;
  const isFull = error.code === "ENOSPC" || error.code === "EDQUOT";
  return new ProglogError(isFull ? "StorageFull" : "Io", error.message);
}
