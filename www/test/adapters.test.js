// Tests the adapters for Yjs and TanStack DB with the real libraries and a real server. Each device is a directory.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { cpSync, mkdirSync, readFileSync, readdirSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { after, afterEach, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { isDeepStrictEqual } from "node:util";

import { createCollection, createLiveQueryCollection, createTransaction, eq } from "@tanstack/db";
import { Device, Replica } from "proglog/replica";
import * as Y from "yjs";

import { createStore } from "../src/adapters/react.js";
import { proglogCollectionOptions } from "../src/adapters/tanstack-db.js";
import { erasureOfLost, merge, summarize } from "../src/adapters/updates.js";
import { ProglogProvider } from "../src/adapters/yjs.js";
import { seeded } from "./order.js";
import { PROGRAM, Scratch, Server } from "./program.js";
import { FIRST_SEED } from "./seeds.js";

const WWW = fileURLToPath(new URL("..", import.meta.url));
const scratch = new Scratch();
const [logs, tokens] = [join(scratch.path, "logs"), join(scratch.path, "tokens")];
const newToken = (/** @type {string} */ name, /** @type {string[]} */ ...rights) =>
  execFileSync(PROGRAM, ["token", tokens, name, ...rights.flatMap((right) => [`--${right}`, "*"])], { encoding: "utf8" }).trim();
const admin = newToken("admin", "admin");
const writer = newToken("writer", "create", "append", "read");
const viewer = newToken("viewer", "read");
const ARGS = ["--engine", "native", "--tokens", tokens, "--disk-reserve", "1M", "--record-bytes-max", "200K"];
/** @type {Server} */
let server;
/** Cleanup functions that run after each test. @type {(() => Promise<unknown>)[]} */
const closers = [];

before(async () => {
  server = await Server.start(logs, ARGS);
});

afterEach(async () => {
  for (const close of closers.splice(0).reverse()) await close();
});

after(async () => {
  await server?.kill();
  await scratch.remove();
});

test("Yjs: offline edits survive a reload, merge on both devices, and a burst is one record", async () => {
  const [ann, bob] = [await openDoc("merge", "ann"), await openDoc("merge", "bob")];
  ann.text.insert(0, "shared");
  await becomes(() => `${bob.text}`, "shared");
  assert.ok(ann.doc.isLoaded);

  /** @type {string[]} */
  const statuses = [];
  bob.provider.on("status", ({ status }) => statuses.push(status));
  await bob.provider.settled();
  for (const { provider } of [ann, bob]) provider.disconnect();
  for (const letter of " by Ann".repeat(100)) ann.text.insert(ann.text.length, letter);
  bob.text.insert(0, "Bob ");
  await ann.provider.destroy();
  const again = await openDoc("merge", "ann", { online: false });
  assert.equal(`${again.text}`, `shared${" by Ann".repeat(100)}`);
  await becomes(() => [statuses.at(-1), bob.provider.synced], ["disconnected", false]);

  for (const { provider } of [again, bob]) provider.connect();
  for (const { text } of [again, bob]) await becomes(() => `${text}`, `Bob shared${" by Ann".repeat(100)}`);
  await becomes(() => [statuses.at(-1), bob.provider.synced, bob.doc.isSynced], ["connected", true, true]);
  assert.equal((await removals("merge")).nextOffset, 3);
});

test("Yjs: earlier content is stored, and a record that is no update is skipped", async () => {
  const doc = new Y.Doc();
  doc.getText().insert(0, "earlier");
  const ann = await openDoc("earlier", "ann", {}, doc);
  await ann.provider.settled();
  await request("POST", "stream/earlier", { body: "no update", headers: { "content-type": "application/octet-stream" } });
  await becomes(() => ann.errors.length, 1);
  ann.text.insert(7, " and later");
  const bob = await openDoc("earlier", "bob");
  await becomes(() => `${bob.text}`, "earlier and later");
  assert.match(`${bob.errors[0]}`, /no Yjs update/);
});

test("Yjs: no summary covers a record or a summary that was skipped", async () => {
  const other = new Y.Doc();
  other.getText().insert(0, "other encoding");
  const { provider, replica, errors } = await openDoc("unread", "ann");
  for (const [offset, record] of [{ value: Buffer.from('"title"') }, { value: Y.encodeStateAsUpdateV2(other) }, { key: "deleted" }].entries()) {
    errors.length = 0;
    await replica.appendBatch([record]);
    await assert.rejects(provider.summarize(), { kind: "Corrupt", message: new RegExp(`record ${offset} `) });
    assert.match(`${errors[0]}`, /no Yjs update/);
    await request("DELETE", `records/unread?offset=${offset}`);
    await becomes(() => provider.summarize().catch(() => false), true);
  }
  await replica.append(Y.encodeStateAsUpdate(other));
  await replica.settled();
  await becomes(() => replica.summarize(() => "a list"), true);
  await becomes(() => provider.summarize().catch((error) => /summary is no Yjs/.test(error.message)), true);
});

