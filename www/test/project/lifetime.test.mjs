// Tests that `startServer()` leaves nothing behind, on any system. See `install`.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync } from "node:fs";
import { createInterface } from "node:readline";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { startServer } from "proglog/server";

const PARENT = `import { startServer } from "proglog/server";
console.log(JSON.stringify(await startServer()));
process.stdin.resume();`;

/** Creates a stream. Returns a function that tells whether its server still runs, even if another one has taken the port. */
async function mark(/** @type {string} */ url) {
  const stream = `${url}/v1/stream/mark-${process.pid}`;
  assert.equal((await fetch(stream, { method: "PUT" })).status, 201);
  return () => fetch(stream, { method: "HEAD" }).then(({ ok }) => ok, () => false);
}

test("close() ends the server, removes its directory, and can be repeated", async () => {
  const { url, directory, close } = await startServer();
  const isRunning = await mark(url);
  assert.deepEqual([await isRunning(), existsSync(directory)], [true, true]);
  await close();
  assert.deepEqual([existsSync(directory), await isRunning()], [false, false]);
  await close();
});

for (const isKilled of [false, true]) {
  test(`the server and its directory go when the parent ${isKilled ? "is killed" : "has no more work"}`, async (t) => {
    const parent = spawn(process.execPath, ["--input-type=module", "--eval", PARENT]);
    t.after(() => parent.kill());
    parent.stderr.pipe(process.stderr);
    const [line] = await once(createInterface({ input: parent.stdout }), "line");
    const { url, directory } = JSON.parse(line);
    const isRunning = await mark(url);
    if (isKilled) parent.kill("SIGKILL");
    else parent.stdin.end();
    await once(parent, "exit");
    while (existsSync(directory)) await sleep(20);
    assert.equal(await isRunning(), false);
  });
}
