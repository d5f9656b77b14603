// Tests a log that is open in several tabs of a real Chromium.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { after, afterEach, before, test } from "node:test";

import { seeded } from "./order.js";
import { Scratch } from "./program.js";
import { FIRST_SEED } from "./seeds.js";
import { IN_CHROMIUM, Site, until, valuesIn as values } from "./site.js";

/** @typedef {import("playwright-core").Page} Page */

/** @type {Site} */
let site;

before(async () => {
  site = await Site.start();
});

after(() => site?.stop());

afterEach(() => site.closePages());

/**
 * Opens a log in a page, and sets the page's globals `log` and `worker`.
 *
 * @param {Page} page
 * @param {string} name
 */
function open(page, name) {
  return page.evaluate(async (name) => {
    const shown = /** @type {any} */ (globalThis);
    const path = "/test/noted_worker.js";
    const { NotedWorker } = await import(path);
    const worker = () => new NotedWorker("/test/stuck.js", (/** @type {Worker} */ used) => (shown.worker = used));
    shown.log = await proglog.Log.open(name, { worker });
    return shown.log.role;
  }, name);
}

test("tabs that open a log at the same moment share it, and see each other's appends", async () => {
  const pages = await Promise.all([site.newPage(), site.newPage(), site.newPage()]);
  const roles = await Promise.all(pages.map((page) => open(page, "a/b: shared")));
  assert.deepEqual(roles.sort(), ["follower", "follower", "leader"]);
  const [first, second, third] = /** @type {[Page, Page, Page]} */ (pages);

  const seen = third.evaluate(async () => {
    const { log } = /** @type {any} */ (globalThis);
    const values = [];
    for await (const { value } of log.subscribe({ from: 0n })) if (values.push(new TextDecoder().decode(value)) === 400) break;
    return values;
  });
  await Promise.all(
    [first, second].map((page, n) =>
      page.evaluate(async (n) => {
        const { log } = /** @type {any} */ (globalThis);
        for (let k = 0; k < 200; k++) await log.append(`${n} ${k}`);
      }, n),
    ),
  );
  const inOrder = await seen;
  for (const n of [0, 1]) {
    const expected = Array.from({ length: 200 }, (_, k) => `${n} ${k}`);
    assert.deepEqual(inOrder.filter((value) => value.startsWith(`${n} `)), expected);
  }
  for (const page of pages) assert.deepEqual(await values(page), inOrder);

  // Calls in the other tabs give the same results as calls in the leader's tab.
  const answers = await Promise.all(
    pages.map((page) =>
      page.evaluate(async () => {
        const { log } = /** @type {any} */ (globalThis);
        await log.sync();
        const past = await log.read(400n);
        const conflict = await log.append("x", { expectedNextOffset: 3n }).catch((/** @type {any} */ error) => error);
        const files = await shared.filesOf(await log.export());
        const large = await log.append(new Uint8Array(3 << 20).fill(7), { expectedNextOffset: 401n }).catch(() => undefined);
        return [`${log.nextOffset >= 400n}`, past === undefined, conflict.kind, Object.keys(files).sort(), large === undefined];
      }),
    ),
  );
  for (const answer of answers) assert.deepEqual(answer, ["true", true, "Conflict", ["0.index", "0.store", "proglog.producers"], true]);
});

test("what one tab removes the others know of without asking", async () => {
  const pages = [await site.newPage(), await site.newPage(), await site.newPage()];
  for (const page of pages) await open(page, "removed from");
  const [leader, watches, removes] = /** @type {[Page, Page, Page]} */ (pages);
  await removes.evaluate(async () => {
    const { log } = /** @type {any} */ (globalThis);
    await log.appendBatch(["a", "b", "c"]);
  });
  await watches.evaluate(async () => {
    const { log } = /** @type {any} */ (globalThis);
    await log.sync();
    void log.subscribe({ from: "end" }).next();
  });
  const lowest = (/** @type {Page} */ page) => page.evaluate(() => `${/** @type {any} */ (globalThis).log.lowestOffset}`);
  for (const page of pages) assert.equal(await lowest(page), "0");
  await removes.evaluate(() => /** @type {any} */ (globalThis).log.truncateBefore(3n));
  for (const page of [leader, watches]) {
    await page.waitForFunction(() => /** @type {any} */ (globalThis).log.lowestOffset > 0n);
    assert.equal(await lowest(page), await lowest(removes));
    assert.notEqual(await lowest(page), "0");
  }
});

test("a leader that closes hands over at once, one that is there keeps the log from being deleted", async () => {
  const [first, second] = [await site.newPage(), await site.newPage()];
  assert.equal(await open(first, "kept"), "leader");
  assert.equal(await open(second, "kept"), "follower");
  await first.evaluate(() => /** @type {any} */ (globalThis).log.append("first"));
  const remove = () => proglog.Log.delete("kept").catch((/** @type {any} */ { kind, message }) => `${kind}: ${message}`);
  assert.match(`${await second.evaluate(remove)}`, /^Locked: .* is open in a tab or worker; close it there/);

  const closed = await first.evaluate(async () => {
    const { log } = /** @type {any} */ (globalThis);
    void log.append("last");
    await log.close();
    return log.append("x").catch((/** @type {any} */ { kind }) => kind);
  });
  assert.equal(closed, "Closed");
  assert.deepEqual(await values(second), ["first", "last"]);
  assert.equal(await second.evaluate(() => /** @type {any} */ (globalThis).log.role), "leader");
  assert.match(`${await first.evaluate(remove)}`, /^Locked: /);
  await second.evaluate(() => /** @type {any} */ (globalThis).log.close());
  assert.equal(await first.evaluate(remove), undefined);
  assert.equal(await open(first, "kept"), "leader");
  assert.deepEqual(await values(first), []);
});

