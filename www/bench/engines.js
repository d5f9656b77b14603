// The engines that are measured in a worker: the package's wasm module, SQLite, and two baselines. The "floor" only
// writes and flushes one file. The "indexed floor" adds the minimum I/O that an index needs.

import { encodeBatch } from "../frame.js";
import { ExportedLog } from "../src/exported.js";
import { deleteFiles, openLogFiles } from "../src/files.js";
import { ROWS_LAST, SQLITE_PRAGMAS } from "./sqlite.js";

/**
 * Stores values in order. A value is durable when its append returns.
 *
 * @typedef {object} Engine
 * @property {(value: Uint8Array) => unknown} append
 * @property {(values: Uint8Array[]) => unknown} appendBatch
 * @property {() => Last | Promise<Last>} last
 * @property {() => AsyncIterable<{ value: Uint8Array }>} [scan] yields all values
 * @property {(position: number, bytes: number) => Uint8Array} [read] reads the floor's file
 * @property {() => unknown} close
 */

/** The number of values, and the last value. @typedef {{ count: number, value: Uint8Array | undefined }} Last */

/** @type {Record<string, { open: (name: string) => Promise<Engine>, delete: (name: string) => Promise<unknown> }>} */
export const ENGINES = {
  proglog: { open: openProglog, delete: deleteFiles },
  sqlite: { open: openSqlite, delete: async (name) => (await pool(name)).removeVfs() },
  floor: { open: (name) => openFloor(name, false), delete: deleteFloor },
  "indexed floor": { open: (name) => openFloor(name, true), delete: deleteFloor },
};

const SYNCED = 1;

/** @param {string} name */
async function openProglog(name) {
  const module = await import("../dist/proglog.js");
  const exports = await module.default({ module_or_path: new URL("../dist/proglog_bg.wasm", import.meta.url) });
  const files = await openLogFiles(Promise.resolve(module.Directory), name, true, async (opened) => opened);
  const log = new ExportedLog(exports, name, {});
  /** The previous batch's buffer, reused as in the package. @type {ArrayBuffer | undefined} */
  let spare;
  /** @param {Uint8Array[]} values */
  const appendBatch = async (values) => {
    const entries = encodeBatch(values.map((value) => ({ value })), Date.now(), spare);
    spare = entries.buffer;
    return log.appendEntries(entries, SYNCED, -1n);
  };
  return {
    append: (/** @type {Uint8Array} */ value) => appendBatch([value]),
    appendBatch,
    async last() {
      const { decodeFrame } = await import("../frame.js");
      const { nextOffset, lowestOffset } = log;
      const frame = log.readFrame(nextOffset - 1n);
      return { count: Number(nextOffset - lowestOffset), value: decodeFrame(frame).value };
    },
    async close() {
      log.close();
      log.free();
      await files.close();
    },
  };
}

/** @param {string} name */
async function pool(name) {
  const { default: init } = await import("../node_modules/@sqlite.org/sqlite-wasm/dist/index.mjs");
  const sqlite = await init();
  return sqlite.installOpfsSAHPoolVfs({ name: `pool-${name}`, directory: `.bench-${name}` });
}

/** @param {string} name */
async function openSqlite(name) {
  const { OpfsSAHPoolDb } = await pool(name);
  const db = new OpfsSAHPoolDb("/bench.db");
  for (const pragma of SQLITE_PRAGMAS) db.exec(`PRAGMA ${pragma}`);
  db.exec("CREATE TABLE IF NOT EXISTS records (id INTEGER PRIMARY KEY, value BLOB NOT NULL)");
  const insert = db.prepare("INSERT INTO records (value) VALUES (?)");
  /** @param {Uint8Array} value */
  const append = (value) => insert.bind(1, value).stepReset();
  return {
    append,
    appendBatch: (/** @type {Uint8Array[]} */ values) => db.transaction(() => values.forEach(append)),
    last() {
      const [row] = db.selectArrays(ROWS_LAST);
      return { count: Number(row?.[0] ?? 0), value: /** @type {Uint8Array | undefined} */ (row?.[1]) };
    },
    close() {
      insert.finalize();
      db.close();
    },
  };
}

/** @param {string} name */
function floorName(name) {
  return `floor-${name}`;
}

/** @param {string} name */
async function deleteFloor(name) {
  await (await navigator.storage.getDirectory()).removeEntry(floorName(name));
}

const ENTRY_BYTES = 12;
/** The indexed floor writes its entries to a ring buffer of this size at the start of its file. */
const INDEX_BYTES = 1 << 20;
const ZEROS_AHEAD_BYTES = 1 << 20;

/**
 * @param {string} name
 * @param {boolean} isIndexed whether to preallocate the file with zeros, and write index entries after each flush
 */
async function openFloor(name, isIndexed) {
  const root = await navigator.storage.getDirectory();
  const file = await root.getFileHandle(floorName(name), { create: true });
  const handle = await file.createSyncAccessHandle();
  if (isIndexed) {
    const zeros = new Uint8Array(64 << 10);
    for (let at = 0; at < INDEX_BYTES + ZEROS_AHEAD_BYTES; at += zeros.length) handle.write(zeros, { at });
    handle.flush();
  }
  let end = isIndexed ? INDEX_BYTES : handle.getSize();
  let count = 0;
  let bytes = 0;
  /** @param {Uint8Array[]} values */
  const appendBatch = (values) => {
    const all = new Uint8Array(values.reduce((sum, value) => sum + value.length, 0));
    let at = 0;
    for (const value of values) {
      all.set(value, at);
      at += bytes = value.length;
    }
    handle.write(all, { at: end });
    handle.flush();
    if (isIndexed) {
      const entries = all.subarray(0, values.length * ENTRY_BYTES);
      handle.write(entries, { at: (count * ENTRY_BYTES) % (INDEX_BYTES - entries.length) });
    }
    end += at;
    count += values.length;
  };
  return {
    append: (/** @type {Uint8Array} */ value) => appendBatch([value]),
    appendBatch,
    last() {
      const value = new Uint8Array(bytes);
      handle.read(value, { at: end - bytes });
      return { count, value };
    },
    read(/** @type {number} */ at, /** @type {number} */ length) {
      const part = new Uint8Array(Math.min(length, end - at));
      handle.read(part, { at });
      return part;
    },
    close: () => handle.close(),
  };
}
