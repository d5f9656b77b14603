// Packages the program under test as `make dist` does, and checks that the archives work without Rust.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { createHash } from "node:crypto";
import { existsSync, readFileSync, readdirSync } from "node:fs";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { fileURLToPath } from "node:url";

import { PYTHON } from "./component.js";
import { PROGRAM, Scratch } from "./program.js";

const ROOT = fileURLToPath(new URL("../..", import.meta.url));
const { version } = JSON.parse(readFileSync(join(ROOT, "www/package.json"), "utf8"));

const scratch = new Scratch();
const out = join(scratch.path, "with space");
/** The name of the program's archive, and of the directory in it. */
let name = "";

before(() => {
  execFileSync(join(ROOT, "packaging/dist"), ["with space", PROGRAM], { cwd: scratch.path });
  name = readdirSync(out).find((file) => file.endsWith(".tar.gz"))?.replace(".tar.gz", "") ?? "";
  execFileSync("tar", ["-xzf", join(out, `${name}.tar.gz`)], { cwd: scratch.path });
});

after(() => scratch.remove());

/** @param {string} file */
const unpacked = (file) => readFileSync(join(scratch.path, name, file), "utf8");

test("there are two archives of one version, with their checksums", () => {
  assert.ok(name.startsWith(`proglog-${version}-`), name);
  const archives = [`${name}.tar.gz`, `proglog-${version}.tgz`];
  assert.deepEqual(readdirSync(out).sort(), ["SHA256SUMS", ...archives]);
  const lines = archives.map((file) => `${createHash("sha256").update(readFileSync(join(out, file))).digest("hex")}  ${file}\n`);
  assert.equal(readFileSync(join(out, "SHA256SUMS"), "utf8"), lines.join(""));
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