test("five tabs append while the leader's is closed again and again: each record is there once, in order", async () => {
  const [tabs, closings, recordsPerLeader] = [5, 4, 400];
  const name = "five";
  /** @type {Page[]} */
  const pages = [];
  const start = async (/** @type {number} */ n) => {
    const page = await site.newPage();
    // Disable the timers that repeat the hello message, because a takeover must not depend on them.
    await page.evaluate(() => void Object.assign(globalThis, { setInterval: () => 0 }));
    await open(page, name);
    pages[n] = page;
    // This page may replace a closed one with the same producer id, so continue from that producer's last sequence.
    await page.evaluate((n) => {
      const shown = /** @type {any} */ (globalThis);
      shown.acknowledged = 0;
      shown.done = (async () => {
        const id = `tab ${n}`;
        let last = (await shown.log.producerLast(id))?.sequence ?? 0n;
        while (!shown.isDone) {
          const append = () => shown.log.append(`${n} ${++last}`, { producer: { id, sequence: last } });
          shown.acknowledged += (await Promise.all(Array.from({ length: 20 }, append))).length;
          await new Promise((resolve) => setTimeout(resolve, 50));
        }
        return Number(last);
      })();
    }, n);
  };
  /** Waits until each page has `records` more acknowledged appends. */
  const acknowledged = (/** @type {Page[]} */ pages, /** @type {number} */ records) => {
    const wait = async (/** @type {number} */ records) => {
      const shown = /** @type {any} */ (globalThis);
      for (const end = shown.acknowledged + records; shown.acknowledged < end; ) {
        await Promise.race([shown.done, new Promise((resolve) => setTimeout(resolve, 10))]);
      }
    };
    return Promise.all(pages.map((page) => page.evaluate(wait, records)));
  };
  await Promise.all(Array.from({ length: tabs }, (_, n) => start(n)));
  const takeoversMs = [];
  for (let n = 0; n < closings; n++) {
    await acknowledged(pages, recordsPerLeader);
    const roles = await Promise.all(pages.map((page) => page.evaluate(() => /** @type {any} */ (globalThis).log.role)));
    const leader = roles.indexOf("leader");
    assert.ok(leader >= 0);
    const closedMs = Date.now();
    await pages[leader]?.close();
    // Wait for 40 appends, because the old leader may have acknowledged the 20 that were in flight.
    await acknowledged(pages.filter((_, n) => n !== leader), 40);
    takeoversMs.push(Date.now() - closedMs);
    await start(leader);
  }
  await acknowledged(pages, recordsPerLeader);
  const stop = () => Object.assign(/** @type {any} */ (globalThis), { isDone: true }).done;
  const lasts = await Promise.all(pages.map((page) => page.evaluate(stop)));
  console.log(`${closings} leaders closed: the others went on within ${takeoversMs.join(", ")} ms`);

  const found = await values(/** @type {Page} */ (pages[0]));
  assert.equal(found.length, lasts.reduce((a, b) => a + b));
  for (const [n, length] of lasts.entries()) {
    assert.ok(length >= (closings + 1) * recordsPerLeader);
    const expected = Array.from({ length }, (_, k) => `${n} ${k + 1}`);
    assert.deepEqual(found.filter((value) => value.startsWith(`${n} `)), expected);
  }
});

