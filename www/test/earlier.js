// Provides the JavaScript of version 0.4.0, whose tabs can lead the current version's.

import { execFileSync, spawnSync } from "node:child_process";
import { mkdirSync, symlinkSync } from "node:fs";
import { join } from "node:path";
import { fileURLToPath } from "node:url";

const TREE = "f38db0cf:www";
const ROOT = fileURLToPath(new URL("../..", import.meta.url));

/** The options of a test that needs `extractEarlier`. */
export const NEEDS_EARLIER = { skip: spawnSync("git", ["cat-file", "-e", TREE], { cwd: ROOT }).status !== 0 && "Git's history lacks version 0.4.0" };

/** Writes the package to a new directory, with the current wasm modules, and returns that. @param {string} directory */
export function extractEarlier(directory) {
  mkdirSync(directory, { recursive: true });
  const archive = join(directory, "package.tar");
  execFileSync("git", ["archive", "--output", archive, TREE, "src", "frame.js", "package.json"], { cwd: ROOT });
  execFileSync("tar", ["-xf", archive], { cwd: directory });
  symlinkSync(join(ROOT, "www/dist"), join(directory, "dist"));
  return directory;
}
