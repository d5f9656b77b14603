// Tests how the runner of `make test` reports tests that hang or cannot run.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { mkdtempSync, writeFileSync } from "node:fs";
import { join, relative } from "node:path";
import { after, describe, test } from "node:test";

import { Scratch } from "./program.js";

process.env["PROGLOG_TEST_SECONDS_MAX"] = "15";
// With this variable, `node --test` would take itself for one of this run's files.
delete process.env["NODE_TEST_CONTEXT"];
const { TestProgram, nodeJob } = await import("../../tests/runner/jobs.mjs");

const scratch = new Scratch();
after(() => scratch.remove());

/** @param {import("../../tests/runner/report.mjs").Job | undefined} job */
async function outcomesOf(job) {
  const { tests } = await (job ?? assert.fail())(false);
  return tests.map(({ name, outcome }) => `${name} ${outcome}`);
}

/** Runs a shell script in the place of a Rust program with the tests a, b and c. @param {string} name @param {string} script */
function runRust(name, script) {
  const executable = join(scratch.path, name);
  writeFileSync(executable, `#!/bin/sh\n${script}`, { mode: 0o755 });
  const program = new TestProgram({ executable, manifest_path: executable, target: { name, kind: ["test"] } });
  program.tests = ["a", "b", "c"];
  return outcomesOf(program.jobs(() => true)[0]);
}

/** Runs the tests a, b and c in Node.js. @param {string} name @param {string} body the body of b */
function runNode(name, body) {
  const path = join(scratch.path, name);
  writeFileSync(`${path}.test.js`, `const test = require("node:test"); test("a", () => {}); test("b", () => { ${body} }); test("c", () => {});`);
  return outcomesOf(nodeJob(relative(import.meta.dirname, path)));
}

describe("the runner", { concurrency: true }, () => {
  test("names a Rust test that hangs, although it keeps printing", async () => {
    const script = "echo 'test a ... ok'; printf 'test b ... '; while sleep 1; do echo busy >&2; done";
    assert.deepEqual(await runRust("hanging", script), ["a passed", "b failed", "c skipped"]);
  });

  test("gives each test the whole time", async () => {
    const script = 'for name in a b c; do sleep 6; echo "test $name ... ok"; done';
    assert.deepEqual(await runRust("slow", script), ["a passed", "b passed", "c passed"]);
  });

  test("counts a Rust test that cannot run as skipped", async () => {
    const script = "echo 'SKIPPED a: needs root' >&2; echo 'test a ... ok'; echo 'test b ... ignored'; echo 'test c ... ok'";
    assert.deepEqual(await runRust("skipping", script), ["a skipped", "b skipped", "c passed"]);
  });

  test("names a JavaScript test that waits for ever", async () => {
    assert.deepEqual(await runNode("waiting", "return new Promise(() => setInterval(() => {}, 1000));"), ["a passed", "b failed"]);
  });

  test("names a JavaScript test that blocks its thread", async () => {
    assert.deepEqual(await runNode("blocking", "Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0);"), ["a passed", "b failed"]);
  });
});

describe("the browser", () => {
  /** Searches with these programs first on the PATH. @param {Record<string, string>} scripts @param {string} [CHROMIUM] */
  function find(scripts, CHROMIUM = "") {
    const bin = mkdtempSync(join(scratch.path, "my programs"));
    for (const [name, script] of Object.entries(scripts)) writeFileSync(join(bin, name), `#!/bin/sh\n${script}`, { mode: 0o755 });
    const { status, stdout } = spawnSync(join(import.meta.dirname, "../../.ci/find-browser"), ["chromium"], { env: { PATH: bin, CHROMIUM }, encoding: "utf8" });
    return status === 0 ? relative(bin, stdout.trimEnd()) : undefined;
  }

  test("is found on the PATH, behind a placeholder that does not start", () => {
    assert.equal(find({ "google-chrome-stable": "exit 1", "google-chrome": "exit 0" }), "google-chrome");
  });

  test("is only the one that CHROMIUM names", () => {
    assert.equal(find({ "google-chrome": "exit 0", mine: "exit 0" }, "mine"), "mine");
    assert.equal(find({ "google-chrome": "exit 0" }, "mine"), undefined);
  });

  test("may be missing, and then only its tests are skipped", async () => {
    const job = nodeJob("wrong", { PROGLOG_TEST_NO_BROWSER: "none", CHROMIUM: "missing" });
    assert.deepEqual(await outcomesOf(job), ["in Node.js passed", "in a browser skipped"]);
  });
});

test("the packages that apt-get is going to install are named, and nothing is installed yet", () => {
  const bin = mkdtempSync(join(scratch.path, "programs"));
  const announce = () => spawnSync(join(import.meta.dirname, "../../.ci/setup"), ["announce", "zip", "groff"], { env: { PATH: bin }, encoding: "utf8" }).stdout;
  const add = (/** @type {string} */ name, script = "") => writeFileSync(join(bin, name), `#!/bin/sh\n${script}`, { mode: 0o755 });
  add("dirname", 'echo "${1%/*}"');
  assert.equal(announce(), "");
  add("apt-get", "echo called");
  assert.match(announce(), /^==> Going to install with apt-get.*: zip groff-base\. .*\n$/);
  add("zip");
  assert.match(announce(), /: groff-base\. /);
  add("groff");
  assert.equal(announce(), "");
});
