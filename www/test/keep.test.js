// Tests a device that keeps all streams below a prefix, and its cost without a network. In Node.js, with a real server.

import assert from "node:assert/strict";
import { join } from "node:path";
import { test } from "node:test";

import { DiskFiles } from "../src/node/files.js";
import { Device, Replica } from "../src/node/replica.js";
import { Hub } from "../src/replica/hub.js";
import { admin, ask, backUp, filesWith, intercept, messages, open, opened, restore, scratch, server, tokenFor, until } from "./replicas.js";

/** @typedef {import("node:test").TestContext} TestContext */

const urlOf = (/** @type {string} */ stream) => `${server.url}v1/stream/${stream}`;
const directoryOf = (/** @type {string} */ name) => join(scratch.path, name);

/** Opens a device that keeps the prefix of its own name. @param {string} name @param {import("../src/replica.js").DeviceOptions} [options] */
async function keeping(name, options) {
  const device = await Device.open({ directory: directoryOf(name), token: admin, keep: urlOf(`${name}/`), ...options });
  opened.push(device);
  return device;
}

/** Opens a device until it has settled, and returns its last status. @param {string} name @param {import("../src/replica.js").DeviceOptions} [options] */
async function visit(name, options) {
  const device = await keeping(name, options);
  await device.settled();
  const { status } = device;
  await device.close();
  return status;
}

/** Returns what a replica shows without a network. @param {string} stream */
async function offline(stream) {
  const replica = await open(stream, `${stream.split("/")[0]}`, { online: false });
  const { shown, isDownloaded } = replica;
  await replica.close();
  return isDownloaded ? shown : "not here";
}

/** Returns functions that count the requests, and the logs that are opened, from now on. @param {TestContext} t */
function count(t) {
  const [requests, openings] = [t.mock.method(globalThis, "fetch").mock, t.mock.method(DiskFiles, "open").mock];
  return { requests: () => requests.callCount(), openings: () => openings.callCount() };
}

/** @param {string} prefix @param {number} notes */
async function fill(prefix, notes) {
  for (let n = 0; n < notes; n++) await ask("PUT", `stream/${prefix}/${n}`, [`text ${n}`]);
}

test("a new device gets every note, and a later start costs only what has changed", async (t) => {
  await fill("all", 60);
  for (const [stream, values] of [["all/empty", []], ["all/ä %25%3F%23", ["odd"]], ["allowed", ["outside"]]]) await ask("PUT", `stream/${stream}`, values);
  await ask("PUT", "stream/all/closed", ["last"]);
  await ask("POST", "stream/all/closed", undefined, { "stream-closed": "true" });
  const device = await keeping("all");
  const behind = new Set();
  device.onStatus((status) => behind.add(status.behind));
  await device.settled();
  assert.deepEqual(device.status, { pending: 0, refused: 0, error: undefined, kept: 63, behind: 0, removed: 0, isUpToDate: true });
  assert.ok(behind.has(63) && behind.has(30));
  await device.close();

  // A replica that was left disconnected is kept too.
  assert.deepEqual(await offline("all/3"), ["text 3"]);
  for (const n of [3, 4]) await ask("POST", `stream/all/${n}`, "more");
  const [{ requests, openings }, sinceMs] = [count(t), performance.now()];
  assert.equal((await visit("all")).kept, 63);
  // The lock, the catalogue, and two logs for each changed note.
  assert.equal(openings(), 6);
  // Each second can add a request: a slow one is repeated, or restarted without a finished stream.
  const seconds = (performance.now() - sinceMs) / 1000;
  assert.ok(requests() <= 4 + seconds, `${requests()} requests in ${seconds} s`);
  const shown = await Promise.all(["0", "3", "59", "empty", "ä %25%3F%23", "closed", "unknown"].map((name) => offline(`all/${name}`)));
  assert.deepEqual(shown, [["text 0"], ["text 3", "more"], ["text 59"], [], ["odd"], ["last"], "not here"]);
  assert.deepEqual(filesWith("all", "outside"), []);
});

test("a running device follows changes, erases what is redacted, and reports removals without dropping unsent records", async (t) => {
  await fill("live", 4);
  const device = await keeping("live");
  await device.settled();
  const unblock = intercept(t, (url) => (url.includes("/producers/") ? new Response("{}", { status: 403 }) : undefined));
  const replica = await open("live/1", "live", { create: false });
  await replica.append("unsent");
  await ask("DELETE", "stream/live/0");
  await ask("DELETE", "stream/live/1");
  await ask("DELETE", "records/live/2?offset=0");
  await ask("PUT", "stream/live/new", ["fresh"]);
  await until(() => device.status.removed === 2 && device.status.kept === 3 && device.status.isUpToDate);
  const removed = (await device.replicas()).filter(({ removal }) => removal).map(({ url, removal, pending }) => [url, removal, pending]);
  assert.deepEqual(removed.sort(), [[urlOf("live/0"), "deleted", 0], [urlOf("live/1"), "deleted", 1]]);
  assert.deepEqual(["text 0", "text 1", "text 2", "fresh"].map((text) => filesWith("live", text).length > 0), [false, false, false, true]);

  unblock();
  await ask("PUT", "stream/live/1");
  replica.connect();
  await Replica.remove(urlOf("live/0"), { directory: directoryOf("live") });
  await until(() => device.status.removed === 0 && device.status.pending === 0);
  assert.deepEqual(await messages("live/1"), ["unsent"]);
});

