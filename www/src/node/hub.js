// Keeps a user's replicas in a directory, which has a subdirectory for each of their logs. One process at a time can use it.

import { readdirSync, rmSync } from "node:fs";
import { join, resolve } from "node:path";

import { invalid } from "../check.js";
import { ExportedLog } from "../exported.js";
import { nameOf } from "../replica/base.js";
import { Hub } from "../replica/hub.js";
import { DiskFiles, checkDirectory, typed } from "./files.js";
import { instantiate } from "./module.js";
import { GUEST_PATH, Wasi, syncDirectory } from "./wasi.js";

/**
 * @param {import("../replica/base.js").Options} options
 * @returns {Promise<import("../replica/client.js").Home>}
 */
export async function homeOf({ directory, user = "", wasmUrl }) {
  if (directory === undefined) throw invalid("a replica in Node.js needs the option `directory`; give the path where it is stored");
  checkDirectory(directory);
  const path = join(resolve(directory), await nameOf(user));
  return { key: path, connect: () => connect(path, wasmUrl).catch((error) => Promise.reject(typed(error))) };
}

/**
 * Returns the storage of a hub, whose logs share an instance of the module, and a function that closes their files.
 *
 * @param {string} path
 * @param {string | URL} [wasmUrl]
 */
export async function openStorage(path, wasmUrl) {
  const wasi = new Wasi(path, true);
  const exports = await instantiate(wasi, wasmUrl);
  /** @type {import("../replica/hub.js").Storage} */
  const storage = {
    async open(name) {
      const runner = {
        directory: join(path, name),
        get lastWords() {
          return wasi.lastWords;
        },
      };
      return { files: DiskFiles.open(runner.directory, false), open: (options) => new ExportedLog(exports, `${GUEST_PATH}/${name}`, options, runner) };
    },
    names: async () => readdirSync(path),
    async remove(name) {
      rmSync(join(path, name), { recursive: true, force: true });
      syncDirectory(path);
    },
  };
  return { storage, end: () => wasi.end() };
}

/**
 * @param {string} path
 * @param {string | URL | undefined} wasmUrl
 */
async function connect(path, wasmUrl) {
  const { storage, end } = await openStorage(path, wasmUrl);
  const lock = DiskFiles.open(path, true);
  const hub = new Hub(storage);
  const post = (/** @type {any} */ { news }) => connection.listener?.hear(news);
  /** @type {Promise<unknown>} */
  let done = Promise.resolve();
  /** @type {import("../replica/client.js").Connection} */
  const connection = {
    async call(call, args) {
      // The last replica is closed. Release the lock at once, because the next may be opened in the same moment.
      if (call === "close") return void lock.close();
      const performed = done.then(() => hub.perform(call, args, post));
      done = performed.catch(() => {});
      const result = await performed.catch((error) => Promise.reject(typed(error)));
      return typeof result === "function" ? result() : result;
    },
    end,
  };
  return connection;
}
