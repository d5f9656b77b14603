// Tests that decoded offsets are exact, that records stay plain objects, and that scans stay async generators.

import assert from "node:assert/strict";
import { join } from "node:path";
import { after, test } from "node:test";

import { Log } from "../src/node.js";
import { Scratch } from "./program.js";

const scratch = new Scratch();
after(() => scratch.remove());

test("offsets and sequences around 2^53 are exact in each kind of read", async (t) => {
  const first = 2n ** 53n - 3n;
  const log = await Log.open(join(scratch.path, "large"), { initialOffset: first, lock: false });
  t.after(() => log.close());
  const offsets = Array.from({ length: 7 }, (_, n) => first + BigInt(n));
  for (const sequence of offsets) await log.append("x", { producer: { id: "p", sequence } });
  const batch = await log.readBatch(first);
  assert.deepEqual(batch.map(({ offset, producer }) => [offset, producer?.sequence]), offsets.map((offset) => [offset, offset]));
  const readers = [log.scan(), log.subscribe()];
  for (const expected of batch) {
    assert.deepEqual(await log.read(expected.offset), expected);
    for (const reader of readers) assert.deepEqual((await reader.next()).value, expected);
  }
});

test("a scanned record is a plain object that shares no part with another", async (t) => {
  const log = await Log.open(join(scratch.path, "plain"), { lock: false });
  t.after(() => log.close());
  await log.appendBatch(["a", "b", "c", "d"]);
  const records = [];
  for await (const record of log.scan()) records.push(record);
  const [, record = assert.fail(), other = assert.fail()] = records;
  const names = ["offset", "value", "key", "headers", "timestampMs", "appendedMs", "producer", "batchRemaining", "isGap", "checksum", "frame", "parts"];
  assert.deepEqual(Reflect.ownKeys(record), names);
  for (const { writable, enumerable, configurable } of Object.values(Object.getOwnPropertyDescriptors(record))) assert.ok(writable && enumerable && configurable);
  assert.deepEqual({ ...record }, record);
  assert.deepEqual(structuredClone(record), record);
  assert.ok(record.headers !== other.headers && record.parts.every((part) => !other.parts.includes(part)));
});

test("scans and subscriptions are async generators, which start lazily and answer in order", async (t) => {
  const log = await Log.open(join(scratch.path, "generators"), { lock: false });
  t.after(() => log.close());
  const readers = [log.scan(), log.subscribe()];
  await log.appendBatch(["a", "b", "c"]);
  const { prototype } = Object.getPrototypeOf(async function* () {});
  for (const reader of readers) {
    assert.equal(Object.getPrototypeOf(Object.getPrototypeOf(reader)), prototype);
    const results = await Promise.all([reader.next(), reader.next(), reader.return(), reader.next()]);
    assert.deepEqual(results.map(({ value, done }) => [value?.offset, done]), [[0n, false], [1n, false], [undefined, true], [undefined, true]]);
  }
});
