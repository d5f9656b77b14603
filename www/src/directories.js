// Finds, creates, lists and removes the directories of logs in the origin private file system (OPFS); see "In a browser"
// in core/FORMAT.md. Opens no file for writing, so a page can use this module without a worker.

import { ProglogError } from "./error.js";
import { scope } from "./scope.js";

/** The directory of all logs, with a subdirectory for each. */
const ROOT = "proglog";
/** A directory in `ROOT` with an empty file of a random name. That name tells the site's data from data that has replaced it. */
const SITE = "site";
/** The files with the copies of the module's manifest. */
export const COPIES = ["manifest-0", "manifest-1", "manifest-2"];
/** A manifest starts with its magic, its generation, the number of the data file, and the counts of two lists of files. */
const START_BYTES = 36;
/* eslint-disable no-control-regex -- the manifest is binary */
const NO_FILES = /^proglog\x02.{12}\0{16}/s;
const ONLY_FILE_0 = /^proglog\x02.{8}\0{12}/s;
/* eslint-enable no-control-regex */

/** The result of `prefetchRoot`. Used only once, because a handle does not outlast the browser's storage process. @type {Promise<FileSystemDirectoryHandle | undefined> | undefined} */
let prefetched;

/** Starts to look for the directory of all logs, because the first call takes a browser a while. @param {boolean} create */
export function prefetchRoot(create) {
  prefetched = rootDirectory(create).catch(() => undefined);
}

/**
 * Returns the directory of a log.
 *
 * Safari on a Mac ignores case in the names of directories. So if a log's usual directory would differ from another only
 * in case, its name gets a suffix. All other logs stay where version 0.7.0 looks for them.
 *
 * @param {string} name
 * @throws {DOMException} "NotFoundError" if it is missing and `create` is false
 */
export async function logDirectory(name, create = true) {
  const root = await rootDirectory(create);
  const usual = `log-${encodeURIComponent(name)}`;
  // The suffix has a bit for each character, which is set for a capital. With 200 characters, it has 39 digits.
  const suffixed = `${usual}+${BigInt(`0b${usual.replace(/[^A-Z]/g, "0").replace(/[A-Z]/g, "1")}`).toString(36)}`;
  const find = (/** @type {string} */ entry) => root.getDirectoryHandle(entry).catch(ignoreMissing);
  const [asSuffixed, asUsual, inOtherCase] = await Promise.all([find(suffixed), find(usual), find(`L${usual.slice(1)}`)]);
  const found = asSuffixed ?? (inOtherCase ? undefined : asUsual);
  if (found) return found;
  if (!asUsual && !create) throw new DOMException(`there is no ${usual}`, "NotFoundError");
  // Only a listing shows the case of a name. The lock keeps two logs from choosing the same directory at once.
  return navigator.locks.request(scope(name.toLowerCase(), "directory", ""), async () => {
    const similar = [];
    for await (const entry of root.keys()) if (entry.toLowerCase() === usual.toLowerCase()) similar.push(entry);
    return root.getDirectoryHandle(similar.length === 0 || similar.includes(usual) ? usual : suffixed, { create });
  });
}

/** Removes a log's directory. The caller holds the log's lock. @param {FileSystemDirectoryHandle} directory */
export async function removeDirectory(directory) {
  await (await rootDirectory(false)).removeEntry(directory.name, { recursive: true });
}

/** Returns the names and sizes of this site's logs, sorted by name. */
export async function listLogs() {
  const root = await rootDirectory(false).catch(ignoreMissing);
  /** @type {Map<string, number>} */
  const logs = new Map();
  /** @param {string} name @param {FileSystemDirectoryHandle} directory */
  const add = async (name, directory) => {
    const bytes = await logBytes(directory);
    // Version 0.7.0 may have created the usual directory beside one with a suffix.
    if (bytes !== undefined) logs.set(name, bytes + (logs.get(name) ?? 0));
  };
  const directories = [];
  for await (const entry of root?.values() ?? []) if (entry.kind === "directory") directories.push(entry);
  await Promise.all(directories.map((directory) => {
    const name = logNameOf(directory.name);
    return name && add(name, directory);
  }));
  return Array.from(logs, ([name, bytes]) => ({ name, bytes })).sort((a, b) => (a.name < b.name ? -1 : 1));
}

/**
 * Returns the size of a log's data file. Returns undefined if the directory has no log, as after an interrupted import, or
 * if it holds a user's replicas. A damaged log counts as a log.
 *
 * @param {FileSystemDirectoryHandle} directory
 */
