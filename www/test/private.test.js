// Opens a log and a replica in a private Firefox window, where file storage is unavailable.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Site, serve } from "./site.js";

test("a private window is told that it cannot have a log, and keeps a replica in memory if it may", async () => {
  // The sources are not bundled here, so that Firefox loads them as they are, too.
  const site = await Site.start({ "browser.privatebrowsing.autostart": true }, await serve());
  try {
    const page = await site.newPage();
    const error = await page.evaluate(() => proglog.Log.open("private").then(() => "opened", ({ kind, message }) => `${kind}: ${message}`));
    assert.match(error, /^Unsupported: .*no private window/);
    const seen = await page.evaluate(async (path) => {
      const { Device, Replica } = await import(path);
      const open = (/** @type {boolean} */ memory) => Replica.open("/v1/stream/private", { memory, online: false });
      const first = await open(true);
      await first.append("in memory");
      await first.close();
      const again = await open(true);
      const values = await new Promise((resolve) => again.subscribe((/** @type {any} */ { pending }) => resolve(pending[0].value)));
      const { status } = await Device.open({ memory: true });
      return [values, again.status.isInMemory, status.pending, await open(false).catch((/** @type {any} */ { kind }) => kind)];
    }, "/src/replica.js");
    assert.deepEqual(seen, ["in memory", true, 1, "Unsupported"]);
  } finally {
    await site.stop();
  }
});
