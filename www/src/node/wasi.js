// Implements the WASI (wasip1) imports of the wasm module (the guest) with node:fs. The guest can access one directory.
// Creating, renaming or removing a file also syncs the directory, as in `proglog serve`, so the guest need not.
// node:wasi is unsuitable: its API is unstable, and Deno and Bun implement only parts of it.

import {
  closeSync,
  constants,
  fstatSync,
  fsyncSync,
  ftruncateSync,
  lstatSync,
  openSync,
  readSync,
  readdirSync,
  renameSync,
  statSync,
  writeSync,
} from "node:fs";
import { dirname, join } from "node:path";

import { ProglogError } from "../error.js";
import { UNFINISHED } from "../tar.js";
import { CAUSES, typed } from "./errors.js";
import { createFile } from "./owner.js";
import { IS_WINDOWS, checkUnheld, codeOf, isFileName, syncData, syncDirectory, unlink, whileHeld } from "./system.js";

/** The directory's path as the guest sees it. Distinctive, so that it can be found and replaced in error messages. */
export const GUEST_PATH = "/directory-of-this-log";

const STDERR = 2;
const DIRECTORY = 3;
const FIRST_FILE = 4;
/** Largest number of open files, as in `proglog serve`. */
const OPEN_FILES_MAX = 256;
/** Largest number of buffers in one read or write, as on Linux. */
const PARTS_MAX = 1024;
/** How many bytes of the guest's standard error are kept. */
const LAST_WORDS_BYTES_MAX = 4096;

const SUCCESS = 0;
const BADF = 8;
const INVAL = 28;
const IO = 29;
const MFILE = 33;
const SPIPE = 70;
const NOTCAPABLE = 76;
/** WASI's error numbers, by the error codes of Node.js. @type {Record<string, number>} */
const ERRNO = {
  EACCES: 2,
  EBADF: BADF,
  EBUSY: 10,
  EDQUOT: 19,
  EEXIST: 20,
  EFBIG: 22,
  EINVAL: INVAL,
  EIO: IO,
  EISDIR: 31,
  ELOOP: 32,
  EMFILE: MFILE,
  ENAMETOOLONG: 37,
  ENFILE: 41,
  ENOENT: 44,
  ENOMEM: 48,
  ENOSPC: 51,
  ENOTDIR: 54,
  ENOTEMPTY: 55,
  EPERM: 63,
  EROFS: 69,
  ESTALE: 72,
};

const TYPE_UNKNOWN = 0;
const TYPE_DIRECTORY = 3;
const TYPE_FILE = 4;
const TYPE_LINK = 7;
const ALL_RIGHTS = 2n ** 29n - 1n;
const RIGHT_TO_WRITE = 64n;
const O_CREATE = 1;
const O_DIRECTORY = 2;
const O_EXCLUSIVE = 4;
const O_TRUNCATE = 8;
/** The character that Node.js puts in place of bytes that are not UTF-8. */
const REPLACED = "\ufffd";
/** With this after a file's name, the guest asks whether another program holds the file. */
const REMOVABLE = "/removable";
const DIRENT_BYTES = 24;
const IOVEC_BYTES = 8;

/** @typedef {{ isFile(): boolean, isDirectory(): boolean, isSymbolicLink(): boolean }} Kind */
/** @typedef {{ dev: bigint, ino: bigint, nlink: bigint, size: bigint } & Kind} Stat */
/** @typedef {{ fd: number, path: string, at: number }} OpenFile */
/** @typedef {(fd: number, bytes: Uint8Array, from: number, length: number, position: number) => number} Transfer */

/** The open files of a guest, and the functions that it imports. */
export class Wasi {
  #directory;
  #hasLogs;
  /** Open files by descriptor. A directory is stored as its path. @type {Map<number, OpenFile | string>} */
  #files = new Map();
  /** @type {{ name: string, type: number }[]} */
  #listed = [];
  #lastWords = "";
  /** @type {WebAssembly.Memory | undefined} */
  #memory;
  /** For each log's directory, a function that throws if it was moved or replaced. @type {Map<string, () => void>} */
  pins = new Map();
  /** Why a system call has failed, if WASI's error number does not say enough. Clear it before calling the guest. @type {string | undefined} */
  cause;

