// Runs the cases of consumers.js, and tests what happens to consumers only in Node.js or only in a browser.

import assert from "node:assert/strict";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { after, test } from "node:test";

import * as node from "../src/node.js";
import { Revisions } from "../src/revisions.js";
import { CASES, read, runCase } from "./consumers.js";
import * as browser from "./in_browser.js";
import { seeded } from "./order.js";
import { Scratch } from "./program.js";
import { FIRST_SEED } from "./seeds.js";
import { IN_CHROMIUM, Site } from "./site.js";

/** @typedef {import("playwright-core").Page} Page */

const scratch = new Scratch();
/** @type {Promise<Site> | undefined} */
let site;
/** @type {Promise<Page> | undefined} */
let sharedPage;
after(async () => {
  await (await site)?.stop();
  await scratch.remove();
});

/** Runs statements in a page. @param {Page} page @param {string} code @returns {Promise<any>} */
const run = (page, code) => page.evaluate(`(async () => { ${code} })()`);

/** Opens a tab. `open` opens a log there, `worker` is its last worker, and `send` imitates the back/forward cache. */
async function newPage() {
  const page = await (await (site ??= Site.start())).newPage();
  await run(page, `Object.assign(globalThis, await import("/test/consumers.js"));
    const { NotedWorker } = await import("/test/noted_worker.js");
    globalThis.open = (name, options) => proglog.Log.open(name, { worker: () => new NotedWorker("/src/worker.js", (used) => (globalThis.worker = used)), ...options });
    globalThis.send = (type) => dispatchEvent(new PageTransitionEvent(type, { persisted: true }));`);
  return page;
}

for (const [n, title] of Object.keys(CASES).entries()) {
  test(`${title}, in Node.js`, () => runCase(/** @type {any} */ (node), title, join(scratch.path, `case-${n}`), false));
  browser.test(`${title}, in a leader and in a follower`, async () => {
    const page = await (sharedPage ??= newPage());
    await run(page, `await Promise.all([false, true].map((isFollower) => runCase(proglog, ${JSON.stringify(title)}, "${n} " + isFollower, isFollower)))`);
  });
}

test("a consumer continues after a damaged record, and deleting the log removes its consumers", async () => {
  const path = join(scratch.path, "damaged");
  const first = await node.Log.open(path, { indexBytesMax: 5 * 12 });
  for (const value of ["a", "first flaw", "gap", "second flaw", "b", "c"]) await first.append(value);
  await first.redact(2);
  await first.close();
  writeFileSync(join(path, "0.store"), readFileSync(join(path, "0.store"), "latin1").replaceAll("flaw", "FLAW"), "latin1");
  const log = await node.Log.open(path);
  assert.equal(await read(await log.consumer("c"), 6), "a Corrupt@2 Corrupt@4 b c end");
  await log.close();
  writeFileSync(join(path, "proglog.consumers.cut"), "");
  await node.Log.delete(path);
  assert.ok(!existsSync(path));
});

for (const isKnown of [true, false]) {
  test(`a consumer's view equals the log after random operations, ${isKnown ? "with" : "without"} the leader's list of truncations`, async (t) => {
    // Without it, each check is like the first after a change of leader.
    if (!isKnown) t.mock.method(Revisions.prototype, "intactTo", () => undefined);
    const random = seeded(FIRST_SEED);
    const log = await node.Log.open(join(scratch.path, `random ${isKnown}`), { durability: "buffered" });
    t.after(() => log.close());
    /** @type {Map<bigint, string>} */
    const view = new Map();
    const onTruncate = (/** @type {bigint} */ end) => view.forEach((_, offset) => offset >= end && view.delete(offset));
    let consumer = await log.consumer("c", { onTruncate });
    const take = async () => {
      const record = await consumer.tryNext();
      if (!record) return false;
      assert.ok(!view.has(record.offset), `${record.offset} was repeated`);
      return view.set(record.offset, `${record.value}`);
    };
    for (let step = 0; step < 500; step++) {
      const [choice, { nextOffset }] = [random(20), log];
      const recent = nextOffset - 1n - BigInt(random(6));
      if (choice < 5) await log.appendBatch([`${step}`, `${step}`]);
      else if (choice < 13) await take();
      else if (choice < 15) void consumer.commit();
      else if (choice < 17) await (recent < 0n ? log.reset() : log.truncateAfter(recent));
      else if (choice === 17 && recent >= 0n) await log.redact(recent).catch((error) => assert.equal(error.kind, "Gap"));
      else if (choice === 18) {
        await consumer.close();
        consumer = await log.consumer("c", { onTruncate });
        onTruncate(consumer.offset);
      } else {
        while (await take());
        for await (const { offset, value } of log.scan()) assert.equal(view.get(offset), `${value}`, `step ${step}, offset ${offset}`);
      }
    }
  });
}

