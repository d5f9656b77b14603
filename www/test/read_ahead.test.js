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
  ["a reset", (log) => log.reset().then(() => log.append("new")), "OffsetOutOfRange", "OffsetOutOfRange"],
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

test("a scan from a given offset fails if a truncation at either end overtakes it", async (t) => {
  for (const call of /** @type {const} */ (["truncateBefore", "truncateAfter"])) {
    const log = await Log.open(join(scratch.path, call), { indexBytesMax: 2 * 12, lock: false });
    t.after(() => log.close());
    for (const value of "abcde") await log.append(value);
    const scan = log.scan({ from: 1n });
    await scan.next();
    await log[call](call === "truncateBefore" ? 4n : 0n);
    await assert.rejects(scan.next(), { kind: "OffsetOutOfRange" }, call);
  }
});

test("a scan does not mix truncated records with their successors", async (t) => {
  for (const from of [undefined, 0n]) {
    const log = await Log.open(join(scratch.path, `mixed from ${from}`), { lock: false });
    t.after(() => log.close());
    await log.appendBatch(["a", "b", "c"]);
    const scan = log.scan(from === undefined ? {} : { from });
    for (let count = 0; count < 3; count++) await scan.next();
    await log.truncateAfter(0n);
    await log.appendBatch(["X", "Y", "Z"]);
    await assert.rejects(scan.next(), { kind: "OffsetOutOfRange", message: /continue from 1$/ });
  }
});

/** The number of records in a long log. About 25 of them fill a batch. */
const LONG = 120;

/**
 * Opens a long log, and reads until the third batch has been requested early. Returns the offset that it begins at.
 *
 * @param {import("node:test").TestContext} t
 * @param {"scan" | "subscribe"} how
 */
async function openLong(t, how) {
  const log = await Log.open(join(scratch.path, t.name), { lock: false });
  t.after(() => log.close());
  await log.appendBatch(Array.from({ length: LONG }, () => "x".repeat(10_000)));
  const { mock } = t.mock.method(OpenLog.prototype, "readBatch");
  const reader = log[how]();
  let offset;
  while (mock.callCount() < 3) {
    offset = (await reader.next()).value?.offset ?? assert.fail();
    await log.sync();
  }
  const early = mock.calls[2]?.arguments[0] ?? assert.fail();
  assert.ok(early > Number(offset) + 2);
  /** Returns the offsets of the remaining records, up to the last one that was appended above. */
  const rest = async () => {
    const offsets = [];
    for await (const record of reader) if (offsets.push(record.offset) && record.offset === BigInt(LONG - 1)) break;
    return offsets;
  };
  const expected = Array.from({ length: LONG }, (_, n) => BigInt(n)).slice(Number(offset) + 1);
  return { log, mock, reader, early, rest, expected };
}

for (const how of /** @type {const} */ (["scan", "subscribe"])) {
  test(`a long ${how} reads each batch once`, async (t) => {
    const { mock, rest, expected } = await openLong(t, how);
    assert.deepEqual(await rest(), expected);
    assert.equal(mock.callCount(), 5);
  });

  test(`${how} drops an early batch after a removal`, async (t) => {
    const { log, reader, early, rest, expected } = await openLong(t, how);
    while ((await reader.next()).value?.offset !== early - 1n);
    await log.redact(early + 1n);
    assert.deepEqual(await rest(), expected.filter((offset) => offset >= early && offset !== early + 1n));
  });

  test(`${how} drops an early batch when the log is closed`, async (t) => {
    const { log, reader, early } = await openLong(t, how);
    while ((await reader.next()).value?.offset !== early - 1n);
    await log.close();
    await assert.rejects(reader.next(), { kind: "Closed" });
  });

  test(`${how} repeats an early read that has failed`, async (t) => {
    const { mock, rest, expected } = await openLong(t, how);
    mock.mockImplementationOnce(() => assert.fail("the disk has failed"));
    assert.deepEqual(await rest(), expected);
    assert.equal(mock.callCount(), 6);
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
  const subscription = log.subscribe({ from: 3n, onTruncate() {} });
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

test("`onTruncate` runs before the next record, and only if the subscription has passed a removed one", async (t) => {
  const log = await Log.open(join(scratch.path, "onTruncate"), { lock: false });
  t.after(() => log.close());
  await log.appendBatch(["a", "b", "c", "d"]);
  /** @type {unknown[]} */
  const seen = [];
  // The callback can call the log.
  const subscription = log.subscribe({ onTruncate: (nextOffset) => log.sync().then(() => seen.push(nextOffset)) });
  const next = async () => seen.push(`${Buffer.from((await subscription.next()).value?.value ?? [])}`);
  await next();
  await next();
  await log.truncateAfter(2);
  await next();
  await log.truncateAfter(1);
  await log.truncateAfter(0);
  await log.appendBatch(["e", "f", "g"]);
  await next();
  assert.deepEqual(seen, ["a", "b", "c", 1n, "e"]);

  const failing = log.subscribe({ onTruncate: () => assert.fail("the view has failed") });
  await failing.next();
  await log.reset();
  await assert.rejects(failing.next(), /the view has failed/);
});

test("without `onTruncate`, a subscription fails only if its caller may hold truncated records", async (t) => {
  const log = await Log.open(join(scratch.path, "without onTruncate"), { lock: false });
  t.after(() => log.close());
  await log.appendBatch(["a", "b"]);
  const failed = assert.rejects(log.subscribe({ from: 2n }).next(), { kind: "OffsetOutOfRange", message: /truncated to offset 1;/ });
  const atEnd = log.subscribe({ from: "end" }).next();
  await log.truncateAfter(0);
  await log.append("new");
  await failed;
  assert.equal((await atEnd).value?.offset, 1n);
});

browser.test("a waiting subscription learns of a reset in another tab", async () => {
  const site = await Site.start();
  try {
    const page = await site.newPage();
    const seen = await page.evaluate(async () => {
      const [leader, follower] = [await proglog.Log.open("view"), await proglog.Log.open("view")];
      await leader.append('"old"');
      /** @type {string[]} */
      const seen = [];
      // Nothing is appended until the callback has run.
      const onTruncate = (/** @type {bigint} */ nextOffset) => seen.push(`from ${nextOffset}`) && leader.append('"new"');
      for await (const record of follower.subscribe({ from: 0, onTruncate })) {
        if (seen.push(proglog.json(record) ?? "") > 1) break;
        void leader.reset();
      }
      return seen;
    });
    assert.deepEqual(seen, ["old", "from 0", "new"]);
  } finally {
    await site.stop();
  }
});
