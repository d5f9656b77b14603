// Starts the replicas' worker from its own file. Do not change the last expression; see ../spawn.js.

/** @param {string} [url] the URL of the worker script, if it is not beside this file */
export function spawn(url) {
  if (url !== undefined) return new Worker(url, { type: "module", name: "proglog" });
  return new Worker(new URL("./worker.js", import.meta.url), { type: "module", name: "proglog" });
}
