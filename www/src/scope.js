// The locks and channels by which the tabs and workers of a log find each other.

import { toProglogError } from "./error.js";

/**
 * Returns the name of a lock or a channel. Encodes the log's name, so that no two logs share a lock.
 *
 * @param {string} name of the log
 * @param {"tab" | "worker" | "files" | "ship" | "kept" | "left"} [what]
 * @param {string} [id]
 */
export function scope(name, what, id) {
  const parts = ["proglog", encodeURIComponent(name)];
  if (what !== undefined && id !== undefined) parts.push(what, id);
  return parts.join(":");
}

/** Returns an id that no other tab or worker has. */
export function newId() {
  return crypto.randomUUID();
}

/**
 * Takes a lock, and holds it until the returned function is called or this tab or worker ends.
 *
 * @param {string} lock a lock that no one else holds
 * @returns {Promise<() => void>} the function that releases the lock
 */
export function hold(lock) {
  return new Promise((resolve, reject) => {
    const held = navigator.locks.request(lock, () => {
      return new Promise((/** @type {(value: void) => void} */ release) => resolve(release));
    });
    held.catch((error) => reject(toProglogError(error)));
  });
}

/** Returns all locks of the tab or worker that holds `lock`, or none if it is free. @param {string} lock */
export async function holderOf(lock) {
  const { held = [] } = await navigator.locks.query();
  const holder = held.find(({ name }) => name === lock);
  return held.filter(({ clientId }) => holder && clientId === holder.clientId).map(({ name = "" }) => name);
}
