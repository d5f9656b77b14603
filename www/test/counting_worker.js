// Runs the package's worker, and counts its calls of the wasm module. A message with `countsPort` asks for the counts.

import "../src/worker.js";
import { countCalls } from "./export_calls.js";

const takeCounts = countCalls();

self.addEventListener("message", ({ data: { countsPort } }) => countsPort?.postMessage(takeCounts()));
