// Tests `proglog/changes` and its guide with a real server. PROGLOG_SEED chooses the seeded run.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { afterEach, beforeEach, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { isDeepStrictEqual } from "node:util";

import { followChanges } from "../src/changes.js";
import { seeded } from "./order.js";
import { PROGRAM, Scratch, Server } from "./program.js";
import { freePort } from "./proxy.js";
import { FIRST_SEED } from "./seeds.js";

/** @typedef {import("../src/changes.js").Options} Options */
/** @typedef {import("../src/changes.js").Batch} Batch */

const CRASH = new Error("the backend has crashed");
const CLOSED = { "stream-closed": "true" };

/** A backend's database. */
class Tables {
  /** @type {Map<string, { bookmark: string, summary: string | undefined, isClosed: boolean, records: Batch["records"] }>} */
  rows = new Map();
  /** @type {string | undefined} */
  saved;
  /** @type {string[]} */
  dropped = [];
  /** Runs before and after each transaction. @type {(name: string) => unknown} */
  around = () => {};

  /** @param {string} name @param {() => unknown} change */
  async #transaction(name, change) {
    await this.around(name);
    change();
    await this.around(name);
  }

  /** @param {Batch} batch */
  apply({ stream, summary, records, isClosed, bookmark }) {
    return this.#transaction("apply", () => {
      const old = this.rows.get(stream);
      assert.ok(!(old && summary) && !old?.isClosed, `${stream} gets a late summary, or a batch after its end`);
      assert.ok(!records[0] || records[0].offset > (old?.records.at(-1)?.offset ?? -1n), `${stream} gets a record twice`);
      this.rows.set(stream, { bookmark, isClosed, summary: summary ? `${Buffer.from(summary)}` : old?.summary, records: [...(old?.records ?? []), ...records] });
    });
  }

  drop = (/** @type {string} */ stream) => this.#transaction("drop", () => (this.rows.delete(stream), this.dropped.push(stream)));
  bookmark = (/** @type {string} */ stream) => this.rows.get(stream)?.bookmark;
  streams = () => this.rows.keys();
  saveCursor = (/** @type {string} */ cursor) => this.#transaction("saveCursor", () => (this.saved = cursor));
  cursor = () => this.saved;

  /** Returns each stream's summary and values as one text. */
  texts() {
    const textOf = (/** @type {string} */ name, { summary, records } = this.rows.get(name) ?? assert.fail()) => [summary ?? [], records.map((it) => it.text())].flat().join(" ");
    return Object.fromEntries([...this.rows.keys()].map((name) => [name, textOf(name)]));
  }
}

/** @type {Scratch} */
let scratch;
/** @type {Server} */
let server;
let [data, listen, admin] = ["", "", ""];
/** @type {Tables} */
let store;
/** The kind and the stream of each reported error. @type {string[]} */
let errors;
/** Ends the test's followers. @type {AbortController} */
let stop;

beforeEach(async () => {
  [scratch, store, errors, stop, admin] = [new Scratch(), new Tables(), [], new AbortController(), ""];
  [data, listen] = [join(scratch.path, "data"), `127.0.0.1:${await freePort()}`];
  await serve();
});

afterEach(async () => {
  stop.abort();
  await server.kill();
  await scratch.remove();
});

/** @param {string[]} args */
async function serve(...args) {
  server = await Server.start(data, ["--engine", "native", ...args], listen, "ignore");
}

/** @param {string[]} args */
function proglog(...args) {
  return execFileSync(PROGRAM, args, { encoding: "utf8", stdio: "pipe" }).trim();
}

/** @param {string} method @param {string} path below /v1/ @param {BodyInit} [body] @param {Record<string, string>} [headers] */
function ask(method, path, body, headers) {
  // Close each connection, because a kept one would fail after a restart.
  const all = { "content-type": "application/json", connection: "close", ...(admin && { authorization: `Bearer ${admin}` }), ...headers };
  return fetch(`${server.url}v1/${path}`, { method, body: body ?? null, headers: all });
}

