// Tests the page's view "The log" in detail, and the page's files.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdirSync, readFileSync, readdirSync } from "node:fs";
import { join } from "node:path";
import { beforeEach, test } from "node:test";

import { becomes, button, card, checkLooks, complaints, context, directory, focused, newTab, page, region, said, scratch, server, startServer, tabTo } from "./page.js";
import { PROGRAM, nativeStore } from "./program.js";

/** @typedef {import("playwright-core").Locator} Locator */
/** @typedef {import("playwright-core").Page} Page */

beforeEach(async () => {
  await startServer();
  await open();
});

async function open() {
  await opened(await newTab("#/disk"));
}

/** Waits until both logs are open. @param {Page} page */
async function opened(page) {
  await page.waitForFunction(() => document.querySelectorAll('.state[data-state="open"]').length === 2);
}

test("the first visit has no empty table, and a later one shows the last record's bytes", async () => {
  assert.equal(await page.getByRole("table").count(), 0);
  await append(card("browser"), "kept");
  await appended(card("browser"), 0);
  await page.reload();
  await opened(page);
  await shows("This browser, record 0:");
  await becomes(() => offsets(card("browser")), ["0", "1", "1"]);
  assert.deepEqual(await offsets(card("server")), ["0", "0", "0"]);
  assert.deepEqual(complaints, []);
});

test("records go into the browser's files and come back, frames, index and all", async () => {
  const log = card("browser");
  const entered = [
    { value: "hello world", key: "" },
    { value: "Grüße, 世界 🦀\tzweite Spalte", key: "Schlüssel" },
    { value: "", key: "" },
    { value: Uint8Array.of(0xff, 0x00, 0x80), key: "bytes" },
    { value: "x".repeat(60_000), key: "" },
  ];
  const records = [];
  const frames = [];
  for (const [offset, { value, key }] of entered.entries()) {
    await append(log, value, key);
    await appended(log, offset);
    await shows(`This browser, record ${offset}:`);
    records.push({ value, key, timestampMs: await shownTimestamp() });
    frames.push(await shownFrame());
  }
  await becomes(() => offsets(log), ["0", "5", "5"]);

  const native = join(scratch.path, "native");
  const store = nativeStore(native, records).toString("hex");
  const index = readFileSync(join(native, "0.index")).toString("hex");
  let at = 0;
  for (const [offset, { hex, bytes, entry }] of frames.entries()) {
    const native = store.slice(at, at + 2 * bytes);
    if (bytes < 150) assert.equal(hex, native, `record ${offset}`);
    // Of a long frame, the page shows only the beginning and the end.
    else assert.deepEqual([hex.slice(0, 250), hex.slice(-60)], [native.slice(0, 250), native.slice(-60)]);
    // The fifth record begins the browser's second segment.
    assert.equal(entry, index.slice(24 * (offset % 4), 24 * ((offset % 4) + 1)), `entry ${offset}`);
    at += 2 * bytes;
  }
  assert.equal(at, store.length);

  await read(log, "1");
  await said(log, "Record 1 ");
  await shows("This browser, record 1:");
  assert.equal(await page.getByRole("row", { name: /^key/ }).getByRole("cell").last().innerText(), "10 bytes: Schlüssel");
  await read(log, "4");
  await shows("This browser, record 4:");
  assert.equal(await page.getByRole("row", { name: /^value/ }).getByRole("cell").last().innerText(), `60000 bytes: ${"x".repeat(60_000)}`);
  await page.reload();
  await opened(page);
  assert.deepEqual(await listed(log), ["0", "1", "2", "3", "4"], "what is open shows what it has");
  assert.deepEqual(complaints, []);
});

test("what cannot be done is said in words", async () => {
  const log = card("browser");
  await append(log, "only");
  await appended(log, 0);
  for (const [offset, message] of /** @type {const} */ ([
    ["7", /no record 7 yet/],
    ["1", /no record 1 yet/],
    ["18446744073709551615", /^There is no record 18446744073709551615 yet\.$/],
    ["18446744073709551616", /from 0 to 18446744073709551615\.$/],
    ["-1", /whole number/],
    ["x", /whole number/],
  ])) {
    await read(log, offset);
    await said(page.locator("form[name=read]"), message);
  }
  await page.getByLabel("hex").check();
  for (const [value, message] of /** @type {const} */ ([["f", /two hex digits/], ["0g", /“g” is not a hex digit/]])) {
    await page.getByLabel("Value to append").fill(value);
    await button("Append").click();
    await said(page.locator("form[name=append]"), message);
  }
  assert.deepEqual(complaints, []);
});

