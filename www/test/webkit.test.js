// Tests the log, the replica and the demo in WebKitGTK, also in the situations of an iPhone.
// With PAGE=files, the demo comes from its source files.
//
// WebKitGTK is a port of Safari's engine to Linux. JavaScript, WebAssembly, module workers, Web Locks, BroadcastChannel, IndexedDB and the
// file system's directories are WebKit's own. The rest is replaced:
//
// * WebKitGTK has no sync access handles. A stand-in keeps the bytes on the test's server, and imitates the locks and errors in WebKit's
//   source. So nothing here shows the durability, speed or quota of Safari's files.
// * SIGSTOP stands in for iOS suspending a tab, once the tab is idle. It does not show whether a tab has time to finish its work.
// * SIGKILL stands in for iOS ending the storage process. It does not show what a real file keeps of a write in progress.
// * libsoup makes the requests, over plain HTTP on loopback. That leaves out TLS, HTTP/2, a change of network, and WebKit's bug 322545,
//   which holds back the end of a response and is not in 2.50.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { mkdirSync } from "node:fs";
import { connect, createServer } from "node:net";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { isDeepStrictEqual } from "node:util";

import { PROGRAM, Scratch, Server } from "./program.js";
import { originOf, serve } from "./site.js";
import { Browser } from "./webkit/browser.js";
import { startFront } from "./webkit/front.js";

/** @import { AddressInfo, Socket } from "node:net" */
/** @import { TestContext } from "node:test" */
/** @import { Options, Replica } from "../src/replica.js" */
/** @import { Tab } from "./webkit/browser.js" */

/**
 * The page's global object, for the scripts that run there. `shown` has the replica's values, with a "?" after pending
 * ones, and `pendings` has each `status.pending` that it has reported.
 *
 * @type {{ log: import("../src/index.js").Log, replica: Replica, shown: string[], pendings: number[] }}
 */
const self = /** @type {any} */ (globalThis);

/** How long a test waits for a condition. */
const SHOWN_MS_MAX = Number(process.env["SHOWN_MS_MAX"] ?? 120_000);
const IN_WEBKIT = { timeout: 2 * SHOWN_MS_MAX, skip: process.platform !== "linux" && "WebKitGTK needs Linux" };

/** The same calls for a log and a replica. */
const LOG = {
  /** @type {(tab: Tab, name: string) => Promise<void>} */
  open: (tab, name) => tab.evaluate(async (path, name) => void (self.log = await (await import(path)).Log.open(name)), "/src/index.js", name),
  /** @param {Tab} tab @param {string} value */
  append: (tab, value) => tab.evaluate(async (value) => void (await self.log.append(value)), value),
  /** @param {Tab} tab */
  values: (tab) =>
    tab.evaluate(async () => {
      const values = [];
      for await (const { value } of self.log.scan()) values.push(new TextDecoder().decode(value));
      return values;
    }),
};

/** @type {typeof LOG} */
const REPLICA = {
  open: (tab, name) => openReplica(tab, urlOf(name)),
  append: (tab, value) => tab.evaluate(async (value) => void (await self.replica.append(value)), value),
  values: (tab) => tab.evaluate(() => self.shown),
};

const scratch = new Scratch();
/** The package's files as they are. */
const plainSite = await serve();
/** The same, with the stand-in for access handles. */
const site = await startFront(originOf(plainSite));
/** @type {Server} */
let server;

before(async () => {
  const origins = [plainSite, site].flatMap((it) => ["--allow-origin", originOf(it)]);
  server = await Server.start(join(scratch.path, "server"), ["--engine", "native", ...origins], undefined, "ignore");
});

after(async () => {
  plainSite.close();
  site.close();
  await server?.kill();
  await scratch.remove();
});

test("a log keeps its records through a reload, is shared by two tabs, and exports what the program reads", IN_WEBKIT, async (t) => {
  const browser = await startBrowser(t);
  const first = await browser.newTab(originOf(site));
  await LOG.open(first, "orders");
  await LOG.append(first, "paid");
  assert.equal(await first.evaluate(async () => new TextDecoder().decode((await self.log.read(0n))?.value)), "paid");
  await first.reload();
  await LOG.open(first, "orders");
  assert.deepEqual(await LOG.values(first), ["paid"]);

  const second = await browser.newTab(originOf(site));
  await LOG.open(second, "orders");
  await LOG.append(second, "picked");
  await LOG.append(first, "packed");
  await second.close();
  await LOG.append(first, "shipped");
  assert.deepEqual(await LOG.values(first), ["paid", "picked", "packed", "shipped"]);

  const tar = await first.evaluate(async () => [...new Uint8Array(await (await self.log.export()).arrayBuffer())]);
  const directory = join(scratch.path, "export");
  mkdirSync(directory);
  execFileSync("tar", ["-x", "-C", directory], { input: Uint8Array.from(tar) });
  assert.equal(execFileSync(PROGRAM, ["read", directory, "3"], { encoding: "utf8" }), "shipped\n");
});

