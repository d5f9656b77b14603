// The process between `startServer` and the server: `supervisor.js PROGRAM DIRECTORY ARGUMENT...`. An empty DIRECTORY
// means a temporary one. It stops the server when its standard input ends, which also happens if its parent is killed.
// It prints the directory as a line of JSON, then passes on the server's output and exit code.

import { once } from "node:events";
import { mkdtempSync } from "node:fs";
import { rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { resolve } from "node:path";

import { spawnChild } from "./child.js";

const [program = "", given, ...args] = process.argv.slice(2);

// Writes fail once the parent has ended.
for (const output of [process.stdout, process.stderr]) output.on("error", () => {});
const stopRequested = new Promise((resolve) => {
  process.stdin.on("end", resolve).on("error", resolve).resume();
  for (const signal of ["SIGINT", "SIGTERM"]) process.on(signal, resolve);
});

try {
  const directory = given || mkdtempSync(resolve(tmpdir(), "proglog-"));
  try {
    process.exitCode = await serve(directory);
  } finally {
    // On Windows, a virus scanner may still hold a file.
    if (!given) await rm(directory, { recursive: true, force: true, maxRetries: 10 });
  }
} catch (error) {
  console.error(/** @type {Error} */ (error).message);
  process.exitCode = 1;
}
process.stdin.destroy();

/**
 * Runs the server until it ends, and returns its exit code.
 *
 * @param {string} directory
 */
async function serve(directory) {
  console.log(JSON.stringify(directory));
  // With inherited output, Windows would open a console window.
  const { child, stop } = spawnChild(program, ["serve", "--dir", directory, ...args], { stdio: ["ignore", "pipe", "pipe"], windowsHide: true });
  child.stdout?.on("data", (bytes) => process.stdout.write(bytes));
  child.stderr?.on("data", (bytes) => process.stderr.write(bytes));
  // Temporary data is not worth a graceful stop, which waits for requests and for the disk.
  void stopRequested.then(() => void (given ? stop("SIGTERM") : child.kill("SIGKILL")));
  const [code, signal] = await once(child, "close");
  if (signal && !child.killed) throw new Error(`the server was ended by ${signal}`);
  return code ?? 0;
}
