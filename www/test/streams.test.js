// Runs the Durable Streams conformance suite with every engine.

import { join } from "node:path";
import { describe, test } from "node:test";

import { startPostgres } from "./postgres.js";
import { Scratch, Server, startNats } from "./program.js";
import { passSuite, passSuiteBalanced } from "./protocol.js";

// Within a suite, tests run sequentially, as they do upstream: two share a name, and some have 500 ms request timeouts.
// The tests are mostly idle, so the engines' suites run in parallel.
describe("Durable Streams", { concurrency: true }, () => {
  for (const engine of ["wasm", "native", "nats"]) {
    test(`streams follow their protocol with the ${engine} engine`, (t) => runSuite(t, engine));
  }
});

// This test starts five programs. It runs last, so that it does not starve the suites above of CPU.
test("three servers on PostgreSQL follow the protocol behind HAProxy", async (t) => {
  const postgres = await startPostgres();
  await passSuiteBalanced(t, ["--engine", "postgres", ...postgres.args], new Scratch()).finally(() => t.after(postgres.stop));
});

/**
 * @param {import("node:test").TestContext} t
 * @param {string} engine
 */
async function runSuite(t, engine) {
  const scratch = new Scratch();
  // The suite sends its requests with this origin.
  const args = ["--engine", engine, "--allow-origin", "https://example.com"];
  const nats = engine === "nats" ? await startNats(scratch.path) : undefined;
  t.after(() => nats?.stop());
  args.push(...(nats?.args ?? []));
  const server = await Server.start(join(scratch.path, "log"), args);
  await passSuite(t, server.url.slice(0, -1), scratch).finally(() => server.stop());
  nats?.stop();
  await scratch.remove();
}