test("tabs share the log: what one appends the other shows, and goes on when that is closed", async () => {
  const log = card("browser");
  await append(log, "of the first tab");
  await appended(log, 0);
  const first = page;
  await open();
  await log.getByText("files open in this tab").waitFor();
  await card("browser").getByRole("cell", { name: "of the first tab" }).waitFor();
  await card("browser").getByText("files open in another tab").waitFor();
  await append(card("browser"), "of the second tab");
  await appended(card("browser"), 1);
  await card("browser", first).getByRole("cell", { name: "of the second tab" }).waitFor();
  await page.getByRole("button", { name: "Pull the plug" }).click();
  await said(region("Pull the plug"), "Every acknowledged record is in the log exactly once.");
  await plugEnabled();
  await first.close();
  await card("browser").getByText("files open in this tab").waitFor();
  await append(card("browser"), "after it");
  await appended(card("browser"), 2);
  assert.deepEqual(complaints, []);
});

test("records go to the server and come back, and what others append comes by itself", async () => {
  const log = card("server");
  const values = ["Grüße, 世界 🦀", Uint8Array.of(0xff, 0x00, 0x80), ""];
  for (const [offset, value] of values.entries()) {
    await append(log, value, `key ${offset}`);
    await appended(log, offset);
    await shows(`The server, record ${offset}:`);
  }
  await read(log, "1");
  await said(log, /^The last call, in a shell: curl '.*\?offset=1'$/);
  await shows("The server, record 1:");
  assert.match((await shownFrame()).hex, /^0000000000000[0-9a-f]{3}0a03ff0080/);
  assert.ok(readFileSync(join(directory, "0.store")).includes("Grüße, 世界 🦀"));

  await log.getByLabel("Follow the end").check();
  await fetch(server.url, { method: "POST", body: JSON.stringify({ record: btoa("from elsewhere") }) });
  await log.getByRole("cell", { name: "from elsewhere" }).waitFor();
  // The page does not poll: its request waits until there is a new record.
  let asked = 0;
  page.on("request", (request) => (asked += Number(request.url().includes("/records"))));
  const began = Date.now();
  await page.waitForTimeout(1000);
  const seconds = (Date.now() - began) / 1000;
  assert.ok(asked <= 2 * seconds, `asked ${asked} times in ${seconds} s`);
  await log.getByRole("button", { name: "Scan all" }).click();
  await said(log, /^Scanned 4 records, /);
  assert.deepEqual(complaints, []);

  await read(log, "99");
  await said(log, /^There is no record 99 yet\.$/);
  // Chromium reports the status 404 in the console.
  assert.deepEqual(complaints.length, 1);
  assert.match(complaints[0] ?? "", /404/);
});

test("a server that does not answer is told of until it does", async () => {
  const log = card("server");
  await log.locator(".state[data-state=open]").waitFor();
  await context.setOffline(true);
  // The page's long poll is still open. Append a record to complete it, so that the next request fails.
  await fetch(server.url, { method: "POST", body: JSON.stringify({ record: btoa("meanwhile") }) });
  await said(log, /^The server does not answer\.$/);
  await button("Append to both").click();
  await said(page.locator("form[name=append]"), /^On the server: The server does not answer\.$/);
  await context.setOffline(false);
  await log.getByRole("cell", { name: "meanwhile" }).waitFor();
  await log.locator(".log").getByRole("status").filter({ hasText: "the server does not answer" }).waitFor({ state: "detached" });
});

