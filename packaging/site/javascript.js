// Generates the JavaScript reference with TypeDoc, from the type declarations of the npm package.

import { execFileSync } from "node:child_process";
import { cpSync, readFileSync, readdirSync, symlinkSync, writeFileSync } from "node:fs";
import { join } from "node:path";

import { ROOT, STAGE, WORK } from "./pages.js";

const PAGES = "docs/reference/javascript";

/** @returns {import("./pages.js").Entry} */
export function writeJavaScript() {
  const copy = join(WORK, "package");
  const types = join(copy, "dist/types");
  /** @type {{ exports: Record<string, { types?: string }> }} */
  const { exports } = JSON.parse(readFileSync(join(ROOT, "www/package.json"), "utf8"));
  // Workers export nothing, and the inline entries export the same as the ordinary ones.
  const entries = Object.entries(exports).filter(([name, it]) => it.types && !/\/(inline|worker)$/.test(name));
  const modules = new Map(entries.map(([name, it]) => [join(copy, it.types ?? ""), join("proglog", name)]));

  cpSync(join(ROOT, "www/dist/types"), types, { recursive: true });
  symlinkSync(join(ROOT, "www/node_modules"), join(copy, "node_modules"));
  for (const file of readdirSync(types, { recursive: true }).map((name) => `${types}/${name}`).filter((it) => it.endsWith(".ts"))) {
    // JSDoc can only re-export a type as an alias, which TypeDoc would show in place of the type's members.
    const alias = /^export type (\w+)(?:<.*>)? = import\((".*")\)\.\1(?:<[A-Z, ]+>)?;/gm;
    const text = readFileSync(file, "utf8").replace(alias, "import type { $1 } from $2; export type { $1 };");
    writeFileSync(file, modules.has(file) ? `/** @module ${modules.get(file)} */\n${text}` : text);
  }
  const compilerOptions = { strict: true, target: "es2022", module: "preserve", types: [] };
  writeFileSync(join(copy, "tsconfig.json"), JSON.stringify({ compilerOptions }));
  const options = ["--tsconfig", join(copy, "tsconfig.json"), "--out", join(STAGE, PAGES), ...modules.keys()];
  execFileSync(process.execPath, ["node_modules/typedoc/bin/typedoc", ...options], { cwd: join(ROOT, "packaging/site"), stdio: "inherit" });
  return { "JavaScript API": [`${PAGES}/README.md`, ...[...modules.values()].map((name) => ({ [name]: `${PAGES}/${name}.md` }))] };
}
