// Locks a log's directory against other writers, as core/src/storage/fs/system/unix/lock.rs does: `flock` on the
// directory, and for writers on other machines a lock on the bytes of a file. The kernel releases both even after a crash.
// Node.js has neither call, so a child process locks an inherited descriptor. These locks belong to the open file, not to
// the process, so they outlive the child.

import { spawnSync } from "node:child_process";
import { closeSync, constants, fstatSync, lstatSync, openSync, statfsSync } from "node:fs";
import { constants as system } from "node:os";
import { join } from "node:path";

import { ProglogError } from "../error.js";
import { createFile } from "./owner.js";
import { IS_WINDOWS, codeOf, whileHeld } from "./system.js";

/** The file that is locked on Windows and on network file systems. */
export const LOCK_FILE = "proglog.lock";

const IS_LINUX = process.platform === "linux" || process.platform === "android";
/** The locked file's descriptor in the child process. */
const GIVEN = 3;

/**
 * A command that takes a lock. It exits with 0 if it got the lock, and with `held` if another process has it.
 *
 * @typedef {{ command: string[], held: number }} Locker
 */

/** @param {string} mode @param {string} call @returns {Locker} */
function perl(mode, call) {
  const isHeld = `$! == ${system.errno.EAGAIN} || $! == ${system.errno.EACCES}`;
  return { command: ["perl", "-e", `open(F, "${mode}&=", ${GIVEN}) or exit 2; ${call} and exit 0; ${isHeld} and exit 75; warn "$!\\n"; exit 2`], held: 75 };
}

/** Nearly every Linux has one of these, and so has macOS. @type {Locker[]} */
const FLOCK = [{ command: ["flock", "-x", "-n", `${GIVEN}`], held: 1 }, perl("<", "flock(F, 6)")];
/** These lock all bytes with Linux's `F_OFD_SETLK` (37). `flock` can do so since util-linux 2.41. @type {Locker[]} */
const FCNTL = [perl("+<", 'fcntl(F, 37, my $all = pack("s x62", 1))'), { command: ["flock", "--fcntl", "-x", "-n", "-E", "75", `${GIVEN}`], held: 75 }];
/** The local file systems without a block device, as in core/src/storage/fs/system/unix/locality.rs. */
const LOCAL = [0x0102_1994, 0x2405_1905, 0x2fc1_2fc1, 0x794c_7630, 0x8584_58f6, 0x9123_683e, 0xca45_1a4e];
/** The bits of a device number that hold its major number, which is 0 without a block device. */
const MAJOR = 0xffff_f000_000f_ff00n;
/** libuv's `UV_FS_O_EXLOCK`: no one else can open the file. */
const WINDOWS_ALONE = 0x1000_0000;

/**
 * Locks an existing directory. Returns a function that releases the lock.
 *
 * @param {string} directory
 * @returns {() => void}
 * @throws {ProglogError} "Locked" if another writer has the lock, "Unsupported" if this system cannot take it
 */
export function lock(directory) {
  const fd = IS_WINDOWS ? lockOnWindows(directory) : openDirectory(directory);
  const fds = [fd];
  // Release the file first. Otherwise another process could lock the directory and then fail to lock the file.
  const release = () => fds.splice(0).reverse().forEach((it) => closeSync(it));
  if (IS_WINDOWS) return release;
  try {
    let failure = take(FLOCK, fd, directory);
    // macOS cannot lock a directory on a file server.
    const isShared = IS_LINUX ? !isLocal(fd, directory) : Boolean(failure);
    const path = join(directory, LOCK_FILE);
    // Lock an existing file even on a local disk, because this machine may be the file server.
    const exists = lstatSync(path, { throwIfNoEntry: false }) !== undefined;
    if (isShared || (exists && failure === undefined)) {
      const flags = constants.O_RDWR | constants.O_NOFOLLOW | constants.O_NONBLOCK;
      const file = exists ? openSync(path, flags) : createFile(path, flags);
      fds.push(file);
      // Clients of NFS and SMB pass `flock` of a file on to the server, as a lock on all its bytes.
      failure = take([...(IS_LINUX ? FCNTL : []), ...(isShared || !IS_LINUX ? FLOCK : [])], file, directory);
    }
    if (failure !== undefined) throw unsupported(directory, failure);
    return release;
  } catch (error) {
    release();
    throw error;
  }
}

/**
 * Takes a lock with the first command that works. If none does, returns what the installed ones have said.
 *
 * @param {Locker[]} lockers
 * @param {number} fd
 * @param {string} directory
 * @throws {ProglogError} "Locked"
 */
function take(lockers, fd, directory) {
  const failures = [];
  for (const { command: [program = "", ...args], held } of lockers) {
    const { status, signal, stderr, error } = spawnSync(program, args, { stdio: ["ignore", "ignore", "pipe", fd] });
    if (status === 0) return undefined;
    if (status === held) throw locked(directory);
    if (!error) failures.push(`\`${program}\` failed (${`${stderr}`.trim().split("\n")[0] || (signal ?? status)})`);
    else if (!["ENOENT", "EACCES", "ENOTDIR"].includes(codeOf(error))) throw error;
  }
  return failures.join(", and ");
}

/** Returns whether only this Linux machine uses a directory's file system. @param {number} fd @param {string} directory */
function isLocal(fd, directory) {
  return (fstatSync(fd, { bigint: true }).dev & MAJOR) !== 0n || LOCAL.includes(Number(BigInt.asUintN(32, statfsSync(directory, { bigint: true }).type)));
}

/** Opens only a directory: opening a pipe, for example, would wait for a writer. @param {string} directory */
function openDirectory(directory) {
  try {
    return openSync(directory, constants.O_RDONLY | constants.O_DIRECTORY);
  } catch (error) {
    if (codeOf(error) !== "ENOTDIR") throw error;
    const advice = directory.endsWith(".tar") ? "use Log.import to make a log from an archive" : "give another path, or move the file away";
    throw new ProglogError("Io", `${directory} is not a directory; ${advice}`);
  }
}

/** @param {string} directory @param {string} failure empty if no program is installed */
function unsupported(directory, failure) {
  const cause = failure
    ? `${failure}; install \`perl\` if it is missing, use a file system with locks`
    : "neither `flock` (of util-linux) nor `perl` is installed; install one of them";
  return new ProglogError("Unsupported", `the directory ${directory} cannot be locked, because ${cause}, or open the log with { lock: false } if nothing else ever opens it`);
}

/**
 * Locks a file in the directory, because Windows cannot lock the directory itself. The file stays there.
 *
 * @param {string} directory
 */
function lockOnWindows(directory) {
  try {
    return whileHeld(() => openSync(join(directory, LOCK_FILE), constants.O_RDWR | constants.O_CREAT | WINDOWS_ALONE));
  } catch (error) {
    if (codeOf(error) === "EBUSY") throw locked(directory);
    throw error;
  }
}

/** @param {string} directory */
function locked(directory) {
  const message = `the log ${directory} is open for writing, in another process or in this one; close it there first`;
  const advice = "If a dev server reloads your module, open it only once, as in `await (globalThis.log ??= Log.open(directory))`";
  return new ProglogError("Locked", `${message}. ${advice}`);
}
