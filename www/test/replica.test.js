// Tests the replica in Node.js, with a real server: its API, and the states that the seeded search does not reach.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { cpSync, readFileSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { after, afterEach, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { decodeFrames, encodeBatch } from "../frame.js";
import { Replica } from "../src/node/replica.js";
import { recordsIn } from "../src/replica/records.js";
import { PROGRAM, Scratch, Server } from "./program.js";

/** @typedef {import("../src/replica.js").Options} Options */

const scratch = new Scratch();
const tokens = join(scratch.path, "tokens");
const admin = execFileSync(PROGRAM, ["token", tokens, "admin", "--admin", "*"], { encoding: "utf8" }).trim();
/** @type {Server} */
let server;
/** @type {Replica[]} */
const opened = [];

const start = async (listen = "127.0.0.1:0") => {
  const args = ["--engine", "native", "--tokens", tokens, "--record-bytes-max", "100K", "--stream-bytes-max", "8M", "--disk-reserve", "1M"];
  server = await Server.start(join(scratch.path, "server"), args, listen, "ignore");
};

before(() => start());
afterEach(() => Promise.all(opened.splice(0).map((replica) => replica.close())));
after(async () => {
  await server?.kill();
  await scratch.remove();
});

/**
 * @param {string} method
 * @param {string} path
 * @param {unknown} [json]
 * @param {object} [more] headers
 */
async function ask(method, path, json, more) {
  const headers = { authorization: `Bearer ${admin}`, "content-type": "application/json", ...more };
  const answer = await fetch(`${server.url}v1/${path}`, { method, headers, body: json === undefined ? null : JSON.stringify(json) });
  const text = await answer.text();
  assert.ok(answer.ok, `${method} ${path}: ${text}`);
  return text && JSON.parse(text);
}

const messages = (/** @type {string} */ stream) => ask("GET", `stream/${stream}?offset=-1`);
const tokenFor = async (/** @type {object} */ rights) => (await ask("POST", "tokens", rights)).token;

/**
 * Opens a replica, and keeps `shown` equal to its values. A pending one has a question mark.
 *
 * @param {string} stream
 * @param {string} device
 * @param {Options} [options]
 */
async function open(stream, device, options) {
  const replica = await Replica.open(`${server.url}v1/stream/${stream}`, { directory: join(scratch.path, device), token: admin, create: true, ...options });
  opened.push(replica);
  const seen = Object.assign(replica, { shown: /** @type {any[]} */ (["nothing yet"]) });
  const add = (/** @type {any[]} */ all, /** @type {import("../src/replica.js").Entry} */ { value, isPending }) => (all.push(isPending ? `${value}?` : value), all);
  replica.watch(add, [], (all) => (seen.shown = all), { copy: (all) => [...all], fromSummary: (bytes) => [`${Buffer.from(bytes)}`] });
  await until(() => seen.shown[0] !== "nothing yet");
  return seen;
}

/** @param {() => unknown} holds */
async function until(holds) {
  for (const end = Date.now() + 120_000; !(await holds()); await sleep(5)) assert.ok(Date.now() < end, `${holds}`);
}

/** Returns the files of a device that have a text. @param {string} device @param {string} text */
function filesWith(device, text) {
  const files = readdirSync(join(scratch.path, device), { recursive: true, withFileTypes: true }).filter((entry) => entry.isFile());
  return files.map((entry) => join(entry.parentPath, entry.name)).filter((file) => readFileSync(file).includes(text));
}

