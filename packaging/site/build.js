// Builds the manual's site in target/site, and fails if a link or an anchor is broken. `make docs` first builds what it
// needs: the program, the npm package and rustdoc's pages. Usage: PROGLOG_BIN=PROGRAM node build.js RUSTDOC_DIRECTORY

import { spawnSync } from "node:child_process";
import { cpSync, readFileSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { delimiter, dirname, join, resolve } from "node:path";
import { stripVTControlCharacters } from "node:util";

import { writeDemo } from "../../www/static_demo.js";
import { writeCommands } from "./commands.js";
import { writeJavaScript } from "./javascript.js";
import { ROOT, STAGE, WORK, readContents, stageManual, stagePage } from "./pages.js";
import { writeServer } from "./server.js";

const REFERENCE = "docs/reference/README.md";
const [program, rustdoc] = [process.env["PROGLOG_BIN"], process.argv[2]];
if (!program || !rustdoc) throw new Error("the program or rustdoc's directory is not given; run `make docs`");

// `startServer` finds the program on the PATH.
process.env["PATH"] = dirname(resolve(program)) + delimiter + process.env["PATH"];

rmSync(WORK, { recursive: true, force: true });
stageManual();
await writeDemo(join(STAGE, "demo"), "../docs/index.html");
cpSync(join(ROOT, "packaging/site/style.css"), join(STAGE, "style.css"));
cpSync(rustdoc, join(STAGE, "rust"), { recursive: true, filter: (path) => !/\.(json|md)$/.test(path) });
const reference = [...writeCommands(program), ...(await writeServer()), writeJavaScript(), { "Rust API": "rust/proglog/index.html" }];

// In the repository, the reference's overview cannot link to generated pages. Here their titles become links.
let overview = readFileSync(join(STAGE, REFERENCE), "utf8");
for (const [title, target] of reference.flatMap((entry) => Object.entries(entry))) {
  overview = overview.replace(`**${title}**`, `[${title}](../../${[target].flat()[0]})`);
}
stagePage(REFERENCE, overview);

const nav = [{ Home: "README.md" }, { Contents: "docs/README.md" }, { "Live demo": "demo/index.html" }, ...readContents({ [REFERENCE]: reference })];
const settings = join(WORK, "zensical.yml");
writeFileSync(settings, `${readFileSync(join(ROOT, "packaging/site/zensical.yml"), "utf8")}nav: ${JSON.stringify(nav)}\n`);
const zensical = spawnSync(join(ROOT, "target/zensical/bin/zensical"), ["build", "--strict", "--config-file", settings], { cwd: WORK, maxBuffer: Infinity });
if (zensical.error) throw zensical.error;
if (zensical.status !== 0) {
  // Zensical colours each character, even in a log file.
  console.error(stripVTControlCharacters(`${zensical.stdout}${zensical.stderr}`));
  console.error(`cannot build the site; correct the problems above, whose line numbers refer to the copies in ${STAGE}`);
  process.exit(1);
}

rmSync(join(ROOT, "target/site"), { recursive: true, force: true });
renameSync(join(WORK, "site"), join(ROOT, "target/site"));
console.log("==> The site is in target/site. To read it, run: python3 -m http.server --bind 127.0.0.1 --directory target/site");
