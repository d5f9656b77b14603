// Tests the static demo of `make demo`, and the picture of the browser's log.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { cpSync } from "node:fs";
import { join } from "node:path";
import { after } from "node:test";
import { fileURLToPath } from "node:url";

import { serveFiles, writeDemo } from "../static_demo.js";
import { before, test } from "./in_browser.js";
import { NATIVE, becomes, button, checkLooks, complaints, context, newTab, page, region, said, scratch, server, startProfile, startServer } from "./page.js";
import { originOf } from "./site.js";

const BROWSER = "WebAssembly in this browser";
const REMOVE = "Remove the oldest segment";

const site = join(scratch.path, "site");
const files = await serveFiles(site, 0);
const url = `${originOf(files)}/demo/`;

before(() => writeDemo(join(site, "demo")));
after(() => files.close().closeAllConnections());

test("from a file server below /demo/, the page appends, rolls segments, removes one, reloads and reads", async () => {
  const responses = new Set();
  files.on("request", ({ method, url }, response) => response.on("finish", () => responses.add(`${response.statusCode} ${method} ${url}`)));
  await startProfile();
  await newTab("", url);
  for (let n = 0; n < 9; n++) {
    await page.getByLabel("Value to append").fill(`<b>${n}`);
    await button("Append").click();
  }
  await becomes(segments, ["0 1 2 3", "4 5 6 7", "8"]);
  await button(REMOVE).click();
  await becomes(segments, ["4 5 6 7", "8"]);
  await said(region(BROWSER), "Record 8 is a frame");

  await page.reload();
  await becomes(segments, ["4 5 6 7", "8"]);
  await read(3);
  await said(page.locator("form[name=read]"), /^Record 3 was removed\.$/);
  await becomes(() => page.locator(".picture .marked").count(), 0);
  await read(6);
  await region(BROWSER).getByText('read(6) → "<b>6"').waitFor();
  await becomes(() => page.locator(".slots .marked, .record.marked g text").allTextContents(), ["6", "entry 2", "byte 64", "offset 6", "<b>6"]);
  await page.getByText("Entry 6 − 4 = 2 points to byte 64.").waitFor();
  await checkLooks("static");

  assert.doesNotMatch(await page.innerText("body"), /server|wasmtime|both|Streams/);
  // Browsers may skip the icon.
  responses.delete("200 GET /demo/icon.svg");
  assert.deepEqual(responses, new Set(["", "style.css", "page/main.js", "src/worker.js", "dist/proglog_bg.wasm"].map((path) => `200 GET /demo/${path}`)));
  assert.deepEqual(complaints, []);
});

test("the demo links to the manual that is published with it, or else says where the manual is", async () => {
  await writeDemo(join(site, "published"), "../docs/index.html");
  await startProfile();
  await newTab("", url);
  await page.getByRole("link", { name: "Manual" }).click();
  await page.locator("footer:focus").getByText("docs/README.md").waitFor();
  await newTab("", `${originOf(files)}/published/`);
  await button("Append").click();
  assert.equal(await page.getByRole("link", { name: "Manual" }).getAttribute("href"), "../docs/index.html");
  assert.deepEqual([await page.locator("footer").count(), complaints], [0, []]);
});

test("without a server, the trials leave the demo log alone, and the log can be deleted", async () => {
  await startProfile();
  // The addresses of the server's views lead to the log.
  await newTab("#/streams", url);
  await button("Append").click();
  await button("Append 200, one by one").click();
  await said(region("Append latency"), "200 records of 100 bytes");
  await button("Pull the plug").click();
  await said(region("Pull the plug"), "Every acknowledged record is in the log exactly once.");
  await button("Pull the plug").and(page.locator(":enabled")).waitFor();
  await button("Append").click();
  await region(BROWSER).getByText('append("hello world") → offset 1').waitFor();
  await button("Delete this browser’s log").click();
  await button("Press again to delete every record").click();
  await said(region("Browser storage"), "Deleted.");
  await becomes(segments, [""]);
  assert.deepEqual(complaints, []);
});

