// Importing this module isolates the process, and all programs that it starts, from the environment variables of the
// user's shell. tests/harness/src/environment.rs is the counterpart for Rust.

import { existsSync, readFileSync, realpathSync } from "node:fs";
import { tmpdir } from "node:os";

const REMOVED_PREFIXES = readFileSync(new URL("../../tests/harness/variables.txt", import.meta.url), "utf8").match(/^\w+/gm) ?? [];
const LOOPBACK = "127.0.0.1,localhost,::1";

const { env } = process;
for (const name of Object.keys(env)) {
  if (REMOVED_PREFIXES.some((prefix) => name.startsWith(prefix))) delete env[name];
}

// Add this machine to the user's exceptions. The proxy itself stays, because cargo, npm, pip and apt may need it.
const hosts = env["no_proxy"] || env["NO_PROXY"] || LOOPBACK;
env["no_proxy"] = env["NO_PROXY"] = hosts === "*" || hosts.endsWith(LOOPBACK) ? hosts : `${hosts},${LOOPBACK}`;

// Choose a path without symbolic links that needs no quoting. Tests compare temporary paths with those in messages, and
// put them into command lines and configuration files. On Windows no path matches.
const directory = [tmpdir(), "/tmp"].filter(existsSync).map((path) => realpathSync(path)).find((path) => /^[\w/.-]+$/.test(path));
if (directory) env["TMPDIR"] = directory;
