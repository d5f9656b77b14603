// Runs the Durable Streams conformance suite on NATS and on PostgreSQL.

import { describe, test } from "node:test";

import { startPostgres } from "./postgres.js";
import { Scratch, startNats } from "./program.js";
import { passSuiteAlone, passSuiteBalanced } from "./protocol.js";

// The tests are mostly idle, so the two suites run in parallel.
describe("Durable Streams", { concurrency: true }, () => {
  test("streams follow their protocol with the nats engine", async (t) => {
    const files = new Scratch();
    const nats = await startNats(files.path);
    t.after(() => (nats.stop(), files.remove()));
    await passSuiteAlone(t, ["--engine", "nats", ...nats.args], new Scratch());
  });

  test("three servers on PostgreSQL follow the protocol behind HAProxy", async (t) => {
    const postgres = await startPostgres();
    await passSuiteBalanced(t, ["--engine", "postgres", ...postgres.args], new Scratch()).finally(() => t.after(postgres.stop));
  });
});
