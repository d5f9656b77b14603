// Tests that the variables of the user's shell do not reach the tests.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdirSync, realpathSync, symlinkSync } from "node:fs";
import { join } from "node:path";
import { after, test } from "node:test";

import { PROGRAM, Scratch } from "./program.js";

const scratch = new Scratch();
after(() => scratch.remove());

/**
 * Returns the environment of a test that starts with these variables.
 *
 * @param {Record<string, string>} env
 * @returns {Record<string, string>}
 */
function isolated(env) {
  const args = ["--import", new URL("environment.js", import.meta.url).href, "--print", "JSON.stringify(process.env)"];
  return JSON.parse(execFileSync(process.execPath, args, { env, encoding: "utf8" }));
}

test("tests/harness/variables.txt has every setting of the server, and none of the tests", () => {
  const options = execFileSync(PROGRAM, ["help", "serve"], { encoding: "utf8" }).match(/(?<=^ {6}--)[a-z-]+/gm) ?? [];
  assert.ok(options.length > 40, `${options}`);
  const removed = ["PORT", "PGHOST", "PROGLOG_TOKEN", ...options.map((it) => `PROGLOG_${it.toUpperCase().replaceAll("-", "_")}`)];
  const kept = ["BIN", "SEED", "NATS_KILLS", "POSTGRES_SEEDS", "READERS_SECONDS"].map((it) => `PROGLOG_${it}`);
  const names = [...removed, ...kept];
  const env = isolated(Object.fromEntries(names.map((name) => [name, "1"])));
  assert.deepEqual(names.filter((name) => name in env), kept);
});

test("the proxy stays for downloads, but not for this machine", () => {
  const { https_proxy, no_proxy, NO_PROXY } = isolated({ https_proxy: "http://proxy.example", NO_PROXY: "mirror.example" });
  const hosts = "mirror.example,127.0.0.1,localhost,::1";
  assert.deepEqual([https_proxy, no_proxy, NO_PROXY], ["http://proxy.example", hosts, hosts]);
  assert.equal(isolated({ no_proxy: "*" })["no_proxy"], "*");
});

test("the temporary directory has no symbolic link and no space", () => {
  const [link, spaced] = [join(scratch.path, "link"), join(scratch.path, "a b")];
  symlinkSync(scratch.path, link);
  mkdirSync(spaced);
  assert.deepEqual([link, spaced].map((TMPDIR) => isolated({ TMPDIR })["TMPDIR"]), [scratch.path, realpathSync("/tmp")]);
});