test("Yjs: every call of saved fails while an edit cannot be stored", async (t) => {
  const { provider, replica, text } = await openDoc("unsaved", "ann", { online: false });
  const { mock } = t.mock.method(replica, "appendBatch", async () => Promise.reject(new Error("the disk is full")));
  text.insert(0, "edit");
  await Promise.all([provider.saved(), provider.saved()].map((saved) => assert.rejects(saved, /full/)));
  mock.restore();
  await provider.saved();
  assert.equal(replica.status.pending, 1);
  await provider.clearData();
});

test("Yjs: presence has its own stream despite a query, and clearData uses the provider's module", async (t) => {
  const home = { directory: join(scratch.path, "query"), wasmUrl: join(WWW, "dist/proglog_wasi.wasm") };
  const url = `${server.url}v1/stream/query`;
  const { mock } = t.mock.method(Replica, "remove");
  for (const suffix of ["?v=1", "#top"]) {
    await new ProglogProvider(url + suffix, new Y.Doc(), { ...home, online: false }).clearData();
    assert.deepEqual(mock.calls.at(-1)?.arguments, [`${url}/presence`, home]);
  }
});

test("Yjs: a refused record that is no update stays set aside", async () => {
  const list = await Replica.open(`${server.url}v1/stream/list`, { token: admin, directory: join(scratch.path, "ann"), create: true });
  await list.append("x".repeat(300_000));
  await list.settled();
  await list.close();
  const { replica, errors } = await openDoc("list", "ann");
  assert.deepEqual([(await replica.refused()).length, errors.length], [1, 1]);
});

test("Yjs: a provider that is destroyed before it has loaded appends nothing twice, and a deleted document stays deleted", async () => {
  const ann = await openDoc("strict", "ann");
  ann.text.insert(0, "once");
  await ann.provider.destroy();
  await new ProglogProvider(`${server.url}v1/stream/strict`, ann.doc, { token: admin, directory: join(scratch.path, "ann") }).destroy();
  assert.equal((await removals("strict")).nextOffset, 1);
  await request("DELETE", "stream/strict");
  for (const device of ["bob", "ann"]) {
    const { replica } = await openDoc("strict", device);
    await becomes(() => /it was deleted/.test(`${replica.status.error}`), true);
  }
});

test("Yjs: what another provider loads first is appended only once", async () => {
  const other = new Y.Doc();
  other.getText("other").insert(0, "loaded");
  for (const _ of [1, 2]) {
    const doc = new Y.Doc();
    const opening = openDoc("beside", "ann", {}, doc);
    Y.applyUpdate(doc, Y.encodeStateAsUpdate(other), "another provider");
    const { provider } = await opening;
    await provider.settled();
    await provider.destroy();
    assert.equal((await (await request("GET", "removals/beside")).json()).nextOffset, 1);
  }
});

test("Yjs: stored updates are not encoded again, and an observer's answer to one is stored", async () => {
  const ann = await openDoc("encoded", "ann");
  ann.text.insert(0, "question");
  await ann.provider.settled();
  const doc = new Y.Doc();
  doc.getText().observe((_, { local }) => local || doc.getText().insert(8, " and answer"));
  /** @type {unknown[]} */
  const origins = [];
  const emit = doc.emit.bind(doc);
  doc.emit = (name, args) => (name === "update" && origins.push(args[1]), emit(name, args));
  await openDoc("encoded", "bob", {}, doc);
  await becomes(() => `${ann.text}`, "question and answer");
  assert.deepEqual(origins, [null]);
});

test("Yjs: merged updates keep their content and stay small", () => {
  const [doc, copy] = [new Y.Doc(), new Y.Doc()];
  /** @type {Uint8Array[]} */
  const updates = [];
  doc.on("update", (update) => updates.push(update));
  for (let n = 0; n < 1000; n++) doc.getText().insert(n % 7 && n, `${n} `.repeat(200));
  const merged = merge(updates);
  assert.ok(merged.length < 10 && merged.every(({ length }) => length <= 256 << 10));
  for (const update of merged) Y.applyUpdate(copy, update);
  assert.equal(`${copy.getText()}`, `${doc.getText()}`);
});

test("Yjs: summaries come by themselves, and a token without that right still works", async () => {
  const churn = async (/** @type {Awaited<ReturnType<typeof openDoc>>} */ { text, provider }) => {
    for (let n = 0; n < 5; n++) {
      text.insert(0, "x".repeat(20_000));
      await provider.saved();
      text.delete(1, 19_999);
      await provider.settled();
    }
  };
  const ann = await openDoc("summary", "ann", { token: writer });
  await churn(ann);
  assert.deepEqual([(await removals("summary")).summary, ann.errors], [null, []]);
  const bob = await openDoc("summary", "bob");
  await churn(bob);
  await becomes(async () => (await removals("summary")).summary?.bytes < 25_000, true);
  const eve = await openDoc("summary", "eve", { token: writer });
  for (const { text } of [ann, bob, eve]) await becomes(() => `${text}`, "x".repeat(10));

  await becomes(() => bob.provider.summarize(), true);
  const { summary, nextOffset } = await removals("summary");
  assert.ok(summary.bytes < 1000);
  // No device has mistaken the summarized records for lost ones and sent them again.
  assert.deepEqual([summary.offset, nextOffset], [20, 20]);
});