test("where the leader's worker ends, what was sent is appended once", async () => {
  const pages = await Promise.all([site.newPage(), site.newPage(), site.newPage()]);
  const [first, second, third] = /** @type {[Page, Page, Page]} */ (pages);
  for (const page of pages) await open(page, "ended");
  const endings = 6;
  const append = (/** @type {Page} */ page, /** @type {string} */ id) =>
    page.evaluate((id) => {
      const shown = /** @type {any} */ (globalThis);
      shown.offsets = [];
      shown.isDone = false;
      shown.done = (async () => {
        for (let n = 0; !shown.isDone; n++) {
          // Keep 100 appends in flight, more than the log remembers per producer to detect retries.
          const appends = Array.from({ length: 100 }, (_, k) => shown.log.append(`${id} ${n * 100 + k}`));
          shown.offsets.push(...(await Promise.all(appends)));
        }
      })();
    }, id);
  await append(second, "second");
  await append(third, "third");
  const own = [];
  for (let n = 0; n < endings; n++) {
    // Wait until this leader has acknowledged appends of both tabs. Then kill it, after a delay that grows each round.
    for (const page of [second, third]) {
      const appended = await page.evaluate(() => /** @type {any} */ (globalThis).offsets.length);
      await until(page, (appended) => /** @type {any} */ (globalThis).offsets.length > appended + 100, appended);
    }
    await new Promise((resolve) => setTimeout(resolve, 37 * n));
    for (const page of pages) {
      const ended = await page.evaluate(async () => {
        const shown = /** @type {any} */ (globalThis);
        if (shown.log.role !== "leader") return undefined;
        const appended = shown.log.append("own");
        // Block the worker, so that it cannot append the record before it ends.
        shown.worker.postMessage({ stuckMs: 20 });
        shown.worker.terminate();
        return appended.then(() => "done", (/** @type {any} */ { kind }) => kind);
      });
      if (!ended) continue;
      own.push(ended);
      break;
    }
  }
  for (const page of [second, third]) {
    await page.evaluate(() => {
      const shown = /** @type {any} */ (globalThis);
      shown.isDone = true;
      return shown.done;
    });
  }
  assert.equal(own.length, endings);
  assert.deepEqual(new Set(own), new Set(["done"]));
  const found = await values(first);
  assert.equal(found.filter((value) => value === "own").length, endings);
  for (const [page, id] of /** @type {const} */ ([[second, "second"], [third, "third"]])) {
    const offsets = await page.evaluate(() => /** @type {any} */ (globalThis).offsets.map(Number));
    assert.ok(offsets.length > endings * 100, `${offsets.length}`);
    assert.deepEqual(found.filter((value) => value.startsWith(id)), Array.from(offsets, (_, n) => `${id} ${n}`));
    assert.ok(offsets.every((/** @type {number} */ offset, /** @type {number} */ n) => found[offset] === `${id} ${n}`));
  }
});

test("a worker opens a log as a tab does, and leaves it when it is ended", async () => {
  const page = await site.newPage();
  const outcome = await page.evaluate(async () => {
    const script = `
      self.addEventListener("message", async ({ data }) => {
        try {
          const { Log } = await import(data);
          const log = await Log.open("worker");
          postMessage([log.role, Number(await log.append("from the worker"))]);
        } catch (error) {
          postMessage([String(error)]);
        }
      });`;
    const worker = new Worker(URL.createObjectURL(new Blob([script])));
    const said = new Promise((resolve) => worker.addEventListener("message", ({ data }) => resolve(data)));
    worker.postMessage(`${location.origin}/src/index.js`);
    const [role, offset] = /** @type {any[]} */ (await said);
    const log = await proglog.Log.open("worker");
    const before = log.role;
    worker.terminate();
    const next = await log.append("from the page");
    await log.close();
    return [role, offset, before, Number(next), log.role];
  });
  assert.deepEqual(outcome, ["leader", 0, "follower", 1, "follower"]);
});

test("a new log whose files are slow to appear is not taken for a deleted one", async () => {
  const page = await site.newPage();
  const offset = await page.evaluate(async () => {
    // Delay creating the files until the worker has tried to open them, or for a second at most.
    const slow = `
      const { getFileHandle } = FileSystemDirectoryHandle.prototype;
      const looked = Promise.withResolvers();
      setTimeout(looked.resolve, 1000);
      FileSystemDirectoryHandle.prototype.getFileHandle = async function (name, options) {
        if (options?.create) await looked.promise;
        return getFileHandle.call(this, name, options).finally(looked.resolve);
      };`;
    const urlOf = (/** @type {string} */ text) => URL.createObjectURL(new Blob([text], { type: "text/javascript" }));
    const workerUrl = urlOf(`import "${urlOf(slow)}"; import "${location.origin}/src/worker.js";`);
    return Number(await (await proglog.Log.open("slow", { workerUrl })).append("x"));
  });
  assert.equal(offset, 0);
});

test("a leader whose log takes no more, for want of space, opens it again for who opens it", IN_CHROMIUM, async () => {
  const [first, second] = [await site.newPage(), await site.newPage()];
  await open(first, "full");
  await open(second, "full");
  const session = await site.session(first);
  const { usage } = await session.send("Storage.getUsageAndQuota", { origin: site.origin });
  await session.send("Storage.overrideQuotaForOrigin", { origin: site.origin, quotaSize: usage + 20_000_000 });
  const kinds = await second.evaluate(async () => {
    const { log } = /** @type {any} */ (globalThis);
    /** @type {string[]} */
    const kinds = [];
    while (kinds.length < 2) {
      await log.append(new Uint8Array(1_000_000)).catch((/** @type {any} */ { kind }) => kinds.push(kind));
    }
    return kinds;
  });
  assert.deepEqual(kinds, ["StorageFull", "Poisoned"]);
  await session.send("Storage.overrideQuotaForOrigin", { origin: site.origin });
  const before = await second.evaluate(async () => {
    const { log } = /** @type {any} */ (globalThis);
    await log.close().catch(() => {});
    return Number(log.nextOffset);
  });
  await open(second, "full");
  const offset = await second.evaluate(async () => Number(await /** @type {any} */ (globalThis).log.append("again")));
  assert.ok(offset >= before, `${offset}, ${before}`);
  assert.equal(await first.evaluate(async () => Number(await /** @type {any} */ (globalThis).log.append("here too"))), offset + 1);
  assert.equal(await first.evaluate(() => /** @type {any} */ (globalThis).log.role), "leader");
});

