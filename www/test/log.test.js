// Tests, in Node.js, the log features that the shared vectors do not cover: the parts of a frame, large batches,
// compaction, retention, conflicts, and the module's exports.

import assert from "node:assert/strict";
import { mkdirSync, readFileSync, readdirSync, statSync } from "node:fs";
import { join } from "node:path";
import { after, test } from "node:test";
import { setTimeout as pause } from "node:timers/promises";

import { decodeFrame } from "../frame.js";
import { Log, json } from "../src/node.js";
import { openHandle, unpack, withBytes } from "../src/exports.js";
import { GUEST_PATH, Wasi } from "../src/node/wasi.js";
import { Scratch } from "./program.js";
import { runTwins } from "./twins.js";

const scratch = new Scratch();
after(() => scratch.remove());

test("the parts of a frame are named and cover it", async () => {
  const log = await Log.open(join(scratch.path, "parts"));
  await log.append("newer");
  const headers = [{ name: "trace", value: "4bf9" }, { name: "empty", value: "" }];
  await log.append("value", { key: "key", headers, timestampMs: 300, appendedMs: 300 });
  const { parts, frame, checksum } = (await log.read(1n)) ?? assert.fail();
  await log.close();
  assert.deepEqual(
    parts.map(({ field }) => field),
    ["length", "value", "offset", "timestamp_ms", "key", "headers", "headers", "times", "checksum"],
  );
  assert.deepEqual(parts.map(({ start }) => start), [0, ...parts.slice(0, -1).map(({ end }) => end)]);
  assert.equal(parts.at(-1)?.end, frame.length);
  assert.equal(checksum, Buffer.from(frame).readBigUInt64LE(frame.length - 8));

  for (let length = 0; length < frame.length; length++) {
    assert.throws(() => decodeFrame(frame.slice(0, length)), RangeError);
  }
  // Here the length is right, but the last field is cut short.
  const cut = frame.slice(0, -4);
  new DataView(cut.buffer).setBigUint64(0, BigInt(cut.length - 8));
  assert.throws(() => decodeFrame(cut), RangeError);
});

test("a redacted record is gone, and a time leads to a record", async () => {
  const log = await Log.open(join(scratch.path, "redacted"));
  for (const [n, value] of ["one", "secret", "three"].entries()) await log.append(value, { timestampMs: 1000 * n });
  assert.equal(await log.offsetSince(new Date(1500)), 2n);
  assert.equal(await log.offsetSince(9000), 3n);
  await assert.rejects(log.offsetSince(-1), { kind: "InvalidArgument" });
  await log.redact(1n);
  await assert.rejects(log.read(1n), { kind: "Gap" });
  await assert.rejects(log.redact(3n), { kind: "OffsetOutOfRange" });
  await log.close();
  const stores = readdirSync(join(scratch.path, "redacted")).map((name) => readFileSync(join(scratch.path, "redacted", name)));
  assert.ok(!Buffer.concat(stores).includes("secret"));
});

test("a wrong time misleads no search once it is redacted, and retention removes records after a long pause", async () => {
  const log = await Log.open(join(scratch.path, "wrong-time"));
  for (const timestampMs of [1000, 4_102_444_800_000, 2000, 3000]) await log.append("x", { timestampMs });
  await log.redact(1n);
  assert.equal(await log.offsetSince(2500), 3n);
  await log.enforceRetention({ ageMaxMs: 3_600_000, nowMs: Date.now() + 90 * 86_400_000 });
  assert.equal(log.lowestOffset, 4n);
  await log.close();
});

test("batches of up to megabytes come back whole, also from a buffer that is used again", async () => {
  const log = await Log.open(join(scratch.path, "large"));
  for (const bytes of [2000, 10_000, 50_000, 250_000, 1_250_000]) {
    const batches = [
      [new Uint8Array(bytes).fill(0xff), "", "k".repeat(bytes)],
      // The next two batches reuse the first one's buffer. The last outgrows it, because "ä" has two bytes.
      [new Uint8Array(bytes - 9).fill(1), "", "k".repeat(bytes)],
      ["ä".repeat(bytes - 9), "", "k".repeat(bytes)],
    ];
    for (const values of batches) {
      const [first = 0n] = await log.appendBatch(values, { durability: "buffered" });
      const read = await log.readBatch(first, 8 * bytes);
      assert.ok(values.every((value, n) => Buffer.from(value).equals(read[n]?.value ?? assert.fail())), `${bytes}`);
    }
  }
  assert.equal(log.durableOffset, 0n);
  await log.close();
});

