// Bundles the package's sources, as most applications do. A tab and its workers then load a few files instead of dozens,
// which is most of a short test's time. The tests of the page, the demo and the packed package load the sources as they are.

import { readFileSync } from "node:fs";
import { relative } from "node:path";
import { fileURLToPath } from "node:url";

import { build } from "esbuild";

const WWW = fileURLToPath(new URL("..", import.meta.url));
/** The files of `src/` that tests import in a browser. They share their modules, so a test can change a class for all. */
const ENTRIES = ["index", "worker", "replica", "replica/worker", "replica/hub", "open_log", "resting_log", "tar"];

/** @type {Promise<Map<string, Uint8Array>> | undefined} */
let files;

/** Returns the bundled files, by the path of their URL. */
export function bundledFiles() {
  return (files ??= bundle());
}

async function bundle() {
  const { outputFiles } = await build({
    absWorkingDir: WWW,
    entryPoints: ENTRIES.map((name) => `src/${name}.js`),
    outdir: "src",
    allowOverwrite: true,
    write: false,
    bundle: true,
    splitting: true,
    format: "esm",
    plugins: [{ name: "urls", setup: ({ onLoad }) => onLoad({ filter: /\.js$/ }, ({ path }) => ({ contents: withOwnUrl(path) })) }],
  });
  return new Map(outputFiles.map(({ path, contents }) => [urlPathOf(path), contents]));
}

/** Returns a file's code, in which relative URLs begin at that file in any bundle. @param {string} path */
function withOwnUrl(path) {
  return readFileSync(path, "utf8").replaceAll("import.meta.url", `new URL("${urlPathOf(path)}", import.meta.url)`);
}

/** @param {string} path */
function urlPathOf(path) {
  return `/${relative(WWW, path)}`;
}
