// Measures the databases in a page, each through the interface that pages normally use.

import { Log } from "../src/index.js";
import { fill, measure } from "./measure.js";

/** @typedef {import("./engines.js").Engine} Engine */
/** @typedef {import("./engines.js").Last} Last */
/** @typedef {import("./measure.js").Work} Work */
/** @typedef {import("./measure.js").Measured} Measured */

/** @type {Record<string, { open: (name: string) => Promise<Engine>, delete: (name: string) => Promise<unknown> }>} */
const CLIENTS = {
  proglog: { open: openProglog, delete: (name) => Log.delete(name) },
  indexeddb: { open: openIndexedDb, delete: (name) => done(indexedDB.deleteDatabase(name)) },
  sqlite: remoteClient("sqlite"),
  floor: remoteClient("floor"),
  "indexed floor": remoteClient("indexed floor"),
};

const STORE = "records";
/** The size of a value in the databases that `make` creates. */
const VALUE_BYTES = 100;
/** How many records IndexedDB and the floor read at a time. That is about as many bytes as proglog reads. */
const SCANNED_RECORDS = 2500;

/**
 * Creates a database, measures appends to it, and deletes it.
 *
 * @param {string} subject the engine's name; with " in the worker" after it, the measurement runs in the worker
 * @param {Work} work
 * @returns {Promise<Measured>}
 */
export async function append(subject, work) {
  const engine = subject.replace(" in the worker", "");
  if (engine !== subject) {
    const remote = await Remote.open(engine, "appended");
    const measured = await remote.measure(work);
    await remote.close();
    await Remote.delete(engine, "appended");
    return measured;
  }
  const client = clientOf(engine);
  const opened = await client.open("appended");
  const measured = await measure(opened, work);
  await opened.close();
  await client.delete("appended");
  return measured;
}

/**
 * Creates a database that `start` or `scan` opens later.
 *
 * @param {string} subject
 * @param {number} records
 */
export async function make(subject, records) {
  const name = `of-${records}`;
  // Filling is not measured, so SQLite does it inside its worker, which is faster.
  const engine = subject === "sqlite" ? await Remote.open(subject, name) : await clientOf(subject).open(name);
  if (engine instanceof Remote) await engine.fill(records, VALUE_BYTES, 1000);
  else await fill(engine, records, VALUE_BYTES, 1000);
  await engine.close();
}

/**
 * Measures the time from opening a database until its last record was read.
 *
 * @param {string} subject
 * @param {number} records
 * @returns {Promise<number>} milliseconds
 */
export async function start(subject, records) {
  const client = clientOf(subject);
  const began = performance.now();
  const engine = await client.open(`of-${records}`);
  const { count, value } = await engine.last();
  const ms = performance.now() - began;
  const number = value && new DataView(value.buffer, value.byteOffset).getFloat64(0);
  if (count !== records || number !== records - 1) throw new Error(`${count} records of ${records}, the last is ${number}`);
  await engine.close();
  return ms;
}

/**
 * Measures how long it takes to iterate over all records of an open database.
 *
 * @param {string} subject
 * @param {number} records
 * @returns {Promise<number>} milliseconds
 */
export async function scan(subject, records) {
  const engine = await clientOf(subject).open(`of-${records}`);
  const began = performance.now();
  let count = 0;
  let last;
  for await (const { value } of engine.scan?.() ?? []) {
    if (value.length === VALUE_BYTES) count++;
    last = value;
  }
  const ms = performance.now() - began;
  const number = last && new DataView(last.buffer, last.byteOffset).getFloat64(0);
  if (count !== records || number !== records - 1) throw new Error(`${count} records of ${records}, the last is ${number}`);
  await engine.close();
  return ms;
}

/**
 * @param {string} subject
 * @param {number} records
 */
export async function remove(subject, records) {
  await clientOf(subject).delete(`of-${records}`);
}

/** @param {string} engine */
function remoteClient(engine) {
  return {
    open: (/** @type {string} */ name) => Remote.open(engine, name),
    delete: (/** @type {string} */ name) => Remote.delete(engine, name),
  };
}

/** @param {string} subject */
function clientOf(subject) {
  const client = CLIENTS[subject];
  if (!client) throw new Error(`there is no ${subject} to measure`);
  return client;
}

/** @param {string} name */
async function openProglog(name) {
  const log = await Log.open(name);
  return {
    append: (/** @type {Uint8Array} */ value) => log.append(value),
    appendBatch: (/** @type {Uint8Array[]} */ values) => log.appendBatch(values),
    async last() {
      const { nextOffset, lowestOffset } = log;
      return { count: Number(nextOffset - lowestOffset), value: (await log.read(nextOffset - 1n))?.value };
    },
    scan: () => log.scan(),
    close: () => log.close(),
  };
}

