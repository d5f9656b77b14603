// File operations that differ between operating systems. core/src/storage/fs/system/windows.rs has the rules of Windows.

import { closeSync, constants, fdatasyncSync, fsyncSync, lstatSync, openSync, renameSync, rmSync, statSync, unlinkSync } from "node:fs";
import { constants as system } from "node:os";
import { dirname, join } from "node:path";

export const IS_WINDOWS = process.platform === "win32";

/** The errors with which file systems refuse to sync any directory. */
const UNSUPPORTED = ["EBADF", "EINVAL", "EISDIR", "ENOSYS", "ENOTSUP", "ENOTTY", ...(IS_WINDOWS ? ["EPERM"] : [])];
const RETRIES = 100;
const RETRY_AFTER_MS = 10;

/** Returns the name of an error of the operating system, such as "ENOENT". @param {unknown} error */
export function codeOf(error) {
  const { code = "", errno } = /** @type {NodeJS.ErrnoException} */ (error);
  // libuv has no names for these.
  if (errno === -system.errno.EDQUOT) return "EDQUOT";
  return errno === -system.errno.ESTALE ? "ESTALE" : code;
}

/**
 * Returns a function that throws if the path no longer leads to the directory that is there now. Call it before each use
 * of the path, which may by then lead to another log.
 *
 * @param {string} directory
 */
export function pin(directory) {
  const { dev, ino } = statSync(directory, { bigint: true });
  return () => {
    const found = statSync(directory, { bigint: true, throwIfNoEntry: false });
    if (found?.dev !== dev || found.ino !== ino) throw Object.assign(new Error(`cannot use ${directory}`), { code: "ESTALE" });
  };
}

/** Returns whether a name means an entry of a directory, and nothing else. @param {string} name */
export const isFileName = (name) => !/^\.{0,2}$|[/\\\0]/.test(name) && !(IS_WINDOWS && name.includes(":"));

/**
 * Makes the created, renamed and removed files of a directory durable, if its file system can.
 *
 * @param {string} directory
 */
export function syncDirectory(directory) {
  try {
    syncPath(directory, IS_WINDOWS ? constants.O_RDWR : constants.O_RDONLY);
  } catch (error) {
    if (!UNSUPPORTED.includes(codeOf(error))) throw error;
  }
}

/**
 * Syncs the bytes and the length of a file.
 *
 * @param {number} fd
 * @param {string} path by which it was opened
 */
export function syncData(fd, path) {
  try {
    fdatasyncSync(fd);
  } catch (error) {
    // Windows syncs only through a descriptor that may write.
    if (!IS_WINDOWS || codeOf(error) !== "EPERM") throw error;
    syncPath(path, constants.O_RDWR);
  }
}

/**
 * @param {string} path
 * @param {number} flags
 */
function syncPath(path, flags) {
  const fd = whileHeld(() => openSync(path, flags));
  try {
    fsyncSync(fd);
  } finally {
    closeSync(fd);
  }
}

/**
 * Removes a file, and frees its name even while it is open.
 *
 * @param {string} path
 */
export function unlink(path) {
  if (!IS_WINDOWS || lstatSync(path).isDirectory()) return unlinkSync(path);
  const waste = join(dirname(path), `${crypto.getRandomValues(new BigUint64Array(1))}.proglog.deleted`);
  whileHeld(() => renameSync(path, waste));
  whileHeld(() => unlinkSync(waste));
}

/**
 * Removes a directory with everything in it, unless it is missing.
 *
 * @param {string} directory
 */
export function removeAll(directory) {
  whileHeld(() => rmSync(directory, { recursive: true, force: true }), ["EBUSY", "EPERM", "ENOTEMPTY"]);
}

/**
 * Throws EBUSY if another program keeps a file from being renamed or removed.
 *
 * @param {string} path
 */
export function checkUnheld(path) {
  if (IS_WINDOWS) whileHeld(() => renameSync(path, path));
}

/**
 * On Windows, repeats a call for about a second while another program holds its file.
 *
 * @template T
 * @param {() => T} call
 * @param {string[]} [codes] the errors that mean this
 */
export function whileHeld(call, codes = ["EBUSY"]) {
  for (let retries = IS_WINDOWS ? RETRIES : 0; ; retries--) {
    try {
      return call();
    } catch (error) {
      if (retries === 0 || !codes.includes(codeOf(error))) throw error;
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, RETRY_AFTER_MS);
    }
  }
}