test("two tabs share a replica, which keeps unsent records through a reload and sends each once", IN_WEBKIT, async (t) => {
  const browser = await startBrowser(t);
  const first = await browser.newTab(originOf(site));
  await openReplica(first, urlOf("tabs"), { online: false });
  await REPLICA.append(first, "first");
  await first.reload();
  await openReplica(first, urlOf("tabs"), { online: false });
  const second = await browser.newTab(originOf(site));
  await openReplica(second, urlOf("tabs"), { online: false });
  await REPLICA.append(second, "second");
  await allShow(REPLICA, [first, second], ["first?", "second?"]);

  await connectReplica(second);
  await post("tabs", "elsewhere");
  await allShow(REPLICA, [first, second], ["first", "second", "elsewhere"]);
  await second.close();
  await first.show();
  await REPLICA.append(first, "alone");
  await connectReplica(first);
  await allShow(REPLICA, [first], ["first", "second", "elsewhere", "alone"]);
  assert.deepEqual(await messages("tabs"), ["first", "second", "elsewhere", "alone"]);
});

test("without files, a log is unsupported, and the replicas of two tabs sync from memory", IN_WEBKIT, async (t) => {
  const browser = await startBrowser(t, { hasFiles: false });
  const tabs = [await browser.newTab(originOf(plainSite)), await browser.newTab(originOf(plainSite))];
  for (const [n, tab] of tabs.entries()) {
    assert.match(await failureToOpen(tab, "Log", "none"), /^Unsupported: /);
    await openReplica(tab, urlOf("memory"), { memory: true });
    assert.equal(await tab.evaluate(() => self.replica.status.isInMemory), true);
    await REPLICA.append(tab, `tab ${n}`);
    await connectReplica(tab);
  }
  await allShow(REPLICA, tabs, ["tab 0", "tab 1"]);
  assert.deepEqual(await messages("memory"), ["tab 0", "tab 1"]);
});

test("the demo's devices edit one list, offline and online, through a reload and in a second tab", IN_WEBKIT, async (t) => {
  if (process.env["PAGE"] === "files") await server.serveFiles();
  const front = await startFront(server.url);
  const browser = await startBrowser(t);
  t.after(() => front.close());
  const first = await browser.newTab(originOf(front));
  await click(first, ".controls [name=append] button");
  const values = () => Array.from(document.querySelectorAll("[data-call=read] samp"), (it) => it.textContent);
  await becomes(() => first.evaluate(values), ['"hello world"', '"hello world"']);
  await first.evaluate(() => void (location.hash = "#/demo"));
  await click(first, ".demo [name=start]");
  await demoShows(first, "live 0 pending: bread coffee lemons", "live 0 pending: bread coffee lemons");

  await click(first, "[data-device=Phone] [name=network]");
  await demoShows(first, "live 0 pending: bread coffee lemons", "offline 0 pending: bread coffee lemons");
  await first.evaluate(() => {
    const input = /** @type {HTMLInputElement} */ (document.querySelector("[data-device=Phone] [name=item]"));
    input.value = "milk";
    input.form?.requestSubmit();
  });
  await click(first, "[data-device=Laptop] [aria-label='Delete lemons']");
  const isApart = (/** @type {Tab} */ tab) => demoShows(tab, "live 0 pending: bread coffee", "offline 1 pending: bread coffee lemons milk");
  await isApart(first);
  await first.reload();
  await isApart(first);

  const second = await browser.newTab(`${originOf(front)}/#/demo`);
  await isApart(second);
  await click(second, "[data-device=Phone] [name=network]");
  for (const tab of [second, first]) {
    await tab.show();
    await demoShows(tab, "live 0 pending: bread coffee milk", "live 0 pending: bread coffee milk");
  }
});

for (const [noun, subject] of Object.entries({ log: LOG, replica: REPLICA })) {
  test(`a new tab opens a ${noun} beside a suspended one, which goes on when it wakes`, IN_WEBKIT, async (t) => {
    const browser = await startBrowser(t);
    const old = await browser.newTab(originOf(site));
    await subject.open(old, "suspended");
    await subject.append(old, "before");
    const fresh = await browser.newTab(originOf(site));
    // The hidden tab still works. A phone suspends it some seconds later.
    await subject.append(old, "hidden");
    await allShow(subject, [old], ["before", "hidden"]);
    await suspendWhenIdle(old, fresh);

    await subject.open(fresh, "suspended");
    await subject.append(fresh, "beside");
    await allShow(subject, [fresh], ["before", "hidden", "beside"]);
    old.resume();
    await old.show();
    await subject.append(old, "woken");
    await subject.append(fresh, "last");
    const all = ["before", "hidden", "beside", "woken", "last"];
    await allShow(subject, [old, fresh], all);
    if (subject === REPLICA) assert.deepEqual(await messages("suspended"), all);
  });
}

