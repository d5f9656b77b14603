// Finds the program `proglog`.

import { accessSync, constants, realpathSync, statSync } from "node:fs";
import { createRequire } from "node:module";
import { delimiter, join, resolve } from "node:path";

import { ProglogError } from "../../error.js";

const FILE = process.platform === "win32" ? "proglog.exe" : "proglog";
/** `packaging/dist` chooses these names. They are no dependencies, because npm would look those up in a registry. */
const PACKAGE = `proglog-${process.platform}-${process.arch}`;

/**
 * Returns the program of this system's npm archive, or else the one on the PATH, with the environment to run it in.
 *
 * @returns {{ path: string, env: NodeJS.ProcessEnv }}
 */
export function findProgram() {
  const installed = inPackage(PACKAGE) ?? inPackage(`${PACKAGE}-glibc`);
  if (installed) return { path: installed, env: process.env };

  const directories = (process.env["PATH"] ?? "").split(delimiter).filter((it) => it && !it.endsWith(join("node_modules", ".bin")));
  const found = directories.find((it) => isProgram(join(it, FILE)));
  if (!found) {
    const advice = `install its archive from \`make dist\` with \`npm install --save-optional ./${PACKAGE}-*.tgz\`, or put it on the PATH`;
    throw new ProglogError("Unsupported", `the program proglog is not installed for this system; ${advice}`);
  }
  // The file may be a package manager's script that runs our own command, which must not find itself again.
  return { path: resolve(found, FILE), env: { ...process.env, PATH: directories.filter((it) => it !== found).join(delimiter) } };
}

/** @param {string} name */
function inPackage(name) {
  try {
    return createRequire(import.meta.url).resolve(`${name}/${FILE}`);
  } catch {
    return undefined;
  }
}

/** Returns whether a file is executable, and no link to our own command. @param {string} path */
function isProgram(path) {
  try {
    accessSync(path, constants.X_OK);
    return statSync(path).isFile() && !realpathSync(path).endsWith("/server/command.js");
  } catch {
    return false;
  }
}