test("compaction removes obsolete records, and retention old ones", async () => {
  const log = await Log.open(join(scratch.path, "removed"), { segmentBytesMax: 1 });
  const append = (/** @type {string} */ value, /** @type {number} */ timestampMs, key = "") =>
    log.append(value, { key, timestampMs, appendedMs: timestampMs });
  for (const [n, value] of ["a", "b", "c", "d", ""].entries()) await append(value, 1000 * (n + 1), "k");
  for (const timestampMs of [6000, 7000, 8000]) await append("x", timestampMs);

  const removed = async (/** @type {import("../src/base.js").Compaction} */ options) => (await log.compact(options)).recordsRemoved;
  assert.equal(await removed({ tombstonesKeptMs: 500, nowMs: 5499 }), 4);
  await assert.rejects(log.read(3n), { kind: "Gap" });
  const left = [];
  for await (const { offset } of log.scan()) left.push(offset);
  assert.deepEqual(left, [4n, 5n, 6n, 7n]);
  assert.equal(await removed({ tombstonesKeptMs: 500, nowMs: 5499 }), 0);
  assert.equal(await removed({ memoryBytesMax: 1 }), 1);
  await assert.rejects(log.read(4n), { kind: "Gap" });

  for (const bad of [-1, 0.5, NaN, 2 ** 60]) {
    await assert.rejects(log.compact({ nowMs: bad }), { kind: "InvalidArgument" });
    await assert.rejects(log.enforceRetention({ bytesMax: bad }), { kind: "InvalidArgument" });
  }
  await log.enforceRetention({});
  await log.enforceRetention({ ageMaxMs: 1000, nowMs: 7000 });
  assert.ok(log.lowestOffset <= 5n, `${log.lowestOffset}`);
  await log.enforceRetention({ ageMaxMs: 1000, nowMs: 7001 });
  assert.equal(log.lowestOffset, 6n);
  await log.enforceRetention({ bytesMax: 1 });
  assert.equal(log.lowestOffset, 7n);
  await log.close();
});

/** @param {Log} log */
const recordsIn = (log) => Number(log.nextOffset - log.lowestOffset);
const TEN_KB = { value: "x".repeat(9950), timestampMs: 0 };

test("regular retention keeps a directory between three quarters and nine eighths of its limit", async () => {
  const bytesMax = 1 << 20;
  for (const [bytes = 0, records = 0] of [[40, 100], [40, 1400], [9950, 1]]) {
    const path = join(scratch.path, `regular-${bytes}-${records}`);
    const used = () => readdirSync(path).reduce((sum, name) => sum + statSync(join(path, name)).size, 0);
    const log = await Log.open(path);
    for (let n = 0; n * records * (bytes + 40) < 3 * bytesMax; n++) {
      await log.appendBatch(Array(records).fill("x".repeat(bytes)));
      assert.ok(used() <= (bytesMax * 9) / 8, `${used()}`);
      await log.enforceRetention({ bytesMax });
      const known = await log.diskBytes();
      assert.ok(known >= used() - 100 && known <= bytesMax, `${known}, ${used()}`);
      assert.ok(log.lowestOffset === 0n || known >= (bytesMax * 3) / 4, `${known}`);
    }
    assert.ok(log.lowestOffset > 0n);
    await log.close();
  }
});

test("a compressed log gives the results of its plain twin", async () => {
  const first = Number(process.env["PROGLOG_SEED"] ?? 0);
  for (const seed of [first, first + 1]) {
    const { difference, bytes: [plain = 0, small = 0] } = await runTwins(/** @type {any} */ ({ Log }), join(scratch.path, `twin-${seed}`), seed);
    assert.equal(difference, "", `seed ${seed}`);
    assert.ok(small < plain, `${small} of ${plain} bytes`);
  }
});

