// Names the browser features that are missing, before they fail in less clear ways.

import { ProglogError, instanceOutOfMemory } from "./error.js";

const SECURE = "use https or localhost, and a current browser";

/** @throws {ProglogError} "Unsupported" */
export function checkSupport() {
  const { Worker, WebAssembly, BroadcastChannel, navigator, crypto } = globalThis;
  /** @type {[unknown, string][]} */
  const features = [
    [Worker, "this environment cannot start Web Workers; in Node.js, import proglog/node instead; for Vitest, see proglog/docs/frameworks.md"],
    [WebAssembly, "WebAssembly is switched off, as in Apple's Lockdown Mode; allow it for this site"],
    [navigator?.locks, `this page has no access to Web Locks; ${SECURE}`],
    [BroadcastChannel, "this browser has no BroadcastChannel; use a current one"],
    [crypto?.subtle && crypto.randomUUID, `this page has no access to Web Crypto; ${SECURE}`],
  ];
  for (const [feature, message] of features) if (!feature) throw new ProglogError("Unsupported", message);
}

/** Returns false under jsdom, whose Blobs lack methods, and reach a server as the text "[object Blob]". */
export function hasWorkingBlobs() {
  return "stream" in Blob.prototype;
}

/**
 * Like `new Blob`, but uses the class of Node.js under jsdom.
 *
 * @param {BlobPart[]} parts
 * @param {BlobPropertyBag} [options]
 * @returns {Blob}
 */
export function newBlob(parts, options) {
  const { process } = /** @type {any} */ (globalThis);
  if (hasWorkingBlobs() || !process?.getBuiltinModule) return new Blob(parts, options);
  const buffer = process.getBuiltinModule("node:buffer");
  return new buffer.Blob(parts, options);
}

/** Explains why the module could not be loaded. @param {unknown} error */
export function unloaded(error) {
  const { message = "" } = /** @type {Error} */ (error ?? {});
  if (/unsafe-eval|content.security.policy|\bCSP\b|disallowed by embedder/i.test(message)) {
    return new ProglogError("Unsupported", "the page's content security policy forbids WebAssembly; add 'wasm-unsafe-eval' to its script-src");
  }
  // The smallest module that has a SIMD type.
  const hasSimd = globalThis.WebAssembly?.validate(Uint8Array.of(0, 97, 115, 109, 1, 0, 0, 0, 1, 5, 1, 96, 0, 1, 123));
  if (!hasSimd) return new ProglogError("Unsupported", "this browser's workers lack WebAssembly with SIMD; use a current browser");
  const advice = "check the network and that the site serves proglog/proglog.wasm, or give its URL as the option wasmUrl";
  return instanceOutOfMemory(error) ?? new ProglogError("Io", `the wasm module could not be loaded: ${message}; ${advice}`);
}
