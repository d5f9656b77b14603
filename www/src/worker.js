// The worker that every tab starts for a log.

import { Directory } from "../dist/proglog.js";
import { ProglogError } from "./error.js";
import { ExportedLog } from "./exported.js";
import { checkMemory } from "./exports.js";
import { deleteFiles, openLogFiles } from "./files.js";
import { checkFiles, serve } from "./leading.js";
import { openFile } from "./open_file.js";
import { OpenLog } from "./open_log.js";
import { RestingLog } from "./resting_log.js";
import { Revisions } from "./revisions.js";
import { scope } from "./scope.js";
import { Sequences } from "./sequences.js";

/** How long a deletion waits for the log's lock. A tab that was just closed may hold it for a moment. */
const DELETED_WITHIN_MS = 1000;

serve({
  remove: deleteLog,
  async open(call, module, enter) {
    const { name, options, create = true } = call;
    const [sequences, revisions] = [new Sequences(), new Revisions()];
    /** @param {boolean} isFirst */
    const open = async (isFirst) => {
      const leave = await enter();
      try {
        if (!isFirst) await checkFiles(name);
        return await openLogFiles(module.then(() => Directory), name, create, async (files) => {
          const [exports, tar] = [await module, isFirst ? call.tar : undefined];
          files.checkMemory = (bytes) => checkMemory(exports, bytes);
          const openModule = () => new ExportedLog(exports, name, options);
          return { log: await OpenLog.open({ ...call, tar, sequences, revisions }, files, sourceFilesIn(files.handle), openModule), files, leave };
        });
      } catch (error) {
        leave();
        throw error;
      }
    };
    return new RestingLog(await open(true), () => open(false));
  },
});

/**
 * @param {FileSystemDirectoryHandle} directory of an open log, which has these files
 * @returns {import("./sources.js").SourceFiles}
 */
function sourceFilesIn(directory) {
  return {
    async read(name) {
      const file = await directory.getFileHandle(name);
      return (await file.getFile()).text();
    },
    async write(name, bytes) {
      const file = await openFile(await directory.getFileHandle(name, { create: true }));
      try {
        if (file.getSize() > bytes.length) file.truncate(bytes.length);
        if (file.write(bytes, { at: 0 }) !== bytes.length) {
          throw new ProglogError("StorageFull", "there is no space left to save which records were shipped; free some space and try again");
        }
        file.flush();
      } finally {
        file.close();
      }
    },
  };
}

/** @param {string} name */
async function deleteLog(name) {
  try {
    const signal = AbortSignal.timeout(DELETED_WITHIN_MS);
    await navigator.locks.request(scope(name), { signal }, () => deleteFiles(name));
  } catch (error) {
    if (!(error instanceof DOMException && error.name === "TimeoutError")) throw error;
    // Try once more without waiting, because a busy browser can time out even on a free lock.
    await navigator.locks.request(scope(name), { ifAvailable: true }, (lock) => {
      if (lock) return deleteFiles(name);
      throw new ProglogError("Locked", `the log "${name}" is open in a tab or worker; close it there, then delete it`);
    });
  }
}