for (const [where, offset, left] of /** @type {const} */ ([["in the middle", 1, "one three"], ["at the end", 2, "one SECRET "]])) {
  test(`Yjs: a redaction ${where} leaves every document and the server, and keeps what was typed after it`, async () => {
    const name = `redacted${offset}`;
    const [ann, bob] = [await openDoc(name, "ann"), await openDoc(name, "bob")];
    // Add an undo manager, whose stack retains deleted content. The redaction must erase that copy too.
    new Y.UndoManager(bob.text, { trackedOrigins: new Set([bob.provider]) });
    const words = ["one ", "SECRET ", "three"].map((word, n) => (n === offset ? `${name}-private ` : word));
    for (const word of words) {
      ann.text.insert(ann.text.length, word);
      await ann.provider.settled();
    }
    await becomes(() => `${bob.text}`, words.join(""));
    await ann.provider.destroy();
    await request("DELETE", `records/${name}?offset=${offset}`);
    await becomes(() => `${bob.text}`, left);
    bob.text.insert(bob.text.length, "!");

    for (const device of ["eve", "ann"]) {
      const { text, provider } = await openDoc(name, device);
      await becomes(() => `${text}`, `${left}!`);
      await provider.settled();
    }
    const records = await (await request("GET", `records/${name}?from=0`)).text();
    assert.ok(records.includes("one ") && !records.includes("-private"));
    await becomes(() => filesWith(`${name}-private`, ["ann", "bob", "eve"]), []);
  });
}

test("Yjs: a redacted update is not sent again after its gap has gone with the history", async (t) => {
  const real = fetch;
  t.mock.method(globalThis, "fetch", async (/** @type {URL} */ url, /** @type {RequestInit} */ init) => {
    const answer = await real(url, init);
    if (!`${url}`.includes("/removals/forgotten")) return answer;
    const json = await answer.json();
    return Response.json({ ...(json.lowestOffset > 1 && { redacted: [[1, 1]] }), ...json });
  });
  let ann = await openDoc("forgotten", "ann");
  for (const word of ["hello ", "forgotten-private"]) ann.text.insert(ann.text.length, word), await ann.provider.settled();
  await ann.provider.destroy();
  await request("DELETE", "records/forgotten?offset=1");
  const bob = await openDoc("forgotten", "bob");
  for (const n of [1, 2]) bob.doc.getMap("other").set("n", n), await becomes(() => bob.provider.summarize(), true);
  assert.ok((await removals("forgotten")).lowestOffset > 1);
  ann = await openDoc("forgotten", "ann");
  await ann.provider.settled();
  ann.text.insert(0, "!");
  for (const { text } of [ann, bob]) await becomes(() => `${text}`, "!hello ");
  assert.deepEqual(filesWith("forgotten-private", ["ann", "bob"]), []);
});

for (const hasHistory of [true, false]) {
  test(`Yjs: a redaction below a summary is not undone, ${hasHistory ? "and keeps the other text" : "and keeps only the later text if the history is gone"}`, async () => {
    const name = `below-${hasHistory}`;
    let ann = await openDoc(name, "ann");
    for (const word of ["one ", `${name}-private `, "three"]) ann.text.insert(ann.text.length, word), await ann.provider.settled();
    assert.ok(await ann.replica.summarize((it) => summarize(it.summary, it.confirmed, true), { history: hasHistory ? "keep" : undefined }));
    ann.text.insert(ann.text.length, " four");
    await ann.provider.settled();
    const bob = await openDoc(name, "bob");
    await bob.provider.settled();
    await ann.provider.destroy();
    await request("DELETE", `records/${name}?offset=1&keep_state=false`);
    const left = hasHistory ? "one three four" : " four";
    await becomes(() => `${bob.text}`, left);
    ann = await openDoc(name, "ann");
    await ann.provider.settled();
    ann.text.insert(ann.text.length, "!");
    for (const { text } of [ann, bob, await openDoc(name, "eve")]) await becomes(() => `${text}`, `${left}!`);
    await becomes(() => filesWith(`${name}-private`, ["ann", "bob", "eve", "logs/streams"]), []);
  });
}

test("Yjs: erasing a lost summary keeps the confirmed and unsent edits in its nested types", () => {
  const doc = new Y.Doc();
  const texts = ["one", "two", "three"].map((it) => new Y.XmlText(it));
  doc.getXmlFragment().push(texts.map((text) => {
    const paragraph = new Y.XmlElement("p");
    paragraph.insert(0, [text]);
    return paragraph;
  }));
  const [earlier, before] = [{ bytes: Y.encodeStateAsUpdateV2(doc) }, Y.encodeStateVector(doc)];
  texts[0]?.insert(3, "confirmed");
  const entries = [{ value: Y.encodeStateAsUpdate(doc, before) }];
  texts[2]?.insert(5, "unsent");
  Y.applyUpdate(doc, erasureOfLost(doc, earlier, undefined, entries));
  assert.equal(`${doc.getXmlFragment()}`, "<p>confirmed</p><p>unsent</p>");
});

