// Tests a device that keeps all streams below a prefix, and its cost without a network. In Node.js, with a real server.

import assert from "node:assert/strict";
import { readdirSync, renameSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";

import { ProglogError } from "../src/error.js";
import { DiskFiles } from "../src/node/files.js";
import { openStorage } from "../src/node/hub.js";
import { Device, Replica } from "../src/node/replica.js";
import { Catalogue } from "../src/replica/catalogue.js";
import { Hub } from "../src/replica/hub.js";
import { OwnLog } from "../src/replica/logs.js";
import { MemoryDirectory } from "../src/replica/memory.js";
import { CALL, OpenFiles } from "../src/replica/open_files.js";
import { targetOf } from "../src/replica/options.js";
import { Reach } from "../src/replica/reach.js";
import { LOGOUT } from "../src/replica/removal.js";
import { admin, ask, backUp, damage, filesWith, intercept, messages, open, opened, restore, scratch, server, tokenFor, unpackStored, until } from "./replicas.js";

/** @typedef {import("node:test").TestContext} TestContext */

const urlOf = (/** @type {string} */ stream) => `${server.url}v1/stream/${stream}`;
const directoryOf = (/** @type {string} */ name) => join(scratch.path, name);

/** Opens a device that keeps the prefix of its own name. @param {string} name @param {import("../src/replica.js").DeviceOptions} [options] */
async function keeping(name, options) {
  const device = await Device.open({ directory: directoryOf(name), token: admin, keep: urlOf(`${name}/`), ...options });
  opened.push(device);
  return device;
}

/** Opens a device until it has settled, and returns its last status. @param {string} name @param {import("../src/replica.js").DeviceOptions} [options] */
async function visit(name, options) {
  const device = await keeping(name, options);
  await device.settled();
  const { status } = device;
  await device.close();
  return status;
}

/** Returns what a replica shows without a network. @param {string} stream */
async function offline(stream) {
  const replica = await open(stream, `${stream.split("/")[0]}`, { online: false });
  const { shown, isDownloaded } = replica;
  await replica.close();
  return isDownloaded ? shown : "not here";
}

/** Returns functions that count the requests, and the logs that are opened, from now on. @param {TestContext} t */
function count(t) {
  const [requests, openings] = [t.mock.method(globalThis, "fetch").mock, t.mock.method(DiskFiles, "open").mock];
  return { requests: () => requests.callCount(), openings: () => openings.callCount() };
}

/** @param {string} prefix @param {number} notes */
async function fill(prefix, notes) {
  for (let n = 0; n < notes; n++) await ask("PUT", `stream/${prefix}/${n}`, [`text ${n}`]);
}

/** The logs of a device whose notes have no files of their own. */
const SHARED = ["catalogue.outbox", "shared.confirmed"];
const homeOf = (/** @type {string} */ name) => join(directoryOf(name), `${readdirSync(directoryOf(name))[0]}`);
const logsOf = (/** @type {string} */ name) => readdirSync(homeOf(name)).filter((log) => /\.(confirmed|outbox)$/.test(log)).sort();
const goOffline = (/** @type {TestContext} */ t) => intercept(t, (_, { signal }) => (signal ? Promise.reject(new Error("no network")) : undefined));

/** Returns a device's notes without a network. @param {TestContext} t @param {string} name @param {import("../src/replica.js").DeviceOptions} [options] */
async function readOffline(t, name, options) {
  const goOnline = goOffline(t);
  const device = await keeping(name, options);
  const { notes } = await read(device);
  await device.close().then(goOnline);
  return notes;
}

/** Changes an entry of a closed device's catalogue. @param {string} name @param {string} key @param {import("../src/replica/catalogue.js").Entry} fields */
async function noteEntry(name, key, fields) {
  const { storage, end } = await openStorage(homeOf(name));
  const files = new OpenFiles(storage);
  const catalogue = new Catalogue(files, storage);
  await catalogue.load(CALL);
  catalogue.note(key, fields);
  await catalogue.save(CALL).then(() => files.end()).then(end);
}

/** Begins a logout that fails after some removals. @param {string} name @param {number} removals */
async function interruptLogout(name, removals) {
  const { storage, end } = await openStorage(homeOf(name));
  const hub = new Hub({ ...storage, remove: (log) => (removals-- > 0 ? storage.remove(log) : Promise.reject(new Error("interrupted"))) });
  for (const call of ["remove", "attach"]) await assert.rejects(hub.perform(call, [""], () => {}), /interrupted/);
  await hub.close().then(end);
}

/** Calls `documents`, and returns each note as a text. @param {Device} device @param {string} [since] */
async function read(device, since) {
  const [{ documents, ...rest }, notes] = [await device.documents({ since }), /** @type {Record<string, string>} */ ({})];
  for await (const { url, summary, entries, removal, error } of documents) {
    const values = entries.map(({ value, isPending }) => (isPending ? `${value}?` : value));
    notes[`${url.split("/").at(-1)}`] = removal ?? (error && "error") ?? `${summary ? [Buffer.from(summary.bytes), ...values] : values}`;
  }
  return { notes, ...rest };
}

// These tests come first, because a backup is fast while the server has few streams.
test("a lost record does not pass for the empty record that closes a note", async () => {
  await fill("closing", 3);
  await backUp();
  await ask("POST", "stream/closing/0", "lost");
  await ask("POST", "stream/closing/1", ["lost", "lost"]);
  await visit("closing");
  await restore();
  for (const [n, last] of [undefined, "last", undefined].entries()) await ask("POST", `stream/closing/${n}`, last, { "stream-closed": "true" });
  // This replica does have the empty record, and must not stay behind while it is open.
  await (await open("closing/2", "closing")).settled();
  await visit("closing");
  assert.deepEqual([await offline("closing/0"), await offline("closing/1")], [["text 0"], ["text 1", "last"]]);
});

for (const online of [true, false]) {
  test(`a new note that a restore has lost is emptied, although it was open and ${online ? "connecting" : "disconnected"} during the reset`, async (t) => {
    const name = `unnamed-${online}`;
    await backUp();
    await fill(name, 1);
    await visit(name);
    // The device is closed, so the feed never names this note.
    await ask("PUT", `stream/${name}/new`, ["lost"]);
    const reader = await open(`${name}/new`, name);
    await reader.settled().then(() => reader.close());
    await restore();
    let isBlocked = true;
    intercept(t, (url) => (url.endsWith("/follow") ? until(() => !isBlocked).then(() => undefined) : undefined));
    const replica = await open(`${name}/new`, name, { online, create: false });
    // A note that has never seen its stream has nothing to lose, and must not stay behind.
    await open(`${name}/draft`, name, { online: false });
    const device = await keeping(name);
    await until(() => device.status.removed === 1);
    await replica.close();
    isBlocked = false;
    await device.settled();
    assert.deepEqual([device.status.removed, filesWith(name, '"lost"')], [2, []]);
  });
}

test("a new device gets every note, and a later start costs only what has changed", async (t) => {
  await fill("all", 60);
  for (const [stream, values] of [["all/empty", []], ["all/ä %25%3F%23", ["odd"]], ["allowed", ["outside"]]]) await ask("PUT", `stream/${stream}`, values);
  await ask("PUT", "stream/all/closed", ["last"]);
  await ask("POST", "stream/all/closed", undefined, { "stream-closed": "true" });
  const device = await keeping("all");
  const behind = new Set();
  device.onStatus((status) => behind.add(status.behind));
  await device.settled();
  assert.deepEqual(device.status, { pending: 0, refused: 0, error: undefined, kept: 63, behind: 0, removed: 0, isUpToDate: true });
  assert.ok(behind.has(63));
  await device.close();
  assert.deepEqual(logsOf("all"), SHARED);

  // A replica that was left disconnected is kept too.
  assert.deepEqual(await offline("all/3"), ["text 3"]);
  for (const n of [3, 4]) await ask("POST", `stream/all/${n}`, "more");
  const [{ requests, openings }, sinceMs] = [count(t), performance.now()];
  assert.equal((await visit("all")).kept, 63);
  // The lock, the catalogue, and the shared log.
  assert.equal(openings(), 3);
  // Each second can add a request: a slow one is repeated, or restarted without a finished stream.
  const seconds = (performance.now() - sinceMs) / 1000;
  assert.ok(requests() <= 4 + seconds, `${requests()} requests in ${seconds} s`);
  const shown = await Promise.all(["0", "3", "59", "empty", "ä %25%3F%23", "closed", "unknown"].map((name) => offline(`all/${name}`)));
  assert.deepEqual(shown, [["text 0"], ["text 3", "more"], ["text 59"], [], ["odd"], ["last"], "not here"]);
  assert.deepEqual([filesWith("all", "outside"), (await visit("all")).kept], [[], 63]);
});

for (const name of ["batched", "single"]) {
  test(`small notes from ${name} downloads share a log until they are written to or grow`, async (t) => {
    for (const note of ["plain", "gaps", "summary", "grown"]) await ask("PUT", `stream/${name}/${note}`, ["a", "b", "c", "d"]);
    for (const offset of [0, 2]) await ask("DELETE", `records/${name}/gaps?offset=${offset}`);
    const writer = await open(`${name}/summary`, `${name}-writer`);
    await writer.settled();
    await writer.summarize(() => "a-d", { history: "keep" });
    await writer.close();
    await ask("POST", `stream/${name}/summary`, "e");
    const routes = new Set();
    intercept(t, (url, { body }) => {
      routes.add(new URL(url).pathname.split("/")[2]);
      return name === "single" && `${body}`.includes('"once"') ? new Response("too large", { status: 413 }) : undefined;
    });
    await visit(name);
    if (name === "batched") assert.deepEqual([...routes], ["token", "changes", "follow"]);

    const [plain, grown] = [await open(`${name}/plain`, name), await open(`${name}/grown`, name)];
    await ask("POST", `stream/${name}/plain`, ["e", "secret", "f", "last secret"]);
    await until(() => plain.shown.length === 8);
    for (const offset of [5, 7]) await ask("DELETE", `records/${name}/plain?offset=${offset}`);
    await until(() => plain.shown.length === 6);
    assert.deepEqual([logsOf(name), filesWith(name, "secret")], [SHARED, []]);
    await ask("POST", `stream/${name}/grown`, "x".repeat(70_000));
    await until(() => grown.shown.length === 5);
    assert.equal(logsOf(name).length, 4);
    await Promise.all([plain.close(), grown.close()]);
    for (const [note, text] of Object.entries({ plain: "a,b,c,d,e,f", gaps: "b,d", summary: "a-d,e" })) {
      const replica = await open(`${name}/${note}`, name, { online: false });
      await replica.append("mine");
      await replica.close();
      assert.deepEqual([`${replica.shown}`, `${await offline(`${name}/${note}`)}`], [`${text},mine?`, `${text},mine?`]);
    }
    assert.deepEqual(filesWith(name, `${name}/`).filter((file) => file.includes("shared.confirmed")), []);
  });
}

test("a device reads all its notes offline, or those that have changed", async (t) => {
  await fill("read", 5);
  await visit("read");
  const goOnline = goOffline(t);
  let device = await keeping("read");
  let last = await read(device);
  const expect = async (/** @type {object} */ notes, reset = false) => {
    last = await read(device, last.cursor);
    assert.deepEqual([last.notes, last.reset], [notes, reset]);
  };
  assert.deepEqual([Object.values(last.notes).sort(), last.reset], [[0, 1, 2, 3, 4].map((n) => `text ${n}`), true]);
  for (const [note, type] of Object.entries({ 0: "application/json", new: "text/plain" })) {
    const replica = await open(`read/${note}`, "read", { type });
    await replica.append("mine");
    await replica.close();
  }
  await expect({ 0: "text 0,mine?", new: "mine?" });
  await device.close();
  goOnline();
  await ask("POST", "stream/read/1", "more");
  await ask("DELETE", "records/read/2?offset=0");
  await ask("DELETE", "stream/read/3");
  await (device = await keeping("read")).settled();
  await expect({ 0: "text 0,mine", new: "mine", 1: "text 1,more", 2: "", 3: "deleted" });
  await Promise.all(["read/0", "read/4"].map(offline));
  await expect({});
  await Replica.remove(urlOf("read/3"), { directory: directoryOf("read") });
  await expect({ 0: "text 0,mine", new: "mine", 1: "text 1,more", 2: "", 4: "text 4" }, true);
  assert.deepEqual([filesWith("read", "read/3"), (await read(device, "nonsense")).reset], [[], true]);
});

test("the shared log drops outdated copies, and gets damaged ones again", async () => {
  for (let n = 0; n < 20; n++) await ask("PUT", `stream/worn/${n}`, [`text ${n};`, "x".repeat(40_000)]);
  for (let round = 0; round < 4; round++) {
    for (let n = 0; n < 20; n++) await ask("POST", `stream/worn/${n}`, round);
    await visit("worn");
  }
  assert.ok(filesWith("worn", "text 7;").length <= 2);
  for (const text of ["text 7;", "named"]) {
    damage("worn", text, /shared.*store$/);
    const device = await keeping("worn");
    await read(device);
    await device.settled();
    assert.equal(Object.values((await read(device)).notes).filter((note) => /^text.*0,1,2,3$/.test(note)).length, 20);
    await device.close();
    assert.deepEqual([logsOf("worn"), filesWith("worn", text.toUpperCase())], [SHARED, []]);
  }
});

test("what version 0.4.0 has removed or seen redacted is erased from the shared log, and the rest stays", async (t) => {
  // Six notes were in the shared log. Then 0.4.0 saw 0 redacted, opened 1, heard that 2 grew and 3 was deleted, and removed 4.
  const options = { keep: `${unpackStored(t, "mixed")}mixed/` };
  assert.deepEqual(await readOffline(t, "mixed", options), { 0: "", 1: "text 1", 2: "text 2", 5: "text 5" });
  assert.deepEqual([0, 3, 4].flatMap((n) => filesWith("mixed", `text ${n}`)), []);
});

test("removing a shared note needs no free space, and a failed erasure does not bring it back", async (t) => {
  for (let n = 0; n < 30; n++) await ask("PUT", `stream/tight/${n}`, [`text ${n};`, "x".repeat(40_000)]);
  const { append } = OwnLog.prototype;
  for (const [kind, failures, min, max] of /** @type {const} */ ([["StorageFull", 1, 15, 28], ["StorageFull", Infinity, 0, 0], ["Io", Infinity, 29, 29]])) {
    assert.equal((await visit("tight")).kept, 30);
    let left = failures;
    const { mock } = t.mock.method(OwnLog.prototype, "append", /** @this {OwnLog} @param {Uint8Array} entries */ function (entries) {
      if ((kind !== "Io" || Buffer.from(entries).includes("trailer")) && left-- > 0) throw new ProglogError(kind, "injected");
      return append.call(this, entries);
    });
    const removal = Replica.remove(urlOf("tight/7"), { directory: directoryOf("tight") });
    await (kind === "Io" ? assert.rejects(removal, { kind }) : removal.then(() => assert.deepEqual(filesWith("tight", "text 7;"), [])));
    mock.restore();
    const notes = Object.keys(await readOffline(t, "tight"));
    assert.ok(!notes.includes("7") && notes.length >= min && notes.length <= max, `${kind}, ${failures}: ${notes}`);
    assert.deepEqual(filesWith("tight", "text 7;"), []);
  }
});

test("finishing a logout spares the records that version 0.4.0 has stored since", async () => {
  for (const removals of [0, 1]) {
    const name = `since-${removals}`;
    await fill(name, 2);
    await visit(name);
    const before = await open(`${name}/0`, name, { online: false });
    await before.append("text unsent").then(() => before.close());
    await interruptLogout(name, removals);
    const endedMs = Date.now();
    await until(() => Date.now() > endedMs);
    // That version does not know the logout's mark.
    const [mark, hidden] = [join(homeOf(name), LOGOUT), directoryOf("mark")];
    renameSync(mark, hidden);
    const [reader, writer] = [await open(`${name}/0`, name, { online: false }), await open(`${name}/new`, name, { online: false })];
    await writer.append("later").then(() => Promise.all([reader.close(), writer.close()]));
    renameSync(hidden, mark);
    await (await open(`${name}/new`, name, { create: false })).settled();
    assert.deepEqual([await messages(`${name}/new`), filesWith(name, "text "), filesWith(name, `${name}/0`), logsOf(name).length], [["later"], [], [], 3]);
  }
});

test("once a logout has begun, nothing opens, and the next start finishes it", async () => {
  await fill("out", 2);
  for (let removals = 0; removals < 5; removals++) {
    await visit("out");
    const replica = await open("out/0", "out", { online: false });
    await replica.append("text unsent");
    await replica.close();
    await interruptLogout("out", removals);
    assert.deepEqual([await offline("out/0"), filesWith("out", "text ")], ["not here", []]);
  }
});

test("reading a note leaves its pending records their settings, but leaving it disconnected holds them back", async (t) => {
  const goOnline = goOffline(t);
  for (const note of ["connected", "disconnected", "open"]) {
    const replica = await open(`peek/${note}`, "peek");
    await replica.append("text");
    await replica.close();
    await (await open(`peek/${note}`, "peek", { create: false, online: note !== "disconnected" })).close();
  }
  goOnline();
  const reader = await open("peek/open", "peek", { create: false });
  await until(() => reader.status.pending === 0);
  const device = await keeping("peek");
  await until(() => device.status.pending <= 1);
  assert.deepEqual((await device.replicas()).filter(({ isConnected }) => !isConnected).map(({ url, pending }) => [url, pending]), [[urlOf("peek/disconnected"), 1]]);
  await (await open("peek/disconnected", "peek", { create: false })).settled();
  for (const note of ["connected", "disconnected", "open"]) assert.deepEqual(await messages(`peek/${note}`), ["text"]);
});

/** Gives a device two notes with their own files. @param {string} name */
async function writeTwo(name) {
  for (const n of [0, 1]) {
    const replica = await open(`${name}/${n}`, name);
    await replica.append("text");
    await replica.settled();
    await replica.close();
  }
  await visit(name);
}

test("reading all notes opens nothing during a logout", async (t) => {
  await writeTwo("during");
  const { storage, end } = await openStorage(homeOf("during"));
  const [openings, hub] = [t.mock.method(storage, "open").mock, new Hub(storage)];
  const call = async (/** @type {string} */ name, /** @type {unknown} */ first) => (await hub.perform(name, [undefined, first], () => {}))();
  const { pages } = await call("list documents", [urlOf("during/")]);
  openings.resetCalls();
  await Promise.all([call("read documents", pages[0]), hub.perform("remove", [""], () => {})]);
  await hub.close().then(end);
  assert.deepEqual([openings.calls.map((it) => it.arguments[0]).filter((log) => !log.startsWith("~")), logsOf("during")], [[], []]);
});

test("an unreadable note comes with its error, and again once it is readable", async (t) => {
  await writeTwo("unreadable");
  const [device, openFiles] = [await keeping("unreadable"), DiskFiles.open.bind(DiskFiles)];
  const { name } = await targetOf(urlOf("unreadable/0"));
  const failing = (/** @type {Parameters<typeof openFiles>} */ ...args) => (args[0].includes(name) ? assert.fail("broken") : openFiles(...args));
  const { mock } = t.mock.method(DiskFiles, "open", failing);
  const { notes, cursor } = await read(device);
  mock.restore();
  await device.close();
  assert.deepEqual([notes, (await read(await keeping("unreadable"), cursor)).notes], [{ 0: "error", 1: "text" }, { 0: "text" }]);
});

test("a reader's own `create` does not replace that of pending records", async () => {
  for (const create of [true, false]) {
    const stream = `own/${create}`;
    const writer = await open(stream, "own", { online: false, create: { ttlSeconds: 9000 } });
    await writer.append("text");
    await writer.close();
    await (await open(stream, "own", { online: false })).close();
    const sender = await open(stream, "own", { create });
    await sender.settled();
    await sender.close();
    const { headers } = await fetch(urlOf(stream), { method: "HEAD", headers: { authorization: `Bearer ${admin}` } });
    assert.equal(headers.get("stream-ttl"), "9000");
  }
});

test("after a change of leader, a reader creates nothing until the settings of pending records are loaded", async (t) => {
  const writer = await open("early/0", "early", { online: false, create: { ttlSeconds: 9000 } });
  await writer.append("text").then(() => writer.close());
  const { storage, end } = await openStorage(homeOf("early"));
  let status = { pending: 1, error: undefined };
  const hasTried = until(() => status.error || status.pending === 0);
  const hub = new Hub({ ...storage, open: async (log) => (log === "catalogue.outbox" && (await hasTried), storage.open(log)) });
  t.after(() => hub.close().then(end));
  const wish = { id: "reader", isOnline: true, isShared: false, isReading: true, callbacks: ["token"], create: { "content-type": "application/json" } };
  const post = (/** @type {any} */ { news }) => void (news.call ? hub.perform("reply", [undefined, news.call, { result: admin }], post) : (status = news.status));
  await hub.perform("attach", [await targetOf(urlOf("early/0")), wish, "leader"], post);
  await until(() => status.pending === 0);
  const { headers } = await fetch(urlOf("early/0"), { method: "HEAD", headers: { authorization: `Bearer ${admin}` } });
  assert.equal(headers.get("stream-ttl"), "9000");
});

test("a note that has lost its right under version 0.4.0 does not stay behind", async () => {
  await fill("right", 2);
  await visit("right");
  const token = await tokenFor({ read: ["right/0"] });
  // That version moves the feed's cursor, and leaves the shared log as it is.
  const { cursor } = await ask("GET", "changes?prefix=right/", undefined, { authorization: `Bearer ${token}` });
  await noteEntry("right", (await targetOf(urlOf("right/"), true)).name, { cursor, count: 1 });
  assert.equal((await visit("right", { token })).kept, 1);
});

test("a new leader does not take an open note for removed if its image was evicted", async (t) => {
  await fill("evicted", 1);
  await visit("evicted");
  const target = await targetOf(urlOf("evicted/0"));
  await noteEntry("evicted", target.name, { bookmark: "", isBehind: true });
  const { storage, end } = await openStorage(homeOf("evicted"));
  await storage.remove("shared.confirmed");
  const hub = new Hub(storage);
  t.after(() => hub.close().then(end));
  await (await hub.perform("open device", [undefined, { id: "probe", isProbe: true }, true], () => {}))();
  for (const isDownload of [true, false]) await hub.perform("attach", [target, { id: "frozen", isShared: true, isDownload }, "leader"], () => {});
  assert.deepEqual(await (await hub.perform("refused", [target], () => {}))(), []);
});

test("a newly shared note is kept once it has been read, or after `refresh`", async () => {
  await fill("grant", 3);
  const rights = ["grant/0"];
  const device = await keeping("grant", { token: () => tokenFor({ read: rights }) });
  await device.settled();
  rights.push("grant/1");
  const replica = await open("grant/1", "grant", { token: undefined });
  await replica.settled();
  await replica.close();
  await ask("POST", "stream/grant/1", "more");
  await until(async () => (await read(device)).notes[1] === "text 1,more");
  rights.push("grant/2");
  await device.refresh();
  await device.settled();
  assert.equal((await read(device)).notes[2], "text 2");
});

test("a running device follows changes, erases what is redacted, and reports removals without dropping unsent records", async (t) => {
  await fill("live", 4);
  const device = await keeping("live");
  await device.settled();
  const unblock = intercept(t, (url) => (url.includes("/producers/") ? new Response("{}", { status: 403 }) : undefined));
  const replica = await open("live/1", "live", { create: false });
  await replica.append("unsent");
  await ask("DELETE", "stream/live/0");
  await ask("DELETE", "stream/live/1");
  await ask("DELETE", "records/live/2?offset=0");
  await ask("PUT", "stream/live/new", ["fresh"]);
  await until(() => device.status.removed === 2 && device.status.kept === 3 && device.status.isUpToDate);
  const removed = (await device.replicas()).filter(({ removal }) => removal).map(({ url, removal, pending }) => [url, removal, pending]);
  assert.deepEqual(removed.sort(), [[urlOf("live/0"), "deleted", 0], [urlOf("live/1"), "deleted", 1]]);
  assert.deepEqual(["text 0", "text 1", "text 2", "fresh"].map((text) => filesWith("live", text).length > 0), [false, false, false, true]);

  unblock();
  await ask("PUT", "stream/live/1");
  replica.connect();
  await Replica.remove(urlOf("live/0"), { directory: directoryOf("live") });
  await until(() => device.status.removed === 0 && device.status.pending === 0);
  assert.deepEqual(await messages("live/1"), ["unsent"]);
});

test("after a restore, a device has the server's streams again, and still sends its own records", async (t) => {
  await fill("reset", 3);
  await backUp();
  await ask("POST", "stream/reset/0", "lost");
  await ask("PUT", "stream/reset/lost", ["lost"]);
  await visit("reset");
  const goOnline = goOffline(t);
  const replica = await open("reset/1", "reset");
  await replica.append("unsent");
  await replica.close();
  goOnline();
  await restore();
  const { kept, removed } = await visit("reset");
  assert.deepEqual([kept, removed, filesWith("reset", '"lost"'), await messages("reset/1")], [3, 1, [], ["text 1", "unsent"]]);
});

test("records that a restore brings back after retention reach kept notes and open replicas", async (t) => {
  for (const note of ["shared", "written"]) await ask("PUT", `stream/back/${note}`, ["a", "b"]);
  const writer = await open("back/written", "back", { resend: true });
  await writer.append("c").then(() => writer.settled()).then(() => writer.close());
  await backUp();
  await ask("DELETE", "records/back/shared?before=2");
  await ask("DELETE", "records/back/written?before=3");
  await visit("back");
  await (await open("back/written", "back")).settled().then(() => opened.pop()?.close());
  const reader = await open("back/shared", "back-reader");
  await reader.settled();
  assert.deepEqual([await readOffline(t, "back"), reader.shown], [{ shared: "", written: "" }, []]);
  await restore();
  const { refused } = await visit("back");
  reader.connect();
  assert.deepEqual([await readOffline(t, "back"), refused], [{ shared: "a,b", written: "a,b,c" }, 0]);
  await until(() => `${reader.shown}` === "a,b");
});

test("a note that a restore has shortened stays behind if the feed names it again", async (t) => {
  await fill("short", 1);
  await backUp();
  await ask("POST", "stream/short/0", ["lost", "lost"]);
  await visit("short");
  await restore();
  let isBlocked = true;
  intercept(t, (url) => (url.endsWith("/follow") ? until(() => !isBlocked).then(() => undefined) : undefined));
  const device = await keeping("short");
  await until(() => device.status.behind === 1);
  await ask("POST", "stream/short/0", "new");
  await ask("PUT", "stream/short/1");
  await until(() => device.status.kept === 2);
  const { behind } = device.status;
  isBlocked = false;
  await device.settled();
  assert.deepEqual([behind, await offline("short/0")], [2, ["text 0", "new"]]);
});

test("a kept replica that is removed from the device is downloaded again", async () => {
  await fill("again", 2);
  await visit("again");
  await Replica.remove(urlOf("again/1"), { directory: directoryOf("again") });
  assert.equal((await visit("again")).kept, 2);
  assert.deepEqual(await offline("again/1"), ["text 1"]);
});

test("a token gets the prefix, and limits what is kept", async () => {
  await fill("rights", 2);
  const [token, asked] = [await tokenFor({ read: ["rights/1"] }), new Set()];
  assert.equal((await visit("rights", { token: (url) => (asked.add(url), token) })).kept, 1);
  assert.ok(asked.has(urlOf("rights/")));
  const device = await keeping("rights", { token: await tokenFor({ read: ["other"] }) });
  await until(() => device.status.error);
  assert.deepEqual([device.status.error?.kind, device.status.kept, device.status.removed], ["Refused", 1, 0]);
  for (const keep of [server.url, urlOf("rights/*"), 7]) await assert.rejects(keeping("rights", { keep: /** @type {any} */ (keep) }), { kind: "InvalidArgument" });
});

test("downloads stop with a report before the storage is full, while records are still sent", async (t) => {
  await fill("full", 30);
  let free = 50 << 20;
  const { perform } = Hub.prototype;
  t.mock.method(Hub.prototype, "perform", /** @this {Hub} @param {Parameters<Hub["perform"]>} args */ async function (...args) {
    return args[0] === "space" ? { all: 1 << 30, free } : perform.apply(this, args);
  });
  const device = await keeping("full");
  await until(() => device.status.error);
  assert.deepEqual([device.status.error?.kind, device.status.behind], ["StorageFull", 30]);
  const replica = await open("full/7", "full");
  await replica.append("mine");
  await replica.settled();
  free = 1 << 30;
  await until(() => device.status.isUpToDate && !device.status.error);
});

test("a replica is not downloaded until it has reached the stream's end once", async (t) => {
  await ask("PUT", "stream/half/a", ["text"]);
  const undo = intercept(t, (url) => (url.endsWith("/follow") ? Promise.reject(new Error("no network")) : undefined));
  const replica = await open("half/a", "half");
  await replica.append("mine");
  assert.equal(replica.isDownloaded, false);
  const seen = new Set();
  replica.onStatus(() => seen.add(replica.isDownloaded && replica.shown[0]));
  undo();
  await replica.settled();
  await replica.close();
  seen.delete(false);
  assert.deepEqual([[...seen], await offline("half/a")], [["text"], ["text", "mine"]]);
});

for (const failing of ["network", "token"]) {
  test(`while the ${failing} fails, a device retries once for each server, and opens no files for that`, async (t) => {
    const name = `cheap-${failing}`;
    let isDown = true;
    let retries = 0;
    const fail = () => (retries++, Promise.reject(new Error("no network")));
    intercept(t, (_, { signal }) => (isDown && signal ? fail() : undefined));
    for (let n = 0; n < 20; n++) {
      const replica = await open(`${name}/${n}`, name);
      await replica.append("saved");
      await replica.close();
    }
    const openings = t.mock.method(DiskFiles, "open").mock;
    const device = await keeping(name, { keep: [], token: () => (isDown && failing === "token" ? fail() : admin) });
    await until(() => device.status.error);
    retries = 0;
    await until(() => retries >= 5);
    assert.deepEqual([device.status.pending, (await device.replicas()).every(({ error }) => error)], [20, true]);
    // The lock, the catalogue, and two logs for each of the first drains. Slow drains are eight, and evict the catalogue once.
    assert.ok(openings.callCount() <= 3 + 2 * 8, `${openings.callCount()} openings`);
    isDown = false;
    await device.settled();
    assert.deepEqual(await messages(`${name}/19`), ["saved"]);
  });
}

test("deleted notes that get no token are erased, and hold back neither other notes nor `settled`", async () => {
  await fill("tokenless", 3);
  const token = async (/** @type {string} */ url) => (url.endsWith("/0") ? Promise.reject(new Error("status 404")) : url.endsWith("/1") ? undefined : admin);
  await visit("tokenless", { token });
  for (const note of [0, 1]) {
    await ask("DELETE", `stream/tokenless/${note}`);
    await ask("POST", "stream/tokenless/2", "more");
    assert.equal((await visit("tokenless", { token })).removed, note + 1);
    assert.deepEqual(filesWith("tokenless", `text ${note}`), []);
  }
  assert.deepEqual(await offline("tokenless/2"), ["text 2", "more", "more"]);
});

test("pending records that get no token are reported, hold back no download, and are sent once there is one", async (t) => {
  const goOnline = goOffline(t);
  const replica = await open("outside", "unsigned");
  await replica.append("saved");
  await replica.close();
  goOnline();
  let isRefused = true;
  const device = await keeping("unsigned", { token: (url) => (isRefused && url.endsWith("outside") ? Promise.reject(new Error("status 403")) : admin) });
  await until(() => /status 403/.test(`${device.status.error}`));
  await fill("unsigned", 1);
  await until(() => device.status.kept === 1 && device.status.behind === 0);
  isRefused = false;
  await device.settled();
  assert.deepEqual(await messages("outside"), ["saved"]);
});

test("a server counts as reachable if only the last of many streams gets a token", async (t) => {
  const urls = Array.from({ length: 30 }, (_, n) => urlOf(`probed/${n}`));
  const token = t.mock.fn(async (/** @type {string} */ url) => (url === urls.at(-1) ? admin : Promise.reject(new Error("status 404"))));
  const reach = new Reach(() => urls, token, () => {});
  t.after(() => reach.end());
  reach.doubt(urlOf("probed/first"), new ProglogError("Unavailable", "no token"));
  await until(() => !reach.error);
  assert.deepEqual(token.mock.calls.map((call) => call.arguments[0]), urls);
});

test("probes slow down if very many streams get no token", async (t) => {
  intercept(t, () => new Response(null, { status: 401 }));
  const urls = Array.from({ length: 33 }, (_, n) => urlOf(`spaced/${n}`));
  const token = t.mock.fn(async () => Promise.reject(new Error("status 500")));
  const reach = new Reach(() => urls, token, () => {});
  t.after(() => reach.end());
  const startMs = performance.now();
  reach.doubt(urlOf("spaced/first"), new ProglogError("Unavailable", "no token"));
  await until(() => token.mock.callCount() >= urls.length);
  assert.ok(performance.now() - startMs > 400);
});

test("closing a device starts no probe for a replica that was still sending", async (t) => {
  goOffline(t);
  for (const stream of ["closing/failing", "closing/slow"]) {
    const replica = await open(stream, "closing");
    await replica.append("saved");
    await replica.close();
  }
  const token = (/** @type {string} */ url) => (url.endsWith("failing") ? Promise.reject(new Error("status 403")) : new Promise(() => {}));
  const device = await keeping("closing", { keep: [], token });
  await until(() => device.status.error);
  const probe = t.mock.method(Reach.prototype, "probeNow", () => {});
  await device.close();
  assert.equal(probe.mock.callCount(), 0);
});

test("a log that is removed from memory no longer counts against the quota", async () => {
  const home = /** @type {any} */ (new MemoryDirectory());
  for (const name of ["removed", "kept"]) {
    const log = await home.getDirectoryHandle(name, { create: true });
    (await log.getFileHandle("0", { create: true })).truncate(1000);
  }
  await home.removeEntry("removed");
  assert.equal(MemoryDirectory.estimate().usage, 1000);
});
