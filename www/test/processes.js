// Observes the processes that a test has started, directly or not.

import { execFileSync } from "node:child_process";
import { setTimeout as sleep } from "node:timers/promises";

/**
 * Returns the ids of the processes whose command line contains a text.
 *
 * @param {string} text
 */
export function processesWith(text) {
  const lines = execFileSync("ps", ["-Aww", "-o", "pid=", "-o", "args="], { encoding: "utf8", maxBuffer: Infinity }).split("\n");
  return lines.filter((line) => line.includes(text)).map((line) => parseInt(line));
}

/** Waits until no command line contains a text. @param {string} text */
export async function allEnded(text) {
  while (processesWith(text).length > 0) await sleep(50);
}

/**
 * Waits until a process prints a pattern, and returns the match. Fails if the process ends first.
 *
 * @param {import("node:child_process").ChildProcess} child
 * @param {RegExp} pattern
 * @returns {Promise<string>}
 */
export function printed(child, pattern) {
  return new Promise((resolve, reject) => {
    let text = "";
    for (const output of [child.stdout, child.stderr]) {
      output?.on("data", (part) => {
        const match = (text += part).match(pattern);
        if (match) resolve(match[0]);
      });
    }
    child.on("close", () => reject(new Error(`it ended without printing ${pattern}: ${text}`)));
  });
}
