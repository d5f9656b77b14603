// Tests how logs use a browser's storage: their quota, a full quota, their directories, and the list of logs.

import assert from "node:assert/strict";
import { after } from "node:test";

import { before, test } from "./in_browser.js";
import { IN_CHROMIUM, Site, originOf, serveBundled } from "./site.js";

/** @typedef {import("playwright-core").Page} Page */

const MIB = 1 << 20;
/** The globals of each page. */
const GLOBALS = `const { Log } = await import("/src/index.js");
  const root = async () => (await navigator.storage.getDirectory()).getDirectoryHandle("proglog");
  Object.assign(globalThis, {
    Log,
    root,
    usage: async () => (await navigator.storage.estimate()).usage,
    kindOf: (promise) => promise.then(() => "ok", (error) => error.kind ?? error.name),
    directories: async () => (await Array.fromAsync((await root()).keys())).filter((name) => name !== "site").sort(),
    names: async () => (await Log.list()).map(({ name }) => name),
    store: async (name, options) => { const log = await Log.open(name, options); await log.append(name); await log.close(); },
    valuesOf: async (name, options) => {
      const log = await Log.open(name, { ...options, create: false });
      return Array.fromAsync(log.scan(), ({ value }) => new TextDecoder().decode(value)).finally(() => log.close());
    },
    // Returns the options for a worker that runs a script first.
    after: (prelude) => {
      const urlOf = (text) => URL.createObjectURL(new Blob([text], { type: "text/javascript" }));
      return { workerUrl: urlOf('import "' + urlOf(prelude) + '"; import "' + location.origin + '/src/worker.js";') };
    },
  });`;
/** Runs in a worker. Makes the names of directories ignore case, as Safari's do on a Mac. */
const IGNORE_CASE = `const { getDirectoryHandle } = FileSystemDirectoryHandle.prototype;
  FileSystemDirectoryHandle.prototype.getDirectoryHandle = async function (name, options) {
    const stored = (await Array.fromAsync(this.keys())).find((key) => key.toLowerCase() === name.toLowerCase());
    return getDirectoryHandle.call(this, stored ?? name, options);
  };`;

/** @type {Site} */
let site;

before(async () => void (site = await Site.start()));

after(() => site?.stop());

/** Runs the body of an async function. @param {Page} page @param {string} body @returns {Promise<any>} */
const run = (page, body) => page.evaluate(`(async () => { ${body} })()`);

/** Opens a page of a new origin, whose storage is empty. @param {import("node:test").TestContext} t @param {number} [quotaSize] */
async function newOrigin(t, quotaSize) {
  const [server, page] = [await serveBundled(), await site.newEmptyPage()];
  t.after(() => page.close().finally(() => server.close()));
  await page.goto(originOf(server));
  await run(page, GLOBALS);
  if (quotaSize) await (await site.session(page)).send("Storage.overrideQuotaForOrigin", { origin: originOf(server), quotaSize });
  return page;
}

test("an open log takes quota in proportion to its records", IN_CHROMIUM, async (t) => {
  const page = await newOrigin(t);
  assert.ok((await run(page, `globalThis.log = await Log.open("a"); await log.append("x"); return usage();`)) <= 300_000);
  const excess = await run(page, `const excess = [];
    for (let n = 1; n <= 36; n++) {
      await log.append(new Uint8Array(${MIB}).fill(n), { durability: n % 2 ? "synced" : "written" });
      excess.push((await usage()) - n * ${MIB} * 1.07);
    }
    await log.close();
    log = await Log.open("a");
    for (let n = 1; n <= 36; n++) if (!(await log.read(n)).value.every((byte) => byte === n)) throw new Error("record " + n);
    return excess;`);
  assert.ok(Math.max(...excess) < 2.5 * MIB, `${excess}`);
  const undone = await run(page, `await log.truncateAfter(34); await log.append("x"); return usage();`);
  assert.ok(undone < 42 * MIB, `${undone}`);
  await run(page, `await log.close(); await Log.delete("a"); await Log.open("empty");
    while ((await usage()) > 300_000) await new Promise((resolve) => setTimeout(resolve, 20));`);
});

test("what an open log removes or compresses is free for other logs", IN_CHROMIUM, async (t) => {
  const page = await newOrigin(t, 20 * MIB);
  const fill = `for (let n = 0; n < 12; n++) await log.append(new Uint8Array(${MIB}).fill(1));`;
  // Each log stays open, and the quota has room for only one that is full.
  for (const removal of ["truncateBefore(log.nextOffset)", "truncateAfter(0)", "reset()", "enforceRetention({ bytesMax: 1 })"]) {
    const freed = await run(page, `const log = await Log.open("${removal}", { segmentBytesMax: ${MIB} }); ${fill}
      const before = await usage();
      await log.${removal};
      return before - (await usage());`);
    assert.ok(freed > 10 * MIB, `${removal} frees ${freed} bytes`);
  }
  const other = await newOrigin(t);
  await run(other, `const log = await Log.open("compressed", { segmentBytesMax: ${MIB}, compress: true }); ${fill}
    while ((await usage()) > ${6 * MIB}) await new Promise((resolve) => setTimeout(resolve, 50));`);
});

