// A reporter for `node --test`. It writes a line of JSON for the beginning, the end and the outcome of each test,
// and all other output as text.

import { inspect } from "node:util";

/** @param {AsyncIterable<import("node:test/reporters").TestEvent>} events */
export default async function* report(events) {
  for await (const { type, data } of events) {
    if (type === "test:stdout" || type === "test:stderr" || type === "test:diagnostic") yield `${data.message.trimEnd()}\n`;
    if (type === "test:dequeue" && !isFile(data)) yield `${JSON.stringify({ begun: data.name })}\n`;
    if (type === "test:complete") yield `${JSON.stringify({ ended: data.name })}\n`;
    if (type !== "test:pass" && type !== "test:fail") continue;
    if (type === "test:fail") yield `${data.name}: ${inspect(data.details.error.cause ?? data.details.error)}\n`;
    // A test that is not for Firefox is counted when it runs in Chromium.
    else if (data.details.type === "suite" || data.skip === "not for Firefox") continue;
    // Node.js counts a file without tests as a test. If the file itself fails, the exit code says so.
    if (isFile(data)) continue;
    const outcome = type === "test:fail" ? "failed" : data.skip ? "skipped" : "passed";
    yield `${JSON.stringify({ outcome, name: data.name, ms: data.details.duration_ms, reason: `${data.skip}` })}\n`;
  }
}

/** @param {{ name: string }} test */
function isFile({ name }) {
  return name.endsWith("entry.mjs");
}
