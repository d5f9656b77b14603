// Tests what a phone does to a page, as far as Chromium can play it. webkit.test.js has the suspended tabs.

import assert from "node:assert/strict";
import { execFileSync, spawnSync } from "node:child_process";
import { existsSync, mkdirSync, readdirSync, symlinkSync } from "node:fs";
import { join } from "node:path";
import { after, afterEach, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";

import { build } from "esbuild";

import { Scratch, Server } from "./program.js";
import { Site, serveBundled } from "./site.js";

/** @typedef {import("playwright-core").Page} Page */

const NOTES = Number(process.env["PROGLOG_NOTES"] ?? 40);
const RELEASES = { "0.4.0": "f38db0cf", "0.7.0": "2d86264d" };
const NO_NETWORK = `const own = fetch; globalThis.fetch = (url, init) => (String(url).includes("/v1/") ? Promise.reject(new Error("no network")) : own(url, init))`;

const WWW = fileURLToPath(new URL("..", import.meta.url));
const scratch = new Scratch();
/** Links to the files of `WWW`. The web server lets none of them be cached. */
const served = join(scratch.path, "www");
/** @type {Site} */
let site;
/** @type {Server} */
let server;
/** Whether the site's own files cannot be loaded. */
let isOffline = false;

before(async () => {
  mkdirSync(served);
  for (const name of readdirSync(WWW)) symlinkSync(join(WWW, name), join(served, name));
  const web = await serveBundled(served);
  web.prependListener("request", ({ socket }) => isOffline && socket.destroy());
  site = await Site.startPlain(join(scratch.path, "profile"), web);
  server = await Server.start(join(scratch.path, "server"), ["--engine", "native", "--allow-origin", site.origin], undefined, "ignore");
});

after(async () => {
  await Promise.all([site?.stop(), server?.kill()]);
  await scratch.remove();
});

afterEach(() => ((isOffline = false), site.closePages()));

/** Evaluates an expression in a page. @param {Page} page @param {string} expression @returns {Promise<any>} */
const run = (page, expression) => page.evaluate(`(async () => ${expression})()`);
const urlOf = (/** @type {string} */ stream) => `${server.url}v1/stream/${stream}`;
const messages = async (/** @type {string} */ stream) => (await fetch(`${urlOf(stream)}?offset=-1`)).json().catch(() => []);

/** @param {() => Promise<unknown>} get @param {unknown} expected */
async function becomes(get, expected) {
  let found = await get();
  for (const end = Date.now() + 60_000; Date.now() < end && JSON.stringify(found) !== JSON.stringify(expected); found = await get()) await sleep(20);
  assert.deepEqual(found, expected);
}

/**
 * Opens a tab whose `open(stream, options)` gives it a `replica` and its values, `shown`. `workers` has those that it has started.
 *
 * @param {string} [prelude] runs in each worker first
 */
async function newTab(prelude) {
  const page = await site.newPage();
  const script = async (/** @type {any} */ { streams, prelude }) => {
    const [all, path] = [/** @type {any} */ (globalThis), "/src/replica.js"];
    const [{ Device, Replica }, own] = [await import(path), `${location.origin}/src/replica/worker.js`];
    const blobOf = (/** @type {string} */ text) => URL.createObjectURL(new Blob([text], { type: "text/javascript" }));
    const url = prelude ? blobOf(`import "${blobOf(prelude)}"; import "${own}";`) : own;
    const worker = () => all.workers[all.workers.push(new Worker(url, { type: "module" })) - 1];
    Object.assign(all, { Device, Replica, worker, workers: [] });
    all.open = async (/** @type {string} */ stream, /** @type {object} */ options) => {
      all.replica = await Replica.open(streams + stream, { user: stream, create: true, worker, ...options });
      all.replica.watch((/** @type {any[]} */ list, /** @type {any} */ { value }) => [...list, value], [], (/** @type {any[]} */ list) => (all.shown = list));
    };
  };
  await page.evaluate(script, { streams: urlOf(""), prelude });
  return page;
}

/** Counts the tabs that have files open, or wait for that. @param {Page} page */
function fileUsers(page) {
  return run(page, "Object.values(await navigator.locks.query()).flat().filter(({ name }) => name.includes(':files:')).length");
}

test("a hidden tab holds no files between its tasks, and still appends, sends and receives", async () => {
  const page = await newTab();
  await run(page, "(globalThis.log = await proglog.Log.open('hidden'), await log.append('buffered', { durability: 'buffered' }), open('hidden'))");
  assert.equal(await fileUsers(page), 2);
  await (await site.newEmptyPage()).bringToFront();
  for (const value of ["a", "b"]) {
    await becomes(() => fileUsers(page), 0);
    await run(page, `Promise.all([log.append("${value}"), replica.append("${value}")])`);
  }
  await becomes(() => messages("hidden"), ["a", "b"]);
  await becomes(() => fileUsers(page), 0);
  await fetch(urlOf("hidden"), { method: "POST", headers: { "content-type": "application/json" }, body: '"theirs"' });
  await becomes(() => run(page, "[shown, Number(log.durableOffset)]"), [["a", "b", "theirs"], 3]);
  await becomes(() => fileUsers(page), 0);
});

test("an append in a hidden tab rereads neither the log nor its removed segments, and is stored once", async () => {
  const page = await site.newPage();
  await page.evaluate(async () => {
    const { Log } = /** @type {any} */ (globalThis).proglog;
    const leader = await Log.open("large", { workerUrl: "/test/reading_worker.js", segmentBytesMax: 4e6 });
    for (let n = 0; n < 3; n++) await leader.appendBatch(Array(300).fill("x".repeat(10_000)));
    await leader.truncateBefore(300n);
    const numbered = (/** @type {bigint[]} */ ...sequences) => leader.appendBatch(sequences.map((sequence) => ({ value: "", producer: { id: "p", sequence } })));
    await numbered(1n);
    const channel = new BroadcastChannel("bytes read");
    const takeBytes = () => new Promise((resolve) => {
      channel.onmessage = ({ data }) => resolve(data);
      channel.postMessage(0);
    });
    Object.assign(globalThis, { leader, numbered, takeBytes });
  });
  await (await site.newEmptyPage()).bringToFront();
  // The follower goes last, because it takes over from a leader that is slow to answer.
  for (const call of ["numbered(2n, 3n)", "(await proglog.Log.open('large')).append('a')"]) {
    await becomes(() => fileUsers(page), 0);
    const bytes = await run(page, `(await takeBytes(), await ${call}, takeBytes())`);
    assert.ok(bytes < 2.5e6, `${call} read ${bytes} bytes`);
  }
  await becomes(() => fileUsers(page), 0);
  assert.deepEqual(await run(page, "numbered(2n, 3n)"), [901n, 902n]);
  assert.equal(await run(page, "numbered(3n, 4n).catch(({ kind }) => kind)"), "SequenceConflict");
});

test("a hidden tab leaves a long download until it is shown", async () => {
  for (let n = 0; n < 12; n++) await fetch(urlOf(`later/${n}`), { method: "PUT", body: "text" });
  const page = await newTab();
  await (await site.newEmptyPage()).bringToFront();
  await run(page, `void (globalThis.device = await Device.open({ user: "later", keep: "${urlOf("later/")}" }))`);
  await becomes(async () => [await run(page, "device.status.behind"), await fileUsers(page)], [12, 0]);
  await page.bringToFront();
  await run(page, "device.settled()");
});

test("a visible tab takes over the shipping of a hidden one, which hangs", async () => {
  await fetch(urlOf("shipped"), { method: "PUT", headers: { "content-type": "application/json" } });
  const ship = `(globalThis.log = await proglog.Log.open('shipped'), await log.append('1'), void log.syncTo("${urlOf("shipped")}"))`;
  const hidden = await site.newPage();
  await run(hidden, "void (globalThis.fetch = () => ((globalThis.hangs = true), new Promise(() => {})))");
  await run(hidden, ship);
  await becomes(() => run(hidden, "globalThis.hangs"), true);
  const visible = await site.newPage();
  await visible.bringToFront();
  await run(visible, ship);
  await becomes(() => messages("shipped"), [1, 1]);
});

test("a replica whose worker ends comes back without a network, and never counts too few records", async () => {
  const page = await newTab();
  await run(page, "(await open('ended', { online: false }), await replica.appendBatch([{ value: 1 }, { value: 2 }]))");
  await run(page, "(globalThis.counts = [], [replica, await Device.open({ user: 'ended', worker })].forEach((one) => one.onStatus(({ pending }) => counts.push(pending))))");
  // The spare worker has its module.
  await becomes(async () => page.workers()[1]?.evaluate("performance.getEntriesByType('resource').some(({ name }) => name.endsWith('.wasm'))"), true);
  isOffline = true;
  await run(page, "(workers[0].terminate(), replica.append(3))");

  await run(page, "workers[1].terminate()");
  await becomes(() => run(page, "[replica.status.error?.kind, replica.status.pending]"), ["Io", 3]);
  isOffline = false;
  await run(page, "(await replica.append(4), replica.connect(), replica.settled())");
  assert.deepEqual([await messages("ended"), await run(page, "counts.slice(0, counts.indexOf(4)).every((count) => count >= 2)")], [[1, 2, 3, 4], true]);
});

test("deleted site data is reported even if another tab has created the files again", async () => {
  const page = await newTab();
  await run(page, "(await open('deleted', { online: false }), await replica.append(1))");
  await run(page, "(await (await (await navigator.storage.getDirectory()).getDirectoryHandle('proglog')).removeEntry('site', { recursive: true }), workers[0].terminate())");
  await becomes(() => run(page, "[replica.status.error?.kind, replica.status.pending]"), ["Closed", 1]);
});

test("a device that was frozen during a logout closes, and downloads nothing", async () => {
  await fetch(urlOf("left/1"), { method: "PUT", body: "secret" });
  const page = await newTab();
  await run(page, `(globalThis.device = await Device.open({ user: "left", keep: "${urlOf("left/")}" }), device.settled())`);
  const [session, other] = [await site.session(page), await newTab()];
  await other.bringToFront();
  await session.send("Page.setWebLifecycleState", { state: "frozen" });
  await run(other, "Replica.removeAll({ user: 'left' })");
  await session.send("Page.setWebLifecycleState", { state: "active" });
  await becomes(() => run(page, "device.replicas().then((all) => all.length, ({ kind }) => kind)"), "Closed");
});

const NEEDS_HISTORY = { skip: spawnSync("git", ["cat-file", "-e", RELEASES["0.7.0"]], { cwd: WWW }).status !== 0 && "Git's history lacks the releases" };

/** Opens a tab whose `Log` and `Replica` are those of a release, with today's wasm module. @param {keyof typeof RELEASES | "current"} version */
async function tabOf(version) {
  const [page, cwd] = [await site.newEmptyPage(), join(served, version)];
  if (!existsSync(cwd) && version === "current") symlinkSync(WWW, cwd);
  if (!existsSync(cwd) && version !== "current") {
    mkdirSync(cwd);
    execFileSync("tar", ["-xf", "-"], { cwd, input: execFileSync("git", ["archive", RELEASES[version], "src", "frame.js"], { cwd: WWW, maxBuffer: Infinity }) });
    symlinkSync(join(WWW, "dist"), join(cwd, "dist"));
  }
  await page.bringToFront();
  await run(page, `void Object.assign(globalThis, await import("/${version}/src/index.js"), await import("/${version}/src/replica.js"))`);
  // Stay visible, so that the first tab goes on leading.
  await run(page, "void Object.defineProperty(document, 'visibilityState', { value: 'visible' })");
  return page;
}

test("a tab of 0.7.0 shares a log and a replica in both roles, and one that is too old is refused", NEEDS_HISTORY, async () => {
  for (const [first, second, expected] of /** @type {const} */ ([
    ["0.7.0", "current", ["follower", "stored"]],
    ["current", "0.7.0", ["follower", "stored"]],
    ["0.4.0", "current", ["too old", "too old"]],
    ["current", "0.4.0", ["follower", "too old"]],
  ])) {
    const [user, leader] = [`${first}-${second}`, await tabOf(first)];
    const uses = [
      `Log.open("${user}").then(async (opened) => (await (globalThis.log = opened).append("x"), log.role))`,
      `Replica.open("${urlOf(user)}", { user: "${user}", create: true }).then(async (opened) => (await (globalThis.replica = opened).append(1), "stored"))`,
    ];
    const use = (/** @type {Page} */ page) => Promise.all(uses.map((call) => run(page, `${call}.catch(({ message }) => /too old/.exec(message)?.[0] ?? message)`)));
    assert.deepEqual([await use(leader), await use(await tabOf(second))], [["leader", "stored"], expected]);
    const counts = expected.map((outcome) => (outcome === "too old" ? 1 : 2));
    assert.deepEqual([await run(leader, "(await replica.settled(), Number(await log.append('y')))"), (await messages(user)).length], counts);
    await site.closePages();
  }
});

test("under a new leader, a frozen tab goes on with its shared note, unless that was removed", NEEDS_HISTORY, async () => {
  for (const [version, call] of /** @type {const} */ ([["0.7.0", "nothing"], ["current", "remove"], ["current", "removeAll"]])) {
    const [url, page] = [urlOf(`${call}/1`), await newTab()];
    await fetch(url, { method: "PUT", headers: { "content-type": "application/json" }, body: '"secret"' });
    await run(page, `(globalThis.device = await Device.open({ user: "${call}", keep: "${urlOf(`${call}/`)}" })).settled()`);
    await run(page, `(await open("${call}/1", { user: "${call}" }), await replica.settled(), device.close())`);
    // Play only the events, so that the append below is made before the tab knows its leader.
    await run(page, "document.dispatchEvent(new Event('freeze'))");
    const leader = await tabOf(version);
    await run(leader, `Replica.${call}?.(${call === "remove" ? `"${url}",` : ""} { user: "${call}" })`);
    await run(leader, `void (await Replica.open("${urlOf("other")}", { user: "${call}", online: false }))`);
    const outcome = await run(page, "(document.dispatchEvent(new Event('resume')), replica.append('more').then(() => replica.settled()).then(() => shown, ({ kind }) => kind))");
    assert.deepEqual(outcome, call === "nothing" ? ["secret", "more"] : "Closed");
    await site.closePages();
  }
});

test("no summary or rebase replaces a record that could not be read", async () => {
  const contents = 'export { Doc } from "yjs"; export { ProglogProvider } from "./src/adapters/yjs.js";';
  const replica = { alias: { "proglog/replica": "/src/replica.js" }, external: ["/src/replica.js"] };
  await build({ stdin: { contents, resolveDir: WWW }, ...replica, bundle: true, format: "esm", tsconfigRaw: {}, outfile: join(served, "yjs.js") });
  const [page, type] = [await newTab(), "application/octet-stream"];
  await fetch(urlOf("unread"), { method: "PUT", headers: { "content-type": type }, body: "neither JSON nor Yjs" });
  await run(page, `import("/yjs.js").then(({ Doc, ProglogProvider }) => (globalThis.provider = new ProglogProvider("${urlOf("unread")}", new Doc(), { presence: false })).settled())`);
  await assert.rejects(run(page, "provider.summarize()"), /record 0 /);
  await assert.rejects(run(page, "(await open('unread', { user: '' }), await replica.settled(), replica.summarize(() => 'nothing'))"), /record 0 is not JSON/);

  const reopen = (/** @type {string} */ options) => run(page, `(replica.disconnect(), await replica.close(), open('unread', { rebase: (pending) => pending, ${options} }))`);
  await reopen(`type: "${type}", online: false`);
  await run(page, "replica.append(Uint8Array.of(255))");
  await reopen("");
  await becomes(() => run(page, "`${replica.status.error}`.includes('a pending record is not JSON')"), true);
  await reopen(`type: "${type}"`);
  await becomes(() => run(page, "[shown.map((bytes) => bytes[0]), replica.status.pending]"), [[110, 255], 0]);
});

test("a shared note is removed from a full storage, and does not come back", async () => {
  for (let n = 0; n < 40; n++) await fetch(urlOf(`tight/${n}`), { method: "PUT", body: "x".repeat(50_000) });
  const [page, options] = [await newTab(), `{ user: "tight", keep: "${urlOf("tight/")}" }`];
  await run(page, `(globalThis.device = await Device.open(${options}), await device.settled(), device.close())`);
  const session = await site.session(page);
  await session.send("Storage.overrideQuotaForOrigin", { origin: site.origin, quotaSize: 1 });
  await run(page, `Replica.remove("${urlOf("tight/7")}", { user: "tight" })`).finally(() => session.send("Storage.overrideQuotaForOrigin", { origin: site.origin }));
  const next = await newTab(NO_NETWORK);
  const urls = await run(next, `Array.fromAsync((await (await Device.open({ ...${options}, worker })).documents()).documents, ({ url }) => url)`);
  assert.ok(!urls.includes(urlOf("tight/7")) && urls.length > 0);
});

test("a logout that is interrupted is finished by the next visit", async () => {
  await fetch(urlOf("torn/1"), { method: "PUT", headers: { "content-type": "application/json" }, body: '"secret"' });
  const page = await newTab(`FileSystemDirectoryHandle.prototype.removeEntry = () => new Promise(() => new BroadcastChannel("removing").postMessage(0))`);
  await run(page, `(await Device.open({ user: "torn", worker, keep: "${urlOf("torn/")}" })).settled()`);
  await run(page, `new Promise((begun) => ((globalThis.removing = new BroadcastChannel("removing")).onmessage = () => begun(), Replica.removeAll({ user: "torn" })))`);
  await page.close();
  const next = await newTab();
  await run(next, "open('torn/1', { user: 'torn', online: false })");
  await becomes(() => run(next, "globalThis.shown"), []);
});

test("a note that was created without a network is sent, although it was read since", async () => {
  const page = await newTab(NO_NETWORK);
  await run(page, "(await open('peek'), await replica.append(1), await replica.close(), await open('peek', { create: false }), replica.close())");
  await page.close();
  await run(await newTab(), "void (await Device.open({ user: 'peek' }))");
  await becomes(() => messages("peek"), [1]);
});

test("a device asks for a new token when it has read a note that its feed lacks", async () => {
  const write = (/** @type {string} */ method) => fetch(urlOf("granted/1"), { method, body: method });
  await write("PUT");
  // The first token gets the feed of an empty prefix.
  const page = await newTab(`const own = fetch;
    globalThis.fetch = (url, init) => own(init?.headers?.authorization === "Bearer first" ? String(url).replace("prefix=", "prefix=none") : url, init)`);
  await run(page, `(globalThis.device = await Device.open({ user: "granted", worker, token: () => globalThis.token ?? "first", keep: "${urlOf("granted/")}" })).settled()`);
  await run(page, "(globalThis.token = 'second', await open('granted/1', { user: 'granted', type: 'text/plain' }), await replica.settled(), replica.close())");
  await write("POST");
  await becomes(() => run(page, "Array.fromAsync((await device.documents()).documents, ({ entries }) => entries.map(({ value }) => value))"), [["PUT", "POST"]]);
});

test("a busy file is waited for under Safari's name for that error", async () => {
  const page = await newTab(`const own = FileSystemFileHandle.prototype.createSyncAccessHandle;
    let busy = 10;
    FileSystemFileHandle.prototype.createSyncAccessHandle = function () {
      return busy-- > 0 ? Promise.reject(new DOMException("The object is in an invalid state.", "InvalidStateError")) : own.call(this);
    };`);
  await run(page, "(await open('busy'), await replica.append(1), replica.settled())");
  assert.deepEqual(await messages("busy"), [1]);
});

test("a missing feature is named, or replaced by memory where that is allowed", async () => {
  const outcome = "then(() => replica.append(1)).then(() => (replica.status.isInMemory ? 'memory' : 'files'), ({ kind, message }) => `${kind}: ${message}`)";
  const refuse = "FileSystemFileHandle.prototype.createSyncAccessHandle = () => Promise.reject(new DOMException('', 'NotSupportedError'))";
  /** @type {[inPage: string, inWorker: string, plain: RegExp, withMemory?: RegExp][]} */
  const cases = [
    ["delete globalThis.WebAssembly", "", /^Unsupported: WebAssembly/],
    ["0", "delete globalThis.WebAssembly", /^Unsupported: .*WebAssembly/],
    ["delete Navigator.prototype.locks", "", /^Unsupported: .*Web Locks/],
    ["delete globalThis.BroadcastChannel", "", /^Unsupported: .*BroadcastChannel/],
    ["delete Crypto.prototype.subtle", "", /^Unsupported: .*Web Crypto/],
    ["0", "delete FileSystemFileHandle.prototype.createSyncAccessHandle", /^Unsupported: .*store files/, /^memory/],
    ["0", refuse, /^Unsupported: .*store files/, /^memory/],
    ["delete StorageManager.prototype.estimate", "Object.defineProperty(globalThis, 'indexedDB', { value: undefined })", /^files/],
  ];
  for (const [n, [inPage, inWorker, plain, withMemory = plain]] of cases.entries()) {
    const page = await newTab(inWorker);
    await run(page, inPage);
    assert.match(await run(page, `open('missing ${n}').${outcome}`), plain);
    assert.match(await run(page, `open('allowed ${n}', { memory: true }).${outcome}`), withMemory);
    await page.close();
  }
});

test(`a new device opens ${NOTES} notes offline, and a start after 10 changes costs only those`, async (t) => {
  const put = (/** @type {string} */ method, /** @type {number} */ n, /** @type {string} */ text) => {
    return fetch(urlOf(`kept/${n}`), { method, headers: { "content-type": "application/json" }, body: JSON.stringify(text) });
  };
  for (let n = 0; n < NOTES; n++) await put("PUT", n, `text ${n}`);
  /** Opens a device until it has settled, and returns what its worker has done. */
  const visit = async () => {
    const page = await newTab(`const counts = new BroadcastChannel("counts");
      for (const [owner, name] of [[globalThis, "fetch"], [FileSystemSyncAccessHandle.prototype, "flush"]]) {
        const own = owner[name];
        owner[name] = function (...args) {
          if (!String(args[0]).endsWith(".wasm")) counts.postMessage(name);
          return own.apply(this, args);
        };
      }`);
    await run(page, `void ((globalThis.counts = new BroadcastChannel("counts")).onmessage = ({ data }) => (counts[data] = (counts[data] ?? 0) + 1))`);
    const sinceMs = Date.now();
    await run(page, `(globalThis.device = await Device.open({ user: "kept", worker, keep: "${urlOf("kept/")}" }), await device.settled(), device.close())`);
    const [requests, flushes] = await run(page, "[counts.fetch, counts.flush]");
    const seconds = (Date.now() - sinceMs) / 1000;
    t.diagnostic(`${requests} requests and ${flushes} flushes in ${seconds} s`);
    await page.close();
    return { requests, flushes, seconds };
  };
  const first = await visit();
  // Each second can add some: a slow request is repeated, and a slow answer is stored in parts.
  assert.ok(first.requests <= 6 + first.seconds && first.flushes <= 50 + NOTES / 20 + 8 * first.seconds, JSON.stringify(first));
  for (let n = 0; n < 10; n++) await put("POST", n, "more");
  const { requests, flushes, seconds } = await visit();
  assert.ok(requests <= 6 + seconds && flushes <= 30 + 8 * seconds, `${requests} requests and ${flushes} flushes in ${seconds} s`);

  const page = await newTab();
  await run(page, "open('kept/0', { user: 'kept', online: false })");
  for (let n = 0; n < NOTES; n++) {
    await run(page, `(globalThis.before = replica, globalThis.shown = undefined, await open("kept/${n}", { user: "kept", online: false }), before.close())`);
    await becomes(() => run(page, "[replica.isDownloaded, shown]"), [true, [`text ${n}`, ...(n < 10 ? ["more"] : [])]]);
  }
});

test("downloads stop before a quota that the browser does not report, and leave room for the user's records", async () => {
  for (let n = 0; n < 50; n++) await fetch(urlOf(`large/${n}`), { method: "PUT", body: new Uint8Array(1 << 20) });
  const page = await newTab();
  const session = await site.session(page);
  await session.send("Storage.overrideQuotaForOrigin", { origin: site.origin, quotaSize: (await run(page, "(await navigator.storage.estimate()).usage")) + (60 << 20) });
  await run(page, `void (globalThis.device = await Device.open({ user: "large", worker, keep: "${urlOf("large/")}" }))`);
  await becomes(() => run(page, "device.status.error?.message.split(',')[0]"), "downloads have stopped");
  await run(page, "(await open('mine', { user: 'large', online: false }), replica.append('x'.repeat(4 << 20)))");
  assert.deepEqual(await run(page, "[device.status.pending, device.status.behind > 0]"), [1, true]);
  await session.send("Storage.overrideQuotaForOrigin", { origin: site.origin });
});
