// The server's streams pass the suite of their protocol, Durable Streams, with every engine.

import { deepEqual, ok } from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { fileURLToPath } from "node:url";

import { Scratch, Server, startNats } from "./program.js";

const VITEST = fileURLToPath(new URL("../node_modules/vitest/vitest.mjs", import.meta.url));
const SUITE = fileURLToPath(new URL("./conformance", import.meta.url));

/** @typedef {{ fullName: string, status: string, failureMessages: string[] }} Result */

for (const engine of ["wasm", "native", "nats"]) {
  test(`streams follow their protocol with the ${engine} engine`, async (t) => {
    const scratch = new Scratch();
    // The suite asks as a page of this site would.
    const args = ["--engine", engine, "--allow-origin", "https://example.com"];
    const nats = engine === "nats" ? await startNats(scratch.path) : undefined;
    t.after(() => nats?.stop());
    args.push(...(nats?.args ?? []));
    const server = await Server.start(join(scratch.path, "log"), args);
    const report = join(scratch.path, "report.json");
    const options = ["--sequence.concurrent", "--testTimeout=60000", "--reporter=json", `--outputFile=${report}`];
    const ran = spawnSync(process.execPath, [VITEST, "run", "--root", SUITE, ...options], {
      env: { ...process.env, STREAMS_URL: server.url.slice(0, -1) },
      encoding: "utf8",
    });
    await server.stop();
    nats?.stop();
    ok(ran.status !== null, String(ran.error ?? ran.signal));
    const { testResults } = JSON.parse(readFileSync(report, "utf8"));
    const results = testResults.flatMap((/** @type {{ assertionResults: Result[] }} */ file) => file.assertionResults);
    const failed = results.filter((/** @type {Result} */ { status }) => status === "failed");
    deepEqual(
      failed.map((/** @type {Result} */ { fullName, failureMessages }) => `${fullName}: ${failureMessages[0]}`),
      [],
    );
    const passed = results.filter((/** @type {Result} */ { status }) => status === "passed");
    ok(passed.length >= 332, `${passed.length} tests passed: ${ran.stdout}${ran.stderr}`);
    await scratch.remove();
  });
}
