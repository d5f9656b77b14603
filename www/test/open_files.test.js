// Tests the calls that replace or remove open files, which Windows restricts. Elsewhere, node:fs is given its rules.

import assert from "node:assert/strict";
import fs from "node:fs";
import { syncBuiltinESMExports } from "node:module";
import { join } from "node:path";
import { after, test } from "node:test";

import { Log } from "../src/node.js";
import { Replica } from "../src/node/replica.js";
import { Scratch, Server } from "./program.js";

const IS_WINDOWS = process.platform === "win32";
if (!IS_WINDOWS) imitateWindows();

const scratch = new Scratch();
after(() => scratch.remove());

/** The calls that remove record 3. @type {Record<string, (log: Log) => Promise<unknown>>} */
const REMOVALS = {
  truncateBefore: (log) => log.truncateBefore(60n),
  truncateAfter: (log) => log.truncateAfter(1n),
  redact: (log) => log.redact(3n),
  compact: (log) => log.compact(),
};

for (const [name, remove] of Object.entries(REMOVALS)) {
  test(`after ${name}, a log takes appends, and is imported and deleted`, async () => {
    const directory = join(scratch.path, name);
    const log = await filled(directory);
    assert.ok(await log.read(3n));
    await remove(log);
    assert.ok(!(await log.read(3n).catch(() => undefined)));
    const offset = await log.append("later");
    fs.mkdirSync(`${directory}-copy`);
    const copy = await Log.import(`${directory}-copy`, await log.export());
    assert.deepEqual((await copy.read(offset))?.value, new TextEncoder().encode("later"));
    await Promise.all([log.close(), copy.close()]);
    await Log.delete(directory);
    assert.ok(!fs.existsSync(directory));
  });

  // A compaction leaves a held segment alone instead.
  if (!IS_WINDOWS || name === "compact") continue;
  test(`a held file fails ${name}, and leaves the log usable`, async () => {
    const directory = join(scratch.path, `held-${name}`);
    await (await filled(directory)).close();
    const log = await Log.open(directory);
    // With this flag of libuv, the file is shared with nobody.
    const held = fs.openSync(join(directory, "0.store"), 0x1000_0000);
    await assert.rejects(remove(log), { kind: "Io", message: /virus scanner/ }).finally(() => fs.closeSync(held));
    assert.equal(await log.append("later"), 100n);
    await remove(log);
    await log.close();
  });
}

test("a replica trims its outbox, and drops a redacted record", async (t) => {
  const server = await Server.start(join(scratch.path, "server"));
  t.after(() => server.kill());
  const replica = await Replica.open(`${server.url}v1/stream/notes`, { directory: join(scratch.path, "device"), create: true });
  t.after(() => replica.close());
  for (let n = 0; n < 40; n++) {
    await replica.append("x".repeat(10_000));
    await replica.settled();
  }
  assert.ok((await fetch(`${server.url}v1/records/notes?offset=1`, { method: "DELETE" })).ok);
  await replica.append("last");
  const expected = "x".repeat(39) + "l";
  await new Promise((resolve) => replica.watch((all, { value }) => all + value[0], "", (all) => all === expected && resolve(all)));
  await replica.settled();
});

/** @param {string} directory */
async function filled(directory) {
  const log = await Log.open(directory, { segmentBytesMax: 1000 });
  for (let n = 0; n < 100; n++) await log.append(`value ${n}`, { key: "same", durability: "written" });
  await log.sync();
  return log;
}

/** No rename replaces an open file, and a file is synced only through a descriptor that may write. */
function imitateWindows() {
  const { openSync, closeSync, fsyncSync, renameSync } = fs;
  /** @type {Map<number, { inode: number, writes: boolean }>} */
  const open = new Map();
  const refuse = () => assert.fail(Object.assign(new Error("operation not permitted"), { code: "EPERM" }));
  fs.openSync = (path, flags, mode) => {
    const fd = openSync(path, flags, mode);
    const found = fs.fstatSync(fd);
    if (found.isFile()) open.set(fd, { inode: found.ino, writes: (Number(flags) & 3) !== 0 });
    return fd;
  };
  fs.closeSync = (fd) => {
    open.delete(fd);
    closeSync(fd);
  };
  fs.fsyncSync = (fd) => (open.get(fd)?.writes === false ? refuse() : fsyncSync(fd));
  fs.renameSync = (from, to) => {
    const replaced = fs.statSync(to, { throwIfNoEntry: false })?.ino;
    return [...open.values()].some(({ inode }) => inode === replaced) ? refuse() : renameSync(from, to);
  };
  syncBuiltinESMExports();
}
