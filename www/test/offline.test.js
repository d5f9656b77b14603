// Runs the app of docs/apps/offline.md, the manual's shared lists, and the adapters in real browsers, through bundlers.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, readFileSync, readdirSync, symlinkSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";

import { build } from "esbuild";

import { PROGRAM, Scratch, Server } from "./program.js";
import { freePort, startProxy } from "./proxy.js";
import { IN_CHROMIUM, Site, originOf, serve } from "./site.js";

/** @typedef {import("playwright-core").Page} Page */

const WWW = fileURLToPath(new URL("..", import.meta.url));
const VITE = join(WWW, "node_modules/vite/bin/vite.js");
const MANUAL = readFileSync(join(WWW, "../docs/apps/offline.md"), "utf8");
const README = readFileSync(join(WWW, "README.md"), "utf8");

const scratch = new Scratch();
const tokens = join(scratch.path, "tokens");
/** A token with the rights that the manual gives to the backend. */
const backendToken = newToken("backend", MANUAL.match(/^proglog token \S+ backend (.*) >/m)?.[1]?.replaceAll("'", "") ?? "");
const admin = newToken("admin", "--admin *");
mkdirSync(join(scratch.path, "private"));
execFileSync("sh", ["-c", MANUAL.match(/^openssl .*/m)?.[0] ?? "false"], { cwd: join(scratch.path, "private") });
const backendPort = await freePort();
const files = join(scratch.path, "files");
/** @type {import("node:http").Server} */
let web;
/** @type {Server} */
let server;
/** @type {Site} */
let site;

before(async () => {
  mkdirSync(files);
  web = await serve(files);
  const args = ["--engine", "native", "--tokens", tokens, "--disk-reserve", "1M", "--allow-origin", originOf(web)];
  const checks = MANUAL.match(/--authors .*(?= &$)/m)?.[0] ?? assert.fail();
  args.push(...checks.replaceAll("'", "").split(" ").map((word) => word.replace("3000", `${backendPort}`).replace("..", scratch.path)));
  [server, site] = await Promise.all([Server.start(join(scratch.path, "logs"), args), Site.start()]);
});

after(async () => {
  await site?.stop();
  await server?.kill();
  web?.close();
  await scratch.remove();
});

