// Tests how a log in Node.js shares its directory, its process and its machine.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import fs from "node:fs";
import { syncBuiltinESMExports } from "node:module";
import { constants } from "node:os";
import { join } from "node:path";
import { after, afterEach, mock, test } from "node:test";

import { Log } from "../src/node.js";
import { Replica } from "../src/node/replica.js";
import * as tar from "../src/tar.js";
import { Scratch } from "./program.js";

const ENTRY = JSON.stringify(new URL("../src/node.js", import.meta.url).href);
const ON_UNIX = { skip: process.platform === "win32" && "needs Unix" };
const ON_LINUX = { skip: process.platform !== "linux" && "needs Linux" };
const STREAM = "http://127.0.0.1/v1/stream/list";

const scratch = new Scratch();
after(() => scratch.remove());
afterEach(restore);

function restore() {
  mock.restoreAll();
  syncBuiltinESMExports();
}

const at = (/** @type {string[]} */ ...names) => join(scratch.path, ...names);

/** Opens a log with one record in each segment. @param {string} path @param {number} count @param {import("../src/node.js").Options} [options] */
async function filled(path, count, options) {
  const log = await Log.open(path, { segmentBytesMax: 1000, ...options });
  for (let n = 0; n < count; n++) await log.append(path.padEnd(1000), { key: "key" });
  return log;
}

/** Returns all files below a directory, with their contents. @param {string} path */
function contents(path) {
  const files = fs.readdirSync(path, { recursive: true, withFileTypes: true }).map((it) => join(it.parentPath, it.name));
  return files.sort().map((file) => [file, fs.statSync(file).isFile() && fs.readFileSync(file, "hex")]);
}

/** Runs a program that uses `Log` in the scratch directory. @param {string} code @param {string} [limit] the arguments of `ulimit` */
function run(code, limit) {
  const args = ["--input-type=module", "-e", `import fs from "node:fs"; import { Log } from ${ENTRY}; ${code}`];
  const options = /** @type {const} */ ({ cwd: scratch.path, encoding: "utf8" });
  return limit ? spawnSync("bash", ["-c", `ulimit ${limit} && exec "$@"`, "-", process.execPath, ...args], options) : spawnSync(process.execPath, args, options);
}

test("a moved log neither changes nor reads the log that has taken its path", ON_UNIX, async () => {
  /** @type {((log: Log) => Promise<unknown>)[]} */
  const calls = [
    (log) => log.append("x".repeat(1000)),
    (log) => log.truncateBefore(2),
    (log) => log.truncateAfter(0),
    (log) => log.reset(),
    (log) => log.redact(0),
    (log) => log.compact(),
    (log) => log.enforceRetention({ bytesMax: 1 }),
    (log) => log.consumer("reader"),
    (log) => log.export(),
    (log) => log.readFile("0.store", 0, 100),
    (log) => log.syncTo(STREAM),
  ];
  for (const [n, call] of calls.entries()) {
    const path = at(`moved-${n}`);
    const log = await filled(path, 3, { lock: n % 2 === 0 });
    fs.renameSync(path, `${path}.old`);
    await (await filled(path, 4, { lock: false })).close();
    const before = contents(path);
    await assert.rejects(call(log), { kind: "Io", message: /moved or replaced/ }, `${call}`);
    await log.close().catch(() => {});
    assert.deepEqual(contents(path), before, `${call}`);
  }
});

test("a moved replica leaves its successor alone", ON_UNIX, async () => {
  const options = { directory: at("replicas"), online: false };
  const moved = await Replica.open(STREAM, options);
  await moved.append("old");
  fs.renameSync(options.directory, at("replicas.old"));
  fs.cpSync(at("replicas.old"), options.directory, { recursive: true });
  const before = contents(options.directory);
  await assert.rejects(moved.append("late"));
  await moved.close().catch(() => {});
  assert.deepEqual(contents(options.directory), before);
});