test("Yjs: what a cut or a restore takes comes back from a device that is not its author", async () => {
  const [ann, bob] = [await openDoc("lost", "ann"), await openDoc("lost", "bob")];
  ann.text.insert(0, "kept, gone");
  await ann.provider.settled();
  const backup = join(scratch.path, "backup");
  await restart(() => cpSync(logs, backup, { recursive: true }));
  ann.text.insert(10, ", lost");
  await ann.provider.settled();
  ann.text.delete(4, 6);
  await becomes(() => `${bob.text}`, "kept, lost");
  await ann.provider.destroy();

  // This cut removes only a Yjs deletion, which state vectors do not reflect.
  await request("DELETE", "records/lost?after=1");
  await becomes(async () => (await removals("lost")).nextOffset, 3);
  const eve = await openDoc("lost", "eve");
  await becomes(() => `${eve.text}`, "kept, lost");
  for (const { provider } of [bob, eve]) await provider.destroy();

  await restart(() => (rmSync(logs, { recursive: true }), cpSync(backup, logs, { recursive: true })));
  const joe = await openDoc("lost", "joe");
  await becomes(() => `${joe.text}`, "kept, gone");
  joe.text.insert(0, "Joe ");
  const back = await openDoc("lost", "bob");
  for (const { text } of [joe, back]) await becomes(() => `${text}`, "Joe kept, lost");
});

test("Yjs: devices converge after random edits, partitions, reloads, summaries, cuts and redactions", async () => {
  for (let seed = FIRST_SEED; seed < FIRST_SEED + Number(process.env["PROGLOG_SEEDS"] ?? 1); seed++) {
    const below = seeded(seed);
    const name = `random${seed}`;
    const devices = await Promise.all(["ann", "bob", "eve"].map((device) => openDoc(name, device)));
    for (const { provider } of devices) await provider.settled();
    for (let step = 0; step < 60; step++) {
      const [n, action] = [below(3), below(20)];
      const { text, provider, replica } = devices[n] ?? assert.fail();
      const { lowestOffset, nextOffset } = await removals(name);
      const offset = lowestOffset + below(nextOffset - lowestOffset);
      // Ignore errors of summaries and removals, because they can conflict with each other.
      if (action < 8) text.insert(below(text.length + 1), `<${step}>`);
      else if (action < 11) text.length > 2 && text.delete(below(text.length - 2), 2);
      else if (action < 12) provider.disconnect();
      else if (action < 15) provider.connect(), await provider.settled();
      else if (action < 16) await provider.destroy(), (devices[n] = await openDoc(name, ["ann", "bob", "eve"][n] ?? ""));
      else if (action < 17) replica.status.state === "live" && (await provider.summarize().catch(() => {}));
      else if (offset < nextOffset) await request("DELETE", `records/${name}?${action < 19 ? "offset" : "after"}=${offset}`).catch(() => {});
    }
    for (const { provider } of devices) provider.connect();
    for (const [n, { text }] of devices.entries()) text.insert(0, `[${n}]`);
    const all = [...devices, await openDoc(name, "joe")];
    const texts = () => [...new Set(all.map(({ text }) => `${text}`))];
    await becomes(() => texts().length === 1 && texts()[0]?.match(/\[\d\]/g)?.length === 3 ? "equal" : { seed, texts: texts() }, "equal");
    for (const { provider } of all) await provider.destroy();
  }
});

test("Yjs: after a refused update, deleting its content lets the later ones through", async () => {
  const [ann, bob] = [await openDoc("refused", "ann"), await openDoc("refused", "bob")];
  ann.text.insert(0, "x".repeat(300_000));
  await becomes(async () => (await ann.replica.refused()).length, 1);
  await assert.rejects(ann.provider.settled(), { kind: "Refused", message: /413/ });
  ann.text.insert(300_000, "after");
  ann.text.delete(0, 300_000);
  await ann.provider.destroy();
  const again = await openDoc("refused", "ann");
  for (const { text } of [again, bob]) await becomes(() => `${text}`, "after");
  assert.deepEqual(await again.replica.refused(), []);
});

test("Yjs: no edit is lost to an observer that reuses an origin or destroys the document, or to a listener that throws", async () => {
  const [ann, bob] = [await openDoc("observers", "ann"), await openDoc("observers", "bob")];
  bob.text.observe((_, { local, origin }) => local || bob.doc.transact(() => bob.text.insert(1, "b"), origin));
  ann.text.insert(0, "a");
  await becomes(() => `${ann.text}`, "ab");
  bob.text.observe(() => bob.doc.destroy());
  bob.text.insert(2, "c");
  await becomes(() => `${ann.text}`, "abc");
  const doc = new Y.Doc();
  doc.on("load", () => assert.fail("of the app"));
  const eve = await openDoc("observers", "eve", {}, doc);
  await eve.provider.settled();
  eve.text.insert(3, "d");
  await becomes(() => `${ann.text}`, "abcd");
});

