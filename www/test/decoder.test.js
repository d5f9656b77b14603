// Compares the decoder with that of version 0.4.0, which used bigints throughout, on random frames. Also checks that
// records stay plain objects, and that scans stay async generators.

import assert from "node:assert/strict";
import { join } from "node:path";
import { after, test } from "node:test";
import { pathToFileURL } from "node:url";

import * as current from "../frame.js";
import { Log } from "../src/node.js";
import { recordsIn, skim } from "../src/replica/records.js";
import { NEEDS_EARLIER, extractEarlier } from "./earlier.js";
import { seeded } from "./order.js";
import { Scratch } from "./program.js";
import { FIRST_SEED } from "./seeds.js";

/** @typedef {ReturnType<typeof seeded>} Random */

const scratch = new Scratch();
after(() => scratch.remove());

const ROUNDS = 2000;
/** The powers of two at which a varint grows, or the decoder changes its method. */
const EDGES = [0n, 7n, 14n, 28n, 31n, 32n, 49n, 53n, 53n, 53n, 56n, 63n, 64n];

/** @type {string | undefined} */
let extracted;
/** @param {string} file */
const importEarlier = (file) => import(`${pathToFileURL(join((extracted ??= extractEarlier(join(scratch.path, "earlier"))), file))}`);

/** @param {bigint | number} number @returns {number[]} */
function varint(number) {
  const rest = BigInt(number);
  return rest < 0x80n ? [Number(rest)] : [Number(rest & 0x7fn) | 0x80, ...varint(rest >> 7n)];
}

/** @param {Random} random */
function edgeNumber(random) {
  return BigInt.asUintN(64, 2n ** (EDGES[random(EDGES.length)] ?? 0n) + BigInt(random(7) - 3));
}

const numberField = (/** @type {number} */ field, /** @type {bigint} */ number) => [...varint(field * 8), ...varint(number)];
const bytesField = (/** @type {number} */ field, /** @type {number[]} */ bytes) => [...varint(field * 8 + 2), ...varint(bytes.length), ...bytes];
const randomBytes = (/** @type {Random} */ random, /** @type {number} */ length) => Array.from({ length }, () => random(256));

/** @param {number[][]} fields */
function frameOf(fields) {
  const length = Buffer.alloc(current.LENGTH_BYTES);
  length.writeBigUInt64BE(BigInt(fields.flat().length));
  return [...length, ...fields.flat()];
}

/** Returns the fields of a record or a gap, as a log writes them. @param {Random} random */
function validFields(random) {
  const some = (/** @type {number[]} */ field) => (random(3) ? field : []);
  const bytes = () => randomBytes(random, 1 + random(random(8) ? 12 : 200));
  const header = () => {
    const name = ["trace", "ключ", "\ufeffa", "replica-id", ":source", ":seq"][random(6)] ?? "";
    return bytesField(7, [...some(bytesField(1, [...Buffer.from(name)])), ...some(bytesField(2, bytes()))]);
  };
  const numbers = (/** @type {number[]} */ ...fields) => fields.map((field) => some(numberField(field, edgeNumber(random))));
  return [
    some(bytesField(1, bytes())),
    ...numbers(2, 5),
    some(bytesField(6, bytes())),
    ...Array.from({ length: random(3) }, header),
    ...numbers(8, 9),
    some(bytesField(10, bytes())),
    ...numbers(11),
    ...(random(8) ? [] : numbers(12, 13)),
    some(bytesField(14, [...varint(edgeNumber(random)), ...some(varint(edgeNumber(random)))])),
    some([15 * 8 + 1, ...randomBytes(random, 8)]),
  ];
}

/** Returns a field that no log writes: any number and wire type, or with a padded or overlong varint. @param {Random} random */
function oddField(random) {
  const padded = (/** @type {number} */ low) => [low | 0x80, ...Array(random(10)).fill(0x80), random(2) * random(0x80)];
  const tag = random(16) * 8 + ([0, 0, 1, 2, 2, 5, random(8)][random(7)] ?? 0);
  const content = randomBytes(random, random(4));
  const rest = { 0: padded(random(0x80)), 1: randomBytes(random, 8), 2: [...(random(4) ? [content.length] : padded(content.length)), ...content] };
  return [...(random(3) ? [tag] : padded(tag)), ...(rest[/** @type {0} */ (tag & 7)] ?? randomBytes(random, 4))];
}

