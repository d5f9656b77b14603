// Runs the programs of a test run.

import { spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";

// This also isolates the scripts, doctests and unit tests, which do not do that themselves.
import "../../www/test/environment.js";

export const ROOT = fileURLToPath(new URL("../..", import.meta.url));

/** How long to wait for the rest of a program's output. A process that it has left behind may keep the pipes open. */
const OUTPUT_MS_MAX = 2000;

/** The programs that are running. If the run ends early, they must not outlive it. @type {Set<import("node:child_process").ChildProcess>} */
const running = new Set();
process.on("exit", () => running.forEach(killWithDescendants));

/**
 * @typedef {object} How
 * @property {string} [cwd] by default the repository's root
 * @property {Record<string, string>} [env] further environment variables
 * @property {boolean} [isNice] whether it runs with the lowest priority
 * @property {import("./watchdog.mjs").Watchdog} [watchdog] decides when it is killed
 */

/**
 * Runs a program, and passes on each line of its standard output and standard error.
 *
 * @param {string[]} command
 * @param {How} how
 * @param {(line: string) => void} onLine
 * @returns {Promise<string | undefined>} how the program has failed, or nothing if it has succeeded
 */
export async function execute(command, { cwd = ROOT, env, isNice = false, watchdog }, onLine) {
  const [program = "", ...args] = isNice ? ["nice", "-n", "19", ...command] : command;
  const child = spawn(program, args, { cwd, env: { ...process.env, ...env }, stdio: ["ignore", "pipe", "pipe"] });
  running.add(child);
  const stopWatching = watchdog?.start(isNice, () => killWithDescendants(child));
  const pipes = [child.stdout, child.stderr];
  const read = Promise.all(pipes.map((input) => once(createInterface({ input }).on("line", onLine), "close")));
  try {
    const [code, signal] = await once(child, "exit");
    await Promise.race([read, sleep(OUTPUT_MS_MAX, undefined, { ref: false })]);
    if (child.killed) return `made no progress for ${watchdog?.secondsMax} s`;
    return code === 0 ? undefined : `ended with ${signal ?? `exit code ${code}`}`;
  } catch (error) {
    return `could not be started: ${error}`;
  } finally {
    running.delete(child);
    stopWatching?.();
    for (const pipe of pipes) pipe.destroy();
  }
}

/**
 * Leaves no server or browser behind. A process group would not do: as a new session, it would lose its low priority.
 *
 * @param {import("node:child_process").ChildProcess} child
 */
function killWithDescendants(child) {
  /** @type {(parent: string) => string[]} */
  const below = (parent) => (spawnSync("pgrep", ["-P", parent], { encoding: "utf8" }).stdout?.match(/\d+/g) ?? []).flatMap((it) => [it, ...below(it)]);
  const descendants = below(`${child.pid}`);
  child.kill("SIGKILL");
  spawnSync("sh", ["-c", `kill -KILL ${descendants.join(" ")}`]);
}

/**
 * Returns a command as one line for a shell.
 *
 * @param {string[]} command
 * @param {Record<string, string>} [env]
 */
export function shown(command, env = {}) {
  const quoted = (/** @type {string} */ word) => (/^[\w./:=,-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
  return [...Object.entries(env).map(([name, value]) => `${name}=${quoted(value)}`), ...command.map(quoted)].join(" ");
}
