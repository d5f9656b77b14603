// Runs the suite of the protocol Durable Streams.

import { deepEqual, ok } from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { fileURLToPath } from "node:url";

const VITEST = fileURLToPath(new URL("../node_modules/vitest/vitest.mjs", import.meta.url));
const SUITE = fileURLToPath(new URL("./conformance", import.meta.url));

/** @typedef {{ fullName: string, status: string, failureMessages: string[] }} Result */

/**
 * Fails unless a server passes the whole suite. It must allow the origin `https://example.com`.
 *
 * @param {import("node:test").TestContext} t
 * @param {string} origin the server's URL, without a slash at the end
 * @param {import("./program.js").Scratch} scratch
 */
export async function passSuite(t, origin, scratch) {
  const report = join(scratch.path, "report.json");
  const options = ["--testTimeout=60000", "--reporter=json", `--outputFile=${report}`];
  const suite = spawn(process.execPath, [VITEST, "run", "--root", SUITE, ...options], {
    env: { ...process.env, STREAMS_URL: origin },
    stdio: ["ignore", "ignore", "inherit"],
  });
  const [code] = await once(suite, "exit");
  const { testResults } = JSON.parse(readFileSync(report, "utf8"));
  /** @type {Result[]} */
  const results = testResults.flatMap((/** @type {{ assertionResults: Result[] }} */ file) => file.assertionResults);
  const failed = results.filter(({ status }) => status === "failed");
  deepEqual(failed.map(({ fullName, failureMessages }) => `${fullName}: ${failureMessages[0]}`), []);
  const passed = results.filter(({ status }) => status === "passed").length;
  t.diagnostic(`${passed} of the suite's tests passed`);
  ok(passed >= 332 && code === 0, `${passed} tests passed, and the suite ended with ${code}`);
}
