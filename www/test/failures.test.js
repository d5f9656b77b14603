// Tests that a failed worker, download or allocation makes no call hang, stops no other tab, and is reported with fitting advice.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdirSync, readdirSync, symlinkSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { after, afterEach, before, test } from "node:test";
import { fileURLToPath } from "node:url";

import { Scratch } from "./program.js";
import { Site, launch, serveBundled, valuesIn } from "./site.js";

/** @typedef {import("playwright-core").Page} Page */

const WWW = fileURLToPath(new URL("..", import.meta.url));
const LIMIT = { timeout: 120_000 };
const STALLED = "/stalled/proglog.wasm";
/** Runs in a worker. Makes the module trap when it writes the word "trap". */
const TRAP = `const { write } = FileSystemSyncAccessHandle.prototype, instantiate = WebAssembly.instantiateStreaming;
  let isDue = false;
  FileSystemSyncAccessHandle.prototype.write = function (bytes, options) {
    isDue ||= new TextDecoder().decode(bytes).includes("trap");
    return isDue ? bytes.length : write.call(this, bytes, options);
  };
  const trapping = (own) => (...args) => {
    if (isDue) throw new WebAssembly.RuntimeError("unreachable");
    return own(...args);
  };
  WebAssembly.instantiateStreaming = (response, imports) => {
    for (const functions of Object.values(imports)) for (const name in functions) if (/flush/.test(name)) functions[name] = trapping(functions[name]);
    return instantiate(response, imports);
  };`;

const scratch = new Scratch();
/** @type {Site} */
let site;
let isOffline = false;
/** Answers the requests for `STALLED`. @type {(() => void)[]} */
const stalled = [];

before(async () => {
  const [served, profile] = [join(scratch.path, "www"), join(scratch.path, "profile")];
  // The web server lets none of these links be cached.
  mkdirSync(served);
  for (const name of readdirSync(WWW)) symlinkSync(join(WWW, name), join(served, name));
  // Block cookies and site data for one name of the web server.
  mkdirSync(join(profile, "Default"), { recursive: true });
  writeFileSync(join(profile, "Default/Preferences"), JSON.stringify({ profile: { content_settings: { exceptions: { cookies: { "localhost,*": { setting: 2 } } } } } }));
  const web = await serveBundled(served);
  const [answer] = web.listeners("request");
  web.removeAllListeners("request").on("request", (request, response) => {
    if (isOffline) request.socket.destroy();
    else if (request.url === STALLED) stalled.push(() => answer?.(Object.assign(request, { url: "/dist/proglog_bg.wasm" }), response));
    else answer?.(request, response);
  });
  site = await Site.startPlain(profile, web);
});

after(async () => {
  await site?.stop();
  await scratch.remove();
});

afterEach(() => ((isOffline = false), (stalled.length = 0), site.closePages()));

/** Evaluates an expression. @param {Page} page @param {string} expression @returns {Promise<any>} */
const run = (page, expression) => page.evaluate(`(async () => ${expression})()`);
/** Returns "ok", or the error's kind and message. @param {Page} page @param {string} promise */
const outcome = (page, promise) => run(page, `${promise}.then(() => "ok", ({ name, kind, message }) => (name === "ProglogError" ? kind : name) + ": " + message)`);
/** @param {Page} page @param {string} name */
const open = (page, name, options = "{}") => run(page, `void (globalThis.log = await proglog.Log.open("${name}", ${options}))`);
/** @param {Page} page @param {string} condition */
const until = (page, condition) => page.waitForFunction(condition, undefined, { polling: 20 });

/** Returns an expression for the URL of a worker that runs `prelude` first. @param {string} prelude @param {string} path */
function workerUrlWith(prelude, path) {
  const urlOf = (/** @type {string} */ text) => `URL.createObjectURL(new Blob([${text}], { type: "text/javascript" }))`;
  return urlOf(`'import "' + ${urlOf(JSON.stringify(prelude))} + '"; import "${site.origin}${path}";'`);
}

/** @param {Page} page */
async function freezeAndResume(page) {
  await run(page, "(globalThis.isResumed = false, document.addEventListener('resume', () => (isResumed = true)))");
  const session = await site.session(page);
  for (const state of /** @type {const} */ (["frozen", "active"])) await session.send("Page.setWebLifecycleState", { state });
  await until(page, "isResumed");
}