test("Yjs: an edit in a listener of beforeTransaction is stored at once, and two such listeners do not loop", async () => {
  const [ann, bob] = [await openDoc("before", "ann"), await openDoc("before", "bob")];
  let edits = 0;
  bob.doc.on("beforeTransaction", () => bob.doc.getMap("seen").set("count", ++edits));
  ann.text.insert(0, "a");
  await becomes(() => `${bob.text}`, "a");
  await becomes(() => ann.doc.getMap("seen").get("count"), 1);
  await bob.replica.settled();
  assert.equal(edits, 1);

  ann.doc.on("beforeTransaction", () => ann.doc.getMap("seen").set("reply", ++edits));
  ann.text.insert(1, "b");
  await becomes(() => edits >= 4, true);
  for (const { replica } of [ann, bob]) await replica.settled();
  assert.deepEqual([edits, (await removals("before")).nextOffset], [4, 4]);
  await ann.provider.saved();
  await becomes(() => bob.doc.getMap("seen").get("reply"), 4);
});

test("Yjs: presence reaches a newcomer, is not queued offline, and ends with its provider", async () => {
  const names = (/** @type {{ provider: ProglogProvider }} */ { provider }) =>
    [...provider.awareness.getStates().values()].map((state) => state["name"]).sort();
  const enter = async (/** @type {string} */ name) => {
    const device = await openDoc("present", name, { presence: `${server.url}v1/stream/present/presence`, token: () => writer });
    device.provider.awareness.setLocalStateField("name", name);
    return device;
  };
  const [ann, bob] = [await enter("ann"), await enter("bob")];
  for (const device of [ann, bob]) await becomes(() => names(device), ["ann", "bob"]);

  bob.provider.disconnect();
  assert.deepEqual(names(bob), ["bob"]);
  await becomes(() => names(ann), ["ann"]);
  for (const name of ["offline", "bob again"]) bob.provider.awareness.setLocalStateField("name", name);
  bob.provider.connect();
  for (const device of [ann, bob]) await becomes(() => names(device), ["ann", "bob again"]);

  await bob.provider.destroy();
  const eve = await enter("eve");
  for (const device of [ann, eve]) await becomes(() => names(device), ["ann", "eve"]);
  const stored = await request("GET", "stream/present/presence?offset=-1");
  assert.ok(!(await stored.text()).includes("offline"));
  assert.equal((await request("HEAD", "stream/present/presence")).headers.get("stream-retain-seconds"), "60");
  assert.equal((await removals("present")).nextOffset, 0);
});

test("Yjs: presence uses the device's token, reports each failure once, and recovers from it", async (t) => {
  const presence = `${server.url}v1/stream/lent/presence`;
  const device = await Device.open({ directory: join(scratch.path, "lender"), token: () => writer });
  closers.push(() => device.close());
  const [ann, bob] = [await openDoc("lent", "lender", { presence, token: undefined }), await openDoc("lent", "bob", { presence })];
  const setName = (/** @type {unknown} */ name) => ann.provider.awareness.setLocalState({ name });
  const seenName = () => bob.provider.awareness.getStates().get(ann.doc.clientID)?.["name"];
  setName("ann");
  await becomes(seenName, "ann");

  /** @type {string[]} */
  const errors = [];
  ann.provider.on("connection-error", ({ message }) => errors.push(message));
  const real = fetch;
  for (const status of [401, 403, 500]) {
    /** @type {typeof fetch} */
    const failing = async (url, init) => (`${url}`.startsWith(`${presence}?`) ? new Response("no", { status }) : real(url, init));
    const { mock } = t.mock.method(globalThis, "fetch", failing);
    setName(status);
    await becomes(() => errors.length > 0, true);
    mock.restore();
    await becomes(seenName, status);
    assert.deepEqual(errors.splice(0), [`cannot share the awareness through ${presence}: the server answers with ${status}: no`]);
  }
  setName(1n);
  await becomes(() => /BigInt/.test(`${errors}`), true);
  setName("valid");
  await becomes(seenName, "valid");
});

test("Yjs: a viewer that may not share its presence has no connection error", async (t) => {
  const presence = `${server.url}v1/stream/viewed/presence`;
  const ann = await openDoc("viewed", "ann", { presence });
  await ann.provider.settled();
  const { mock } = t.mock.method(globalThis, "fetch");
  const bob = await openDoc("viewed", "bob", { presence, token: viewer });
  /** @type {Error[]} */
  const errors = [];
  bob.provider.on("connection-error", (error) => errors.push(error));
  const isRefusedPost = (/** @type {(typeof mock.calls)[0]} */ { arguments: [url, init] }) =>
    `${url}`.startsWith(`${presence}?`) && new Headers(init?.headers).get("authorization") === `Bearer ${viewer}`;
  await becomes(() => mock.calls.filter(isRefusedPost).length >= 2, true);
  assert.deepEqual(errors, []);
});

