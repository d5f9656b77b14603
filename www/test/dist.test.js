// Packages the program under test as `make dist` does, and checks that the archives work without Rust.

import assert from "node:assert/strict";
import { execFileSync, spawnSync } from "node:child_process";
import { createHash } from "node:crypto";
import { existsSync, readFileSync, readdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { fileURLToPath } from "node:url";

import { PYTHON } from "./component.js";
import { PROGRAM, Scratch } from "./program.js";
import { testProject } from "./project.js";

const ROOT = fileURLToPath(new URL("../..", import.meta.url));
const { version } = JSON.parse(readFileSync(join(ROOT, "www/package.json"), "utf8"));

const scratch = new Scratch();
const out = join(scratch.path, "with space");
/** The name of the program's archive, and of the directory in it. */
let name = "";
const DIST = join(ROOT, "packaging/dist");
/** A Linux that is not this machine's. */
const [LINUX, LINUX_CPU] = process.arch === "arm64" ? ["x86_64-unknown-linux-musl", "x64"] : ["aarch64-unknown-linux-musl", "arm64"];
const WINDOWS = "x86_64-pc-windows-gnu";

before(() => {
  execFileSync(DIST, ["with space", PROGRAM], { cwd: scratch.path });
  name = readdirSync(out).find((file) => file.endsWith(".tar.gz"))?.replace(".tar.gz", "") ?? "";
  execFileSync("tar", ["-xzf", join(out, `${name}.tar.gz`)], { cwd: scratch.path });
  writeFileSync(join(scratch.path, "foreign"), "cannot run here");
  execFileSync(DIST, ["with space", `${LINUX}=foreign`, `${WINDOWS}=foreign`], { cwd: scratch.path });
});

after(() => scratch.remove());

/** @param {string} file */
const unpacked = (file) => readFileSync(join(scratch.path, name, file), "utf8");

test("each program has two archives, and one file has the checksums of both runs", () => {
  assert.ok(name.startsWith(`proglog-${version}-`), name);
  const own = `${process.platform}-${process.arch}${name.includes("-gnu") ? "-glibc" : ""}`;
  const archives = [
    ...[`${name}.tar.gz`, `proglog-${version}-${LINUX}.tar.gz`, `proglog-${version}-${WINDOWS}.zip`, `proglog-${version}.tgz`],
    ...[own, `linux-${LINUX_CPU}`, "win32-x64"].map((system) => `proglog-${system}-${version}.tgz`),
  ].sort();
  assert.deepEqual(readdirSync(out).sort(), ["SHA256SUMS", ...archives]);
  const lines = archives.map((file) => `${createHash("sha256").update(readFileSync(join(out, file))).digest("hex")}  ${file}\n`);
  assert.deepEqual(readFileSync(join(out, "SHA256SUMS"), "utf8").split(/^/m).sort(), lines.sort());
  const listed = execFileSync("tar", ["-tzf", `proglog-${version}.tgz`], { cwd: out, encoding: "utf8" });
  assert.match(listed, /^package\/dist\/proglog_bg\.wasm$/m);
  assert.match(listed, /^package\/dist\/proglog_wasi\.wasm$/m);
  const forHosts = ["example.py", "log.proto", "proglog.wit", "proglog_component.wasm", "proglog_wasi.wasm"];
  assert.deepEqual(readdirSync(join(scratch.path, name, "wasm")).sort(), forHosts);
});

test("the program runs, and has its manual pages and completions", () => {
  const program = join(scratch.path, name, "bin/proglog");
  const run = (/** @type {string[]} */ ...args) =>
    execFileSync(program, args, { cwd: scratch.path, env: {}, input: "one\n", encoding: "utf8" });
  run("append", "log", "--engine", "native");
  assert.equal(run("read", "log", "0", "--engine", "native"), "one\n");
  assert.equal(unpacked("share/man/man1/proglog.1"), run("man"));
  assert.equal(unpacked("share/man/man1/proglog-serve.1"), run("man", "serve"));
  assert.equal(unpacked("share/bash-completion/completions/proglog"), run("completions", "bash"));
  assert.equal(unpacked("share/zsh/site-functions/_proglog"), run("completions", "zsh"));
  assert.equal(unpacked("share/fish/vendor_completions.d/proglog.fish"), run("completions", "fish"));

  // Validate the systemd unit's options without starting a server: unknown options fail even with --help.
  const [, unit = ""] = unpacked("proglog.service").match(/^ExecStart=\/usr\/local\/bin\/proglog (.*)/m) ?? [];
  assert.match(run(...unit.split(" "), "--help"), /Usage: proglog serve/);
});

test("the Python example runs from the archive", () => {
  const example = join(name, "wasm/example.py");
  assert.equal(execFileSync(PYTHON, [example, "hello"], { cwd: scratch.path, encoding: "utf8" }), "0 hello\n");
});

test("the instructions name the oldest system, and files that exist", () => {
  const instructions = unpacked("INSTALL.md");
  assert.doesNotMatch(instructions, /@[A-Z]+@/);
  assert.match(instructions, /needs (Linux with glibc 2\.\d+ or later|macOS \d+\.\d+ or later|Linux),/);
  const copied = [...instructions.matchAll(/^sudo cp (?:-\w+ )?(.*) \//gm)].flatMap(([, files = ""]) => files.split(" "));
  assert.deepEqual(copied.filter((file) => existsSync(join(scratch.path, name, file))), ["bin", "share", "proglog.service"]);
});

test("the licences are those of all features and of the wasm modules, and not those of the tests", () => {
  assert.equal(unpacked("LICENSE"), readFileSync(join(ROOT, "LICENSE"), "utf8"));
  const licenses = unpacked("THIRD-PARTY-LICENSES");
  for (const crate of ["wasmtime", "rustls", "tonic", "async-nats", "js-sys", "wit-bindgen"]) {
    assert.match(licenses, new RegExp(`^${crate} \\d\\S*: \\w`, "m"));
  }
  assert.match(licenses, /^ring-\S+\/third_party\/fiat\/LICENSE$/m);
  assert.match(licenses, /Apache License\s+Version 2\.0/);
  assert.doesNotMatch(licenses, /^(rcgen|proglog\S*) \d/m);
});

test("the npm package has the licences of the wasm modules alone", () => {
  const args = ["-xzOf", `proglog-${version}.tgz`, "package/dist/THIRD-PARTY-LICENSES"];
  const licenses = execFileSync("tar", args, { cwd: out, encoding: "utf8" });
  assert.match(licenses, /^js-sys \d\S*: \w/m);
  assert.doesNotMatch(licenses, /^wasmtime \d/m);
});

test("another system's archive has its program, instructions and licences", () => {
  const [linux, windows] = [`proglog-${version}-${LINUX}`, `proglog-${version}-${WINDOWS}`];
  execFileSync("tar", ["-xzf", join(out, `${linux}.tar.gz`)], { cwd: scratch.path });
  execFileSync(PYTHON, ["-m", "zipfile", "-e", join(out, `${windows}.zip`), scratch.path]);
  for (const file of [`${linux}/bin/proglog`, `${windows}/bin/proglog.exe`]) assert.equal(unpacked(`../${file}`), "cannot run here");
  assert.equal(unpacked(`../${linux}/share/man/man1/proglog.1`), unpacked("share/man/man1/proglog.1"));
  assert.deepEqual(readdirSync(join(scratch.path, windows)).sort(), ["INSTALL.md", "LICENSE", "THIRD-PARTY-LICENSES", "alerts.yml", "bin", "wasm"]);
  const found = (/** @type {string} */ file, /** @type {RegExp} */ words) =>
    [linux, windows].map((it) => [...new Set(unpacked(`../${it}/${file}`).match(words))].join());
  assert.deepEqual(found("INSTALL.md", /needs \w+|sudo|PowerShell|Prometheus/g), ["needs Linux,sudo,Prometheus", "needs Windows,PowerShell,Prometheus"]);
  assert.deepEqual(found("THIRD-PARTY-LICENSES", /^(windows-sys(?= )|(musl|mingw-w64)(?=:))/gm), ["musl", "windows-sys,mingw-w64"]);
});

test("a program's npm archive names its system, and has no script or dependency", () => {
  for (const [os, cpu] of [["linux", LINUX_CPU], ["win32", "x64"]]) {
    const text = execFileSync("tar", ["-xzOf", `proglog-${os}-${cpu}-${version}.tgz`, "package/package.json"], { cwd: out, encoding: "utf8" });
    const expected = { name: `proglog-${os}-${cpu}`, version, description: "", license: "MIT", private: true, os: [os], cpu: [cpu], preferUnplugged: true };
    assert.deepEqual({ ...JSON.parse(text), description: "" }, expected);
  }
});

test("an unknown target, and macOS without its SDK, are refused", () => {
  const refusal = (/** @type {string} */ target) => {
    const { status, stdout, stderr } = spawnSync(DIST, [out, target], { env: { ...process.env, SDKROOT: "" }, encoding: "utf8" });
    assert.deepEqual([status, stdout], [1, ""]);
    return stderr;
  };
  assert.match(refusal("windows"), /unknown target windows.* x86_64-pc-windows-gnu/);
  if (process.platform !== "darwin") assert.match(refusal("aarch64-apple-darwin"), /set SDKROOT/);
});

test("an ordinary user's project gets its server from the npm archives", (t) => testProject(t, out));