test("a trap fails its call, and both tabs of the log continue", LIMIT, async () => {
  const [first, second] = [await site.newPage(), await site.newPage()];
  for (const page of [second, first]) await open(page, "trapped", `{ workerUrl: ${workerUrlWith(TRAP, "/src/worker.js")} }`);
  for (const caller of [first, second]) {
    assert.match(await outcome(caller, "log.append('trap')"), /^Poisoned: the wasm module failed/);
    for (const page of [first, second]) await run(page, "log.append('after')");
  }
  assert.deepEqual(await valuesIn(first), Array(4).fill("after"));
  for (const page of [first, second]) assert.equal(await outcome(page, "log.close()"), "ok");
});

test("a sync reports a buffered record that was acknowledged together with a trap", LIMIT, async () => {
  const page = await site.newPage();
  // Repeat the offsets of each answer, as if another call had been answered before the worker ended.
  const twice = "const post = postMessage; self.postMessage = (said, options) => (post(said, options), said.result && post({ offsets: said.offsets }));";
  await open(page, "trapped draft", `{ workerUrl: ${workerUrlWith(TRAP + twice, "/src/worker.js")} }`);
  const appends = "Promise.allSettled([log.append('draft', { durability: 'buffered' }), log.append('trap')])";
  assert.deepEqual(await run(page, `(await ${appends}).map(({ status }) => status)`), ["fulfilled", "rejected"]);
  await run(page, "log.append('after').catch(() => log.append('after'))");
  assert.deepEqual(await valuesIn(page), ["after"]);
  assert.match(await outcome(page, "log.sync()"), /^Gap: .*were lost/);
});

test("a trap fails a replica's call, and the replica continues", LIMIT, async () => {
  const page = await site.newPage();
  const options = `{ online: false, workerUrl: ${workerUrlWith(TRAP, "/src/replica/worker.js")} }`;
  await run(page, `(globalThis.replica = await (await import("/src/replica.js")).Replica.open("/v1/stream/list", ${options})).append("before")`);
  assert.match(await outcome(page, "replica.append('trap')"), /^Poisoned: the wasm module failed/);
  await run(page, "replica.append('after')");
  assert.equal(await run(page, "replica.status.pending"), 2);
});

for (const isFirst of [false, true]) {
  test(`a tab whose download stalls does not stop a tab that opens the log ${isFirst ? "later" : "earlier"}, and leads once it has the module`, LIMIT, async () => {
    const [hidden, visible, name] = [await site.newPage(), await site.newPage(), `stalled ${isFirst}`];
    await until(hidden, "document.hidden");
    if (!isFirst) await open(hidden, name);
    const opened = open(visible, name, `{ wasmUrl: "${STALLED}" }`);
    if (isFirst) {
      while (stalled.length === 0) await run(visible, "navigator.locks.query()");
      await open(hidden, name);
    }
    await opened;
    for (const page of [hidden, visible]) await run(page, "log.append('meanwhile')");
    stalled.forEach((answer) => answer());
    await until(visible, "log.role === 'leader'");
    await run(hidden, "log.append('after')");
    assert.deepEqual(await valuesIn(visible), ["meanwhile", "meanwhile", "after"]);
  });
}

test("a lone tab opens a log after a slow download, and is told what to check after a failed one", LIMIT, async () => {
  const page = await site.newPage();
  const worker = "() => { const own = new Worker('/src/worker.js', { type: 'module' }); own.onmessage = ({ data }) => (globalThis.isLate ||= data.lacksModule); return own; }";
  const opened = open(page, "slow", `{ wasmUrl: "${STALLED}", worker: ${worker} }`);
  await until(page, "globalThis.isLate");
  stalled.forEach((answer) => answer());
  await opened;
  assert.equal(await run(page, "log.append('first')"), 0n);
  assert.match(await outcome(page, "proglog.Log.open('missing', { wasmUrl: '/missing.wasm' })"), /^Io: .*404.*wasmUrl/);
  assert.match(await outcome(page, "proglog.Log.delete('missing', { worker() { throw new Error('refused') } })"), /^Io: .*refused/);
});

test("the logs of a frozen tab resume offline once, and later when the network is back", LIMIT, async () => {
  const page = await site.newPage();
  // A spare's only message is empty, and says that it has downloaded the module.
  const worker = "() => { const own = new Worker('/src/worker.js', { type: 'module' }); own.onmessage = ({ data }) => Object.keys(data).length || spares++; return own; }";
  await run(page, `void (globalThis.spares = 0, globalThis.logs = await Promise.all(["a", "b"].map((name) => proglog.Log.open(name, { worker: ${worker} }))))`);
  await until(page, "spares === 2");
  const append = "Promise.all(logs.map((log) => log.append('x')))";
  isOffline = true;
  await freezeAndResume(page);
  assert.deepEqual(await run(page, append), [0n, 0n]);
  await freezeAndResume(page);
  for (const failure of await Promise.all([0, 1].map((n) => outcome(page, `logs[${n}].append('x')`)))) {
    assert.match(failure, /^Unavailable: .*check the network.*nothing was done/);
  }
  isOffline = false;
  assert.deepEqual(await run(page, append), [1n, 1n]);
});