/** Sends a request that must succeed. @param {Parameters<typeof ask>} request */
async function send(...request) {
  const response = await ask(...request);
  const text = await response.text();
  assert.ok(response.ok, `${request[0]} ${request[1]}: ${text}`);
  return text;
}

/** Summarizes all of a stream, if it exists. @param {string} name @param {string} summary */
async function summarize(name, summary, query = "") {
  const { revision } = await (await ask("GET", `removals/${name}`)).json();
  const offset = (await ask("HEAD", `stream/${name}`)).headers.get("stream-next-offset");
  await (await ask("PUT", `summary/${name}?offset=${offset}&revision=${revision}${query}`, summary)).text();
}

/** @param {Partial<Options>} [options] */
function catchUp(options) {
  /** @type {Options["onError"]} */
  const onError = ({ kind }, stream) => errors.push(`${kind} ${stream}`);
  return followChanges(server.url, { prefix: "", store, live: false, signal: stop.signal, onError, ...options });
}

/** Returns options that run `action` before the first request to a route. @param {string} route @param {() => unknown} action */
function before(route, action) {
  let isDue = true;
  /** @type {typeof fetch} */
  const own = async (url, init) => {
    if (isDue && `${url}`.includes(`/v1/${route}`)) await ((isDue = false), action());
    return fetch(url, init);
  };
  return { fetch: own };
}

/** Returns a `fetch` with short pages of changes. @param {number} limit @returns {typeof fetch} */
function paged(limit) {
  return (url, init) => fetch(`${url}`.replace("/v1/changes?", `$&limit=${limit}&`), init);
}

/** @param {() => unknown} actual @param {unknown} expected */
async function becomes(actual, expected) {
  for (const until = Date.now() + 60_000; Date.now() < until && !isDeepStrictEqual(actual(), expected); ) await sleep(5);
  assert.deepEqual(actual(), expected);
}

test("records of each type arrive live, whole and once, until the signal is aborted", async () => {
  await send("PUT", "stream/a/json", '[{"n": 1}, 2]');
  await send("PUT", "stream/other", "0");
  const following = catchUp({ prefix: "a/", live: true });
  await becomes(() => store.texts(), { "a/json": '{"n": 1} 2' });
  await send("POST", "records/a/json", JSON.stringify({ key: btoa("milk"), value: "" }));
  await send("PUT", "stream/a/bytes", new Uint8Array([255, 0, 10]), { "content-type": "application/octet-stream" });
  await send("PUT", "stream/a/text", "é\n", { "content-type": "text/plain" });
  await send("POST", "stream/a/text", "b", { "content-type": "text/plain", ...CLOSED });
  await becomes(() => store.rows.get("a/text")?.isClosed && store.rows.size, 3);
  await becomes(() => store.rows.get("a/json")?.records.map((it) => [it.offset, it.key, it.json()]), [[0n, undefined, { n: 1 }], [1n, undefined, 2], [2n, "milk", undefined]]);
  stop.abort();
  await following;
  assert.deepEqual(store.rows.get("a/text")?.records.map((it) => it.text()), ["é\n", "b"]);
  assert.deepEqual(store.rows.get("a/bytes")?.records.map((it) => [...it.bytes]), [[255, 0, 10]]);
  assert.deepEqual([errors, store.dropped], [[], []]);
});

test("streams that equal their bookmarks are not read, also after a kill and in a reset", async () => {
  for (const name of ["open", "closed", "late", "tombstone"]) await send("PUT", `stream/${name}`, "1");
  await send("PUT", "stream/empty");
  await send("POST", "records/tombstone", JSON.stringify({ key: btoa("k"), value: "" }));
  await catchUp(before("follow", () => send("POST", "stream/late", undefined, CLOSED)));
  await send("POST", "stream/closed", undefined, CLOSED);
  await catchUp();
  assert.deepEqual([...store.rows].filter(([, it]) => it.isClosed).map(([name, it]) => `${name} ${it.records.length}`).sort(), ["closed 1", "late 1"]);
  await server.kill();
  await serve();
  store.saved = undefined;
  await catchUp(before("follow", () => stop.abort()));
  assert.deepEqual([stop.signal.aborted, store.rows.size, store.dropped], [false, 5, []]);
});

