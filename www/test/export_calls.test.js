// Tests that the package calls the module's exports `append` and `read`. host/tests/http/export_calls.rs does the same for wasmtime.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { after, test } from "node:test";

import init from "../dist/proglog.js";
import { encodeBatch } from "../frame.js";
import { ExportedLog } from "../src/exported.js";
import { openHandle, unpack, withBytes } from "../src/exports.js";
import { Log } from "../src/node.js";
import { countCalls, exercise } from "./export_calls.js";
import { test as browserTest } from "./in_browser.js";
import { Scratch } from "./program.js";
import { Site } from "./site.js";

const APPEND = { append: 1 };
const APPEND_BATCH = { append_batch: 1 };
/** The exports that each step of `exercise` must call. */
const EXPECTED = {
  value: APPEND,
  empty: APPEND,
  large: APPEND,
  options: APPEND,
  concurrent: { append: 3, sync: 1 },
  key: APPEND_BATCH,
  headers: APPEND_BATCH,
  producer: APPEND_BATCH,
  timestamp: APPEND_BATCH,
  batch: APPEND_BATCH,
  read: { read: 1 },
  range: { read_batch: 1 },
};

const takeCounts = countCalls();
const scratch = new Scratch();
after(() => scratch.remove());

test("in Node.js, a lone value calls `append` and one offset calls `read`", async (t) => {
  const log = await Log.open(join(scratch.path, "counted"));
  t.after(() => log.close());
  assert.deepEqual(await exercise(log, takeCounts), EXPECTED);
});

browserTest("in a browser, a lone value calls `append` unless a follower sends it, and one offset calls `read`", async (t) => {
  const site = await Site.start();
  t.after(() => site.stop());
  const page = await site.newPage();
  const calls = await page.evaluate(async () => {
    const load = (/** @type {string} */ path) => import(path);
    const [{ exercise }, { NotedWorker }] = await Promise.all([load("/test/export_calls.js"), load("/test/noted_worker.js")]);
    /** @type {Worker} */
    let leading;
    const worker = () => new NotedWorker("/test/counting_worker.js", (/** @type {Worker} */ used) => (leading = used));
    const takeCounts = () =>
      new Promise((resolve) => {
        const { port1, port2 } = new MessageChannel();
        port1.onmessage = ({ data }) => resolve(data);
        // The package gets this message too, so it names a call that changes nothing.
        leading.postMessage({ call: "look", args: [], countsPort: port2 }, [port2]);
      });
    const leader = await exercise(await globalThis.proglog.Log.open("counted", { worker }), takeCounts);
    const follower = await exercise(await globalThis.proglog.Log.open("counted"), takeCounts);
    return { leader, follower };
  });
  assert.deepEqual(calls.leader, EXPECTED);
  // A follower adds a producer to each record, which only `append_batch` can store.
  assert.deepEqual(calls.follower, {
    ...EXPECTED,
    value: APPEND_BATCH,
    empty: APPEND_BATCH,
    large: APPEND_BATCH,
    options: APPEND_BATCH,
    concurrent: { append_batch: 3, sync: 1 },
  });
});

test("the package stores the same bytes as `append_batch`, whichever export it calls", async () => {
  const wasm = readFileSync(new URL("../dist/proglog_bg.wasm", import.meta.url));
  const exports = await init({ module_or_path: new Response(wasm, { headers: { "content-type": "application/wasm" } }) });
  const log = new ExportedLog(exports, "package", {});
  const reference = openHandle(exports, "reference", {});
  // The lengths are the limits of varints, and the bytes look like the tag of a timestamp.
  const values = [0, 1, 127, 128, 16_383, 16_384].map((length) => new Uint8Array(length).fill(0x28));
  const batches = [[], [{ value: "" }, { value: "" }], ...values.map((value) => [{ value }])];
  // The clock is unknown, goes forward and back, and exceeds the range of `append`.
  for (const nowMs of [0, 1, 1_800_000_000_000, 1_700_000_000_000, 0, 2 ** 53 - 1, 2 ** 63]) {
    for (const batch of batches) {
      const entries = encodeBatch(batch, nowMs);
      const offset = withBytes(exports, entries, (pointer, length) => exports.append_batch(reference, pointer, length, 0, -1n));
      assert.equal(log.appendEntries(entries, 0, offset), offset);
      assert.deepEqual(log.readBatch(offset, 1000), unpack(exports, exports.read_batch(reference, offset, 1000)));
    }
  }
});
