#!/usr/bin/env node
// The command `proglog` of npm scripts. The programs' own archives cannot declare it: npm 10 removes a command when it
// skips another system's package that has the same one.

import { once } from "node:events";
import { constants } from "node:os";

import { spawnChild } from "./child.js";
import { findProgram } from "./find.js";

try {
  const { path, env } = findProgram();
  if (process.platform === "win32") {
    // The console sends these to the program too. Wait for its end.
    for (const signal of ["SIGINT", "SIGBREAK", "SIGHUP"]) process.on(signal, () => {});
  } else {
    process.on("SIGINT", () => stop("SIGINT"));
    process.on("SIGTERM", () => stop("SIGTERM"));
    process.on("SIGHUP", () => child.kill("SIGHUP"));
  }
  const { child, stop } = spawnChild(path, process.argv.slice(2), { env, stdio: "inherit" });
  const [code, signal] = await once(child, "exit");
  // Node.js survives some signals, so also set the code that a shell would report.
  process.exitCode = code ?? 128 + constants.signals[/** @type {NodeJS.Signals} */ (signal)];
  if (signal) process.removeAllListeners(signal).kill(process.pid, signal);
} catch (error) {
  console.error(`proglog: ${/** @type {Error} */ (error).message}`);
  process.exitCode = 127;
}