test("TanStack DB: the rows and errors are those of a replaced stream, although its records have the same ids", async (t) => {
  const logged = t.mock.method(console, "error", () => {});
  const headers = { "content-type": "application/json" };
  const fill = async (/** @type {string} */ text) => {
    await request("PUT", "stream/replaced", { headers });
    for (const key of ["1", text]) await request("POST", "records/replaced", { headers, body: JSON.stringify({ key: btoa(key), value: btoa(JSON.stringify(todo(1, text))) }) });
  };
  await fill("old");
  const ann = await openTodos("replaced", "ann");
  await ann.replica.settled();
  ann.replica.disconnect();
  await becomes(() => [ann.open(), ann.replica.status.state], [["old"], "offline"]);
  await request("DELETE", "stream/replaced");
  await fill("new");
  ann.replica.connect();
  await becomes(() => [ann.open(), logged.mock.callCount()], [["new"], 2]);
});

test("Yjs: the awareness is shared again after a disconnection that changes no status", async () => {
  const options = { presence: `${server.url}v1/stream/reconnected/presence` };
  const [ann, bob] = [await openDoc("reconnected", "ann", options), await openDoc("reconnected", "bob", options)];
  await ann.provider.settled();
  ann.provider.disconnect();
  ann.provider.connect();
  ann.provider.awareness.setLocalState({ name: "back" });
  await becomes(() => bob.provider.awareness.getStates().get(ann.doc.clientID), { name: "back" });
});

test("Yjs: with `revive`, the awareness is shared again after its stream was deleted", async () => {
  const options = { presence: `${server.url}v1/stream/revived/presence`, revive: true };
  for (const name of ["before", "after"]) {
    const [ann, bob] = [await openDoc("revived", "ann", options), await openDoc("revived", "bob", options)];
    ann.provider.awareness.setLocalState({ name });
    await becomes(() => bob.provider.awareness.getStates().get(ann.doc.clientID), { name });
    for (const { provider } of [ann, bob]) await provider.destroy();
    await request("DELETE", "stream/revived/presence");
  }
});

test("React: each store that cannot read the summary has the error", async (t) => {
  t.mock.method(console, "error", () => {});
  const replica = await Replica.open(`${server.url}v1/stream/two-stores`, { token: admin, directory: join(scratch.path, "ann"), create: true });
  closers.push(() => replica.close());
  await replica.append("click");
  await replica.settled();
  await replica.summarize(() => "summary");
  for (let n = 0; n < 2; n++) {
    const store = createStore(replica, (count) => count + 1, 0);
    store.subscribe(() => {});
    await becomes(() => /fromSummary/.test(`${store.getSnapshot().status.error}`), true);
  }
});

test("Yjs: a provider can be disconnected after a logout, and after it is destroyed", async () => {
  const { provider, replica } = await openDoc("left", "leaver", { online: false });
  await Replica.removeAll({ directory: join(scratch.path, "leaver") });
  await becomes(() => replica.status.error?.kind, "Closed");
  assert.doesNotThrow(() => provider.disconnect());
  await provider.destroy();
  assert.doesNotThrow(() => provider.disconnect());
});

test("TanStack DB: a removal on the server does not rewrite the other rows", async () => {
  const { todos, replica } = await openTodos("untouched", "ann");
  await todos.insert([todo(1, "milk"), todo(2, "eggs")]).isPersisted.promise;
  await replica.settled();
  const row = todos.get(2);
  await request("DELETE", "records/untouched?offset=0");
  await becomes(() => todos.size, 1);
  assert.equal(todos.get(2), row);
});

test("TanStack DB: a copy of a row is stored without the virtual fields", async () => {
  const { todos, replica } = await openTodos("copied", "ann");
  await todos.insert(todo(1, "milk")).isPersisted.promise;
  await todos.insert(todos.toArray.map((row) => ({ ...row, id: 2 }))).isPersisted.promise;
  await replica.settled();
  const stored = await fetch(`${server.url}v1/stream/copied?offset=-1`, { headers: { authorization: `Bearer ${admin}` } });
  assert.deepEqual(await stored.json(), [todo(1, "milk"), todo(2, "milk")]);
});

test("TanStack DB: a collection stays failed for as long as its stream has a summary", async () => {
  const replica = await Replica.open(`${server.url}v1/stream/summed`, { token: admin, directory: join(scratch.path, "ann"), create: true, revive: true });
  closers.push(() => replica.close());
  const todos = createCollection(proglogCollectionOptions({ replica, getKey: (/** @type {ReturnType<typeof todo>} */ row) => row.id }));
  closers.push(() => todos.cleanup());
  await todos.insert(todo(1, "milk")).isPersisted.promise;
  await replica.settled();
  await replica.summarize(() => "summary");
  await becomes(() => todos.status, "error");
  await replica.append(todo(2, "eggs"), { key: "2" });
  await replica.settled();
  assert.equal(todos.status, "error");
  await request("DELETE", "stream/summed");
  await becomes(() => [todos.status, todos.size], ["ready", 0]);
});