test("a log goes on when the storage process is killed, twice", IN_WEBKIT, async (t) => {
  const browser = await startBrowser(t);
  const tab = await browser.newTab(originOf(site));
  await LOG.open(tab, "killed");
  await LOG.append(tab, "before");
  await killStorageAndRecover(browser, tab);
  await LOG.append(tab, "between");
  // This append does not wait for the recovery.
  await browser.killStorage();
  await LOG.append(tab, "after");
  assert.deepEqual(await LOG.values(tab), ["before", "between", "after"]);
  await tab.reload();
  await LOG.open(tab, "killed");
  assert.deepEqual(await LOG.values(tab), ["before", "between", "after"]);
});

test("a replica goes on when the storage process is killed, twice, and its pending count never falls", IN_WEBKIT, async (t) => {
  const browser = await startBrowser(t);
  const tab = await browser.newTab(originOf(site));
  await openReplica(tab, urlOf("killed"), { online: false });
  await REPLICA.append(tab, "before");
  await killStorageAndRecover(browser, tab);
  await REPLICA.append(tab, "between");
  // This append does not wait for the recovery.
  await browser.killStorage();
  await REPLICA.append(tab, "after");
  await allShow(REPLICA, [tab], ["before?", "between?", "after?"]);
  await becomes(() => tab.evaluate(() => self.pendings.at(-1)), 3);
  const pendings = await tab.evaluate(() => self.pendings);
  assert.deepEqual(pendings, pendings.toSorted());

  await connectReplica(tab);
  await allShow(REPLICA, [tab], ["before", "between", "after"]);
  assert.deepEqual(await messages("killed"), ["before", "between", "after"]);
});

test("a woken page whose connection has died silently catches up without a timeout", IN_WEBKIT, async (t) => {
  const browser = await startBrowser(t, { hasFiles: false });
  const relay = await startRelay(t);
  const tab = await browser.newTab(originOf(plainSite));
  await openReplica(tab, `${relay.origin}/v1/stream/woken`, { memory: true, workerUrl: "/test/webkit/without_timeouts.js" });
  await connectReplica(tab);
  await post("woken", "awake");
  await allShow(REPLICA, [tab], ["awake"]);
  await browser.newTab(originOf(plainSite));
  await becomes(() => tab.evaluate(() => document.visibilityState), "hidden");

  tab.suspend();
  assert.ok(relay.silence() > 0);
  await post("woken", "asleep");
  tab.resume();
  await tab.show();
  await allShow(REPLICA, [tab], ["awake", "asleep"]);
});

test("without WebAssembly, a log and a replica are unsupported", IN_WEBKIT, async (t) => {
  const browser = await startBrowser(t, { hasWasm: false });
  const tab = await browser.newTab(originOf(site));
  assert.equal(await tab.evaluate(() => typeof WebAssembly), "undefined");
  assert.match(await failureToOpen(tab, "Log", "none"), /^Unsupported: .*WebAssembly/);
  assert.match(await failureToOpen(tab, "Replica", urlOf("none"), { memory: true }), /^Unsupported: .*WebAssembly/);
});

/**
 * Relays connections to the server. `silence` makes the live connections drop all further bytes, and returns their number.
 *
 * @param {TestContext} t
 */
async function startRelay(t) {
  /** @type {Map<Socket, Socket>} */
  const live = new Map();
  const relay = createServer((near) => {
    const far = connect(Number(new URL(server.ownUrl).port), "127.0.0.1");
    near.pipe(far).pipe(near);
    near.on("data", (bytes) => bytes.includes("POST /v1/follow") && live.set(near, far));
    near.on("error", () => {}).on("close", () => far.destroy());
    far.on("error", () => near.destroy());
  });
  await once(relay.listen(0, "127.0.0.1"), "listening");
  t.after(() => relay.close());
  const silence = () => {
    for (const socket of [...live].flat()) socket.unpipe().resume();
    return live.size;
  };
  return { origin: `http://127.0.0.1:${/** @type {AddressInfo} */ (relay.address()).port}`, silence };
}

/**
 * Suspends a hidden tab at a moment when it does not hold the files lock.
 *
 * @param {Tab} hidden
 * @param {Tab} observer
 */
