// Runs the component and the plain module in hosts that are not ours: Python's wasmtime, and wasmtime's Rust API.

import assert from "node:assert/strict";
import { execFileSync, spawnSync } from "node:child_process";
import { mkdirSync, readFileSync, readdirSync, realpathSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { fileURLToPath } from "node:url";

import { Component, PYTHON } from "./component.js";
import { PROGRAM, Scratch, Server } from "./program.js";
import { runVector } from "./vectors.js";

const ROOT = fileURLToPath(new URL("../..", import.meta.url));
const TARGET = execFileSync(join(ROOT, ".ci/target"), { encoding: "utf8" }).trim();

const scratch = new Scratch();
const example = join(scratch.path, "wasm/example.py");
const componentFile = join(scratch.path, "wasm/proglog_component.wasm");
/** @type {Component} */
let component;

before(async () => {
  execFileSync(join(ROOT, "wasm/build-component"), [join(scratch.path, "wasm")], { stdio: "pipe" });
  component = await new Component(componentFile, newDirectory("component")).start();
});

after(() => {
  component?.stop();
  return scratch.remove();
});

/** @param {string} name */
function newDirectory(name) {
  mkdirSync(join(scratch.path, name));
  return realpathSync(join(scratch.path, name));
}

/** @param {string} cwd @param {string[]} command @param {string} [input] */
function run(cwd, [program = "", ...args], input = "") {
  return spawnSync(program, args, { cwd, input, encoding: "utf8", maxBuffer: 16 << 20 });
}

/** Returns the lines of strace for a command's syncs. @param {string} cwd @param {string[]} command */
function syncsOf(cwd, command) {
  const { status, stderr } = run(cwd, ["strace", "-f", "-y", "--seccomp-bpf", "-e", "trace=fsync,fdatasync", "-o", "calls", ...command]);
  assert.equal(status, 0, stderr);
  return readFileSync(join(cwd, "calls"), "utf8");
}

const HOSTS = {
  "the module in Python": (/** @type {string} */ value) => [PYTHON, example, value],
  "the component in Rust": (/** @type {string} */ value) => [join(TARGET, "debug/wasmtime-example"), componentFile, "orders", value],
};

for (const [name, append] of Object.entries(HOSTS)) {
  test(`${name} syncs its directory, shares a log with the program, and is kept out by a server`, async () => {
    const cwd = newDirectory(name);
    const syncs = syncsOf(cwd, append("first"));
    for (const synced of [cwd, `${cwd}/orders`, `${cwd}/orders/0.store`]) assert.ok(syncs.includes(`<${synced}>`), `${synced}: ${syncs}`);
    run(cwd, [PROGRAM, "append", "orders", "--engine", "native"], "native\n");
    const server = await Server.start(join(cwd, "orders"));
    const refused = run(cwd, append("refused"));
    await server.stop();
    assert.match(refused.stderr, /another writer/);
    assert.match(run(cwd, append("last")).stdout, name.includes("Python") ? /^0 first\n1 native\n2 last\n$/ : /^2 last\n$/);
    assert.equal(run(cwd, [PROGRAM, "tail", "orders", "--engine", "native"]).stdout, "first\nnative\nlast\n");
  });
}

test("the Python example prints a record of 3 MiB, skips a gap, and appends with the real time", () => {
  const cwd = newDirectory("large");
  const large = "x".repeat(3 << 20);
  run(cwd, [PROGRAM, "append", "orders", "--engine", "native"], `${large}\nredacted\n`);
  run(cwd, [PROGRAM, "redact", "orders", "1", "--engine", "native"]);
  const beforeMs = Date.now();
  const { stdout, stderr } = run(cwd, [PYTHON, example, "hello"]);
  assert.equal(stdout.replace(large, "LARGE").slice(0, 100), "0 LARGE\n2 hello\n", stderr);
  const record = JSON.parse(run(cwd, [PROGRAM, "read", "orders", "2", "--json", "--engine", "native"]).stdout);
  assert.ok(beforeMs <= record.timestamp_ms && record.timestamp_ms <= Date.now(), JSON.stringify(record));
});

for (const file of ["example_test.py", "example_fork_test.py"]) {
  test(`the Python class passes ${file}`, () => {
    const command = ["env", `PYTHONPATH=${join(scratch.path, "wasm")}`, PYTHON, join(ROOT, "www/test", file)];
    const { status, stderr } = run(newDirectory(file), command);
    assert.equal(status, 0, stderr);
  });
}

test("the component keeps out a server and itself, until its log is closed", async () => {
  const log = await component.open("locked");
  const serve = () => Server.start(join(component.directory, "locked"), [], undefined, "ignore");
  await assert.rejects(serve(), /ended with/);
  await assert.rejects(component.open("./locked"), { kind: "locked" });
  const reader = await component.open("locked", { readOnly: true });
  await component.call("append", log, new Uint8Array([7]));
  assert.deepEqual((await component.call("read", reader, 0n)).value, new Uint8Array([7]));
  await assert.rejects(component.call("sync", reader), { kind: "read_only" });
  await component.call("close", log);
  await assert.rejects(component.call("sync", log), { kind: "closed" });
  await (await serve()).stop();
});

test("the component refuses a server's stream, an unfinished copy and bad arguments, and keeps no lock then", async () => {
  for (const [name, file] of Object.entries({ stream: "stream.json", copy: "proglog.unfinished" })) {
    mkdirSync(join(component.directory, name));
    writeFileSync(join(component.directory, name, file), "");
    await assert.rejects(component.open(name), { kind: "invalid_argument" });
    assert.deepEqual(readdirSync(join(component.directory, name)), [file]);
  }
  await assert.rejects(component.open("../outside"), { kind: "io" });
  await assert.rejects(component.open("limits", { segmentBytesMax: 0 }), { kind: "invalid_argument" });
  await assert.rejects(component.open("limits", { initialOffset: 2n ** 63n }), { kind: "invalid_argument" });
  mkdirSync(join(component.directory, "limits/0.store"), { recursive: true });
  for (let again = 0; again < 2; again++) await assert.rejects(component.open("limits"), { kind: "io" });
});

test("the component passes the shared vectors, as far as its interface can express them", async () => {
  const directory = join(ROOT, "tests/vectors");
  const nameOf = (/** @type {any} */ step) => (typeof step.do === "string" ? step.do : Object.keys(step.do)[0]);
  const lacks = (/** @type {string} */ key, /** @type {any} */ value) => (key === "batch_remaining" || key === "unchecked" ? undefined : value);
  let count = 0;
  for (const file of readdirSync(directory).filter((it) => it.endsWith(".json"))) {
    // Keep large offsets exact.
    const vector = JSON.parse(readFileSync(join(directory, file), "utf8").replace(/(?<=[:[,] ?)\d{16,}/g, '"$&"'), lacks);
    if (vector.script.some((/** @type {any} */ step) => nameOf(step) === "reset")) continue;
    vector.script = vector.script.filter((/** @type {any} */ step) => !["segments", "verify", "locate", "producer_last"].includes(nameOf(step)));
    assert.deepEqual(await runVector(/** @type {any} */ (component), "vector", vector), [], file);
    count++;
  }
  assert.ok(count >= 38, `${count}`);
});
