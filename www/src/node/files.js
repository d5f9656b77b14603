// Handles a log's directory in Node.js: creates, locks, measures and deletes it, and exports and imports whole files. The module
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
  readFileSync,
  readSync,
  readdirSync,
  realpathSync,
  rmSync,
  rmdirSync,
  statfsSync,
  writeSync,
} from "node:fs";
import { basename, dirname, join } from "node:path";

import { STATE_FILES } from "../../dist/state_files.js";
import { checkName, invalid } from "../check.js";
import { COMPRESSED_FORMAT_BYTES, FORMAT_FILE, ProglogError, newerFormat } from "../error.js";
import { UNFINISHED } from "../tar.js";
import { typed } from "./errors.js";
import { LOCK_FILE, lock } from "./lock.js";
import { createFile, giveNewDirectory } from "./owner.js";
import { IS_WINDOWS, checkUnheld, codeOf, isFileName, pin, syncDirectory, unlink, whileHeld } from "./system.js";
import { exists, list } from "./wasi.js";

/** Files in the directory that do not count as its content; see core/FORMAT.md. */
const UNLISTED = /^(\d+\.proglog\.deleted|sources-\d|proglog\.lock)$/;
/** Read limit for the files that sources.js writes. Valid files are always smaller. */
const SOURCES_BYTES_MAX = 1 << 20;
/** The names of a segment's files. */
const OF_A_SEGMENT = /^(0|[1-9]\d*)\.(store|index)$/;
/** The names of a log's files that no copy has, apart from the temporary copies of the others; see core/FORMAT.md. */
const NOT_COPIED = /^((0|[1-9]\d*)\.((store|index)\.(rewritten|next)|prepared|proglog\.deleted)|sources-\d|proglog\.lock)$/;
/** A directory holds a log if it has one of these files. */
const OF_A_LOG = /^((0|[1-9]\d*)\.store(\.next)?|proglog\.format)$/;
/** What an otherwise empty directory may hold. */
const IN_EMPTY = [LOCK_FILE, "lost+found"];

/** How long a writer waits for a server to remove its journal, and how often it looks. */
const [JOURNAL_WAIT_MS, JOURNAL_POLL_MS] = [3000, 20];

/** The directory of an open log. */
export class DiskFiles {
  #directory;
  #unlock;
  /** Set until an import is complete: whether it has created the directory. @type {{ isNew: boolean } | undefined} */
  #import;
  /** Throws if the directory was moved or replaced. */
  checkInPlace;

  /**
   * Opens a directory.
   *
   * @param {string} directory
   * @param {boolean} isLocked whether to lock it
   * @param {boolean} [creates] whether to create it if it is missing. Otherwise it must hold a log
   */
  static open(directory, isLocked, creates = true) {
    if (creates) makeDirectory(directory);
    else checkExists(directory);
    checkFormat(directory);
    return new DiskFiles(directory, isLocked, () => {
      checkComplete(directory);
      if (!creates) checkExists(directory);
    });
  }

  /**
   * Opens an empty directory, or one with an interrupted import, and marks it as unfinished. Unless
   * {@link DiskFiles.completeImport} is called, closing it removes what was written.
   *
   * @param {string} directory
   * @param {boolean} isLocked whether to lock it
   */
  static openImport(directory, isLocked) {
    const isNew = !existsSync(directory);
    makeDirectory(directory);
    checkEmpty(directory, isLocked);
    let files;
    try {
      files = new DiskFiles(directory, isLocked, () => checkEmpty(directory, isLocked));
      files.#import = { isNew };
      removeFiles(directory);
      files.#in(UNFINISHED, "w", fsyncSync);
      syncDirectory(directory);
      return files;
    } catch (error) {
      if (files) void files.close();
      else if (isNew && !(error instanceof ProglogError && error.kind === "Locked")) removeIfEmpty(directory);
      throw error;
    }
  }