export async function logBytes(directory) {
  const fileOf = async (/** @type {string} */ name) => (await directory.getFileHandle(name)).getFile();
  const bytesOf = (/** @type {string} */ name) => fileOf(name).then(({ size }) => size, () => 0);
  // A browser may refuse to read a file that is open or has just changed. Either shows a log in use.
  const startOf = (/** @type {string} */ name) => fileOf(name)
    .then(async (file) => String.fromCharCode(...new Uint8Array(await file.slice(0, START_BYTES).arrayBuffer())))
    .catch((error) => (isMissing(error) ? "" : "in use"));
  let start = "";
  for (const copy of COPIES) if (!start || NO_FILES.test(start)) start = (await startOf(copy)) || start;
  if (NO_FILES.test(start)) return undefined;
  if (ONLY_FILE_0.test(start)) return bytesOf("0");
  let bytes = 0;
  for (const number of (await numbersIn(directory).catch(ignoreMissing)) ?? []) bytes += await bytesOf(`${number}`);
  return start || bytes > 0 ? bytes : undefined;
}

/** Returns the numbers that name the data file, and the files of a log in the first format. @param {FileSystemDirectoryHandle} directory */
export async function numbersIn(directory) {
  const numbers = [];
  for await (const file of directory.keys()) {
    if (/^\d+$/.test(file)) numbers.push(Number(file));
  }
  return numbers;
}

/** Returns a text that changes when the site's data is deleted. */
export async function siteId() {
  const directory = await (await rootDirectory(false)).getDirectoryHandle(SITE, { create: true });
  for await (const id of directory.keys()) return id;
  return (await directory.getFileHandle(crypto.randomUUID(), { create: true })).name;
}

/**
 * Returns whether the browser has the files of a log.
 *
 * @param {string} name
 * @param {string} [file] a file that is created with the log
 * @param {string} [site] an earlier result of `siteId`
 */
export async function hasFiles(name, file = COPIES[0], site) {
  try {
    if (site) await (await (await rootDirectory(false)).getDirectoryHandle(SITE)).getFileHandle(site);
    await (await logDirectory(name, false)).getFileHandle(/** @type {string} */ (file));
    return true;
  } catch (error) {
    if (isMissing(error)) return false;
    // The browser has stored the files, so it refuses only for now.
    throw new ProglogError("Io", `the site's storage does not answer: ${/** @type {Error} */ (error).message}`);
  }
}

/** @param {boolean} create */
async function rootDirectory(create) {
  const early = prefetched;
  prefetched = undefined;
  const found = await early;
  if (found) return found;
  // Only a dedicated worker has this method, and a page needs none.
  const isSupported = !("DedicatedWorkerGlobalScope" in globalThis) || globalThis.FileSystemFileHandle?.prototype.createSyncAccessHandle !== undefined;
  const root = isSupported && (await navigator.storage?.getDirectory?.().catch(ignoreRefusal));
  if (!root) throw unsupported();
  return root.getDirectoryHandle(ROOT, { create });
}

/** Returns undefined for a directory that proglog has not named. @param {string} directory */
function logNameOf(directory) {
  const [, encoded] = /^log-([^+]+)(\+\w+)?$/.exec(directory) ?? [];
  try {
    return encoded && decodeURIComponent(encoded);
  } catch {
    return undefined;
  }
}

export function unsupported() {
  const advice = "use a current browser, https (or localhost), and no private window";
  return new ProglogError("Unsupported", `the browser does not let this page store files; ${advice}`);
}

/**
 * Rethrows a quota error. Ignores other errors, which mean that storage is denied, as in Firefox's private windows.
 *
 * @param {unknown} error
 */
function ignoreRefusal(error) {
  if (error instanceof DOMException && error.name === "QuotaExceededError") throw typed(error);
  return undefined;
}

/** @param {unknown} error */
function isMissing(error) {
  return error instanceof DOMException && error.name === "NotFoundError";
}

/** Rethrows any error but that for a missing file or directory. @param {unknown} error */
export function ignoreMissing(error) {
  if (isMissing(error)) return undefined;
  throw error;
}

/** Converts the browser's errors to ours. @param {unknown} error */
export function typed(error) {
  if (!(error instanceof DOMException)) return error;
  const isFull = error.name === "QuotaExceededError";
  return new ProglogError(isFull ? "StorageFull" : "Io", `${error.name}: ${error.message}`);
}
