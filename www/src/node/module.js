// Loads the wasm module for Node.js.

import { existsSync, readFileSync } from "node:fs";
import { fileURLToPath } from "node:url";

import { invalid } from "../check.js";
import { ProglogError, instanceOutOfMemory } from "../error.js";
import { CAUSES } from "./errors.js";
import { codeOf } from "./system.js";

/** Where Linux shows what `ulimit` has set. */
const LIMITS = "/proc/self/limits";

/**
 * Starts an instance of the module, and returns its exports.
 *
 * @param {import("./wasi.js").Wasi} wasi
 * @param {string | URL | undefined} url the module's location; undefined for the module in this package
 */
export async function instantiate(wasi, url) {
  const instance = await WebAssembly.instantiate(await compiled(url), wasi.imports).catch((error) => Promise.reject(outOfMemory(error) ?? error));
  const exports = /** @type {import("../exports.js").Exports} */ (/** @type {unknown} */ (instance.exports));
  wasi.start(exports.memory);
  return exports;
}

/** Returns the error to report if the module could not start for lack of memory. @param {unknown} error */
function outOfMemory(error) {
  const lack = instanceOutOfMemory(error);
  if (!lack || !existsSync(LIMITS) || !/^Max address space +\d/m.test(readFileSync(LIMITS, "utf8"))) return lack;
  const cause = "`ulimit -v` limits this process's address space, of which Node.js reserves up to 10 GB for each open log";
  return new ProglogError("OutOfMemory", `${cause}; start Node.js with --disable-wasm-trap-handler, or raise the limit`);
}

/** @type {Promise<WebAssembly.Module> | undefined} */
let own;

/** @param {string | URL | undefined} url */
async function compiled(url) {
  if (url !== undefined) {
    if (typeof url !== "string" && !(url instanceof URL)) throw invalid("wasmUrl must be a string or a URL");
    const bytes = readFileSync(`${url}`.startsWith("file:") ? fileURLToPath(`${url}`) : url);
    return WebAssembly.compile(bytes).catch((error) => {
      throw outOfMemory(error) ?? new ProglogError("Io", `${url} is not the module proglog/proglog_wasi.wasm (${error.message}); give the path of that file`);
    });
  }
  own ??= WebAssembly.compile(ownModule());
  return own;
}

function ownModule() {
  try {
    // Bundlers detect assets by this `new URL` pattern. Use its `href`, because test environments replace `URL`.
    return readFileSync(fileURLToPath(new URL("../../dist/proglog_wasi.wasm", import.meta.url).href));
  } catch (error) {
    if (codeOf(error) in CAUSES) throw error;
    const message = `could not read the package's wasm module (${/** @type {Error} */ (error).message})`;
    const advice = "if you bundle your program, leave proglog out of the bundle, or give the option wasmUrl; in a clone of the repository, run `npm run build` in www/";
    throw new ProglogError("Io", `${message}; ${advice}`);
  }
}
