// Saves a closing page's unanswered appends in localStorage. A closing page cannot wait for its worker, and localStorage is the only
// synchronous storage. The next page that opens the log appends any of these records that are missing.
//
// A page that returns from the back/forward cache can repeat an append without a producer, if another page ended just after storing it.

import { fromBase64, toBase64 } from "./base64.js";
import { NOT_WRITTEN } from "./error.js";
import { newId, scope } from "./scope.js";
import { within } from "./waiting.js";

/** @typedef {import("./appended.js").AppendCall} AppendCall */

/** Appends are saved only if their total size is within this limit, because localStorage is small and slow. */
const BYTES_MAX = 32 << 10;
/** The kinds of localStorage keys. Only version 0.2.0 wrote "kept". */
const KINDS = /** @type {const} */ (["left", "kept"]);

/**
 * Saves these appends, replacing any that the tab saved before.
 *
 * @param {string} name of the log
 * @param {string} id the tab's id, which also names its lock
 * @param {AppendCall[]} appends
 * @returns {boolean} false if the earlier ones stay
 */
export function keep(name, id, appends) {
  const bytes = appends.reduce((sum, { entries }) => sum + entries.length, 0);
  const key = scope(name, KINDS[0], id);
  if (bytes > BYTES_MAX) return false;
  try {
    if (appends.length === 0) localStorage.removeItem(key);
    else localStorage.setItem(key, JSON.stringify(appends, toText));
    return true;
  } catch {
    // The browser allows no localStorage, or it is full. The worker may still append the records.
    return false;
  }
}

/** Returns whether a tab's saved appends still wait for another page. @param {string} name @param {string} id */
export function isStillKept(name, id) {
  return keptKeys(name).includes(scope(name, KINDS[0], id));
}

/** Returns whether a localStorage key holds saved appends. @param {string} name @param {string | null} key */
export function isKept(name, key) {
  return KINDS.some((kind) => key?.startsWith(scope(name, kind, "")));
}

/** Returns the keys of a log's saved appends. @param {string} name */
export function keptKeys(name) {
  try {
    return Object.keys(localStorage).filter((key) => isKept(name, key));
  } catch {
    // Workers have no localStorage, and a browser may block it.
    return [];
  }
}

/**
 * Retries the appends that closed pages saved, skipping those already in the log. On failure, the next page tries again.
 *
 * @param {import("./tabs.js").Tab} tab
 */
export async function appendKept(tab) {
  const append = async (/** @type {string} */ key) => {
    // Wait until the leader has handled the closed page's own calls, so that it never gets the same append twice in a row.
    await tab.call("look", []);
    const [sender, text] = [newId(), localStorage.getItem(key)];
    const appends = JSON.parse(text ?? "[]", fromText).map((/** @type {AppendCall} */ kept) => ({ ...kept, sender }));
    /** @type {{ error?: import("./error.js").SentError }[]} */
    const results = await tab.call("append", [appends]);
    // Leave the entry if a late write from the closed page changed it. That write's `storage` event triggers a retry.
    if (localStorage.getItem(key) !== text) return;
    if (!results.some(({ error }) => error && [...NOT_WRITTEN, "OutOfMemory"].includes(error.kind))) localStorage.removeItem(key);
  };
  // The signal aborts when this tab freezes. A frozen tab that held or awaited the lock would block other tabs.
  const signal = tab.connection;
  for (const key of keptKeys(tab.name)) {
    // Wait for the closing page's lock, which is released when that page is gone. It also serializes the retries.
    const lock = scope(tab.name, "tab", key.split(":").at(-1));
    await navigator.locks.request(lock, { signal }, () => within({ signals: [signal] }, () => append(key))).catch(() => {});
  }
}

/** @param {string} _ @param {unknown} value */
function toText(_, value) {
  if (typeof value === "bigint") return { bigint: `${value}` };
  if (value instanceof Uint8Array) return { bytes: toBase64(value) };
  return value;
}

/** @param {string} _ @param {any} value */
function fromText(_, value) {
  if (typeof value?.bigint === "string") return BigInt(value.bigint);
  if (typeof value?.bytes === "string") return fromBase64(value.bytes);
  return value;
}
