// Starts the log's worker from text in this file. build.js uses this file instead of spawn.js in `proglog/inline`.

import text from "proglog:worker";

/** How long a worker may take to load its script. */
const REVOKED_AFTER_MS = 120_000;

/** @param {string} [url] the URL of another worker script, to use instead */
export function spawn(url) {
  // Make a new URL each time, because WebKit forgets them when its storage process ends.
  const own = url ?? URL.createObjectURL(new Blob([text], { type: "text/javascript" }));
  if (own !== url) setTimeout(() => URL.revokeObjectURL(own), REVOKED_AFTER_MS);
  return new Worker(trusted(own), { type: "module", name: "proglog" });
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
