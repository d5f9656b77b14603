// Runs an engine in a worker. The page either sends each call separately, or has the worker run a whole measurement,
// which excludes the messaging overhead.

import { ENGINES } from "./engines.js";
import { fill, measure } from "./measure.js";

/** @typedef {import("./engines.js").Engine} Engine */

/** @type {Engine | undefined} */
let open;

/** @type {Record<string, (...args: any[]) => unknown>} */
const CALLS = {
  open: async (engine, name) => {
    open = await ENGINES[engine]?.open(name);
  },
  append: (value) => open?.append(value),
  appendBatch: (values) => open?.appendBatch(values),
  last: () => open?.last(),
  read: (position, bytes) => open?.read?.(position, bytes),
  close: () => open?.close(),
  measure: (work) => open && measure(open, work),
  fill: (records, bytes, batch) => open && fill(open, records, bytes, batch),
  delete: (engine, name) => ENGINES[engine]?.delete(name),
};

self.addEventListener("message", async ({ data: { id, call, args } }) => {
  try {
    const result = await CALLS[call]?.(...args);
    // Leave out the result of an append, because no one uses it.
    const transfer = result instanceof Uint8Array ? [result.buffer] : [];
    self.postMessage({ id, result: call.startsWith("append") ? undefined : result }, { transfer });
  } catch (error) {
    self.postMessage({ id, error: `${error}` });
  }
});
