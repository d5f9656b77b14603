// Calls the component in Python's wasmtime, and gives it the methods of the package's `Log` that the vectors use.

import { spawn } from "node:child_process";
import { mkdirSync, readFileSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";

import { archive, filesOf, hex, unhex } from "./vectors.js";

export const PYTHON = fileURLToPath(new URL("../../target/python/bin/python", import.meta.url));

/** A Python process with an instance of the component. */
export class Component {
  #python;
  #lines;

  /**
   * @param {string} file the path of the component
   * @param {string} directory the only one that the component reaches
   */
  constructor(file, directory) {
    const bridge = fileURLToPath(new URL("component.py", import.meta.url));
    this.directory = directory;
    this.#python = spawn(PYTHON, [bridge, file], { cwd: directory, stdio: ["pipe", "pipe", "inherit"] });
    this.#lines = createInterface({ input: this.#python.stdout })[Symbol.asyncIterator]();
  }

  async start() {
    for (let line; (line = await this.#lines.next()).value !== "ready"; ) if (line.done) throw new Error("Python has ended");
    return this;
  }

  stop() {
    this.#python.kill();
  }

  /** @param {string} name @param {any[]} args @returns {Promise<any>} */
  async call(name, ...args) {
    const encoded = (/** @type {any} */ it) => (it instanceof Uint8Array ? { hex: hex(it) } : typeof it === "bigint" ? { number: `${it}` } : (it ?? null));
    const decoded = (/** @type {any} */ it) => (it?.hex !== undefined ? unhex(it.hex) : it?.number ? BigInt(it.number) : it);
    const call = [`[${name === "open" ? "static" : "method"}]log.${name}`, ...args];
    this.#python.stdin.write(`${JSON.stringify(call, (_, it) => encoded(it))}\n`);
    const { result, kind, message } = JSON.parse((await this.#lines.next()).value ?? "", (_, it) => decoded(it));
    if (kind) throw Object.assign(new Error(message), { kind: kind.replaceAll("-", "_") });
    return result ?? undefined;
  }

  /** @param {string} name @param {any} [options] the package's options */
  open(name, { segmentBytesMax, indexBytesMax, recordBytesMax, initialOffset, readOnly = false } = {}) {
    const limits = { "segment-bytes-max": segmentBytesMax, "index-bytes-max": indexBytesMax, "record-bytes-max": recordBytesMax };
    return this.call("open", name, { "read-only": readOnly, durability: "synced", "initial-offset": initialOffset, ...limits });
  }

  /** Stands in for the package's class `Log`. */
  Log = {
    open: async (/** @type {string} */ name, /** @type {any} */ options) => {
      return new ComponentLog(this, name, await this.open(name, options)).call("offsets").then(({ log }) => log);
    },
    import: async (/** @type {string} */ name, /** @type {Blob} */ files, /** @type {any} */ options) => {
      mkdirSync(join(this.directory, name));
      for (const [file, digits] of Object.entries(await filesOf(files))) writeFileSync(join(this.directory, name, file), unhex(digits));
      return this.Log.open(name, options);
    },
    delete: async (/** @type {string} */ name) => rmSync(join(this.directory, name), { recursive: true }),
  };
}

class ComponentLog {
  #component;
  #directory;
  #handle;
  #isClosed = false;

  /** @param {Component} component @param {string} name @param {object} handle */
  constructor(component, name, handle) {
    this.#component = component;
    this.#directory = join(component.directory, name);
    this.#handle = handle;
  }

  /** Makes a call, and then updates the offsets. @param {string} name @param {any[]} args */
  async call(name, ...args) {
    const result = await this.#component.call(name, this.#handle, ...args);
    const { lowest, next, durable } = await this.#component.call("offsets", this.#handle);
    return { result, log: Object.assign(this, { lowestOffset: lowest, nextOffset: next, durableOffset: durable }) };
  }

  /** @param {Uint8Array} value @param {object} options */
  async append(value, options) {
    return (await this.appendBatch([{ value, ...options }], {}))[0];
  }

  /** @param {any[]} records @param {{ expectedNextOffset?: bigint }} options */
  async appendBatch(records, { expectedNextOffset }) {
    const news = records.map(({ timestampMs, appendedMs, ...rest }) => ({ ...rest, "timestamp-ms": timestampMs, "appended-ms": appendedMs }));
    const { result } = await this.call("append-batch", news, expectedNextOffset);
    return records.map((_, n) => result + BigInt(n));
  }

  /** @param {bigint} offset */
  async read(offset) {
    return stored((await this.call("read", offset)).result);
  }

  /** @param {bigint} from @param {number} bytesMax */
  async readBatch(from, bytesMax) {
    return (await this.call("scan", from, bytesMax)).result.records.map(stored);
  }

  /** @param {{ from: bigint, to: bigint }} range */
  async *scan({ from, to }) {
    const { next } = (await this.call("offsets")).result;
    for (let start = from; start < to && start < next; ) {
      // The vectors' runner goes on after the package's name for damage.
      const page = this.call("scan", start, 100).catch((error) => Promise.reject(error.kind === "corrupt" ? Object.assign(error, { kind: "Corrupt" }) : error));
      const { records, next } = (await page).result;
      yield* records.map(stored).filter((/** @type {any} */ it) => it.offset < to);
      start = next;
    }
  }

  truncateBefore = (/** @type {bigint} */ offset) => this.call("truncate-before", offset);
  truncateAfter = (/** @type {bigint} */ offset) => this.call("truncate-after", offset);
  sync = () => this.call("sync");

  async export() {
    await this.close();
    return archive(readdirSync(this.#directory).map((file) => [file, readFileSync(join(this.#directory, file))]));
  }

  async close() {
    if (!this.#isClosed) await this.#component.call("close", this.#handle);
    this.#isClosed = true;
  }
}

/** @param {any} record */
function stored({ "timestamp-ms": timestampMs, "appended-ms": appendedMs, ...rest }) {
  return { ...rest, checksum: 0, timestampMs: timestampMs && Number(timestampMs), appendedMs: appendedMs && Number(appendedMs) };
}
