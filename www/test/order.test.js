// Checks that calls take effect in the order in which they were made, in Node.js and in a browser.

import assert from "node:assert/strict";
import { join } from "node:path";
import { after, test } from "node:test";

import { Log } from "../src/node.js";
import * as browser from "./in_browser.js";
import { overtakers, unawaitedCalls } from "./order.js";
import { Scratch } from "./program.js";
import { FIRST_SEED } from "./seeds.js";
import { IN_CHROMIUM, Site } from "./site.js";

const SEEDS = Number(process.env["PROGLOG_SEEDS"] ?? 30);
const STEPS = 120;

const scratch = new Scratch();
after(() => scratch.remove());

test("in Node.js, random calls that are not awaited do what they would one after the other", IN_CHROMIUM, async () => {
  for (let seed = FIRST_SEED; seed < FIRST_SEED + SEEDS; seed++) {
    const path = join(scratch.path, `${seed}`);
    assert.deepEqual(await unawaitedCalls(await Log.open(path, { segmentBytesMax: 400, lock: false }), seed, STEPS), []);
  }
});

test("in Node.js, no call waits for later appends", IN_CHROMIUM, async () => {
  const log = await Log.open(join(scratch.path, "busy"));
  for (const call of /** @type {const} */ (["sync", "verify", "reset", "close"])) assert.equal(await overtakers(log, call), 0, call);
});

browser.test("in a browser, the same holds for the leader and for a follower", async () => {
  const site = await Site.start();
  try {
    const page = await site.newPage();
    const failures = await page.evaluate(async ([seed, steps]) => {
      const load = (/** @type {string} */ path) => import(path);
      const { overtakers, unawaitedCalls } = await load("/test/order.js");
      const open = () => proglog.Log.open("order", { segmentBytesMax: 400 });
      const leader = await open();
      const failures = await unawaitedCalls(await open(), seed, steps);
      const follower = await open();
      for (const call of ["sync", "verify", "reset", "close"]) {
        if ((await overtakers(follower, call)) > 0) failures.push(`${call} waits for later appends`);
      }
      await leader.reset();
      return [...failures, ...(await unawaitedCalls(leader, seed + 1, steps))];
    }, /** @type {const} */ ([FIRST_SEED, 2 * STEPS]));
    assert.deepEqual(failures, []);
  } finally {
    await site.stop();
  }
});