test("a page that is frozen gives the log up, and is back when it is awake", IN_CHROMIUM, async () => {
  const scratch = new Scratch();
  const plain = await Site.startPlain(scratch.path);
  try {
    const [first, second] = [await plain.newPage(), await plain.newPage()];
    await open(first, "frozen");
    await open(second, "frozen");
    await first.evaluate(() => /** @type {any} */ (globalThis).log.append("before"));
    const session = await plain.session(first);
    await session.send("Page.setWebLifecycleState", { state: "frozen" });
    const tookMs = await second.evaluate(async () => {
      // The append would fail after 10 s if the frozen page kept the log.
      const began = performance.now();
      await /** @type {any} */ (globalThis).log.append("meanwhile");
      return performance.now() - began;
    });
    console.log(`A leader that was frozen was replaced within ${tookMs.toFixed()} ms`);
    assert.equal(await second.evaluate(() => /** @type {any} */ (globalThis).log.role), "leader");
    await session.send("Page.setWebLifecycleState", { state: "active" });
    await first.evaluate(() => /** @type {any} */ (globalThis).log.append("after"));
    assert.equal(await first.evaluate(() => /** @type {any} */ (globalThis).log.role), "follower");
    assert.deepEqual(await values(first), ["before", "meanwhile", "after"]);
    // Simulate a user who presses back and forward repeatedly.
    for (let n = 0; n < 6; n++) {
      for (const state of /** @type {const} */ (["frozen", "active"])) await session.send("Page.setWebLifecycleState", { state });
    }
    assert.equal(await first.evaluate(() => /** @type {any} */ (globalThis).log.append("again")), 3n);
    // A frozen follower must not get the lock.
    await session.send("Page.setWebLifecycleState", { state: "frozen" });
    const third = await plain.newPage();
    await open(third, "frozen");
    await second.close();
    await third.evaluate(() => /** @type {any} */ (globalThis).log.append("last"));
    assert.equal(await third.evaluate(() => /** @type {any} */ (globalThis).log.role), "leader");
  } finally {
    await plain.stop();
    await scratch.remove();
  }
});

test("a leader that does not answer is told of in time, and its calls are done once at the most", async () => {
  const [first, second, third] = [await site.newPage(), await site.newPage(), await site.newPage()];
  await open(first, "stuck");
  await open(second, "stuck");
  await second.evaluate(() => /** @type {any} */ (globalThis).log.append("before"));
  await first.evaluate(async () => {
    const { worker } = /** @type {any} */ (globalThis);
    const stuck = new Promise((resolve) => worker.addEventListener("message", (/** @type {any} */ { data }) => data.isStuck && resolve(0)));
    worker.postMessage({ stuckMs: Infinity });
    await stuck;
  });
  const began = Date.now();
  const [[append, ...queued], opening] = await Promise.all([
    second.evaluate(() => {
      const { log } = /** @type {any} */ (globalThis);
      const calls = [log.append("in vain"), ...Array.from({ length: 20 }, () => log.reset())];
      return Promise.all(calls.map((call) => call.catch((/** @type {any} */ error) => [error.kind, error.message])));
    }),
    third.evaluate(() => proglog.Log.open("stuck").catch((/** @type {any} */ error) => [error.kind, error.message])),
  ]);
  const seconds = (Date.now() - began) / 1000;
  assert.ok(seconds > 9, `${seconds} s`);
  assert.equal(append[0], "Unavailable");
  assert.match(append[1], /has not answered for 10 s.*"append" may or may not have been done/);
  assert.equal(/** @type {any} */ (opening)[0], "Unavailable");
  // The calls queued behind the append fail with it, instead of each waiting another 10 s.
  assert.deepEqual(new Set(queued.map(([kind]) => kind)), new Set(["Unavailable"]));
  assert.match(queued.at(-1)[1], /nothing was done/);
  // Later calls wait for the leader, too. When its worker ends, the append is sent to the next leader. The truncation
  // fails, because the first leader may have carried it out.
  await second.evaluate(() => {
    const shown = /** @type {any} */ (globalThis);
    shown.later = Promise.all([shown.log.truncateAfter(0n).catch((/** @type {any} */ { kind }) => kind), shown.log.append("after").then(() => "done")]);
  });
  await first.evaluate(() => /** @type {any} */ (globalThis).worker.terminate());
  assert.deepEqual(await second.evaluate(() => /** @type {any} */ (globalThis).later), ["Unavailable", "done"]);
  assert.deepEqual((await values(second)).filter((value) => value !== "in vain"), ["before", "after"]);
});

test("a subscription yields what is appended after a reset, although it has passed these offsets", async () => {
  const page = await site.newPage();
  await open(page, "reset");
  const seen = await page.evaluate(async () => {
    const { log } = /** @type {any} */ (globalThis);
    const seen = /** @type {string[]} */ ([]);
    const until = new AbortController();
    const subscribed = (async () => {
      for await (const { offset, value } of log.subscribe({ signal: until.signal, onTruncate() {} })) {
        seen.push(`${offset} ${new TextDecoder().decode(value)}`);
        if (seen.length === 3) await log.reset();
        if (seen.length === 3) await log.appendBatch(["d", "e"]);
        if (seen.length === 5) until.abort();
      }
    })();
    await log.appendBatch(["a", "b", "c"]);
    await subscribed;
    return seen;
  });
  assert.deepEqual(seen, ["0 a", "1 b", "2 c", "0 d", "1 e"]);
});