/** Changes of a stream with the records 0, 1 and 2, and what the backend must then have. @type {[string, () => Promise<unknown>, string?][]} */
const REWRITES = [
  ["a redaction", () => send("DELETE", "records/a?offset=0"), "1 2"],
  ["a cut", () => send("DELETE", "records/a?after=0").then(() => send("POST", "stream/a", "[7, 8]")), "0 7 8"],
  ["retention", () => send("DELETE", "records/a?before=3").then(() => send("POST", "stream/a", "3")), "3"],
  ["a summary", () => summarize("a", "sum").then(() => send("POST", "stream/a", "3")), "sum 3"],
  ["a summary that keeps the history", () => summarize("a", "sum", "&history=keep"), "0 1 2"],
  ["a deletion", () => send("DELETE", "stream/a")],
  ["a deletion with a fork", () => send("PUT", "stream/fork", undefined, { "stream-forked-from": "/v1/stream/a" }).then(() => send("DELETE", "stream/a"))],
  ["a new stream of that name", () => send("DELETE", "stream/a").then(() => send("PUT", "stream/a", "[5, 6, 7]")), "5 6 7"],
];
for (const [name, rewrite, expected] of REWRITES) {
  for (const route of ["changes", "follow"]) {
    test(`a stream is rebuilt after ${name}, ${route === "changes" ? "before" : "after"} its naming`, async () => {
      await send("PUT", "stream/a", "[0, 1]");
      await catchUp();
      await send("POST", "stream/a", "2");
      await catchUp(before(route, rewrite));
      await catchUp();
      assert.deepEqual([store.texts()["a"], store.dropped, errors], [expected, ["a"], []]);
    });
  }
}

test("a summary that is replaced while it is fetched loses nothing", async () => {
  await send("PUT", "stream/a", "0");
  await summarize("a", "old");
  await send("POST", "stream/a", "1");
  await catchUp(before("summary", () => summarize("a", "new").then(() => send("POST", "stream/a", "2"))));
  await catchUp();
  assert.deepEqual(store.texts(), { a: "new 2" });
});

test("after a restore, a reset in many pages drops what is gone, wherever the backend crashes", async () => {
  for (const name of "abcd") await send("PUT", `stream/p/${name}`, "0");
  proglog("snapshot", data, `${data}-copy`);
  await send("POST", "stream/p/a", "1");
  for (const name of "ef") await send("PUT", `stream/p/${name}`, "0");
  await catchUp({ prefix: "p/" });
  await server.stop();
  proglog("restore", `${data}-copy`, "--dir", data);
  await serve();
  await send("POST", "stream/p/a", "[8, 9]");
  const { rows, saved } = store;
  rows.set("elsewhere", { bookmark: "", summary: "kept", isClosed: false, records: [] });
  for (let moment = 0, hasCrashed = true; hasCrashed; moment++) {
    let left = moment;
    store = Object.assign(new Tables(), { rows: new Map(rows), saved, around: () => left-- === 0 && Promise.reject(CRASH) });
    hasCrashed = await catchUp({ prefix: "p/", fetch: paged(1) }).then(() => false, (error) => error === CRASH || Promise.reject(error));
    store.around = () => {};
    await catchUp({ prefix: "p/", fetch: paged(1) });
    assert.deepEqual(store.texts(), { "p/a": "0 8 9", "p/b": "0", "p/c": "0", "p/d": "0", elsewhere: "kept" });
    assert.ok(hasCrashed || moment >= 10);
  }
});

