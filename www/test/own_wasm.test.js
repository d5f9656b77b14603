// Runs the programs of wasm/examples/wasmtime that bring their own WebAssembly: a guest that uses the crate `proglog`,
// its host, and a program that uses wasmtime beside the sandbox. `make host-examples` builds them.

import assert from "node:assert/strict";
import { execFileSync, spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, readFileSync, readdirSync, realpathSync } from "node:fs";
import { join } from "node:path";
import { after, test } from "node:test";
import { fileURLToPath } from "node:url";

import { PYTHON } from "./component.js";
import { PROGRAM, Scratch, Server } from "./program.js";

const ROOT = fileURLToPath(new URL("../..", import.meta.url));
const TARGET = execFileSync(join(ROOT, ".ci/target"), { encoding: "utf8" }).trim();
const HOST = join(TARGET, "debug/example-host");
const GUEST = join(TARGET, "wasm32-wasip1/debug/example-guest.wasm");
const CHECKS = join(TARGET, "wasm32-wasip1/debug/examples/checks.wasm");

const IN_NODE = `
const wasi = new (require("node:wasi").WASI)({ version: "preview1", preopens: { "/log": process.argv[2] } });
const module = new WebAssembly.Module(fs.readFileSync(process.argv[1]));
process.exitCode = wasi.start(new WebAssembly.Instance(module, wasi.getImportObject()));`;

const IN_WASMTIME = `
import sys, wasmtime
store, wasi = wasmtime.Store(), wasmtime.WasiConfig()
wasi.inherit_stdin(), wasi.inherit_stdout(), wasi.inherit_stderr(), wasi.preopen_dir(sys.argv[2], "/log")
store.set_wasi(wasi)
linker = wasmtime.Linker(store.engine)
linker.define_wasi()
linker.instantiate(store, wasmtime.Module.from_file(store.engine, sys.argv[1])).exports(store)["_start"](store)`;

/** Hosts that know nothing of logs, and what a log reports that it lacks there. */
const STOCK_HOSTS = {
  "node:wasi": { command: [process.execPath, "--no-warnings", "-e", IN_NODE], limitations: "[]\n" },
  wasmtime: { command: [PYTHON, "-c", IN_WASMTIME], limitations: "[DirectorySync]\n" },
};

const scratch = new Scratch();
after(() => scratch.remove());

/** @param {string} name */
function pathOf(name) {
  return join(realpathSync(scratch.path), name.replace(":", "-"));
}

/** @param {string[]} command @param {string} [input] */
function run([program = "", ...args], input = "") {
  return spawnSync(program, args, { input, encoding: "utf8" });
}

/** Returns the output of a command that must succeed. @param {string[]} command @param {string} [input] */
function printed(command, input) {
  const { status, stdout, stderr } = run(command, input);
  assert.equal(status, 0, stderr);
  return stdout;
}

for (const order of [["own", "log", "own", "log"], ["log", "own", "log"]]) {
  test(`the sandbox works in a program with more features of wasmtime, and with traps: ${order.join(", ")}`, () => {
    const command = ["env", "WASMTIME_BACKTRACE_DETAILS=1", join(TARGET, "debug/beside-sandbox"), pathOf(order.join("-")), ...order];
    assert.equal(printed(command), `${order[0] === "own" ? "trapped\n" : ""}0\ntrapped\n1\n`);
  });
}

for (const [name, { command, limitations }] of Object.entries(STOCK_HOSTS)) {
  test(`a guest in ${name} reads beside a native writer, and cannot write by accident`, async (t) => {
    const directory = pathOf(`beside-${name}`);
    printed([PROGRAM, "append", directory, "--engine", "native"], "first\n");
    const server = await Server.start(directory, ["--engine", "native"]);
    t.after(() => server.stop());
    printed([PROGRAM, "append", server.url], "second\n");
    assert.match(printed([...command, CHECKS, directory], "unlocked"), /^(cannot lock \/log.*FsBackend::open_locked_by_host.*\n){6}$/);
    assert.ok(!readdirSync(directory).includes("new"));
    assert.equal(printed([...command, CHECKS, directory], "read"), "first\nsecond\n");
  });

  test(`a guest in ${name} has a clock, and maintains its log without threads`, () => {
    const directory = pathOf(`alone-${name}`);
    mkdirSync(directory);
    assert.equal(printed([...command, CHECKS, directory], "write"), limitations);
    assert.equal(printed([PROGRAM, "tail", directory, "--from", "41", "--engine", "native"]), "last\n");
  });
}

test("the guide's host is kept out by another writer, keeps others out, and syncs the directory", async (t) => {
  const [directory, calls] = [pathOf("orders"), pathOf("calls")];
  const append = [PROGRAM, "append", directory, "--engine", "native"];
  printed(append, "native\n");
  const server = await Server.start(directory, ["--engine", "native"]);
  const refused = run([HOST, GUEST, directory], "refused\n");
  await server.stop();
  assert.match(refused.stderr, /another writer/);

  const traced = ["-f", "-y", "--seccomp-bpf", "-e", "trace=fsync", "-o", calls, HOST, GUEST, directory];
  const host = spawn("strace", traced, { stdio: ["pipe", "pipe", "inherit"] });
  const exited = once(host, "exit");
  t.after(() => host.stdin.end());
  host.stdin.write("guest\n");
  assert.equal(String(await Promise.race([once(host.stdout, "data"), exited])), "1\n");
  assert.match(run(append, "refused\n").stderr, /another writer/);
  host.stdin.end();
  assert.deepEqual(await exited, [0, null]);

  assert.ok(readFileSync(calls, "utf8").includes(`<${directory}>`));
  printed(append, "last\n");
  assert.equal(printed([PROGRAM, "tail", directory, "--engine", "native"]), "native\nguest\nlast\n");
});

test("the guide shows the guest that is tested", () => {
  const shown = readFileSync(join(ROOT, "docs/embed/guest.md"), "utf8").match(/```rust\n(.*?)```/s)?.[1];
  assert.equal(shown, readFileSync(join(ROOT, "wasm/examples/wasmtime/guest/src/main.rs"), "utf8"));
});
