// A worker's main loop: waits for the lock of a log (or of a user's replicas), opens the files, and then serves all
// tabs as their leader; see tabs.js.

import init from "../dist/proglog.js";
import { ProglogError, sendError } from "./error.js";
import { hasFiles, logDirectory } from "./files.js";
import { Leader } from "./leader.js";
import { hold, newId, scope } from "./scope.js";
import { wasm } from "./wasm.js";

/** @typedef {import("./tabs.js").Opening} OpenCall */

/**
 * The operations on the resource that a worker leads: a log, or a user's replicas.
 *
 * @typedef {object} Subject
 * @property {(call: OpenCall, module: Promise<import("./exports.js").Exports>) => Promise<import("./leader.js").Led>} open
 *   is called with the lock held
 * @property {(name: string) => Promise<void>} [remove] deletes a log that no tab has open
 * @property {string} [file] a file that `open` creates, checked to detect deletion; by default a log's manifest
 */

/** @type {Subject} */
let subject;
/** @type {Promise<import("./exports.js").Exports> | undefined} */
let loaded;

/** @param {string | undefined} wasmUrl */
function load(wasmUrl) {
  loaded ??= init({ module_or_path: wasmUrl ?? wasm() });
  // Allow another attempt, because the network may only have failed for a moment.
  loaded.catch(() => (loaded = undefined));
  return loaded;
}

/** The id by which the tabs know this worker. */
const id = newId();
/** @type {Leader | undefined} */
let leader;
/** Whether this worker's page is visible. */
let isVisible = true;
/** An empty database, opened only to detect when the browser deletes this site's data. */
const WATCHED = "proglog";
/** Delay before opening the `WATCHED` database, so that it does not slow down opening the log. */
const WATCHED_AFTER_MS = 300;

/**
 * Waits for the log's lock. Then opens the log, and leads until it is closed.
 *
 * @param {OpenCall} call
 */
async function lead(call) {
  const { name, wasmUrl } = call;
  let hasYielded = false;
  // Find the directory and load the module now, so that the log opens faster later.
  if (!call.isInMemory) logDirectory(name).catch(() => {});
  load(wasmUrl).catch(() => {});
  try {
    await navigator.locks.request(scope(name), async () => {
      leader = new Leader(newId(), name, (answer, transfer = []) => self.postMessage(answer, { transfer }), isVisible);
      self.postMessage({ isOpening: true });
      try {
        leader.start(await subject.open(call, load(wasmUrl)));
        await leader.closed;
        ({ hasYielded } = leader);
      } catch (error) {
        leader.end();
        throw error;
      }
    });
  } catch (error) {
    self.postMessage({ failed: sendError(error) });
    // End this worker. If another tab took the lock away, this worker must not write any more.
    self.close();
  }
  // Queue for the lock again, without repeating the import.
  if (hasYielded) await lead({ ...call, tar: undefined });
}

/**
 * Closes the log when the browser deletes this site's data, because later writes would succeed but be lost. Watches an
 * IndexedDB database, because no other API reports the deletion.
 *
 * @param {string} name
 */
function watchSiteData(name) {
  const end = () => {
    // Advise a reload: the page has lost its locks too, so it cannot reopen the log.
    const message = `the browser has deleted the data of this site, and the log "${name}" with it; reload the page to begin a new one`;
    self.postMessage({ failed: sendError(new ProglogError("Closed", message)) });
    self.close();
  };
  // Check whether the data was deleted before the watch began. A failed check also counts as deleted.
  const check = () => hasFiles(name, subject.file).then((isThere) => isThere || end(), end);
  const request = indexedDB.open(WATCHED);
  request.onsuccess = () => {
    const database = request.result;
    database.onclose = end;
    // The site is deleting its own databases, as on logout. The log is unaffected, so close and watch again later.
    database.onversionchange = () => {
      database.close();
      setTimeout(watchSiteData, WATCHED_AFTER_MS, name);
    };
    check();
  };
  request.onerror = check;
}

/** @param {OpenCall} call */
async function open(call) {
  const led = lead(call);
  // Hold a lock for this worker's lifetime. The tab detects the worker's end when the browser releases it.
  await hold(scope(call.name, "worker", id));
  self.postMessage({ started: id });
  await led;
}

/** Starts handling the page's messages. @param {Subject} given */
export function serve(given) {
  subject = given;
  self.addEventListener("message", answer);
}

/** @param {MessageEvent} message */
async function answer({ data }) {
  const { id, call, args } = data;
  if (call === "open") return open(args[0]);
  if (call === "watch") return void setTimeout(watchSiteData, WATCHED_AFTER_MS, args[0]);
  if (call === "show") {
    [isVisible] = args;
    return leader?.show(isVisible);
  }
  if (call !== "delete") return leader?.ask(data);
  try {
    self.postMessage({ id, result: await subject.remove?.(args[0]) });
  } catch (error) {
    self.postMessage({ id, error: sendError(error) });
  }
}