  /**
   * @param {string} directory
   * @param {boolean} [hasLogs] whether `directory` holds one subdirectory per log, instead of one log's files
   */
  constructor(directory, hasLogs = false) {
    this.#directory = directory;
    this.#hasLogs = hasLogs;
    this.#files.set(DIRECTORY, directory);
  }

  get directory() {
    return this.#directory;
  }

  /** The last text that the guest wrote to standard error, such as the message of a panic. */
  get lastWords() {
    return this.#lastWords.trim();
  }

  /** @param {WebAssembly.Memory} memory the guest's memory */
  start(memory) {
    this.#memory = memory;
  }

  /** Returns the error to report for a failed call: a ProglogError that names its cause. @param {unknown} error */
  explain(error) {
    if (!(error instanceof ProglogError) || !this.cause || !["Io", "StorageFull"].includes(error.kind)) return typed(error);
    return new ProglogError(error.kind, `${this.cause}. ${error.message}`);
  }

  /** Closes the files that were left open. */
  end() {
    for (const file of this.#files.values()) {
      if (typeof file === "object") closeSync(file.fd);
    }
    this.#files.clear();
  }

  get imports() {
    /** @type {Record<string, (...args: any[]) => number>} */
    const functions = {
      environ_get: () => SUCCESS,
      environ_sizes_get: (count, bytes) => this.#set(count, 0) || this.#set(bytes, 0),
      fd_close: (fd) => this.#close(fd),
      fd_datasync: (fd) => syncData(this.#file(fd).fd, this.#file(fd).path) ?? SUCCESS,
      fd_fdstat_get: (fd, stat) => this.#fdstat(fd, stat),
      fd_filestat_get: (fd, stat) => this.#filestat(this.#stat(fd), stat),
      fd_filestat_set_size: (fd, bytes) => ftruncateSync(this.#file(fd).fd, number(bytes)) ?? SUCCESS,
      fd_pread: (fd, parts, count, at, done) => this.#transfer(readSync, fd, parts, count, number(at), done),
      fd_prestat_dir_name: (fd, path, bytes) => this.#prestatName(fd, path, bytes),
      fd_prestat_get: (fd, stat) => this.#prestat(fd, stat),
      fd_pwrite: (fd, parts, count, at, done) => this.#transfer(writeSync, fd, parts, count, number(at), done),
      fd_read: (fd, parts, count, done) => this.#transferHere(readSync, fd, parts, count, done),
      fd_readdir: (fd, entries, bytes, cookie, used) => this.#readdir(fd, entries, bytes, Number(cookie), used),
      fd_seek: () => SPIPE,
      fd_sync: (fd) => fsyncSync(this.#file(fd).fd) ?? SUCCESS,
      fd_write: (fd, parts, count, done) => this.#write(fd, parts, count, done),
      path_create_directory: () => NOTCAPABLE,
      path_filestat_get: (fd, _follow, path, bytes, stat) => this.#pathFilestat(fd, path, bytes, stat),
      path_open: (fd, _follow, path, bytes, how, rights, _inheriting, _flags, opened) =>
        this.#open(fd, path, bytes, how, rights, opened),
      path_rename: (fd, path, bytes, toFd, to, toBytes) => this.#rename(fd, path, bytes, toFd, to, toBytes),
      path_unlink_file: (fd, path, bytes) => this.#unlink(fd, path, bytes),
      random_get: (bytes, count) => crypto.getRandomValues(this.#bytes(bytes, count)) && SUCCESS,
      proc_exit: (status) => {
        throw new WebAssembly.RuntimeError(`it exited with status ${status}`);
      },
    };
    const guarded = Object.entries(functions).map(([name, call]) => [name, guard(call, (code) => (this.cause = CAUSES[code] ?? this.cause))]);
    return { wasi_snapshot_preview1: Object.fromEntries(guarded) };
  }

  /** @param {number} fd */
  #close(fd) {
    const file = this.#files.get(fd);
    if (!this.#files.delete(fd)) return BADF;
    if (typeof file === "object") closeSync(file.fd);
    return SUCCESS;
  }

  /**
   * Opens a file or the directory. Does not follow links.
   *
   * @param {number} fd
   * @param {number} path
   * @param {number} bytes
   * @param {number} how
   * @param {bigint} rights
   * @param {number} opened
   */
  #open(fd, path, bytes, how, rights, opened) {
    const name = this.#path(fd, path, bytes);
    if (this.#files.size > OPEN_FILES_MAX && !this.#hasLogs) return MFILE;
    const isDirectory = name === this.#directory || (this.#hasLogs && dirname(name) === this.#directory);
    if (isDirectory) return this.#add(name, opened);
    if (how & O_DIRECTORY) return ERRNO["ENOTDIR"] ?? IO;
    this.pins.get(dirname(name))?.();
    const flags =
      (rights & RIGHT_TO_WRITE ? constants.O_RDWR : constants.O_RDONLY) |
      (how & O_EXCLUSIVE ? constants.O_EXCL : 0) |
      (how & O_TRUNCATE ? constants.O_TRUNC : 0) |
      (constants.O_NOFOLLOW ?? 0);
    const isNew = (how & O_CREATE) !== 0 && !exists(name);
    const own = isNew ? createFile(name, flags, this.#storeIn(dirname(name))) : whileHeld(() => openSync(name, flags));
    if (isNew) syncDirectory(dirname(name));
    return this.#add({ fd: own, path: name, at: 0 }, opened);
  }

  /** Returns the owner of a log's open stores, and the mode that they all allow. @param {string} directory */
  #storeIn(directory) {
    /** @type {import("./owner.js").Owner | undefined} */
    let owner;
    for (const file of this.#files.values()) {
      const isStore = typeof file === "object" && file.path.endsWith(".store") && dirname(file.path) === directory;
      if (!isStore) continue;
      const { uid, gid, mode } = fstatSync(file.fd);
      owner = { uid, gid, mode: mode & (owner?.mode ?? mode) };
    }
    return owner;
  }

  /**
   * @param {OpenFile | string} file
   * @param {number} opened
   */
  #add(file, opened) {
    let fd = FIRST_FILE;
    while (this.#files.has(fd)) fd++;
    this.#files.set(fd, file);
    return this.#set(opened, fd);
  }

  /**
   * @param {number} fd
   * @param {number} path
   * @param {number} bytes
   * @param {number} toFd
   * @param {number} to
   * @param {number} toBytes
   */
  #rename(fd, path, bytes, toFd, to, toBytes) {
    const name = this.#path(fd, path, bytes);
    this.pins.get(dirname(name))?.();
    whileHeld(() => renameSync(name, this.#path(toFd, to, toBytes)));
    syncDirectory(dirname(name));
    return SUCCESS;
  }

  /**
   * @param {number} fd
   * @param {number} path
   * @param {number} bytes
   */
  #unlink(fd, path, bytes) {
    const name = this.#path(fd, path, bytes);
    this.pins.get(dirname(name))?.();
    unlink(name);
    syncDirectory(dirname(name));
    return SUCCESS;
  }

  /**
   * @param {Transfer} transfer
   * @param {number} fd
   * @param {number} parts
   * @param {number} count
   * @param {number} at
   * @param {number} done
   */
  #transfer(transfer, fd, parts, count, at, done) {
    const file = this.#file(fd);
    let sum = 0;
    for (const bytes of this.#parts(parts, count)) {
      const part = transfer(file.fd, bytes, 0, bytes.length, at + sum);
      sum += part;
      if (part < bytes.length) break;
    }
    return this.#set(done, sum);
  }

  /**
   * Reads or writes at the file's current position, and advances it. The guest needs this only to copy a file.
   *
   * @param {Transfer} transfer
   * @param {number} fd
   * @param {number} parts
   * @param {number} count
   * @param {number} done
   */
  #transferHere(transfer, fd, parts, count, done) {
    const file = this.#file(fd);
    this.#transfer(transfer, fd, parts, count, file.at, done);
    file.at += this.#view().getUint32(done, true);
    return SUCCESS;
  }

  /**
   * @param {number} fd
   * @param {number} parts
   * @param {number} count
   * @param {number} done
   */
  #write(fd, parts, count, done) {
    if (fd !== STDERR) return this.#transferHere(writeSync, fd, parts, count, done);
    let sum = 0;
    for (const bytes of this.#parts(parts, count)) {
      this.#lastWords = (this.#lastWords + new TextDecoder().decode(bytes)).slice(-LAST_WORDS_BYTES_MAX);
      sum += bytes.length;
    }
    return this.#set(done, sum);
  }

  /**
   * @param {number} parts
   * @param {number} count
   */
  #parts(parts, count) {
    if (count >>> 0 > PARTS_MAX) throw new Errno(INVAL);
    const view = this.#view();
    return Array.from({ length: count }, (_, n) => {
      const at = (parts >>> 0) + n * IOVEC_BYTES;
      return this.#bytes(view.getUint32(at, true), view.getUint32(at + 4, true));
    });
  }