test("the lock file keeps out a writer on another machine, and that writer keeps out Node.js", ON_LINUX, async () => {
  const path = at("shared");
  // Pretend that the directory is on NFS.
  const { fstatSync } = fs;
  mock.method(fs, "statfsSync", () => ({ type: 0x6969n }));
  mock.method(fs, "fstatSync", (/** @type {number} */ fd, /** @type {any} */ how) => Object.assign(fstatSync(fd, how), how?.bigint && fstatSync(fd).isDirectory() && { dev: 41n }));
  syncBuiltinESMExports();
  const log = await filled(path, 1);
  restore();
  // Another machine shows only as a lock on the file's bytes, here with F_SETLK.
  const other = 'open(F, "+<", shift) or die; fcntl(F, 6, my $all = pack("s x62", 1)) or exit 9; system(@ARGV) if @ARGV';
  const whileLocked = (/** @type {string[]} */ ...command) => spawnSync("perl", ["-e", other, join(path, "proglog.lock"), ...command], { encoding: "utf8" });
  assert.equal(whileLocked().status, 9);
  await log.close();
  const code = `import { Log } from ${ENTRY}; for (const call of [Log.open, Log.delete]) await call(process.argv[1]).catch((error) => console.log(error.kind));`;
  assert.equal(whileLocked(process.execPath, "--input-type=module", "-e", code, path).stdout, "Locked\nLocked\n");
  await Log.delete(path);
  assert.ok(!fs.existsSync(path));
});

test("a process that exits keeps the buffered records of all its logs, with one listener", async () => {
  for (const [n, ending] of ["", "process.exit(0)", "throw 1"].entries()) {
    const { stdout, stderr } = run(`
      const before = process.listenerCount("exit");
      await (await Log.open("exit-closed")).close();
      console.log(process.listenerCount("exit") - before);
      for (let n = 0; n < 12; n++) await (await Log.open("exit-${n}/" + n, { durability: "buffered", lock: false })).append("kept");
      console.log(process.listenerCount("exit") - before);
      ${ending}`);
    assert.equal(stdout, "0\n1\n", stderr);
    assert.doesNotMatch(stderr, /Warning/);
    for (const name of ["0", "11"]) {
      const log = await Log.open(at(`exit-${n}`, name));
      assert.equal(log.nextOffset, 1n, ending);
      await log.close();
    }
  }
});

test("a last record is kept after an idle moment, and from the application's exit listener", async () => {
  const endings = {
    synced: `setTimeout(() => { log.append("last"); setImmediate(() => process.exit(1)); }, 30);`,
    buffered: `process.on("exit", () => log.append("last"));`,
  };
  for (const [durability, ending] of Object.entries(endings)) {
    run(`const log = await Log.open("last-${durability}", { durability: "${durability}" }); await log.append("first"); ${ending}`);
    await using log = await Log.open(at(`last-${durability}`));
    assert.equal(log.nextOffset, 2n, durability);
  }
});

test("fake timers do not stop calls", () => {
  const { stdout, stderr } = run(`
    (await import("node:test")).mock.timers.enable({ apis: ["setImmediate", "setTimeout"] });
    const log = await Log.open("fake timers", { durability: "buffered" });
    for (const end = Date.now() + 50; Date.now() < end; ) await log.append("x");
    console.log("done");`);
  assert.match(stdout, /^done/, stderr);
});

test("a loop of awaited calls lets timers run", async () => {
  const log = await filled(at("busy"), 2);
  const consumer = await log.consumer("reader");
  const replica = await Replica.open(STREAM, { directory: at("busy replica"), online: false });
  const calls = [() => log.read(0), () => log.scan().next(), () => consumer.commit(), () => log.append("x", { durability: "buffered" }), () => replica.append("x")];
  for (const call of calls) {
    let isDue = false;
    setTimeout(() => (isDue = true), 1);
    for (const end = Date.now() + 5000; !isDue && Date.now() < end; ) await call();
    assert.ok(isDue, `${call}`);
  }
  await Promise.all([log.close(), replica.close()]);
});

test("an import works in place, leaves nothing after a failure, and can be repeated after a kill", async () => {
  const source = await filled(at("source"), 3);
  const archive = new Blob([tar.header("notes", 0), await source.export()]);
  await source.close();
  const path = at("volume");
  fs.mkdirSync(join(path, "lost+found"), { recursive: true });
  const { ino } = fs.statSync(path);

  const { writeSync } = fs;
  for (const failing of [1, 4, 8]) {
    let writes = 0;
    mock.method(fs, "writeSync", (/** @type {Parameters<typeof writeSync>} */ ...args) => {
      if (++writes === failing) throw Object.assign(new Error("no space"), { code: "ENOSPC" });
      return writeSync(...args);
    });
    syncBuiltinESMExports();
    await assert.rejects(Log.import(path, archive), { kind: "StorageFull" });
    restore();
    assert.deepEqual(fs.readdirSync(path), ["lost+found"]);
  }

  fs.writeFileSync(at("archive.tar"), await archive.bytes());
  run(`
    const { slice } = Blob.prototype;
    Blob.prototype.slice = function (...args) {
      if (fs.existsSync("volume/0.store")) process.kill(process.pid, "SIGKILL");
      return slice.apply(this, args);
    };
    await Log.import("volume", fs.readFileSync("archive.tar"));`);
  await assert.rejects(Log.open(path), { kind: "Io", message: /unfinished/ });
  assert.ok(!(await Log.list(scratch.path)).some(({ name }) => name === "volume"));
  fs.writeFileSync(join(path, "foreign"), "");
  await assert.rejects(Log.import(path, archive), { kind: "InvalidArgument" });
  fs.rmSync(join(path, "foreign"));
  const copy = await Log.import(path, archive);
  await copy.close();
  assert.deepEqual([copy.nextOffset, fs.statSync(path).ino], [3n, ino]);
  await (await Log.open(path)).close();
});