test("TanStack DB: a live query through offline changes on two devices and a reload, without a flicker", async () => {
  const [ann, bob] = [await openTodos("todos", "ann"), await openTodos("todos", "bob")];
  await ann.todos.insert([todo(1, "milk"), todo(2, "eggs"), todo(3, "salt")]).isPersisted.promise;
  await becomes(bob.open, ["milk", "eggs", "salt"]);
  await ann.replica.settled();
  assert.deepEqual(ann.shown, ["milk,eggs,salt"]);

  for (const { replica } of [ann, bob]) replica.disconnect();
  const changes = [
    ann.todos.update(1, (draft) => void (draft.isDone = true)),
    ann.todos.insert(todo(4, "tea")),
    bob.todos.delete(2),
    bob.todos.update(3, (draft) => void (draft.text = "sea salt")),
  ];
  await Promise.all(changes.map(({ isPersisted }) => isPersisted.promise));
  assert.deepEqual(ann.shown, ["milk,eggs,salt", "eggs,salt", "eggs,salt,tea"]);
  await ann.close();
  const again = await openTodos("todos", "ann", false);
  assert.deepEqual(again.open(), ["eggs", "salt", "tea"]);

  again.replica.connect();
  await again.replica.settled();
  assert.deepEqual(again.shown, []);
  bob.replica.connect();
  for (const { open } of [again, bob]) await becomes(open, ["sea salt", "tea"]);
  assert.deepEqual(bob.shown, ["milk,eggs,salt", "milk,salt", "milk,sea salt", "sea salt,tea"]);

  const both = createTransaction({ mutationFn: ({ transaction }) => bob.todos.utils.acceptMutations(transaction) });
  both.mutate(() => (bob.todos.delete(3), bob.todos.insert(todo(5, "rice"))));
  await both.isPersisted.promise;
  await becomes(again.open, ["tea", "rice"]);
  const lines = await (await request("GET", "records/todos?last=1", { headers: { accept: "application/x-ndjson" } })).json();
  assert.deepEqual([atob(lines.key), JSON.parse(atob(lines.value))], ["5", todo(5, "rice")]);
});

test("TanStack DB: refused and redacted records roll back, and foreign ones are left out and reported", async (t) => {
  const logged = t.mock.method(console, "error", () => {});
  const ann = await openTodos("back", "ann");
  await ann.todos.insert([todo(1, "milk"), todo(2, "eggs")]).isPersisted.promise;
  await ann.replica.settled();
  ann.replica.disconnect();
  await ann.todos.update(1, (draft) => void (draft.text = "x".repeat(300_000))).isPersisted.promise;
  await ann.todos.insert(todo(3, "salt")).isPersisted.promise;
  assert.equal(ann.open()[0]?.length, 300_000);
  ann.replica.connect();
  await becomes(ann.open, ["milk", "eggs", "salt"]);
  assert.equal((await ann.replica.refused()).length, 1);

  await ann.replica.appendBatch([{ value: null, key: "7" }, { value: todo(9, "under another key"), key: "8" }, { value: todo(6, "no key") }]);
  await request("DELETE", "records/back?offset=1");
  await becomes(ann.open, ["milk", "salt"]);
  await ann.replica.settled();
  const reasons = logged.mock.calls.map(({ arguments: [error] }) => /no key|has failed|no row/.exec(error.message)?.[0]);
  assert.deepEqual(reasons.sort(), ["has failed", "no key", "no row"]);
  await assert.rejects(ann.todos.insert(todo(/** @type {any} */ ("1"), "twin")).isPersisted.promise, /differ as texts/);
  assert.deepEqual(ann.open(), ["milk", "salt"]);
});

test("TanStack DB: a row says whether it is pending, and its record does not", async () => {
  const ann = await openTodos("marked", "ann", false);
  const isPending = () => ann.todos.get(1)?.$hasPendingWrites;
  await ann.todos.insert(todo(1, "milk")).isPersisted.promise;
  await ann.todos.update(1, (draft) => void (draft.text = "tea")).isPersisted.promise;
  assert.equal(isPending(), true);
  ann.replica.connect();
  await becomes(isPending, false);
  assert.deepEqual(await (await request("GET", "stream/marked?offset=-1")).json(), [todo(1, "milk"), todo(1, "tea")]);
});

