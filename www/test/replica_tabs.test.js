// Tests the browser-specific parts of the replica: tabs, workers and the origin private file system.

import assert from "node:assert/strict";
import { join } from "node:path";
import { after } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Scratch, Server } from "./program.js";
import { afterEach, before, test } from "./in_browser.js";
import { IN_CHROMIUM, Site } from "./site.js";

/** @typedef {import("playwright-core").Page} Page */

const scratch = new Scratch();
/** @type {Site} */
let site;
/** @type {Server} */
let server;

before(async () => {
  site = await Site.start();
  server = await Server.start(join(scratch.path, "server"), ["--engine", "native", "--allow-origin", site.origin], undefined, "ignore");
});

after(async () => {
  await Promise.all([site?.stop(), server?.kill()]);
  await scratch.remove();
});

afterEach(() => site.closePages());

/**
 * Opens a replica in a page. Updates the page's globals `replicas[stream]`, `shown[stream]` (its values), `workers` (all
 * that were started, spares too) and `used` (those that were told to open the log).
 *
 * @param {Page} page
 * @param {string} stream
 * @param {{ user: string, online?: boolean, rebases?: boolean }} options
 * @param {Server} [host]
 */
function open(page, stream, options, host = server) {
  const script = async (/** @type {any} */ { url, stream, rebases, ...options }) => {
    const all = /** @type {any} */ (globalThis);
    const [{ Device, Replica }, { NotedWorker }] = await Promise.all(["/src/replica.js", "/test/noted_worker.js"].map((path) => import(path)));
    Object.assign(all, { Device, Replica, replicas: all.replicas ?? {}, shown: all.shown ?? {}, workers: all.workers ?? [], used: all.used ?? [] });
    const onUse = (/** @type {Worker} */ worker) => all.used.push(worker);
    const worker = () => all.workers[all.workers.push(new NotedWorker(all.script ?? "/src/replica/worker.js", onUse)) - 1];
    const rebase = (/** @type {any[]} */ pending) => pending.map((entry) => ({ ...entry, value: `${entry.value} rebased` }));
    const replica = (all.replicas[stream] = await Replica.open(url, { create: true, worker, ...options, ...(rebases && { rebase }) }));
    const add = (/** @type {string[]} */ list, /** @type {any} */ { value, isPending }) => [...list, isPending ? `${value}?` : value];
    await new Promise((resolve) => replica.watch(add, [], (/** @type {string[]} */ list) => resolve((all.shown[stream] = list))));
  };
  return page.evaluate(script, { url: `${host.url}v1/stream/${stream}`, stream, ...options });
}

/** Evaluates an expression in a page. @param {Page} page @param {string} expression @returns {Promise<any>} */
const run = (page, expression) => page.evaluate(`(async () => ${expression})()`);

/** Waits until `get()` equals `expected`. @param {() => Promise<unknown>} get @param {unknown} expected */
async function becomes(get, expected) {
  let found = await get();
  for (const end = Date.now() + 120_000; Date.now() < end && JSON.stringify(found) !== JSON.stringify(expected); found = await get()) await sleep(20);
  assert.deepEqual(found, expected);
}

const messages = async (/** @type {string} */ stream) => (await fetch(`${server.url}v1/stream/${stream}?offset=-1`)).json();

/**
 * Counts the origin's files that contain `text`, plus 1 if localStorage mentions proglog.
 * @param {Page} page @param {string} text
 */
function filesWith(page, text) {
  return page.evaluate(async (text) => {
    /** @returns {Promise<number>} */
    const count = async (/** @type {any} */ entry) => {
      if (entry.kind === "file") return Number((await (await entry.getFile()).text()).includes(text));
      let sum = 0;
      for await (const child of entry.values()) sum += await count(child);
      return sum;
    };
    // Retry: a worker's files may stay unreadable for a moment after it ends, until the browser closes them.
    for (; ; await new Promise((resolve) => setTimeout(resolve, 20))) {
      const sum = await count(await navigator.storage.getDirectory()).catch(() => undefined);
      if (sum !== undefined) return sum + Number(JSON.stringify({ ...localStorage }).includes("proglog"));
    }
  }, text);
}

