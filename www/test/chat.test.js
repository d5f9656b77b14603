// Runs examples/chat in Chromium, with each of its two backends.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, readFileSync, symlinkSync, writeFileSync } from "node:fs";
import { createServer, request } from "node:http";
import { join } from "node:path";
import { pipeline } from "node:stream/promises";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";

import { build } from "esbuild";

import { OUTDATED } from "../src/adapters/ai/protocol.js";
import { PROGRAM, Scratch, Server } from "./program.js";
import { launch, originOf } from "./site.js";

/** @typedef {import("playwright-core").Page} Page */

const WWW = fileURLToPath(new URL("..", import.meta.url));
const WHOLE = "1 2 3 4 5 6 ";
const source = (/** @type {string} */ name) => readFileSync(join(WWW, "examples/chat", name), "utf8");
/** @type {import("playwright-core").Browser} */
let browser;
let script = "";

before(async () => {
  const { outputFiles } = await build({ entryPoints: [join(WWW, "examples/chat/main.tsx")], bundle: true, write: false, format: "esm", jsx: "automatic", tsconfigRaw: {} });
  script = outputFiles[0]?.text ?? "";
  browser = await launch();
});
after(() => browser.close());

test("the manual's code is that of the example", () => {
  const blocks = [...readFileSync(join(WWW, "../docs/apps/ai.md"), "utf8").matchAll(/^```js\n(.*?)^```/gms)];
  assert.equal(blocks.length, 2);
  const example = source("backend.js") + source("main.tsx");
  for (const line of blocks.flatMap(([, block = ""]) => block.split("\n"))) assert.ok(example.includes(line.replace(/ \/\/ .*/, "").trim()), line);
});

test("the chat", { concurrency: true }, async (t) => {
  await Promise.all(["JavaScript", "Python"].map((language) => t.test(`with the backend in ${language}`, (t) => tryChat(t, language))));
});

/**
 * @param {import("node:test").TestContext} t
 * @param {string} language
 */