test("segments are compressed in the background", { timeout: 60_000 }, async () => {
  await assert.rejects(Log.open(join(scratch.path, "compressed"), /** @type {any} */ ({ compress: "no" })), { kind: "InvalidArgument" });
  const log = await Log.open(join(scratch.path, "compressed"), { compress: true, segmentBytesMax: 200_000, durability: "written" });
  for (let n = 0; n < 410; n++) await log.append(TEN_KB.value);
  while ((await log.diskBytes()) > 400_000) await pause(20);
  assert.equal((await log.read(7n))?.value.length, TEN_KB.value.length);
  await log.close();
  await Log.delete(join(scratch.path, "compressed"));
  assert.ok(!readdirSync(scratch.path).includes("compressed"));
});

test("a size limit keeps a whole burst that fits compressed, however rarely it is enforced", async () => {
  const [batches, bytesMax] = [160, 2 << 20];
  const reading = (/** @type {number} */ n) => ({ value: `{"sensor":${n % 100},"temp":21.${(n * 7919) % 97},"v":3.3}` });
  for (const every of [5, batches]) {
    const log = await Log.open(join(scratch.path, `burst-${every}`), { compress: true, durability: "buffered" });
    for (let batch = 1; batch <= batches; batch++) {
      await log.appendBatch(Array.from({ length: 500 }, (_, n) => reading(batch * 500 + n)));
      if (batch % every !== 0) continue;
      await log.enforceRetention({ bytesMax });
      assert.ok((await log.diskBytes()) <= bytesMax);
    }
    const plainBytes = (await log.segments()).reduce((sum, it) => sum + Number(it.storeBytes), 0);
    assert.ok(plainBytes > 2 * bytesMax);
    assert.equal(recordsIn(log), batches * 500);
    await log.close();
  }
});

test("an oversized segment stays until newer records fill three quarters of the limit", async () => {
  const kept = [];
  for (const records of [40, 0, 1, 3, 1]) {
    const log = await Log.open(join(scratch.path, "oversized"));
    await log.appendBatch(Array(records).fill(TEN_KB));
    await log.enforceRetention({ bytesMax: 55_000 });
    kept.push(recordsIn(log));
    await log.close();
  }
  assert.deepEqual(kept, [40, 40, 41, 44, 5]);
});

test("a limit that has room for a segment holds after each call, however rare the calls are", async () => {
  const log = await Log.open(join(scratch.path, "rare"), { segmentBytesMax: 100_000 });
  for (let call = 1; call <= 6; call++) {
    await log.appendBatch(Array(7).fill(TEN_KB));
    await log.enforceRetention({ bytesMax: 150_000 });
    assert.equal(recordsIn(log), Math.min(call, 2) * 7);
  }
  await log.close();
});

test("retention does not spare a segment of a size that was chosen within the limit", async () => {
  const log = await Log.open(join(scratch.path, "chosen"), { segmentBytesMax: 45_000 });
  for (let n = 0; n < 2; n++) await log.appendBatch(Array(3).fill(TEN_KB));
  await log.enforceRetention({ bytesMax: 55_000 });
  assert.equal(recordsIn(log), 3);
  await log.close();
});

test("a conflict has the offsets and sequences that a caller needs to continue", async () => {
  const log = await Log.open(join(scratch.path, "conflicts"));
  await log.append("x", { producer: { id: "outbox", sequence: 2n ** 64n - 1n } });
  const behind = log.append("x", { producer: { id: "outbox", sequence: 8n } });
  await assert.rejects(behind, { kind: "SequenceConflict", conflict: { lastSequence: 2n ** 64n - 1n, lastOffset: 0n } });
  const late = log.append("x", { expectedNextOffset: 0n });
  await assert.rejects(late, { kind: "Conflict", conflict: { expected: 0n, nextOffset: 1n } });
  await log.close();
});