test("an interrupted reset is undone, although the old cursor is usable again", async () => {
  for (const name of "ab") await send("PUT", `stream/${name}`, "0");
  await catchUp();
  // Narrow the feed, as a token with fewer rights does.
  store.around = () => store.dropped.length > 0 && Promise.reject(CRASH);
  await assert.rejects(catchUp({ fetch: (url, init) => fetch(`${url}`.replace("prefix=", "prefix=a"), init) }), CRASH);
  store.around = () => {};
  await catchUp();
  assert.deepEqual([store.texts(), store.dropped], [{ a: "0", b: "0" }, ["b"]]);
});

test("a stream that is restored alone is rebuilt", async () => {
  await send("PUT", "stream/a", "0");
  proglog("snapshot", data, `${data}-copy`);
  await send("POST", "stream/a", "1");
  await catchUp();
  await server.stop();
  proglog("restore", `${data}-copy`, "--dir", data, "--stream", "a");
  await serve();
  await catchUp();
  assert.deepEqual(store.texts(), { a: "0" });
});

test("a closed stream is rebuilt only if a restore has opened it again", async () => {
  for (const name of "abcd") await send("PUT", `stream/${name}`, "0");
  await send("POST", "stream/d", "1");
  await catchUp();
  await send("POST", "stream/d", undefined, CLOSED);
  await send("DELETE", "records/d?before=1");
  proglog("snapshot", data, `${data}-copy`);
  for (const name of "abc") await send("POST", `stream/${name}`, undefined, CLOSED);
  await catchUp();
  await server.stop();
  proglog("restore", `${data}-copy`, "--dir", data);
  await serve();
  await send("POST", "stream/b", "1");
  await send("POST", "stream/c", "1", CLOSED);
  await catchUp();
  assert.deepEqual([store.texts(), store.dropped.sort()], [{ a: "0", b: "0 1", c: "0 1", d: "0 1" }, ["a", "b", "c"]]);
  assert.deepEqual([..."abcd"].map((name) => store.rows.get(name)?.isClosed), [false, false, true, true]);
});

/** Shortens the bookmarks to those of version 0.4.0. */
function ageBookmarks() {
  for (const row of store.rows.values()) row.bookmark = row.bookmark.replace(/ ;.*/, "");
}

test("a bookmark of 0.4.0 continues, and keeps the records that retention has removed", async () => {
  for (const name of "ab") await send("PUT", `stream/${name}`, "0");
  await catchUp();
  ageBookmarks();
  await send("POST", "stream/a", "1");
  await send("DELETE", "records/b?before=1");
  await catchUp();
  store.saved = undefined;
  await catchUp();
  assert.deepEqual([store.texts(), store.dropped], [{ a: "0 1", b: "0" }, []]);
});

for (const { words, isOld } of [false, true].flatMap((isOld) => [[], ["--stream", "a"]].map((words) => ({ words, isOld })))) {
  test(`records that a restore brings back arrive${isOld ? " after 0.4.0" : ""}, and retention drops nothing ${words.join(" ")}`, async () => {
    await send("PUT", "stream/a", "[0, 1]");
    proglog("snapshot", data, `${data}-copy`);
    await send("DELETE", "records/a?before=2");
    await catchUp();
    assert.deepEqual(store.texts(), { a: "" });
    if (isOld) ageBookmarks();
    await server.stop();
    proglog("restore", `${data}-copy`, "--dir", data, ...words);
    await serve();
    await catchUp();
    await send("DELETE", "records/a?before=2");
    await send("POST", "stream/a", "2");
    await catchUp();
    assert.deepEqual([store.texts(), store.dropped], [{ a: "0 1 2" }, ["a"]]);
  });
}

