// Setup for the page's tests in Chromium. Each test gets its own server and browser profile. With PAGE=files, the tests
// use the page's source files instead of the embedded copy. SCREENSHOTS names a directory for screenshots.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { join } from "node:path";
import { after } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { isDeepStrictEqual } from "node:util";

import { afterEach, before } from "./in_browser.js";
import { PROGRAM, Scratch, Server } from "./program.js";
import { launch } from "./site.js";

/** @typedef {import("playwright-core").Locator} Locator */

const AXE = readFileSync(createRequire(import.meta.url).resolve("axe-core/axe.min.js"), "utf8");
/** How long a test waits for something to appear on the page. */
const SHOWN_MS_MAX = Number(process.env["SHOWN_MS_MAX"] ?? 120_000);

/** Selects the engine that starts fastest. */
export const NATIVE = ["--engine", "native"];
/** Chromium reports these statuses if the page asks about a stream during or after its deletion. */
export const DELETED = [404, 410, 503];
/** Context options that dismiss the browser's HTTP login dialog: the wrong password is tried once, then it cancels. */
export const CANCELS_LOGIN = { httpCredentials: { username: "anyone", password: "wrong" } };

export const scratch = new Scratch();
/** @type {import("playwright-core").Browser} */
let browser;
let servers = 0;
/** @type {Server} */
export let server;
/** The server's directory. */
export let directory = "";
/** @type {import("playwright-core").BrowserContext} */
export let context;
/** The latest tab. @type {import("playwright-core").Page} */
export let page;
/** The messages in the consoles of the test's tabs, and their uncaught errors. @type {string[]} */
export let complaints;

before(async () => {
  browser = await launch();
});

after(async () => {
  await browser?.close();
  await scratch.remove();
});

afterEach(async () => {
  await context?.close();
  if (server) assert.equal(await server.stop(), 0);
});

/**
 * Starts the test's server and profile.
 *
 * @param {string[]} [args]
 * @param {import("playwright-core").BrowserContextOptions} [options]
 */
export async function startServer(args = [], options = {}) {
  directory = join(scratch.path, `log-${servers++}`);
  await serve(args);
  await startProfile(options);
}

/** Starts the test's profile, without a server. @param {import("playwright-core").BrowserContextOptions} [options] */
export async function startProfile(options = {}) {
  context = await browser.newContext({ viewport: { width: 1280, height: 900 }, acceptDownloads: true, ...options });
  context.setDefaultTimeout(SHOWN_MS_MAX);
  complaints = [];
}

/** Starts a server on the test's directory. @param {string[]} args */
export async function serve(args) {
  server = await Server.start(directory, args);
  if (process.env["PAGE"] === "files") await server.serveFiles();
}

/** Makes a tokens file. Returns tokens with different rights, and the arguments of a server that checks them. */
export function makeTokens() {
  const file = join(scratch.path, `tokens-${servers}`);
  const make = (/** @type {string[]} */ ...args) => execFileSync(PROGRAM, ["token", file, ...args], { encoding: "utf8", stdio: "pipe" }).trim();
  return { admin: make("ops", "--admin", "*"), team: make("team", "--admin", "shop/*"), reader: make("reader", "--read", "shop/*"), args: [...NATIVE, "--tokens", file] };
}

/** Pastes a token into the form. @param {string} token */
export async function logIn(token) {
  await page.getByLabel("Token").fill(token);
  await button("Log in").click();
}

/** @param {string} name */
export function button(name) {
  return page.getByRole("button", { name, exact: true });
}

/** Opens `url` plus `hash` in a new tab, which becomes `page`. @param {string} hash */
export async function newTab(hash, url = server.url) {
  const own = complaints;
  page = await context.newPage();
  page.on("console", (message) => {
    // Ignore the 404 that Chromium reports when the server has no records of this log yet.
    if (!/\/producers\/.*search=log/.test(message.location().url)) own.push(message.text());
  });
  page.on("pageerror", (error) => own.push(`${error}`));
  await page.goto(url + hash);
  return page;
}

/** Returns `complaints` without Chromium's messages about these HTTP statuses. @param {number[]} statuses */
export function complaintsBut(...statuses) {
  return complaints.filter((it) => !statuses.some((status) => it.includes(`responded with a status of ${status} `)));
}