test("the keyboard alone appends, reads, chooses, measures, pulls the plug, ships and downloads", async () => {
  const log = card("browser");
  await press("More options", "Enter");
  await press("both", "ArrowRight");
  await press("Value to append", "Control+A");
  await page.keyboard.type("typed\n");
  await appended(log, 0);
  await press("Key, optional", "k");
  await page.keyboard.press("Enter");
  await appended(log, 1);
  await press("Append 100", "Enter");
  await appended(log, 101);
  await becomes(async () => (await listed(log)).at(-1), "101");

  await press("Offset to read", "Control+A");
  await page.keyboard.type("40");
  await page.keyboard.press("Enter");
  await said(log, "Record 40 ");
  await shows("This browser, record 40:");
  await press("Scan all", "Space");
  await said(log, /^Scanned 102 records, .* a second\.$/);
  await tabTo("40");
  await page.keyboard.press("ArrowDown");
  await shows("This browser, record 41:");
  assert.equal(await focused(), "41");
  await page.keyboard.press("Home");
  await page.keyboard.press("ArrowUp");
  await shows("This browser, record 1:");

  await tabTo("Record in the picture");
  await page.keyboard.press("ArrowRight");
  await shows("This browser, record 2:");
  const lanes = page.getByRole("slider");
  const toldOf2 = lanes.and(page.locator('[aria-valuetext^="record 2, "]'));
  await toldOf2.waitFor();
  assert.match((await toldOf2.getAttribute("aria-valuetext")) ?? "", /^record 2, \d+ bytes at position \d+$/);
  await page.keyboard.press("End");
  await shows("This browser, record 3:");

  await tabTo("key");
  await page.keyboard.press("Enter");
  const marked = page.locator(".of-store .digits .marked");
  assert.equal((await marked.allInnerTexts()).join(""), "32016b");
  await page.keyboard.press("Enter");
  assert.equal(await marked.count(), 0);

  await press("synced", "ArrowRight");
  await press("Append 200, one by one", "Enter");
  await said(region("Append latency"), /^200 records of 100 bytes in .* a second\.$/);
  await page.getByRole("row", { name: /^written 200 [\d.,]+ ms [\d.,]+ ms$/ }).waitFor();

  await press("Pull the plug", "Enter");
  await said(region("Pull the plug"), "Every acknowledged record is in the log exactly once.");
  await plugEnabled();
  await opened(page);

  await press("Ship to the server", "Enter");
  await said(region("Copy the log"), /^The server has all [\d,]+ records, and/);
  const shipped = (await shippedValues()).length;
  assert.equal(shipped, 102);
  await becomes(() => offsets(log), ["0", `${shipped}`, `${shipped}`]);
  await said(region("Copy the log"), `The server has all ${shipped.toLocaleString("en")} records, and`);
  const [download] = await Promise.all([
    page.waitForEvent("download"),
    press("Download the directory", "Enter"),
  ]);
  assert.equal(download.suggestedFilename(), "page.tar");
  assert.deepEqual(complaints, []);
});

test("a worker that is ended in the middle of appends loses nothing that was acknowledged", async () => {
  const plug = region("Pull the plug");
  const log = card("browser");
  await append(log, "before", "k");
  await appended(log, 0);
  for (let round = 0; round < 3; round++) {
    await page.getByRole("button", { name: "Pull the plug" }).click();
    await said(plug, "Every acknowledged record is in the log exactly once.");
    const told = Object.fromEntries(await plug.locator(".report div").evaluateAll((facts) =>
      facts.map((fact) => [fact.querySelector("dt")?.textContent, fact.querySelector("dd")?.textContent])));
    const number = (/** @type {string} */ fact) => Number((told[fact] ?? "").replace(",", "").match(/^\d+/)?.[0]);
    assert.ok(number("Acknowledged") > 0 && number("Acknowledged") <= number("Found afterwards"), JSON.stringify(told));
    assert.ok(number("Found afterwards") <= number("Sent"), JSON.stringify(told));
    assert.equal(number("Damage"), 0);
    await plugEnabled();
  }
  await read(log, "0");
  await said(log, "Record 0 ");
  await append(log, "after", "k");
  await appended(log, 1);
  assert.deepEqual(complaints, []);
});