async function tryChat(t, language) {
  const app = new App(language);
  t.after(() => app.end());
  await app.start();
  const [laptop, phone] = [await browser.newContext(), await browser.newContext()];
  t.after(() => Promise.all([laptop.close(), phone.close()]));
  for (const device of [laptop, phone]) device.setDefaultTimeout(60_000);
  const [page, tab, other] = [await laptop.newPage(), await laptop.newPage(), await phone.newPage()];
  /** @type {Error[]} */
  const errors = [];
  for (const each of [page, tab, other]) each.on("pageerror", (error) => errors.push(error));

  await t.test("each piece comes once, across a reload, a second tab and device, an expired token and a killed server", async () => {
    await Promise.all([page.goto(app.url), other.goto(app.url)]);
    await ask(page, "<b>hi</b>");
    await app.release(1);
    for (const each of [page, other]) await shows(each, "streaming", "<b>hi</b>", "1 ");
    await Promise.all([page.reload(), tab.goto(app.url), app.release(1)]);
    for (const each of [page, tab]) await shows(each, "streaming", "<b>hi</b>", "1 2 ");

    // Wait until a new token expires. The pages' tokens are older, so they have expired too.
    const grant = await (await app.call("GET", "alice")).json();
    await until(async () => (await read(grant)).status === 401);
    await app.release(1);
    await shows(page, "streaming", "<b>hi</b>", "1 2 3 ");

    await app.release(1);
    await app.server?.kill();
    await app.release(1);
    await app.startServer();
    await app.release(1);
    for (const each of [page, tab, other]) await shows(each, "ready", "<b>hi</b>", WHOLE);
  });

  await t.test("another user neither reads nor stops an answer; another device stops it, and aborts the model's request", async () => {
    await ask(page, "more");
    await app.release(1);
    assert.deepEqual((await (await app.call("GET", "bob")).json()).messages, []);
    assert.equal((await app.call("DELETE", "bob")).status, 204);
    await app.release(1);
    await shows(other, "streaming", "<b>hi</b>", WHOLE, "more", "1 2 ");
    await until(() => app.waiting.size === 1);
    await other.click("text=Stop");
    for (const each of [page, tab, other]) await shows(each, "ready", "<b>hi</b>", WHOLE, "more", "1 2 ");
    await until(() => app.waiting.size === 0);
  });

  await t.test("a regenerated answer replaces the old one, also after a reload", async () => {
    await page.click("text=Regenerate");
    await app.release(1);
    await page.reload();
    await shows(page, "streaming", "<b>hi</b>", WHOLE, "more", "1 ");
    await app.release(5);
    for (const each of [page, tab, other]) await shows(each, "ready", "<b>hi</b>", WHOLE, "more", WHOLE);
  });

  await t.test("a device that has missed a turn keeps its question, and asks it again at the chat's end", async () => {
    await other.route("**/v1/follow", (route) => route.abort());
    await Promise.all([page.goto(`${app.url}?chat=missed`), other.goto(`${app.url}?chat=missed`), other.waitForRequest("**/v1/follow")]);
    await other.route("**/stream", (route) => route.abort());
    await ask(page, "first");
    await app.release(6);
    await shows(page, "ready", "first", WHOLE);
    await ask(other, "late");
    await shows(other, "error", "late", OUTDATED);
    await other.unrouteAll();
    await shows(other, "error", "first", WHOLE, "late", OUTDATED);
    await other.click("text=Try again");
    await app.release(6);
    for (const each of [page, other]) await shows(each, "ready", "first", WHOLE, "late", WHOLE);
  });

  await t.test("the model's error is shown without its details, and a token reads only its own chat", async () => {
    await page.goto(`${app.url}?user=bob`);
    await ask(page, "fail");
    await app.release(2);
    await shows(page, "streaming", "fail", "1 2 ");
    await app.release(1);
    await shows(page, "error", "fail", "1 2 ", "An error occurred.");
    await until(async () => !(await (await app.call("GET", "bob")).json()).running);
    await page.reload();
    await shows(page, "ready", "fail", "1 2 ");
    const { url } = await (await app.call("GET", "alice")).json();
    // Retry, because on a busy machine the token may expire before it is used.
    await until(async () => (await read({ ...(await (await app.call("GET", "bob")).json()), url })).status === 403);
  });

  await t.test("a page tells loading from empty, drops a failed question, and neither sends nor fetches old messages", async () => {
    // A page without HTTPS lacks this.
    await page.addInitScript("delete Crypto.prototype.subtle");
    await page.route("**/stream", (route) => route.abort());
    await page.goto(`${app.url}?chat=dropped`);
    await page.waitForSelector("text=Loading");
    await page.unrouteAll();
    await page.waitForSelector("text=Ask anything");
    await ask(page, "my photo");
    await app.release(6);
    await shows(page, "ready", "my photo", WHOLE);
    const { url } = await (await page.waitForResponse(async (it) => it.url().endsWith("/stream") && (await it.json().catch(() => ({}))).from === 2)).json();
    const wholeReads = () => app.output.split(`${url}?offset=-1`).length - 1;
    const readsBefore = wholeReads();
    await ask(page, "fail");
    await app.release(3);
    await page.click("text=Discard question");
    const [sent] = await Promise.all([page.waitForRequest("**/api/chat"), ask(page, "hi")]);
    assert.doesNotMatch(`${sent.postData()}`, /my photo/);
    await app.release(6);
    await shows(page, "ready", "my photo", WHOLE, "hi", WHOLE);
    await page.waitForResponse(async (it) => it.url().endsWith("/stream") && (await it.json().catch(() => ({}))).from === 4);
    if (language === "Python") assert.deepEqual([readsBefore > 0, wholeReads()], [true, readsBefore]);
  });

  if (language === "JavaScript") {
    await t.test("an approval in two tabs runs once, its answer survives a reload, and a deleted chat is empty everywhere", async () => {
      for (const each of [page, tab, other]) await each.goto(`${app.url}?chat=tool`);
      await ask(page, "weather");
      for (const each of [page, tab, other]) await shows(each, "ready", "weather", "weather: Allow Deny");
      await Promise.all([page, other].map((each) => each.evaluate(() => /** @type {HTMLElement | null} */ (document.querySelector("code button"))?.click())));
      await app.release(1);
      await page.reload();
      await shows(page, "streaming", "weather", 'weather: "sunny"1 ');
      await app.release(5);
      for (const each of [page, tab, other]) await shows(each, "ready", "weather", `weather: "sunny"${WHOLE}`);
      await tab.click("text=Delete chat");
      for (const each of [page, tab, other]) await shows(each, "ready");
    });
  }

  await t.test("a finished answer's pieces expire, and an answer whose backend has died stays as far as it came", async () => {
    // The backend answers a GET with 503 if the server needs more than a third of the timeout.
    await app.startBackend({ tokenSeconds: 600, timeoutSeconds: 15, ttlSeconds: 15 });
    await page.goto(`${app.url}?user=carol`);
    await ask(page, "one");
    await app.release(1);
    const chat = await (await app.call("GET", "carol")).json();
    const finished = { ...chat, url: chat.url.replace(/chat$/, chat.running) };
    assert.equal((await read(finished)).status, 200);
    await app.release(5);
    await shows(page, "ready", "one", WHOLE);
    await app.startBackend({ tokenSeconds: 600, timeoutSeconds: 6, ttlSeconds: 3600 });
    await ask(page, "two");
    await app.release(1);
    // The asking page can get a piece before the server has stored it, so wait for a page that reads from the server.
    await other.goto(`${app.url}?user=carol`);
    for (const each of [page, other]) await shows(each, "streaming", "one", WHOLE, "two", "1 ");
    await other.close();
    app.backend?.kill("SIGKILL");
    await shows(page, "error", "one", WHOLE, "two", "1 ", "the backend has stopped in the middle of the answer; ask again");
    await until(async () => (await read(finished)).status === 404);
    await app.startBackend({ tokenSeconds: 600, timeoutSeconds: 30, ttlSeconds: 3600 });
    await until(async () => !(await (await app.call("GET", "carol")).json()).running);
    await page.reload();
    await shows(page, "ready", "one", WHOLE, "two", "1 ");
  });
  assert.deepEqual(errors, []);
}

