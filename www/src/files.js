// Opens and deletes a log's files in the origin private file system (OPFS). Opening is asynchronous and the wasm module
// is not, so the files are opened in advance. The module packs the log's stores and indexes into one data file, and
// keeps copies of its manifest in three more files.

import { ProglogError } from "./error.js";
import { isBusy, openFile } from "./open_file.js";
import { SOURCE_FILES } from "./sources.js";

/** @typedef {import("./module.js").Directory} Directory */

/** The directory of all logs, with a subdirectory for each. */
const ROOT = "proglog";
/** A directory in `ROOT` with an empty file of a random name. That name tells the site's data from data that has replaced it. */
const SITE = "site";
/** The files with the copies of the module's manifest. */
const COPIES = ["manifest-0", "manifest-1", "manifest-2"];

/** The files of a log. No other tab or worker can open them at the same time. */
export class Files {
  /** The OPFS directory that contains the files. */
  handle;
  directory;
  /** @type {((bytes: number) => void) | undefined} */
  checkMemory;

  /**
   * Opens the files of the log with this name, and creates them if they do not exist.
   *
   * @param {Promise<typeof import("./module.js").Directory>} DirectoryClass the module's class; the module may still be
   *   loading
   * @param {string} name
   * @param {FileSystemDirectoryHandle} [parent] only for a replica's log, which needs no `SOURCE_FILES`
   * @throws {ProglogError} "Locked" if another tab or worker has them open
   */
  static async open(DirectoryClass, name, parent) {
    // Prevents the report of an unhandled rejection. The promise is awaited below.
    DirectoryClass.catch(() => {});
    const handle = await (parent?.getDirectoryHandle(name, { create: true }) ?? logDirectory(name));
    const open = (/** @type {string} */ file, create = false) => openFileOf(handle, name, file, create);
    const found = numbersIn(handle);
    found.catch(() => {});
    // Create these files before they are needed, because Chromium takes a while to make new file names durable.
    const created = Promise.all((parent ? [] : SOURCE_FILES).map((file) => handle.getFileHandle(file, { create: true })));
    created.catch(() => {});
    const opened = await openCopies(handle, name);
    try {
      await created;
      const numbers = Uint32Array.from(await found);
      const Class = await DirectoryClass;
      const copies = [...opened];
      const data = await open(`${Class.dataNumber(name, copies, numbers)}`, true);
      opened.push(data);
      const directory = new Class(name, copies, data, numbers);
      for (const number of directory.numbered()) directory.adopt(number, await open(`${number}`));
      for (const number of directory.takeUnneeded()) {
        // If this fails, the file is deleted the next time that the log is opened.
        handle.removeEntry(`${number}`).catch(() => {});
      }
      return new Files(handle, directory);
    } catch (error) {
      opened.forEach((file) => file.close());
      throw typed(error);
    }
  }

  /**
   * Use {@link Files.open}.
   *
   * @param {FileSystemDirectoryHandle} handle
   * @param {Directory} directory
   */
  constructor(handle, directory) {
    this.handle = handle;
    this.directory = directory;
  }

  /** Describes the free space, for an error message. */
  async room() {
    if (!navigator.storage.estimate) return "the browser does not say how much space is free";
    const { quota = 0, usage = 0 } = await navigator.storage.estimate();
    return `the browser reports ${Math.max(quota - usage, 0)} bytes free of the ${quota} that this site may use (it may round them)`;
  }

  async close() {
    this.directory.close();
    this.directory.free();
  }
}

/**
 * Returns the directory of a log, and creates it if it is missing. The first call takes a browser a while, so call this
 * as early as possible.
 *
 * @param {string} name
 */
export async function logDirectory(name, create = true) {
  const root = await rootDirectory(create);
  return root.getDirectoryHandle(directoryName(name), { create });
}

/**
 * @param {FileSystemDirectoryHandle} directory
 */
async function numbersIn(directory) {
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
    if (error instanceof DOMException && error.name === "NotFoundError") return false;
    // The browser has stored the files, so it refuses only for now.
    throw new ProglogError("Io", `the site's storage does not answer: ${/** @type {Error} */ (error).message}`);
  }
}

/**
 * Deletes the log with this name, if there is one.
 *
 * @param {string} name
 * @throws {ProglogError} "Locked" if it is open
 */
export async function deleteFiles(name) {
  try {
    const root = await rootDirectory(false);
    const handle = await root.getDirectoryHandle(directoryName(name));
    // Open the manifest copies to check that the log is not in use. The browser's own check would miss a log in use
    // whose files are closed for a moment.
    const copies = await openCopies(handle, name);
    copies.forEach((copy) => copy.close());
    await root.removeEntry(directoryName(name), { recursive: true });
  } catch (error) {
    if (!(error instanceof DOMException && error.name === "NotFoundError")) throw typed(error);
  }
}

/**
 * Opens the copies of the manifest. Only one tab or worker can have them open, so they also lock the log.
 *
 * @param {FileSystemDirectoryHandle} handle
 * @param {string} name
 */
async function openCopies(handle, name) {
  const settled = await Promise.allSettled(COPIES.map((copy) => openFileOf(handle, name, copy, true)));
  const copies = settled.flatMap((one) => (one.status === "fulfilled" ? [one.value] : []));
  const failed = settled.find((one) => one.status === "rejected");
  if (!failed) return copies;
  copies.forEach((copy) => copy.close());
  throw failed.reason;
}

/**
 * @param {FileSystemDirectoryHandle} handle
 * @param {string} name of the log
 * @param {string} file
 * @param {boolean} create
 */
export async function openFileOf(handle, name, file, create) {
  try {
    return await openFile(await handle.getFileHandle(file, { create }));
  } catch (error) {
    // WebKitGTK defines `createSyncAccessHandle`, but every call fails.
    if (error instanceof DOMException && error.name === "NotSupportedError") throw unsupported();
    if (!isBusy(error)) throw typed(error);
    const message = `the log "${name}" is open in another tab or worker; close it there, or use it from there`;
    throw new ProglogError("Locked", message);
  }
}

/** @param {boolean} create */
async function rootDirectory(create) {
  const isSupported = typeof FileSystemFileHandle !== "undefined" && "createSyncAccessHandle" in FileSystemFileHandle.prototype;
  const root = isSupported && (await navigator.storage?.getDirectory?.().catch(ignoreRefusal));
  if (!root) throw unsupported();
  return root.getDirectoryHandle(ROOT, { create });
}

function unsupported() {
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

/**
 * Returns the name of a log's directory, in characters that every file system accepts.
 *
 * @param {string} name
 */
function directoryName(name) {
  return `log-${encodeURIComponent(name)}`;
}

/** @param {unknown} error */
function typed(error) {
  if (!(error instanceof DOMException)) return error;
  const isFull = error.name === "QuotaExceededError";
  return new ProglogError(isFull ? "StorageFull" : "Io", `${error.name}: ${error.message}`);
}