test("the manual's examples run, and the published types accept what is right and nothing else", async () => {
  const app = join(scratch.path, "app");
  mkdirSync(join(app, "node_modules"), { recursive: true });
  symlinkSync(WWW, join(app, "node_modules/proglog"));
  for (const peer of ["yjs", "@tanstack", "react", "@types"]) symlinkSync(join(WWW, "node_modules", peer), join(app, "node_modules", peer));
  const guide = readFileSync(join(WWW, "docs/adapters.md"), "utf8");
  const blocks = [...guide.matchAll(/^```js\n(.*?)^```/gms)].map(([, block = ""]) => block);
  const uses = ["await provider.settled()", "await todos.insert({ id: 1 }).isPersisted.promise", "Title.name", "await replica"];
  assert.equal(blocks.length, uses.length);
  for (const [n, block] of blocks.entries()) {
    const code = block.replace("https://logs.example/v1/stream/", `${server.url}v1/stream/shown/`).replace('"…"', `"${admin}", directory: "${n}"`);
    writeFileSync(join(app, "shown.mjs"), `${code}${uses[n]};\nprocess.exit();`);
    execFileSync(process.execPath, ["shown.mjs"], { cwd: app });
  }

  writeFileSync(join(app, "typed.mts"), `
    import { createCollection, type StandardSchema } from "@tanstack/db";
    import { createStore } from "proglog/react";
    import { Replica } from "proglog/replica";
    import { proglogCollectionOptions } from "proglog/tanstack-db";
    import { ProglogProvider } from "proglog/yjs";
    import { useSyncExternalStore } from "react";
    import * as Y from "yjs";

    type Todo = { id: number; text: string };
    declare const schema: StandardSchema<Todo>;
    const replica = Replica.open<Todo>("url");
    const provider = new ProglogProvider("url", new Y.Doc(), { token: async () => "", presence: false });
    provider.on("status", ({ status }) => provider.awareness.setLocalStateField("status", status.length));
    const plain = createCollection(proglogCollectionOptions({ replica, getKey: (todo: Todo) => todo.id }));
    const checked = createCollection(proglogCollectionOptions({ replica, schema, getKey: (todo) => todo.id }));
    const texts: (string | undefined)[] = [plain.get(1)?.text, checked.get(1)?.text];
    const store = createStore(replica, (count) => count + texts.length, 0);
    useSyncExternalStore(store.subscribe, store.getSnapshot).state.toFixed();
    // @ts-expect-error there is no such event
    provider.on("nothing", () => {});
    // @ts-expect-error text is required
    plain.insert({ id: 1 });
    // @ts-expect-error the state is a number
    store.getSnapshot().state.length;`);
  const options = ["--strict", "--noEmit", "--skipLibCheck", "--module", "nodenext", "--target", "es2022", "typed.mts"];
  execFileSync(process.execPath, [join(WWW, "node_modules/typescript/bin/tsc"), ...options], { cwd: app, stdio: "inherit" });
});

/**
 * @param {string} name the stream
 * @param {string} device
 * @param {import("../src/adapters/yjs.js").Options} [options]
 */
async function openDoc(name, device, options = {}, doc = new Y.Doc()) {
  const all = { token: admin, directory: join(scratch.path, device), presence: /** @type {const} */ (false), ...options };
  const provider = new ProglogProvider(`${server.url}v1/stream/${name}`, doc, all);
  /** @type {unknown[]} */
  const errors = [];
  provider.on("error", (error) => errors.push(error));
  closers.push(() => provider.destroy());
  return { doc, text: doc.getText(), provider, errors, replica: await provider.whenLoaded };
}

/** @param {number} id @param {string} text */
function todo(id, text) {
  return { id, text, isDone: false };
}

/**
 * Opens a collection, and a live query of its unfinished todos. `shown` collects each new result of the query.
 *
 * @param {string} name the stream
 * @param {string} device
 */
async function openTodos(name, device, online = true) {
  const options = { token: admin, directory: join(scratch.path, device), create: { compact: true }, online };
  const opened = Replica.open(`${server.url}v1/stream/${name}`, options);
  const todos = createCollection(proglogCollectionOptions({ replica: opened, getKey: (/** @type {ReturnType<typeof todo>} */ row) => row.id }));
  const query = createLiveQueryCollection((q) => q.from({ todos }).where(({ todos }) => eq(todos.isDone, false)).orderBy(({ todos }) => todos.id));
  await query.preload();
  const open = () => query.toArray.map(({ text }) => text);
  /** @type {string[]} */
  const shown = [];
  let last = `${open()}`;
  query.subscribeChanges(() => `${open()}` === last || shown.push((last = `${open()}`)));
  const replica = await opened;
  const close = () => query.cleanup().then(() => todos.cleanup()).then(() => replica.close());
  closers.push(close);
  return { replica, todos, open, shown, close };
}

/** @param {string} method @param {string} path below /v1/ @param {{ body?: string, headers?: object }} [more] */
async function request(method, path, more = {}) {
  const answer = await fetch(`${server.url}v1/${path}`, { method, ...more, headers: { authorization: `Bearer ${admin}`, ...more.headers } });
  if (!answer.ok) assert.fail(await answer.text());
  return answer;
}

/** @param {string} name */
async function removals(name) {
  return (await request("GET", `removals/${name}`)).json();
}

/** Stops the server, and starts it again at the same address. @param {() => unknown} meanwhile */
async function restart(meanwhile) {
  await server.stop();
  meanwhile();
  server = await Server.start(logs, ARGS, new URL(server.url).host);
}

/** @param {string} text @param {string[]} devices */
function filesWith(text, devices) {
  const entries = devices.flatMap((device) => readdirSync(join(scratch.path, device), { recursive: true, withFileTypes: true }));
  return entries.filter((entry) => entry.isFile()).map((entry) => join(entry.parentPath, entry.name)).filter((path) => readFileSync(path).includes(text));
}

/** Waits until `actual()` equals `expected`. @param {() => unknown} actual @param {unknown} expected */
async function becomes(actual, expected) {
  const deadline = Date.now() + 90_000;
  while (!isDeepStrictEqual(await actual(), expected)) {
    if (Date.now() > deadline) return assert.deepEqual(await actual(), expected);
    await sleep(10);
  }
}