test("an append goes on where a worker died with records that were only buffered", async () => {
  const page = await site.newPage();
  await open(page, "buffered");
  const offset = await page.evaluate(async () => {
    const { log, worker } = /** @type {any} */ (globalThis);
    await log.append("synced");
    for (let n = 0; n < 20; n++) await log.append("buffered", { durability: "buffered" });
    // Block the worker, so that it cannot append the record before it ends.
    worker.postMessage({ stuckMs: 20 });
    const appended = log.append("in flight");
    worker.terminate();
    return Number(await appended);
  });
  assert.deepEqual((await values(page))[offset], "in flight");
});

/** Evaluates an expression in a page. @param {Page} page @param {string} expression @returns {Promise<any>} */
const run = (page, expression) => page.evaluate(`(async () => ${expression})()`);
const APPEND_BUFFERED = 'void (await log.append("draft", { durability: "buffered" }))';
/** Returns "done" or the kind of error for each of several calls that are made at once. @param {Page} page @param {string[]} calls */
const outcomes = (page, ...calls) => run(page, `Promise.all([${calls}].map((call) => call.then(() => "done", ({ kind }) => kind)))`);

test("a sync fails once if buffered records were lost with their leader, even if their offsets are in use again", async () => {
  const [leader, follower, other] = [await site.newPage(), await site.newPage(), await site.newPage()];
  for (const page of [leader, follower, other]) await open(page, "lost");
  for (const page of [follower, leader]) await run(page, APPEND_BUFFERED);
  // The call is unanswered when the worker ends, so the next leader gets it at once.
  await run(leader, `{ worker.postMessage({ stuckMs: 20 }); const appended = log.appendBatch(["draft", "draft"]); worker.terminate(); await appended; }`);
  await run(follower, 'void (await log.append("synced"))');
  assert.deepEqual(await values(follower), ["draft", "draft", "synced"]);
  assert.deepEqual(await outcomes(follower, "log.sync()", "log.sync()"), ["Gap", "Gap"]);
  assert.deepEqual(await outcomes(follower, "log.sync()"), ["done"]);
  assert.deepEqual(await outcomes(other, "log.sync()"), ["done"]);
  assert.deepEqual(await outcomes(leader, "log.close()", "log.sync()"), ["Gap", "Closed"]);
});

test("closing fails if the tab's own worker has ended with buffered records", async () => {
  const page = await site.newPage();
  await open(page, "lost alone");
  await run(page, APPEND_BUFFERED);
  const message = await run(page, "{ worker.postMessage({ stuckMs: 20 }); worker.terminate(); return log.close().catch(String); }");
  assert.match(message, /buffered records of "lost alone" were lost, including the one at offset 0.*append the missing records again/);
  assert.equal(await open(page, "lost alone"), "leader");
});

test("a sync succeeds after a change of leader if the records were kept, or removed on purpose", async () => {
  const [leader, follower] = [await site.newPage(), await site.newPage()];
  const changes = ["log.sync()", "log.reset()", "log.truncateAfter(log.nextOffset - 2n)", "log.redact(log.nextOffset - 1n)", "log.close()"];
  for (const [n, change] of changes.entries()) {
    for (const page of [leader, follower]) await open(page, `not lost ${n}`);
    for (const page of [leader, follower, follower]) await run(page, APPEND_BUFFERED);
    await run(leader, `{ await log.recoveryReport(); await ${change}; }`);
    // The follower makes no call. A browser may drop the messages of a worker that ends, so wait for the leader's notice.
    await run(follower, `{ while (log.nextOffset !== ${[3, 0, 2, 3, 3][n]}n) await new Promise((resolve) => setTimeout(resolve, 10)); }`);
    await run(leader, "worker.terminate()");
    assert.deepEqual(await outcomes(follower, "log.sync()"), ["done"], change);
    assert.equal((await values(follower)).length, [3, 0, 2, 2, 3][n], change);
  }
  await open(leader, "written");
  await run(leader, '{ await log.append("x", { durability: "written", timestampMs: 5 }); worker.terminate(); }');
  assert.deepEqual(await outcomes(leader, "log.sync()", "log.close()"), ["done", "done"]);
});

test("an undo that a waking tab sends to a new leader spares the record that has replaced its own", async () => {
  const [leader, wakes, other] = [await site.newPage(), await site.newPage(), await site.newPage()];
  for (const page of [leader, wakes, other]) await open(page, "undone");
  await run(wakes, '{ await log.appendBatch(["title", "mine"]); document.dispatchEvent(new Event("freeze")); }');
  await run(leader, "log.close()");
  // The sync waits for the next leader. A truncation would fail if it went to the old one.
  await run(other, '{ await log.sync(); await log.truncateAfter(0); await log.append("theirs"); }');
  const undo = "log.truncateAfter(0, { expectedNextOffset: 2 })";
  assert.deepEqual(await outcomes(wakes, `(document.dispatchEvent(new Event("resume")), ${undo})`), ["Conflict"]);
  assert.deepEqual(await values(wakes), ["title", "theirs"]);
  assert.deepEqual(await outcomes(wakes, undo), ["done"]);
  assert.deepEqual(await values(other), ["title"]);
});

