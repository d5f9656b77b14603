// Installs the npm archives into an empty directory, and uses the server there. dist.test.js runs this.

import assert from "node:assert/strict";
import { execFile, execFileSync, spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { appendFileSync, cpSync, existsSync, mkdirSync, readFileSync, readdirSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { dirname, join } from "node:path";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import { allEnded, printed } from "./processes.js";
import { Scratch } from "./program.js";
import { freePort } from "./proxy.js";
import { launch, originOf } from "./site.js";

/** @typedef {import("node:test").TestContext} TestContext */

const WWW = fileURLToPath(new URL("..", import.meta.url));
const VITE = join(WWW, "node_modules/vite/bin/vite.js");
const NOBODY = { uid: 65_534, gid: 65_534 };

const blocksOf = (/** @type {string} */ page) => readFileSync(join(WWW, page), "utf8").match(/(?<=^```js\n).*?(?=^```)/gms) ?? [];
const [MAIN = "", CONFIG = ""] = blocksOf("../docs/start/shared-list.md");
const [GUIDE_TEST = "", GUIDE_CONFIG] = blocksOf("docs/server.md");

/**
 * @param {TestContext} t
 * @param {string} archives a directory with those of this system, of Windows, and of others
 */
export async function testProject(t, archives) {
  const home = new Scratch();
  /** @type {unknown[]} */
  const requests = [];
  const registry = createServer(({ url }, response) => {
    requests.push(url);
    response.writeHead(404).end();
  });
  await once(registry.listen(0, "127.0.0.1"), "listening");
  t.after(() => (registry.close(), home.remove()));

  const [cwd, TMPDIR] = [join(home.path, "my app"), join(home.path, "tmp")];
  for (const directory of [cwd, TMPDIR]) mkdirSync(directory);
  cpSync(archives, join(home.path, "archives"), { recursive: true });
  cpSync(join(WWW, "test/project"), join(home.path, "project"), { recursive: true });
  writeFileSync(join(cwd, "guide.test.mjs"), GUIDE_TEST);
  // Root stays root if Node.js or Vite are in its private directories.
  const dropsRoot = process.getuid?.() === 0 && spawnSync(process.execPath, ["--check", VITE], NOBODY).status === 0;
  if (dropsRoot) execFileSync("chown", ["-R", `${NOBODY.uid}`, home.path]);
  const npm = { npm_config_registry: originOf(registry), npm_config_audit: "false", npm_config_update_notifier: "false" };
  const env = { ...npm, PATH: `${dirname(process.execPath)}:/usr/bin:/bin`, HOME: home.path, TMPDIR, NO_COLOR: "1" };
  const options = { cwd, env, ...(dropsRoot && NOBODY) };
  const run = (/** @type {string} */ command) => promisify(execFile)("sh", ["-c", command], options);
  await run("../project/install ../archives .");

  await t.test("npm scripts have the program, with its exit code", async () => {
    await run("echo paid | npm run --silent proglog -- append 'my log'");
    assert.equal((await run("node_modules/.bin/proglog read 'my log' 0")).stdout, "paid\n");
    await assert.rejects(run("npm run --silent proglog -- --no-such-option"), { code: 2 });
  });

  await t.test("test files run at once, and leave no process or directory", async () => {
    assert.match((await run("node --test --test-concurrency=3 --test-reporter=tap")).stdout, /^# pass 6$/m);
    await allEnded(home.path);
    assert.deepEqual(readdirSync(TMPDIR).filter((name) => name.startsWith("proglog")), []);
  });

  await t.test("the manual's shared list builds, and syncs across a change of its configuration and a kill of Vite", (t) => testApp(t, options));

  await t.test("the same lock file gives Windows its program, and npm has looked up no name of ours", async () => {
    await run("npm ci --os win32 --cpu x64");
    assert.deepEqual(readdirSync(join(cwd, "node_modules")).filter((name) => !name.startsWith(".")), ["proglog", "proglog-win32-x64"]);
    for (const file of [".bin/proglog", "proglog-win32-x64/proglog.exe"]) assert.ok(existsSync(join(cwd, "node_modules", file)), file);
    assert.deepEqual(requests.filter((path) => `${path}`.includes("proglog")), []);
  });
}

/**
 * @param {TestContext} t
 * @param {{ cwd: string }} options for the user's processes
 */
async function testApp(t, options) {
  const { cwd } = options;
  assert.equal(GUIDE_CONFIG, CONFIG);
  writeFileSync(join(cwd, "index.html"), '<script type="module" src="main.js"></script>');
  writeFileSync(join(cwd, "main.js"), MAIN);
  writeFileSync(join(cwd, "vite.config.mjs"), CONFIG);
  execFileSync(process.execPath, [VITE, "build"], options);
  assert.deepEqual(["dist", ".proglog"].filter((name) => existsSync(join(cwd, name))), ["dist"]);

  const port = await freePort();
  const startVite = async () => {
    const vite = spawn(process.execPath, [VITE, "--host", "127.0.0.1", "--port", `${port}`, "--strictPort"], options);
    t.after(() => vite.kill("SIGKILL"));
    await printed(vite, /Local:/);
    return vite;
  };
  const browser = await launch();
  t.after(() => browser.close());
  const [ann, bob] = [await browser.newPage(), await browser.newPage()];
  /** @type {(page: typeof ann, item: string) => Promise<unknown>} */
  const add = (page, item) => page.evaluate(`globalThis.prompt = () => "${item}", document.onclick()`);
  const show = (/** @type {string} */ items, pages = [ann, bob]) =>
    Promise.all(pages.map((page) => page.waitForFunction((text) => document.body?.textContent === text, `Click to add:${items}`, { timeout: 120_000 })));

  let vite = await startVite();
  for (const page of [ann, bob]) await page.goto(`http://127.0.0.1:${port}`, { timeout: 120_000 });
  await show("");
  await add(ann, "milk");
  await show("milk");

  // Vite reloads its pages after a restart.
  const reloaded = [ann, bob].map((page) => page.waitForEvent("load", { timeout: 120_000 }));
  appendFileSync(join(cwd, "vite.config.mjs"), "// changed\n");
  await Promise.all([printed(vite, /server restarted/), ...reloaded]);
  await show("milk");
  await add(bob, "rice");
  await show("milkrice");

  vite.kill("SIGKILL");
  await allEnded(cwd);
  await add(bob, "tea");
  await show("milkricetea (pending)", [bob]);
  vite = await startVite();
  await show("milkricetea");
  vite.kill("SIGINT");
  await allEnded(cwd);
}
