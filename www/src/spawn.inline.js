// Starts the log's worker from text in this file. build.js uses this file instead of spawn.js in `proglog/inline`.

import text from "proglog:worker";

/**
 * The blob URL of the worker script. It is never revoked, because another worker may be started at any time.
 *
 * @type {string | undefined}
 */
let own;

/** @param {string} [url] the URL of another worker script, to use instead */
export function spawn(url) {
  if (url === undefined) own ??= URL.createObjectURL(new Blob([text], { type: "text/javascript" }));
  return new Worker(trusted(url ?? /** @type {string} */ (own)), { type: "module", name: "proglog" });
}

/** @type {{ createScriptURL: (url: string) => string } | undefined} */
let policy;

/**
 * Wraps a URL for pages that enforce Trusted Types.
 *
 * @param {string} url
 */
function trusted(url) {
  const { trustedTypes } = /** @type {any} */ (globalThis);
  policy ??= trustedTypes?.createPolicy("proglog", { createScriptURL: (/** @type {string} */ own) => own });
  return policy?.createScriptURL(url) ?? url;
}