test("a used-up quota is StorageFull, although libuv has no name for it", ON_UNIX, async () => {
  const log = await filled(at("quota"), 1);
  const archive = await log.export();
  const errno = -constants.errno.EDQUOT;
  mock.method(fs, "writeSync", () => {
    throw Object.assign(new Error("UNKNOWN: unknown error, write"), { code: "UNKNOWN", errno });
  });
  syncBuiltinESMExports();
  await assert.rejects(log.append("x"), { kind: "StorageFull", message: /disk quota/ });
  await assert.rejects(Log.import(at("quota-copy"), archive), { kind: "StorageFull", message: /disk quota/ });
  await log.close().catch(() => {});
});

test("errors name the limit that was reached", ON_LINUX, () => {
  const { stdout, stderr } = run(
    `const log = await Log.open("descriptors", { segmentBytesMax: 100 });
    await log.append("x".repeat(100));
    const held = [];
    try { for (;;) held.push(fs.openSync("/dev/null")); } catch {}
    const messages = [await log.append("x".repeat(100)).catch((error) => error.message)];
    for (let isOpen; !isOpen; fs.closeSync(held.pop())) isOpen = await Log.open("few").catch((error) => void messages.push(error.message));
    console.log(messages.join("\\n"));`,
    "-n 128",
  );
  for (const line of stdout.trim().split("\n")) assert.match(line, /ulimit -n/, stderr);
  const many = `try { for (let n = 0; ; n++) await Log.open("space/" + n, { lock: false }); } catch (error) { console.log(error.kind, error.message); }`;
  assert.match(run(many, "-v 40000000").stdout, /^OutOfMemory .*ulimit -v.*--disable-wasm-trap-handler/);
});

test("unknown and wrongly typed options are refused before anything is created", async () => {
  const refused = { kind: "InvalidArgument" };
  for (const options of /** @type {any[]} */ ([{ lock: "false" }, { lock: null }, { create: 0 }, { locked: false }, { wasmUrl: 1 }, null])) {
    await assert.rejects(Log.open(at("options"), options), refused);
    await assert.rejects(Log.import(at("options"), new Blob(), options), refused);
  }
  await assert.rejects(Log.import(at("options"), new Blob(), /** @type {any} */ ({ create: false })), refused);
  assert.ok(!fs.existsSync(at("options")));
});

test("`create: false` creates nothing, and `list` finds open and closed logs", async () => {
  const parent = at("documents");
  assert.deepEqual(await Log.list(parent), []);
  await assert.rejects(Log.open(join(parent, "a"), { create: false }), { kind: "NotFound" });
  assert.ok(!fs.existsSync(parent));
  const open = await filled(join(parent, "b"), 0);
  await (await filled(join(parent, "a"), 2)).close();
  fs.mkdirSync(join(parent, "empty"));
  fs.writeFileSync(join(parent, "file"), "");
  for (const name of ["empty", "file"]) await assert.rejects(Log.open(join(parent, name), { create: false }), { kind: "NotFound" });
  assert.deepEqual(fs.readdirSync(join(parent, "empty")), []);
  const bytesOf = (/** @type {string} */ name) => fs.readdirSync(join(parent, name)).reduce((sum, file) => sum + fs.statSync(join(parent, name, file)).size, 0);
  assert.deepEqual(await Log.list(parent), ["a", "b"].map((name) => ({ name, bytes: bytesOf(name) })));
  await open.close();
  for (const name of ["a", "b"]) await (await Log.open(join(parent, name), { create: false })).close();
});
