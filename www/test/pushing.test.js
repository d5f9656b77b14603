// Runs the state machine of `syncTo` between models of a log and a server, with seeded faults.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Passing } from "../src/answer.js";
import { ProglogError } from "../src/error.js";
import { Pushing } from "../src/pushing.js";
import { seeded } from "./order.js";
import { FIRST_SEED } from "./seeds.js";

/** @typedef {import("../src/pushing.js").Request} Request */
/** @typedef {{ value: number, sequence: number }} Sent a record; `value` increases with each append */

const SEEDS = Number(process.env["PROGLOG_SEEDS"] ?? 1000);
/** The number of steps with faults in a run. After them, the state machine has to catch up. */
const TROUBLED_STEPS = 400;

/** Models the methods of `OpenLog` that the state machine calls. A record's frame is its JSON, padded with spaces. */
class Device {
  /** @type {{ value: number, bytes: number, endsBatch: boolean }[]} */
  records = [];
  lowest = 0;
  #values = 0;
  #ids = 0;
  #sources = [{ from: 0n, id: Uint8Array.of(0) }];
  /** @type {unknown[]} */
  #receipts = [];

  /** @param {number[]} sizes */
  append(sizes) {
    sizes.forEach((bytes, n) => this.records.push({ value: this.#values++, bytes, endsBatch: n === sizes.length - 1 }));
  }

  /** @param {number} end */
  cut(end) {
    this.records.length = end;
    this.lowest = Math.min(this.lowest, end);
    Object.assign(this.records.at(-1) ?? {}, { endsBatch: true });
    this.#sources = [...this.#sources.filter(({ from }) => from < end), { from: BigInt(end), id: Uint8Array.of(++this.#ids) }];
  }

  offsets() {
    return { lowestOffset: BigInt(this.lowest), nextOffset: BigInt(this.records.length) };
  }

  look() {
    return `${this.#ids} ${this.lowest}`;
  }

  renewSource() {
    this.cut(this.records.length);
  }

  sources() {
    return this.#sources;
  }

  receipts() {
    return this.#receipts;
  }

  /** @param {string} _ @param {unknown[]} receipts */
  keepReceipts(_, receipts) {
    this.#receipts = receipts;
  }

  /** @param {bigint} offset @param {Uint8Array} id */
  removeSegmentsBelow(offset, id) {
    if (offset < (this.#endOf(id) ?? 0)) this.lowest = Math.max(this.lowest, Number(offset));
  }

  /** @param {Uint8Array} id @param {bigint} from @param {number} bytesMax */
  shipment(id, from, bytesMax) {
    const [end, first] = [this.#endOf(id), Math.max(Number(from), this.lowest)];
    if (end === undefined) return undefined;
    let [text, batches, next] = ["", 0, first];
    for (let [batch, at] = ["", first]; at < end; at++) {
      const { value, bytes, endsBatch } = this.records[at] ?? assert.fail();
      batch += `${JSON.stringify({ value, sequence: at })},`.padEnd(bytes);
      if (!endsBatch) continue;
      if (batches > 0 && text.length + batch.length > bytesMax) break;
      [text, batch, batches, next] = [text + batch, "", batches + 1, at + 1];
    }
    const isLast = batches === 0 && id[0] !== this.#sources.at(-1)?.id[0];
    const last = batches > 0 ? BigInt(next - 1) : undefined;
    return { frames: Buffer.from(text), batches, first: BigInt(first), last, next: BigInt(next), isLast, revision: this.look() };
  }

  /** @param {Uint8Array} id */
  #endOf(id) {
    const n = this.#sources.findIndex((source) => source.id[0] === id[0]);
    return n < 0 ? undefined : Number(this.#sources[n + 1]?.from ?? this.records.length);
  }
}

/** Models a stream on the server, and its route `POST /v1/producers/{id}/{name}`. */
class Stream {
  /** @type {(Sent & { source: number | undefined })[]} */
  records = [];
  upload = { name: "", text: "" };
  /** The partial upload that each of the other servers holds. Requests go to the servers round-robin. */
  #others;
  #bodyBytesMax;

  /**
   * @param {number} bodyBytesMax
   * @param {number} servers
   */
  constructor(bodyBytesMax, servers) {
    this.#others = Array.from({ length: servers - 1 }, () => ({ name: "", text: "" }));
    this.#bodyBytesMax = bodyBytesMax;
  }

  /** @param {Request} request */
  answer({ id, body = new Uint8Array(), after, part }) {
    this.#others.push(this.upload);
    this.upload = this.#others.shift() ?? assert.fail();
    if (body.length > this.#bodyBytesMax) return { status: 413, text: "" };
    let text = Buffer.from(body).toString();
    if (part) {
      const name = `${id} ${part.last} ${part.bytes}`;
      if (this.upload.name !== name) this.upload = { name, text: "" };
      if (part.position === this.upload.text.length) this.upload.text += text;
      ({ text } = this.upload);
      if (text.length < part.bytes) return { status: 202, text: JSON.stringify({ received: text.length, joined: this.#others.length > 0 || undefined }) };
      this.upload = { name: "", text: "" };
    }
    if (after && this.#last(after.id).sequence < after.sequence) return { status: 409, text: '{"kind":"producer_gap"}' };
    for (const sent of JSON.parse(`[${text}0]`).slice(0, -1)) {
      if (sent.sequence > this.#last(id).sequence) this.records.push({ ...sent, source: id[0] });
    }
    const last = this.#last(id);
    return { status: 200, text: JSON.stringify({ ...(last.offset >= 0 && last), known: 0 }) };
  }

  /** @param {Uint8Array} id */
  #last(id) {
    const offset = this.records.map(({ source }) => source).lastIndexOf(id[0]);
    return { sequence: this.records[offset]?.sequence ?? -1, offset };
  }
}

/** Runs one simulation. Returns how many losses the state machine reported. @param {number} seed */
function run(seed) {
  const below = seeded(seed);
  const [retain, cuts, restores] = [below(3) === 0, below(2) === 0, below(3) > 0];
  const [device, stream] = [new Device(), new Stream([1500, 5000, Infinity][below(3)] ?? 0, 1 + below(3))];
  const start = () => new Pushing("stream", { batchBytes: [1, 300, 100_000][below(3)] ?? 0, retain }).run();
  /** @type {Request[]} */
  const delayed = [];
  /** The values that were reported as sent. @type {Set<number>} */
  const reported = new Set();
  /** The values that the stream has ever had. @type {Set<number>} */
  const arrived = new Set();
  let [steps, gaps, idleSteps] = [start(), 0, 0];
  /** @type {() => IteratorResult<import("../src/pushing.js").Step>} */
  let resume = () => steps.next();
  const restart = () => ((steps = start()), (resume = () => steps.next()));
  const answer = (/** @type {Request} */ request) => {
    const answer = stream.answer(request);
    stream.records.forEach(({ value }) => arrived.add(value));
    return answer;
  };
  for (let n = 0; idleSteps < 2; n++) {
    assert.ok(n < 20_000, "it does not catch up");
    const happens = (/** @type {number} */ oneIn) => n < TROUBLED_STEPS && below(oneIn) === 0;
    if (happens(12)) device.append(Array.from({ length: 1 + below(3) }, () => (below(10) === 0 ? 3000 : 40)));
    if (cuts && happens(60) && device.records.length > device.lowest) {
      device.cut(below(4) === 0 ? 0 : Math.max(device.records.length - 1 - below(4), device.lowest));
    }
    if (restores && happens(70)) stream.records.length = Math.max(stream.records.length - below(12), 0);
    if (happens(50)) stream.upload = { name: "", text: "" };
    if (delayed.length > 0 && happens(20)) answer(delayed[below(delayed.length)] ?? assert.fail());
    /** @type {ReturnType<typeof steps.next> | undefined} */
    let step;
    try {
      step = resume();
    } catch (error) {
      if (!(error instanceof ProglogError && error.kind === "Gap")) throw error;
      gaps += 1;
    }
    if (!step || step.done) {
      restart();
      continue;
    }
    const { value } = step;
    /** @type {unknown} */
    let result;
    resume = () => (result instanceof Passing ? steps.throw(result) : steps.next(result));
    if (value.do === "call") {
      result = /** @type {any} */ (device)[value.call](...value.args);
      // The next progress report refers to the records that the log has now, so check them here.
      if (value.call === "shipment" && /** @type {any} */ (result)?.isLast === false) {
        for (const { value: sent } of device.records.slice(device.lowest, Number(value.args[1]))) {
          assert.ok(arrived.has(sent), `${sent} counts as sent, but never arrived`);
          reported.add(sent);
        }
      }
    } else if (value.do === "offsets") {
      result = device.offsets();
    } else if (value.do === "idle") {
      result = !happens(2);
      if (n >= TROUBLED_STEPS) idleSteps += 1;
    } else if (value.do === "request") {
      if (value.request.body?.length) idleSteps = 0;
      if (happens(10)) delayed.push(value.request);
      if (happens(20)) result = { status: [401, 408, 429, 503, 507][below(5)], text: "", canRenew: true };
      else if (happens(20)) result = new Passing("the request is lost");
      else result = answer(value.request);
      if (happens(15)) result = new Passing("the answer is lost");
      // The tab is killed.
      if (happens(25)) restart();
    }
  }
  const there = stream.records.map(({ value }) => value);
  const held = device.records.slice(device.lowest).map(({ value }) => value);
  assert.equal(new Set(there).size, there.length, "a record is there twice");
  assert.deepEqual(there.filter((value) => held.includes(value)), held);
  if (!restores || (!retain && !cuts)) assert.equal(gaps, 0, "a loss is reported although nothing is missing");
  // Without a cut, only `retain` removes records here.
  const removed = device.records.slice(0, device.lowest).map(({ value }) => value);
  if (!cuts && gaps === 0) assert.deepEqual([...reported, ...removed].filter((value) => !there.includes(value)), []);
  return gaps;
}

test("each record arrives once and in order, or its loss is reported, whatever happens to requests, tabs and the server", () => {
  let gaps = 0;
  for (let seed = FIRST_SEED; seed < FIRST_SEED + SEEDS; seed++) {
    try {
      gaps += run(seed);
    } catch (cause) {
      throw new Error(`PROGLOG_SEED=${seed}: ${cause}`, { cause });
    }
  }
  assert.ok(gaps >= Math.floor(SEEDS / 20), `${gaps}`);
});

/**
 * Runs a new state machine until it is idle. With `delaysRecords`, stops at the first request with records, and returns it.
 *
 * @param {Device} device
 * @param {Stream} stream
 */
function push(device, stream, { delaysRecords = false } = {}) {
  const steps = new Pushing("stream", { batchBytes: 1000, retain: false }).run();
  /** @type {unknown} */
  let result;
  for (;;) {
    const { value: step, done } = steps.next(result);
    if (done || step.do === "pause") assert.fail("a request has failed");
    if (step.do === "idle") return undefined;
    if (step.do === "call") result = /** @type {any} */ (device)[step.call](...step.args);
    if (step.do === "offsets") result = device.offsets();
    if (step.do !== "request") continue;
    if (delaysRecords && step.request.body?.length) return step.request;
    result = stream.answer(step.request);
  }
}

test("after a delayed request of an old source, the lost records of later sources are still sent again or reported", () => {
  for (const { kept, values } of [{ kept: 2, values: [0, 2] }, { kept: 1, values: [0] }]) {
    const [device, stream] = [new Device(), new Stream(Infinity, 1)];
    device.append([40]);
    push(device, stream);
    device.append([40]);
    const delayed = push(device, stream, { delaysRecords: true }) ?? assert.fail();
    // Each cut begins a new source.
    for (const end of [1, 2]) {
      device.cut(end);
      device.append([40]);
      push(device, stream);
    }
    device.cut(kept);
    stream.answer(delayed);
    push(device, stream);
    // The server is restored from a backup.
    stream.records.length = 1;
    assert.throws(() => push(device, stream), { kind: "Gap", message: /2 to 2/ });
    push(device, stream);
    assert.deepEqual(stream.records.map(({ value }) => value), values);
  }
});