test("tabs share one copy, and the leader syncs the replicas of another tab, and calls its functions", async () => {
  const [first, second] = [await site.newEmptyPage(), await site.newEmptyPage()];
  await open(first, "shared", { user: "a", online: false });
  await open(second, "shared", { user: "a", online: false });
  await run(second, "replicas.shared.append('offline')");
  assert.deepEqual(await run(second, "shown.shared"), ["offline?"]);
  await becomes(() => run(first, "shown.shared"), ["offline?"]);

  await open(second, "own", { user: "a", online: false, rebases: true });
  await run(second, "replicas.own.append('mine')");
  await fetch(`${server.url}v1/stream/own`, { method: "PUT", headers: { "content-type": "application/json" }, body: '["theirs"]' });
  await run(second, "Promise.all(Object.values(replicas).map((replica) => (replica.connect(), replica.settled())))");
  assert.deepEqual([await messages("own"), await run(second, "[shown.own, used.length]")], [["theirs", "mine rebased"], [["theirs", "mine rebased"], 1]]);
  await becomes(() => run(first, "[shown.shared, replicas.shared.status.state]"), [["offline"], "live"]);
  // Two tabs follow two streams, and the server has one reader per stream.
  const readers = async () => (await (await fetch(`${server.url}v1/streams`)).json()).streams.map((/** @type {any} */ { waiting }) => waiting);
  await becomes(readers, [1, 1]);
});

test("when workers are killed and the leader's tab is closed, each record arrives once, and none flickers", async () => {
  const [first, second] = [await site.newEmptyPage(), await site.newEmptyPage()];
  for (const page of [first, second]) await open(page, "killed", { user: "b" });
  await second.evaluate(() => {
    const all = /** @type {any} */ (globalThis);
    all.counts = [];
    all.replicas.killed.watch((/** @type {number} */ count) => count + 1, 0, (/** @type {number} */ count) => all.counts.push(count));
    all.appended = (async () => {
      for (all.n = 0; !all.isEnough; all.n++) await all.replicas.killed.append(all.n);
    })();
  });
  const goesOn = async () => {
    const n = await run(second, "n");
    await becomes(() => run(second, `n > ${n + 5}`), true);
  };
  for (const end of [() => run(first, "used.at(-1).terminate()"), () => run(second, "used.at(-1).terminate()"), () => first.close()]) {
    await goesOn();
    await end();
  }
  await goesOn();
  const [n, shown, counts] = await run(second, "(globalThis.isEnough = true, await appended, await replicas.killed.settled(), [n, shown.killed, counts])");
  const all = Array.from({ length: n }, (_, n) => n);
  assert.deepEqual([await messages("killed"), shown], [all, all]);
  assert.deepEqual(counts, [...counts].sort((a, b) => a - b));
});

test("a worker that ends before it has started is replaced, and so is a spare that has ended", async () => {
  const [first, second] = [await site.newEmptyPage(), await site.newEmptyPage()];
  await open(first, "unstarted", { user: "unstarted" });
  await run(second, `void (globalThis.workers = [], workers.push = (worker) => (
    workers.length === 0 && worker.terminate(), Array.prototype.push.call(workers, worker)))`);
  await run(second, `void Object.defineProperty(document, "visibilityState", { value: "hidden" })`);
  await open(second, "unstarted", { user: "unstarted" });
  await first.close();
  // Wait for the replacement and its spare first, because an append waits only 10 s for a leader that is gone.
  await becomes(() => run(second, "workers.length >= 3"), true);
  await run(second, "replicas.unstarted.append('one')");
  await run(second, "workers.reverse().forEach((worker) => worker.terminate())");
  await run(second, "replicas.unstarted.append('two')");
  await becomes(() => messages("unstarted"), ["one", "two"]);
});

