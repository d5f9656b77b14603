// Tests the page's first screen, its addresses, and what each view loads.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer, request } from "node:http";
import { join } from "node:path";

import { reason } from "../page/text.js";
import { test } from "./in_browser.js";
import { CANCELS_LOGIN, NATIVE, becomes, button, checkLooks, complaints, complaintsBut, context, directory } from "./page.js";
import { logIn, makeTokens, newTab, page, region, said, server, startServer } from "./page.js";
import { originOf } from "./site.js";

const BROWSER = "WebAssembly in this browser";
const NATIVE_SERVER = "Native code on the server";
const BUNDLED = { skip: process.env["PAGE"] === "files" && "the source files are not bundled" };

test("the first screen appends and reads in both hosts, and shows the bytes", async () => {
  await startServer();
  await newTab("");
  const [browser, wasmtime] = [region(BROWSER), region("wasmtime on the server")];
  for (const host of [browser, wasmtime]) await said(host, "Append or read a record");
  await button("Append to both").click();
  await page.getByLabel("Value to append").fill("<b>é");
  await page.keyboard.press("Enter");
  await bothShow('append("<b>é") → offset 1', 'read(1) → "<b>é"');
  await page.getByText("2 records in 1 segment").waitFor();

  await page.getByLabel("Offset to read").fill("2");
  await button("Read from both").click();
  await said(browser, /^There is no record 2 yet\.$/);
  await said(wasmtime, /^There is no record 2 yet\.$/);
  await bothShow('append("<b>é") → offset 1', "Could not read");
  await page.getByLabel("Offset to read").fill("0");
  await button("Read from both").click();
  await bothShow('append("<b>é") → offset 1', 'read(0) → "hello world"');
  const bytes = () => page.locator(".of-store .digits").evaluateAll((rows) => rows.map((row) => row.textContent).join(""));
  const stored = readFileSync(join(directory, "0.store")).toString("hex", 0, 37);
  await region("On disk").getByText("This browser, record 0:").waitFor();
  // Only the timestamp and the checksum may differ.
  assert.equal((await bytes()).slice(0, 42), stored.slice(0, 42));
  await wasmtime.getByRole("button", { name: "0", exact: true }).click();
  await becomes(bytes, stored);
  await checkLooks("front", async (width) => {
    const last = width === 390 ? region("This browser’s log") : wasmtime.locator(".records");
    assert.ok(await last.evaluate((it) => it.getBoundingClientRect().bottom + scrollY <= innerHeight), `the first screen at ${width} px`);
  });

  await page.getByRole("link", { name: "Streams" }).click();
  await region("Streams").waitFor();
  await page.goBack();
  await bothShow("Your append appears here", 'read(1) → "<b>é"');
  await button("Append to both").click();
  await bothShow('append("<b>é") → offset 2', 'read(2) → "<b>é"');
  assert.deepEqual(complaintsBut(404), []);
});

test("on a phone, a failed read is reported on the screen, in the same words for both hosts", async () => {
  await startServer(NATIVE, { viewport: { width: 375, height: 667 }, isMobile: true, hasTouch: true });
  await newTab("");
  await button("Append to both").tap();
  await page.getByLabel("Offset to read").fill("900");
  await button("Read from both").tap();
  const message = page.locator("form[name=read]").getByRole("status");
  await becomes(() => message.innerText(), "There is no record 900 yet.");
  assert.ok(await message.evaluate((it) => it.getBoundingClientRect().top >= 0 && it.getBoundingClientRect().bottom <= innerHeight));
  await button("Append to both").tap();
  await becomes(() => message.innerText(), "");
});

test("an error becomes a sentence, without its kind, status or JSON", () => {
  for (const [error, sentence] of [
    [{ status: 409, message: "a stream of this name exists" }, "A stream of this name exists."],
    [{ kind: "Unavailable", message: 'the server answers with 507: {"error":"no space for \\"a\\"","kind":"full"}; wait' }, 'No space for "a"; wait.'],
    [{ message: "the server answers with 503: the stream is busy" }, "The stream is busy."],
    [{ message: "stream-ttl is too large." }, "stream-ttl is too large."],
  ]) assert.equal(reason(error), sentence);
});

test("the link to the manual needs no login, and does not leave the view", async () => {
  await startServer(makeTokens().args, CANCELS_LOGIN);
  await newTab("#/streams");
  await region("Log in").waitFor();
  await page.getByRole("link", { name: "Manual" }).click();
  const manual = page.locator("footer:focus");
  await manual.getByText("docs/README.md").waitFor();
  assert.equal(new URL(page.url()).hash, "#/streams");
  assert.equal((await fetch(server.url + (await manual.getByRole("link").getAttribute("href")))).status, 200);
});

test("each host names the export that ran, or else the request", async () => {
  await startServer();
  await newTab("");
  const appends = () => page.locator("[data-call=append] b").allTextContents();
  await page.getByText("More options").click();
  await page.getByLabel("Key, optional").fill("k");
  const read = page.waitForRequest(`${server.url}?offset=0`);
  await button("Append to both").click();
  await read;
  await becomes(appends, ["append_batch", "append_batch"]);
  await page.getByLabel("Key, optional").fill("");
  await page.getByLabel("Value to append").fill("x".repeat(16_384));
  await button("Append to both").click();
  await becomes(appends, ["append", "POST"]);
  // A second tab's records get a producer.
  await newTab("");
  await button("Append to both").click();
  await becomes(appends, ["append_batch", "append"]);
  assert.deepEqual(complaints, []);
});

