// A worker's main loop: waits for the lock of a log (or of a user's replicas), opens the files, and then serves all
// tabs as their leader; see tabs.js.

import init from "../dist/proglog.js";
import { hasFiles, prefetchRoot, siteId } from "./directories.js";
import { ProglogError, onTrap, sendError } from "./error.js";
import { Leader } from "./leader.js";
import { LeaderLock, workerId } from "./leader_lock.js";
import { hold, newId, scope } from "./scope.js";
import { unloaded } from "./support.js";
import { within } from "./waiting.js";
import { wasm } from "./wasm.js";

/** @typedef {import("./tabs.js").Opening} OpenCall */

/**
 * The operations on the resource that a worker leads: a log, or a user's replicas.
 *
 * @typedef {object} Subject
 * @property {(call: OpenCall, module: Promise<import("./exports.js").Exports>, enter: () => Promise<() => void>) => Promise<import("./leader.js").Led>} open
 *   is called with both locks held. Any later use of files needs `enter`; see `LeaderLock.enter`
 * @property {(name: string) => Promise<void>} [remove] deletes a log that no tab has open
 * @property {string} [file] a file that `open` creates, checked to detect deletion; by default a log's manifest
 */

/** @type {Subject} */
let subject;
/** @type {Promise<import("./exports.js").Exports> | undefined} */
let loaded;
/** The module that this worker has downloaded as a spare. @type {Response | undefined} */
let downloaded;
/** How long a worker may hold the log's lock without the module. Until then, it opens the files while the module loads. */
const MODULE_MS_MAX = 500;

/** Downloads the module without instantiating it, because a page can have only about 125 instances. @param {string | undefined} wasmUrl */
async function download(wasmUrl) {
  const source = wasmUrl ?? wasm();
  const bytes = await (source instanceof Response ? source : await fetch(source)).arrayBuffer();
  if (!WebAssembly.validate(bytes)) throw new Error(`${source} is not a wasm module`);
  downloaded = new Response(bytes, { headers: { "content-type": "application/wasm" } });
}

/** @param {string | undefined} wasmUrl */
function load(wasmUrl) {
  loaded ??= init({ module_or_path: downloaded?.clone() ?? wasmUrl ?? wasm() }).catch((error) => Promise.reject(unloaded(error)));
  // Allow another attempt, because the network may only have failed for a moment.
  loaded.catch(() => (loaded = undefined));
  return loaded;
}

/** @type {LeaderLock | undefined} */
let lock;
/** @type {Leader | undefined} */
let leader;
/** The `siteId` from when the tab opened the log. @type {string | undefined} */
let site;
/** Whether this worker's page is visible. */
let isVisible = true;
/** An empty database, opened only to detect when the browser deletes this site's data. */
const WATCHED = "proglog";
/** Delay before opening the `WATCHED` database, so that it does not slow down opening the log. */
const WATCHED_AFTER_MS = 300;

/** When the files are looked for, after the watch has begun. A deletion that is under way may take a while. */
const LOOKED_AFTER_MS = [0, 1000, 5000];

/**
 * Waits for the log's lock. Then opens the log, and leads until it is closed. Queues again if another tab takes over.
 *
 * @param {OpenCall} call
 * @returns {Promise<void>}
 */
async function lead(call) {
  const { name, wasmUrl, isInMemory } = call;
  // No other tab uses a log in memory, and a browser that blocks storage also refuses locks and channels.
  const own = (lock = isInMemory ? undefined : queueForLock(call));
  const enter = async () => own?.enter() ?? (() => {});
  const leave = await enter();
  const term = (leader = new Leader(newId(), own && name, (answer, transfer = []) => self.postMessage(answer, { transfer }), isVisible));
  term.confirm = () => own?.confirm();
  if (!isInMemory) term.checkStorage = storageCheck();
  self.postMessage({ isOpening: true });
  const module = load(wasmUrl);
  const inTime = within({ signals: [], ms: MODULE_MS_MAX }, () => module);
  const hasModule = inTime.then(() => true, () => false);
  try {
    term.start(await subject.open(call, inTime, enter));
    leave();
    await term.closed;
  } catch (error) {
    if (await hasModule) throw error;
  } finally {
    term.end();
    own?.release();
  }
  if (!(await hasModule)) {
    // Let other tabs lead meanwhile, because the download may never end.
    self.postMessage({ lacksModule: true });
    await module;
    announce(call);
    return lead(call);
  }
  // Do not repeat the import.
  if (term.hasYielded) await lead({ ...call, tar: undefined });
}

/** @param {OpenCall} call */
function queueForLock(call) {
  const queued = new LeaderLock(call.name, isVisible);
  queued.onStolen = (hadFiles) => {
    if (hadFiles) return fail(new ProglogError("Io", `another program has taken the lock of the log "${call.name}"`));
    if (leader?.isLeading) leader.abandon();
    else lead(call).catch(fail);
  };
  return queued;
}

