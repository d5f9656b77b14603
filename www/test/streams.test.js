// Runs the Durable Streams conformance suite with the engines that keep a directory.

import { describe, test } from "node:test";

import { Scratch } from "./program.js";
import { passSuiteAlone } from "./protocol.js";

// Within a suite, tests run sequentially, as they do upstream: two share a name, and some have 500 ms request timeouts.
// The tests are mostly idle, so the engines' suites run in parallel.
describe("Durable Streams", { concurrency: true }, () => {
  for (const engine of ["wasm", "native"]) {
    test(`streams follow their protocol with the ${engine} engine`, (t) => passSuiteAlone(t, ["--engine", engine], new Scratch()));
  }
});
