// Loads the wasm module for Node.js.

import { readFileSync } from "node:fs";
import { fileURLToPath } from "node:url";

import { invalid } from "../check.js";
import { ProglogError, instanceOutOfMemory } from "../error.js";

/**
 * Starts an instance of the module, and returns its exports.
 *
 * @param {import("./wasi.js").Wasi} wasi
 * @param {string | URL | undefined} url the module's location; undefined for the module in this package
 */
export async function instantiate(wasi, url) {
  const instance = await WebAssembly.instantiate(await compiled(url), wasi.imports).catch((error) => Promise.reject(instanceOutOfMemory(error) ?? error));
  const exports = /** @type {import("../exports.js").Exports} */ (/** @type {unknown} */ (instance.exports));
  wasi.start(exports.memory);
  return exports;
}

/** @type {Promise<WebAssembly.Module> | undefined} */
let own;

/** @param {string | URL | undefined} url */
async function compiled(url) {
  if (url !== undefined) {
    if (typeof url !== "string" && !(url instanceof URL)) throw invalid("wasmUrl must be a string or a URL");
    const bytes = readFileSync(`${url}`.startsWith("file:") ? fileURLToPath(`${url}`) : url);
    return WebAssembly.compile(bytes).catch((error) => {
      throw instanceOutOfMemory(error) ?? new ProglogError("Io", `${url} is not the module proglog/proglog_wasi.wasm (${error.message}); give the path of that file`);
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
    const message = `could not read the package's wasm module (${/** @type {Error} */ (error).message})`;
    const advice = "if you bundle your program, leave proglog out of the bundle, or give the option wasmUrl; in a clone of the repository, run `npm run build` in www/";
    throw new ProglogError("Io", `${message}; ${advice}`);
  }
}