test("what a tab appends while it is closed arrives once, and its closed replica is sent by the device of another tab", async () => {
  const [stays, closes] = [await site.newEmptyPage(), await site.newEmptyPage()];
  for (const page of [stays, closes]) await open(page, "closing", { user: "e" });
  await open(closes, "alone", { user: "e" });
  await run(stays, "void (globalThis.device = await Device.open({ user: 'e' }))");
  // Mute the tab and fire `pagehide` just before it appends. The other tab is notified twice of the saved appends.
  await run(closes, `(
    BroadcastChannel.prototype.postMessage = () => {},
    dispatchEvent(new PageTransitionEvent("pagehide")),
    void replicas.closing.append("draft"), void replicas.alone.append("alone"), void replicas.closing.append("left"))`);
  await closes.close();
  await becomes(() => messages("closing"), ["draft", "left"]);
  await becomes(() => messages("alone").catch(() => []), ["alone"]);
  await run(stays, "device.settled()");
  assert.deepEqual(await run(stays, "shown.closing"), ["draft", "left"]);
});

test("a closing tab keeps its appends even if its first attempt is cut short", async () => {
  const [stays, closes] = [await site.newEmptyPage(), await site.newEmptyPage()];
  for (const page of [stays, closes]) await open(page, "aborted", { user: "aborted" });
  const keys = await run(closes, `(
    Worker.prototype.postMessage = BroadcastChannel.prototype.postMessage = () => {},
    void replicas.aborted.append("draft"),
    globalThis.setItem = Storage.prototype.setItem,
    Storage.prototype.setItem = () => (Storage.prototype.setItem = setItem),
    dispatchEvent(new PageTransitionEvent("pagehide")),
    document.dispatchEvent(new Event("visibilitychange")),
    localStorage.length)`);
  assert.equal(keys, 1);
  await closes.close();
  await becomes(() => messages("aborted"), ["draft"]);
});

test("a leader gets no kept append twice at once", async () => {
  const [leader, other, closes] = [await site.newEmptyPage(), await site.newEmptyPage(), await site.newEmptyPage()];
  // This leader takes a while for each append, so that the calls of several tabs pile up.
  const text = `import "${site.origin}/src/replica/worker.js";
    import { Hub } from "${site.origin}/src/replica/hub.js";
    const { append } = Hub.prototype;
    Hub.prototype.append = async function (appends) {
      new BroadcastChannel("calls").postMessage(appends.map(({ id }) => id));
      await new Promise((resolve) => setTimeout(resolve, 300));
      return append.call(this, appends);
    };`;
  await run(leader, `(
    globalThis.script = URL.createObjectURL(new Blob([${JSON.stringify(text)}], { type: "text/javascript" })),
    globalThis.seen = { calls: [], keys: [], channel: new BroadcastChannel("calls") },
    seen.channel.onmessage = ({ data }) => seen.calls.push(data),
    addEventListener("storage", ({ key }) => seen.keys.push(key)))`);
  for (const page of [leader, other, closes]) await open(page, "piled", { user: "h" });
  await run(closes, `(dispatchEvent(new PageTransitionEvent("pagehide")), void replicas.piled.append("draft"), void replicas.piled.append("left"))`);
  await closes.close();
  await becomes(() => run(leader, "[seen.keys.length > 0, localStorage.length, shown.piled]"), [true, 0, ["draft", "left"]]);
  await run(other, "replicas.piled.append('later')");
  assert.deepEqual(await run(leader, "seen.calls.filter((ids) => new Set(ids).size < ids.length)"), []);
});

test("a page's last replica sends its records after it is closed", async () => {
  const page = await site.newEmptyPage();
  await open(page, "last", { user: "f" });
  await run(page, "(await replicas.last.append('saved'), replicas.last.close())");
  await becomes(() => messages("last").catch(() => []), ["saved"]);
});

test("open replicas take little quota", async () => {
  const page = await site.newProfile();
  await page.goto(site.origin);
  for (let n = 0; n < 20; n++) await open(page, `quota${n}`, { user: "g", online: false }), await run(page, `replicas.quota${n}.append("x")`);
  const { usage } = await run(page, "navigator.storage.estimate()");
  assert.ok(usage < 80e6, `${usage}`);
  await page.close();
});

