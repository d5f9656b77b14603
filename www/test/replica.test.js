// Tests the replica in Node.js, with a real server: its API, and the states that the seeded search does not reach.

import assert from "node:assert/strict";
import { execFileSync, spawnSync } from "node:child_process";
import { cpSync, readFileSync, rmSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { decodeFrames, encodeBatch } from "../frame.js";
import { Log } from "../src/node.js";
import { homeOf, openStorage } from "../src/node/hub.js";
import { Device, Replica } from "../src/node/replica.js";
import { Hub } from "../src/replica/hub.js";
import { nameOf } from "../src/replica/options.js";
import { Codec } from "../src/replica/entries.js";
import { encode, recordsIn } from "../src/replica/records.js";
import { PROGRAM } from "./program.js";
import { admin, ask, backUp, createAgain, damage, disconnect, filesWith, hasRecords, intercept, messages, open, restore } from "./replicas.js";
import { scratch, server, start, sync, tokenFor, until } from "./replicas.js";

/** @typedef {import("../src/replica.js").Options} Options */

/**
 * Recreates a stream from an export. The new stream does not know which producer sent each record.
 *
 * @param {string} stream
 */
async function restoreAsFork(stream) {
  const [url, file] = [`${server.url}v1/stream/${stream}`, join(scratch.path, `${stream}.export`)];
  const run = (/** @type {string[]} */ ...args) => execFileSync(PROGRAM, args, { env: { ...process.env, PROGLOG_TOKEN: admin }, stdio: "pipe" });
  run("export", url, file);
  await ask("PUT", `stream/${stream}-backup`);
  run("import", `${url}-backup`, file, "--append");
  run("delete", url);
  run("create", url, "--fork", `${stream}-backup`);
}

/** Has a new device store a summary of all values, joined by "+". @param {string} stream */
async function summarize(stream) {
  const device = await open(stream, crypto.randomUUID());
  await device.settled();
  assert.ok(await device.summarize(() => device.shown.join("+")));
  await device.close();
}

/**
 * Delivers a replica's push only after it has disconnected, so that it does not learn that its records were stored.
 *
 * @param {import("node:test").TestContext} t
 * @param {Replica} replica
 */
async function pushUnanswered(t, replica) {
  /** @type {(() => Promise<Response>) | undefined} */
  let push;
  const real = fetch;
  const stop = intercept(t, (url, init) => {
    if (!hasRecords(url, init)) return undefined;
    push = () => real(url, { ...init, signal: null });
    return new Response("", { status: 503 });
  });
  replica.connect();
  await until(() => push);
  await disconnect(replica);
  stop();
  assert.equal((await push?.())?.status, 200);
}

/**
 * Connects a replica whose record "mine" is already in the stream's summary. Checks that the replica reports the record
 * as possibly lost, and neither shows it as pending nor sends it.
 *
 * @param {Awaited<ReturnType<typeof open>>} replica
 * @param {string[]} shown
 */
async function assertUncertain(replica, shown, reported = ["mine"]) {
  /** @type {unknown[]} */
  const onTop = [];
  replica.subscribe(({ summary, pending }) => summary && onTop.push(...pending.map(({ value }) => value)));
  await sync(replica);
  const reports = (await replica.refused()).map(({ value, reason }) => /may have lost/.test(reason.message) && value);
  assert.deepEqual([replica.shown, reports, onTop], [shown, reported, []]);
}

/**
 * Returns a function that runs `change`, and silences the `/follow` connections that are open at that time.
 *
 * @param {import("node:test").TestContext} t
 * @param {(url: string, init: RequestInit) => Promise<void>} before runs before each request except `/follow`
 */
function unnoticed(t, before) {
  let changes = 0;
  intercept(t, async (url, init, real) => {
    if (!url.endsWith("/follow")) return before(url, init).then(() => undefined);
    const known = changes;
    const filter = new TransformStream({ transform: (piece, next) => void (changes === known && next.enqueue(piece)) });
    return new Response((await real()).body?.pipeThrough(filter));
  });
  return (/** @type {() => Promise<unknown>} */ change) => (changes++, change());
}

test("it opens without a network, keeps pending records, and an entry keeps its id", async () => {
  let replica = await open("first", "first", { online: false });
  const headers = [{ name: "by", value: "Ada" }, { name: "", value: "" }, { name: "empty", value: "" }];
  const ids = [await replica.append("mjölk", { key: "milk", headers }), ...(await replica.appendBatch([{ value: null }])), await replica.delete("milk")];
  assert.deepEqual(replica.status, { state: "offline", pending: 3, error: undefined });
  await replica.close();
  replica = await open("first", "first");
  assert.deepEqual(replica.shown, ["mjölk?", "null?", "undefined?"]);
  await replica.settled();
  assert.deepEqual(await messages("first"), ["mjölk", null]);
  for (const [device, isMine] of /** @type {const} */ ([[replica, true], [await open("first", "second"), false]])) {
    await device.settled();
    /** @type {import("../src/replica.js").Change} */
    const { confirmed } = await new Promise((resolve) => device.subscribe(resolve));
    assert.deepEqual(confirmed.map(({ id, key, offset, isMine }) => [id, key, offset, isMine]), ids.map((id, n) => [id, n === 1 ? undefined : "milk", BigInt(n), isMine]));
    assert.deepEqual(confirmed[0]?.headers.map(({ name, value }) => ({ name, value: `${Buffer.from(value)}` })), headers);
  }
});

test("its decoder agrees with that of the log", () => {
  const records = [{ value: "x".repeat(300), key: "ключ", headers: [{ name: "", value: "v" }], timestampMs: 7 }, { value: "" }];
  const frames = encodeBatch(records, 0);
  const fields = (/** @type {any} */ { value, key, headers, timestampMs }) => [value, key && `${Buffer.from(key)}`, headers, timestampMs];
  assert.deepEqual(recordsIn(frames).map(fields).map((all) => all.slice(0, 3)), decodeFrames(frames).map(fields).map((all) => all.slice(0, 3)));
});

test("a replica of text refuses an object with advice about JSON", () => {
  assert.throws(() => new Codec("text/plain").draft({ value: { a: 1 } }, "id"), { kind: "InvalidArgument", message: /application\/json/ });
});

test("a replica that an earlier version has stored for a name with `..` can be removed", async () => {
  const [streams, directory] = [`${server.url}v1/stream`, join(scratch.path, "dotted")];
  const hub = await (await homeOf({ directory })).connect();
  for (const [value, url] of Object.entries({ unwanted: `${streams}/a/../b`, bystander: `${streams}/b` })) {
    const target = { url, name: await nameOf(url) };
    await hub.call("attach", [target, { id: value, isShared: false }, "create"]);
    await hub.call("append", [[{ target, id: "r.0", entries: encode([{ id: "r.0", value }]) }]]);
  }
  await hub.call("close", []);
  hub.end();
  const counts = () => ["unwanted", "bystander"].map((value) => filesWith("dotted", value).length);
  assert.deepEqual(counts(), [1, 1]);
  await Replica.remove(`${streams}/a/..%2Fb`, { directory });
  assert.deepEqual(counts(), [0, 1]);
});

test("bad arguments are refused, and say what to do", async () => {
  const [url, directory] = [`${server.url}v1/stream/bad`, join(scratch.path, "bad")];
  const replica = await open("bad", "bad", { online: false });
  const text = await open("bad-text", "bad", { online: false, type: "text/plain" });
  const any = /** @type {any} */ (replica);
  const calls = [
    ...[server.url, "no URL", `${url}%`, `${url}/..%2Fother`, `${url}%2F.`, url.replace("//", "//name:secret@")].map((url) => () => Replica.open(url, { directory })),
    ...[{ tokn: "" }, { token: 7 }, { rebase: true }, { create: { ttl: 1 } }, { create: { ttlSeconds: -1 } }, { create: { compact: "no" } }, { directory: undefined }].map((options) => {
      return () => Replica.open(url, /** @type {any} */ ({ directory, ...options }));
    }),
    ...[[undefined], [1n], [() => {}], [1, { key: "" }], [1, { key: 7 }], [1, { headers: {} }], [1, { headers: [{ name: ":seq", value: "1" }] }]].map((args) => () => any.append(...args)),
    ...[NaN, Infinity, -Infinity, new Date(NaN), new Map([[1, 2]]), new Set([1]), new Uint8Array(1), Promise.resolve(1), () => {}, Symbol(), [undefined], { toJSON: () => new Set() }].flatMap((value) => {
      return [value, { a: [{ value }] }].map((value) => () => any.append(value));
    }),
    ...["no list", [{}], [null], [{ vlue: 1 }]].map((records) => () => any.appendBatch(records)),
    ...["", 7, "\ud800"].map((value) => () => text.append(value)),
    () => any.delete(),
    async () => any.subscribe(),
    () => any.summarize(() => "", { history: "drop" }),
  ];
  for (const call of calls) await assert.rejects(call, { name: "ProglogError", kind: "InvalidArgument" }, `${call}`);
  await assert.rejects(any.append(1, { headers: { h: "v" } }), /\[{ name, value }\]/);
  await assert.rejects(replica.append(NaN), /JSON cannot store this Number/);
  await assert.rejects(replica.append({ tags: new Set() }), /JSON cannot store this Set at "tags"/);
  const values = [null, 0, false, "null", [], {}, { absent: undefined }, Object.create(null), new Date(0), new (class {})(), Object.assign(new Set(), { toJSON: () => [] })];
  await replica.appendBatch([...values, { values }].map((value) => ({ value })));
  await assert.rejects(replica.summarize(() => "x"), { kind: "Unavailable" });
  const settled = assert.rejects(replica.settled(), { kind: "Closed" });
  await replica.close();
  await settled;
  await assert.rejects(replica.append(1), { kind: "Closed" });
});

test("a refused batch is set aside and blocks no other, as are records for a closed stream", async () => {
  const replica = await open("refused", "refused", { online: false });
  await Promise.all([replica.append(1), replica.appendBatch([{ value: 2 }, { value: "x".repeat(200_000) }]), replica.append(3)]);
  replica.connect();
  await replica.settled();
  assert.deepEqual([await messages("refused"), replica.shown, replica.status.error?.kind], [[1, 3], [1, 3], "Refused"]);
  const refused = await replica.refused();
  assert.deepEqual(refused.map(({ value, reason }) => [`${value}`.length, /413/.test(reason.message)]), [[1, true], [200_000, true]]);
  for (const { id } of refused) await replica.dismiss(id);
  assert.deepEqual([await replica.refused(), replica.status.error, filesWith("refused", "xxxxxxxx")], [[], undefined, []]);

  await ask("POST", "stream/refused", undefined, { "stream-closed": "true" });
  await replica.append(4);
  await replica.settled();
  assert.deepEqual([replica.shown, (await replica.refused()).map(({ value }) => value)], [[1, 3], [4]]);
});

test("records that the server refuses as invalid are set aside and block no other", async (t) => {
  intercept(t, (url, init) => {
    const isDeep = hasRecords(url, init) && Buffer.from(/** @type {Uint8Array} */ (init.body)).includes("[[[]]]");
    return isDeep ? Response.json({ kind: "bad_request", error: "too deep" }, { status: 400 }) : undefined;
  });
  await ask("PUT", "stream/malformed");
  const replica = await open("malformed", "malformed", { online: false, type: "text/plain" });
  for (const value of ["1", "no JSON", "[[[]]]", "4"]) await replica.append(value);
  await sync(replica);
  assert.deepEqual([await messages("malformed"), (await replica.refused()).map(({ value }) => value)], [[1, 4], ["no JSON", "[[[]]]"]]);
});

test("a large batch travels in parts, and is confirmed whole; a full stream sets nothing aside", async () => {
  const [writer, reader] = [await open("large", "writer"), await open("large", "reader")];
  const counts = new Set();
  reader.subscribe(({ confirmed }) => counts.add(confirmed.length));
  const append = () => writer.appendBatch(Array.from({ length: 50 }, () => ({ value: "x".repeat(90_000) })));
  await append();
  await until(() => reader.shown.length === 50);
  assert.deepEqual([...counts], [0, 50]);
  await Promise.all([append(), append()]);
  await until(() => writer.status.error?.kind === "StorageFull");
  assert.deepEqual([writer.status.state, writer.status.isStuck, await writer.refused()], ["catching-up", true, []]);
});

test("a missing right, an expired token and a missing stream are no refusals", async () => {
  let token = "none";
  const replica = await open("rights", "rights", { token: () => token, create: false });
  await replica.append("waits");
  await until(() => /401/.test(`${replica.status.error}`));
  const change = async (/** @type {object} */ rights, /** @type {RegExp} */ error) => {
    token = await tokenFor({ user: "ada", ...rights });
    await until(() => error.test(`${replica.status.error}`));
  };
  await change({ read: ["other"] }, /403/);
  await change({ read: ["rights"] }, /404/);
  await ask("PUT", "stream/rights");
  await until(() => replica.status.isStuck && /403/.test(`${replica.status.error}`));
  await change({ read: ["rights"], append: ["rights"] }, /undefined/);
  await replica.settled();
  assert.deepEqual([replica.shown, await replica.refused()], [["waits"], []]);
  await assert.rejects(replica.summarize(() => "x"), { kind: "Refused" });
});

test("many replicas share one connection, and one token unless a stream needs its own", async (t) => {
  const fetched = t.mock.method(globalThis, "fetch");
  let asked = 0;
  const shared = await tokenFor({ read: ["many/*"], append: ["many/*"], create: ["many/*"] });
  const replicas = await Promise.all(Array.from({ length: 20 }, (_, n) => open(`many/${n}`, "many", { user: "ada", token: () => (asked++, shared) })));
  await Promise.all(replicas.map((replica, n) => (replica.append(n), replica.settled())));
  const follows = () => fetched.mock.calls.filter(({ arguments: [url, init] }) => `${url}`.endsWith("/follow") && !init?.signal?.aborted).length;
  await until(() => follows() === 1);
  assert.deepEqual([asked, replicas.map(({ shown }) => shown[0])], [1, replicas.map((_, n) => n)]);
  const apart = await open("apart", "many", { user: "ada" });
  await apart.append("own token");
  await apart.settled();
  await until(() => follows() === 1);
});

test("a reducer that throws and a record that is not of the type stop nothing", async (t) => {
  const logged = t.mock.method(console, "error", () => {});
  const text = await open("mixed", "mixed-a", { type: "text/plain" });
  await text.appendBatch(["1", "{no JSON", "2", "3"].map((value) => ({ value })));
  await text.settled();
  const json = await open("mixed", "mixed-b");
  let sum = 0;
  json.watch((all, { value }) => (value === 2 ? assert.fail() : all + value), 0, (all) => (sum = all));
  await until(() => sum === 4);
  assert.deepEqual([json.shown, logged.mock.callCount()], [[1, 2, 3], 1]);
});

test("a record with invalid JSON is reported until it is redacted, also after reopening", async () => {
  await ask("PUT", "stream/invalid", [1]);
  // The server refuses invalid JSON, so append it through the library, which ignores content types.
  await server.stop();
  const log = await Log.open(join(scratch.path, "server/streams/invalid"));
  await log.appendBatch(["{", "2", "}"]);
  await log.close();
  await start(new URL(server.url).host);
  const first = await open("invalid", "invalid");
  await until(() => first.shown.length === 2);
  assert.deepEqual([first.shown, first.status.error?.kind], [[1, 2], "Corrupt"]);
  await first.settled();
  await assert.rejects(first.summarize(() => "3"), { kind: "Corrupt", message: /record 1 / });
  await first.close();

  const replica = await open("invalid", "invalid", { online: false });
  assert.match(`${replica.status.error}`, /record 1 is not JSON/);
  replica.connect();
  await ask("DELETE", "records/invalid?offset=1");
  await until(() => /record 3 is not JSON/.test(`${replica.status.error}`));
  await ask("DELETE", "records/invalid?offset=3");
  await until(() => !replica.status.error && replica.shown.length === 2);
});

test("watch reduces each record a few times, however many are pending", async () => {
  const replica = await open("linear", "linear", { online: false });
  let [calls, count] = [0, 0];
  replica.watch((all) => (calls++, all + 1), 0, (all) => (count = all));
  for (let n = 0; n < 200; n++) await replica.append(n);
  replica.connect();
  await replica.settled();
  assert.ok(count === 200 && calls <= 1000, `${count} ${calls}`);
});

test("a rebase does not get the device's own record whose confirmation was lost", async (t) => {
  let isDeaf = false;
  intercept(t, async (url, _, real) => {
    if (!url.endsWith("/follow")) return undefined;
    const response = await real();
    return new Response(response.body?.pipeThrough(new TransformStream({ transform: (bytes, all) => void (isDeaf || all.enqueue(bytes)) })), response);
  });
  const rebase = t.mock.fn((/** @type {any[]} */ pending, /** @type {any[]} */ confirmed) => pending.filter(({ key }) => !confirmed.some((first) => first.key === key)));
  const replica = await open("own-seat", "own-seat", { rebase });
  await replica.settled();
  isDeaf = true;
  await replica.append("taken", { key: "1" });
  await until(async () => (await messages("own-seat")).length === 1);
  await disconnect(replica);
  await replica.append("free", { key: "1" });
  isDeaf = false;
  await ask("POST", "stream/own-seat", "other");
  await sync(replica);
  assert.deepEqual(rebase.mock.calls[0]?.arguments[1].map(({ value }) => value), ["other"]);
  assert.deepEqual(await messages("own-seat"), ["taken", "other", "free"]);
});

test("a batch that a rebase shortens or reorders is refused whole, and without the next", async () => {
  await ask("PUT", "stream/shortened", ["first"]);
  const rebase = (/** @type {any[]} */ [large, , good, otherLarge, partner, last]) => [large, good, partner, otherLarge, last];
  const replica = await open("shortened", "shortened", { online: false, rebase });
  const large = "x".repeat(110_000);
  for (const values of [[large, "dropped"], ["good"], [large, "partner"], ["last"]]) await replica.appendBatch(values.map((value) => ({ value })));
  await sync(replica);
  assert.deepEqual(await messages("shortened"), ["first", "good", "last"]);
});

test("a series of refusals does not fill the outbox with old states", async (t) => {
  const refusal = { kind: "bad_request", reason: "unwanted ".repeat(1000) };
  intercept(t, (url, init) => (hasRecords(url, init) ? Response.json(refusal, { status: 400 }) : undefined));
  const replica = await open("series", "series", { online: false });
  await Promise.all(Array.from({ length: 20 }, (_, n) => replica.append(n)));
  await sync(replica);
  assert.equal((await replica.refused()).length, 20);
  await replica.close();
  const stored = filesWith("series", "unwanted").map((file) => readFileSync(file, "latin1")).join();
  assert.equal(stored.split(refusal.reason).length - 1, 20);
});

test("a failed request for the stream's type is repeated", async (t) => {
  await ask("PUT", "stream/type-asked/a", 7, { "content-type": "text/plain" });
  let heads = 0;
  intercept(t, (_, { method }) => (method === "HEAD" && heads++ === 0 ? new Response(null, { status: 503 }) : undefined));
  await sync(await open("type-asked/a", "type-asked", { type: "text/plain", create: false }));
  const device = await Device.open({ token: admin, directory: join(scratch.path, "type-asked"), keep: `${server.url}v1/stream/type-asked/` });
  t.after(() => device.close());
  const found = [];
  for await (const { type, entries } of (await device.documents()).documents) found.push(type, entries[0]?.value);
  assert.deepEqual(found, ["text/plain", "7"]);
});

test("a listener gets no outdated status after another has closed the replica", async () => {
  const replica = await open("listeners", "listeners", { online: false });
  let last = replica.status;
  replica.onStatus(({ pending }) => pending > 0 && replica.close());
  replica.onStatus((status) => (last = status));
  await replica.append("one");
  assert.equal(last, replica.status);
});

test("a rebase gets the pending and the new records, and may change, drop and add", async () => {
  const other = await open("rebase", "rebase-a");
  /** @type {unknown[]} */
  const calls = [];
  /** @type {Options["rebase"]} */
  const rebase = (pending, confirmed) => {
    calls.push([pending, confirmed].map((entries) => entries.map(({ value }) => value)));
    return [{ ...pending[0], value: "changed" }, { value: "added" }];
  };
  let replica = await open("rebase", "rebase-b", { rebase });
  await replica.append("alone");
  await replica.settled();
  replica.disconnect();
  await replica.appendBatch([{ value: "mine" }, { value: "dropped" }]);
  await replica.close();
  await other.append("first");
  await other.settled();
  replica = await open("rebase", "rebase-b", { rebase });
  await replica.settled();
  assert.deepEqual([calls, await messages("rebase")], [[[["mine", "dropped"], ["first"]]], ["alone", "first", "changed", "added"]]);
});

test("a deleted stream leaves the device, and its own records are sent again only on request", async () => {
  const resend = (/** @type {import("../src/replica.js").Entry[]} */ lost) => lost.filter(({ value }) => value === "wanted");
  const replica = await open("deleted", "deleted", { resend });
  await replica.appendBatch([{ value: "wanted" }, { value: "unwanted" }]);
  await replica.settled();
  await ask("POST", "stream/deleted", ["of another"]);
  await until(() => replica.shown.length === 3);
  await ask("DELETE", "stream/deleted");
  await until(() => /404/.test(`${replica.status.error}`));
  await replica.append("pending");
  assert.deepEqual([replica.shown, filesWith("deleted", "of another"), (await replica.refused()).length], [["pending?"], [], 2]);
  await ask("PUT", "stream/deleted");
  await replica.settled();
  assert.deepEqual(await messages("deleted"), ["wanted", "pending"]);
  assert.deepEqual((await replica.refused()).map(({ value, reason }) => [value, reason.kind]), [["unwanted", "Gap"]]);
});

test("a summary replaces the history, and a redaction withdraws it", async () => {
  const first = await open("summary", "summary-a");
  await first.appendBatch([{ value: "public" }, { value: "secret" }]);
  await first.settled();
  assert.equal(await first.summarize(({ confirmed }) => confirmed.map(({ value }) => value).join("+"), { history: "keep" }), true);
  const second = await open("summary", "summary-b");
  await second.settled();
  assert.deepEqual([second.shown, filesWith("summary-b", '"public"')], [["public+secret"], []]);
  /** @type {unknown} */
  let redacted;
  second.subscribe((change) => change.reset && (redacted = change.redacted));
  assert.equal(await first.summarize(async () => (await ask("DELETE", "records/summary?offset=1"), "public+secret")), false);
  await until(() => `${first.shown}${second.shown}` === "publicpublic");
  assert.deepEqual([filesWith("summary-a", "secret"), filesWith("summary-b", "secret"), redacted], [[], [], [[1n, 1n]]]);
});

test("a watch that cannot read a summary stops rendering and says so, until the summary is withdrawn", async (t) => {
  t.mock.method(console, "error", () => {});
  const replica = await open("unread", "unread");
  /** @type {number[]} */
  const counts = [];
  await replica.appendBatch([{ value: 1 }, { value: 2 }]);
  await replica.settled();
  replica.watch((count) => count + 1, 0, (count) => counts.push(count));
  assert.ok(await replica.summarize(() => "two", { history: "keep" }));
  await until(() => replica.shown[0] === "two");
  await replica.append(3);
  await replica.settled();
  assert.deepEqual(counts, [2]);
  assert.match(`${replica.status.error}`, /fromSummary/);
  await ask("DELETE", "summary/unread");
  await until(() => counts.at(-1) === 3 && !replica.status.error);

  const other = await open("unread-too", "unread");
  await other.append(1);
  await other.settled();
  const stop = other.watch(() => 0, 0, () => {}, { fromSummary: () => assert.fail("no JSON") });
  assert.ok(await other.summarize(() => "one"));
  await until(() => /summary: no JSON/.test(`${other.status.error}`));
  stop();
  assert.equal(other.status.error, undefined);
});

test("a rebase gets the summary of records that came first; one that cannot is not asked, and nothing is appended", async () => {
  const other = await open("seats", "seats-a");
  /** @type {unknown[]} */
  const calls = [];
  const blind = await open("seats", "seats-b", { online: false, rebase: (pending, confirmed) => (calls.push(confirmed), pending) });
  /** @type {Options["rebase"]} */
  const rebase = (_, confirmed, missed) => {
    calls.push([missed?.summary?.offset, `${Buffer.from(missed?.summary?.bytes ?? [])}`, confirmed.map(({ value }) => value)]);
    return [{ value: "seat 9" }];
  };
  const seeing = await open("seats", "seats-c", { online: false, rebase });
  for (const replica of [blind, seeing, other]) await replica.append("seat 7");
  await other.settled();
  assert.ok(await other.summarize(() => "seat 7"));
  await other.append("seat 8");
  await other.settled();
  for (const replica of [blind, seeing]) replica.connect(), await replica.settled();
  assert.deepEqual([calls, seeing.shown], [[[1n, "seat 7", ["seat 8"]]], ["seat 7", "seat 8", "seat 9"]]);
  const refused = await blind.refused();
  assert.deepEqual(refused.map(({ value, reason }) => [value, reason.kind, /third parameter/.test(reason.message)]), [["seat 7", "Refused", true]]);
});

test("the manual's example of a summary runs", async (t) => {
  const logged = t.mock.method(console, "log", () => {});
  const [, code = ""] = readFileSync(new URL("../docs/replicas.md", import.meta.url), "utf8").match(/^(const seats = .*?)^```/ms) ?? [];
  const options = JSON.stringify({ token: admin, directory: join(scratch.path, "example") });
  const own = code.replace('https://logs.example/v1/stream/seats", {', `${server.url}v1/stream/example", { ...${options},`);
  await ask("PUT", "stream/example");
  for (const count of [2, 4]) {
    await ask("POST", "stream/example", ["a seat", "another"]);
    await new Function("Replica", `return (async () => { ${own} await seats.close(); })()`)(Replica);
    assert.deepEqual([await ask("GET", "summary/example"), logged.mock.calls.at(-1)?.arguments], [count, [count]]);
  }
});

test("a device with pending records that may only read now follows a summary and a redaction", async () => {
  const owner = await open("demoted", "demoted-a");
  let replica = await open("demoted", "demoted-b");
  await owner.append("secret");
  await owner.settled();
  await replica.append("sent");
  await replica.settled();
  await disconnect(replica);
  await replica.append("waits");
  await replica.close();
  await ask("DELETE", "records/demoted?offset=0");
  await owner.append("later");
  await until(() => `${owner.shown}` === "sent,later");
  await until(() => owner.summarize(() => "sent+later"));
  replica = await open("demoted", "demoted-b", { token: await tokenFor({ read: ["demoted"] }) });
  await until(() => replica.status.isStuck && /403/.test(`${replica.status.error}`));
  assert.deepEqual([replica.shown, filesWith("demoted-b", "secret")], [["sent+later", "waits?"], []]);
});

test("a nearly full stream gets the records that fit, and the error ends with the last pending record", async (t) => {
  let [spaceBytes, isAnswered] = [5000, true];
  intercept(t, async (url, { body, signal }, real) => {
    const bytes = url.includes("/producers/") ? new Blob([/** @type {BlobPart} */ (body ?? "")]).size : 0;
    if (bytes === 0) return undefined;
    if (bytes > spaceBytes) return new Response("{}", { status: 507 });
    spaceBytes -= bytes;
    const answer = await real();
    return isAnswered ? answer : new Promise((_, reject) => signal?.addEventListener("abort", reject));
  });
  const replica = await open("full", "full", { online: false });
  await Promise.all(Array.from({ length: 10 }, () => replica.append("x".repeat(1000))));
  replica.connect();
  await until(() => replica.status.error?.kind === "StorageFull");
  assert.equal((await messages("full")).length, 4);
  spaceBytes = 5500;
  await until(() => replica.status.pending === 1 && replica.status.error);
  [spaceBytes, isAnswered] = [Infinity, false];
  await replica.settled();
  assert.deepEqual([replica.status.error, (await messages("full")).length], [undefined, 10]);
});

test("errors say what is too large, too old or unsupported", async (t) => {
  const replica = await open("errors", "errors");
  await replica.append(1);
  await replica.settled();
  await assert.rejects(replica.summarize(() => "x".repeat(220_000)), { kind: "Refused", message: /413/ });
  let isOld = false;
  intercept(t, (url, { method }) => {
    if (isOld && url.endsWith("/follow")) return new Response("{}", { status: 404 });
    return method === "PUT" ? new Response("{}", { status: 501 }) : undefined;
  });
  const compacting = await open("no-compaction", "errors-b", { create: { compact: true } });
  await until(() => compacting.status.error?.kind === "Refused" && /`compact`/.test(`${compacting.status.error}`));
  isOld = true;
  await until(() => /too old/.test(`${compacting.status.error}`));
});

test("a stream that is made again from an export gets no record twice", async () => {
  const replica = await open("export", "export", { resend: true });
  await replica.appendBatch([{ value: 1 }, { value: 2 }]);
  await replica.settled();
  await disconnect(replica);
  const id = await replica.append(3);
  // Append a record that has the pending record's id, but a different value.
  const base64 = (/** @type {string} */ text) => Buffer.from(text).toString("base64");
  await ask("POST", "records/export", { value: base64("9"), headers: [{ name: "replica-id", value: base64(id) }] });
  await restoreAsFork("export");
  replica.connect();
  await replica.settled();
  assert.deepEqual([await messages("export"), replica.shown, await replica.refused()], [[1, 2, 9, 3], [1, 2, 9, 3], []]);
});

test("a record is not sent again if its offset is redacted, unless the history is clearly another", async (t) => {
  /** @type {[number, number][] | undefined} */
  let redacted;
  intercept(t, async (url, _, real) => (url.includes("/removals/") ? Response.json({ ...(await (await real()).json()), redacted }) : undefined));
  for (const [name, first, expected] of /** @type {const} */ ([["same", undefined, ["last"]], ["another", "other", ["other", "one", "secret", "last"]]])) {
    redacted = undefined;
    const replica = await open(name, name, { resend: true });
    await replica.appendBatch(["one", "secret", "last"].map((value) => ({ value })));
    await replica.settled();
    await disconnect(replica);
    // Recreate the stream, so that it has no producer state for the device.
    await ask("DELETE", `stream/${name}`);
    await ask("PUT", `stream/${name}`, [first ?? "one", "secret"]);
    if (first) await ask("DELETE", `records/${name}?offset=1`);
    else redacted = [[0, 1]], await ask("DELETE", `records/${name}?before=2`);
    replica.connect();
    await until(() => `${replica.shown}` === `${expected}`);
    const reports = (await replica.refused()).map(({ value, reason }) => [value, reason.kind]);
    assert.deepEqual([reports, filesWith(name, "secret").length > 0], first ? [[], true] : [[[undefined, "Gap"], [undefined, "Gap"]], false]);
  }
});

test("a lost record is erased when it comes back without its source, and is redacted", async () => {
  const replica = await open("imported", "imported");
  await replica.appendBatch(["kept", "secret", "lost"].map((value) => ({ value })));
  await sync(replica);
  await ask("DELETE", "records/imported?after=0");
  await sync(replica);
  await ask("POST", "stream/imported", "secret");
  await restoreAsFork("imported");
  await ask("DELETE", "records/imported-backup?offset=1");
  await sync(replica);
  assert.deepEqual([(await replica.refused()).map(({ value }) => value), filesWith("imported", "secret")], [[undefined, "lost"], []]);
});

test("a refused record is erased if it had been resent, and its original comes back and is redacted", async () => {
  const replica = await open("shut", "shut", { resend: true });
  await replica.appendBatch([{ value: "kept" }, { value: "secret" }]);
  await sync(replica);
  await backUp();
  await replica.append("never stored");
  await ask("DELETE", "records/shut?after=0");
  await ask("POST", "stream/shut", undefined, { "stream-closed": "true" });
  await sync(replica);
  assert.deepEqual((await replica.refused()).map(({ value }) => value), ["secret", "never stored"]);
  await restore();
  await ask("DELETE", "records/shut?offset=1");
  await sync(replica);
  assert.deepEqual([(await replica.refused()).map(({ value }) => value), filesWith("shut", "secret")], [[undefined, "never stored"], []]);
});

test("a redaction that a replica has seen holds although its recovery from a cut has not ended", async (t) => {
  const replica = await open("unended", "unended", { resend: true });
  await replica.appendBatch(["kept", "secret", "cut"].map((value) => ({ value })));
  await sync(replica);
  await ask("DELETE", "records/unended?after=1");
  await ask("DELETE", "records/unended?offset=1");
  const heal = intercept(t, (url) => (url.includes("/producers/") ? new Response("", { status: 503 }) : undefined));
  replica.connect();
  await until(() => /503/.test(`${replica.status.error}`));
  await disconnect(replica);
  const files = filesWith("unended", "secret");
  heal();
  await createAgain("unended");
  await sync(replica);
  assert.deepEqual([await messages("unended"), files], [["kept", "cut"], []]);
});

test("damage on the device: confirmed records are fetched again, and that of the outbox is reported", async () => {
  let replica = await open("damage", "damage");
  await replica.appendBatch(["one", "rotten", "three"].map((value) => ({ value })));
  await replica.settled();
  replica.disconnect();
  for (const value of ["four", "broken", "six"]) await replica.append(value);
  await replica.close();
  damage("damage", "rotten", /confirmed/);
  damage("damage", "broken", /outbox/);
  replica = await open("damage", "damage");
  await replica.settled();
  const all = ["one", "rotten", "three", "four", "six"];
  assert.deepEqual([replica.shown, await messages("damage"), (await replica.refused()).map(({ reason }) => reason.kind)], [all, all, ["Corrupt"]]);
  assert.deepEqual([filesWith("damage", "ROTTEN"), filesWith("damage", "BROKEN")], [[], []]);
});

test("a device that is restored from a backup loses no new record, even if it had never been online", async () => {
  for (const name of ["twin", "early-twin"]) {
    const [live, backup] = [join(scratch.path, name), join(scratch.path, `${name}-backup`)];
    const values = name === "twin" ? ["before", "between", "after"] : [undefined, "between", "after"];
    for (const [n, value] of values.entries()) {
      const replica = await open(name, name, { online: false });
      if (value) await replica.append(value).then(() => (replica.connect(), replica.settled()));
      await replica.close();
      if (n === 0) cpSync(live, backup, { recursive: true });
      if (n === 1) (rmSync(live, { recursive: true }), cpSync(backup, live, { recursive: true }));
    }
    assert.deepEqual(await messages(name), values.filter(Boolean));
  }
});

test("records wait for a large download if only that can tell what the server has of them", async (t) => {
  const large = "x".repeat(90_000);
  /** Connects a replica, and holds back its download until it has had time to push. @param {Replica} replica */
  const syncSlowly = async (replica) => {
    const stop = intercept(t, (url, { body }) => (url.endsWith("/follow") && !`${body}`.includes("bytesMax") ? sleep(1000, undefined) : undefined));
    await sync(replica);
    stop();
  };
  const small = async (/** @type {string} */ stream) => (await messages(stream)).filter((/** @type {unknown} */ value) => value !== large);

  await t.test("after the device was restored from a backup", async () => {
    for (const value of ["before", "between"]) {
      const replica = await open("late-twin", "late-twin");
      await replica.append(value).then(() => replica.settled());
      await replica.close();
      if (value === "before") cpSync(join(scratch.path, "late-twin"), join(scratch.path, "late-twin-backup"), { recursive: true });
    }
    await ask("POST", "stream/late-twin", large);
    const restored = await open("late-twin", "late-twin-backup", { online: false });
    for (const value of ["older", "newer"]) await restored.append(value);
    await syncSlowly(restored);
    assert.deepEqual(await small("late-twin"), ["before", "between", "older", "newer"]);
  });

  await t.test("after the token's user has changed", async () => {
    await ask("PUT", "stream/late-user");
    const replica = await open("late-user", "late-user", { user: "shared", online: false });
    await replica.append("once");
    await pushUnanswered(t, replica);
    await replica.close();
    await ask("POST", "stream/late-user", large);
    await syncSlowly(await open("late-user", "late-user", { user: "shared", online: false, token: await tokenFor({ user: "bob", read: ["late-user"], append: ["late-user"] }) }));
    assert.deepEqual(await small("late-user"), ["once"]);
  });
});

test("a device that is restored from a backup reports the pending records that a summary may have", async () => {
  const [live, backup] = [join(scratch.path, "hidden-twin"), join(scratch.path, "hidden-twin-backup")];
  for (const values of [["before"], ["a", "b", "c"]]) {
    const replica = await open("hidden-twin", "hidden-twin");
    for (const value of values) await replica.append(value).then(() => replica.settled());
    await replica.close();
    if (values.length === 1) cpSync(live, backup, { recursive: true });
  }
  await summarize("hidden-twin");
  const replica = await open("hidden-twin", "hidden-twin-backup", { online: false, resend: true });
  await replica.append("unknown");
  await sync(replica);
  await replica.append("after");
  await sync(replica);
  assert.deepEqual([replica.shown, (await replica.refused()).map(({ value }) => value)], [["before+a+b+c", "after"], ["unknown"]]);
});

test("logging out closes and removes the replicas of one user, wherever they are open", async () => {
  const [ada, again, bob] = await Promise.all(["ada", "ada", "bob"].map((user) => open("logout", "logout", { user, online: false })));
  assert.ok(ada && again && bob);
  await Promise.all([ada.append("of Ada"), bob.append("of Bob")]);
  assert.deepEqual([again.shown, bob.shown], [["of Ada?"], ["of Bob?"]]);
  await Replica.removeAll({ directory: join(scratch.path, "logout"), user: "ada" });
  await until(() => again.status.error?.kind === "Closed");
  await assert.rejects(ada.append("late"), { kind: "Closed" });
  assert.deepEqual([again.shown, filesWith("logout", "of Ada"), filesWith("logout", "of Bob").length], [[], [], 1]);
});

test("a record that was sent again is not doubled when a restored summary has its original", async () => {
  await ask("PUT", "stream/back", ["first"]);
  const replica = await open("back", "back", { resend: true });
  await replica.append("mine");
  await sync(replica);
  await summarize("back");
  await backUp();
  await createAgain("back", ["a", "b", "c"]);
  await sync(replica);
  assert.deepEqual(await messages("back"), ["a", "b", "c", "mine"]);
  await restore();
  await assertUncertain(replica, ["first+mine"]);
});

test("a record is not doubled when the server goes back and forth between its original and its copy", async () => {
  const replica = await open("forth", "forth", { resend: true });
  await replica.append("mine");
  await sync(replica);
  await backUp("original");
  await createAgain("forth", ["a", "b"]);
  await sync(replica);
  await backUp("copy");
  for (const name of ["original", "copy"]) await restore(name).then(() => sync(replica));
  assert.deepEqual(replica.shown, ["a", "b", "mine"]);
  await restore("original");
  await summarize("forth");
  await assertUncertain(replica, ["mine"]);
});

test("after an earlier loss, a record is not doubled when a restored summary has it at another offset", async (t) => {
  const replica = await open("moved", "moved", { resend: true });
  await replica.append("early");
  await sync(replica);
  await createAgain("moved");
  await sync(replica);
  await backUp("earlier");
  await replica.append("mine");
  await pushUnanswered(t, replica);
  await summarize("moved");
  await backUp();
  await restore("earlier");
  await ask("POST", "stream/moved", ["a", "b"]);
  await sync(replica);
  assert.deepEqual(replica.shown, ["early", "a", "b", "mine"]);
  await restore();
  await assertUncertain(replica, ["early+mine"]);
});

for (const isConfirmed of [true, false]) {
  test(`a rebased record that is ${isConfirmed ? "confirmed" : "pending"} is not doubled when a restored summary has its original`, async (t) => {
    const name = `rebased-${isConfirmed}`;
    await ask("PUT", `stream/${name}`);
    /** @type {NonNullable<Options["rebase"]>} */
    const rebase = (pending, _, missed) => (missed || isConfirmed ? pending : [{ value: "added" }, ...pending]);
    const replica = await open(name, name, { online: false, resend: true, rebase });
    await replica.append("mine");
    await pushUnanswered(t, replica);
    await summarize(name);
    await backUp();
    await createAgain(name, ["a", "b"]);
    await (isConfirmed ? sync(replica) : pushUnanswered(t, replica));
    assert.equal((await messages(name)).at(-1), "mine");
    await restore();
    await assertUncertain(replica, ["mine"], isConfirmed ? ["mine"] : ["added", "mine"]);
  });
}

test("copies are sent again after each cut among them, also if the stream has gaps", async () => {
  await ask("PUT", "stream/cuts", ["redacted", "first"]);
  await ask("DELETE", "records/cuts?offset=0");
  const replica = await open("cuts", "cuts", { resend: true });
  for (const value of ["a", "b", "c"]) await replica.append(value);
  await sync(replica);
  for (const after of [1, 2, 2, 3, 1]) {
    await ask("DELETE", `records/cuts?after=${after}`);
    await sync(replica);
    assert.deepEqual([await messages("cuts"), await replica.refused()], [["first", "a", "b", "c"], []]);
  }
});

test("rebased records are sent again after a cut among them, also if the stream has gaps", async () => {
  await ask("PUT", "stream/among", ["redacted"]);
  await ask("DELETE", "records/among?offset=0");
  const replica = await open("among", "among", { online: false, resend: true, rebase: (pending) => pending });
  for (const values of [["a", "b", "c"], ["d"]]) {
    for (const value of values) await replica.append(value);
    await ask("POST", "stream/among", "other");
    await sync(replica);
  }
  await ask("DELETE", "records/among?after=2");
  await sync(replica);
  assert.deepEqual([await messages("among"), await replica.refused()], [["other", "a", "b", "c", "d"], []]);
});

test("a record that was rebased twice stays pending after a cut among those before it, also if the stream has gaps", async (t) => {
  await ask("PUT", "stream/behind", ["redacted", "first"]);
  await ask("DELETE", "records/behind?offset=0");
  const rebase = t.mock.fn((/** @type {any[]} */ pending) => pending);
  const replica = await open("behind", "behind", { online: false, rebase, resend: true });
  for (const value of ["kept", "cut", "waits"]) await replica.append(value);
  // The server has no space for the last record, so the replica sends the others one by one.
  const makeSpace = intercept(t, (url, init) => {
    return hasRecords(url, init) && Buffer.from(/** @type {Uint8Array} */ (init.body)).includes("waits") ? new Response("{}", { status: 507 }) : undefined;
  });
  replica.connect();
  await until(() => replica.status.pending === 1);
  await disconnect(replica);
  await ask("POST", "stream/behind", "second");
  replica.connect();
  await until(() => rebase.mock.callCount() === 2 && replica.status.error);
  await disconnect(replica);
  await ask("DELETE", "records/behind?after=2");
  makeSpace();
  await sync(replica);
  assert.deepEqual([replica.shown, await replica.refused()], [["first", "kept", "cut", "waits"], []]);
});

test("a record is not sent again on top of a summary that has it, if the server loses both before it is asked", async (t) => {
  await ask("PUT", "stream/asked");
  const replica = await open("asked", "asked", { resend: true });
  await replica.append("mine");
  await sync(replica);
  await summarize("asked");
  await backUp();
  await createAgain("asked", ["a", "b"]);
  await sync(replica);
  await restore();
  let hasSummary = false;
  /** @type {unknown[]} */
  const onTop = [];
  replica.subscribe(({ reset, summary, pending }) => (hasSummary = reset ? Boolean(summary) : hasSummary) && onTop.push(...pending));
  let questions = 0;
  const deafen = unnoticed(t, async (url) => {
    if (url.includes("/producers/") && ++questions === 3) await deafen(() => createAgain("asked"));
  });
  await sync(replica);
  assert.deepEqual([onTop, replica.shown], [[], ["mine"]]);
});

test("a summary is not shown below pending records that it has, if the server loses it during the download", async (t) => {
  await ask("PUT", "stream/download");
  const replica = await open("download", "download", { online: false });
  await replica.append("mine");
  await pushUnanswered(t, replica);
  await summarize("download");
  let isLost = false;
  intercept(t, async (url) => {
    if (url.includes("/producers/") && !isLost && (isLost = true)) await createAgain("download");
    return undefined;
  });
  /** @type {unknown[]} */
  const summaries = [];
  replica.subscribe(({ summary }) => summary && summaries.push(summary));
  await sync(replica);
  assert.deepEqual([summaries, replica.shown], [[], ["mine"]]);
});

test("it downloads the records that the server had removed, if a restore brings them back while it catches up", async (t) => {
  await ask("PUT", "stream/returned", ["first"]);
  const replica = await open("returned", "returned");
  await sync(replica);
  await ask("POST", "stream/returned", ["a", "b"]);
  await backUp();
  await summarize("returned");
  let connections = 0;
  /** @type {Promise<undefined> | undefined} */
  let restored;
  // Hold back later requests too, because one without an answer is repeated after a second.
  intercept(t, (url) => (url.endsWith("/follow") && ++connections >= 2 ? (restored ??= restore().then(() => undefined)) : undefined));
  await sync(replica);
  assert.deepEqual(replica.shown, ["first", "a", "b"]);
});

test("a pending record stays when it gets the offset of a gap, after a cut that the device has not noticed", async (t) => {
  await ask("PUT", "stream/unnoticed", ["first", "redacted", "last"]);
  await ask("DELETE", "records/unnoticed?offset=1");
  let isCut = false;
  const deafen = unnoticed(t, async (url, init) => {
    if (hasRecords(url, init) && !isCut && (isCut = true)) await deafen(() => ask("DELETE", "records/unnoticed?after=0"));
  });
  const replica = await open("unnoticed", "unnoticed");
  await replica.settled();
  await replica.append("mine");
  /** @type {boolean[]} */
  const hasMine = [];
  replica.watch((has, { value }) => has || value === "mine", false, (has) => hasMine.push(has));
  await replica.settled();
  assert.deepEqual([new Set(hasMine), replica.shown], [new Set([true]), ["first", "mine"]]);
});

test("a record that is pulled only after the server has lost it is not passed over by the next", async (t) => {
  await ask("PUT", "stream/overtaken", ["first"]);
  /** The events that are on their way to the device. @type {Uint8Array[] | undefined} */
  let delayed;
  /** @type {ReadableStreamDefaultController | undefined} */
  let events;
  let [stale, requests] = [Buffer.alloc(0), 0];
  intercept(t, async (url, init, real) => {
    if (url.endsWith("/follow") && !events) {
      const [response, body] = [await real(), new ReadableStream({ start: (controller) => void (events = controller) })];
      response.body?.pipeTo(new WritableStream({ write: (piece) => void (delayed ? delayed.push(piece) : events?.enqueue(piece)) })).catch(() => {});
      return new Response(body, response);
    }
    if (!url.includes("/producers/") || (requests === 0 && !hasRecords(url, init))) return undefined;
    const answer = await real();
    if (++requests === 1) {
      await until(() => /"frames":"[^"][^]*\n\n$/.test(`${(stale = Buffer.concat(delayed ?? []))}`));
      await ask("DELETE", "records/overtaken?after=0");
      return new Response("", { status: 503 });
    } else if (requests === 2) {
      events?.enqueue(stale);
      await until(() => replica.shown.includes("mine"));
      await replica.append("later");
    } else if (requests === 3) {
      events?.close();
    }
    return answer;
  });
  const replica = await open("overtaken", "overtaken", { resend: true });
  await replica.settled();
  delayed = [];
  await replica.append("mine");
  await until(() => replica.shown.includes("later"));
  await replica.settled();
  assert.deepEqual(await messages("overtaken"), ["first", "mine", "later"]);
});

test("a record that was sent again is not shown twice when its original arrives late, and is summarized", async (t) => {
  await ask("PUT", "stream/late", ["first"]);
  const [replica, other] = [await open("late", "late-a", { resend: true }), await open("late", "late-b")];
  /** @type {(() => Promise<Response>)[]} */
  const pushes = [];
  let isBlocking = true;
  const unmocked = fetch;
  intercept(t, (url, init) => {
    if (!url.includes("/producers/") || !Buffer.from(/** @type {Uint8Array} */ (init.body)).includes("mine")) return undefined;
    return pushes.push(() => unmocked(url, { ...init, signal: null })) > 1 && isBlocking ? new Response("", { status: 503 }) : undefined;
  });
  await replica.append("mine");
  await replica.settled();
  await ask("DELETE", "records/late?after=0");
  await until(() => pushes.length > 1);
  await disconnect(replica);
  assert.equal((await pushes[0]?.())?.status, 200);
  await ask("POST", "stream/late", "last");
  await until(() => `${other.shown}` === "first,mine,last");
  assert.ok(await other.summarize(() => "first+mine+last"));
  /** @type {number[]} */
  const onTop = [];
  replica.subscribe(({ summary, pending }) => summary && onTop.push(pending.length));
  isBlocking = false;
  replica.connect();
  await replica.settled();
  assert.deepEqual([replica.shown, (await replica.refused()).map(({ value }) => value)], [["first+mine+last"], ["mine"]]);
  assert.equal((await ask("GET", "removals/late")).nextOffset, 3);
  assert.deepEqual([...new Set(onTop)], [0]);
});

test("a new leader gives a subscriber a confirmed record before it answers the repeated append", async (t) => {
  await ask("PUT", "stream/repeated");
  const target = { name: "repeated", url: `${server.url}v1/stream/repeated` };
  const append = { target, entries: encode([{ id: "page.0", value: '"mine"' }]), id: "page.0", seen: undefined };
  const { storage, end } = await openStorage(join(scratch.path, "repeated"));
  let [hub, isSilent, news] = [new Hub(storage), false, /** @type {any[]} */ ([])];
  t.after(() => hub.close().then(end));
  const post = (/** @type {any} */ message) => void news.push(message.news);
  const [real, authorization] = [fetch, `Bearer ${admin}`];
  intercept(t, (url, init) => (isSilent ? new Promise(() => {}) : real(url, { ...init, headers: { ...Object.fromEntries(new Headers(init.headers)), authorization } })));
  await hub.perform("attach", [target, { id: "replica", isOnline: true, isShared: false }, "create"], post);
  await hub.append([append]);
  await until(() => news.at(-1)?.status.state === "live" && news.at(-1).status.pending === 0);
  await hub.close();
  [hub, isSilent, news] = [new Hub(storage), true, []];
  await hub.perform("attach", [target, { id: "replica", isOnline: true, isShared: false }, "leader"], post);
  // This subscriber's view is from an earlier epoch, so it gets no changes while the replica catches up.
  await hub.perform("attach", [target, { id: "subscriber", view: { epoch: 0, next: 0, sent: 0 } }, "leader"], post);
  const confirmed = () => news.flatMap(({ changes }) => changes?.frames ?? []).flatMap(recordsIn).map(({ id }) => id);
  assert.deepEqual(confirmed(), []);
  assert.deepEqual([await hub.append([append]), confirmed()], [[{}], ["page.0"]]);
});

test("a record that is damaged on the server is skipped and reported", async () => {
  await ask("PUT", "stream/rotten", ["one", "decayed", "three"]);
  await server.stop();
  damage("server", "decayed", /\.store$/);
  await start(new URL(server.url).host);
  const replica = await open("rotten", "rotten");
  await replica.settled();
  assert.deepEqual([replica.shown, replica.status.error?.kind], [["one", "three"], "Corrupt"]);
  await assert.rejects(replica.summarize(() => "two"), { kind: "Corrupt", message: /record 1 / });
  await server.stop();
  spawnSync(PROGRAM, ["repair", "--engine", "native", join(scratch.path, "server/streams/rotten")]);
  await start(new URL(server.url).host);
  replica.connect();
  await until(() => replica.summarize(() => "two").catch(() => false));
});

test("a rebase neither drops nor garbles a pending record that it cannot decode", async () => {
  /** @type {Options} */
  const options = { type: "application/octet-stream", rebase: (pending) => pending };
  const [first, late] = [await open("undecoded", "undecoded-1", options), await open("undecoded", "undecoded-2", { ...options, online: false })];
  await Promise.all([first.append(Uint8Array.of(49)), late.append(Uint8Array.of(255))]);
  await Promise.all([first.settled(), late.close()]);
  for (const type of ["application/json", "text/plain"]) {
    const wrong = await open("undecoded", "undecoded-2", { ...options, type, create: false });
    await until(() => `${wrong.status.error}`.includes(`a pending record is not ${type === "text/plain" ? "a string" : "JSON"}`));
    await disconnect(wrong);
    await wrong.close();
  }
  await open("undecoded", "undecoded-2", options);
  await until(() => `${first.shown.map((it) => it[0])}` === "49,255");
});

test("a part of a batch that is sent again does not join the next batch", async () => {
  const replica = await open("parted", "parted", { resend: (lost) => lost.filter(({ value }) => value === "first") });
  await replica.appendBatch([{ value: "first" }, { value: "second" }]);
  await sync(replica);
  await createAgain("parted");
  await replica.append("x".repeat(200_000));
  await sync(replica);
  assert.deepEqual(await messages("parted"), ["first"]);
});

test("records that are pending under a URL that ignored the base element are sent there if that URL has worked", async (t) => {
  const options = { directory: join(scratch.path, "former URL"), token: admin, create: true };
  const former = await Replica.open(`${server.url}v1/stream/former/list`, options);
  await former.append("sent");
  await former.settled();
  await former.close();
  const offline = await Replica.open(`${server.url}v1/stream/former/list`, { ...options, online: false });
  await offline.append("pending");
  await offline.close();

  const warn = t.mock.method(console, "warn", () => {});
  const page = { location: new URL(`${server.url}v1/stream/former/`), document: { baseURI: `${server.url}v1/stream/based/` } };
  Object.assign(globalThis, page);
  const opening = Replica.open("list", options);
  for (const name of Object.keys(page)) Reflect.deleteProperty(globalThis, name);
  const replica = await opening;
  await replica.settled();
  await replica.close();
  assert.deepEqual([await messages("former/list"), await messages("based/list")], [["sent", "pending"], []]);
  assert.match(`${warn.mock.calls[0]?.arguments[0]}`, /no longer means .*former\/list/);
});
