// Follows docs/start/tutorial.md from the command line into a browser and back, and runs the README's browser example.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { mkdirSync, readFileSync, symlinkSync, writeFileSync } from "node:fs";
import { join, resolve } from "node:path";
import { after } from "node:test";
import { fileURLToPath } from "node:url";

import { before, test } from "./in_browser.js";
import { printed } from "./processes.js";
import { PROGRAM, Scratch } from "./program.js";
import { freePort } from "./proxy.js";
import { Site } from "./site.js";

const WWW = fileURLToPath(new URL("..", import.meta.url));
const VITE = join(WWW, "node_modules/vite/bin/vite.js");
const TUTORIAL = "docs/start/tutorial.md";

const scratch = new Scratch();
/** @type {Site} */
let site;

before(async () => {
  symlinkSync(resolve(PROGRAM), join(scratch.path, "proglog"));
  site = await Site.start();
});

after(async () => {
  await site?.stop();
  await scratch.remove();
});

test("the tutorial's log survives a kill, and opens in all three hosts", async (t) => {
  const directory = newProject(TUTORIAL);
  const [firstStep = "", ...steps] = blocksOf(TUTORIAL, "console");
  const [follow = "", , shown, lastStep = ""] = blocksOf(TUTORIAL, "text");
  runCommands(firstStep, directory);

  const [, args = "", firstLine] = follow.match(/^\$ proglog (.*)\n(.*\n)/) ?? assert.fail(follow);
  const follower = spawn(resolve(PROGRAM), args.split(" "), { cwd: directory });
  t.after(() => follower.kill("SIGKILL"));
  assert.equal(await printed(follower, /.*\n/), firstLine);
  runCommands(steps.join(""), directory);
  assert.equal(await printed(follower, /(.*\n){3}/), "shipped\ndelivered\nreturned\n");

  const page = await openWithVite(t, directory);
  await page.waitForSelector("a[href]");
  assert.equal(await page.textContent("pre"), shown);
  // Let the script close its log. After the reload, `Log.delete` waits only a second for the lock.
  await page.evaluate('import(document.querySelector("script[src*=main]").src).then(() => {})');
  await page.reload();
  const [download] = await Promise.all([page.waitForEvent("download"), page.click("a[href]")]);
  assert.equal(await page.textContent("pre"), shown);

  await download.saveAs(join(directory, download.suggestedFilename()));
  runCommands(lastStep, directory);
});

test("the README's browser example reads what it has appended", async (t) => {
  const directory = newProject("README.md");
  writeFileSync(join(directory, "index.html"), '<script type="module" src="main.js"></script>');
  const page = await openWithVite(t, directory);
  await page.waitForFunction(() => document.body.textContent === "paid");
});

/** @param {string} page its path from the repository's root @param {string} language */
function blocksOf(page, language) {
  const blocks = [...readFileSync(join(WWW, "..", page), "utf8").matchAll(/^```(\w+)\n(.*?)^```/gms)];
  return blocks.filter((block) => block[1] === language).map((block) => block[2] ?? "");
}

/** Returns a new directory that has the package, and a page's only script as `main.js`. @param {string} page */
function newProject(page) {
  const directory = join(scratch.path, page.replace(/\W/g, "-"));
  mkdirSync(join(directory, "node_modules"), { recursive: true });
  symlinkSync(WWW, join(directory, "node_modules/proglog"));
  const scripts = blocksOf(page, "js");
  assert.equal(scripts.length, 1);
  writeFileSync(join(directory, "main.js"), scripts.join(""));
  return directory;
}

/** Runs each line that begins with `$`, and compares its output with the lines below. @param {string} text @param {string} cwd */
function runCommands(text, cwd) {
  const env = { ...process.env, PATH: `${scratch.path}:${process.env["PATH"]}` };
  const commands = [...text.matchAll(/^\$ (.*)\n((?:[^$].*\n)*)/gm)];
  assert.notEqual(commands.length, 0);
  for (const [, command = "", expected] of commands) {
    assert.equal(execFileSync("bash", ["-euo", "pipefail", "-c", command], { cwd, env, encoding: "utf8" }), expected, command);
  }
}

/** @param {import("node:test").TestContext} t @param {string} cwd */
async function openWithVite(t, cwd) {
  const port = await freePort();
  const env = { ...process.env, NO_COLOR: "1" };
  const vite = spawn(process.execPath, [VITE, "--host", "127.0.0.1", "--port", `${port}`, "--strictPort"], { cwd, env });
  t.after(() => vite.kill("SIGKILL"));
  await printed(vite, /Local:/);
  const page = await site.newProfile();
  await page.goto(`http://127.0.0.1:${port}`);
  return page;
}