test("a stream arrives whose deletion the server has shown to a read, and then lost", async () => {
  await send("PUT", "stream/a", "0");
  const lost = [new Response('data:{"stream":"a","status":404,"kind":"not_found","error":"gone"}\n\n')];
  await catchUp({ fetch: async (url, init) => (`${url}`.endsWith("/follow") && lost.pop()) || fetch(url, init) });
  assert.deepEqual([store.texts(), errors], [{ a: "0" }, []]);
});

for (const hasCursor of [false, true]) {
  test(`${hasCursor ? "a call with a cursor" : "a reset"} ends although all streams change before each page, and drops none of them`, async () => {
    for (const name of "abcdex") await send("PUT", `stream/${name}`, "0");
    await catchUp();
    await send("DELETE", "stream/x");
    if (!hasCursor) store.saved = undefined;
    let pages = 0;
    await catchUp({
      async fetch(url, init) {
        if (`${url}`.includes("/changes")) {
          if (++pages > 20) stop.abort();
          for (const name of "abcde") await send("POST", `stream/${name}`, "1");
        }
        return paged(2)(url, init);
      },
    });
    assert.deepEqual([stop.signal.aborted, Boolean(store.saved), store.dropped], [false, true, ["x"]]);
    for (const text of Object.values(store.texts())) assert.match(text, /^0 1/);
  });
}

test("a call ends although a read fails after the only page that is up to date", async () => {
  await send("PUT", "stream/a", "0");
  const failures = [new Response("", { status: 503 })];
  let pages = 0;
  await catchUp({
    async fetch(url, init) {
      if (!`${url}`.includes("/changes")) return failures.pop() ?? fetch(url, init);
      if (++pages > 5) stop.abort();
      return Response.json({ ...(await (await fetch(url, init)).json()), upToDate: pages === 1 });
    },
  });
  assert.deepEqual([pages, store.texts()], [2, { a: "0" }]);
});

test("a follower stays live after a read that passes the named end", async () => {
  await send("PUT", "stream/a", "0");
  /** @type {boolean[]} */
  const areLive = [];
  await catchUp({
    live: true,
    async fetch(url, init) {
      if (!`${url}`.includes("/changes")) await send("POST", "stream/a", "1");
      else if (areLive.push(`${url}`.includes("live=")) === 2) stop.abort();
      return fetch(url, init);
    },
  });
  assert.deepEqual(areLive, [false, true]);
});

test("once the feed has worked, every answer but a refusal of rights is retried", async () => {
  await send("PUT", "stream/a", "0");
  await assert.rejects(catchUp({ fetch: async () => new Response("", { status: 404 }) }), { kind: "Unsupported" });
  await catchUp();
  for (const [route, statuses] of Object.entries({ changes: [404, 400, 302, 507], follow: [404, 501] })) {
    for (const status of statuses) {
      const failures = [new Response("", { status })];
      await send("POST", "stream/a", "1");
      await catchUp({ fetch: async (url, init) => (`${url}`.includes(`/v1/${route}`) && failures.pop()) || fetch(url, init) });
    }
  }
  assert.deepEqual([store.texts(), errors.length], [{ a: "0 1 1 1 1 1 1" }, 6]);
  await assert.rejects(catchUp({ fetch: async () => new Response("", { status: 403 }) }), { kind: "Refused" });
});

test("a limit on live readers only delays the streams", async () => {
  await server.stop();
  const tokens = join(scratch.path, "tokens");
  admin = proglog("token", tokens, "ops", "--admin", "*");
  await serve("--tokens", tokens, "--token-live-readers-max", "2");
  for (const name of "abc") await send("PUT", `stream/${name}`, "0");
  await catchUp({ token: admin });
  assert.deepEqual(store.texts(), { a: "0", b: "0", c: "0" });
  assert.match(`${errors[0]}`, /^Unavailable [abc]$/);
});