/** Returns the bytes in the middle of a larger buffer, whose other bytes must not be read. @param {number[]} bytes */
function embedded(bytes) {
  return Uint8Array.from([1, 1, 1, ...bytes, ...Array(12).fill(1)]).subarray(3, 3 + bytes.length);
}

const validFrames = (/** @type {Random} */ random) => Array.from({ length: 1 + random(3) }, () => frameOf(validFields(random))).flat();

/** @param {Random} random */
function damagedFrames(random) {
  const fields = validFields(random);
  const kind = random(4);
  if (kind === 0) for (let n = random(3); n >= 0; n--) fields.splice(random(fields.length + 1), 0, oddField(random));
  const frame = frameOf(kind === 1 ? [fields.flat().slice(0, -1 - random(20))] : fields);
  const frames = [...(random(2) ? validFrames(random) : []), ...frame, ...(random(2) ? validFrames(random) : [])];
  if (kind === 2) for (let n = random(3); n >= 0; n--) frames[random(frames.length)] = random(256);
  return kind === 3 ? frames.slice(0, random(frames.length)) : frames;
}

/** Returns a decoder's result or its error. @param {(bytes: any) => unknown} decode @param {Uint8Array} bytes */
function outcome(decode, bytes) {
  try {
    return decode(bytes);
  } catch (error) {
    return `${error}`;
  }
}

for (const [name, make] of Object.entries({ valid: validFrames, damaged: damagedFrames })) {
  test(`the decoder agrees with the earlier one on ${name} frames`, NEEDS_EARLIER, async () => {
    const earlier = await importEarlier("frame.js");
    const errors = new Set();
    for (let seed = FIRST_SEED; seed < FIRST_SEED + ROUNDS; seed++) {
      const frames = embedded(make(seeded(seed)));
      const expected = outcome(earlier.decodeFrames, frames);
      assert.deepEqual(outcome(current.decodeFrames, frames), expected, `seed ${seed}`);
      assert.deepEqual(outcome(current.decodeFrame, frames), outcome(earlier.decodeFrame, frames), `seed ${seed}`);
      if (typeof expected === "string") errors.add(expected.replace(/\d+$/, ""));
    }
    assert.equal(errors.size, name === "valid" ? 0 : 5, [...errors].join("\n"));
  });
}

test("a replica decodes valid frames as before, and leaves it to its log to refuse damaged ones", NEEDS_EARLIER, async () => {
  const earlier = await importEarlier("src/replica/records.js");
  // The earlier decoder rounds several times from 2^53 on, which a stream never reaches.
  const rounded = (/** @type {any[]} */ records) =>
    records.map((record) => Object.entries(record).map(([name, value]) => [name, typeof value === "number" ? Math.min(value, 2 ** 53) : value]));
  for (let seed = FIRST_SEED; seed < FIRST_SEED + ROUNDS; seed++) {
    const frames = embedded(validFrames(seeded(seed)));
    assert.deepEqual(rounded(recordsIn(frames)), rounded(earlier.recordsIn(frames)), `seed ${seed}`);
    assert.deepEqual(rounded([skim(frames)]), rounded([earlier.skim(frames)]), `seed ${seed}`);
    const damaged = embedded(damagedFrames(seeded(seed)));
    assert.doesNotThrow(() => [recordsIn(damaged), skim(damaged)], `seed ${seed}`);
  }
});

test("offsets and sequences around 2^53 are exact in each kind of read", NEEDS_EARLIER, async (t) => {
  const { decodeFrame } = await importEarlier("frame.js");
  const first = 2n ** 53n - 3n;
  const log = await Log.open(join(scratch.path, "large"), { initialOffset: first, lock: false });
  t.after(() => log.close());
  const offsets = Array.from({ length: 7 }, (_, n) => first + BigInt(n));
  for (const sequence of offsets) await log.append("x", { producer: { id: "p", sequence } });
  const batch = await log.readBatch(first);
  assert.deepEqual(batch.map(({ offset, producer }) => [offset, producer?.sequence]), offsets.map((offset) => [offset, offset]));
  const readers = [log.scan(), log.subscribe()];
  for (const { offset, frame } of batch) {
    const expected = decodeFrame(frame);
    assert.deepEqual(await log.read(offset), expected);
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
