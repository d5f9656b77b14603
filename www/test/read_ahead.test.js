// Checks that scans and subscriptions do not yield records that were removed after they had been read ahead.

/* global proglog */

import assert from "node:assert/strict";
import { join } from "node:path";
import { after, test } from "node:test";

import { Log } from "../src/node.js";
import { OpenLog } from "../src/open_log.js";
import * as browser from "./in_browser.js";
import { Scratch } from "./program.js";
import { Site } from "./site.js";

const scratch = new Scratch();
after(() => scratch.remove());

/**
 * Each removal, and what a scan and a subscription yield next. They have read "a" and "b" of the records "a" to "d".
 *
 * @type {[string, (log: Log) => Promise<unknown>, string, string][]}
 */
const REMOVALS = [
  ["a redaction", (log) => log.redact(2n), "d", "d"],
  ["a compaction", (log) => log.compact(), "d", "d"],
  ["a truncation", (log) => log.truncateAfter(1n).then(() => log.append("new")), "new", "new"],
  ["a reset", (log) => log.reset().then(() => log.append("new")), "the end", "new"],
  ["the removal of old segments", (log) => log.truncateBefore(4n), "last", "OffsetOutOfRange"],
];

for (const [name, remove, ...expected] of REMOVALS) {
  test(`a running scan and subscription notice ${name}`, async (t) => {
    const log = await Log.open(join(scratch.path, name), { indexBytesMax: 4 * 12, lock: false });
    t.after(() => log.close());
    for (const value of ["a", "b", "c", "d"]) await log.append(value, { key: "same" });
    await log.append("last");
    const readers = [log.scan(), log.subscribe()];
    const next = () => Promise.all(readers.map((it) => it.next().then(({ value }) => (value ? `${Buffer.from(value.value)}` : "the end"), ({ kind }) => kind)));
    assert.deepEqual([await next(), await next()], [["a", "a"], ["b", "b"]]);
    await remove(log);
    assert.deepEqual(await next(), expected);
  });
}

/**
 * Opens a log of five records. `remove` runs just before its second read, as a call of another tab could.
 *
 * @param {import("node:test").TestContext} t
 * @param {(log: OpenLog) => unknown} remove
 */
async function openOvertaken(t, remove) {
  const log = await Log.open(join(scratch.path, t.name), { indexBytesMax: 2 * 12, lock: false });
  t.after(() => log.close());
  for (const value of "abcde") await log.append(value);
  /** @type {(this: OpenLog, from: bigint, bytesMax: number) => any} */
  const overtaken = async function (from, bytesMax) {
    await remove(this);
    return this.readBatch(from, bytesMax);
  };
  t.mock.method(OpenLog.prototype, "readBatch").mock.mockImplementationOnce(overtaken, 1);
  return log;
}

test("a scan continues if a removal overtakes its read", async (t) => {
  const log = await openOvertaken(t, (it) => it.truncateBefore(4n));
  const scan = log.scan();
  await scan.next();
  await log.truncateBefore(2n);
  assert.equal((await scan.next()).value?.offset, 4n);
  await assert.rejects(log.scan({ from: 0n }).next(), { kind: "OffsetOutOfRange" });
});

for (const how of /** @type {const} */ (["scan", "subscribe"])) {
  test(`without a start, ${how} begins after a removal that it has not heard of`, async (t) => {
    const log = await openOvertaken(t, (it) => it.truncateBefore(4n));
    await log.readBatch(0n);
    assert.equal((await log[how]().next()).value?.offset, 4n);
  });
}

test("a subscription rewinds if a cut overtakes its read", async (t) => {
  const log = await openOvertaken(t, (it) => it.truncateAfter(1n));
  const subscription = log.subscribe({ from: 3n });
  await subscription.next();
  await log.redact(0n);
  const next = subscription.next();
  while (log.nextOffset > 2n) await new Promise((resolve) => setImmediate(resolve));
  await log.append("new");
  assert.equal((await next).value?.offset, 2n);
});

browser.test("a leader tells a tab that only scans of a redaction", async () => {
  const site = await Site.start();
  try {
    const page = await site.newPage();
    const offset = await page.evaluate(async () => {
      const [leader, follower] = [await proglog.Log.open("ahead"), await proglog.Log.open("ahead")];
      await leader.appendBatch(["a", "secret", "c"]);
      const scan = follower.scan();
      await scan.next();
      await leader.append("d");
      await leader.redact(1n);
      // The follower makes no call, so it hears of the append only with the redaction.
      while (follower.nextOffset < 4n) await new Promise((resolve) => setTimeout(resolve, 10));
      return Number((await scan.next()).value?.offset);
    });
    assert.equal(offset, 2);
  } finally {
    await site.stop();
  }
});