/** @param {string} name */
async function openIndexedDb(name) {
  const opening = indexedDB.open(name);
  opening.addEventListener("upgradeneeded", () => opening.result.createObjectStore(STORE, { autoIncrement: true }));
  const db = await done(opening);
  /** @param {Uint8Array[]} values */
  const appendBatch = (values) => {
    const transaction = db.transaction(STORE, "readwrite", { durability: "strict" });
    const store = transaction.objectStore(STORE);
    for (const value of values) store.put(value);
    transaction.commit();
    return new Promise((resolve, reject) => {
      transaction.addEventListener("complete", resolve);
      transaction.addEventListener("abort", () => reject(transaction.error));
    });
  };
  return {
    append: (/** @type {Uint8Array} */ value) => appendBatch([value]),
    appendBatch,
    /** @returns {Promise<Last>} */
    async last() {
      const cursor = await done(db.transaction(STORE).objectStore(STORE).openCursor(null, "prev"));
      return { count: Number(cursor?.key ?? 0), value: cursor?.value };
    },
    async *scan() {
      for (let key = 1; ; key += SCANNED_RECORDS) {
        const values = await done(db.transaction(STORE).objectStore(STORE).getAll(IDBKeyRange.lowerBound(key), SCANNED_RECORDS));
        if (values.length === 0) return;
        for (const value of values) yield { value };
      }
    },
    close: () => db.close(),
  };
}

/**
 * @template T
 * @param {IDBRequest<T>} request
 * @returns {Promise<T>}
 */
function done(request) {
  return new Promise((resolve, reject) => {
    request.addEventListener("success", () => resolve(request.result));
    request.addEventListener("error", () => reject(request.error));
  });
}

/** An engine in a worker of its own. */
class Remote {
  #worker = new Worker(new URL("./worker.js", import.meta.url), { type: "module" });
  #calls = 0;
  /** @type {Map<number, { resolve: (result: any) => void, reject: (error: Error) => void }>} */
  #waiting = new Map();

  /**
   * @param {string} engine
   * @param {string} name
   */
  static async open(engine, name) {
    const remote = new Remote();
    await remote.#call("open", engine, name);
    return remote;
  }

  /**
   * @param {string} engine
   * @param {string} name
   */
  static async delete(engine, name) {
    const remote = new Remote();
    await remote.#call("delete", engine, name);
    remote.#worker.terminate();
  }

  constructor() {
    this.#worker.addEventListener("message", ({ data: { id, result, error } }) => {
      const waiting = this.#waiting.get(id);
      this.#waiting.delete(id);
      if (error) waiting?.reject(new Error(error));
      else waiting?.resolve(result);
    });
    this.#worker.addEventListener("error", ({ message }) => {
      this.#waiting.forEach(({ reject }) => reject(new Error(message)));
    });
  }

  /** @param {Uint8Array} value */
  append(value) {
    return this.#call("append", value);
  }

  /** @param {Uint8Array[]} values */
  appendBatch(values) {
    return this.#call("appendBatch", values);
  }

  /** @returns {Promise<Last>} */
  last() {
    return this.#call("last");
  }

  /** Yields the values in the floor's file. */
  async *scan() {
    for (let at = 0; ; ) {
      /** @type {Uint8Array} */
      const bytes = await this.#call("read", at, SCANNED_RECORDS * VALUE_BYTES);
      if (bytes.length === 0) return;
      for (let start = 0; start < bytes.length; start += VALUE_BYTES) yield { value: bytes.subarray(start, start + VALUE_BYTES) };
      at += bytes.length;
    }
  }

  /**
   * @param {Work} work
   * @returns {Promise<Measured>}
   */
  measure(work) {
    return this.#call("measure", work);
  }

  /**
   * @param {number} records
   * @param {number} bytes
   * @param {number} batch
   */
  fill(records, bytes, batch) {
    return this.#call("fill", records, bytes, batch);
  }

  async close() {
    await this.#call("close");
    this.#worker.terminate();
  }

  /**
   * @param {string} call
   * @param {any[]} args
   * @returns {Promise<any>}
   */
  #call(call, ...args) {
    const id = this.#calls++;
    return new Promise((resolve, reject) => {
      this.#waiting.set(id, { resolve, reject });
      this.#worker.postMessage({ id, call, args });
    });
  }
}
