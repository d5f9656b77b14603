// Runs the Durable Streams conformance suite.

import { deepEqual, equal, ok } from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { fileURLToPath } from "node:url";

import { Server } from "./program.js";
import { documented, startProxy } from "./proxy.js";

const VITEST = fileURLToPath(new URL("../node_modules/vitest/vitest.mjs", import.meta.url));
const SUITE = fileURLToPath(new URL("./conformance", import.meta.url));

/** @typedef {{ fullName: string, status: string, failureMessages: string[] }} Result */

/**
 * Fails unless a server passes the whole suite. The server must allow the origin `https://example.com`.
 *
 * @param {import("node:test").TestContext} t
 * @param {string} origin the server's URL, without a slash at the end
 * @param {import("./program.js").Scratch} scratch
 */
async function passSuite(t, origin, scratch) {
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

/**
 * Fails unless one server passes the suite.
 *
 * @param {import("node:test").TestContext} t
 * @param {string[]} engine the options for the server's engine
 * @param {import("./program.js").Scratch} scratch is removed after the test
 */
export async function passSuiteAlone(t, engine, scratch) {
  t.after(() => scratch.remove());
  const server = await Server.start(join(scratch.path, "log"), [...engine, "--allow-origin", "https://example.com"]);
  await passSuite(t, server.url.slice(0, -1), scratch).finally(() => server.stop());
}

/**
 * Fails unless three servers pass the suite behind the manual's round-robin load balancer.
 *
 * @param {import("node:test").TestContext} t
 * @param {string[]} engine the options for the servers' engine
 * @param {import("./program.js").Scratch} scratch is removed after the test
 */
export async function passSuiteBalanced(t, engine, scratch) {
  const start = async () => {
    const server = await Server.start("shop", [...engine, "--allow-origin", "https://example.com"]);
    t.after(() => server.kill());
    return server;
  };
  const servers = await Promise.all([start(), start(), start()]);
  t.after(() => scratch.remove());
  const hosts = servers.map((it) => new URL(it.url).host);
  const config = documented("haproxy", "operate/scaling").replace(/10\.0\.0\.\d+:8080/g, () => hosts.shift() ?? "");
  equal(hosts.length, 0);
  const balancer = await startProxy("haproxy", config, servers[0]?.url ?? "");
  t.after(balancer.stop);
  await passSuite(t, balancer.origin, scratch);
  for (const { url } of servers) {
    const metrics = await (await fetch(`${url}metrics`)).text();
    const records = Number(metrics.match(/^proglog_appended_records_total (\d+)/m)?.[1]);
    t.diagnostic(`${url} has appended ${records} records`);
    ok(records > 100);
  }
}
