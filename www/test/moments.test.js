// Tests interruptions in Chromium: a page is hidden, frozen or closed, its data is deleted, or the power fails.

import assert from "node:assert/strict";
import { readdirSync, statSync, truncateSync } from "node:fs";
import { join } from "node:path";
import { after, afterEach, before, test } from "node:test";

import { Scratch } from "./program.js";
import { Site, valuesIn as values } from "./site.js";

/** @typedef {import("playwright-core").Page} Page */

const scratch = new Scratch();
/** @type {Site} */
let site;

before(async () => {
  site = await Site.startPlain(join(scratch.path, "profile"));
});

after(async () => {
  await site?.stop();
  scratch.remove();
});

afterEach(() => site.closePages());

/**
 * Opens a log in a page, as the global `log`.
 *
 * @param {Page} page
 * @param {string} name
 */
function open(page, name) {
  return page.evaluate(async (name) => {
    const shown = /** @type {any} */ (globalThis);
    shown.log = await proglog.Log.open(name, { segmentBytesMax: 20_000 });
  }, name);
}

/**
 * @param {Page} page
 * @param {string} value
 * @returns {Promise<number>}
 */
function append(page, value) {
  return page.evaluate(async (value) => Number(await /** @type {any} */ (globalThis).log.append(value)), value);
}

test("a hidden tab gives the log to the one in front, so that it can be suspended at any time", async () => {
  const pages = [await site.newPage(), await site.newPage()];
  for (const page of pages) await open(page, "in front");
  for (const turn of [0, 1, 0, 1]) {
    const front = /** @type {Page} */ (pages[turn]);
    await front.bringToFront();
    await front.waitForFunction(() => /** @type {any} */ (globalThis).log.role === "leader");
    await append(front, `${turn}`);
  }
  assert.deepEqual(await values(/** @type {Page} */ (pages[0])), ["0", "1", "0", "1"]);
});

test("an append is made once if its page is frozen meanwhile", async () => {
  const other = await site.newPage();
  for (const bytes of [10, 3_000_000]) {
    const page = await site.newPage();
    const session = await site.session(page);
    await open(page, `frozen ${bytes}`);
    await page.evaluate((bytes) => {
      const shown = /** @type {any} */ (globalThis);
      // The three appends are identical, but must not be deduplicated as retries.
      const value = new Uint8Array(bytes);
      shown.appended = Promise.all([value, value, value].map((value) => shown.log.append(value, { timestampMs: 7 })));
    }, bytes);
    await other.bringToFront();
    for (const state of /** @type {const} */ (["frozen", "active"])) await session.send("Page.setWebLifecycleState", { state });
    await page.bringToFront();
    const offsets = await page.evaluate(async () => (await /** @type {any} */ (globalThis).appended).map(Number));
    assert.deepEqual(offsets, [0, 1, 2]);
    assert.equal((await values(page)).length, 3);
    await page.close();
  }
});

test("what a page appends while it is closed is kept, and there once", async () => {
  const closings = 6;
  for (let n = 0; n < closings; n++) {
    const page = await site.newPage();
    await open(page, "closed");
    await page.evaluate((n) => {
      addEventListener("pagehide", () => {
        for (const event of ["scrolled", "left"]) void /** @type {any} */ (globalThis).log.append(`${event} ${n}`);
      });
    }, n);
    await page.close();
  }
  const page = await site.newPage();
  await open(page, "closed");
  const expected = Array.from({ length: closings }, (_, n) => [`scrolled ${n}`, `left ${n}`]);
  assert.deepEqual(await values(page), expected.flat());
  assert.deepEqual(await page.evaluate(() => Object.keys(localStorage)), []);
});

test("the log ends when the user deletes the site's data", async () => {
  const page = await site.newPage();
  await open(page, "deleted");
  await append(page, "before");
  const session = await site.session(page);
  await session.send("Storage.clearDataForOrigin", { origin: site.origin, storageTypes: "all" });
  const kind = await page.evaluate(async () => {
    const { log } = /** @type {any} */ (globalThis);
    for (;;) {
      try {
        await log.append("after");
      } catch (error) {
        return /** @type {any} */ (error).kind;
      }
    }
  });
  assert.equal(kind, "Closed");
  const reloaded = await site.newPage();
  await open(reloaded, "deleted");
  assert.equal(await append(reloaded, "anew"), 0);
});

test("a power cut loses nothing that was acknowledged, whatever names the browser had not made durable", async () => {
  const profile = join(scratch.path, "cut");
  let cut = await Site.startPlain(profile);
  const page = await cut.newPage();
  await open(page, "old");
  await append(page, "old");
  // Chromium keeps file names in `.log` files that it never syncs. Note their sizes, to roll them back after the kill.
  await new Promise((resolve) => setTimeout(resolve, 1500));
  const logs = join(profile, "Default", "File System");
  const files = readdirSync(logs, { recursive: true, encoding: "utf8" }).filter((file) => file.endsWith(".log"));
  const sizes = files.map((file) => /** @type {const} */ ([join(logs, file), statSync(join(logs, file)).size]));
  assert.ok(sizes.length > 0);
  for (let n = 0; n < 60; n++) await append(page, "x".repeat(2000));
  const server = await cut.kill();
  for (const [file, bytes] of sizes) truncateSync(file, bytes);

  cut = await Site.startPlain(profile, server);
  const next = await cut.newPage();
  await open(next, "old");
  assert.equal((await values(next)).length, 61);
  assert.equal(await append(next, "goes on"), 61);
  await cut.stop();
});

test("a tab in front opens the log whose hidden leader has no space left", async () => {
  const page = await site.newPage();
  await open(page, "full");
  await append(page, "before");
  const session = await site.session(page);
  const { usage } = await session.send("Storage.getUsageAndQuota", { origin: site.origin });
  await session.send("Storage.overrideQuotaForOrigin", { origin: site.origin, quotaSize: usage + 300_000 });
  const kind = await page.evaluate(async () => {
    for (;;) {
      try {
        await /** @type {any} */ (globalThis).log.append("x".repeat(8000));
      } catch (error) {
        return /** @type {any} */ (error).kind;
      }
    }
  });
  assert.equal(kind, "StorageFull");
  const next = await site.newPage();
  await next.bringToFront();
  await open(next, "full");
  assert.equal((await values(next))[0], "before");
  await session.send("Storage.overrideQuotaForOrigin", { origin: site.origin });
  assert.ok((await append(next, "after")) > 0);
});