/** Keeps the page's global `view` up to date, and lists the offsets of `onTruncate` in `cuts`. @param {Page} page @param {number} from */
const keepView = (page, from) =>
  run(page, `{
    Object.assign(globalThis, { view: [], cuts: [] });
    const onTruncate = (next) => { cuts.push(Number(next)); view.length = Number(next); };
    (async () => { for await (const it of log.subscribe({ from: ${from}, onTruncate })) view[it.offset] = new TextDecoder().decode(it.value); })().catch(() => {});
  }`);
/** Waits until the view ends with a value. Returns its values, and the cuts. @param {Page} page @param {string} last */
const viewUpTo = (page, last) =>
  run(page, `{ while (view.at(-1) !== "${last}") await new Promise((resolve) => setTimeout(resolve, 10)); return [Object.values(view), cuts]; }`);

const MISSED = [
  { title: "a replaced record", change: 'log.truncateAfter(2), log.append("x")', view: ["b", "c", "x", "end"], cuts: [1] },
  { title: "a replaced record in a shorter log", change: 'log.truncateAfter(1), log.append("x")', end: "x", view: ["b", "x"], cuts: [1] },
  { title: "a truncation below its start", change: "log.reset()", view: ["end"], cuts: [0] },
  { title: "the redaction of its last record", change: "log.redact(3)", view: ["b", "c", "d", "end"], cuts: [] },
  { title: "the removal of old records", change: "log.truncateBefore(4)", view: ["b", "c", "d", "end"], cuts: [] },
  { title: "only appends", change: 'log.append("x")', view: ["b", "c", "d", "x", "end"], cuts: [] },
];
for (const isReplaced of [false, true]) {
  test(`a subscription that wakes under ${isReplaced ? "another" : "the same"} leader reports a missed truncation, and no other change`, { timeout: 120_000 }, async () => {
    const [leader, wakes, other] = [await site.newPage(), await site.newPage(), await site.newPage()];
    for (const { title, change, end, view, cuts } of MISSED) {
      for (const page of [leader, wakes, other]) await open(page, `${title} ${isReplaced}`);
      await run(leader, 'void (await log.appendBatch(["a", "b", "c", "d"]))');
      await keepView(wakes, 1);
      await viewUpTo(wakes, "d");
      await run(wakes, 'document.dispatchEvent(new Event("freeze"))');
      if (isReplaced) await run(leader, "log.close()");
      await run(other, `{ await log.sync(); await Promise.all([${change}]); }`);
      await run(wakes, 'document.dispatchEvent(new Event("resume"))');
      if (!end) await run(wakes, '{ await log.sync(); await log.append("end"); }');
      assert.deepEqual(await viewUpTo(wakes, end ?? "end"), [view, cuts], title);
      for (const page of [leader, wakes, other]) await run(page, "log.close()");
    }
  });
}

test("after a truncation that it has reported, a subscription reports no change of leader, but a missed truncation", { timeout: 60_000 }, async () => {
  const [leader, wakes, other] = [await site.newPage(), await site.newPage(), await site.newPage()];
  for (const page of [leader, wakes, other]) await open(page, "truncated twice");
  await run(leader, 'void (await log.appendBatch(["a", "b", "c"]))');
  await keepView(wakes, 0);
  await viewUpTo(wakes, "c");
  await run(leader, "log.truncateAfter(1)");
  await viewUpTo(wakes, "b");
  await run(leader, "log.close()");
  await run(wakes, '{ await log.sync(); await log.sync(); document.dispatchEvent(new Event("freeze")); }');
  await run(other, '{ await log.sync(); await log.truncateAfter(0); await log.appendBatch(["x", "y"]); }');
  await run(wakes, 'document.dispatchEvent(new Event("resume"))');
  assert.deepEqual(await viewUpTo(wakes, "y"), [["a", "x", "y"], [2, 0]]);
});

test("a subscription that has yielded nothing since its position reports a missed truncation", async () => {
  const [leader, wakes] = [await site.newPage(), await site.newPage()];
  for (const page of [leader, wakes]) await open(page, "resumed");
  await run(leader, 'void (await log.appendBatch(["a", "b"]))');
  await run(wakes, "{ globalThis.next = log.subscribe({ from: proglog.positionAfter(await log.read(1)) }).next(); next.catch(() => {}); await log.sync(); }");
  const away = async (/** @type {string} */ change) => {
    await run(wakes, 'document.dispatchEvent(new Event("freeze"))');
    await run(leader, `{ ${change} }`);
    await run(wakes, '{ document.dispatchEvent(new Event("resume")); await log.sync(); await log.sync(); }');
    return outcomes(wakes, "Promise.race([next, log.sync()])");
  };
  assert.deepEqual(await away("await log.redact(0);"), ["done"]);
  assert.deepEqual(await away('await log.truncateAfter(0); await log.appendBatch(["x", "y"]);'), ["OffsetOutOfRange"]);
});