test("a log whose quota is full can be read and exported, and frees space without being closed", IN_CHROMIUM, async (t) => {
  const drain = `const c = await log.consumer("c"); while (await c.tryNext()) await c.commit(); await log.enforceRetention({ removeConsumed: true })`;
  const removals = ["truncateBefore(log.nextOffset - 1n)", "truncateAfter(log.lowestOffset)", "reset()", "enforceRetention({ bytesMax: 1e6 })"];
  const page = await newOrigin(t, 6 * MIB);
  await run(page, `globalThis.log = await Log.open("full", { segmentBytesMax: 300_000 }); await (await log.consumer("c")).close();`);
  for (const free of [drain, ...removals.map((removal) => `await log.${removal}`)]) {
    const [message, ...outcomes] = await run(page, `const value = new Uint8Array(100_000).fill(1);
      let full;
      while (!full) await log.append(value).catch((error) => (full = error));
      const before = [full.kind, await kindOf(log.read(log.lowestOffset)), await kindOf(log.export()), await kindOf(log.append("x"))];
      ${free};
      for (let n = 0; n < 10; n++) await log.append(value);
      return [full.message, ...before];`);
    assert.deepEqual(outcomes, ["StorageFull", "ok", "ok", "Poisoned"], free);
    assert.doesNotMatch(message, /bytes free/);
  }
});

test("disposal reports a full quota only if it has cost acknowledged records", IN_CHROMIUM, async (t) => {
  for (const [durability, expected] of [["synced", "ok"], ["buffered", "StorageFull"]]) {
    const kind = await run(await newOrigin(t, 6 * MIB), `const log = await Log.open("full", { durability: "${durability}" });
      while ((await kindOf(log.append(new Uint8Array(5000).fill(1)))) === "ok");
      return kindOf(log[Symbol.asyncDispose]());`);
    assert.equal(kind, expected);
  }
});

test("buffered records that a full quota has cost are reported after space was freed", IN_CHROMIUM, async (t) => {
  const page = await newOrigin(t, 6 * MIB);
  const [lost, synced] = await run(page, `const log = await Log.open("full", { segmentBytesMax: 300_000, durability: "buffered" });
    let [next, kind] = [0n];
    while (!kind) await log.append(new Uint8Array(5000).fill(1)).then((offset) => (next = offset + 1n), (error) => (kind = error.kind));
    await log.truncateBefore(next / 2n);
    return [Number(next - log.nextOffset), await kindOf(log.sync())];`);
  assert.equal(synced, lost > 0 ? "Gap" : "ok");
});

test("a file that cannot be reopened fails only the calls of that time", async (t) => {
  const page = await newOrigin(t);
  // The first four files are those of opening. All four are reopened after the first append, and then the first again.
  const refuse = `const own = FileSystemFileHandle.prototype.createSyncAccessHandle;
    let calls = 0;
    FileSystemFileHandle.prototype.createSyncAccessHandle = function () {
      return ++calls > 4 && calls <= 9 ? Promise.reject(new DOMException("not now", "UnknownError")) : own.call(this);
    };`;
  const [kinds, values] = await run(page, `const [log, kinds] = [await Log.open("a", after(${JSON.stringify(refuse)})), []];
    for (const value of ["1", "2", "3"]) kinds.push(await kindOf(log.append(value)));
    await log.close();
    return [kinds, await valuesOf("a")];`);
  assert.deepEqual(kinds.toSorted(), ["Io", "ok", "ok"]);
  assert.deepEqual(values, ["1", "2", "3"].filter((_, n) => kinds[n] === "ok"));
});

for (const [disk, options] of [["tells case apart", "{}"], ["ignores case", `after(${JSON.stringify(IGNORE_CASE)})`]]) {
  test(`names that differ only in case or in Unicode's form are different logs, where the disk ${disk}`, async (t) => {
    const page = await newOrigin(t);
    const names = ["doc-aB", "doc-ab", "A".repeat(200), `${"A".repeat(199)}a`, "\u00e9", "e\u0301"];
    await run(page, `Object.assign(globalThis, { all: ${JSON.stringify(names)}, options: ${options} });
      await store(all[0], options);
      await Promise.all(all.slice(1).map((name) => store(name, options)));`);
    const /** @type {string[]} */ directories = await run(page, "return directories()");
    assert.equal(new Set(directories.map((name) => name.normalize().toLowerCase())).size, names.length);
    assert.ok(directories.every((name) => name.length <= 255));
    assert.ok(directories.includes("log-doc-aB"), "the first log is where version 0.7.0 looks for it");
    assert.deepEqual(await run(page, "return names()"), names.toSorted());
    assert.equal(await run(page, `await Log.delete("DOC-AB", options); return kindOf(valuesOf("DOC-AB", options));`), "NotFound");
    assert.deepEqual(await run(page, "return Promise.all(all.map((name) => valuesOf(name, options)))"), names.map((name) => [name]));
    assert.deepEqual(await run(page, `await Log.delete(all[0], options); return valuesOf(all[1], options);`), [names[1]]);
    assert.deepEqual(await run(page, "for (const name of all) await Log.delete(name, options); return directories();"), []);
  });
}

