// Builds dist/: the wasm modules, the code that loads the browser's module, the inline entries (everything in
// one file), and the type declarations. With `--check-size`, it also checks their sizes, which vary with the version of zlib.

import { execFileSync } from "node:child_process";
import { readFileSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import { basename, dirname, join } from "node:path";
import { fileURLToPath } from "node:url";
import { gzipSync } from "node:zlib";

/** Baseline size of the browser's wasm module, gzipped. */
const GZIPPED_BYTES = 232_500;
/** How many bytes larger than `GZIPPED_BYTES` the module may be. If you raise either number, say why in the commit. */
const GROWTH_BYTES_MAX = 2_000;
/** How many more bytes, gzipped, a page may load for a replica than for a log. */
const REPLICA_BYTES_MAX = 33_700;

/** The wasm features that the compiler uses. Every browser with OPFS sync access handles has them. */
const FEATURES = [
  "bulk-memory",
  "multivalue",
  "mutable-globals",
  "nontrapping-float-to-int",
  "reference-types",
  "sign-ext",
  "simd",
];

const { build } = await import("esbuild").catch(() => {
  console.error("the build's dependencies are not installed; run: npm ci");
  process.exit(1);
});

const here = dirname(fileURLToPath(import.meta.url));
const dist = join(here, "dist");
rmSync(dist, { recursive: true, force: true });
console.log("Compiling the wasm modules (a minute or two the first time)");
// `make test` sets this variable to the prebuilt Cargo example `npm`, so that Cargo need not run.
const built = process.env["PROGLOG_MODULES_BIN"];
const cargo = ["run", "--quiet", "--package", "proglog-modules", "--example", "npm", "--"];
execFileSync(built ?? "cargo", [...(built ? [] : cargo), dist], { cwd: dirname(here), stdio: "inherit" });
writeFileSync(
  join(dist, "proglog.d.ts"),
  `export { Directory } from "../src/module.js";
export default function init(options: { module_or_path: URL | string | Response }): Promise<import("../src/exports.js").Exports>;
`,
);
optimize("proglog_bg.wasm");
await bundleInline();
declareTypes();
if (!process.argv.includes("--check-size")) process.exit();

const growth = sizeOf("proglog_bg.wasm") - GZIPPED_BYTES;
sizeOf("proglog_wasi.wasm");
sizeOf("inline.js");
sizeOf("replica.js");
if (growth > GROWTH_BYTES_MAX) {
  console.error(`the module has grown by ${growth} bytes; make it smaller or, if the growth is intended, raise GZIPPED_BYTES in build.js`);
  process.exitCode = 1;
}
await checkReplicaSize();

/** Prints the size of the replica's JavaScript, minified and gzipped. It uses the same wasm module as a log. */
async function checkReplicaSize() {
  const gzipped = async (/** @type {string[]} */ ...files) => {
    const contents = files.map((file, n) => `export * as m${n} from "./src/${file}";`).join("");
    const { outputFiles } = await build({ stdin: { contents, resolveDir: here }, bundle: true, write: false, minify: true, format: "esm", target: "es2022" });
    return gzipSync(outputFiles[0]?.contents ?? "", { level: 9 }).length;
  };
  const log = (await gzipped("index.js")) + (await gzipped("worker.js"));
  const replica = (await gzipped("replica.js")) + (await gzipped("replica/worker.js"));
  const own = (await gzipped("index.js", "worker.js", "replica.js", "replica/worker.js")) - (await gzipped("index.js", "worker.js"));
  console.log(`A page and its worker load ${replica} bytes of gzipped JavaScript for a replica, ${replica - log} more than for a log; ${own} are code that a log does not need`);
  if (replica - log <= REPLICA_BYTES_MAX) return;
  console.error("the replica has grown too much; make it smaller");
  process.exitCode = 1;
}

/**
 * Makes a module smaller with binaryen's wasm-opt.
 *
 * @param {string} name the module's file in dist/
 */
function optimize(name) {
  const wasmOpt = join(here, "node_modules/binaryen/bin/wasm-opt");
  const features = FEATURES.map((feature) => `--enable-${feature}`);
  const path = join(dist, name);
  execFileSync(process.execPath, [wasmOpt, "-Oz", "--converge", ...features, path, "-o", path], { stdio: "inherit" });
}

/**
 * Bundles each browser entry into one file. The file embeds the worker's source, which embeds the gzipped wasm module.
 */
async function bundleInline() {
  const wasm = gzipSync(readFileSync(join(dist, "proglog_bg.wasm")), { level: 9 }).toString("base64");
  for (const [file, entry, worker] of [["inline.js", "index.js", "worker.js"], ["replica.js", "replica.js", "replica/worker.js"]]) {
    const text = await bundle(`src/${worker}`, { "proglog:wasm": wasm });
    writeFileSync(join(dist, `${file}`), await bundle(`src/${entry}`, { "proglog:worker": text }));
  }
}

/**
 * Bundles a file. Replaces its imports of spawn.js and wasm.js by spawn.inline.js and wasm.inline.js.
 *
 * @param {string} entry
 * @param {Record<string, string>} texts the strings that the .inline.js files import, by module specifier
 * @returns {Promise<string>}
 */
async function bundle(entry, texts) {
  const { outputFiles } = await build({
    entryPoints: [join(here, entry)],
    bundle: true,
    write: false,
    minify: true,
    format: "esm",
    target: "es2022",
    legalComments: "none",
    plugins: [
      {
        name: "inline",
        setup({ onResolve, onLoad }) {
          onResolve({ filter: /\/(spawn|wasm)\.js$/ }, ({ path }) => ({
            path: join(here, "src", basename(path).replace(".js", ".inline.js")),
          }));
          onResolve({ filter: /^proglog:/ }, ({ path }) => ({ path, namespace: "text" }));
          onLoad({ filter: /./, namespace: "text" }, ({ path }) => ({ contents: texts[path] ?? "", loader: "text" }));
        },
      },
    ],
  });
  const [output] = outputFiles;
  if (!output) throw new Error(`esbuild made no bundle of ${entry}`);
  return output.text;
}

/** Writes the type declarations of the entry points and of the files that they import. */
function declareTypes() {
  const compiler = join(here, "node_modules/typescript/bin/tsc");
  execFileSync(process.execPath, [compiler, "--project", join(here, "tsconfig.types.json")], { stdio: "inherit" });
  const types = join(dist, "types");
  const needed = new Set(["index", "node", "replica", "changes", "node/server", "worker", "adapters/ai", "adapters/yjs", "adapters/tanstack-db", "adapters/react", "adapters/hooks"].map((entry) => join(types, `src/${entry}.d.ts`)));
  for (const file of needed) {
    const imports = readFileSync(file, "utf8").matchAll(/["'](\.[^"']*)\.js["']/g);
    for (const [, path = ""] of imports) needed.add(join(dirname(file), `${path}.d.ts`));
  }
  for (const entry of readdirSync(types, { recursive: true, withFileTypes: true })) {
    const file = join(entry.parentPath, entry.name);
    if (entry.isFile() && !needed.has(file)) rmSync(file);
  }
}

/**
 * Prints the size of a file in dist/.
 *
 * @param {string} name
 * @returns {number} its gzipped size in bytes
 */
function sizeOf(name) {
  const bytes = readFileSync(join(dist, name));
  const gzipped = gzipSync(bytes, { level: 9 }).length;
  console.log(`dist/${name}: ${bytes.length} bytes, ${gzipped} gzipped`);
  return gzipped;
}
