// Prints the licences of the crates in the program and its wasm modules: `node licenses.mjs PLATFORM FEATURES`.
// Without arguments, prints those of the wasm modules alone.

import { execFileSync } from "node:child_process";
import { readFileSync, readdirSync } from "node:fs";
import { dirname, join } from "node:path";

const [platform, features] = process.argv.slice(2);
// Only the program's archive has the component.
const WASM = ["wasm32-wasip1", "wasm32-unknown-unknown", ...(platform ? ["wasm32-wasip2"] : [])];
const LICENSE_FILE = /^((un)?licen[cs]e|copying|copyright|notice)(?!.*\.(rs|c|h)$)/i;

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
  for (const file of licenseFiles(dirname(manifest_path))) {
    const text = readFileSync(join(dirname(manifest_path), file), "utf8").trimEnd();
    const key = text.replace(/\s+/g, "");
    if (!texts.has(key)) texts.set(key, { text, files: [] });
    texts.get(key).files.push(`${name}-${version}/${file}`);
  }
}
const rule = "=".repeat(80);
for (const { text, files } of texts.values()) console.log(`\n${rule}\n${files.join("\n")}\n${rule}\n\n${text}`);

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
