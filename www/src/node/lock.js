// Locks a log's directory against other writers with `flock`, as the native program does. The kernel releases the lock
// even after a crash. Node.js has no `flock`, so a child process locks an inherited descriptor of the directory. The
// lock belongs to the open file, not to the process, so it outlives the child.

import { spawnSync } from "node:child_process";
import { closeSync, constants, openSync } from "node:fs";
import { join } from "node:path";

import { ProglogError } from "../error.js";
import { IS_WINDOWS, codeOf, whileHeld } from "./system.js";

/** The file that Windows locks instead of its directory. */
export const LOCK_FILE = "proglog.lock";

/** The directory's file descriptor in the child process. */
const GIVEN = 3;
/**
 * The programs that can take the lock. Nearly every Linux has one of them, and so has macOS. They exit with 0 if they
 * got the lock, and with 1 if another process has it.
 */
const PROGRAMS = [
  ["flock", "-x", "-n", `${GIVEN}`],
  ["perl", "-e", `open(my $directory, "<&=", ${GIVEN}) or exit 2; exit(flock($directory, 6) ? 0 : 1)`],
];
/** libuv's `UV_FS_O_EXLOCK`: no one else can open the file. */
const WINDOWS_ALONE = 0x1000_0000;

/**
 * Locks an existing directory. Returns a file descriptor; closing it releases the lock.
 *
 * @param {string} directory
 * @returns {number}
 * @throws {ProglogError} "Locked" if another writer has the lock, "Unsupported" if this system cannot take it
 */
export function lock(directory) {
  if (IS_WINDOWS) return lockOnWindows(directory);
  // Open only a directory: opening a pipe, for example, would wait for a writer.
  const fd = openDirectory(directory);
  for (const [program = "", ...args] of PROGRAMS) {
    const { status } = spawnSync(program, args, { stdio: ["ignore", "ignore", "ignore", fd] });
    if (status === 0) return fd;
    if (status === 1) {
      closeSync(fd);
      throw locked(directory);
    }
  }
  closeSync(fd);
  throw new ProglogError(
    "Unsupported",
    `the directory ${directory} cannot be locked, because neither \`flock\` (of util-linux) nor \`perl\` is installed; ` +
      "install one of them, or open the log with { lock: false } if nothing else ever opens it",
  );
}

/** @param {string} directory */
function openDirectory(directory) {
  try {
    return openSync(directory, constants.O_RDONLY | constants.O_DIRECTORY);
  } catch (error) {
    if (codeOf(error) !== "ENOTDIR") throw error;
    throw new ProglogError("Io", `${directory} is not a directory; give another path, or move the file away`);
  }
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