/**
 * A proglog server, a backend, and a web server. The fake model requests `/piece` before it emits each chunk, and that
 * request blocks until the test calls `release`.
 */
class App {
  #language;
  #scratch = new Scratch();
  #token = "";
  #backendUrl = "";
  /** @type {Server | undefined} */
  server;
  /** @type {import("node:child_process").ChildProcessWithoutNullStreams | undefined} */
  backend;
  /** The model's open requests. @type {Set<import("node:http").ServerResponse>} */
  waiting = new Set();
  url = "";
  /** What the backends have printed. The one in Python logs its requests. */
  output = "";

  #site = createServer((asked, response) => {
    const { url = "", method, headers } = asked;
    if (url === "/piece") return this.waiting.add(response.on("close", () => this.waiting.delete(response)));
    if (url === "/main.tsx") return response.setHeader("content-type", "text/javascript").end(script);
    if (!url.startsWith("/api/")) return response.setHeader("content-type", "text/html").end(source("index.html"));
    if (!this.#backendUrl) return response.writeHead(502).end();
    const passed = request(this.#backendUrl + url, { method, headers, agent: false }, (it) => pipeline(it, response.writeHead(it.statusCode ?? 502, it.headers)).catch(() => it.destroy()));
    return asked.pipe(passed).on("error", () => response.destroy());
  });

  /** @param {string} language */
  constructor(language) {
    this.#language = language;
  }

