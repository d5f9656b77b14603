// Starts a page's connection to a log, or to replicas.

import { checkSupport } from "./support.js";
import { Tab } from "./tabs.js";
import { resolveUrl } from "./url.js";

/** @typedef {Pick<import("./index.js").Options, "persist" | "wasmUrl" | "workerUrl" | "worker">} TabOptions */
/** @typedef {(url?: string) => Worker} Spawn starts the package's own worker */

/**
 * Returns the tab, and whether the browser has promised to keep the site's data.
 *
 * @param {Omit<import("./tabs.js").Opening, "wasmUrl">} opening
 * @param {TabOptions} options
 * @param {Spawn} spawn
 */
export async function openTab(opening, options, spawn) {
  checkSupport();
  const wasmUrl = absolute(options.wasmUrl);
  // Warm up the browser's file system now, because the first call takes longer than starting the worker.
  globalThis.navigator?.storage?.getDirectory?.().catch(() => {});
  await shown();
  return Promise.all([Tab.open({ ...opening, wasmUrl }, workerOf(options, spawn)), isPersisted(options.persist ?? false)]);
}

/**
 * @param {TabOptions} options
 * @param {Spawn} spawn
 */
export function workerOf({ worker, workerUrl }, spawn) {
  return worker ?? (() => spawn(absolute(workerUrl)));
}

/** If the browser prerenders this page, waits until the user opens it. The page gets no worker before that. */
async function shown() {
  if (typeof document === "undefined" || !("prerendering" in document) || !document.prerendering) return;
  await new Promise((resolve) => document.addEventListener("prerenderingchange", resolve, { once: true }));
}

/** Timeout for `navigator.storage.persist()`. Firefox prompts the user, who may never answer. */
const PERSISTED_WITHIN_MS = 200;

/** @param {boolean} persist whether to ask the browser to keep the data */
async function isPersisted(persist) {
  const storage = globalThis.navigator?.storage;
  const isIt = (await storage?.persisted?.().catch(() => false)) ?? false;
  if (isIt || !persist) return isIt;
  const later = new Promise((resolve) => setTimeout(resolve, PERSISTED_WITHIN_MS));
  return (await Promise.race([storage?.persist?.().catch(() => false), later])) === true;
}

/** @param {string | URL | undefined} url possibly relative to the page */
function absolute(url) {
  return url === undefined ? undefined : `${resolveUrl(url)}`;
}