test("where storage is blocked, a log is unsupported, and a replica can use memory", LIMIT, async () => {
  const page = await site.newEmptyPage();
  await page.goto(site.origin.replace("127.0.0.1", "localhost"));
  assert.match(await outcome(page, "navigator.locks.request('any', () => {})"), /^SecurityError/);
  await run(page, "void Object.assign(globalThis, await import('/src/index.js'), await import('/src/replica.js'))");
  for (const call of ["Log.open('list', { persist: true })", "Log.delete('list')", "Replica.open('/v1/stream/list')", "Device.open()"]) {
    assert.match(await outcome(page, call), /^Unsupported: /, call);
  }
  await run(page, "(globalThis.replica = await Replica.open('/v1/stream/list', { memory: true, online: false })).append('milk')");
  assert.deepEqual(await run(page, "[replica.status.isInMemory, replica.status.pending]"), [true, 1]);
  for (const call of ["Device.open({ memory: true })", "Replica.removeAll({ memory: true })"]) assert.equal(await outcome(page, call), "ok", call);
});

test("a page that can have no more wasm instances is told to close logs", LIMIT, async () => {
  const page = await site.newPage();
  // Use up the address space that the page shares with its workers. That is much faster than opening 125 logs.
  await run(page, "{ globalThis.memories = []; try { while (memories.length < 20_000) memories.push(new WebAssembly.Memory({ initial: 1 })); } catch {} }");
  for (const call of ["proglog.Log.open('many')", "(await import('/src/replica.js')).Replica.open('/v1/stream/many')"]) {
    assert.match(await outcome(page, call), /^OutOfMemory: .*close logs/, call);
  }
});

test("in a browser, a call that lacks memory fails with advice, and the log stays usable", LIMIT, async (t) => {
  const browser = await launch(["--js-flags=--wasm-max-mem-pages=60"]);
  t.after(() => browser.close());
  const page = await browser.newPage();
  await page.goto(site.origin);
  await run(page, "void Object.assign(globalThis, { proglog: await import('/src/index.js'), tar: await import('/src/tar.js') })");
  await open(page, "small");
  await run(page, "{ for (let n = 0; n < 10; n++) await log.append(new Uint8Array(500_000)); }");
  for (const call of [
    "log.appendBatch(Array(10).fill(new Uint8Array(500_000)))",
    "log.export()",
    "proglog.Log.import('copy', new Blob([tar.header('0.store', 5 << 20), new Uint8Array(5 << 20), tar.end()]))",
    "(async () => { for (;;) await log.appendBatch(Array(2000).fill({ value: '', key: 'k' })); })()",
  ]) {
    assert.match(await outcome(page, call), /^OutOfMemory: .*smaller batches/, call);
  }
  assert.equal(await outcome(page, "log.read(0n).then(() => log.close())"), "ok");
});

test("in Node.js, a lack of memory is reported with advice", LIMIT, () => {
  const failure = (/** @type {number} */ pages, /** @type {string} */ call) => {
    const script = `import { Log } from "./src/node.js"; import { Replica } from "./src/node/replica.js";
      const directory = ${JSON.stringify(join(scratch.path, `node-${pages}`))};
      try { ${call} } catch ({ name, kind, message }) { console.log(name, kind, message); }
      process.exit();`;
    return execFileSync(process.execPath, [`--wasm-max-mem-pages=${pages}`, "--input-type=module", "--eval", script], { cwd: WWW, encoding: "utf8" });
  };
  for (const call of ["await Log.open(directory)", "await Replica.open('http://127.0.0.1/v1/stream/a', { directory, online: false })"]) {
    assert.match(failure(4, call), /^ProglogError OutOfMemory .*close logs/, call);
  }
  const fill = "const log = await Log.open(directory); for (;;) await log.appendBatch(Array(2000).fill({ value: '', key: 'k' }));";
  assert.match(failure(50, fill), /^ProglogError OutOfMemory could not allocate .*remove old records/);
});
