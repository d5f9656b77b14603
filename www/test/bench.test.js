// Runs a short form of the browser's benchmark, to check that each subject appends, reads its records back and opens
// again. `npm run bench` measures how fast they are.

import assert from "node:assert/strict";
import { after, test } from "node:test";

import { measureReplica } from "../bench/replica.js";
import { APPENDERS, SCANNERS, STARTERS, measureAll } from "../bench/rounds.js";
import { Scratch } from "./program.js";

const SHORT = /^append, 100 B|^batch of 100,|^start|^scan/;
const scratch = new Scratch();

after(() => scratch.remove());

test("each subject of the benchmark appends, reads back and opens again", async () => {
  const { rows } = await measureAll(scratch.path, { rounds: 1, warmUps: 1, ms: 10, records: [1500], starts: 1, scanned: 3000, only: SHORT });
  assert.deepEqual(
    rows.map(({ title }) => title),
    ["append, 100 B", "append, 100 B, 100 at once", "batch of 100, 100 B", "start, 1,500 records", "scan, 3,000 records"],
  );
  for (const { title, subjects } of rows) {
    assert.deepEqual(Object.keys(subjects), title.startsWith("start") ? STARTERS : title.startsWith("scan") ? SCANNERS : APPENDERS);
    for (const [subject, measured] of Object.entries(subjects)) {
      assert.equal(measured.length, 1, `${title}, ${subject}`);
      assert.ok(Number(measured[0]) > 0, `${title}, ${subject}: ${measured}`);
    }
  }
});

test("the replica and each of its peers do the benchmark's work", async () => {
  const { rows, quota } = await measureReplica(scratch.path, { rounds: 1, backlog: 20, records: 50, edits: 2, keystrokes: 100, replicas: 3, open: 2 });
  assert.ok(rows.length === 7 && quota.bytes > 0);
  for (const { title, ours, theirs } of rows) {
    assert.ok([...ours, ...theirs].every((ms) => Number.isFinite(ms) && (ms > 45 || !title.includes("round trip"))), title);
  }
});
