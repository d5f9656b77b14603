// The server's streams pass the suite of their protocol, Durable Streams, with every engine.

import { deepEqual, ok } from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { describe, test } from "node:test";
import { fileURLToPath } from "node:url";

import { Scratch, Server, startNats } from "./program.js";

const VITEST = fileURLToPath(new URL("../node_modules/vitest/vitest.mjs", import.meta.url));
const SUITE = fileURLToPath(new URL("./conformance", import.meta.url));

/** @typedef {{ fullName: string, status: string, failureMessages: string[] }} Result */

// The suite's tests run in turn, as its makers run them: two use the same name, and some allow a request half a second.
// They wait most of the time, so the engines are tested side by side.
describe("Durable Streams", { concurrency: true }, () => {
  for (const engine of ["wasm", "native", "nats"]) {
    test(`streams follow their protocol with the ${engine} engine`, (t) => runSuite(t, engine));
  }
});

/**
 * @param {import("node:test").TestContext} t
 * @param {string} engine
 */
async function runSuite(t, engine) {
  const scratch = new Scratch();
  // The suite asks as a page of this site would.
  const args = ["--engine", engine, "--allow-origin", "https://example.com"];
  const nats = engine === "nats" ? await startNats(scratch.path) : undefined;
  t.after(() => nats?.stop());
  args.push(...(nats?.args ?? []));
  const server = await Server.start(join(scratch.path, "log"), args);
  const report = join(scratch.path, "report.json");
  const options = ["--testTimeout=60000", "--reporter=json", `--outputFile=${report}`];
  const suite = spawn(process.execPath, [VITEST, "run", "--root", SUITE, ...options], {
    env: { ...process.env, STREAMS_URL: server.url.slice(0, -1) },
    stdio: ["ignore", "ignore", "inherit"],
  });
  const [code] = await once(suite, "exit").finally(() => server.stop());
  nats?.stop();
  const { testResults } = JSON.parse(readFileSync(report, "utf8"));
  /** @type {Result[]} */
  const results = testResults.flatMap((/** @type {{ assertionResults: Result[] }} */ file) => file.assertionResults);
  const failed = results.filter(({ status }) => status === "failed");
  deepEqual(failed.map(({ fullName, failureMessages }) => `${fullName}: ${failureMessages[0]}`), []);
  const passed = results.filter(({ status }) => status === "passed").length;
  t.diagnostic(`${engine}: ${passed} of the suite's tests passed`);
  ok(passed >= 332 && code === 0, `${passed} tests passed, and the suite ended with ${code}`);
  await scratch.remove();
}
