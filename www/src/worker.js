// The worker that every tab starts for a log.

import { Directory } from "../dist/proglog.js";
import { ProglogError } from "./error.js";
import { ExportedLog } from "./exported.js";
import { Files, deleteFiles } from "./files.js";
import { serve } from "./leading.js";
import { OpenLog } from "./open_log.js";
import { scope } from "./scope.js";

/** How long a deletion waits for the log's lock. A tab that was just closed may hold it for a moment. */
const DELETED_WITHIN_MS = 1000;

serve({
  remove: deleteLog,
  async open(call, module) {
    const { name, options } = call;
    const files = await Files.open(module.then(() => Directory), name);
    const exports = await module;
    return OpenLog.open(call, files, () => new ExportedLog(exports, name, options));
  },
});

/** @param {string} name */
async function deleteLog(name) {
  try {
    const signal = AbortSignal.timeout(DELETED_WITHIN_MS);
    await navigator.locks.request(scope(name), { signal }, () => deleteFiles(name));
  } catch (error) {
    if (!(error instanceof DOMException && error.name === "TimeoutError")) throw error;
    // A busy browser may need longer than that even for a lock that is free.
    await navigator.locks.request(scope(name), { ifAvailable: true }, (lock) => {
      if (lock) return deleteFiles(name);
      throw new ProglogError("Locked", `the log "${name}" is open in a tab or worker; close it there, then delete it`);
    });
  }
}
