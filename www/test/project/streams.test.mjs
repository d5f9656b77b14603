// A user's tests with `startServer()`, for any system. See `install`.

import assert from "node:assert/strict";
import { mkdtempSync, rmSync } from "node:fs";
import { test } from "node:test";

import { startServer } from "proglog/server";

/** @typedef {import("proglog/server").Server} Server */

/** @type {(server: Server, item: string) => Promise<void>} */
async function create({ url }, item) {
  const request = { method: "PUT", headers: { "content-type": "application/json" }, body: JSON.stringify([item]) };
  const response = await fetch(`${url}/v1/stream/list`, request);
  assert.equal(response.status, 201, await response.text());
}

const read = async (/** @type {Server} */ { url }) => (await fetch(`${url}/v1/stream/list?offset=-1`)).json();

test("two servers have their own streams", async () => {
  const [one, two] = await Promise.all([startServer(), startServer()]);
  await create(one, "milk");
  await create(two, "tea");
  assert.deepEqual([await read(one), await read(two)], [["milk"], ["tea"]]);
  await Promise.all([one.close(), two.close()]);
});

test("a given directory keeps its streams for the next server", async () => {
  const directory = mkdtempSync("my dätä ");
  const first = await startServer({ directory });
  await create(first, "milk");
  await first.close();
  const second = await startServer({ directory });
  assert.deepEqual(await read(second), ["milk"]);
  await second.close();
  rmSync(directory, { recursive: true });
});
