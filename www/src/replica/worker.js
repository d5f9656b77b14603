// The worker that a tab starts for all replicas of a user. Their logs are in one directory of the origin private file
// system, or in memory.

import { Directory } from "../../dist/proglog.js";
import { ExportedLog } from "../exported.js";
import { Files, logDirectory } from "../files.js";
import { serve } from "../leading.js";
import { whenUnlocked } from "../open_file.js";
import { Hub } from "./hub.js";
import { MemoryDirectory } from "./memory.js";

/** An empty file. If it is missing later, the browser has deleted the data of the site. */
const MARK = "mark";
/** The file that has the records of a replica's log. */
const DATA = "0";

serve({
  file: MARK,
  async open({ name, isInMemory }, module) {
    const directory = isInMemory ? /** @type {FileSystemDirectoryHandle} */ (/** @type {unknown} */ (new MemoryDirectory())) : logDirectory(name);
    const [exports, parent] = await Promise.all([module, directory]);
    parent.getFileHandle(MARK, { create: true }).catch(() => {});
    return new Hub({
      async open(name) {
        const files = await Files.open(Promise.resolve(Directory), name, parent);
        return { files, open: (options) => new ExportedLog(exports, name, options) };
      },
      async names() {
        const names = [];
        for await (const name of parent.keys()) names.push(name);
        return names;
      },
      async stamp(name) {
        const log = await parent.getDirectoryHandle(name).catch((error) => (error.name === "NotFoundError" ? undefined : Promise.reject(error)));
        // Return an empty stamp on failure, because a browser may refuse to inspect an open file.
        return log?.getFileHandle(DATA).then((file) => file.getFile()).then(({ size, lastModified }) => `${size} ${lastModified}`, () => "");
      },
      remove: (name) => whenUnlocked(() => parent.removeEntry(name, { recursive: true })),
    });
  },
});