async function suspendWhenIdle(hidden, observer) {
  const isIdle = async () => !(await heldLocks(observer)).some((name) => name.endsWith(":files:"));
  for (;;) {
    await becomes(isIdle, true);
    hidden.suspend();
    if (await isIdle()) return;
    hidden.resume();
  }
}

/**
 * Kills the storage process once the tab's worker watches it, and waits until the tab has replaced that worker by itself.
 *
 * @param {Browser} browser
 * @param {Tab} tab
 */
async function killStorageAndRecover(browser, tab) {
  const workerLock = async () => (await heldLocks(tab)).find((name) => name.includes(":worker:"));
  await becomes(() => tab.evaluate(async () => (await indexedDB.databases()).length), 1);
  const before = await workerLock();
  await browser.killStorage();
  await becomes(async () => ![before, undefined].includes(await workerLock()), true);
}

/** Returns the names of the Web Locks that the site's tabs and workers hold. @param {Tab} tab */
function heldLocks(tab) {
  return tab.evaluate(async () => (await navigator.locks.query()).held?.map(({ name = "" }) => name) ?? []);
}

/**
 * Starts a browser that ends with the test.
 *
 * @param {TestContext} t
 * @param {import("./webkit/browser.js").Options} [options]
 */
async function startBrowser(t, options) {
  const browser = await Browser.start(options);
  t.after(() => browser.stop());
  return browser;
}

/** @param {Tab} tab @param {string} url @param {Options} [options] */
function openReplica(tab, url, options = {}) {
  const script = async (/** @type {string} */ path, /** @type {string} */ url, /** @type {Options} */ options) => {
    self.replica = await (await import(path)).Replica.open(url, { create: true, ...options });
    self.pendings = [];
    self.replica.onStatus(() => self.pendings.push(self.replica.status.pending));
    self.replica.watch((shown, { value, isPending }) => [...shown, `${value}${isPending ? "?" : ""}`], /** @type {string[]} */ ([]), (shown) => (self.shown = shown));
  };
  return tab.evaluate(script, "/src/replica.js", url, options);
}

/** Connects the replica, and waits until it has settled. @param {Tab} tab */
function connectReplica(tab) {
  return tab.evaluate(async () => {
    self.replica.connect();
    await self.replica.settled();
  });
}

/**
 * Returns the kind and the message of the error that `open` throws.
 *
 * @param {Tab} tab
 * @param {"Log" | "Replica"} className
 * @param {unknown[]} args
 */
function failureToOpen(tab, className, ...args) {
  const script = async (/** @type {string} */ path, /** @type {string} */ className, /** @type {unknown[]} */ args) =>
    (await import(path))[className].open(...args).then(() => "opened", (/** @type {any} */ { kind, message }) => `${kind}: ${message}`);
  return tab.evaluate(script, className === "Log" ? "/src/index.js" : "/src/replica.js", className, args);
}

/** @param {string} stream */
function urlOf(stream) {
  return `${server.ownUrl}v1/stream/${stream}`;
}

/** @param {string} stream */
async function messages(stream) {
  return (await fetch(`${urlOf(stream)}?offset=-1`)).json();
}

/** Appends as another device. @param {string} stream @param {string} value */
async function post(stream, value) {
  const answer = await fetch(urlOf(stream), { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(value) });
  assert.ok(answer.ok, await answer.text());
}

/** Waits for an element, and clicks it. @param {Tab} tab @param {string} selector */
async function click(tab, selector) {
  await becomes(() => tab.evaluate((selector) => document.querySelector(selector)?.matches(":enabled"), selector), true);
  await tab.evaluate((selector) => /** @type {HTMLElement} */ (document.querySelector(selector)).click(), selector);
}

/** Waits for the status and the items of the laptop, and those of the phone. @param {Tab} tab @param {string[]} expected */
function demoShows(tab, ...expected) {
  const script = () =>
    Array.from(document.querySelectorAll(".device"), (device) => {
      const items = Array.from(device.querySelectorAll("li bdi"), (it) => it.textContent);
      return `${device.querySelector(".link")?.textContent}: ${items.join(" ")}`;
    });
  return becomes(() => tab.evaluate(script), expected);
}

/** @param {typeof LOG} subject @param {Tab[]} tabs @param {string[]} expected */
async function allShow(subject, tabs, expected) {
  for (const tab of tabs) await becomes(() => subject.values(tab), expected);
}

/** Waits until `get()` equals `expected`. @param {() => Promise<unknown>} get @param {unknown} expected */
async function becomes(get, expected) {
  const endMs = Date.now() + SHOWN_MS_MAX;
  let last = await get();
  for (; Date.now() < endMs && !isDeepStrictEqual(last, expected); last = await get()) await sleep(20);
  assert.deepEqual(last, expected);
}