test("what is shipped is on the server once, and what is downloaded the server opens", async () => {
  const log = card("browser");
  await append(log, "first", "k");
  await appendHundred(log);
  await appended(log, 100);
  const ship = region("Copy the log");
  await ship.getByRole("button", { name: "Ship to the server" }).click();
  await said(ship, "The server has all 101 records, and gets new ones as they are appended.");
  await append(log, "last", "k");
  await said(ship, "The server has all 102 records");
  await ship.getByRole("button", { name: "Stop shipping" }).click();
  await said(ship, "Stopped.");
  await ship.getByRole("button", { name: "Ship to the server" }).click();
  await said(ship, "The server has all 102 records");
  assert.deepEqual(await shippedValues(), [...Array(101).fill("first"), "last"]);

  const [download] = await Promise.all([
    page.waitForEvent("download"),
    ship.getByRole("button", { name: "Download the directory" }).click(),
  ]);
  await said(ship, "Exported page.tar");
  await said(ship, "The server has all 102 records");
  const archive = join(scratch.path, "page.tar");
  await download.saveAs(archive);
  const directory = join(scratch.path, "downloaded");
  mkdirSync(directory);
  execFileSync("tar", ["xf", archive, "-C", directory]);
  assert.ok(readdirSync(directory).includes("0.store"));
  execFileSync(PROGRAM, ["verify", directory]);
  assert.equal(execFileSync(PROGRAM, ["read", directory, "101", "--raw"], { encoding: "utf8" }), "last");

  // After the log was deleted, its offsets begin at 0 again. The server must not take the new records for old ones.
  const question = await button("Delete this browser’s log").evaluate((/** @type {HTMLElement} */ button) => {
    // Click twice in one task, because the second click must come within 5 s.
    button.click();
    const question = button.textContent;
    button.click();
    return question;
  });
  assert.match(question ?? "", /^Press again/);
  await said(region("Browser storage"), "Deleted.");
  await append(log, "anew", "");
  await appended(log, 0);
  await ship.getByRole("button", { name: "Ship to the server" }).click();
  await said(ship, "The server has all 1 record,");
  assert.deepEqual(await shippedValues(), ["anew"]);
  assert.deepEqual(complaints, []);
});

test("shipping has a stream of its own, and its figures follow removals, reloads and the stream's deletion", async () => {
  const ship = region("Copy the log");
  const appendToBoth = async (/** @type {number} */ n) => {
    await page.getByLabel("Value to append").fill(n === 5 ? "" : `${n}`);
    await button("Append to both").click();
    await Promise.all([appended(card("browser"), n), appended(card("server"), n)]);
  };
  await button("Ship to the server").click();
  await said(ship, "The log has no records.");
  for (let n = 0; n < 6; n++) await appendToBoth(n);
  await said(ship, "The server has all 6 records");
  await button("Remove the oldest segment").click();
  await said(ship, "The server has all 2 records");
  assert.equal(await ship.locator(".report dd").nth(1).innerText(), "0 records");

  await page.reload();
  await appendToBoth(6);
  await button("Ship to the server").click();
  await said(ship, "The server has all 3 records");
  assert.deepEqual(await shippedValues(), ["0", "1", "2", "3", "4", "", "6"]);
  assert.equal((await (await fetch(`${server.url}healthz`)).json()).next_offset, 7);

  await button("Stop shipping").click();
  await said(ship, "Stopped.");
  assert.deepEqual(await ship.locator(".report dt").allInnerTexts(), ["Stream"]);
  await button("Ship to the server").click();
  await said(ship, "The server has all 3 records");
  await fetch(`${server.url}v1/stream/${await ship.getByRole("link").innerText()}`, { method: "DELETE" });
  await appendToBoth(7);
  await said(ship, "Shipping stopped, because the server refused the records.");
  await button("Ship to the server").click();
  await said(ship, "The server has all 4 records");
  assert.deepEqual(await shippedValues(), ["4", "", "6", "7"]);
});