test("a redacted record is in no file, and logging out removes the rest while another tab has it open", async () => {
  const [first, second] = [await site.newEmptyPage(), await site.newEmptyPage()];
  await open(first, "private", { user: "c" });
  await run(first, "(await replicas.private.appendBatch([{ value: 'public-4711' }, { value: 'secret-4711' }]), replicas.private.settled())");
  await fetch(`${server.url}v1/records/private?offset=1`, { method: "DELETE" });
  await becomes(() => run(first, "shown.private"), ["public-4711"]);
  await run(first, "replicas.private.close()");
  assert.deepEqual([await filesWith(first, "secret-4711"), (await filesWith(first, "public-4711")) > 0], [0, true]);

  await open(first, "private", { user: "c" });
  await open(second, "private", { user: "c" });
  for (const page of [first, second]) await run(page, "void (globalThis.device = await Device.open({ user: 'c' }))");
  await run(second, "Replica.removeAll({ user: 'c' })");
  for (const page of [first, second]) await becomes(() => run(page, "device.replicas().catch(({ kind }) => kind)"), "Closed");
  for (const page of [first, second]) await becomes(() => run(page, "[shown.private, replicas.private.status.error?.kind]"), [[], "Closed"]);
  assert.equal(await run(first, "replicas.private.append(1).catch(({ kind }) => kind)"), "Closed");
  assert.equal(await filesWith(first, "public-4711"), 0);
});

test("a frozen leader hands over, catches up when it wakes, and does not bring a removed replica back", IN_CHROMIUM, async () => {
  const plain = await Site.startPlain(join(scratch.path, "profile"));
  const host = await Server.start(join(scratch.path, "frozen"), ["--engine", "native", "--allow-origin", plain.origin], undefined, "ignore");
  try {
    const [first, second] = [await plain.newEmptyPage(), await plain.newEmptyPage()];
    for (const page of [first, second]) await open(page, "frozen", { user: "d" }, host);
    const session = await plain.session(first);
    const whileFrozen = async (/** @type {string} */ expression) => {
      await session.send("Page.setWebLifecycleState", { state: "frozen" });
      await run(second, expression);
      await session.send("Page.setWebLifecycleState", { state: "active" });
    };
    await whileFrozen("(await replicas.frozen.append('meanwhile'), replicas.frozen.settled())");
    await becomes(() => run(first, "shown.frozen"), ["meanwhile"]);
    await whileFrozen(`Replica.remove("${host.url}v1/stream/frozen", { user: "d" })`);
    await becomes(() => run(first, "[shown.frozen, replicas.frozen.status.error?.kind]"), [[], "Closed"]);
    assert.equal(await filesWith(second, "meanwhile"), 0);
  } finally {
    await Promise.all([plain.stop(), host.kill()]);
  }
});

test("a tab that wakes empties a removed replica before it closes, however late the leader answers its subscribers", async () => {
  const [wakes, removes] = [await site.newEmptyPage(), await site.newEmptyPage()];
  // Attaching does not block later calls. This leader lets all of them overtake a subscriber that attaches again.
  const text = `import "${site.origin}/src/replica/worker.js";
    import { Hub } from "${site.origin}/src/replica/hub.js";
    const { perform } = Hub.prototype;
    Hub.prototype.perform = async function (call, args, post) {
      const isHeldBack = call === "attach" && args[1].view && args[2] === "leader";
      return isHeldBack ? () => new Promise(() => {}) : perform.call(this, call, args, post);
    };`;
  await run(wakes, `void (globalThis.script = URL.createObjectURL(new Blob([${JSON.stringify(text)}], { type: "text/javascript" })))`);
  await open(wakes, "woken", { user: "woken", online: false });
  await run(wakes, `(
    globalThis.heard = [],
    replicas.woken.subscribe(({ reset, pending }) => heard.push([reset, pending.length])),
    await replicas.woken.append("removed"),
    replicas.woken.onStatus(({ error }) => error && heard.push(error.kind)),
    document.dispatchEvent(new Event("freeze")))`);
  await run(removes, `(await import("/src/replica.js")).Replica.remove("${server.url}v1/stream/woken", { user: "woken" })`);
  await run(wakes, `document.dispatchEvent(new Event("resume"))`);
  await becomes(() => run(wakes, "replicas.woken.status.error?.kind"), "Closed");
  assert.deepEqual(await run(wakes, "[shown.woken, heard]"), [[], [[true, 0], [false, 1], [true, 0], "Closed"]]);
});