test("a truncation that the tab has noticed is exact, even if the leader changes before a reader continues", async () => {
  const [leader, follower] = [await site.newPage(), await site.newPage()];
  for (const page of [leader, follower]) await open(page, "noticed");
  await run(follower, `{
    await log.appendBatch(["a", "b", "c"]);
    globalThis.cuts = [];
    globalThis.records = log.subscribe({ onTruncate: (next) => cuts.push(Number(next)) });
    globalThis.newest = log.scan({ reverse: true });
    for (const it of [records, records, records, newest]) await it.next();
    await log.truncateAfter(1);
  }`);
  await run(leader, "log.close()");
  assert.deepEqual(await run(follower, "(await log.sync(), Array.fromAsync(newest, (it) => Number(it.offset)))"), [1, 0]);
  assert.deepEqual(await run(follower, '(await log.append("x"), [Number((await records.next()).value.offset), cuts])'), [2, [2]]);
});

test("a scan that wakes fails if its records were replaced, and continues otherwise", async () => {
  const [leader, wakes] = [await site.newPage(), await site.newPage()];
  const changes = { "log.truncateAfter(0)": "OffsetOutOfRange", "log.truncateBefore(0)": "done" };
  for (const reverse of [false, true]) {
    for (const [change, outcome] of Object.entries(changes)) {
      for (const page of [leader, wakes]) await open(page, `scanned ${reverse} ${change}`);
      await run(leader, 'void (await log.appendBatch(["a", "b", "c", "d"]))');
      await run(wakes, `{ globalThis.scan = log.scan({ reverse: ${reverse} }); await scan.next(); await scan.next(); document.dispatchEvent(new Event("freeze")); }`);
      await run(leader, `{ await ${change}; await log.appendBatch(["x", "y", "z"]); await log.redact(log.nextOffset - 1n); await log.append("end"); }`);
      await run(wakes, '{ document.dispatchEvent(new Event("resume")); await log.sync(); }');
      assert.deepEqual(await outcomes(wakes, "Array.fromAsync(scan)"), [outcome], `${change}, reverse: ${reverse}`);
      for (const page of [wakes, leader]) await run(page, "log.close()");
    }
  }
});

test("a sync fails if the leader has dropped buffered records after a failed write", IN_CHROMIUM, async () => {
  const [first, second] = [await site.newPage(), await site.newPage()];
  await open(first, "dropped");
  const session = await site.session(first);
  const { usage } = await session.send("Storage.getUsageAndQuota", { origin: site.origin });
  await session.send("Storage.overrideQuotaForOrigin", { origin: site.origin, quotaSize: usage + 3_000_000 });
  await run(first, '{ for (;;) if (await log.append(new Uint8Array(10_000), { durability: "buffered" }).then(() => false, () => true)) break; }');
  const acknowledged = await run(first, "Number(log.nextOffset)");
  await open(second, "dropped");
  assert.ok((await values(second)).length < acknowledged);
  await session.send("Storage.overrideQuotaForOrigin", { origin: site.origin });
  assert.deepEqual(await outcomes(first, "log.sync()"), ["Gap"]);
});

