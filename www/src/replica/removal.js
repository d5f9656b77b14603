// Removes the files of replicas. A logout first creates an empty log as its mark, and removes that last.

import { CONFIRMED, OUTBOX } from "./session.js";

/** @typedef {import("./open_files.js").Storage} Storage */

/** Sorts last, and ends like a replica's log, so that the logout of an earlier package version also removes it. */
export const LOGOUT = "~logout.confirmed";

/** Returns whether the mark was created. @param {Storage} storage */
export function markLogout(storage) {
  return storage.open(LOGOUT).then(({ files }) => files.close()).then(() => true, () => false);
}

/**
 * Removes the logs whose names start with `prefix`, and for a logout its mark.
 *
 * @param {Storage} storage
 * @param {string} prefix
 * @param {boolean} needsMark whether a full storage has refused the mark. It is then created as soon as there is room
 */
export async function removeLogs(storage, prefix, needsMark) {
  // Sort so that the outbox is removed last: a replica counts as present while its outbox exists.
  for (const name of (await storage.names()).sort()) {
    if (name === LOGOUT || !name.startsWith(prefix) || ![CONFIRMED, OUTBOX].some((log) => name.endsWith(log))) continue;
    await storage.remove(name);
    needsMark &&= !(await markLogout(storage));
  }
  if (!prefix && (await storage.stamp(LOGOUT)) !== undefined) await storage.remove(LOGOUT);
}