test("the manual's app opens and changes offline, agrees afterwards, logs out, and works behind nginx", IN_CHROMIUM, async (t) => {
  const app = join(scratch.path, "shopping");
  mkdirSync(join(app, "node_modules"), { recursive: true });
  symlinkSync(WWW, join(app, "node_modules/proglog"));
  writeFileSync(join(app, "package.json"), '{ "type": "module" }');
  const port = await freePort();
  const withPorts = (/** @type {string} */ text) => text.replace(/\b(8080|3000)\b/g, (old) => (old === "8080" ? new URL(server.url).port : `${backendPort}`));
  const blocks = [...MANUAL.matchAll(/^```(?:js|html)\n(.*?)^```/gms)].map(([, block = ""]) => withPorts(block));
  const names = ["rules.js", "backend.js", "index.html", "main.js", "sw.js", "vite.config.js"];
  assert.equal(blocks.length, names.length);
  names.forEach((name, n) => writeFileSync(join(app, name), blocks[n] ?? ""));
  execFileSync(process.execPath, [VITE, "build", "--logLevel", "error"], { cwd: app });

  /** @param {number} port @param {string[]} args */
  const start = async (port, ...args) => {
    const child = spawn(process.execPath, args, { cwd: app, env: { ...process.env, PROGLOG_TOKEN: backendToken }, stdio: "ignore" });
    t.after(() => child.kill("SIGKILL"));
    while (!(await fetch(`http://127.0.0.1:${port}`).catch(() => false))) await sleep(50), assert.equal(child.exitCode, null);
    return child;
  };
  const preview = () => start(port, VITE, "preview", "--host", "127.0.0.1", "--port", `${port}`, "--strictPort");
  const [vite] = await Promise.all([preview(), start(backendPort, "backend.js")]);

  const visit = async (/** @type {string} */ user, origin = `http://127.0.0.1:${port}`) => {
    const page = await site.newProfile();
    page.on("dialog", (dialog) => dialog.accept(user).catch(() => {}));
    await page.goto(origin);
    await shows(page, "[role=status]", "live, 0 to send");
    await page.evaluate(() => navigator.serviceWorker.ready);
    return page;
  };
  const add = async (/** @type {Page} */ page, /** @type {string} */ item) => {
    await page.fill("input", item);
    await page.click("text=Add");
    await page.waitForFunction(() => document.querySelector("input")?.value === "");
  };
  const [ann, bob] = [await visit("ann"), await visit("bob")];
  await add(ann, "milk");
  for (const page of [ann, bob]) await shows(page, "ul", "milk (ann)");

  vite.kill("SIGKILL");
  await once(vite, "exit");
  for (const page of [ann, bob]) await page.reload(), await shows(page, "ul", "milk (ann)");
  await bob.click("li");
  await shows(bob, "[role=alert]", "milk belongs to ann");
  await ann.click("li");
  for (const page of [ann, bob]) await add(page, "tea");
  await ann.reload();
  await shows(ann, "ul", "tea (not sent yet)");
  await ann.waitForSelector("text=offline, 2 to send");
  await shows(bob, "ul", "milk (ann)tea (not sent yet)");

  // Bob stays away until Ann owns the item "tea", so only the backend can detect his conflict.
  await bob.goto("about:blank");
  await preview();
  await shows(ann, "ul", "tea (ann)");
  await bob.goto(ann.url());
  await shows(bob, "[role=alert]", "tea belongs to ann");
  await shows(bob, "ul", "tea (ann)");
  assert.equal((await fetch(`http://127.0.0.1:${backendPort}/check`, { method: "POST", body: "{}" })).status, 401);

  const config = withPorts(MANUAL.split("```nginx\n")[1]?.split("```")[0] ?? "");
  const plain = config.replace(/listen 443.*?\.key;/s, "listen 80;").replace("root /var/www/shopping;", `root ${app}/dist; include /etc/nginx/mime.types;`);
  const nginx = await startProxy("nginx", plain, server.url);
  t.after(() => nginx.stop());
  const eve = await visit("eve", nginx.origin);
  await add(eve, "rice");
  await shows(bob, "ul", "tea (ann)rice (eve)");
  for (const ending of [".js", ".wasm"]) {
    const name = readdirSync(join(app, "dist/assets")).find((it) => it.endsWith(ending));
    const { status, headers } = await fetch(`${nginx.origin}/assets/${name}`, { method: "HEAD" });
    assert.deepEqual([status, headers.get("content-encoding")], [200, "gzip"], name);
  }

  // Logging out must erase the local list. Go offline first, so that the list cannot be downloaded again.
  await bob.evaluate(() => navigator.serviceWorker.ready);
  const tab = await site.newTabBeside(bob);
  tab.on("dialog", (dialog) => dialog.accept("bob").catch(() => {}));
  await tab.goto(bob.url());
  await shows(tab, "ul", "tea (ann)rice (eve)");
  await tab.evaluate("globalThis.isOld = true");
  await bob.context().setOffline(true);
  await Promise.all([bob.waitForEvent("load"), bob.click("#out")]);
  // Either tab may be reloaded once more, when the other logs in.
  await tab.waitForFunction("!globalThis.isOld");
  for (const page of [bob, tab]) {
    await page.waitForFunction("/^offline, 0 to send/.test(document.querySelector('[role=status]')?.textContent) && !document.querySelector('li')");
  }
});

test("the README's list is shared by two users, each with a profile and tokens of her own", async () => {
  const code = README.match(/^```js\n(import { Replica }.*?)^```/ms)?.[1] ?? assert.fail("the README has no list");
  /** @type {Page[]} */
  const pages = [];
  for (const user of ["ann", "bob"]) {
    const rights = ["list/7"];
    const body = JSON.stringify({ user, create: rights, read: rights, append: rights });
    const answer = await fetch(`${server.url}v1/tokens`, { method: "POST", headers: { authorization: `Bearer ${admin}` }, body });
    writeFileSync(join(files, `token-${user}`), (await answer.json()).token);
    await bundle(user, `${code.replace("https://logs.example/", server.url).replace('"/token"', `"/token-${user}"`)}globalThis.list = list;`);
    const page = await site.newProfile();
    await open(page, user);
    pages.push(page);
    for (const page of pages) await shows(page, "body", "milk".repeat(pages.length));
    await page.waitForFunction("globalThis.list?.status.pending === 0");
  }
  const [ann, bob] = /** @type {[Page, Page]} */ (pages);
  await ann.evaluate("list.disconnect(), list.append({ item: 'tea' })");
  await bob.evaluate("list.append({ item: 'rice' }).then(() => list.settled())");
  await shows(ann, "body", "milkmilktea");
  await ann.evaluate("list.connect()");
  for (const page of pages) await shows(page, "body", "milkmilkricetea");
  await ann.reload();
  for (const page of pages) await shows(page, "body", "milkmilkriceteamilk");
});