test("logs of earlier versions whose names differ only in case keep their directories", async (t) => {
  const page = await newOrigin(t);
  await run(page, `await store("old"); await (await root()).getDirectoryHandle("log-OLD", { create: true }); await store("OLD");`);
  assert.deepEqual(await run(page, `return [await directories(), await valuesOf("old"), await valuesOf("OLD")]`), [["log-OLD", "log-old"], ["old"], ["OLD"]]);
});

test("the list has open, empty and damaged logs, but no replicas or leftovers", async (t) => {
  const page = await newOrigin(t);
  const top = "await Array.fromAsync((await navigator.storage.getDirectory()).keys())";
  assert.deepEqual(await run(page, `return [await Log.list(), await kindOf(valuesOf("none")), ${top}]`), [[], "NotFound", []]);
  const list = await run(page, `await (await Log.open("open/ü+")).append(new Uint8Array(500_000));
    await (await Log.open("empty")).close();
    await store("damaged");
    const damaged = await (await root()).getDirectoryHandle("log-damaged");
    for (const copy of [0, 1, 2]) await damaged.removeEntry("manifest-" + copy);
    await (await (await import("/src/replica.js")).Replica.open("/v1/stream/list", { online: false })).append("milk");
    for (const name of ["log-leftover", "log-%", "other"]) await (await root()).getDirectoryHandle(name, { create: true });
    // End a worker in the middle of an import.
    const archive = await (await Log.open("open/ü+")).export();
    const stall = "Blob.prototype.arrayBuffer = () => new Promise(() => new BroadcastChannel('stalled').postMessage(0))";
    void Log.import("unfinished", archive, after(stall));
    await new Promise((resolve) => (new BroadcastChannel("stalled").onmessage = resolve));
    return Log.list();`);
  assert.deepEqual(list.map((/** @type {any} */ { name }) => name), ["damaged", "empty", "open/ü+"]);
  assert.ok(list[0].bytes > 0 && list[1].bytes === 0 && list[2].bytes > 500_000 && list[2].bytes < 2_000_000, JSON.stringify(list));
  assert.deepEqual(await run(page, `return Promise.all(["leftover", "empty", "damaged"].map((name) => kindOf(valuesOf(name))))`), ["NotFound", "ok", "Corrupt"]);
  assert.ok((await run(page, "return names()")).includes("damaged"));
});

test("a failed import or first open leaves no directory, and removes no log", async (t) => {
  const page = await newOrigin(t);
  await run(page, `await store("kept"); await (await Log.open("empty")).close(); globalThis.tar = await import("/src/tar.js");`);
  for (const call of [
    "Log.import(name, new Blob(['junk']))",
    "Log.import(name, new Blob([tar.header('proglog.unfinished', 0), tar.header('0.store', 0), tar.end()]))",
    "Log.open(name, { wasmUrl: '/missing.wasm' })",
  ]) {
    const kinds = await run(page, `return Promise.all(["new", "kept", "empty"].map((name) => kindOf(${call})))`);
    assert.ok(!kinds.includes("ok"), call);
    assert.deepEqual(await run(page, "return directories()"), ["log-empty", "log-kept"], call);
  }
  assert.deepEqual(await run(page, `return valuesOf("kept")`), ["kept"]);
});

test("an import that exceeds the quota gives it back", IN_CHROMIUM, async (t) => {
  const page = await newOrigin(t, 6 * MIB);
  const outcome = await run(page, `const tar = await import("/src/tar.js");
    const archive = new Blob([tar.header("0.store", ${8 * MIB}), new Uint8Array(${8 * MIB}).fill(1), tar.end()]);
    return [await kindOf(Log.import("large", archive)), await directories(), (await usage()) < 100_000];`);
  assert.deepEqual(outcome, ["StorageFull", [], true]);
});

test("unknown and wrongly typed options are errors", async (t) => {
  const page = await newOrigin(t);
  const wrong = ["null", "'a'", "{ creat: false }", "{ create: 0 }", "{ persist: 'yes' }", "{ worker: {} }", "{ workerUrl: 1 }", "{ wasmUrl: null }", "{ compress: 1 }"];
  const calls = wrong.flatMap((it) => [`open("a", ${it})`, `import("a", new Blob(), ${it})`, `list(${it})`, `delete("a", ${it})`]);
  for (const call of [...calls, `import("a", new Blob(), { create: true })`, `open(":replicas:${"0".repeat(32)}")`]) {
    assert.equal(await run(page, `return kindOf(Log.${call})`), "InvalidArgument", call);
  }
});
