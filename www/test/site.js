// Serves the package's files to a real browser.

import assert from "node:assert/strict";
import { spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { dirname, extname, join, normalize } from "node:path";
import { fileURLToPath } from "node:url";

import { chromium } from "playwright-core";
import { launch as launchFirefox } from "puppeteer-core";

import { bundledFiles } from "./bundled.js";

const WWW = join(dirname(fileURLToPath(import.meta.url)), "..");
/** @type {Record<string, string>} */
const TYPES = { ".html": "text/html", ".js": "text/javascript", ".mjs": "text/javascript", ".wasm": "application/wasm" };
/** `make test-slow` runs some tests in Firefox, too. */
export const IS_FIREFOX = process.env["BROWSER"] === "firefox";
/** Test options that skip a test in Firefox. For tests that need the Chrome DevTools Protocol. */
export const IN_CHROMIUM = { skip: IS_FIREFOX && "not for Firefox" };
const ARGS = [
  ...(process.getuid?.() === 0 ? ["--no-sandbox"] : []),
  "--headless",
  "--disable-gpu",
  "--no-first-run",
  "--disable-background-networking",
  "--disable-component-update",
  "--disable-sync",
  "--no-proxy-server",
  // Do not ask for the desktop's keyring, or the keychain of macOS.
  "--password-store=basic",
  "--use-mock-keychain",
];
/** Features that render each window's address bar and toolbar as web pages. They take more time than most tests. */
const WINDOW_FEATURES = "WebUIOmniboxPopup,WebUIOmniboxAimPopup,WebUIOmniboxFullPopup,PreloadTopChromeWebUI,InitialWebUI,WebUIReloadButton";
/** The features that Playwright disables in Chromium on Linux and macOS. A second `--disable-features` replaces its list. */
const PLAYWRIGHT_FEATURES =
  "AimEnabled,AvoidCorsURLLoaderRestartOnRedirect,AvoidUnnecessaryBeforeUnloadCheckSync,DestroyProfileOnBrowserClose," +
  "HttpsFirstBalancedModeAutoEnable,HttpsUpgrades,LensOverlay,MediaRouter,NetworkTimeServiceQuerying,OptimizationHints," +
  "PaintHolding,PreconnectToSearch,ThirdPartyStoragePartitioning";

/** A web server, and a browser with pages from it. The pages share their storage. */
export class Site {
  #server;
  #browser;
  #context;
  #process;
  origin;

  /**
   * @param {Record<string, boolean>} [extraPrefsFirefox] settings of Firefox
   * @param {import("node:http").Server} [server] by default a new one, with the bundled sources
   */
  static async start(extraPrefsFirefox = {}, server) {
    server ??= await serveBundled();
    if (IS_FIREFOX) {
      // Use Puppeteer, because Playwright needs a patched Firefox. Their APIs match for the calls made here.
      // No test here needs an event for each request or a size for its windows, and Firefox is slow at both.
      const options = { executablePath: pathOf("firefox"), extraPrefsFirefox, networkEnabled: false, defaultViewport: null, timeout: 120_000 };
      const browser = /** @type {any} */ (await launchFirefox({ browser: "firefox", ...options }));
      browser.contexts = () => [browser];
      return new Site(server, browser, browser);
    }
    // A temporary profile. In a private window, each read and write of a file is a message to another process.
    const context = await chromium.launchPersistentContext("", launchOptions());
    return new Site(server, context.browser() ?? assert.fail("Chromium has not started"), context);
  }

  /**
   * Starts a site whose pages can be hidden, as in a user's browser. With {@link Site.start}, all pages stay visible.
   * This needs Playwright 1.65: from 1.66 on, it emulates focus even with `noDefaults`.
   *
   * @param {string} profile the directory for the browser's profile
   * @param {import("node:http").Server} [server] by default a new one with the bundled sources, and so a new origin with empty storage
   */
  static async startPlain(profile, server) {
    if (IS_FIREFOX) throw new Error("this site runs only in Chromium; give the test the options IN_CHROMIUM");
    server ??= await serveBundled();
    const args = [...ARGS, `--disable-features=${WINDOW_FEATURES}`, "--remote-debugging-port=0", `--user-data-dir=${profile}`, "about:blank"];
    const process = spawn(pathOf("chromium"), args, { stdio: ["ignore", "ignore", "pipe"], detached: true });
    const browser = await chromium.connectOverCDP(await debuggingUrlOf(process), { noDefaults: true });
    const [context] = browser.contexts();
    if (!context) throw new Error("Chromium has no context");
    return new Site(server, browser, context, process);
  }

  /**
   * @param {import("node:http").Server} server
   * @param {import("playwright-core").Browser} browser
   * @param {import("playwright-core").BrowserContext} context
   * @param {import("node:child_process").ChildProcess} [process]
   */
  constructor(server, browser, context, process) {
    this.#server = server;
    this.#browser = browser;
    this.#context = context;
    this.#process = process;
    this.origin = originOf(server);
  }

  async stop() {
    await this.#browser.close();
    if (this.#process && this.#process.exitCode === null) {
      const exited = once(this.#process, "exit");
      this.#process.kill();
      await exited;
    }
    this.#server.close();
  }

  /** Kills a browser that {@link Site.startPlain} started, with all its processes. Returns the running web server. */
  async kill() {
    const browser = /** @type {import("node:child_process").ChildProcess} */ (this.#process);
    const exited = once(browser, "exit");
    process.kill(-(/** @type {number} */ (browser.pid)), "SIGKILL");
    await exited;
    await this.#browser.close();
    return this.#server;
  }

  /** Opens a tab with an empty page. */
  async newEmptyPage() {
    const page = await this.#newBlankPage(this.#context);
    await page.goto(this.origin);
    return page;
  }

  /** Opens a tab. Its global `proglog` is the package, and `shared` has the functions of vectors.js. */
  async newPage() {
    const page = await this.newEmptyPage();
    await page.evaluate(async () => {
      const load = (/** @type {string} */ path) => import(path);
      Object.assign(globalThis, { proglog: await load("/src/index.js"), shared: await load("/test/vectors.js") });
    });
    return page;
  }

  /** Opens a blank tab that shares no storage with any other. */
  async newProfile() {
    return this.#newBlankPage(await (IS_FIREFOX ? /** @type {any} */ (this.#browser).createBrowserContext() : this.#browser.newContext()));
  }

  /** Opens a blank tab that shares the storage of another. @param {import("playwright-core").Page} page */
  newTabBeside(page) {
    return this.#newBlankPage(IS_FIREFOX ? /** @type {any} */ (page).browserContext() : page.context());
  }

  /** @param {import("playwright-core").BrowserContext} context */
  async #newBlankPage(context) {
    const page = await this.#newPage(context);
    page.setDefaultTimeout(120_000);
    page.on("pageerror", (/** @type {Error} */ error) => console.error(error));
    return page;
  }

  /** @returns {Promise<import("playwright-core").Page>} */
  #newPage(context = this.#context) {
    // In Firefox, open a new window, because a new tab would hide the other pages. Playwright keeps all pages visible.
    const options = /** @type {any} */ ({ type: "window" });
    return IS_FIREFOX ? /** @type {any} */ (context).newPage(options) : context.newPage();
  }

  /** Returns the browser's name and version. */
  get version() {
    return `${this.#browser.browserType().name()} ${this.#browser.version()}`;
  }

  /** @param {import("playwright-core").Page} page */
  session(page) {
    return this.#context.newCDPSession(page);
  }

  async closePages() {
    // Keep one page in Firefox, which exits when its last page closes.
    const pages = (await this.#context.pages()).slice(IS_FIREFOX ? 1 : 0);
    await Promise.all(pages.map((page) => page.close()));
  }
}

/**
 * Returns the values in the log that a page has open as its global `log`, in order.
 *
 * @param {import("playwright-core").Page} page
 * @returns {Promise<string[]>}
 */
export function valuesIn(page) {
  return page.evaluate(async () => {
    const values = [];
    for await (const { value } of /** @type {any} */ (globalThis).log.scan()) values.push(new TextDecoder().decode(value));
    return values;
  });
}

/**
 * Waits until `holds(argument)` is truthy in a page. Playwright and Puppeteer order the parameters differently.
 *
 * @param {import("playwright-core").Page} page
 * @param {(argument: number) => unknown} holds
 * @param {number} argument
 */
export function until(page, holds, argument) {
  return IS_FIREFOX ? /** @type {any} */ (page).waitForFunction(holds, {}, argument) : page.waitForFunction(holds, argument);
}

/** @param {string[]} [args] more arguments for Chromium */
export function launch(args = []) {
  return chromium.launch(launchOptions(args));
}

/** @param {string[]} args */
function launchOptions(args = []) {
  return { executablePath: pathOf("headless"), args: [...ARGS, ...args, `--disable-features=${WINDOW_FEATURES},${PLAYWRIGHT_FEATURES}`] };
}

/** Like {@link serve}, but `src/` has only the bundled files. */
export async function serveBundled(directory = WWW) {
  const files = await bundledFiles();
  return serve(directory, {}, (path) => (path.startsWith("/src/") ? (files.get(path) ?? assert.fail()) : readFileSync(join(directory, path))));
}

/**
 * Serves the files of a directory, and an empty page at `/`.
 *
 * @param {string} [directory]
 * @param {Record<string, string>} [headers]
 * @param {(path: string) => Uint8Array} [read] throws if there is no such file
 */
export async function serve(directory = WWW, headers = {}, read = (path) => readFileSync(join(directory, path))) {
  const server = createServer(({ url = "/" }, response) => {
    const path = normalize(new URL(url, "http://localhost").pathname);
    for (const [name, value] of Object.entries(headers)) response.setHeader(name, value);
    if (path === "/") return response.setHeader("content-type", "text/html").end("<!doctype html><title>proglog</title>");
    // Allow caching, or each of a test's many workers would fetch and compile the whole package again.
    if (directory === WWW && process.env["NODE_TEST_CONTEXT"]) response.setHeader("cache-control", "max-age=3600");
    try {
      const bytes = read(path);
      return response.setHeader("content-type", TYPES[extname(path)] ?? "application/octet-stream").end(bytes);
    } catch {
      return response.writeHead(404).end();
    }
  });
  await new Promise((resolve) => server.listen(0, "127.0.0.1", () => resolve(undefined)));
  return server;
}

/** @param {import("node:net").Server} server */
export function originOf(server) {
  const address = server.address();
  return `http://127.0.0.1:${typeof address === "object" && address?.port}`;
}

/** Returns the path of an installed browser. @param {"chromium" | "headless" | "firefox"} name */
function pathOf(name) {
  const { status, stdout } = spawnSync(join(WWW, "../.ci/find-browser"), [name], { encoding: "utf8" });
  const browser = name === "headless" ? "chromium" : name;
  if (status !== 0) throw new Error(`${browser} was not found; run \`.ci/setup ${browser}\`, or set ${browser.toUpperCase()} to its path`);
  return stdout.trimEnd();
}

/**
 * Waits until Chromium prints the URL for remote debugging. It also writes the port into its profile, but a snap has a
 * private `/tmp`, where we cannot see that file.
 *
 * @param {import("node:child_process").ChildProcessByStdio<null, null, import("node:stream").Readable>} browser
 * @returns {Promise<string>}
 */
function debuggingUrlOf(browser) {
  // Chromium's crash handler inherits the pipe and can outlive the browser.
  /** @type {import("node:net").Socket} */ (browser.stderr).unref();
  return new Promise((resolve, reject) => {
    let printed = "";
    const read = (/** @type {Buffer} */ bytes) => {
      printed += bytes;
      const [, url] = /^DevTools listening on (\S+)\s/m.exec(printed) ?? [];
      if (!url) return;
      browser.stderr.off("data", read);
      resolve(url);
    };
    browser.stderr.on("data", read);
    browser.on("error", reject).on("exit", () => reject(new Error(`Chromium did not start:\n${printed}`)));
  });
}
