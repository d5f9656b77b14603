// Runs the plain module in node:wasi, which stands in for hosts that refuse calls or list directories in their own ways.

import assert from "node:assert/strict";
import { mkdirSync, readFileSync, readdirSync, symlinkSync } from "node:fs";
import { join } from "node:path";
import { after, test } from "node:test";
import { WASI } from "node:wasi";

import { Scratch } from "./program.js";

const [BADF, IO, DIRENT_BYTES] = [8, 29, 24];
const compiled = new WebAssembly.Module(readFileSync(new URL("../dist/proglog_wasi.wasm", import.meta.url)));
const scratch = new Scratch();
after(() => scratch.remove());

/**
 * Opens a log with two records in each segment.
 *
 * @param {string} name
 * @param {(stock: any, view: () => DataView) => object} [replace] returns the imports that differ from node:wasi's
 */
function open(name, replace = () => ({})) {
  mkdirSync(join(scratch.path, name), { recursive: true });
  const wasi = new WASI({ version: "preview1", preopens: { "/log": join(scratch.path, name) } });
  const imports = { ...wasi.wasiImport, ...replace(wasi.wasiImport, () => new DataView(x.memory.buffer)) };
  const instance = new WebAssembly.Instance(compiled, { wasi_snapshot_preview1: imports });
  wasi.initialize(instance);
  /** @type {any} */
  const x = instance.exports;
  const put = (/** @type {string} */ text) => {
    const at = x.alloc(text.length);
    return [at, Buffer.from(x.memory.buffer).write(text, at)];
  };
  const log = x.open(...put("/log"), 0, 100n, 0n, 0n, 0n);
  const packed = x.last_error();
  const error = `${Buffer.from(x.memory.buffer, Number(packed & 0xffffffffn), Number(packed >> 32n))}`;
  return { x, log, error, put, append: () => x.append(log, ...put("twenty bytes of text"), 0n, 1, -1n) };
}

/** Returns where each whole entry of a listing ends. @param {DataView} view @param {number} at @param {number} bytes */
function entryEnds(view, at, bytes) {
  const ends = [];
  for (let end = 0; end + DIRENT_BYTES <= bytes && (end += DIRENT_BYTES + view.getUint32(at + end + 16, true)) <= bytes; ) ends.push(end);
  return ends;
}

test("the module syncs its directory before it acknowledges a record in a new file, and calls fd_sync for nothing else", () => {
  let syncedNames = 0;
  const synced = new Set();
  const { x, log, append } = open("synced", (stock) => ({
    fd_sync(/** @type {number} */ fd) {
      synced.add(fd);
      syncedNames = readdirSync(join(scratch.path, "synced")).length;
      return stock.fd_sync(fd);
    },
  }));
  assert.equal(x.limitations(log), 0);
  for (let offset = 0n; offset < 10n; offset++) {
    assert.equal(append(), offset);
    assert.equal(syncedNames, readdirSync(join(scratch.path, "synced")).length);
  }
  assert.equal(x.truncate_after(log, 4n), 0);
  assert.deepEqual([syncedNames, synced.size], [6, 1]);
});

test("the module works in a host that refuses that sync, and reports it; a sync that fails is an error", () => {
  const { x, log, append } = open("refused", () => ({ fd_sync: () => BADF }));
  assert.deepEqual([x.limitations(log), append(), append(), append()], [1, 0n, 1n, 2n]);
  let errno = 0;
  const failing = open("failing", (stock) => ({ fd_sync: (/** @type {number} */ fd) => errno || stock.fd_sync(fd) }));
  errno = IO;
  assert.deepEqual([failing.append(), failing.append(), failing.append()], [0n, 1n, -10n]);
});

test("a listing in short pieces is read to its end, and one that lacks files is refused", () => {
  const first = open("listed");
  for (let n = 0; n < 432; n++) first.append();
  first.x.close(first.log);
  const files = readdirSync(join(scratch.path, "listed"));
  const listing = (/** @type {boolean} */ goesOn) => (/** @type {any} */ stock, /** @type {() => DataView} */ view) => ({
    fd_readdir(/** @type {number} */ fd, /** @type {number} */ at, /** @type {number} */ bytes, /** @type {bigint} */ cookie, /** @type {number} */ used) {
      const errno = stock.fd_readdir(fd, at, bytes, cookie, used);
      const ends = entryEnds(view(), at, view().getUint32(used, true)).slice(0, goesOn || cookie === 0n ? 101 : 0);
      view().setUint32(used, ends.at(-1) ?? 0, true);
      return errno;
    },
  });
  assert.match(open("listed", listing(false)).error, /listing lacks the file \d+\.(store|index)/);
  assert.deepEqual(readdirSync(join(scratch.path, "listed")), files);
  const { x, log } = open("listed", listing(true));
  assert.deepEqual([x.lowest_offset(log), x.next_offset(log)], [0n, 432n]);
  for (let offset = 0n; offset < 432n; offset++) assert.ok(x.read(log, offset) > 0n);
});

test("a host that ignores the cookie of a listing neither doubles nor hides a segment", () => {
  // The second listing is longer than the module's first buffer.
  for (const records of [10n, 600n]) {
    const first = open(`cookie-${records}`);
    for (let n = 0; n < records; n++) first.append();
    first.x.close(first.log);
    const { x, log, error } = open(`cookie-${records}`, (stock) => ({
      fd_readdir: (/** @type {unknown[]} */ ...[fd, at, bytes, , used]) => stock.fd_readdir(fd, at, bytes, 0n, used),
    }));
    assert.equal(error, "");
    assert.equal(x.truncate_before(log, 3n), 0);
    assert.deepEqual([x.lowest_offset(log), x.next_offset(log)], [2n, records]);
    assert.ok(readdirSync(join(scratch.path, `cookie-${records}`)).includes("2.store"));
    for (let offset = 2n; offset < records; offset++) assert.ok(x.read(log, offset) > 0n);
  }
});

test("a directory has one writer, whatever path names it", () => {
  const LOCKED = -5;
  const { x, put } = open("aliases");
  const openAt = (/** @type {string} */ path) => x.open(...put(path), 0, 0n, 0n, 0n, 0n);
  const [a, b] = ["/log/a", "/log/b"].map(openAt);
  assert.ok(a > 0 && b > 0);
  symlinkSync("a", join(scratch.path, "aliases/link"));
  for (const path of ["/log/", "/log//a", "/log/a/.", "/log/b/../a", "/log/link"]) assert.equal(openAt(path), LOCKED, path);
  assert.equal(x.close(a), 0);
  assert.ok(openAt("/log/a/") > 0);
});
