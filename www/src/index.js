// The package's entry for browsers: an append-only log that is durable, works offline, and has files that the server
// can open.

import { LogBase } from "./base.js";
import { LOG_OPTIONS, checkArchive, checkDurability, checkLimits, checkName, checkOptions, invalid } from "./check.js";
import { listLogs, typed } from "./directories.js";
import { ProglogError } from "./error.js";
import { json } from "./json.js";
import { keptKeys } from "./kept.js";
import { openTab, workerOf } from "./open_tab.js";
import { positionAfter } from "./position.js";
import { holdIfFree, scope } from "./scope.js";
import { spawn } from "./spawn.js";
import { checkSupport } from "./support.js";
import { once } from "./workers.js";

export { ProglogError, json, positionAfter };

/** @typedef {import("./base.js").LogRecord} LogRecord */
/** @typedef {import("./base.js").NewRecord} NewRecord */
/** @typedef {import("./base.js").RecordOptions} RecordOptions */
/** @typedef {import("./base.js").AppendOptions} AppendOptions */
/** @typedef {import("./consumer.js").Consumer} Consumer */
/** @typedef {import("./base.js").ConsumerOptions} ConsumerOptions */
/** @typedef {import("./base.js").Durability} Durability */
/** @typedef {import("./base.js").Kind} Kind */
/** @typedef {import("./base.js").Offsets} Offsets */
/** @typedef {import("./base.js").Role} Role */
/** @typedef {import("./base.js").ShipOptions} ShipOptions */
/** @typedef {import("./base.js").Progress} Progress */

const OPTIONS = [...LOG_OPTIONS, "persist", "workerUrl", "worker"];
/** Maximum length of a URL-encoded log name, which becomes part of a directory name. */
const NAME_BYTES_MAX = 200;
/** Matches the name under which replica.js stores a user's replicas. */
const REPLICAS = /^:replicas:[\da-f]{32}$/;

/**
 * @typedef {object} Options
 * @property {Durability} [durability] how durable an append is by default; "synced" if this is left out
 * @property {number} [segmentBytesMax] a segment is sealed once its store has this many bytes
 * @property {number} [indexBytesMax]
 * @property {number} [recordBytesMax]
 * @property {bigint | number} [initialOffset] the first offset of a new log
 * @property {boolean} [compress] compresses sealed segments in the background. proglog 0.7.0 and older cannot read them
 * @property {boolean} [persist] asks the browser not to delete this site's data when the disk gets full; the browser
 *   may ask the user
 * @property {string | URL} [wasmUrl] the URL of `proglog/proglog.wasm`, if it is not beside the package's JavaScript
 * @property {string | URL} [workerUrl] the URL of a JavaScript module with `proglog/worker`, if it is not beside the
 *   package's JavaScript
 * @property {() => Worker} [worker] creates the worker; overrides `workerUrl`
 */

/**
 * An open log, which other tabs and workers can use at the same time. Offsets are `bigint`s, because they have 64 bits.
 */
export class Log extends LogBase {
  /**
   * Opens the log with this name, and by default creates it if it does not exist. Recovers the log after an unclean
   * stop. Any number of tabs and workers can have it open. One of them, the leader, has the files open, and its options
   * apply to all.
   *
   * @param {string} name
   * @param {Options & { create?: boolean }} [options] with `create: false`, a missing log is not created
   * @returns {Promise<Log>}
   * @throws {ProglogError} "NotFound" if the log is missing and `create` is false; "Unavailable" if the tab that has the
   *   files does not answer for 10 s
   */
  static async open(name, options = {}) {
    checkArguments(name, options, "Log.open", [...OPTIONS, "create"]);
    return openLog(name, options);
  }

  /**
   * Creates a log from a tar archive of a log's directory, and opens it. {@link Log.export} and `tar` make such
   * archives. A failed import leaves nothing behind.
   *
   * @param {string} name the name of the new log, which no other log may have
   * @param {Blob | BufferSource} archive
   * @param {Options} [options]
   * @returns {Promise<Log>}
   * @throws {ProglogError}
   */
  static async import(name, archive, options = {}) {
    checkArguments(name, options, "Log.import", OPTIONS);
    return openLog(name, options, checkArchive(archive));
  }

  /**
   * Returns this site's logs, sorted by name, without opening them. `bytes` is the size of a log's records and indexes,
   * with some free space while the log is open.
   *
   * @param {Record<string, never>} [options] there are none yet
   * @returns {Promise<{ name: string, bytes: number }[]>}
   * @throws {ProglogError}
   */
  static async list(options = {}) {
    if (typeof options !== "object" || options === null || Object.keys(options).length > 0) throw invalid("Log.list takes no arguments; filter its result instead");
    checkSupport();
    return listLogs().catch((error) => Promise.reject(typed(error)));
  }

  /**
   * Deletes the log with this name, if there is one.
   *
   * @param {string} name
   * @param {Pick<Options, "worker" | "workerUrl">} [options]
   * @throws {ProglogError} "Locked" if it is open
   */
  static async delete(name, options = {}) {
    // Accept all options, so that an app can pass the object with which it opens its logs.
    checkArguments(name, options, "Log.delete", OPTIONS);
    checkSupport();
    await once(workerOf(options, spawn), "delete", [name]);
    for (const key of keptKeys(name)) localStorage.removeItem(key);
  }
}

/**
 * @param {string} name
 * @param {Options & { create?: boolean }} options
 * @param {Blob} [tar]
 */
async function openLog(name, options, tar) {
  const { create = true, persist, wasmUrl, worker, workerUrl, ...own } = options;
  const [tab, persisted] = await openTab({ name, options: own, tar, create }, options, spawn);
  return new Log(tab, own.durability ?? "synced", persisted, (consumer) => holdIfFree(scope(name, "consumer", consumer)));
}

/**
 * @param {unknown} name
 * @param {Options & { create?: boolean }} options
 * @param {string} method
 * @param {string[]} known the names of the method's options
 */
function checkArguments(name, options, method, known) {
  checkLogName(name);
  checkOptions(options, method, known);
  checkLimits(options);
  const { durability = "synced", create, persist, wasmUrl, worker, workerUrl } = options;
  checkDurability(durability);
  for (const [option, value] of Object.entries({ create, persist })) {
    if (value !== undefined && typeof value !== "boolean") throw invalid(`${option} must be true or false`);
  }
  for (const [option, url] of Object.entries({ wasmUrl, workerUrl })) {
    if (url !== undefined && typeof url !== "string" && typeof url?.href !== "string") throw invalid(`${option} must be a string or a URL`);
  }
  if (worker !== undefined && typeof worker !== "function") throw invalid("worker must be a function that returns a new Worker");
}

/** @param {unknown} name */
function checkLogName(name) {
  checkName(name, "log name");
  if (REPLICAS.test(/** @type {string} */ (name))) throw invalid(`the name "${name}" is reserved for replicas; give another name`);
  try {
    if (encodeURIComponent(/** @type {string} */ (name)).length <= NAME_BYTES_MAX) return;
  } catch {
    throw invalid("the log name contains half of a surrogate pair; give a name of whole characters");
  }
  throw invalid(`the log name is too long: encoded for a URL it may have ${NAME_BYTES_MAX} characters; give a shorter name`);
}
