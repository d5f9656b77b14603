// Writes the first record to a new database, with the code that a page would load for it.

import { SQLITE_PRAGMAS } from "./sqlite.js";

/** Loads a module that has no types. @type {(path: string) => Promise<any>} */
const load = (path) => import(path);

const VALUE = new Uint8Array(100).fill(1);
const SQL = `CREATE TABLE records (id INTEGER PRIMARY KEY, value BLOB NOT NULL);
  INSERT INTO records (value) VALUES (x'${"01".repeat(VALUE.length)}')`;

/** @type {Record<string, () => Promise<unknown>>} */
const IN_PAGE = {
  async proglog() {
    const { Log } = await load("/dist/inline.js");
    const log = await Log.open("first");
    await log.append(VALUE);
  },
  async dexie() {
    const { Dexie } = await load("/node_modules/dexie/dist/modern/dexie.min.mjs");
    const db = new Dexie("first", { chromeTransactionDurability: "strict" });
    db.version(1).stores({ records: "++" });
    await db.records.add(VALUE);
  },
};

/** @type {Record<string, () => Promise<unknown>>} */
const IN_WORKER = {
  async "wa-sqlite"() {
    const wa = "/node_modules/wa-sqlite";
    const paths = ["dist/wa-sqlite.mjs", "src/sqlite-api.js", "src/examples/AccessHandlePoolVFS.js"];
    const [{ default: init }, { Factory }, { AccessHandlePoolVFS }] = await Promise.all(paths.map((path) => load(`${wa}/${path}`)));
    const files = new AccessHandlePoolVFS("/first");
    const [module] = await Promise.all([init(), files.isReady]);
    const sqlite = Factory(module);
    sqlite.vfs_register(files, true);
    await sqlite.exec(await sqlite.open_v2("first"), SQL);
  },
  async "sqlite-wasm"() {
    const { default: init } = await load("/node_modules/@sqlite.org/sqlite-wasm/dist/index.mjs");
    const { OpfsSAHPoolDb } = await (await init()).installOpfsSAHPoolVfs({});
    const db = new OpfsSAHPoolDb("/first");
    for (const pragma of SQLITE_PRAGMAS) db.exec(`PRAGMA ${pragma}`);
    db.exec(SQL);
  },
  async floor() {
    const root = await navigator.storage.getDirectory();
    const file = await (await root.getFileHandle("first", { create: true })).createSyncAccessHandle();
    file.write(VALUE, { at: 0 });
    file.flush();
  },
};

export const FIRST = [...Object.keys(IN_PAGE), ...Object.keys(IN_WORKER)];

/**
 * Returns how long it takes until the first record is durable.
 *
 * @param {string} subject
 * @returns {Promise<number>} milliseconds
 */
export async function first(subject) {
  const began = performance.now();
  await (IN_PAGE[subject] ?? inWorker)(subject);
  return performance.now() - began;
}

/** @param {string} subject */
function inWorker(subject) {
  const worker = new Worker(import.meta.url, { type: "module", name: subject });
  return new Promise((resolve, reject) => {
    worker.addEventListener("message", resolve);
    worker.addEventListener("error", ({ message }) => reject(new Error(message)));
  });
}

// This file is also the worker script. The worker's name selects the subject to measure.
const run = IN_WORKER[/** @type {any} */ (globalThis).name];
if (run) {
  await run();
  self.postMessage("done");
}