test("odd names work, also for summaries", async () => {
  const names = ["%", "%2F", "a?b#c", "a b+c&d", "./x", "x/../y", "x/..", "a//b/", "🎉"].map((name) => `? &/${name}`);
  for (const name of names.map(encodeURIComponent)) {
    await send("PUT", `stream/${name}`, "0");
    await summarize(name, name);
    await send("POST", `stream/${name}`, "1");
  }
  await catchUp({ prefix: "? &/" });
  assert.deepEqual(store.texts(), Object.fromEntries(names.map((name) => [name, `${encodeURIComponent(name)} 1`])));
});

test("a damaged record and an unreadable stream are reported, and the rest arrives", async () => {
  for (const name of ["a", "b", "c"]) await send("PUT", `stream/${name}`, '"first"');
  for (const value of ['"second"', '"third"']) await send("POST", "stream/a", value);
  await server.stop();
  const file = join(data, "streams/a/0.store");
  writeFileSync(file, readFileSync(file, "latin1").replace("second", "sec0nd"), "latin1");
  const config = join(data, "streams/b/stream.json");
  const intact = readFileSync(config);
  writeFileSync(config, "garbage");
  await serve();
  await catchUp();
  assert.deepEqual(store.texts(), { a: '"first" "third"', c: '"first"' });
  assert.deepEqual([...new Set(errors)].sort(), ["Corrupt a", "Corrupt b"]);
  await server.stop();
  writeFileSync(config, intact);
  await serve();
  await catchUp();
  assert.equal(store.texts()["b"], '"first"');
  await send("POST", "stream/a", "4");
  await catchUp();
  assert.deepEqual([store.texts()["a"], store.dropped], ['"first" "third" 4', []]);
  await server.stop();
  writeFileSync(file, readFileSync(file, "latin1").replace("sec0nd", "second"), "latin1");
  await serve();
  await catchUp();
  assert.equal(store.texts()["a"], '"first" "second" "third" 4');
});

test("an expired token is renewed, lost rights drop their streams, and a refused string ends the call", async () => {
  await server.stop();
  const tokens = join(scratch.path, "tokens");
  admin = proglog("token", tokens, "ops", "--admin", "*");
  await serve("--tokens", tokens);
  for (const name of ["a", "b"]) await send("PUT", `stream/${name}`, "0");
  await assert.rejects(catchUp({ token: "wrong" }), { kind: "Refused" });
  await catchUp({ token: admin });
  let calls = 0;
  const token = async () => {
    if (++calls === 1) throw new Error("the issuer is down");
    return JSON.parse(await send("POST", "tokens", JSON.stringify({ read: ["a"], ttl_seconds: calls === 2 ? 1 : 600 }))).token;
  };
  const following = catchUp({ token, live: true });
  await becomes(() => calls, 3);
  await send("POST", "stream/a", "1");
  await becomes(() => store.texts(), { a: "0 1" });
  stop.abort();
  await following;
  assert.deepEqual([calls, errors[0]], [3, "Unavailable undefined"]);
});

test("429 and 503 are retried after a growing delay or Retry-After, and 501 is not", async () => {
  await send("PUT", "stream/a", "0");
  const refusals = [503, 503, 503, 429].map((status) => new Response("busy", { status, headers: status === 429 ? { "retry-after": "1" } : {} }));
  /** @type {number[]} */
  const times = [];
  await catchUp({ fetch: async (url, init) => (times.push(performance.now()), refusals.shift() ?? fetch(url, init)) });
  [45, 95, 195, 995].forEach((ms, n) => assert.ok(Number(times[n + 1]) - Number(times[n]) >= ms, `retry ${n}`));
  assert.deepEqual([store.texts(), errors.length], [{ a: "0" }, 4]);
  await assert.rejects(catchUp({ fetch: async () => new Response("", { status: 501 }) }), { kind: "Unsupported" });
});

