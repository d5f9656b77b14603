// Runs the test files of the page and the package sequentially. In parallel, a second process runs the files in
// `IN_FIREFOX` with Firefox.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { text } from "node:stream/consumers";
import { run } from "node:test";
import { spec } from "node:test/reporters";
import { fileURLToPath } from "node:url";
import { inspect } from "node:util";

// Mostly idle tests come first, so that the parallel Firefox run gets the CPU.
const ALL = ["node", "pushing", "replica", "device", "search", "sync", "checks", "adapters", "ai", "liars", "wrong", "log", "order", "ship", "tabs", "replica_tabs", "moments", "package", "pack", "dist", "page", "page_streams", "page_demo", "proxies", "providers", "users", "chat", "offline", "bench"];
const IN_FIREFOX = ["package", "tabs", "replica_tabs", "order", "ship", "private", "offline"];
/** Timeout for each test file, so that a hang does not prevent the other files from being reported. */
const FILE_MS_MAX = 15 * 60_000;

/** @param {string[]} names */
async function runFiles(names) {
  const files = names.map((name) => fileURLToPath(new URL(`${name}.test.js`, import.meta.url)));
  const tests = run({ files, concurrency: false, timeout: FILE_MS_MAX });
  /** @type {string[]} */
  const failures = [];
  tests.on("test:fail", ({ name, details: { error } }) => failures.push(`${name}: ${inspect(error.cause ?? error)}`));
  const report = tests.compose(new spec());
  report.pipe(process.stdout, { end: false });
  await once(report, "end");
  if (failures.length === 0) return;
  // .ci/test repeats this list of failures at the end of its output.
  console.log(`failures:\n${failures.join("\n")}\ntest result of Node.js: FAILED`);
  process.exitCode = 1;
}

if (process.env["BROWSER"] === "firefox") {
  await runFiles(IN_FIREFOX);
} else {
  const firefox = spawn(process.execPath, [fileURLToPath(import.meta.url)], {
    env: { ...process.env, BROWSER: "firefox" },
    stdio: ["ignore", "pipe", "inherit"],
  });
  const [output, [code]] = await Promise.all([text(firefox.stdout), once(firefox, "exit"), runFiles(ALL)]);
  process.stdout.write(`==> In Firefox\n${output}`);
  if (code !== 0) process.exitCode = 1;
}
