// Ships logs from Node.js to a real server: to its streams, and to its log at `/`.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { createServer } from "node:http";
import { join } from "node:path";
import { buffer } from "node:stream/consumers";
import { after, before, test } from "node:test";
import { setTimeout as pause } from "node:timers/promises";

import { decodeFrames } from "../frame.js";
import { Log } from "../src/node.js";
import { PROGRAM, Scratch, Server } from "./program.js";
import { originOf } from "./site.js";

/** @typedef {import("../src/ship.js").Progress} Progress */

const scratch = new Scratch();
/** @type {Server} */
let server;
let names = 0;
const newPath = () => join(scratch.path, `${names++}`);

before(async () => {
  server = await Server.start(newPath());
});

after(async () => {
  await server.stop();
  await scratch.remove();
});

/** A running `syncTo`. */
class Syncing {
  /** @type {Progress | undefined} */
  progress;
  /** @type {string[]} */
  errors = [];
  #log;
  #until = new AbortController();

  /**
   * @param {Log} log
   * @param {string} url
   * @param {import("../src/ship.js").ShipOptions} [options]
   */
  constructor(log, url, options) {
    const onProgress = (/** @type {Progress} */ progress) => {
      this.progress = progress;
      if (progress.error) this.errors.push(progress.error.message);
    };
    this.#log = log;
    this.ended = log.syncTo(url, { ...options, signal: this.#until.signal, onProgress });
    this.ended.catch(() => {});
  }

  /** Appends the values one by one, and waits until the server has all records. @param {string[]} values */
  async send(...values) {
    for (const value of values) await this.#log.append(value);
    await this.until(() => !this.progress?.error && this.progress?.shippedOffset === this.#log.nextOffset);
    return this;
  }

  /** @param {() => unknown} holds */
  async until(holds) {
    while (!(await holds())) await Promise.race([this.ended, pause(5)]);
  }

  stop() {
    this.#until.abort();
    return this.ended;
  }
}

/**
 * Creates a stream unless the name is empty, and returns the URL for `syncTo`.
 *
 * @param {Server} server
 * @param {string} name
 */
async function target({ url }, name, type = "text/plain") {
  if (!name) return url;
  assert.ok((await fetch(`${url}v1/stream/${name}`, { method: "PUT", headers: { "content-type": type } })).ok);
  return `${url}v1/stream/${name}`;
}

/** @param {string} url */
const recordsUrl = (url) => (url.includes("/v1/stream/") ? url.replace("/v1/stream/", "/v1/records/") : `${url}v1/records`);

/** @param {string} url @param {string} query */
async function remove(url, query) {
  assert.equal((await fetch(`${recordsUrl(url)}?${query}`, { method: "DELETE" })).status, 200);
}

/** Returns the records that a server has. @param {string} url */
async function recordsAt(url) {
  const records = [];
  for (let query = "last=1000000"; ; ) {
    const answer = await fetch(`${recordsUrl(url)}?${query}`, { headers: { accept: "application/x-ndjson" } });
    const lines = (await answer.text()).split("\n").filter((line) => line);
    assert.equal(answer.status, 200);
    if (lines.length === 0) return records;
    records.push(...lines.map((line) => JSON.parse(line)));
    query = `from=${answer.headers.get("next-offset")}`;
  }
}

/** @param {string} url */
const valuesAt = async (url) => (await recordsAt(url)).map(({ value }) => atob(value)).join("");

/**
 * Makes the package's timers of `ms` milliseconds fire at once.
 *
 * @param {import("node:test").TestContext} context
 * @param {number} ms
 * @param {() => boolean} [isOn]
 */
function shorten(context, ms, isOn = () => true) {
  const original = setTimeout;
  /** @type {(call: () => void, wanted: number, ...args: []) => unknown} */
  const shortened = (call, wanted, ...args) => original(call, wanted === ms && isOn() ? 1 : wanted, ...args);
  context.mock.method(globalThis, "setTimeout", shortened);
}

test("a server that is restored from a backup gets its records again, or the loss is an error", async (context) => {
  const [directory, backup] = [newPath(), newPath()];
  let own = await Server.start(directory);
  context.after(() => own.stop());
  const devices = [];
  for (const [name, retain] of /** @type {const} */ ([["", false], ["a/b%20c", false], ["retained", true]])) {
    const [url, path] = [await target(own, name), newPath()];
    const log = await Log.open(path, { segmentBytesMax: 1 });
    devices.push({ url, path, log, retain, syncing: await new Syncing(log, url, { retain }).send("a") });
  }
  execFileSync(PROGRAM, ["snapshot", directory, backup], { stdio: "ignore" });
  for (const { syncing } of devices) await syncing.send("b", "c");
  const retained = devices.pop() ?? assert.fail();
  await retained.syncing.stop();
  await retained.log.close();
  await own.stop();
  own = await Server.start(backup, [], new URL(own.url).host);
  for (const { url, log, syncing } of devices) {
    await syncing.send("d");
    assert.equal(await valuesAt(url), "abcd");
    await log.close();
  }
  // The log `retained` detects the loss only after it is reopened.
  const log = await Log.open(retained.path);
  await assert.rejects(log.syncTo(retained.url), { kind: "Gap", message: /offsets 1 to 2/ });
  await new Syncing(log, retained.url).send("d");
  assert.equal(await valuesAt(retained.url), "acd");
  await log.close();
});

test("a stream that is cut or created again is noticed, also while there is nothing to send", async (context) => {
  shorten(context, 15_000);
  const [url, log] = [await target(server, "again"), await Log.open(newPath())];
  await log.appendBatch(["a", "b", "c"]);
  let syncing = await new Syncing(log, url).send();
  await syncing.stop();
  await remove(url, "after=0");
  syncing = await new Syncing(log, url).send();
  assert.equal(await valuesAt(url), "abc");
  await syncing.stop();

  // Delay the request with which `syncTo` checks for lost records, until the stream has been recreated.
  const { fetch } = globalThis;
  const created = once(process, "created");
  context.mock.method(globalThis, "fetch", async (/** @type {URL} */ url, /** @type {RequestInit} */ request) => {
    if (new Headers(request?.headers).get("content-type")?.includes("after=")) await created;
    return fetch(url, request);
  });
  syncing = await new Syncing(log, url).send();
  await fetch(url, { method: "DELETE" });
  await target(server, "again");
  await fetch(url, { method: "POST", body: "0123", headers: { "content-type": "text/plain" } });
  process.emit(/** @type {any} */ ("created"));
  await syncing.until(async () => (await valuesAt(url)) === "0123abc");
  await log.close();
});

test("records that the server has removed on purpose are not sent again", async () => {
  for (const name of ["", "removed"]) {
    const [url, path] = [await target(server, name), newPath()];
    let log = await Log.open(path);
    const syncing = await new Syncing(log, url).send("a", "b");
    await remove(url, "offset=1");
    await syncing.send("c");
    assert.equal(await valuesAt(url), "ac");
    await log.close();
    await remove(url, "before=3");
    log = await Log.open(path);
    await new Syncing(log, url).send("d");
    assert.equal(await valuesAt(url), "d");
    await log.close();
  }
});

test("a batch that is too large for a request is appended whole, also through a proxy that drops large requests", async () => {
  let forwardedBytes = 0;
  const proxy = createServer(async (request, response) => {
    const body = await buffer(request);
    if (body.length > 300_000) return void request.socket.destroy();
    const headers = { "content-type": `${request.headers["content-type"]}` };
    const answer = await fetch(server.url + request.url?.replace("/prefix/", ""), { method: "POST", headers, body });
    const text = await answer.text();
    const before = forwardedBytes;
    forwardedBytes += body.length;
    // Drop one response partway through the upload.
    if (before < 1e6 && forwardedBytes >= 1e6) request.socket.destroy();
    else response.writeHead(answer.status).end(text);
  });
  await once(proxy.listen(0, "127.0.0.1"), "listening");
  const small = await Server.start(newPath(), ["--body-bytes-max", "100000"]);
  try {
    const stream = await target(server, "large");
    for (const [url, at] of [[small.url], [stream.replace(server.url, `${originOf(proxy)}/prefix/`), stream]]) {
      const log = await Log.open(newPath());
      const photos = ["x", "y", "z"].map((letter) => letter.repeat(500_000));
      await Promise.all([log.append("a"), log.appendBatch(photos)]);
      await new Syncing(log, url ?? "").send("b");
      assert.ok((await valuesAt(at ?? url ?? "")) === `a${photos.join("")}b`);
      const frames = await (await fetch(`${recordsUrl(at ?? url ?? "")}?from=1&bytes_max=1`)).arrayBuffer();
      assert.equal(decodeFrames(new Uint8Array(frames))[0]?.batchRemaining, 2);
      await log.close();
    }
    assert.ok(forwardedBytes < 2e6, `the upload began again: ${forwardedBytes}`);
  } finally {
    proxy.close();
    await small.stop();
  }
});

test("a refused record is named, the records before it arrive, and the later ones once it is redacted", async () => {
  const [url, log] = [await target(server, "json", "application/json"), await Log.open(newPath())];
  await Promise.all(["1", "2", "{", "3"].map((value) => log.append(value)));
  await log.append("4", { headers: [{ name: ":closed", value: "true" }] });
  await log.append("5");
  await assert.rejects(log.syncTo(url), { kind: "Refused", message: /not valid JSON.*record at offset 2/ });
  assert.equal(await valuesAt(url), "12");
  await log.redact(2n);
  await assert.rejects(log.syncTo(url), { kind: "Refused", message: /reserved.*record at offset 4/ });
  await log.redact(4n);
  await (await new Syncing(log, url).send()).stop();
  assert.deepEqual(await (await fetch(`${url}?offset=-1`)).json(), [1, 2, 3, 5]);
  await fetch(url, { method: "POST", headers: { "stream-closed": "true" } });
  await log.append("6");
  await assert.rejects(log.syncTo(url), { kind: "Refused", message: /is closed.*no more records are sent$/ });
  await assert.rejects(log.syncTo(`${url}/missing`), { kind: "Refused", message: /does not exist/ });
  await log.close();
});

test("a function for the headers that hangs or fails is reported and called again, and another caller gets its turn", async (context) => {
  /** @type {(() => any)[]} */
  const attempts = [() => new Promise(() => {}), () => assert.fail("logged out"), () => ({ authorization: "secret\nline" })];
  shorten(context, 30_000, () => attempts.length === 3);
  const [url, log] = [await target(server, "headers"), await Log.open(newPath())];
  const syncing = await new Syncing(log, url, { headers: () => attempts.shift()?.() ?? {} }).send("a");
  assert.match(syncing.errors.join("\n"), /^.*`headers` has failed: no answer within 30 s\n.*logged out\n.*does not allow[^\n]*$/);
  assert.doesNotMatch(syncing.errors.join(), /secret/);
  await syncing.stop();

  const failing = new Syncing(log, url, { headers: () => assert.fail("logged out") });
  await failing.until(() => failing.errors.length > 0);
  await new Syncing(log, url).send("b");
  assert.equal(await valuesAt(url), "ab");
  await log.close();
});

test("`retain` removes no record that took the offset of a sent one", async (context) => {
  const [url, log] = [await target(server, "reset"), await Log.open(newPath(), { segmentBytesMax: 1 })];
  const append = (/** @type {string} */ values) => Promise.all([...values].map((value) => log.append(value)));
  await log.appendBatch([..."abc"]);
  const { fetch } = globalThis;
  let isReset = false;
  context.mock.method(globalThis, "fetch", async (/** @type {URL} */ url, /** @type {any} */ request) => {
    const answer = await fetch(url, request);
    if (request?.body?.length && !isReset) isReset = Boolean(await Promise.all([log.reset(), append("defg")]));
    return answer;
  });
  const syncing = new Syncing(log, url, { retain: true });
  await syncing.until(() => isReset);
  await syncing.send();
  assert.equal(await valuesAt(url), "abcdefg");
  await log.close();
});

test("a source belongs to its user, whose token may change, and needs the right to append", async () => {
  const tokens = newPath();
  const backend = `${execFileSync(PROGRAM, ["token", tokens, "backend", "--admin", "*", "--admin", "/"], { stdio: ["ignore", "pipe", "ignore"] })}`;
  const own = await Server.start(newPath(), ["--tokens", tokens, "--token-share", "1"]);
  const bearer = (/** @type {string} */ token) => ({ authorization: `Bearer ${token.trim()}` });
  const headersOf = async (/** @type {string} */ user, right = "append") => {
    const body = JSON.stringify({ user, [right]: ["*", "/"] });
    return bearer((await (await fetch(`${own.url}v1/tokens`, { method: "POST", headers: bearer(backend), body })).json()).token);
  };
  try {
    await fetch(`${own.url}v1/stream/list`, { method: "PUT", headers: bearer(backend) });
    for (const url of [own.url, `${own.url}v1/stream/list`]) {
      const log = await Log.open(newPath());
      await log.append("a");
      await assert.rejects(log.syncTo(url, { headers: await headersOf("al", "read") }), { kind: "Refused", message: /403/ });
      for (const [user, records] of /** @type {const} */ ([["al", 1], ["al", 1], ["bo", 2]])) {
        // The first token has expired.
        let calls = 0;
        const syncing = await new Syncing(log, url, { headers: () => (calls++ === 0 ? bearer("expired") : headersOf(user)) }).send();
        await syncing.stop();
        assert.match(syncing.errors.join(), /401/);
        const info = await fetch(recordsUrl(url).replace("/records", "/info"), { headers: bearer(backend) });
        assert.equal((await info.json()).next_offset, records);
      }
      // The batch size is limited by the tenant's share of the memory for request bodies, 2.7 MB here.
      const headers = await headersOf("al");
      await log.append("x".repeat(2_600_000));
      await (await new Syncing(log, url, { headers }).send()).stop();
      await log.append("x".repeat(2_700_000));
      await assert.rejects(log.syncTo(url, { headers }), { kind: "Refused", message: /--token-share.*offset 2/ });
      await log.close();
    }
  } finally {
    await own.stop();
  }
});
