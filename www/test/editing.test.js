// Runs the cases of editing.js, and tests reading and exporting when a log is damaged or full.

import assert from "node:assert/strict";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { after, test } from "node:test";
import { gzipSync } from "node:zlib";

import * as node from "../src/node.js";
import { CASES, offsetsOf, runCase } from "./editing.js";
import * as browser from "./in_browser.js";
import { Scratch } from "./program.js";
import { IN_CHROMIUM, Site } from "./site.js";

const scratch = new Scratch();
/** @type {Promise<Site> | undefined} */
let site;
after(async () => {
  await (await site)?.stop();
  await scratch.remove();
});

const newPage = async () => (await (site ??= Site.start())).newPage();

for (const [n, title] of Object.keys(CASES).entries()) {
  test(`${title}, in Node.js`, () => runCase(node, title, join(scratch.path, `case-${n}`), false));
  browser.test(`${title}, in a follower`, async () => {
    const page = await newPage();
    await page.evaluate(`import("/test/editing.js").then((it) => it.runCase(proglog, ${JSON.stringify(title)}, "case ${n}", true))`);
    await page.close();
  });
}

test("a reverse scan yields the records after a damaged one, and then fails", async () => {
  const path = join(scratch.path, "damaged");
  {
    await using log = await node.Log.open(path);
    for (const value of ["a", "b", "flaw", "c", "d"]) await log.append(value);
  }
  writeFileSync(join(path, "0.store"), readFileSync(join(path, "0.store"), "latin1").replace("flaw", "FLAW"), "latin1");
  await using log = await node.Log.open(path);
  assert.deepEqual(await offsetsOf(log.scan({ reverse: true })), [4n, 3n, "Corrupt"]);
  assert.deepEqual(await offsetsOf(log.scan({ reverse: true, to: 2 })), [1n, 0n]);
});

test("an import of gzip data says to decompress it", async () => {
  await using log = await node.Log.open(join(scratch.path, "plain"));
  const archive = gzipSync(await (await log.export()).bytes());
  await assert.rejects(node.Log.import(join(scratch.path, "gzipped"), archive), { kind: "Corrupt", message: /decompress it first/ });
});

for (const durability of ["synced", "buffered"]) {
  browser.test(`an export has every acknowledged ${durability} record when the quota is used up`, IN_CHROMIUM, async () => {
    const page = await newPage();
    const [session, origin] = [await page.context().newCDPSession(page), new URL(page.url()).origin];
    await session.send("Storage.overrideQuotaForOrigin", { origin, quotaSize: 12e6 });
    const acknowledged = await page.evaluate(`(async () => {
      globalThis.log = await proglog.Log.open("full ${durability}", { durability: "${durability}" });
      for (let count = 0; ; count += 100) {
        if (await log.appendBatch(Array(100).fill("x".repeat(400))).then(() => false, () => true)) return (globalThis.tar = await log.export()), count;
      }
    })()`);
    await session.send("Storage.overrideQuotaForOrigin", { origin });
    const imported = await page.evaluate(`(async () => {
      const copy = await proglog.Log.import("copy ${durability}", tar);
      const count = (await Array.fromAsync(copy.scan())).length;
      for (const it of [log, copy]) await it.close().catch(() => {}).then(() => proglog.Log.delete(it.name));
      return count;
    })()`);
    assert.ok(Number(acknowledged) > 1000 && Number(imported) >= Number(acknowledged), `${imported} of ${acknowledged}`);
    await page.close();
  });
}
