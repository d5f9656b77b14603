// Runs the tests of the page and the package, one file after the other, and then those of the log in browsers once
// more, in Firefox.

import { once } from "node:events";
import { run } from "node:test";
import { spec } from "node:test/reporters";
import { fileURLToPath } from "node:url";

const ALL = ["page", "node", "tabs", "ship", "pack", "package", "moments", "log", "liars", "wrong", "bench"];
const IN_FIREFOX = ["package", "tabs", "ship", "private"];

/** @param {string[]} names */
async function runFiles(names) {
  const files = names.map((name) => fileURLToPath(new URL(`${name}.test.js`, import.meta.url)));
  const tests = run({ files, concurrency: false });
  tests.on("test:fail", () => (process.exitCode = 1));
  const report = tests.compose(new spec());
  report.pipe(process.stdout, { end: false });
  await once(report, "end");
}

await runFiles(ALL);
process.env["BROWSER"] = "firefox";
console.log("==> In Firefox");
await runFiles(IN_FIREFOX);