test("what another tab or client does outdates no message", async () => {
  const [first, form] = [page, page.locator("form[name=read] .status")];
  const storage = region("Browser storage");
  const used = () => storage.locator("dd").nth(1).innerText();
  await button("Read from both").click();
  await becomes(() => form.innerText(), "The log has no records. Append one first.");
  await page.getByLabel("Offset to read").fill("0");
  await button("Read from both").click();
  await becomes(() => form.innerText(), "There is no record 0 yet.");
  await fetch(server.url, { method: "POST", body: JSON.stringify({ record: btoa("from elsewhere") }) });
  await becomes(() => form.innerText(), "In this browser: There is no record 0 yet.");
  const usedBefore = await used();

  await open();
  await append(card("browser"), "x".repeat(200_000));
  await becomes(() => form.innerText(), "");
  await becomes(() => first.locator(".failed").count(), 0);
  await becomes(async () => (await used()) === usedBefore, false);
  await storage.getByRole("button", { name: "Delete this browser’s log" }).click();
  await storage.getByRole("button", { name: "Press again" }).click();
  await said(storage, "The log was not deleted, because another tab had it open.");
  await becomes(() => offsets(card("browser", first)), ["0", "1", "1"]);
});

test("a record that is chosen while the log is deleted, or that was removed, is not shown, and nothing fails", async () => {
  const log = card("browser");
  for (let n = 1; n <= 3; n++) {
    await appendHundred(log);
    await appended(log, n * 100 - 1);
  }
  await read(log, "5");
  await shows("This browser, record 5:");
  await becomes(async () => (await listed(log))[0], "5");
  await page.evaluate(async () => {
    const from = "/src/index.js";
    const { Log } = await import(from);
    const other = await Log.open("page");
    await other.truncateBefore(8n);
    await other.close();
  });
  await becomes(() => offsets(log), ["8", "300", "300"]);
  await becomes(async () => (await listed(log))[0], "8");
  await shows("Choose a record");
  await becomes(() => page.locator(".picture .marked").count(), 0);
  await page.getByRole("slider").press("End");
  await shows("This browser, record 299:");

  await page.evaluate(() => {
    const find = (/** @type {string} */ selector) => /** @type {HTMLElement} */ (document.querySelector(selector));
    for (let n = 0; n < 2; n++) find("[name=delete]").click();
    find(".lanes").dispatchEvent(new KeyboardEvent("keydown", { key: "Home" }));
    find(".segments button").click();
    find("tbody tr").click();
  });
  await said(region("Browser storage"), "Deleted.");
  await becomes(() => offsets(log), ["0", "0", "0"]);
  await page.getByText("0 records in 1 segment").waitFor();
  assert.deepEqual(complaints, []);
});

test("what marks the latencies in the chart is whole and apart, wherever they are", async () => {
  for (const ms of [0.1, 1, 9, 10, 95]) {
    const labels = await page.evaluate(async (ms) => {
      const from = "/latency.js";
      const { Latency } = await import(from);
      const section = /** @type {Element} */ (document.querySelector("section.latency"));
      const copy = /** @type {Element} */ (section.cloneNode(true));
      section.after(copy);
      const latency = new Latency(copy, () => {});
      for (let n = 0; n < 100; n++) latency.add("synced", ms);
      const find = () => [...copy.querySelectorAll(".chart text")].filter(({ textContent }) => /^p/.test(textContent ?? ""));
      while (find().length === 0) await new Promise((resolve) => setTimeout(resolve, 20));
      const chart = /** @type {Element} */ (copy.querySelector(".chart svg")).getBoundingClientRect();
      const at = find().map((label) => label.getBoundingClientRect()).map(({ top, bottom }) => ({ top: top - chart.top, bottom: bottom - chart.top }));
      copy.remove();
      return { at, height: chart.height };
    }, ms);
    const [p50, p99] = labels.at;
    assert.ok(p50 && p99 && p99.top >= 0 && p99.bottom <= p50.top + 1 && p50.bottom <= labels.height, `${ms} ms: ${JSON.stringify(labels)}`);
  }
});