test("a stream that keeps failing holds back the cursor, but not the other streams", async () => {
  await send("PUT", "stream/a", "0");
  await summarize("a", "sum");
  let isFailing = true;
  const following = catchUp({ live: true, fetch: async (url, init) => (isFailing && `${url}`.includes("/summary/") ? new Response("", { status: 503 }) : fetch(url, init)) });
  await becomes(() => errors[0], "Unavailable a");
  await send("PUT", "stream/b", "1");
  await becomes(() => store.texts(), { b: "1" });
  assert.equal(store.saved, undefined);
  isFailing = false;
  await becomes(() => store.saved && store.texts(), { a: "sum", b: "1" });
  stop.abort();
  await following;
});

test("a thousand streams and a long one take few requests, small batches, and one transaction at a time", async () => {
  await Promise.all(Array.from({ length: 7 }, async (_, worker) => {
    for (let n = worker; n < 1001; n += 7) await send("PUT", `stream/${n}`, `${n}`);
  }));
  for (let n = 0; n < 3; n++) await send("POST", "stream/7", JSON.stringify(Array(1000).fill("x".repeat(1000))));
  let [requests, running, recordsMax] = [0, 0, 0];
  const apply = store.apply.bind(store);
  store.apply = async (batch) => {
    assert.equal(running++, 0);
    recordsMax = Math.max(recordsMax, batch.records.length);
    await apply(batch).then(() => new Promise(setImmediate));
    running--;
  };
  await catchUp({ fetch: (url, init) => (requests++, fetch(url, init)) });
  assert.deepEqual([store.rows.size, store.texts()["1000"], store.rows.get("7")?.records.length, errors], [1001, "1000", 3001, []]);
  assert.ok(requests < 20 && recordsMax < 1500, `${requests} requests, ${recordsMax} records`);
});

test("an abort waits for the running transaction, and begins no other", async () => {
  for (const name of "ab") await send("PUT", `stream/${name}`, "0");
  store.around = () => (stop.abort(), new Promise(setImmediate));
  await catchUp({ live: true });
  assert.deepEqual([store.rows.size, store.saved, errors], [1, undefined, []]);
});

test("invalid arguments are refused", async () => {
  await send("PUT", "stream/a", "0");
  /** @type {any[]} */
  const wrong = [{ prefix: undefined }, { store: { apply() {} } }, { sinal: 1 }, { token: "a\nb" }, { store: Object.assign(new Tables(), { bookmark: () => ({}) }) }];
  for (const options of wrong) await assert.rejects(catchUp(options), { kind: "InvalidArgument" });
  await assert.rejects(followChanges(`${server.url}v1/stream/a`, { prefix: "", store }), { kind: "InvalidArgument" });
});

test("through seeded writes, crashes, lost requests, kills and restores, the tables end equal to the streams", async () => {
  const [below, fault] = [seeded(FIRST_SEED), seeded(~FIRST_SEED)];
  const names = Array.from({ length: 6 }, (_, n) => `s${n}`);
  let [steps, crashes] = [0, 0];
  const restart = async (/** @type {"stop" | "kill"} */ how, meanwhile = () => {}) => void (await server[how](), meanwhile(), await serve());
  await send("PUT", "stream/s0");
  const snapshots = [`${data}-0`];
  proglog("snapshot", data, `${data}-0`);
  const step = async () => {
    const [name, kind, value] = [`s${below(names.length)}`, below(50), `[${++steps}, ${-steps}]`];
    if (kind < 12) await ask("PUT", `stream/${name}`, value);
    else if (kind < 30) await ask("POST", `stream/${name}`, value);
    else if (kind < 38) await ask("DELETE", `records/${name}?${["offset", "after", "before"][kind % 3]}=${below(4) * 2}`);
    else if (kind < 41) await summarize(name, `sum${steps}`, kind === 40 ? "&history=keep" : "");
    else if (kind < 43) await ask("DELETE", `stream/${name}`);
    else if (kind < 44) await ask("POST", `removed/${name}`);
    else if (kind < 46) await ask("POST", `stream/${name}`, kind === 44 ? value : undefined, CLOSED);
    else if (kind < 48) await restart(kind === 46 ? "kill" : "stop");
    else if (kind < 49) proglog("snapshot", data, `${snapshots[snapshots.push(`${data}-${steps}`) - 1]}`);
    else await restart("kill", () => void proglog("restore", `${snapshots[below(snapshots.length)]}`, "--dir", data));
  };
  // Writes happen between any two of the backend's requests and transactions.
  const disturb = async () => {
    while (fault(3) === 0) await step();
  };
  /** @type {typeof fetch} */
  const faulty = async (url, init) => (await disturb(), fault(30) === 0 ? Promise.reject(new Error("lost")) : paged(2)(url, init));
  for (let round = 0; round < 10; round++) {
    store.around = () => (fault(15) === 0 ? Promise.reject(CRASH) : disturb());
    for (const end = steps + 30; steps < end; await step()) {
      await catchUp({ fetch: faulty }).catch((error) => (error === CRASH ? crashes++ : Promise.reject(error)));
    }
    store.around = () => {};
    await catchUp();
    for (const name of names) await compare(name, `seed ${FIRST_SEED}, round ${round}, ${name}`);
  }
  assert.ok(crashes > 0 && store.dropped.length > 0);
});

