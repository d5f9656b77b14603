// Serves the page from its files, so that a reload shows your changes. As with `proglog serve`, the files of page/ are
// at `/`, and the others at their paths. Forwards all other requests to a `proglog serve`. Run it with `npm run dev`.
// The environment variable PROGLOG_URL is the server's URL (default: http://127.0.0.1:8080), PORT the port of the page
// (default: 8081).

import { readFile } from "node:fs/promises";
import { createServer, request } from "node:http";
import { dirname, extname, join, normalize } from "node:path";
import { pipeline } from "node:stream/promises";
import { fileURLToPath } from "node:url";

import { TYPES } from "./static_demo.js";

/** Headers copied from the real server's page, so that the same security policy applies in development. */
const PASSED_ON = ["content-security-policy", "referrer-policy", "x-content-type-options"];

const here = dirname(fileURLToPath(import.meta.url));
const target = new URL(process.env["PROGLOG_URL"] ?? "http://127.0.0.1:8080");
const port = Number(process.env["PORT"] ?? 8081);

/** @param {import("node:http").IncomingMessage} message */
async function fileOf({ method, url = "/", headers }) {
  const { pathname, search } = new URL(url, target);
  if (method !== "GET" || search) return undefined;
  const path = pathname === "/" && headers.accept?.includes("text/html") ? "/index.html" : normalize(pathname);
  const type = TYPES[extname(path)];
  if (!type || path.includes("node_modules")) return undefined;
  const bytes = await readFile(join(here, "page", path))
    .catch(() => readFile(join(here, path)))
    .catch(() => undefined);
  // Resolve the package's name, as the server's bundler does.
  if (bytes && extname(path) === ".js") return { type, bytes: Buffer.from(`${bytes}`.replace(' from "proglog";', ' from "/src/index.js";')) };
  return bytes && { type, bytes };
}

const server = createServer(async (message, response) => {
  const file = await fileOf(message);
  if (file) {
    const page = await fetch(target, { headers: { accept: "text/html" } }).catch(() => undefined);
    for (const name of PASSED_ON) {
      const value = page?.headers.get(name);
      if (value) response.setHeader(name, value);
    }
    // Name the engine as the real server's page does.
    const [engine] = (await page?.text().catch(() => ""))?.match(/data-engine="\w+"/) ?? [];
    if (engine && file.type === TYPES[".html"]) file.bytes = Buffer.from(`${file.bytes}`.replace('data-engine=""', engine));
    response.setHeader("content-type", file.type).setHeader("cache-control", "no-store").end(file.bytes);
    return;
  }
  const { method, url, headers } = message;
  // Make the request look as if it came from the server's own page.
  const sent = { ...headers, host: target.host, ...(headers.origin && { origin: target.origin }) };
  const passed = request(new URL(url ?? "/", target), { method, headers: sent }, (answer) => {
    response.writeHead(answer.statusCode ?? 502, answer.rawHeaders);
    pipeline(answer, response).catch(() => answer.destroy());
  });
  passed.on("error", () => {
    if (response.headersSent) return response.destroy();
    const error = `no server answers at ${target.origin}; run \`make run\`, or set PROGLOG_URL`;
    return response.writeHead(502, { "content-type": "application/json" }).end(JSON.stringify({ error }));
  });
  response.on("close", () => passed.destroy());
  message.pipe(passed);
});

server.on("error", ({ message }) => {
  console.error(`cannot serve the page: ${message}; set PORT to another port`);
  process.exit(1);
});
server.listen(port, "127.0.0.1", () => {
  const address = server.address();
  const bound = typeof address === "object" ? address?.port : port;
  console.log(`The page is at http://127.0.0.1:${bound} and uses the server at ${target.origin}`);
});