/** Tells the tab that this worker can lead, and whether replacing it would need a network. @param {OpenCall} call */
function announce({ wasmUrl }) {
  self.postMessage({ started: workerId, needsSpare: wasmUrl !== undefined || !/^(blob|data):/.test(location.href) });
}

/** Ends this worker after a trap, because only a new instance of the module can continue. @param {ProglogError} error */
function failAfterTrap(error) {
  // A log in memory has no lock, and would be lost with this worker.
  if (!lock) return;
  // First let the call fail, without waiting for the storage. Otherwise the next worker would repeat it, and trap too.
  if (leader) leader.checkStorage = async () => {};
  setTimeout(fail, 0, error);
}

/** Ends this worker, so that it writes no more. @param {unknown} error */
function fail(error) {
  self.postMessage({ failed: sendError(error) });
  self.close();
}

/** Ends this worker. Its tab starts another, and repeats the unanswered calls. @returns {Promise<never>} */
function loseStorage() {
  self.postMessage({ hasLostStorage: true });
  self.close();
  return new Promise(() => {});
}

/**
 * Returns a function that ends this worker if the storage process has ended since this call. A write may fail for that
 * reason before IndexedDB reports it. WebKit then refuses all calls on the directory handles from before.
 */
function storageCheck() {
  const root = navigator.storage?.getDirectory?.().catch(() => undefined);
  return async () => void (await (await root)?.keys().next().catch(loseStorage));
}

/** @param {string} name @throws {ProglogError} if the log's files are gone */
export async function checkFiles(name) {
  if (await hasFiles(name, subject.file, site)) return;
  throw new ProglogError("Closed", `the browser has deleted the data of this site, and the log "${name}" with it; reload the page to begin a new one`);
}

/**
 * Ends this worker when the browser closes the site's storage, because later writes would fail or be lost. The data may
 * be deleted, or only the storage process has ended; the next worker looks. Only IndexedDB has an event for this.
 *
 * @param {string} name
 */
function watchSiteData(name) {
  for (const ms of LOOKED_AFTER_MS) setTimeout(() => checkFiles(name).catch(fail), ms);
  const request = globalThis.indexedDB?.open(WATCHED);
  request?.addEventListener("success", () => {
    const database = request.result;
    database.onclose = loseStorage;
    // The site is deleting its own databases, as on logout. The log is unaffected, so close and watch again later.
    database.onversionchange = () => {
      database.close();
      setTimeout(watchSiteData, WATCHED_AFTER_MS, name);
    };
  });
}

/** @param {OpenCall} call */
async function open(call) {
  const { name, wasmUrl, wasOpen, isInMemory } = call;
  ({ site } = call);
  const module = load(wasmUrl);
  if (!wasOpen && !isInMemory) prefetchRoot(call.create ?? true);
  // Hold a lock for this worker's lifetime. The tab detects the worker's end when the browser releases it.
  const held = hold(scope(name, "worker", workerId)).catch((error) => isInMemory || Promise.reject(error));
  // A replacement may fail many times without a network, so it must not disturb the leader before it has the module.
  const started = Promise.all([held, wasOpen && module]);
  const checkAndLead = async () => {
    if (wasOpen && !isInMemory) {
      await checkFiles(name);
      setTimeout(watchSiteData, WATCHED_AFTER_MS, name);
      await started;
    }
    await lead(call);
  };
  await Promise.all([started.then(() => announce(call)), checkAndLead()]);
}

/** Starts handling the page's messages. @param {Subject} given */
export function serve(given) {
  subject = given;
  onTrap(failAfterTrap);
  self.addEventListener("message", answer);
}

/** @param {MessageEvent} message */
async function answer({ data }) {
  const { id, call, args } = data;
  if (call === "open") return open(args[0]).catch(fail);
  // The error makes the tab drop this spare worker.
  if (call === "load") return download(args[0]).then(() => self.postMessage({}), reportError);
  if (call === "claim") return lock?.claim();
  if (call === "watch") {
    setTimeout(watchSiteData, WATCHED_AFTER_MS, args[0]);
    // Ignore errors: a deletion is then noticed only while the log's files are missing.
    return siteId().then((id) => self.postMessage({ site: (site = id) }), () => {});
  }
  if (call === "show") {
    [isVisible] = args;
    lock?.show(isVisible);
    return leader?.show(isVisible);
  }
  if (call !== "delete") return leader?.ask(data);
  try {
    self.postMessage({ id, result: await subject.remove?.(args[0]) });
  } catch (error) {
    self.postMessage({ id, error: sendError(error) });
  }
}
