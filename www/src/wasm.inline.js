// Provides the wasm module from compressed text in this file. build.js uses this file instead of wasm.js in
// `proglog/inline`.

import gzipped from "proglog:wasm";

import { fromBase64 } from "./base64.js";

/** Returns the module as a `Response`, as if it had been fetched. */
export function wasm() {
  const module = new Blob([fromBase64(gzipped)]).stream().pipeThrough(new DecompressionStream("gzip"));
  return new Response(module, { headers: { "content-type": "application/wasm" } });
}
