// Builds the server's page as static files that need no server, and serves such files.

import { once } from "node:events";
import { cp, readFile, writeFile } from "node:fs/promises";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { dirname, extname, join } from "node:path";
import { fileURLToPath } from "node:url";

import { build } from "esbuild";

/** The media types of the page's files. @type {Record<string, string>} */
export const TYPES = {
  ".html": "text/html; charset=utf-8",
  ".js": "text/javascript; charset=utf-8",
  ".css": "text/css; charset=utf-8",
  ".svg": "image/svg+xml",
  ".wasm": "application/wasm",
};

const here = dirname(fileURLToPath(import.meta.url));

/**
 * Bundles the page with the npm package, which must have been built. The files refer to each other by relative URLs,
 * and have the same paths as on the server.
 *
 * @param {string} directory an absolute path
 * @param {string} [manualUrl] the manual's URL, if it is published with the demo. Otherwise the page says where to find it
 */
export async function writeDemo(directory, manualUrl) {
  await build({
    absWorkingDir: here,
    entryPoints: { "page/main": "./page/main.js", "src/worker": "proglog/worker" },
    outdir: directory,
    bundle: true,
    minify: true,
    format: "esm",
    target: "es2022",
    // Resolve "proglog" through the exports of package.json, as an app's bundler does, and not through tsconfig.json.
    conditions: ["production"],
    tsconfigRaw: {},
    // Without a server, the page never loads these views.
    external: ["./page/demo.js", "./page/streams.js"],
  });
  await cp(createRequire(import.meta.url).resolve("proglog/proglog.wasm"), join(directory, "dist/proglog_bg.wasm"));
  for (const name of ["style.css", "icon.svg"]) await cp(join(here, "page", name), join(directory, name));
  let html = await readFile(join(here, "page/index.html"), "utf8");
  if (manualUrl) html = html.replace('href="#manual"', `href="${manualUrl}"`).replace(/<footer id="manual"[^]*<\/footer>/, "");
  await writeFile(join(directory, "index.html"), html.replace('data-engine=""', 'data-engine="none"'));
}

/**
 * Serves a directory's files on 127.0.0.1.
 *
 * @param {string} directory
 * @param {number} port
 */
export async function serveFiles(directory, port) {
  const server = createServer(async ({ url }, response) => {
    try {
      // Parsing the URL removes all `..` segments.
      const path = new URL(`http://localhost${url}`).pathname.replace(/\/$/, "/index.html");
      const bytes = await readFile(join(directory, path));
      response.writeHead(200, { "content-type": TYPES[extname(path)] ?? "application/octet-stream", "cache-control": "no-cache" }).end(bytes);
    } catch {
      response.writeHead(404).end();
    }
  });
  await once(server.listen(port, "127.0.0.1"), "listening");
  return server;
}
