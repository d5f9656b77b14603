// The package's entry for tests and dev servers in Node.js: starts a proglog server that ends with this process.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { join, resolve } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";

import { checkName, checkNumber, checkOptions, invalid } from "../check.js";
import { ProglogError } from "../error.js";
import { findProgram } from "./server/find.js";

export { ProglogError };

/**
 * @typedef {object} Options
 * @property {string} [directory] where the server keeps its logs; by default a temporary directory, which is removed
 *   when the server ends
 * @property {number} [port] a port of 127.0.0.1; by default a free one
 * @property {readonly string[]} [args] further arguments of `proglog serve`, other than `--dir` and `--listen`
 */

/**
 * @typedef {object} Server
 * @property {string} url such as `http://127.0.0.1:41837`, without a slash at the end
 * @property {string} directory an absolute path
 * @property {() => Promise<void>} close stops the server, and waits for its end. Rejects if the server has failed
 */

const SUPERVISOR = join(fileURLToPath(import.meta.url), "../server/supervisor.js");
/** These could point a test at a real database, or load the caller's debugger and loaders into the supervisor. */
const WITHHELD_VARIABLE = /^(PROGLOG_|NODE_OPTIONS$)/i;
/** The kinds of errors, by the program's exit code. @type {Record<number, import("../error.js").Kind>} */
const KINDS = { 2: "InvalidArgument", 5: "Locked" };
/** How long to wait for a locked directory. After a restart of the caller, its previous server may still be stopping. */
const LOCKED_MS_MAX = 10_000;
const RETRY_MS = 250;
const LOCKED_ADVICE = "To run two processes at once, such as `vite` and `vite preview`, give `startServer` a different `directory` in each.";

/** The latest server for each directory and port that was given. @type {Map<string | number, Promise<Server>>} */
const latest = new Map();
/** The port that the system has last chosen for each given directory. @type {Map<string, number>} */
const chosenPorts = new Map();

/**
 * Starts a server, and waits until it listens. The server does not keep this process alive, and ends with it, also after
 * a kill. It ignores the `PROGLOG_` variables of the environment.
 *
 * First closes a server that was started here with the same `directory` or `port`, so a configuration can be loaded again.
 * If neither call gives a `port`, the new server keeps the URL, unless another program has taken its port.
 *
 * @param {Options} [options]
 * @returns {Promise<Server>}
 */
export async function startServer(options = {}) {
  checkOptions(options, "startServer", ["directory", "port", "args"]);
  const { port = 0, args = [] } = options;
  if (options.directory !== undefined) checkName(options.directory, "directory");
  checkNumber(port, "port");
  if (port > 65_535) throw invalid(`port is ${port}; give at most 65535`);
  if (!Array.isArray(args) || args.some((it) => typeof it !== "string")) throw invalid("args must be an array of strings");

  const directory = options.directory ? resolve(options.directory) : "";
  const keys = [directory, port].filter(Boolean);
  const closed = Promise.allSettled(keys.map(async (key) => (await latest.get(key))?.close()));
  const started = closed.then(() => (port ? startWhenUnlocked(directory, port, args) : startOnFreePort(directory, args)));
  for (const key of keys) latest.set(key, started);
  return started;
}

/**
 * Prefers the port of the directory's previous server, whose URL may still be in use. For example, React Router loads
 * Vite's configuration twice, and Vite keeps the first result.
 *
 * @param {string} directory
 * @param {string[]} args
 */
async function startOnFreePort(directory, args) {
  const previousPort = chosenPorts.get(directory);
  const server = await startWhenUnlocked(directory, previousPort ?? 0, args).catch((error) => {
    if (!previousPort || error.kind !== "Io") throw error;
    return startWhenUnlocked(directory, 0, args);
  });
  if (directory) chosenPorts.set(directory, Number(new URL(server.url).port));
  return server;
}

/**
 * @param {string} directory
 * @param {number} port
 * @param {string[]} args
 */
async function startWhenUnlocked(directory, port, args) {
  const deadline = performance.now() + LOCKED_MS_MAX;
  for (;;) {
    try {
      return await start(directory, ["--listen", `127.0.0.1:${port}`, ...args]);
    } catch (error) {
      const { kind, message } = /** @type {ProglogError} */ (error);
      if (kind !== "Locked") throw error;
      if (performance.now() > deadline) throw new ProglogError(kind, `${message}\n${LOCKED_ADVICE}`);
    }
    await sleep(RETRY_MS);
  }
}

/**
 * @param {string} directory empty for a temporary one
 * @param {string[]} args
 * @returns {Promise<Server>}
 */
async function start(directory, args) {
  const supervisor = spawnSupervisor(directory, args);
  const { stdin, stdout, stderr } = supervisor;
  const ended = once(supervisor, "close").then(([code, signal]) => code ?? signal);
  stdin.on("error", () => {});
  let messages = "";
  let report = (/** @type {string} */ text) => void (messages += text);
  stderr.setEncoding("utf8").on("data", (text) => report(text));

  const address = await Promise.race([readAddress(stdout), ended.then(() => undefined)]);
  if (!address) {
    const status = await ended;
    throw new ProglogError(KINDS[status] ?? "Io", `the server did not start: ${messages.trim() || `it ended with ${status}`}`);
  }
  report = (text) => void process.stderr.write(text);
  report(messages);

  const handles = [supervisor, .../** @type {import("node:net").Socket[]} */ ([stdin, stdout, stderr])];
  for (const handle of handles) handle.unref();
  return {
    ...address,
    async close() {
      for (const handle of handles) handle.ref();
      stdin.destroy();
      const status = await ended;
      if (status !== 0) throw new ProglogError("Io", `the server at ${address.url} ended with ${status}; see standard error`);
    },
  };
}

/**
 * @param {string} directory
 * @param {string[]} args
 */
function spawnSupervisor(directory, args) {
  const program = findProgram();
  const env = Object.fromEntries(Object.entries(program.env).filter(([name]) => !WITHHELD_VARIABLE.test(name)));
  return spawn(process.execPath, [SUPERVISOR, program.path, directory, ...args], {
    env: { ...env, ELECTRON_RUN_AS_NODE: "1" },
    // To clean up, it must survive a kill of our process group, and on Windows the end of our job.
    detached: true,
    windowsHide: true,
  });
}

/**
 * Resolves once the server listens.
 *
 * @param {NodeJS.ReadableStream} input the supervisor's output
 * @returns {Promise<{ url: string, directory: string }>}
 */
function readAddress(input) {
  return new Promise((resolve) => {
    let directory = "";
    createInterface({ input }).on("line", (line) => {
      directory ||= JSON.parse(line);
      const url = line.match(/ at (https?:\/\/\S+) with the \S+ engine$/)?.[1];
      if (url) resolve({ url, directory });
    });
  });
}