test("the text shows before any script has run, and nothing moves afterwards", async () => {
  await startServer(NATIVE);
  await newTab("icon.svg");
  const boxes = () => page.locator("nav, .controls form button, .picture, .calls, .records").evaluateAll((all) => all.map((it) => JSON.stringify(it.getBoundingClientRect())));
  for (const width of [390, 1280]) {
    await page.setViewportSize({ width, height: 900 });
    const scripts = new EventTarget();
    const released = once(scripts, "release");
    await page.route("**/main.js", (route) => released.then(() => route.continue()), { times: 1 });
    await page.goto(server.url, { waitUntil: "commit" });
    await said(region(NATIVE_SERVER), "Loading");
    await page.getByLabel("Value to append").fill(`early at ${width}`);
    const before = await boxes();
    scripts.dispatchEvent(new Event("release"));
    // While a click waits for its button, Playwright scrolls the page.
    await page.locator(".controls button:enabled").first().waitFor();
    await page.keyboard.press("Enter");
    await page.locator("samp", { hasText: `early at ${width}` }).nth(1).waitFor();
    await page.locator(".record.marked").waitFor();
    assert.deepEqual(await boxes(), before);
  }
});

test("each view loads only its own files, compressed, and opening it writes nothing", BUNDLED, async (t) => {
  await startServer(NATIVE);
  const traffic = await countTraffic(t);
  const shared = ["/", "/page/main.js", "/style.css"];
  const module = ["/dist/proglog.js", "/dist/proglog_bg.wasm"];
  // Routing turns off the browser's cache, so that each visit is a first one.
  await context.route("**/nothing", (route) => route.abort());
  // The first view's log starts a spare worker a second after it has opened. Put that off, so that no view counts its files.
  await context.addInitScript(() => {
    const { setTimeout } = window;
    const later = (/** @type {() => void} */ run, ms = 0, /** @type {unknown[]} */ ...args) => setTimeout(run, ms < 1000 ? ms : 600_000, ...args);
    if (!location.hash) Object.assign(window, { setTimeout: later });
  });
  for (const { hash, ready, own, bytesMax } of [
    { hash: "", ready: "files open in this tab", own: ["/page/disk.js", "/src/worker.js", ...module], bytesMax: 422_000 },
    { hash: "#/streams", ready: "Name begins with", own: ["/page/streams.js", "/streams.css"], bytesMax: 66_000 },
    { hash: "#/demo", ready: "Start the demo", own: ["/page/demo.js", "/demo.css"], bytesMax: 105_000 },
  ]) {
    Object.assign(traffic, { files: [], bytes: 0 });
    await (await newTab(hash)).getByText(ready).waitFor();
    assert.deepEqual([traffic.files.sort(), traffic.writes], [[...shared, ...own].sort(), 0]);
    assert.ok(traffic.bytes <= bytesMax, `/${hash} loads ${traffic.bytes} bytes`);
  }
  traffic.files = [];
  await button("Start the demo").click();
  await said(region("Phone"), "live");
  assert.deepEqual(new Set(traffic.files), new Set(["/src/replica/worker.js", ...module]));
});

test("old addresses open their views, and a view that cannot be loaded says so", async () => {
  await startServer(NATIVE);
  await newTab("#/");
  await button("Start the demo").waitFor();
  await page.goto(`${server.url}#/disk`);
  await region("On disk").waitFor();
  await page.close();

  await context.route(/\/(disk\.js|streams\.css)$/, (route) => route.abort());
  await newTab("");
  await page.getByRole("alert").getByText("“The log” could not be loaded").waitFor();
  await page.getByRole("link", { name: "Streams" }).click();
  await page.getByRole("alert").getByText("“Streams” could not be loaded").waitFor();
  await page.getByRole("link", { name: "Offline list" }).click();
  await button("Start the demo").waitFor();
});

test("a token without rights to the server's log leaves the browser's log working", async () => {
  const { args, admin, reader } = makeTokens();
  await startServer(args, CANCELS_LOGIN);
  await newTab("");
  await logIn(admin);
  await button("Append to both").click();
  // The native engine has no module, so the page names the requests.
  await becomes(() => region(NATIVE_SERVER).locator(".calls p").allTextContents(), ['POST / "hello world" → offset 0', 'GET /?offset=0 → "hello world"']);
  await button("Log out").click();
  await logIn(reader);
  await button("Append to both").click();
  await said(region(BROWSER), "Record 1 ");
  await said(page.locator("form[name=append]"), /^On the server: [A-Z].*\.$/);
  assert.doesNotMatch(await region(NATIVE_SERVER).innerText(), /hello/);
  assert.deepEqual(complaintsBut(401, 403), []);
});

/** @param {string[]} calls */
function bothShow(...calls) {
  return becomes(() => page.locator(".calls p").allTextContents(), [...calls, ...calls]);
}

/**
 * Puts a proxy in front of the server, which sees the workers' requests too. Ignores the icon, which browsers may skip.
 *
 * @param {import("node:test").TestContext} t
 */
async function countTraffic(t) {
  const traffic = { files: /** @type {string[]} */ ([]), bytes: 0, writes: 0 };
  const proxy = createServer((message, response) => {
    const { url = "/", method, headers } = message;
    if (method !== "GET") traffic.writes++;
    const passed = request(new URL(url, server.ownUrl), { method, headers }, (answer) => {
      if (/^\/$|\.(js|css|wasm)$/.test(url)) {
        traffic.files.push(url);
        answer.on("data", (data) => (traffic.bytes += data.length));
      }
      answer.pipe(response.writeHead(answer.statusCode ?? 502, answer.rawHeaders));
    });
    response.on("close", () => passed.destroy());
    message.pipe(passed.on("error", () => response.destroy()));
  });
  await once(proxy.listen(0, "127.0.0.1"), "listening");
  t.after(() => proxy.close().closeAllConnections());
  server.url = `${originOf(proxy)}/`;
  return traffic;
}