/**
 * Checks the page for accessibility violations (with axe), horizontal overflow, and fields that make a phone zoom, at three
 * widths and in both themes.
 *
 * @param {string} name for the screenshots
 * @param {(width: number) => Promise<unknown>} [check] further checks for each width
 */
export async function checkLooks(name, check) {
  const [screenshots, papers] = [process.env["SCREENSHOTS"], new Set()];
  await page.evaluate(AXE);
  for (const width of [320, 390, 1440]) {
    await page.setViewportSize({ width, height: 900 });
    if (width > 320) await check?.(width);
    await becomes(() => page.evaluate(() => document.documentElement.scrollWidth), width);
    if (width === 320) {
      // The narrowest screen differs only in its layout.
      if (screenshots) await page.screenshot({ path: join(screenshots, `${name}-${width}.png`), fullPage: true });
      continue;
    }
    if (width === 390) {
      const fields = page.locator("textarea, input:not([type=radio], [type=checkbox], [type=range])");
      assert.deepEqual(await fields.evaluateAll((all) => all.filter((it) => parseFloat(getComputedStyle(it).fontSize) < 16).map((it) => it.outerHTML)), []);
    }
    for (const colorScheme of /** @type {const} */ (["dark", "light"])) {
      await page.emulateMedia({ colorScheme, reducedMotion: "reduce" });
      await page.waitForFunction(() => document.getAnimations().length === 0);
      if (screenshots) await page.screenshot({ path: join(screenshots, `${name}-${width}-${colorScheme}.png`), fullPage: true });
      papers.add(await page.evaluate(() => getComputedStyle(document.body).backgroundColor));
      // The dark theme changes only colours, so run only the colour rules for it.
      const options = { preload: false, ...(colorScheme === "dark" && { runOnly: ["color-contrast", "link-in-text-block"] }) };
      // Try again if axe finds something: it misjudges an element that the page replaces while it runs.
      await becomes(async () => {
        const { violations, passes } = await page.evaluate((options) => /** @type {any} */ (globalThis).axe.run(options), options);
        assert.ok(passes.length > (colorScheme === "dark" ? 0 : 10));
        return violations.map((/** @type {any} */ { id, nodes }) => [name, width, colorScheme, id, nodes[0].html]);
      }, []);
    }
  }
  assert.equal(papers.size, 2);
}

/** @param {string} name */
export function region(name) {
  return page.getByRole("region", { name, exact: true });
}

/** Returns a host's card. @param {"browser" | "server"} name */
export function card(name, tab = page) {
  return tab.locator(`[data-host=${name}]`);
}

/**
 * Waits until the status of a section has this text.
 *
 * @param {Locator} section
 * @param {string | RegExp} message
 */
export async function said(section, message) {
  await section.getByRole("status").filter({ hasText: message }).waitFor();
}

/**
 * Waits until `shown()` equals `expected`. Polls, because the page may render one action's changes in several steps.
 *
 * @template T
 * @param {() => Promise<T>} shown
 * @param {T} expected
 */
export async function becomes(shown, expected) {
  const until = Date.now() + SHOWN_MS_MAX;
  let last = await shown();
  for (; Date.now() < until && !isDeepStrictEqual(last, expected); last = await shown()) await sleep(20);
  assert.deepEqual(last, expected);
}

/** Returns the name or the text of the element that has the focus. */
export function focused() {
  return page.evaluate(() => {
    const element = document.activeElement;
    const label = element instanceof HTMLInputElement || element instanceof HTMLTextAreaElement ? element.labels?.[0] : undefined;
    return (element?.getAttribute("aria-label") ?? (label ?? element)?.textContent ?? "").trim();
  });
}

/** Presses Tab until the element `name` has the focus, and checks its focus outline. @param {string} name */
export async function tabTo(name) {
  for (let n = 0; n < 120; n++) {
    await page.keyboard.press("Tab");
    if ((await focused()) !== name) continue;
    const outline = await page.evaluate(() => document.activeElement && getComputedStyle(document.activeElement).outlineStyle);
    assert.equal(outline, "solid", `the focus on ${name}`);
    return;
  }
  assert.fail(`the tab key does not lead to ${name}`);
}