test("the module's exports refuse invalid arguments, and go on working", async () => {
  const directory = join(scratch.path, "exports");
  mkdirSync(directory);
  const wasi = new Wasi(directory);
  const module = readFileSync(new URL("../dist/proglog_wasi.wasm", import.meta.url));
  const { instance } = await WebAssembly.instantiate(module, wasi.imports);
  const exports = /** @type {any} */ (instance.exports);
  wasi.start(exports.memory);
  const log = openHandle(exports, GUEST_PATH, {});
  const { open, append, append_batch, append_drafts, read, alloc, dealloc } = exports;
  const value = Buffer.from("value");
  assert.equal(withBytes(exports, value, (pointer, length) => append(log, pointer, length, 7n, 0, -1n)), 0n);

  const invalid = -1;
  for (const handle of [12345, -1]) assert.equal(read(handle, 0n), BigInt(invalid));
  assert.equal(append(log, 0, 0, 0n, 8, -1n), BigInt(invalid));
  assert.equal(open(1 << 30, 100, 0, 0n, 0n, 0n, 0n), invalid);
  assert.equal(open(0, 0, 0xff, 0n, 0n, 0n, 0n), invalid);
  for (const bytes of [0, -1]) assert.equal(alloc(bytes), 0);
  assert.equal(dealloc(16, 16), invalid);
  const pointer = alloc(16);
  // The first entry of this batch claims to be longer than the whole batch.
  new Uint8Array(exports.memory.buffer, pointer, 16).fill(0xff);
  for (const call of [append_batch, append_drafts]) {
    for (const bytes of [-1, 16]) assert.equal(call(log, pointer, bytes, 0, -1n), BigInt(invalid));
  }
  assert.equal(dealloc(pointer, 16), 0);
  assert.equal(dealloc(pointer, 16), invalid);

  // A draft is a frame whose offset and checksum the log replaces.
  const draft = unpack(exports, read(log, 0n));
  assert.equal(withBytes(exports, draft, (pointer, length) => append_drafts(log, pointer, length, 0, -1n)), 1n);
  const appended = decodeFrame(unpack(exports, read(log, 1n)));
  assert.deepEqual([appended.offset, Buffer.from(appended.value), appended.timestampMs], [1n, value, 7]);
  wasi.end();
});

test("each call that takes an offset takes a number too", async (t) => {
  const log = await Log.open(join(scratch.path, "numbers"), { initialOffset: 5 });
  t.after(() => log.close());
  assert.deepEqual(await log.appendBatch(["a", "b", "c", "d"], { expectedNextOffset: 5 }), [5n, 6n, 7n, 8n]);
  await assert.rejects(log.append("e", { expectedNextOffset: 0 }), { kind: "Conflict" });
  assert.equal((await log.read(5))?.offset, 5n);
  assert.equal(await log.read(Number.MAX_SAFE_INTEGER), undefined);
  assert.deepEqual(await log.locate(6), await log.locate(6n));
  const scanned = [];
  for await (const { offset } of log.scan({ from: 6, to: 8 })) scanned.push(offset);
  assert.deepEqual(scanned, [6n, 7n]);
  await log.truncateBefore(0);
  await log.redact(6);
  await log.truncateAfter(7);
  assert.deepEqual((await log.readBatch(5)).map(({ offset }) => offset), [5n, 7n]);
  const waiting = log.subscribe({ from: 8 }).next();
  await log.append("new");
  assert.equal((await waiting).value?.offset, 8n);
});

test("an object is refused with advice about JSON, and `json` parses a value", async (t) => {
  const log = await Log.open(join(scratch.path, "json"));
  t.after(() => log.close());
  for (const value of /** @type {any[]} */ ([{ a: 1 }, [1], 5])) {
    for (const append of [() => log.append(value), () => log.appendBatch([value]), () => log.appendBatch([{ value }])]) {
      await assert.rejects(append, { kind: "InvalidArgument", message: /JSON\.stringify/ });
    }
  }
  await log.appendBatch([JSON.stringify({ a: "ä" }), "", "text", Uint8Array.of(34, 255, 34)]);
  assert.deepEqual([json(await log.read(0)), json(await log.read(1)), json(await log.read(9))], [{ a: "ä" }, undefined, undefined]);
  for (const record of await log.readBatch(2)) assert.throws(() => json(record), { kind: "InvalidArgument", message: /^record \d is not JSON/ });
  for (const other of /** @type {any[]} */ ([null, "{}", log.read(0)])) assert.throws(() => json(other), { message: /give the whole record/ });
});

test("a callback for a scan or a subscription causes a warning at once", async (t) => {
  const log = /** @type {any} */ (await Log.open(join(scratch.path, "callback")));
  t.after(() => log.close());
  const { mock } = t.mock.method(console, "warn", () => {});
  for (const how of ["scan", "subscribe"]) {
    mock.resetCalls();
    log[how]({ from: 0 });
    const refused = log[how](() => {});
    log[how]({ from: 0 }, () => {});
    assert.deepEqual(mock.calls.map(({ arguments: [text] }) => /for await/.test(text)), [true, true]);
    await assert.rejects(refused.next(), { kind: "InvalidArgument" });
  }
});
