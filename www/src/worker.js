// The worker that every tab starts for a log.

import { Directory } from "../dist/proglog.js";
import { ExportedLog } from "./exported.js";
import { Files } from "./files.js";
import { serve } from "./leading.js";
import { OpenLog } from "./open_log.js";

serve({
  async open(call, module) {
    const { name, options } = call;
    const files = await Files.open(module.then(() => Directory), name);
    const exports = await module;
    return OpenLog.open(call, files, () => new ExportedLog(exports, name, options));
  },
});