  /**
   * @param {number} fd
   * @param {number} stat
   */
  #fdstat(fd, stat) {
    const file = this.#files.get(fd);
    if (!file && fd > STDERR) return BADF;
    const view = this.#view();
    view.setUint8(stat, typeof file === "string" ? TYPE_DIRECTORY : file ? TYPE_FILE : TYPE_UNKNOWN);
    view.setUint16(stat + 2, 0, true);
    view.setBigUint64(stat + 8, ALL_RIGHTS, true);
    view.setBigUint64(stat + 16, ALL_RIGHTS, true);
    return SUCCESS;
  }

  /** @param {number} fd */
  #stat(fd) {
    const file = this.#files.get(fd);
    if (typeof file === "string") return statSync(file, { bigint: true });
    return fstatSync(this.#file(fd).fd, { bigint: true });
  }

  /**
   * @param {number} fd
   * @param {number} path
   * @param {number} bytes
   * @param {number} stat
   */
  #pathFilestat(fd, path, bytes, stat) {
    if (IS_WINDOWS && new TextDecoder().decode(this.#bytes(path, bytes)).endsWith(REMOVABLE)) {
      checkUnheld(this.#path(fd, path, bytes - REMOVABLE.length));
    }
    const name = this.#path(fd, path, bytes);
    return this.#filestat(name === this.#directory ? this.#stat(DIRECTORY) : lstatSync(name, { bigint: true }), stat);
  }

  /**
   * Writes a file's status for the guest. Leaves the times at 0, because a log does not use them.
   *
   * @param {Stat} stat
   * @param {number} at
   */
  #filestat(stat, at) {
    const view = this.#view();
    [stat.dev, stat.ino, BigInt(typeOf(stat)), stat.nlink, stat.size, 0n, 0n, 0n].forEach((field, n) => {
      view.setBigUint64(at + 8 * n, BigInt.asUintN(64, field), true);
    });
    return SUCCESS;
  }

  /**
   * @param {number} fd
   * @param {number} stat
   */
  #prestat(fd, stat) {
    if (fd !== DIRECTORY) return BADF;
    return this.#set(stat, 0) || this.#set(stat + 4, GUEST_PATH.length);
  }

  /**
   * @param {number} fd
   * @param {number} path
   * @param {number} bytes
   */
  #prestatName(fd, path, bytes) {
    if (fd !== DIRECTORY) return BADF;
    if (bytes < GUEST_PATH.length) return INVAL;
    this.#bytes(path, GUEST_PATH.length).set(new TextEncoder().encode(GUEST_PATH));
    return SUCCESS;
  }

  /**
   * @param {number} fd
   * @param {number} at
   * @param {number} bytes
   * @param {number} cookie how many entries the guest already has
   * @param {number} used
   */
  #readdir(fd, at, bytes, cookie, used) {
    const directory = this.#files.get(fd);
    if (typeof directory !== "string") return BADF;
    if (cookie === 0) {
      this.pins.get(directory)?.();
      // Only an import opens an unfinished copy. Show its log as it will be, so that a snapshot's manifest counts.
      const entries = list(directory).filter((entry) => entry.name !== UNFINISHED);
      this.#listed = entries.map((entry) => ({ name: entry.name, type: typeOf(entry) }));
    }
    const buffer = this.#bytes(at, bytes);
    let sum = 0;
    for (const [n, { name, type }] of this.#listed.entries()) {
      if (n < cookie) continue;
      const encoded = new TextEncoder().encode(name);
      const entry = new Uint8Array(DIRENT_BYTES + encoded.length);
      const view = new DataView(entry.buffer);
      view.setBigUint64(0, BigInt(n + 1), true);
      view.setUint32(16, encoded.length, true);
      view.setUint8(20, type);
      entry.set(encoded, DIRENT_BYTES);
      // An entry that does not fit is cut short. This tells the guest that there are more.
      const part = entry.subarray(0, bytes - sum);
      buffer.set(part, sum);
      sum += part.length;
      if (sum === bytes) break;
    }
    return this.#set(used, sum);
  }

  /** @param {number} fd */
  #file(fd) {
    const file = this.#files.get(fd);
    if (typeof file !== "object") throw new Errno(BADF);
    return file;
  }

  /**
   * Maps a guest path to a real path. Allows only ".", a plain name or, with `hasLogs`, a path into a subdirectory.
   *
   * @param {number} fd
   * @param {number} path
   * @param {number} bytes
   */
  #path(fd, path, bytes) {
    const directory = this.#files.get(fd);
    if (typeof directory !== "string") throw new Errno(BADF);
    const name = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(this.#bytes(path, bytes));
    if (name === ".") return directory;
    const parts = this.#hasLogs ? name.split("/") : [name];
    if (parts.some((part) => part !== "." && !isFileName(part))) throw new Errno(NOTCAPABLE);
    return join(directory, name);
  }

  #view() {
    if (!this.#memory) throw new WebAssembly.RuntimeError("the module called an import before it was started");
    return new DataView(this.#memory.buffer);
  }

  /**
   * @param {number} at
   * @param {number} count
   */
  #bytes(at, count) {
    return new Uint8Array(this.#view().buffer, at >>> 0, count >>> 0);
  }

  /**
   * @param {number} at
   * @param {number} number
   */
  #set(at, number) {
    this.#view().setUint32(at >>> 0, number, true);
    return SUCCESS;
  }
}

