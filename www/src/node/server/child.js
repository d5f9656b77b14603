// Runs the program as a child that gets each signal once, and does not survive this process.
//
// A second signal cuts the program's graceful stop short. So a signal to the whole process group, such as Ctrl-C, must
// not be passed on. Node.js cannot tell whom a signal was sent to, but an idle shell in the same group can: it dies of it.
// That shell also kills the program if its input ends without a line, which means that this process was killed.
// Windows needs no shell: there, Node.js puts its children into a job, which ends with it.

import { spawn } from "node:child_process";

const WATCH = `trap '' HUP; read -r line || kill -KILL "$0"`;

/**
 * @param {string} path
 * @param {string[]} args
 * @param {import("node:child_process").SpawnOptions} options
 */
export function spawnChild(path, args, options) {
  const child = spawn(path, args, options);
  const endShell = process.platform !== "win32" && child.pid ? startShell(child.pid) : undefined;
  child.on("exit", () => endShell?.());
  /** Sends the child a signal, unless the process group has got it. */
  const stop = async (/** @type {"SIGINT" | "SIGTERM"} */ signal) => {
    if ((await endShell?.()) !== signal) child.kill(signal);
  };
  return { child, stop };
}

/**
 * Returns a function that ends the shell, and gives the signal that the shell has died of, if any.
 *
 * @param {number} pid the program's
 * @returns {() => Promise<unknown>}
 */
function startShell(pid) {
  const shell = spawn("/bin/sh", ["-c", WATCH, `${pid}`], { env: {}, stdio: ["pipe", "ignore", "ignore"] });
  // The program also runs on a system without a shell.
  const ended = new Promise((resolve) => shell.on("error", resolve).on("exit", (_, signal) => resolve(signal)));
  shell.stdin.on("error", () => {});
  return () => {
    if (shell.stdin.writable) shell.stdin.end("\n");
    return ended;
  };
}