test("the picture follows the appends and removals of every tab", async () => {
  await startProfile();
  const leader = await newTab("", url);
  await leader.getByText("files open in this tab").waitFor();
  const follower = await newTab("", url);
  const bothShow = (/** @type {string[]} */ ...expected) => becomes(() => Promise.all([segments(leader), segments(follower)]), [expected, expected]);
  await bothShow("");
  for (let n = 0; n < 5; n++) await leader.getByLabel("Value to append").press("Enter");
  await bothShow("0 1 2 3", "4");
  await leader.getByText(REMOVE).click();
  await bothShow("4");
  await follower.getByLabel("Value to append").press("Enter");
  await bothShow("4 5");
  await follower.getByText(REMOVE).click();
  await bothShow("");
  for (const tab of [leader, follower]) await becomes(() => tab.locator(".record, .records td").count(), 0);
  await leader.getByText("Record 4 was removed").waitFor();
  await follower.getByText("Record 5 was removed").waitFor();
  await follower.getByText(REMOVE).click();
  await said(region("This browser’s log"), "no records to remove");
  await leader.close();
  await button("Append").click();
  await becomes(segments, ["6"]);
  assert.deepEqual(complaints, []);
});

test("a log with the larger segments of earlier versions opens, and continues in small ones", async () => {
  cpSync(fileURLToPath(import.meta.resolve("proglog/inline")), join(site, "inline.js"));
  await startProfile();
  await newTab("icon.svg", url);
  await page.evaluate(async (from) => {
    const log = await (await import(from)).Log.open("page", { segmentBytesMax: 64 << 10 });
    await Promise.all(Array.from({ length: 290 }, (_, n) => log.append(`old ${n}`)));
    // Leave records that the index lacks, and do not close the log.
    for (let n = 290; n < 300; n++) await log.append(`old ${n}`, { durability: "written" });
  }, "/inline.js");
  await page.close();
  await newTab("", url);
  await button("Append").click();
  await becomes(segments, ["0–299", "300"]);
  await read(295);
  await page.locator(".record.marked").getByText("old 295").waitFor();
});

test("beside a server, the picture follows five appends, and a removal never reaches the server", async () => {
  await startServer(NATIVE);
  await newTab("");
  for (let n = 0; n < 5; n++) await button("Append to both").click();
  await becomes(segments, ["0 1 2 3", "4"]);
  await said(region("Native code on the server"), "Record 4 ");

  /** @type {string[]} */
  const requests = [];
  context.on("request", (it) => requests.push(`${it.method()} ${new URL(it.url()).pathname}`));
  await page.getByText("More options").click();
  await page.getByLabel("server", { exact: true }).check();
  await page.locator('.slots [data-offset="1"]').click();
  await region(BROWSER).getByText('read(1) → "hello world"').waitFor();
  await becomes(() => page.locator(".of-store .digits [data-field=offset]").allTextContents(), ["10", "01"]);
  for (let n = 0; n < 2; n++) await button(REMOVE).click();
  await becomes(segments, [""]);
  await said(region(BROWSER), "Record 1 was removed");
  await becomes(async () => /read\(1\)|hello world\s+\d/.exec(await region(BROWSER).innerText())?.[0], undefined);
  await said(region("Native code on the server"), "Record 4 is a frame");
  // The page goes on following the server's log.
  await fetch(server.url, { method: "POST", body: JSON.stringify({ record: btoa("from elsewhere") }) });
  await becomes(() => region("Native code on the server").locator(".offsets dd").allInnerTexts(), ["0", "6", "6"]);
  assert.deepEqual(requests.filter((it) => !/^GET \/(healthz|records|.*\.(js|wasm|svg))$/.test(it)), []);
  await read(0);
  await page.getByText('GET /?offset=0 → "hello world"').waitFor();
  assert.deepEqual(complaints, []);
});

test("`make demo` reports a port that is taken or invalid before it builds anything", () => {
  const script = fileURLToPath(new URL("../demo.js", import.meta.url));
  for (const [port, message] of /** @type {const} */ ([[new URL(url).port, /port \d+ is in use; .*DEMO_PORT=/], ["http", /give a port/]])) {
    const { status, stdout, stderr } = spawnSync(process.execPath, [script, site, port], { encoding: "utf8" });
    assert.deepEqual([status, stdout], [1, ""]);
    assert.match(stderr, message);
  }
});

/** Returns the offsets in each segment of a tab's picture. */
function segments(tab = page) {
  return tab.locator(".slots").evaluateAll((all) => all.map(({ children }) => Array.from(children, (it) => it.textContent).join(" ").trim()));
}

/** @param {number} offset */
async function read(offset) {
  await page.getByLabel("Offset to read").fill(`${offset}`);
  await button("Read").click();
}