  async start() {
    await once(this.#site.listen(0, "127.0.0.1"), "listening");
    this.url = originOf(this.#site);
    const { path } = this.#scratch;
    this.#token = execFileSync(PROGRAM, ["token", join(path, "tokens"), "backend", "--admin", "answers/*"], { encoding: "utf8" }).trim();
    writeFileSync(join(path, "package.json"), '{ "type": "module" }');
    mkdirSync(join(path, "node_modules"));
    symlinkSync(WWW, join(path, "node_modules/proglog"));
    for (const name of ["ai", "hono", "@hono"]) symlinkSync(join(WWW, "node_modules", name), join(path, "node_modules", name));
    await this.startServer();
    await this.startBackend({ tokenSeconds: 2, timeoutSeconds: 30, ttlSeconds: 3600 });
  }

  async startServer() {
    const { path } = this.#scratch;
    const args = ["--tokens", join(path, "tokens"), "--allow-origin", this.url, "--disk-reserve", "1M", "--engine", "native"];
    this.server = await Server.start(join(path, "data"), args, this.server && new URL(this.server.url).host);
  }

  /** @param {{ tokenSeconds: number, timeoutSeconds: number, ttlSeconds: number }} times */
  async startBackend({ tokenSeconds, timeoutSeconds, ttlSeconds }) {
    this.backend?.kill("SIGKILL");
    const server = { "http://127.0.0.1:8080": new URL(this.server?.url ?? "").origin };
    this.#copy("model.js", { "COUNT = 60": "COUNT = 6", "sleep(300, null,": `fetch("${this.url}/piece",` });
    this.#copy("backend.js", {
      ...server,
      "port: 3000": "port: 0",
      "history:": `timeoutSeconds: ${timeoutSeconds}, ttlSeconds: ${ttlSeconds}, history:`,
      "const app =": `const { fetch } = globalThis;
        globalThis.fetch = (url, init) => fetch(url, { ...init, body: init.body?.replace('"ttl_seconds":600', '"ttl_seconds":${tokenSeconds}') });
        const app =`,
    });
    this.#copy("backend.py", {
      ...server,
      "app = FastAPI()": "logging.basicConfig(level=logging.INFO)\napp = FastAPI()",
      "range(1, 61)": "range(1, 7)",
      "asyncio.sleep(0.3)": `http.get("${this.url}/piece", timeout=None)`,
      "TIMEOUT_SECONDS = 30": `TIMEOUT_SECONDS = ${timeoutSeconds}`,
      '"ttl_seconds": 600': `"ttl_seconds": ${tokenSeconds}`,
      '"3600"': `"${ttlSeconds}"`,
    });
    const options = { cwd: this.#scratch.path, env: { ...process.env, PROGLOG_TOKEN: this.#token } };
    const backend = (this.backend = this.#language === "Python"
      ? spawn(join(WWW, "../target/python/bin/python"), ["-B", "-m", "uvicorn", "backend:app", "--port", "0"], options)
      : spawn(process.execPath, ["backend.js"], options));
    let output = "";
    for (const pipe of [backend.stdout, backend.stderr]) pipe.on("data", (data) => ((output += data), (this.output += data)));
    await until(() => {
      assert.equal(backend.exitCode, null, output);
      return (this.#backendUrl = output.match(/http:\/\/127\.0\.0\.1:\d+/)?.[0] ?? "");
    });
  }

  /**
   * @param {string} name a file of the example
   * @param {Record<string, string>} changes
   */
  #copy(name, changes) {
    let text = source(name);
    for (const [old, changed] of Object.entries(changes)) {
      assert.ok(text.includes(old), old);
      text = text.replace(old, changed);
    }
    writeFileSync(join(this.#scratch.path, name), text);
  }

  /** @param {number} pieces */
  async release(pieces) {
    for (let n = 0; n < pieces; n++) {
      await until(() => this.waiting.size > 0);
      assert.equal(this.waiting.size, 1, "the model was asked twice");
      for (const response of this.waiting) this.waiting.delete(response.setHeader("connection", "close").end());
    }
  }

  /**
   * @param {string} method
   * @param {string} user
   */
  call(method, user) {
    return fetch(`${this.url}/api/chat/1/stream`, { method, headers: { "x-user": user, accept: "application/json; follow=1" } });
  }

  async end() {
    this.backend?.kill("SIGKILL");
    this.#site.close().closeAllConnections();
    await this.server?.kill();
    await this.#scratch.remove();
  }
}

/**
 * @param {Page} page
 * @param {string} question
 */
async function ask(page, question) {
  await page.fill("input", question);
  await page.click("text=Send");
}

/**
 * @param {Page} page
 * @param {string[]} expected the chat's status, and its paragraphs
 */
async function shows(page, ...expected) {
  const shown = () => page.$$eval("main, p", (all) => all.map((it) => it.getAttribute("data-status") ?? it.textContent));
  await until(async () => JSON.stringify(await shown()) === JSON.stringify(expected)).catch(async () => assert.deepEqual(await shown(), expected));
}

/** Sends HEAD, which does not renew the stream's TTL. @param {{ url: string, token: string }} grant */
function read({ url, token }) {
  return fetch(url, { method: "HEAD", headers: { authorization: `Bearer ${token}` } });
}

/** @param {() => unknown} holds */
async function until(holds) {
  for (const endMs = Date.now() + 60_000; !(await holds()); await sleep(20)) assert.ok(Date.now() < endMs, `${holds}`);
}