test("the manual's shared list takes items while the server is stopped, and agrees afterwards", async (t) => {
  const blocks = [...readFileSync(join(WWW, "../docs/start/shared-list.md"), "utf8").matchAll(/^```js\n(.*?)^```/gms)];
  // dist.test.js runs the second block, which is Vite's configuration.
  assert.equal(blocks.length, 2);
  const address = `127.0.0.1:${await freePort()}`;
  const args = ["--engine", "native", "--disk-reserve", "1M", "--allow-origin", originOf(web)];
  const start = () => Server.start(join(scratch.path, "front"), args, address);
  let own = await start();
  t.after(() => own.kill());
  await bundle("front", `${blocks[0]?.[1]?.replace("/v1/", `http://${address}/v1/`)}globalThis.list = list;`);
  const add = async (/** @type {Page} */ page, /** @type {string} */ item) => {
    await page.waitForFunction("globalThis.list !== undefined");
    await page.evaluate(`globalThis.prompt = () => "${item}", document.onclick()`);
  };
  const [ann, bob] = [await site.newProfile(), await site.newProfile()];
  for (const page of [ann, bob]) await open(page, "front");
  await ann.waitForFunction("globalThis.list !== undefined");
  await ann.evaluate("globalThis.prompt = () => null, document.onclick()");
  await add(ann, "milk");
  for (const page of [ann, bob]) await shows(page, "body", "Click to add:milk");

  await own.stop();
  await add(bob, "tea");
  await bob.reload();
  await shows(bob, "body", "Click to add:milktea (pending)");
  own = await start();
  for (const page of [ann, bob]) await shows(page, "body", "Click to add:milktea");
});

test("React renders a store, and a Yjs document and its presence reach another tab and another device", async () => {
  await bundle("adapters", `
    import { createElement, StrictMode, useSyncExternalStore } from "react";
    import { createRoot } from "react-dom/client";
    import { createStore } from "proglog/react";
    import { Replica } from "proglog/replica";
    import { ProglogProvider } from "proglog/yjs";
    import * as Y from "yjs";

    const url = "${server.url}v1/stream/", token = "${admin}";
    document.body.innerHTML = "<main></main><p id=text></p><p id=people></p><p id=errors></p>";
    console.error = (message) => errors.append(message);
    const opened = Replica.open(url + "react", { token, create: true });
    const store = createStore(opened, (items, { value, isPending }) => [...items, value + (isPending ? "?" : "")], []);
    function List() {
      const { state, status, isLoaded } = useSyncExternalStore(store.subscribe, store.getSnapshot, store.getServerSnapshot);
      return isLoaded ? state + " " + status.state + " " + status.pending : "loading";
    }
    const root = createRoot(document.querySelector("main"));
    const render = (element) => root.render(createElement(StrictMode, null, element ?? createElement(List)));
    render();

    const doc = new Y.Doc(), provider = new ProglogProvider(url + "yjs", doc, { token });
    provider.on("error", console.error);
    doc.on("update", () => (text.textContent = doc.getText()));
    provider.awareness.on("change", () => (people.textContent = provider.awareness.getStates().size));
    globalThis.app = { replica: await opened, store, render, doc, provider };`);
  const [ann, bob] = [await site.newProfile(), await site.newProfile()];
  const tab = await site.newTabBeside(ann);
  for (const page of [ann, tab, bob]) await open(page, "adapters"), await shows(page, "main", " live 0");
  for (const page of [ann, tab, bob]) await shows(page, "#people", "3");

  await bob.evaluate("app.replica.disconnect(), app.replica.append('milk')");
  await shows(bob, "main", "milk? offline 1");
  assert.ok(await bob.evaluate("app.store.getSnapshot() === app.store.getSnapshot()"));
  await tab.evaluate("app.render('unmounted')");
  await shows(tab, "main", "unmounted");
  await bob.evaluate("app.replica.connect()");
  await shows(ann, "main", "milk live 0");
  await tab.evaluate("app.render()");
  for (const page of [tab, bob]) await shows(page, "main", "milk live 0");

  await tab.evaluate("app.doc.getText().insert(0, 'typed')");
  for (const page of [ann, bob]) await shows(page, "#text", "typed");
  await tab.evaluate("app.doc.getText().insert(5, ' last'), app.provider.destroy()");
  for (const page of [ann, bob]) await shows(page, "#text", "typed last"), await shows(page, "#people", "2");
  for (const page of [ann, tab, bob]) await shows(page, "#errors", "");
});

test("the notes app: a note that is written and closed offline is counted, and is found and opened offline in another profile that has never opened it", async () => {
  const own = await Server.start(join(scratch.path, "notes"), ["--engine", "native", "--disk-reserve", "1M", "--allow-origin", originOf(web)]);
  await build({ entryPoints: [join(WWW, "examples/notes/main.tsx")], outfile: join(files, "notes.js"), bundle: true, format: "esm", jsx: "automatic", tsconfigRaw: {} });
  writeFileSync(join(files, "notes.html"), readFileSync(join(WWW, "examples/notes/index.html"), "utf8").replace("main.tsx", "notes.js"));
  const visit = (/** @type {Page} */ page) => page.goto(`${originOf(web)}/notes.html?server=${own.url}`);
  const click = async (/** @type {Page} */ page, /** @type {string} */ selector) => (await page.waitForSelector(selector), page.click(selector));
  const type = async (/** @type {Page} */ page, /** @type {string} */ selector, /** @type {string} */ text) => {
    await click(page, selector);
    await page.keyboard.press("Home");
    await page.keyboard.type(text);
  };
  const [ann, bob] = [await site.newProfile(), await site.newProfile()];
  await own.stop();
  await visit(ann);
  await click(ann, "main > button");
  await type(ann, "section input", "My first ");
  await type(ann, "textarea", "written offline");
  await click(ann, "main > button");
  await shows(ann, "ul", "My first New noteNew note");
  await ann.waitForFunction(() => parseInt(`${document.querySelector("[role=status]")?.textContent}`) > 11);
  await ann.goto("about:blank");
  const again = await Server.start(join(scratch.path, "notes"), ["--engine", "native", "--disk-reserve", "1M", "--allow-origin", originOf(web)], new URL(own.url).host);
  try {
    await visit(ann);
    await shows(ann, "[role=status]", "All sent");
    // This note is in the list, but its text has not reached the server.
    execFileSync(PROGRAM, ["append", `${own.url}v1/stream/notes/list`, "--key", "third"], { input: '"Third"' });
    await visit(bob);
    await shows(bob, "ul", "My first New noteNew noteThird");
    await bob.waitForSelector("[role=status][aria-busy=false]");
    await again.stop();
    await visit(bob);
    await click(bob, "li button");
    await shows(bob, "textarea", "written offline");
    await click(bob, "li:last-child button");
    await shows(bob, "section p", "This note is not on this device yet.");
    await type(bob, "[type=search]", "Written off");
    await shows(bob, "ul", "My first New note");
  } finally {
    await Promise.all([ann.close(), bob.close(), again.kill()]);
  }
});

/** @param {string} name @param {string} rights */
function newToken(name, rights) {
  return execFileSync(PROGRAM, ["token", tokens, name, ...rights.split(" ")], { encoding: "utf8" }).trim();
}

/** Bundles a program, and writes a page for it. @param {string} name @param {string} contents */
async function bundle(name, contents) {
  // The empty `tsconfigRaw` disables tsconfig.json, whose `paths` would override the package's `exports`.
  await build({ stdin: { contents, resolveDir: WWW }, outfile: join(files, `${name}.js`), bundle: true, format: "esm", tsconfigRaw: {} });
  writeFileSync(join(files, `${name}.html`), `<!doctype html><body><script type="module" src="${name}.js"></script>`);
}

/** @param {Page} page @param {string} name */
function open(page, name) {
  return page.goto(`${originOf(web)}/${name}.html`);
}

/** Waits until an element has this text. @param {Page} page @param {string} selector @param {string} expected */
async function shows(page, selector, expected) {
  const read = () => page.evaluate((selector) => document.querySelector(selector)?.textContent, selector);
  for (const deadline = Date.now() + 90_000; (await read()) !== expected; await sleep(25)) {
    if (Date.now() > deadline) return assert.equal(await read(), expected);
  }
}