test("the picture is of the files: the record under the pointer is the one whose bytes are shown", async () => {
  const log = card("browser");
  await page.getByLabel("Value to append").fill("x".repeat(400));
  for (let n = 1; n <= 3; n++) {
    await appendHundred(log);
    await appended(log, n * 100 - 1);
  }
  await shows("This browser, record 299:");
  const segments = page.getByRole("group", { name: "The segments" }).getByRole("button");
  await segments.nth(1).waitFor();
  await segments.last().filter({ hasText: /active/ }).waitFor();
  const bases = await segments.evaluateAll((buttons) => buttons.map((button) => Number(button.getAttribute("value"))));
  assert.ok(bases.length >= 2 && bases[0] === 0, `${bases}`);
  await segments.first().getByText("Segment 0").click();
  await shows("This browser, record 0: 427 bytes of 0.store from position 0 on");
  const stored = page.locator('[data-offset="3"] .stored');
  const [frame, entry] = await Promise.all([stored.boundingBox(), page.locator('[data-offset="3"] .entry').boundingBox()]);
  assert.ok(frame && entry && frame.width > 4 && entry.width > 4);
  await stored.hover();
  await shows("This browser, record 3: ");
  assert.match((await shownFrame()).entry, /^00000003/);
  await page.mouse.move(5, 5);
  await shows("This browser, record 0: ");

  // A buffered record may have no index entry yet. The page shows it nevertheless.
  await page.evaluate(async () => {
    const from = "/src/index.js";
    const other = await (await import(from)).Log.open("page");
    await other.append("lags", { durability: "buffered" });
  });
  await read(log, "300");
  await page.locator('.record.marked[data-offset="300"]').waitFor();
  await shows("This browser, record 300:");
  assert.deepEqual(complaints, []);
});

test("the view is for everyone: wide and narrow, light and dark", async () => {
  const log = card("browser");
  await append(log, "Grüße", "order-7");
  await appended(log, 0);
  await appendHundred(log);
  await appended(log, 100);
  await append(card("server"), "hello", "order-8");
  await appended(card("server"), 0);
  await read(card("server"), "9");
  await said(region("wasmtime on the server"), "no record 9");
  await page.getByRole("button", { name: "Pull the plug" }).click();
  await said(region("Pull the plug"), "acknowledged");
  await plugEnabled();
  await read(log, "0");
  await shows("This browser, record 0:");
  await checkLooks("disk", (width) => becomes(() => page.locator(".row").first().locator(".digits span").count(), width > 700 ? 16 : 8));
});

test("files come with their types, a policy, and a tag that saves sending them again", async () => {
  const types = {
    "main.js": "text/javascript; charset=utf-8",
    "src/worker.js": "text/javascript; charset=utf-8",
    "style.css": "text/css; charset=utf-8",
    "icon.svg": "image/svg+xml",
    "dist/proglog.js": "text/javascript; charset=utf-8",
    "dist/proglog_bg.wasm": "application/wasm",
  };
  for (const [path, type] of Object.entries(types)) {
    const response = await fetch(server.ownUrl + path);
    assert.equal(response.status, 200, path);
    assert.equal(response.headers.get("content-type"), type);
    assert.equal(response.headers.get("cache-control"), "no-cache");
    assert.equal(response.headers.get("x-content-type-options"), "nosniff");
    const etag = response.headers.get("etag") ?? assert.fail(path);
    const again = await fetch(server.ownUrl + path, { headers: { "if-none-match": `"other", W/${etag}` } });
    assert.equal(again.status, 304);
    assert.equal((await again.arrayBuffer()).byteLength, 0);
    const other = await fetch(server.ownUrl + path, { headers: { "if-none-match": '"other"' } });
    assert.equal(other.status, 200);
  }
  const index = await fetch(server.ownUrl, { headers: { accept: "text/html" } });
  assert.equal(index.headers.get("content-type"), "text/html; charset=utf-8");
  assert.equal(index.headers.get("vary"), "accept-encoding, accept");
  assert.match(index.headers.get("content-security-policy") ?? "", /script-src 'self' 'wasm-unsafe-eval';/);
  assert.doesNotMatch(await index.text(), /<script>|<style|\sstyle=|\son[a-z]+=/);
  assert.equal((await fetch(`${server.ownUrl}main.ts`)).status, 404);
});