  /**
   * Use {@link DiskFiles.open}.
   *
   * @param {string} directory
   * @param {boolean} isLocked
   * @param {() => void} check runs once the directory is locked, and throws if it must not be used
   */
  constructor(directory, isLocked, check) {
    this.#directory = directory;
    this.checkInPlace = pin(directory);
    this.#unlock = isLocked ? lock(directory) : () => {};
    try {
      this.checkInPlace();
      check();
    } catch (error) {
      this.#unlock();
      throw error;
    }
  }

  /** Operations on whole files, like those of the browser's `Directory`; see ../module.d.ts. */
  get directory() {
    return {
      names: () => this.#names(),
      isCopied,
      isSetAside: (/** @type {string} */ name) => /^\d+\.store\.damaged-(\d+|journal)$/.test(name),
      fileBytes: (/** @type {string} */ name) => this.#in(name, "r", (fd) => fstatSync(fd).size),
      readFile: (/** @type {string} */ name, /** @type {number} */ position, /** @type {number} */ bytes) =>
        this.#in(name, "r", (fd) => read(fd, position, bytes)),
      importFile: (/** @type {string} */ name, /** @type {Uint8Array} */ bytes, /** @type {number} */ position) => {
        if (!isFileName(name)) throw invalid(`the archive has a file with the invalid name "${name}"; make an archive of a log's directory`);
        if (name === LOCK_FILE) return;
        if (position === 0) this.#in(UNFINISHED, "a", (fd) => (writeSync(fd, `${name}\0`), fsyncSync(fd)));
        this.#in(name, "a", (fd) => write(fd, bytes, position));
      },
      finishImport: () => this.#names().forEach((name) => this.#in(name, "r+", fsyncSync)),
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

  /** Keeps the imported files. Call it once the log in them has opened. */
  completeImport() {
    this.checkInPlace();
    syncDirectory(this.#directory);
    unlink(join(this.#directory, UNFINISHED));
    syncDirectory(this.#directory);
    this.#import = undefined;
  }

  async close() {
    try {
      if (this.#import) this.delete(this.#import.isNew);
    } catch {
      // Report the import's own error. The directory stays marked as unfinished, and another import empties it.
    }
    this.#import = undefined;
    this.#unlock();
  }

  /**
   * Deletes the log's files, and releases the lock.
   *
   * @param {boolean} withDirectory whether to delete the directory too, if nothing else is in it
   */
  delete(withDirectory) {
    const [directory, lockFile] = [this.#directory, join(this.#directory, LOCK_FILE)];
    try {
      this.checkInPlace();
      removeFiles(directory);
      // Other files may belong to the unfinished copy, such as a server's streams.
      if (readdirSync(directory).every((name) => name === UNFINISHED || IN_EMPTY.includes(name))) rmSync(join(directory, UNFINISHED), { force: true });
      // An open lock file keeps its directory from being removed, on Windows and on NFS.
      if (exists(lockFile)) {
        if (IS_WINDOWS) this.#unlock();
        whileHeld(() => rmSync(lockFile));
        this.#unlock();
      }
      if (withDirectory) removeIfEmpty(directory);
    } finally {
      this.#unlock();
    }
  }

  #names() {
    this.checkInPlace();
    return list(this.#directory)
      .filter((entry) => entry.isFile() && !UNLISTED.test(entry.name) && !(this.#import && entry.name === UNFINISHED))
      .map(({ name }) => name);
  }

  /**
   * @template T
   * @param {string} name
   * @param {"r" | "r+" | "w" | "a"} how
   * @param {(fd: number) => T} call
   */
  #in(name, how, call) {
    try {
      this.checkInPlace();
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

/** Returns whether a copy of a log has the file with this name. @param {string} name */
function isCopied(name) {
  const base = OF_A_SEGMENT.exec(name)?.[1];
  return base ? BigInt(base) < 2n ** 64n : STATE_FILES.includes(name);
}

/** Returns whether a file is a log's, or was left by an interrupted operation. @param {string} name */
function isOwn(name) {
  return isCopied(name.replace(/\.cut$/, "")) || NOT_COPIED.test(name);
}

/** @param {unknown} directory */
export function checkDirectory(directory) {
  checkName(directory, "directory path");
  if (/** @type {string} */ (directory).includes("\0")) throw invalid("the directory path contains a NUL character; give another path");
}

/** Returns a directory's entries, or none if there is no directory at this path. @param {string} directory */
export function entriesOf(directory) {
  try {
    return list(directory);
  } catch (error) {
    if (["ENOENT", "ENOTDIR"].includes(codeOf(error))) return [];
    throw error;
  }
}

/** @param {import("node:fs").Dirent[]} entries */
function hasLog(entries) {
  return entries.some((entry) => OF_A_LOG.test(entry.name) && !entry.isDirectory());
}

/** @param {string} directory */
function checkExists(directory) {
  if (hasLog(entriesOf(directory))) return;
  throw new ProglogError("NotFound", `there is no log in ${directory}; check the path, or leave out \`create: false\` to create one`);
}

/** Returns the size of a log's files, or undefined if the directory has no complete log that this user may read. @param {string} directory */
export function logBytes(directory) {
  try {
    const entries = entriesOf(directory);
    if (!hasLog(entries) || entries.some(({ name }) => name === UNFINISHED)) return undefined;
    const own = entries.filter((entry) => isOwn(entry.name) && entry.isFile());
    // A writer may remove files in the meantime.
    return own.reduce((sum, { name }) => sum + (lstatSync(join(directory, name), { throwIfNoEntry: false })?.size ?? 0), 0);
  } catch (error) {
    if (["EACCES", "EPERM", "ELOOP"].includes(codeOf(error))) return undefined;
    throw error;
  }
}

/** Returns the names of the files that an interrupted import has listed in its marker, each ended by NUL, or undefined without one. @param {string} directory */
function importedInto(directory) {
  const marker = join(directory, UNFINISHED);
  return lstatSync(marker, { throwIfNoEntry: false })?.isFile() ? readFileSync(marker, "utf8").split("\0").slice(0, -1) : undefined;
}

/** Throws unless a directory is empty, or has only what an interrupted import has left. @param {string} directory @param {boolean} isLocked */
function checkEmpty(directory, isLocked) {
  // Only the lock tells an interrupted import from one that is running.
  const imported = isLocked && importedInto(directory);
  const isLeft = (/** @type {string} */ name) => imported && (name === UNFINISHED || imported.includes(name) || (imported.length > 0 && isOwn(name)));
  if (readdirSync(directory).every((name) => IN_EMPTY.includes(name) || isLeft(name))) return;
  throw invalid(`the directory ${directory} is not empty; import into another, or delete it`);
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
    lock(journal)();
    return false;
  } catch (error) {
    if (codeOf(error) === "EMFILE") throw error;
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
  new DiskFiles(directory, true, () => {}).delete(true);
}

/** @param {string} directory */
function removeIfEmpty(directory) {
  if (readdirSync(directory).length > 0) return;
  try {
    rmdirSync(directory);
  } catch (error) {
    // A mount point stays.
    if (!IS_WINDOWS && codeOf(error) === "EBUSY") return;
    throw error;
  }
  syncDirectory(dirname(directory));
}

/** Returns whether {@link lock} makes this file, and keeps it open. @param {string} name */
function isOwnLock(name) {
  return name === LOCK_FILE;
}

/** Removes a log's files, and all that an interrupted import has written. @param {string} directory */
function removeFiles(directory) {
  const imported = new Set(importedInto(directory));
  // Keep all directories, whatever their names, because a log has none.
  const own = list(directory).filter((entry) => (isOwn(entry.name) || imported.has(entry.name)) && !entry.isDirectory() && !isOwnLock(entry.name));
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
