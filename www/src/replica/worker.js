// The worker that a tab starts for all replicas of a user. Their logs are in one directory of the origin private file
// system.

import { Directory } from "../../dist/proglog.js";
import { ExportedLog } from "../exported.js";
import { Files, logDirectory } from "../files.js";
import { serve } from "../leading.js";
import { whenUnlocked } from "../open_file.js";
import { Hub } from "./hub.js";

/** An empty file. If it is missing later, the browser has deleted the data of the site. */
const MARK = "mark";

serve({
  file: MARK,
  async open({ name }, module) {
    const [exports, parent] = await Promise.all([module, logDirectory(name)]);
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
      remove: (name) => whenUnlocked(() => parent.removeEntry(name, { recursive: true })),
    });
  },
});