/** Opens a tab at a nested route, with `Replica` and a `<base>` element as globals. @param {string} href */
async function newPageWithBase(href) {
  const page = await site.newPage();
  await run(page, `{
    history.pushState(null, "", "/orders/7");
    globalThis.base = Object.assign(document.head.appendChild(document.createElement("base")), { href: "${href}" });
    Object.assign(globalThis, await import(location.origin + "/src/replica.js"));
  }`);
  return page;
}

test("relative URLs follow the page's base element", async () => {
  const page = await newPageWithBase("/");
  await run(page, 'void (globalThis.log = await proglog.Log.open("based", { wasmUrl: "dist/proglog_bg.wasm", workerUrl: "src/worker.js" }))');
  await run(page, `{
    base.href = "${server.url}";
    globalThis.replica = await Replica.open("v1/stream/based", { user: "based", type: "text/plain", create: true });
    await replica.settled();
    replica.watch((list, { value }) => [...list, value], [], (list) => (globalThis.list = list));
    await log.append("shipped");
    log.syncTo("v1/stream/based").catch(() => {});
  }`);
  await becomes(() => run(page, "globalThis.list"), ["shipped"]);
});

test("records that are pending under a URL that ignored the base element are sent once", async () => {
  const pages = [await newPageWithBase(server.url), await newPageWithBase(server.url)];
  const [page] = /** @type {[Page]} */ (pages);
  // One page has written to both replicas, so the ids in the new one are higher.
  await run(page, `{
    const open = (url) => Replica.open(url, { user: "moved", online: false });
    const [former, removed, right] = await Promise.all([location.origin + "/orders/v1/stream/moved", location.origin + "/orders/v1/stream/gone", base.href + "v1/stream/moved"].map(open));
    await former.appendBatch([{ value: "a", key: "k" }, { value: "b" }]);
    await former.append("c");
    await removed.append("gone");
    await right.append("right");
    await Promise.all([former.close(), removed.close(), right.close()]);
    await Replica.remove("v1/stream/gone", { user: "moved" });
  }`);
  const reopen = 'void (await (globalThis.replica = await Replica.open("v1/stream/moved", { user: "moved", create: true })).settled())';
  await Promise.all(pages.map((page) => run(page, reopen)));
  const confirmed = await run(page, "new Promise((resolve) => replica.subscribe(({ confirmed }) => resolve(confirmed.map(({ key, value }) => [key ?? '', value]))))");
  assert.deepEqual(confirmed, [["", "right"], ["k", "a"], ["", "b"], ["", "c"]]);
  assert.deepEqual(await run(page, '(await (await Device.open({ user: "moved" })).replicas()).map(({ url }) => url)'), [`${server.url}v1/stream/moved`]);
});

test("without `user`, another tab opens a replica only with a token of the same user", async () => {
  const [first, second] = [await newPageWithBase(server.url), await newPageWithBase(server.url)];
  const openAs = (/** @type {Page} */ page, /** @type {string} */ sub, /** @type {number} */ exp) => {
    const token = `e30.${Buffer.from(JSON.stringify({ iss: "provider", sub, exp })).toString("base64url")}.`;
    return run(page, `Replica.open("v1/stream/owned", { token: async () => "${token}", create: true }).then((it) => it.settled()).then(() => "open", ({ kind }) => kind)`);
  };
  assert.deepEqual([await openAs(first, "ann", 1), await openAs(second, "bob", 1), await openAs(second, "ann", 2)], ["open", "Refused", "open"]);
  await first.close();
  assert.equal(await openAs(second, "bob", 2), "Refused");
});
