// Drives the system's WebKitGTK through browser.py, on a display of its own. `.ci/setup webkit` installs both.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";

import { Scratch } from "../program.js";

/** @import { ChildProcess } from "node:child_process" */
/** @typedef {(name: string, ...args: unknown[]) => Promise<any>} Ask sends a command to browser.py */

/**
 * @typedef {object} Options
 * @property {boolean} [hasFiles] false leaves the origin private file system off, which is WebKitGTK's default
 * @property {boolean} [hasWasm] false turns WebAssembly off, as Apple's Lockdown Mode does
 */

/** The system's Python, for which Debian installs the bindings. */
const PYTHON = "/usr/bin/python3";
const SCRIPT = fileURLToPath(new URL("browser.py", import.meta.url));
const FILE_FEATURES = ["StorageAPI", "StorageAPIEstimate", "FileSystem", "AccessHandle", "FileSystemWritableStream"];
/** Keeps GTK from looking for a desktop, and from starting its services. */
const WITHOUT_DESKTOP = {
  DBUS_SESSION_BUS_ADDRESS: "disabled:",
  GIO_USE_PROXY_RESOLVER: "dummy",
  GSETTINGS_BACKEND: "memory",
  NO_AT_BRIDGE: "1",
  WEBKIT_DISABLE_COMPOSITING_MODE: "1",
};

/** A browser with a new profile. Its processes also end if this one is killed. */
export class Browser {
  #home = new Scratch();
  #display;
  #python;
  #ended;
  #commands = 0;
  /** @type {Map<number, { resolve: (result: unknown) => void, reject: (error: Error) => void }>} */
  #waiting = new Map();

  /** @param {Options} [options] */
  static async start(options = {}) {
    // With `-terminate`, Xvfb exits when its last client does.
    const args = ["-displayfd", "1", "-terminate", "-nolisten", "tcp", "-screen", "0", "1280x900x24"];
    const display = spawn("Xvfb", args, { stdio: ["ignore", "pipe", "ignore"] });
    await once(display, "spawn").catch(() => assert.fail("Xvfb is missing: run `.ci/setup webkit`"));
    for await (const number of createInterface(display.stdout)) return new Browser(display, `:${number}`, options);
    throw new Error("Xvfb ended before it opened a display");
  }

  /**
   * Use {@link Browser.start}.
   *
   * @param {ChildProcess} display
   * @param {string} displayName
   * @param {Options} options
   */
  constructor(display, displayName, { hasFiles = true, hasWasm = true }) {
    const env = { ...WITHOUT_DESKTOP, HOME: this.#home.path, DISPLAY: displayName, ...(!hasWasm && { JSC_useWasm: "0" }) };
    this.#display = display;
    this.#python = spawn(PYTHON, [SCRIPT, this.#home.path, ...(hasFiles ? FILE_FEATURES : [])], { env });
    let errors = "";
    this.#python.stderr.on("data", (text) => (errors += text));
    // A write fails only if the browser has ended, which `#ended` reports.
    this.#python.stdin.on("error", () => {});
    this.#ended = once(this.#python, "close").then(() => new Error(`WebKit has ended; \`.ci/setup webkit\` installs it\n${errors}`));
    createInterface(this.#python.stdout).on("line", (line) => {
      const { id, result, error } = JSON.parse(line);
      const waiting = this.#waiting.get(id);
      this.#waiting.delete(id);
      if (error === null) waiting?.resolve(result);
      else waiting?.reject(new Error(error));
    });
  }

  /** Opens a URL in a new tab, which hides the others. @param {string} url */
  async newTab(url) {
    const before = await this.#ask("processes", "WebKitWebProcess");
    const id = await this.#ask("new");
    await this.#ask("load", id, url);
    /** @type {number[]} */
    const after = await this.#ask("processes", "WebKitWebProcess");
    const started = after.filter((pid) => !before.includes(pid));
    assert.equal(started.length, 1, "each tab has a process of its own");
    return new Tab((name, ...args) => this.#ask(name, id, ...args), /** @type {number} */ (started[0]));
  }

  /** Kills the process that has the files, IndexedDB and the connections, as iOS may. WebKit starts another on demand. */
  async killStorage() {
    const [pid] = await this.#ask("processes", "WebKitNetworkProcess");
    process.kill(pid ?? assert.fail("no storage process is running"), "SIGKILL");
  }

  async stop() {
    this.#python.stdin.end();
    await this.#ended;
    const display = this.#display;
    if (display.kill()) await once(display, "exit");
    await this.#home.remove();
  }

  /** @type {Ask} */
  #ask(name, ...args) {
    const id = this.#commands++;
    this.#python.stdin.write(`${JSON.stringify({ id, name, args })}\n`);
    return new Promise((resolve, reject) => {
      this.#waiting.set(id, { resolve, reject });
      this.#ended.then(reject, reject);
    });
  }
}

export class Tab {
  #ask;
  #pid;

  /**
   * @param {Ask} ask
   * @param {number} pid the process that runs the page and its workers
   */
  constructor(ask, pid) {
    this.#ask = ask;
    this.#pid = pid;
  }

  /**
   * Calls a function in the page. Its arguments and its result travel as JSON.
   *
   * @template {unknown[]} A
   * @template R
   * @param {(...args: A) => R} script
   * @param {A} args
   * @returns {Promise<Awaited<R>>}
   */
  async evaluate(script, ...args) {
    const body = `return JSON.stringify({ result: await (${script})(...${JSON.stringify(args)}) })`;
    return JSON.parse(await this.#ask("run", body)).result;
  }

  async reload() {
    await this.#ask("load");
  }

  /** Shows this tab, and hides the others. */
  async show() {
    await this.#ask("show");
  }

  async close() {
    await this.#ask("close");
  }

  /** Stops the page and its workers without an event, as iOS does. They keep their locks. */
  suspend() {
    process.kill(this.#pid, "SIGSTOP");
  }

  resume() {
    process.kill(this.#pid, "SIGCONT");
  }
}
