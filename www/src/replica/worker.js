// The worker that a tab starts for all replicas of a user. Their logs are in one directory of the origin private file
// system, or in memory.

import { Directory } from "../../dist/proglog.js";
import { ignoreMissing, logDirectory } from "../directories.js";
import { ExportedLog } from "../exported.js";
import { Files, openFileOf } from "../files.js";
import { serve } from "../leading.js";
import { whenUnlocked } from "../open_file.js";
import { Hub } from "./hub.js";
import { MemoryDirectory } from "./memory.js";
import { nameOf } from "./options.js";
import { RESERVE_BYTES_MIN } from "./room.js";

/** An empty file. If it is missing later, the browser has deleted the data of the site. */
const MARK = "mark";
/** The file that has the records of a replica's log. */
const DATA = "0";

serve({
  file: MARK,
  async open({ name: home, isInMemory, mayUseMemory }, module, enter) {
    const memory = isInMemory && /** @type {FileSystemDirectoryHandle} */ (/** @type {unknown} */ (new MemoryDirectory()));
    const [exports, first] = await Promise.all([module, memory || logDirectory(home)]);
    const marked = mayUseMemory ? openFileOf(first, home, MARK, true).then((file) => file.close()) : first.getFileHandle(MARK, { create: true });
    await marked.catch((error) => error.kind === "Unsupported" && Promise.reject(error));
    /** @type {FileSystemDirectoryHandle | undefined} */
    let known = first;
    /**
     * Runs a task under the files lock. The task may keep the lock, by calling `enter` itself.
     *
     * @template T
     * @param {(parent: FileSystemDirectoryHandle) => Promise<T>} task
     */
    const inDirectory = async (task) => {
      const leave = await enter();
      try {
        return await task((known ??= memory || (await logDirectory(home, false))));
      } catch (error) {
        // A handle does not outlast the browser's storage process.
        known = undefined;
        throw error;
      } finally {
        leave();
      }
    };
    return new Hub({
      open: (name) => inDirectory(async (parent) => {
        const handle = await parent.getDirectoryHandle(name, { create: true });
        const [files, leave] = [await Files.open(Promise.resolve(Directory), name, handle), await enter()];
        return { files: { directory: files.directory, close: () => files.close().finally(leave) }, open: (options) => new ExportedLog(exports, name, options) };
      }),
      async space() {
        const { quota, usage = 0 } = memory ? MemoryDirectory.estimate() : ((await navigator.storage.estimate?.()) ?? {});
        if (quota === undefined) return undefined;
        // Chromium may report a fixed amount of free space, whatever is left. Then only an attempt tells.
        const isFull = !memory && (quota - usage) % 2 ** 30 === 0 && !(await inDirectory((parent) => hasRoom(parent, home)));
        return { all: quota, free: isFull ? 0 : quota - usage };
      },
      names: () => inDirectory(async (parent) => {
        const names = [];
        for await (const name of parent.keys()) names.push(name);
        return names;
      }),
      stamp: (name) => inDirectory(async (parent) => {
        const log = await parent.getDirectoryHandle(name).catch(ignoreMissing);
        // Return an empty stamp on failure, because a browser may refuse to inspect an open file.
        return log?.getFileHandle(DATA).then((file) => file.getFile()).then(({ size, lastModified }) => `${size} ${lastModified}`, () => "");
      }),
      remove: (name) => inDirectory((parent) => whenUnlocked(() => parent.removeEntry(name, { recursive: true }))),
    }, undefined, home.includes(await nameOf("")));
  },
});

/** Returns whether the quota allows the least reserve. Writes nothing. @param {FileSystemDirectoryHandle} parent @param {string} name */
async function hasRoom(parent, name) {
  const file = await openFileOf(parent, name, MARK, true);
  try {
    file.truncate(RESERVE_BYTES_MIN);
    return true;
  } catch {
    return false;
  } finally {
    file.truncate(0);
    file.close();
  }
}
