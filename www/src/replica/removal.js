// Removes the files of replicas. A logout first creates two empty logs, and removes them last: one has the time in its
// name, and the other is its *mark*.
//
// On a full disk, removing a replica can evict other small kept documents that the device has not written to.

import { CATALOGUE } from "./catalogue.js";
import { recordsIn } from "./records.js";
import { CONFIRMED, OUTBOX } from "./session.js";

/** @typedef {import("./open_files.js").Storage} Storage */

/** Sorts after the replicas' logs, and ends like them, so that the logout of an earlier package version also removes it. */
export const LOGOUT = "~logout.confirmed";
const TIME = /^~time-(\d+)/;

/** Returns whether the mark was created. @param {Storage} storage */
export function markLogout(storage) {
  const create = (/** @type {string} */ name) => storage.open(name).then(({ files }) => files.close());
  return create(`~time-${Date.now()}${CONFIRMED}`).then(() => create(LOGOUT)).then(() => true, () => false);
}

/** Removes the mark before its time, without which the next start would spare nothing. @param {Storage} storage */
export async function unmarkLogout(storage) {
  for (const name of (await storage.names()).sort()) if (name.startsWith("~")) await storage.remove(name);
}

/** Returns when the last logout began, or 0. @param {Storage} storage */
export async function logoutMs(storage) {
  return (await storage.names()).reduce((ms, name) => Math.max(ms, Number(TIME.exec(name)?.[1] ?? 0)), 0);
}

/**
 * Returns whether a pending or refused record was appended after a time. One from the future predates a change of the clock.
 *
 * @param {import("./copy.js").Copy} copy
 * @param {number} ms
 */
export function hasRecordsAfter({ pending, state }, ms) {
  return [...pending, ...state.aside.flatMap(({ bytes }) => recordsIn(bytes))].some(({ timestampMs = 0 }) => timestampMs > ms && timestampMs <= Date.now());
}

/**
 * @param {Storage} storage
 * @param {(log: string) => boolean} isMeant
 * @param {boolean} [needsMark] whether a full storage has refused a logout's mark. It is then created as soon as there is room
 */
export async function removeLogs(storage, isMeant, needsMark) {
  // Remove the catalogue first, which shows the logout to version 0.4.0. A replica's outbox is last: it counts as present until then.
  for (const name of (await storage.names()).sort().sort((a, b) => Number(b === CATALOGUE) - Number(a === CATALOGUE))) {
    if (name.startsWith("~") || !isMeant(name) || ![CONFIRMED, OUTBOX].some((log) => name.endsWith(log))) continue;
    await storage.remove(name);
    needsMark &&= !(await markLogout(storage));
  }
}