browser.test("a commit keeps a truncation that a frozen tab has missed, whichever tab leads", async () => {
  for (const [name, handOver, expected] of [["same leader", "", "OffsetOutOfRange@3 D"], ["new leader", "await log.close()", "OffsetOutOfRange@1 b"]]) {
    const [leader, frozen] = [await newPage(), await newPage()];
    await run(leader, `globalThis.log = await open("${name}"); await log.appendBatch([..."abcdef"]);`);
    await run(frozen, `globalThis.log = await open("${name}"); globalThis.c = await log.consumer("c"); await read(c, 1); await c.commit(); await read(c, 4); send("pagehide");`);
    await run(leader, `await log.truncateAfter(2); await log.appendBatch([..."DEFG"]); ${handOver}`);
    assert.equal(await run(frozen, `send("pageshow"); await c.commit(); await c.close(); return read(await log.consumer("c"), 2);`), expected);
    for (const page of [leader, frozen]) await page.close();
  }
});

browser.test("a change of leader is reported only if records were lost with it", async () => {
  const page = await newPage();
  await run(page, `globalThis.log = await open("lost");
    await log.appendBatch([..."abcd"]);
    await log.redact(3);
    globalThis.all = await Promise.all(["read", "sought", "new"].map((name) => log.consumer(name)));
    await read(all[0], 4);
    all[1].seek(3);
    await read(all[1], 1);
    worker.terminate();
    await log.sync();`);
  assert.deepEqual(await run(page, "return Promise.all(all.map((it) => read(it, 1)))"), ["end", "end", "a"]);
  await run(page, `await all[0].commit();
    await log.append("draft", { durability: "buffered" });
    await read(all[0], 1);
    worker.terminate();
    await log.append("other");
    await all[0].commit();`);
  assert.equal(await run(page, "return read(all[0], 3)"), "OffsetOutOfRange@4 other end");
  await page.close();
});

browser.test("a frozen or closed tab frees its names, and continues after what another tab has committed", async () => {
  const [first, second] = [await newPage(), await newPage()];
  await run(first, `globalThis.log = await open("freed"); await log.appendBatch([..."abcdef"]); globalThis.c = await log.consumer("c"); await read(c, 1); send("pagehide");`);
  assert.equal(await run(second, `globalThis.log = await open("freed"); globalThis.c = await log.consumer("c"); return read(c, 3).finally(() => c.commit());`), "a b c");
  assert.equal(await run(first, `send("pageshow"); return read(c, 1);`), "Locked@1");
  await second.close();
  assert.equal(await run(first, "await c.commit(); return read(c, 1);"), "d");
  await first.close();
});

browser.test("a call that the leader lacks says to reload the tabs", async () => {
  const page = await newPage();
  const messages = await run(page, `const urlOf = (text) => URL.createObjectURL(new Blob([text], { type: "text/javascript" }));
    const from = (file) => '"' + location.origin + "/src/" + file + '"';
    const outcomes = async (name, change, calls) => {
      await proglog.Log.open(name, { workerUrl: urlOf("import " + from("worker.js") + ";" + change) });
      const log = await proglog.Log.open(name);
      return Promise.all(calls(log).map((call) => call.then(() => "done", ({ kind, message }) => kind + ": " + message)));
    };
    // Imitate 0.7.0, whose offsets lack this field.
    const old = "import { RestingLog } from " + from("resting_log.js") + "; const { get } = Object.getOwnPropertyDescriptor(RestingLog.prototype, 'offsets');" +
      "Object.defineProperty(RestingLog.prototype, 'offsets', { get() { return { ...get.call(this), checksCalls: undefined }; } });";
    return [
      ...(await outcomes("0.7.0", old, (log) => [log.enforceRetention({}), log.consumer("c"), log.consumers(), log.diskBytes(), log.enforceRetention({ removeConsumed: true })])),
      ...(await outcomes("later", "import { OpenLog } from " + from("open_log.js") + "; delete OpenLog.prototype.verify;", (log) => [log.verify()])),
    ];`);
  assert.equal(messages.shift(), "done");
  for (const message of messages) assert.match(message, /^Unavailable: .* older version .* reload all tabs/);
  await page.close();
});

browser.test("a queue drains when the quota is full", IN_CHROMIUM, async () => {
  const page = await newPage();
  await run(page, `globalThis.log = await open("full", { segmentBytesMax: 200_000 }); await log.consumer("c");`);
  const own = await (site ?? assert.fail());
  const [session, { origin }] = [await own.session(page), own];
  const { usage } = await session.send("Storage.getUsageAndQuota", { origin });
  await session.send("Storage.overrideQuotaForOrigin", { origin, quotaSize: usage + 3_000_000 });
  const [kind, appended, consumed, left] = await run(page, `let [kind, appended, consumed] = [undefined, 0, 0];
    while (!kind) await log.append(new Uint8Array(50_000)).then(() => appended++, (error) => (kind = error.kind));
    await log.close().catch(() => {});
    log = await open("full", { segmentBytesMax: 200_000 });
    const c = await log.consumer("c");
    for (; await c.tryNext(); consumed++) await c.commit();
    await log.enforceRetention({ removeConsumed: true });
    const left = Number(log.nextOffset - log.lowestOffset);
    for (let n = 0; n < appended / 2; n++) await log.append(new Uint8Array(50_000));
    return [kind, appended, consumed, left];`).finally(() => session.send("Storage.overrideQuotaForOrigin", { origin }));
  assert.deepEqual([kind, left], ["StorageFull", 0]);
  assert.ok(appended > 10 && consumed >= appended, `${consumed} of ${appended}`);
  await page.close();
});
