// `node --test` runs this file, which loads the tests in PROGLOG_TEST_FILE.

import { beforeEach } from "node:test";
import { setImmediate } from "node:timers/promises";
import { pathToFileURL } from "node:url";

// Let Node.js report that a test begins, in case the test then blocks the thread for ever.
beforeEach(() => setImmediate());

await import(pathToFileURL(process.env["PROGLOG_TEST_FILE"] ?? "").href);
