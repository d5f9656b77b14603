// The name `proglog` belongs to other people on npm, crates.io and PyPI. Checks that no command or dependency in the manual,
// in comments, in messages or in manifests looks up a name of ours there.

import assert from "node:assert/strict";
import { readFileSync, readdirSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { fileURLToPath } from "node:url";

const SELF = fileURLToPath(import.meta.url);
const ROOT = join(SELF, "../../..");
const GENERATED = /^(\.git|\.hypothesis|\.schemathesis|node_modules|target|dist|data|demo|bench-server-.*)$/;

/** A command that fetches packages, up to its end. */
const COMMAND = /\b(?:p?npx|bunx|uvx|pipx|(?:p?npm|yarn|bun|deno|cargo|pip3?|uv|poetry)(?: [-+]\S+| global| tool)* (?:i|b?install|add|exec|x|dlx|create|init|download)) [^`&|;\n]*/g;
/** A name of ours, with or without a version. npm takes a path with one slash and no leading dot for a repository on GitHub. */
const NAME = /^(--package=)?(proglog[\w-]*(@[\d^~a-z][\w.]*|[=<>~[].*)?|[\w-]+\/proglog[^/]*\.tgz)[.,]?$/;
/** Dependencies in Cargo.toml, package.json and requirements.txt, and addresses that serve a registry's packages. */
const REFERENCES = [
  /^[/! ]*proglog[\w-]* = ("[\d^~*=].*|\{(?!.*\b(git|path) =).*\bversion =.*)/gm,
  /"proglog[\w-]*": *"([\d^~*<>=]|latest).*/g,
  /^proglog[\w-]*[=>~]=.*/gm,
  /(npm:|(esm\.sh|unpkg\.com|jsdelivr\.net\/npm|docs\.rs)\/)proglog/g,
];

/** Returns the parts of a text that look up a name of ours. @param {string} text */
function lookups(text) {
  const commands = (text.replaceAll("\\\n", " ").match(COMMAND) ?? []).filter((command) => {
    const words = command.replace(/ #.*/, "").split(/[\s'"]+/);
    return !/^cargo .* --(git|path)\b/.test(command) && words.some((word) => NAME.test(word));
  });
  return [...commands, ...REFERENCES.flatMap((pattern) => text.match(pattern) ?? [])];
}

/** @type {(directory: string) => string[]} */
function filesIn(directory) {
  return readdirSync(directory, { withFileTypes: true }).flatMap((entry) => {
    const path = join(directory, entry.name);
    if (entry.isDirectory()) return GENERATED.test(entry.name) ? [] : filesIn(path);
    return entry.isFile() && path !== SELF ? [path] : [];
  });
}

test("the search finds each kind of lookup", () => {
  for (const text of [
    "run `npx proglog serve`", "npx -y proglog@latest", "npm exec --package=proglog", "npm i vite \\\n proglog-linux-x64", "pnpm dlx proglog",
    "yarn add 'proglog@^0.4'", "npm install vendor/proglog-0.4.0.tgz", "cargo install --locked proglog-host", "cargo add proglog",
    "venv/bin/pip install proglog==0.4", 'proglog = "0.4"', '//! proglog = { version = "0.4" }', '"proglog-win32-x64": "0.4.0"', "npm:proglog",
  ]) assert.equal(lookups(text).length, 1, text);
});

test("no file looks up a name of ours in a registry", () => {
  const files = filesIn(ROOT);
  assert.ok(files.includes(join(ROOT, "packaging/INSTALL.md")));
  assert.deepEqual(files.flatMap((file) => lookups(readFileSync(file, "latin1")).map((it) => `${file}: ${it}`)), []);
});
