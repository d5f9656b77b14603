// The locks and channels by which the tabs and workers of a log find each other.

import { toProglogError } from "./error.js";

/** How long a lock may outlast the page that held it, as after a reload. */
const RELEASED_WITHIN_MS = 1000;

/**
 * Returns the name of a lock or a channel. Encodes the log's name, so that no two logs share a lock.
 *
 * @param {string} name of the log
 * @param {"tab" | "worker" | "files" | "ship" | "kept" | "left" | "consumer" | "directory"} [what]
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

/**
 * Like `hold`, but returns undefined if the lock is still held elsewhere after a short wait.
 *
 * @param {string} lock
 * @returns {Promise<(() => void) | undefined>}
 */
export function holdIfFree(lock) {
  return new Promise((resolve, reject) => {
    const keep = (/** @type {Lock | null} */ held) => (held ? new Promise((/** @type {(value: void) => void} */ release) => resolve(release)) : resolve(undefined));
    // Try once more without waiting, because a busy browser can time out even on a free lock.
    const again = () => navigator.locks.request(lock, { ifAvailable: true }, keep);
    navigator.locks.request(lock, { signal: AbortSignal.timeout(RELEASED_WITHIN_MS) }, keep).catch(again).catch((error) => reject(toProglogError(error)));
  });
}

/** Returns all locks of the tab or worker that holds `lock`, or none if it is free. @param {string} lock */
export async function holderOf(lock) {
  const { held = [] } = await navigator.locks.query();
  const holder = held.find(({ name }) => name === lock);
  return held.filter(({ clientId }) => holder && clientId === holder.clientId).map(({ name = "" }) => name);
}