/** Flips a bit of a text wherever a device's files have it. @param {string} device @param {string} text @param {RegExp} where */
function damage(device, text, where) {
  const files = filesWith(device, text).filter((file) => where.test(file));
  assert.ok(files.length > 0);
  for (const file of files) writeFileSync(file, readFileSync(file, "latin1").replace(text, text.toUpperCase()), "latin1");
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

test("bad arguments are refused, and say what to do", async () => {
  const [url, directory] = [`${server.url}v1/stream/bad`, join(scratch.path, "bad")];
  const replica = await open("bad", "bad", { online: false });
  const text = await open("bad-text", "bad", { online: false, type: "text/plain" });
  const any = /** @type {any} */ (replica);
  const calls = [
    ...[server.url, "no URL", `${url}%`, url.replace("//", "//name:secret@")].map((url) => () => Replica.open(url, { directory })),
    ...[{ tokn: "" }, { token: 7 }, { rebase: true }, { create: { ttl: 1 } }, { create: { ttlSeconds: -1 } }, { directory: undefined }].map((options) => {
      return () => Replica.open(url, /** @type {any} */ ({ directory, ...options }));
    }),
    ...[[undefined], [1n], [() => {}], [1, { key: "" }], [1, { key: 7 }], [1, { headers: {} }], [1, { headers: [{ name: ":seq", value: "1" }] }]].map((args) => () => any.append(...args)),
    ...["no list", [{}], [null], [{ vlue: 1 }]].map((records) => () => any.appendBatch(records)),
    ...["", 7, "\ud800"].map((value) => () => text.append(value)),
    () => any.delete(),
    async () => any.subscribe(),
    () => any.summarize(() => "", { history: "drop" }),
  ];
  for (const call of calls) await assert.rejects(call, { name: "ProglogError", kind: "InvalidArgument" }, `${call}`);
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
  assert.deepEqual([writer.status.state, await writer.refused()], ["live", []]);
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
  await until(() => replica.status.state === "live" && /403/.test(`${replica.status.error}`));
  await change({ read: ["rights"], append: ["rights"] }, /undefined/);
  await replica.settled();
  assert.deepEqual([replica.shown, await replica.refused()], [["waits"], []]);
  await assert.rejects(replica.summarize(() => "x"), { kind: "Refused" });
});

test("many replicas share one connection and one token, unless a stream needs its own", async (t) => {
  const fetched = t.mock.method(globalThis, "fetch");
  let asked = 0;
  const shared = await tokenFor({ read: ["many/*"], append: ["many/*"], create: ["many/*"] });
  const replicas = await Promise.all(Array.from({ length: 20 }, (_, n) => open(`many/${n}`, "many", { token: () => (asked++, shared) })));
  await Promise.all(replicas.map((replica, n) => (replica.append(n), replica.settled())));
  const follows = () => fetched.mock.calls.filter(({ arguments: [url, init] }) => `${url}`.endsWith("/follow") && !init?.signal?.aborted).length;
  await until(() => follows() === 1);
  assert.deepEqual([asked, replicas.map(({ shown }) => shown[0])], [1, replicas.map((_, n) => n)]);
  const apart = await open("apart", "many");
  await apart.append("own token");
  await apart.settled();
  await until(() => follows() === 2);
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

test("watch reduces each record a few times, however many are pending", async () => {
  const replica = await open("linear", "linear", { online: false });
  let [calls, count] = [0, 0];
  replica.watch((all) => (calls++, all + 1), 0, (all) => (count = all));
  for (let n = 0; n < 200; n++) await replica.append(n);
  replica.connect();
  await replica.settled();
  assert.ok(count === 200 && calls <= 1000, `${count} ${calls}`);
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
  const [live, backup] = [join(scratch.path, "server"), join(scratch.path, "server-backup")];
  const copy = async (/** @type {string} */ from, /** @type {string} */ to) => {
    await server.stop();
    rmSync(to, { recursive: true, force: true });
    cpSync(from, to, { recursive: true });
    await start(new URL(server.url).host);
  };
  await ask("PUT", "stream/back", ["first"]);
  const [replica, other] = [await open("back", "back-a", { resend: true }), await open("back", "back-b")];
  await replica.append("mine");
  await replica.settled();
  replica.disconnect();
  await until(() => other.shown.length === 2);
  assert.ok(await other.summarize(() => "first+mine"));
  await copy(live, backup);
  await ask("DELETE", "stream/back");
  await ask("PUT", "stream/back");
  replica.connect();
  await until(async () => `${await messages("back")}` === "mine" && replica.status.pending === 0);
  await copy(backup, live);
  await until(() => replica.shown[0] === "first+mine");
  await replica.settled();
  assert.deepEqual([replica.shown, (await replica.refused()).map(({ value }) => value)], [["first+mine"], ["mine"]]);
});

test("a record that is damaged on the server is skipped and reported", async () => {
  await ask("PUT", "stream/rotten", ["one", "decayed", "three"]);
  await server.stop();
  damage("server", "decayed", /\.store$/);
  await start(new URL(server.url).host);
  const replica = await open("rotten", "rotten");
  await replica.settled();
  assert.deepEqual([replica.shown, replica.status.error?.kind], [["one", "three"], "Corrupt"]);
});
