// Prints the licences of the crates in the program and its wasm modules: `node licenses.mjs PLATFORM FEATURES`.
// Without arguments, prints those of the wasm modules alone.

import { execFileSync } from "node:child_process";
import { existsSync, readFileSync, readdirSync } from "node:fs";
import { dirname, join } from "node:path";

const [platform, features] = process.argv.slice(2);
// Only the program's archive has the component.
const WASM = ["wasm32-wasip1", "wasm32-unknown-unknown", ...(platform ? ["wasm32-wasip2"] : [])];
const LICENSE_FILE = /^((un)?licen[cs]e|copying|copyright|notice)(?!.*\.(rs|c|h)$)/i;
/** The C libraries that a cross build links statically, with their licence files in Zig's package. */
const C_LIBRARIES = [
  [/-musl$/, "musl: MIT; https://musl.libc.org", "lib/libc/musl/COPYRIGHT"],
  [/-windows-gnu$/, "mingw-w64: ZPL-2.1; https://www.mingw-w64.org", "lib/libc/mingw/COPYING"],
  [/-(musl|windows-gnu)$/, "libunwind: Apache-2.0 WITH LLVM-exception; https://llvm.org", "lib/libunwind/LICENSE.TXT"],
  [/-(musl|windows-gnu)$/, "Zig's runtime: MIT; https://ziglang.org", "LICENSE"],
];
const ZIG_PYTHON = "target/zig/bin/python3";

const linked = new Set([
  ...(platform ? cratesOf("proglog-host", [platform], "--features", features) : []),
  ...cratesOf("proglog-wasm", WASM),
]);
const filters = [platform, ...WASM].filter(Boolean).map((target) => `--filter-platform=${target}`);
const { packages } = JSON.parse(cargo("metadata", "--format-version=1", "--all-features", ...filters));
// The crates of this repository have no source.
const crates = packages.filter(({ name, version, source }) => source && linked.has(`${name} v${version}`));

/** For each distinct text, its files. */
const texts = new Map();
console.log("proglog contains the Rust standard library (MIT OR Apache-2.0, The Rust Project Developers) and these crates.");
console.log("Their licence files follow, each text once. A crate without one is under the usual text of its licence.\n");
for (const { name, version, license, authors, repository, manifest_path } of crates) {
  console.log(`${name} ${version}: ${[license, authors.join(", "), repository].filter(Boolean).join("; ")}`);
  // Subdirectories have the licences of bundled C code.
  for (const file of licenseFiles(dirname(manifest_path))) addText(`${name}-${version}`, dirname(manifest_path), file);
}
for (const [, line, file] of C_LIBRARIES.filter(([platforms]) => platforms.test(platform))) {
  console.log(line);
  // Zig may be missing if the program was built elsewhere.
  if (!existsSync(ZIG_PYTHON)) continue;
  addText("zig", execFileSync(ZIG_PYTHON, ["-c", "import ziglang; print(*ziglang.__path__)"], { encoding: "utf8" }).trim(), file);
}
const rule = "=".repeat(80);
for (const { text, files } of texts.values()) console.log(`\n${rule}\n${files.join("\n")}\n${rule}\n\n${text}`);

function addText(owner, directory, file) {
  const text = readFileSync(join(directory, file), "utf8").trimEnd();
  const key = text.replace(/\s+/g, "");
  if (!texts.has(key)) texts.set(key, { text, files: [] });
  texts.get(key).files.push(`${owner}/${file}`);
}

/** Returns `NAME vVERSION` of each crate that is linked into a package. */
function cratesOf(name, targets, ...options) {
  options.push(...targets.map((target) => `--target=${target}`));
  return cargo("tree", "--package", name, "--edges=normal,no-proc-macro", "--prefix=none", ...options).match(/^\S+ v\S+/gm);
}

function licenseFiles(directory) {
  return readdirSync(directory, { withFileTypes: true }).flatMap((entry) => {
    if (entry.isDirectory()) return licenseFiles(join(directory, entry.name)).map((file) => `${entry.name}/${file}`);
    return LICENSE_FILE.test(entry.name) ? [entry.name] : [];
  });
}

function cargo(...args) {
  const options = { encoding: "utf8", maxBuffer: Infinity, stdio: ["ignore", "pipe", "inherit"] };
  return execFileSync("cargo", [...args, "--locked", "--quiet", "--color=never"], options);
}
