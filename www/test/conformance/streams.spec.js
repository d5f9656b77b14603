// The suite of the protocol Durable Streams. ../protocol.js runs it.

import { runConformanceTests } from "@durable-streams/server-conformance-tests";

runConformanceTests({ baseUrl: process.env["STREAMS_URL"] ?? "" });
