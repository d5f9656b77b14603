// Opens and deletes a log's files in the origin private file system (OPFS). Opening is asynchronous and the wasm module
// is not, so the files are opened in advance. The module packs the log's stores and indexes into one data file, and
// keeps copies of its manifest in three more files.

import { ChargedFile } from "./charged_file.js";
import { COPIES, ignoreMissing, logBytes, logDirectory, numbersIn, removeDirectory, typed, unsupported } from "./directories.js";
import { ProglogError } from "./error.js";
import { isBusy, openFile } from "./open_file.js";
import { SOURCE_FILES } from "./sources.js";

/** @typedef {import("./module.js").Directory} Directory */

/** The files of a log. No other tab or worker can open them at the same time. */
export class Files {
  /** The OPFS directory that contains the files. */
  handle;
  directory;
  /** @type {((bytes: number) => void) | undefined} */
  checkMemory;
  #opened;
  /** How many tasks of `use` are running. */
  #users = 0;
  /** @type {Promise<unknown> | undefined} */
  #reopening;

  /**
   * Opens the files of the log with this name, and creates them if they do not exist.
   *
   * @param {Promise<typeof import("./module.js").Directory>} DirectoryClass the module's class; the module may still be
   *   loading
   * @param {string} name
   * @param {FileSystemDirectoryHandle} handle the log's directory
   * @param {string[]} [others] the names of files that are only created
   * @throws {ProglogError} "Locked" if another tab or worker has them open
   */
  static async open(DirectoryClass, name, handle, others = []) {
    // Prevents the report of an unhandled rejection. The promise is awaited below.
    DirectoryClass.catch(() => {});
    const found = numbersIn(handle);
    found.catch(() => {});
    // Create these files before they are needed, because Chromium takes a while to make new file names durable.
    const created = Promise.all(others.map((file) => handle.getFileHandle(file, { create: true })));
    created.catch(() => {});
    const opened = await openCopies(handle, name);
    try {
      await created;
      const numbers = Uint32Array.from(await found);
      const Class = await DirectoryClass;
      const copies = [...opened];
      const data = await openFileOf(handle, name, `${Class.dataNumber(name, copies, numbers)}`, true);
      opened.push(data);
      const directory = new Class(name, copies, data, numbers);
      for (const number of directory.numbered()) directory.adopt(number, await openFileOf(handle, name, `${number}`, false));
      for (const number of directory.takeUnneeded()) {
        // If this fails, the file is deleted the next time that the log is opened.
        handle.removeEntry(`${number}`).catch(() => {});
      }
      return new Files(handle, directory, opened);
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
   * @param {ChargedFile[]} opened
   */
  constructor(handle, directory, opened) {
    this.handle = handle;
    this.directory = directory;
    this.#opened = opened;
  }

  /** Whether `releaseQuota` has closed a file that is not open again yet. The module must then leave the files alone. */
  get isReleased() {
    return this.#opened.some((file) => file.isReleased);
  }

  /**
   * Runs a task while all files are open, and then releases quota.
   *
   * @template T
   * @param {() => Promise<T>} task
   */
  async use(task) {
    this.#users++;
    try {
      if (this.isReleased) await this.#reopen();
      return await task();
    } finally {
      this.#users--;
      this.releaseQuota();
    }
  }

  /** Closes the files that are charged for much more than their size, and reopens them in the background. Does nothing during `use`. */
  releaseQuota() {
    if (this.#users > 0 || this.isReleased) return;
    for (const file of this.#opened) file.release();
    // If this fails, the next task tries again.
    if (this.isReleased) this.#reopening = Promise.allSettled(this.#opened.map((file) => file.reopen()));
  }

  /** Reopens the released files if it can, and releases none from now on. Must precede closing a log that `use` has used. */
  async keepOpen() {
    this.#users++;
    await this.#reopen().catch(() => {});
  }

  async #reopen() {
    const again = async () => {
      for (const file of this.#opened) await file.reopen().catch((error) => Promise.reject(typed(error)));
    };
    await (this.#reopening = Promise.resolve(this.#reopening).then(again, again));
  }

  /** Describes the use of the quota, for an error message. Browsers do not tell how much is really left. */
  async room() {
    const { usage } = (await navigator.storage.estimate?.().catch(() => undefined)) ?? {};
    return usage === undefined ? "the browser does not say how much this site has stored" : `this site has stored ${usage} bytes`;
  }

  async close() {
    // A closed file must not be reopened.
    this.#opened = [];
    this.directory.close();
    this.directory.free();
  }
}

/**
 * Opens a log's files, and passes them to `open`, which closes them if it fails. Leaves no directory after a failure,
 * unless the log was there before. The caller holds the log's lock.
 *
 * @template T
 * @param {Promise<typeof import("./module.js").Directory>} DirectoryClass
 * @param {string} name
 * @param {boolean} create
 * @param {(files: Files) => Promise<T>} open
 * @throws {ProglogError} "NotFound" if there is no such log and `create` is false
 */
export async function openLogFiles(DirectoryClass, name, create, open) {
  DirectoryClass.catch(() => {});
  const notFound = () => new ProglogError("NotFound", `there is no log "${name}"; check the name, or open it without \`create: false\``);
  const handle = await logDirectory(name, create).catch((error) => (create ? Promise.reject(typed(error)) : ignoreMissing(error)));
  if (!handle) throw notFound();
  let isNew;
  try {
    const files = await Files.open(DirectoryClass, name, handle, SOURCE_FILES);
    isNew = files.directory.names().length === 0;
    if (create || !isNew) return await open(files);
    await files.close();
    throw notFound();
  } catch (error) {
    isNew ??= await logBytes(handle).then((bytes) => bytes === undefined, () => false);
    // If this fails, the directory at worst has an empty log.
    if (isNew) await removeDirectory(handle).catch(() => {});
    throw error;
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
    // Version 0.7.0 may have created a second directory for the name.
    for (let handle; (handle = await logDirectory(name, false).catch(ignoreMissing)); ) {
      // Open the manifest copies to check that the log is not in use. The browser's own check would miss a log in use
      // whose files are closed for a moment.
      const copies = await openCopies(handle, name);
      copies.forEach((copy) => copy.close());
      await removeDirectory(handle).catch(ignoreMissing);
    }
  } catch (error) {
    throw typed(error);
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
 * @param {string} fileName
 * @param {boolean} create
 */
export async function openFileOf(handle, name, fileName, create) {
  try {
    const file = await handle.getFileHandle(fileName, { create });
    return new ChargedFile(file, await openFile(file), !COPIES.includes(fileName));
  } catch (error) {
    // WebKitGTK defines `createSyncAccessHandle`, but every call fails.
    if (error instanceof DOMException && error.name === "NotSupportedError") throw unsupported();
    if (!isBusy(error)) throw typed(error);
    const message = `the log "${name}" is open in another tab or worker; close it there, or use it from there`;
    throw new ProglogError("Locked", message);
  }
}