test("a batch that a closing page has both stored and saved is there once, whatever its times", async () => {
  const page = await site.newPage();
  const counts = await page.evaluate(async () => {
    const log = await proglog.Log.open("times");
    const batches = [
      [{ value: "a", timestampMs: Date.now() - 5000 }, "b"],
      [{ value: "a", timestampMs: 1000, appendedMs: 1000 }, { value: "b", timestampMs: 2000, appendedMs: 3000 }],
      ["a", { value: "b", timestampMs: 0 }, { value: "c", appendedMs: 7 }, { value: "d", timestampMs: 9, appendedMs: 0 }],
      [{ value: "a", timestampMs: Date.now() + 1e9, key: "k", headers: [{ name: "\ufeffh", value: "" }] }, "b"],
      [{ value: "a", producer: { id: "", sequence: 3n } }],
    ];
    dispatchEvent(new PageTransitionEvent("pagehide"));
    const appended = Promise.all(batches.map((batch) => log.appendBatch(batch)));
    const saved = Object.entries(localStorage);
    await appended;
    // These differ from a saved record only in a time, so they must not be taken for it.
    const others = [{ value: "e", timestampMs: 1, appendedMs: 2 }, { value: "e", timestampMs: 2, appendedMs: 3 }];
    for (const record of others) await log.appendBatch([record]);
    await log.close();
    const closing = await proglog.Log.open("times");
    dispatchEvent(new PageTransitionEvent("pagehide"));
    const last = closing.append("e", { timestampMs: 1, appendedMs: 3 });
    const lost = Object.entries(localStorage).map(([key, text]) => [key, `${text}`.replace(/"sentAt":\{"bigint":"\d+"/, '"sentAt":{"bigint":"0"')]);
    await closing.truncateAfter((await last) - 1n);
    await closing.close();
    for (const [key = "", text] of [...saved, ...lost]) localStorage.setItem(key, text);
    const next = await proglog.Log.open("times");
    return [saved.length, lost.length, localStorage.length, Number(next.nextOffset), batches.flat().length + others.length + 1];
  });
  assert.deepEqual(counts, [1, 1, 0, 14, 14]);
});

test("a copy of a record is appended whichever tab wrote it, unless its producer is the caller's", async () => {
  const pages = [await site.newPage(), await site.newPage(), await site.newPage()];
  for (const page of pages) {
    await open(page, "copies");
    await run(page, 'void (await log.append("draft"))');
  }
  for (const page of pages) {
    await run(page, 'void (await log.appendBatch((await log.readBatch(0n)).slice(0, 3).map((record) => ({ ...record, value: "edited" }))))');
    await run(page, 'void (await log.append("single", { producer: (await log.read(1n)).producer }))');
  }
  const [leader, follower] = /** @type {[Page, Page]} */ (pages);
  for (const id of ['"outbox"', "new Uint8Array(8).fill(255)", "new Uint8Array(12).fill(255)"]) {
    await run(follower, `void (await log.appendBatch([await log.read(await log.append("own", { producer: { id: ${id}, sequence: 1n } }))]))`);
  }
  const copies = ["edited", "edited", "edited", "single"];
  assert.deepEqual(await values(leader), ["draft", "draft", "draft", ...copies, ...copies, ...copies, "own", "own", "own"]);
});

for (const isShared of [true, false]) {
  test(`a page that returns from the back/forward cache does not repeat what the next page has appended for it (${isShared ? "with" : "without"} a producer)`, async () => {
    const page = await site.newPage();
    const offsets = await page.evaluate(async (isShared) => {
      const name = `cached ${isShared}`;
      const send = (/** @type {string} */ type) => dispatchEvent(new PageTransitionEvent(type, { persisted: true }));
      const log = await proglog.Log.open(name);
      Object.assign(globalThis, { log });
      // Records get a producer once the page has given up its worker.
      if (isShared) send("pagehide");
      const appended = Promise.all([log.append("one"), log.append("two")]);
      if (!isShared) send("pagehide");
      const next = await proglog.Log.open(name);
      await next.append("next");
      await next.close();
      send("pageshow");
      return appended;
    }, isShared);
    assert.deepEqual(await values(page), ["one", "two", "next"]);
    assert.deepEqual(offsets, [0n, 1n]);
  });
}

test("the manual's consumer skips nothing through 50 kills, and repeats only what it had not committed", IN_CHROMIUM, async () => {
  const [, manual] = /^```js\n(const uploader = .*?)^```/ms.exec(readFileSync(new URL("../docs/log.md", import.meta.url), "utf8")) ?? assert.fail();
  const random = seeded(FIRST_SEED);
  const kills = { crash: 0, close: 0, worker: 0 };
  /** The offset that must be uploaded next, and how often one was repeated. */
  let [next, repeats] = [0, 0];
  /** @type {string[]} */
  const wrong = [];
  /** @type {Page | undefined} */
  let page;
  let isFirstOfRun = false;
  let uploaded = () => {};
  const start = async () => {
    const own = await site.newPage();
    await own.route("**/orders", (route) => {
      if (own !== page) return;
      const offset = Number(route.request().postData());
      // An upload shows that the commit before it has returned, so only the very last record may be repeated.
      if (isFirstOfRun && offset === next - 1) repeats++;
      else if (offset !== next++) wrong.push(`${offset} instead of ${next - 1}`);
      isFirstOfRun = false;
      route.fulfill().then(uploaded, () => {});
    });
    await open(own, "killed");
    [page, isFirstOfRun] = [own, true];
    await run(own, `{ if (log.nextOffset === 0n) await log.appendBatch(Array.from({ length: 10_000 }, (_, n) => String(n))); }`);
    const failed = run(own, `{ ${manual} }`).catch((error) => own === page && Promise.reject(error));
    return { own, failed };
  };
  let running = await start();
  for (let n = 0; n < 50; n++) {
    const { own, failed } = running;
    for (const end = next + 1 + random(5); next < end; ) await Promise.race([failed, new Promise((resolve) => (uploaded = () => resolve(0)))]);
    // This delay chooses the moment of the kill.
    await new Promise((resolve) => setTimeout(resolve, random(12)));
    const how = /** @type {const} */ (["crash", "close", "worker"])[random(3)] ?? "crash";
    kills[how]++;
    if (how === "worker") {
      await run(own, "worker.terminate()");
      continue;
    }
    const session = await site.session(own);
    const ended = new Promise((resolve) => own.once("crash", resolve).once("close", resolve));
    failed.catch(() => {});
    if (how === "crash") session.send("Page.crash").catch(() => {});
    else void own.close();
    await ended;
    page = undefined;
    await own.close();
    running = await start();
  }
  for (const end = next + 1; next < end; ) await Promise.race([running.failed, new Promise((resolve) => (uploaded = () => resolve(0)))]);
  page = undefined;
  console.log(`Kills ${JSON.stringify(kills)}: ${next} records uploaded, ${repeats} repeated, ${wrong.length} out of order`);
  assert.deepEqual(wrong, []);
});
