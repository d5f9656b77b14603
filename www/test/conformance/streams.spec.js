// The Durable Streams conformance suite. ../protocol.js runs it.

import { runConformanceTests } from "@durable-streams/server-conformance-tests";
import { configureGlobal } from "fast-check";

import { FIRST_SEED } from "../seeds.js";

// Otherwise the suite's property tests take their seeds from the clock.
configureGlobal({ seed: FIRST_SEED });
runConformanceTests({ baseUrl: process.env["STREAMS_URL"] ?? "" });
