// Sets the owner of new files and directories, so that a service can still use its log after root has worked on it.
// The rules are those of core/src/storage/fs/system/unix/owner.rs.

import { closeSync, constants, fchmodSync, fchownSync, fstatSync, lstatSync, openSync, readdirSync, statSync } from "node:fs";
import { dirname, join } from "node:path";

import { IS_WINDOWS, whileHeld } from "./system.js";

/** @typedef {{ uid: number, gid: number, mode: number }} Owner */

/** The mode of a directory in which everyone may create files, but only remove their own, such as `/tmp`. */
const STICKY = 0o1000;

/**
 * Creates and opens a file with the owner, group and mode of the log's stores. Without a store, root gives it the owner
 * of its directory.
 *
 * @param {string} path
 * @param {number} flags
 * @param {Owner} [store] one of the log's stores; by default the newest
 */
export function createFile(path, flags, store = newestStore(dirname(path))) {
  const mode = store ? (store.mode & 0o777) | 0o600 : 0o644;
  const fd = whileHeld(() => openSync(path, flags | constants.O_CREAT, mode));
  if (IS_WINDOWS) return fd;
  attempt(() => {
    const found = fstatSync(fd);
    // The directory's owner could have put a hard link to another file here.
    if (found.nlink !== 1) return;
    if (store) return give(fd, { uid: store.uid, gid: store.gid, mode });
    const parent = statSync(dirname(path));
    if (found.uid === 0 && isForeign(parent)) give(fd, { uid: parent.uid, gid: parent.gid, mode: (parent.mode & 0o664) | 0o600 });
  });
  return fd;
}

/**
 * If root has just created the directory `path`, sets its owner to that of its parent.
 *
 * @param {string} path
 * @param {Owner} [replaced] the directory that it will replace, whose owner it gets instead
 */
export function giveNewDirectory(path, replaced) {
  if (IS_WINDOWS) return;
  attempt(() => {
    const parent = statSync(dirname(path));
    if (!replaced && (lstatSync(path).uid !== 0 || !isForeign(parent))) return;
    // If the parent belongs to root and is world-writable, take the owner from the log's files.
    const { uid, gid } = replaced ?? (parent.uid === 0 && parent.mode & 0o002 ? newestStore(dirname(path)) : undefined) ?? parent;
    if (uid === 0 && gid === 0) return;
    // Do not follow links: the parent's owner could have replaced the directory with one.
    const fd = openSync(path, constants.O_RDONLY | constants.O_DIRECTORY | constants.O_NOFOLLOW);
    attempt(() => give(fd, { uid, gid, mode: (replaced ? replaced.mode & 0o7777 : parent.mode & 0o2775) | 0o700 }));
    closeSync(fd);
  });
}

/** @param {string} directory */
function newestStore(directory) {
  const bases = readdirSync(directory).flatMap((name) => (/^(0|[1-9]\d*)\.store$/.test(name) ? [BigInt(name.slice(0, -".store".length))] : []));
  if (bases.length === 0) return undefined;
  const found = lstatSync(join(directory, `${bases.reduce((a, b) => (a > b ? a : b))}.store`), { throwIfNoEntry: false });
  return found?.isFile() ? found : undefined;
}

/** Returns whether a directory is owned or writable by a user other than root, and not sticky. @param {Owner} directory */
function isForeign({ uid, gid, mode }) {
  return (uid !== 0 || (mode & (gid === 0 ? 0o002 : 0o022)) !== 0) && (mode & STICKY) === 0;
}

/** Gives an open file or directory this owner, group and mode, as far as the process may. @param {number} fd @param {Owner} owner */
function give(fd, { uid, gid, mode }) {
  const found = fstatSync(fd);
  const hasGroup = found.gid === gid || attempt(() => fchownSync(fd, found.uid, gid));
  // If the group could not be set, give the file's present group no access.
  const allowed = hasGroup ? mode : mode & ~0o070;
  if ((found.mode & 0o7777) !== allowed) attempt(() => fchmodSync(fd, allowed));
  // Set the owner last, because the process may then no longer be allowed to change the group and mode.
  if (found.uid !== uid) fchownSync(fd, uid, hasGroup ? gid : found.gid);
}

/** Returns whether a call has succeeded. Many users and file systems cannot set owners. @param {() => void} call */
function attempt(call) {
  try {
    call();
    return true;
  } catch {
    return false;
  }
}