/** Compares a stream with its row. The row may also have records that retention has removed. @param {string} name @param {string} message */
async function compare(name, message) {
  const [row, head] = [store.rows.get(name), await ask("HEAD", `stream/${name}`)];
  assert.equal(row?.isClosed, head.ok ? head.headers.has("stream-closed") : undefined, message);
  if (!row) return;
  const { lowestOffset, summary } = JSON.parse(await send("GET", `removals/${name}`));
  // A row without the summary must have the summary's records from the first on.
  if (row.summary || (summary && lowestOffset > 0 && row.records[0]?.offset !== 0n)) assert.equal(row.summary, await send("GET", `summary/${name}`), message);
  const from = row.summary ? summary.offset : lowestOffset;
  const lines = (await send("GET", `records/${name}?from=${from}`, undefined, { accept: "application/x-ndjson" })).split("\n").filter(Boolean);
  const expected = lines.map((it) => JSON.parse(it)).filter((it) => it.value).map((it) => `${it.offset} ${atob(it.value)}`);
  assert.deepEqual(row.records.filter((it) => it.offset >= from).map((it) => `${it.offset} ${it.text()}`), expected, message);
}

test("the guide's program finds notes through changes", async () => {
  const guide = readFileSync(new URL("../../docs/apps/changes.md", import.meta.url), "utf8");
  const [code = "", ...others] = guide.match(/(?<=^```js\n).*?(?=^```)/gms) ?? [];
  assert.deepEqual(others, []);
  const program = code
    .replace("proglog/changes", `${new URL("../src/changes.js", import.meta.url)}`)
    .replace("search.db", join(scratch.path, "search.db"))
    .replace("http://localhost:8080", server.url);
  await send("PUT", "stream/notes/1", '[{"text": "buy milk"}, {"text": "and tea"}, null]');
  await send("PUT", "stream/notes/2", '{"text": "milk the cow"}');
  await send("PUT", "stream/notes/3", '{"text": "an e-mail"}');
  const index = await import(`data:text/javascript,${encodeURIComponent(program)}`);
  stop.signal.addEventListener("abort", () => index.stop.abort());
  const found = () => ["milk", "tea", "goat"].map((word) => index.search(word).sort().join());
  await becomes(found, ["notes/1,notes/2", "notes/1", ""]);
  await becomes(() => ["e-mail", "don't", '"', ""].map((phrase) => index.search(phrase).join()), ["notes/3", "", "", ""]);
  await send("DELETE", "records/notes/1?offset=0");
  await summarize("notes/2", "milk the goat");
  await becomes(found, ["notes/2", "notes/1", "notes/2"]);
  await send("DELETE", "stream/notes/2");
  await becomes(found, ["", "notes/1", ""]);
  stop.abort();
  await index.indexing;
});