test("after a restore, a device has the server's streams again, and still sends its own records", async (t) => {
  await fill("reset", 3);
  await backUp();
  await ask("POST", "stream/reset/0", "lost");
  await ask("PUT", "stream/reset/lost", ["lost"]);
  await visit("reset");
  const goOnline = intercept(t, (_, { signal }) => (signal ? Promise.reject(new Error("no network")) : undefined));
  const replica = await open("reset/1", "reset");
  await replica.append("unsent");
  await replica.close();
  goOnline();
  await restore();
  const { kept, removed } = await visit("reset");
  assert.deepEqual([kept, removed, filesWith("reset", '"lost"'), await messages("reset/1")], [3, 1, [], ["text 1", "unsent"]]);
});

test("a kept replica that is removed from the device is downloaded again", async () => {
  await fill("again", 2);
  await visit("again");
  await Replica.remove(urlOf("again/1"), { directory: directoryOf("again") });
  assert.equal((await visit("again")).kept, 2);
  assert.deepEqual(await offline("again/1"), ["text 1"]);
});

test("a token gets the prefix, and limits what is kept", async () => {
  await fill("rights", 2);
  const [token, asked] = [await tokenFor({ read: ["rights/1"] }), new Set()];
  assert.equal((await visit("rights", { token: (url) => (asked.add(url), token) })).kept, 1);
  assert.ok(asked.has(urlOf("rights/")));
  const device = await keeping("rights", { token: await tokenFor({ read: ["other"] }) });
  await until(() => device.status.error);
  assert.deepEqual([device.status.error?.kind, device.status.kept, device.status.removed], ["Refused", 1, 0]);
  for (const keep of [server.url, urlOf("rights/*"), 7]) await assert.rejects(keeping("rights", { keep: /** @type {any} */ (keep) }), { kind: "InvalidArgument" });
});

test("downloads stop with a report before the storage is full, while records are still sent", async (t) => {
  await fill("full", 30);
  let free = 50 << 20;
  const { perform } = Hub.prototype;
  t.mock.method(Hub.prototype, "perform", /** @this {Hub} @param {Parameters<Hub["perform"]>} args */ async function (...args) {
    return args[0] === "space" ? { all: 1 << 30, free } : perform.apply(this, args);
  });
  const device = await keeping("full");
  await until(() => device.status.error);
  assert.deepEqual([device.status.error?.kind, device.status.behind], ["StorageFull", 30]);
  const replica = await open("full/7", "full");
  await replica.append("mine");
  await replica.settled();
  free = 1 << 30;
  await until(() => device.status.isUpToDate && !device.status.error);
});

test("a replica is not downloaded until it has reached the stream's end once", async (t) => {
  await ask("PUT", "stream/half/a", ["text"]);
  const undo = intercept(t, (url) => (url.endsWith("/follow") ? Promise.reject(new Error("no network")) : undefined));
  const replica = await open("half/a", "half");
  await replica.append("mine");
  assert.equal(replica.isDownloaded, false);
  const seen = new Set();
  replica.onStatus(() => seen.add(replica.isDownloaded && replica.shown[0]));
  undo();
  await replica.settled();
  await replica.close();
  seen.delete(false);
  assert.deepEqual([[...seen], await offline("half/a")], [["text"], ["text", "mine"]]);
});

for (const failing of ["network", "token"]) {
  test(`while the ${failing} fails, a device retries once for each server, and opens no files for that`, async (t) => {
    const name = `cheap-${failing}`;
    let isDown = true;
    let retries = 0;
    const fail = () => (retries++, Promise.reject(new Error("no network")));
    intercept(t, (_, { signal }) => (isDown && signal ? fail() : undefined));
    for (let n = 0; n < 20; n++) {
      const replica = await open(`${name}/${n}`, name);
      await replica.append("saved");
      await replica.close();
    }
    const openings = t.mock.method(DiskFiles, "open").mock;
    const device = await keeping(name, { keep: [], token: () => (isDown && failing === "token" ? fail() : admin) });
    await until(() => device.status.error);
    retries = 0;
    await until(() => retries >= 5);
    assert.deepEqual([device.status.pending, (await device.replicas()).every(({ error }) => error)], [20, true]);
    // The lock, the catalogue, and two logs for each of the first drains. Slow drains are eight, and evict the catalogue once.
    assert.ok(openings.callCount() <= 3 + 2 * 8, `${openings.callCount()} openings`);
    isDown = false;
    await device.settled();
    assert.deepEqual(await messages(`${name}/19`), ["saved"]);
  });
}