/**
 * Lists a directory. Skips names that are not UTF-8: Node.js decodes them lossily, so they could not be opened.
 *
 * @param {string} directory
 */
export function list(directory) {
  return readdirSync(directory, { withFileTypes: true }).filter(({ name }) => !name.includes(REPLACED));
}

class Errno extends Error {
  /** @param {number} errno */
  constructor(errno) {
    super(`WASI's error ${errno}`);
    this.errno = errno;
  }
}

/**
 * Wraps a function so that it returns WASI's error number instead of throwing.
 *
 * @param {(...args: any[]) => number} call
 * @param {(code: string) => void} failed is told of each error of the operating system
 */
function guard(call, failed) {
  return (/** @type {any[]} */ ...args) => {
    try {
      return call(...args);
    } catch (error) {
      if (error instanceof WebAssembly.RuntimeError) throw error;
      if (error instanceof Errno) return error.errno;
      if (error instanceof RangeError || error instanceof TypeError) return INVAL;
      failed(codeOf(error));
      return ERRNO[codeOf(error)] ?? IO;
    }
  };
}

/** Returns whether a path exists, even as a dangling symbolic link. @param {string} path */
export function exists(path) {
  return lstatSync(path, { throwIfNoEntry: false }) !== undefined;
}

/** @param {Kind} kind */
function typeOf(kind) {
  if (kind.isFile()) return TYPE_FILE;
  if (kind.isDirectory()) return TYPE_DIRECTORY;
  return kind.isSymbolicLink() ? TYPE_LINK : TYPE_UNKNOWN;
}

/**
 * @param {bigint} wide
 */
function number(wide) {
  const number = Number(BigInt.asUintN(64, wide));
  if (!Number.isSafeInteger(number)) throw new Errno(INVAL);
  return number;
}
