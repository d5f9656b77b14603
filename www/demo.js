// `make demo`: builds the npm package and the static demo, and serves the demo. Usage: node demo.js DIRECTORY PORT

import { spawnSync } from "node:child_process";
import { resolve } from "node:path";
import { fileURLToPath } from "node:url";

import { serveFiles, writeDemo } from "./static_demo.js";

const [directory, port = ""] = process.argv.slice(2);
if (!directory || !/^\d+$/.test(port) || Number(port) > 65_535) fail("give a port from 0 to 65535, as in: make demo DEMO_PORT=8091");

// Listen first, so that a port in use is reported before the build.
const server = await serveFiles(directory, Number(port)).catch(({ code, message }) => {
  const why = code === "EADDRINUSE" ? `port ${port} is in use` : message;
  return fail(`${why}; choose another port with: make demo DEMO_PORT=NUMBER`);
});
console.log("==> Building the npm package");
const { status } = spawnSync(process.execPath, [fileURLToPath(new URL("build.js", import.meta.url))], { stdio: "inherit" });
if (status !== 0) fail("the npm package could not be built; see the errors above");
await writeDemo(resolve(directory));
const address = /** @type {import("node:net").AddressInfo} */ (server.address());
console.log(`==> The demo is at http://127.0.0.1:${address.port}/ until you press Ctrl-C. Any static host can serve its files, which are in ${directory}`);

/**
 * @param {string} message
 * @returns {never}
 */
function fail(message) {
  console.error(`cannot serve the demo: ${message}`);
  process.exit(1);
}
