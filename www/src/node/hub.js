// Keeps a user's replicas in a directory, which has a subdirectory for each of their logs. One process at a time can use it.

import { existsSync, mkdtempSync, readdirSync, statSync } from "node:fs";
import { statfs } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";

import { invalid } from "../check.js";
import { ExportedLog } from "../exported.js";
import { Hub } from "../replica/hub.js";
import { nameOf } from "../replica/options.js";
import { typed } from "./errors.js";
import { DiskFiles, checkDirectory } from "./files.js";
import { LOCK_FILE } from "./lock.js";
import { instantiate } from "./module.js";
import { yieldIfDue } from "./process.js";
import { removeAll, syncDirectory } from "./system.js";
import { GUEST_PATH, Wasi } from "./wasi.js";

/** Resolves when a directory's last hub has released its lock. @type {Map<string, Promise<void>>} */
const closings = new Map();
/** @type {string | undefined} */
let testDirectory;

/**
 * @param {import("../replica/base.js").Options} options
 * @returns {Promise<import("../replica/options.js").Home>}
 */
export async function homeOf({ directory = defaultDirectory(), user = "", wasmUrl }) {
  checkDirectory(directory);
  const path = join(resolve(directory), await nameOf(user));
  return { key: path, isExclusive: true, connect: () => connect(path, wasmUrl, !user).catch((error) => Promise.reject(typed(error))) };
}

/** A page's code gives no directory, so it gets a temporary one in Vitest's simulated browsers. Elsewhere, that would lose data. */
function defaultDirectory() {
  if (process.env["VITEST"] && globalThis.document) return (testDirectory ??= mkdtempSync(join(tmpdir(), "proglog-vitest-")));
  const advice = "give the path where it is stored. If a server renders your page, open the replica when its component is mounted";
  throw invalid(`a replica in Node.js needs the option \`directory\`; ${advice}`);
}

/**
 * Returns a hub's `storage`, `end`, which closes all its files, and the `wasi` of the wasm instance that its logs share.
 *
 * @param {string} path
 * @param {string | URL} [wasmUrl]
 * @param {() => void} [checkInPlace] throws if the directory was moved or replaced
 */
export async function openStorage(path, wasmUrl, checkInPlace = () => {}) {
  const wasi = new Wasi(path, true);
  const exports = await instantiate(wasi, wasmUrl);
  /** @type {import("../replica/hub.js").Storage} */
  const storage = {
    async open(name) {
      checkInPlace();
      const runner = {
        directory: join(path, name),
        get lastWords() {
          return wasi.lastWords;
        },
      };
      const files = DiskFiles.open(runner.directory, false);
      wasi.pins.set(runner.directory, files.checkInPlace);
      return { files, open: (options) => new ExportedLog(exports, `${GUEST_PATH}/${name}`, options, runner) };
    },
    space: () => statfs(path).then(({ blocks, bavail, bsize }) => ({ all: blocks * bsize, free: bavail * bsize })),
    async names() {
      checkInPlace();
      return readdirSync(path).filter((name) => name !== LOCK_FILE);
    },
    async stamp(name) {
      if (!existsSync(join(path, name))) return undefined;
      const stores = readdirSync(join(path, name)).filter((file) => /\.store(\.next)?$/.test(file));
      return stores.map((file) => statSync(join(path, name, file))).map(({ size, mtimeMs }) => `${size} ${mtimeMs}`).join();
    },
    async remove(name) {
      checkInPlace();
      removeAll(join(path, name));
      syncDirectory(path);
    },
  };
  return { storage, wasi, end: () => wasi.end() };
}

/**
 * @param {string} path
 * @param {string | URL | undefined} wasmUrl
 * @param {boolean} lacksUser
 */
async function connect(path, wasmUrl, lacksUser) {
  await closings.get(path);
  const { storage, wasi, end } = await openStorage(path, wasmUrl, () => lock.checkInPlace());
  const lock = DiskFiles.open(path, true);
  const hub = new Hub(storage, undefined, lacksUser);
  const post = (/** @type {any} */ { news }) => connection.listener?.hear(news);
  /** @type {Promise<unknown>} */
  let done = Promise.resolve();
  /** @type {import("../replica/options.js").Connection} */
  const connection = {
    async call(call, args) {
      // Record the pending close, so that a replica opened right afterwards waits for the lock's release.
      if (call === "close") return closings.set(path, done.then(() => hub.close()).finally(() => lock.close())).get(path);
      const performed = done.then(yieldIfDue).then(() => {
        wasi.cause = undefined;
        return hub.perform(call, args, post);
      });
      done = performed.catch(() => {});
      return performed.then((result) => (typeof result === "function" ? result() : result)).catch((error) => Promise.reject(wasi.explain(error)));
    },
    end,
  };
  return connection;
}