test("`npm run dev` serves the files as they are, and passes the rest on", async () => {
  await server.serveFiles();
  const script = await fetch(`${server.url}main.js`);
  assert.equal(await script.text(), readFileSync(new URL("../page/main.js", import.meta.url), "utf8"));
  assert.match(script.headers.get("content-security-policy") ?? "", /default-src 'none'/);
  assert.equal((await fetch(`${server.url}../package.json`)).status, 404);
  assert.equal((await fetch(`${server.url}..%2fCargo.toml`)).status, 404);

  await page.close();
  await open();
  await append(card("server"), "through the proxy", "k");
  await appended(card("server"), 0);
  await append(card("browser"), "beside it", "k");
  await appended(card("browser"), 0);
  await region("wasmtime on the server").waitFor();
  assert.deepEqual(complaints, []);
});

/** Makes the controls act on one log alone. @param {Locator} log */
async function select(log) {
  if (await button("Append 100").isHidden()) await page.getByText("More options").click();
  await page.getByLabel(`${await log.getAttribute("data-host")}`, { exact: true }).check();
}

/**
 * Fills in the form, and submits it to one log.
 *
 * @param {Locator} log
 * @param {string | Uint8Array} value
 * @param {string} [key]
 */
async function append(log, value, key = "") {
  const isText = typeof value === "string";
  await select(log);
  await page.getByLabel(isText ? "text" : "hex", { exact: true }).check();
  await page.getByLabel("Value to append").fill(isText ? value : Buffer.from(value).toString("hex"));
  await page.getByLabel("Key, optional").fill(key);
  await button("Append").click();
}

/** @param {Locator} log */
async function appendHundred(log) {
  await select(log);
  await button("Append 100").click();
}

/**
 * Waits until a record was appended and read back.
 *
 * @param {Locator} log
 * @param {number} offset
 */
async function appended(log, offset) {
  await log.locator("[data-call=append]", { hasText: new RegExp(`offset ${offset}$`) }).waitFor();
  await said(log, `Record ${offset} `);
}

/**
 * @param {Locator} log
 * @param {string} offset
 */
async function read(log, offset) {
  await select(log);
  await page.getByLabel("Offset to read").fill(offset);
  await button("Read").click();
}

/** Waits until the section "On disk" shows the record with this description. @param {string} about */
async function shows(about) {
  await region("On disk").locator(".about").filter({ hasText: about }).waitFor();
}

/** Waits until the button "Pull the plug" is enabled again. It takes the focus then. */
async function plugEnabled() {
  await page.getByRole("button", { name: "Pull the plug" }).and(page.locator(":enabled")).waitFor();
}

/** Returns the values in the stream to which the page ships. */
async function shippedValues() {
  const stream = await region("Copy the log").getByRole("link").innerText();
  const response = await fetch(`${server.url}v1/records/${stream}?from=0`, { headers: { accept: "application/x-ndjson" } });
  return (await response.text()).trim().split("\n").map((line) => atob(JSON.parse(line).value ?? ""));
}

/** Returns the offsets of the records in the list. @param {Locator} log */
function listed(log) {
  return log.locator("tbody tr td:first-child").allInnerTexts();
}

/** Returns the lowest, the next and the durable offset that the page shows. @param {Locator} log */
function offsets(log) {
  return log.locator(".offsets dd").allInnerTexts();
}

/**
 * Tabs to the element `name`, and presses `key`.
 *
 * @param {string} name
 * @param {string} key
 */
async function press(name, key) {
  await tabTo(name);
  await page.keyboard.press(key);
}

/** Returns what the page shows of a frame: its hex digits, its length in bytes, and the digits of its index entry. */
async function shownFrame() {
  const digits = (/** @type {string} */ of) =>
    page.locator(`${of} .digits`).evaluateAll((rows) => rows.map((row) => row.textContent).join(""));
  const bytes = (await region("On disk").locator(".about").innerText()).match(/: ([\d,]+) bytes/);
  return {
    hex: await digits(".of-store"),
    entry: await digits(".of-index"),
    bytes: Number(bytes?.[1]?.replaceAll(",", "")),
  };
}

/** Returns the timestamp of the frame that the page shows, in milliseconds. */
async function shownTimestamp() {
  const row = page.getByRole("row").filter({ hasText: "timestamp_ms" });
  return Date.parse((await row.getByRole("cell").last().innerText()).replace(" UTC", "Z"));
}
