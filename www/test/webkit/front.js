// A proxy that loads handles.js into each worker of a site, and stores the bytes of its files. Both are on the page's
// origin, so the site's Content Security Policy stays in force.

import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer, request } from "node:http";
import { pipeline } from "node:stream/promises";
import { buffer } from "node:stream/consumers";

/** @import { IncomingMessage, ServerResponse } from "node:http" */

const HANDLES_PATH = "/stand-in/handles.js";
const FILES_PATH = "/stand-in/files/";
const HANDLES = readFileSync(new URL("handles.js", import.meta.url));

/** Starts the proxy on a free port. @param {string} siteUrl */
export async function startFront(siteUrl) {
  /** @type {Map<string, Buffer>} */
  const files = new Map();
  const server = createServer((message, response) => {
    const { url = "/", method } = message;
    if (url === HANDLES_PATH) return response.setHeader("content-type", "text/javascript").end(HANDLES);
    if (!url.startsWith(FILES_PATH)) return forward(message, response, new URL(siteUrl));
    if (method === "GET") return response.end(files.get(url));
    const store = (/** @type {Buffer} */ bytes) => {
      files.set(url, bytes);
      response.end();
    };
    return buffer(message).then(store, () => response.destroy());
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  return server;
}

/**
 * @param {IncomingMessage} message
 * @param {ServerResponse} response
 * @param {URL} site
 */
function forward(message, response, site) {
  const { url: path = "/", method } = message;
  // Make the request look as if it came from the site's own page.
  const headers = { ...message.headers, host: site.host, "accept-encoding": "identity", ...(message.headers.origin && { origin: site.origin }) };
  const forwarded = request(site, { path, method, headers }, (answer) => {
    const isWorker = path.endsWith("/worker.js") && answer.statusCode === 200;
    if (isWorker) delete answer.headers["content-length"];
    response.writeHead(answer.statusCode ?? 502, answer.headers).flushHeaders();
    if (isWorker) response.write(`import "${HANDLES_PATH}"; `);
    pipeline(answer, response).catch(() => answer.destroy());
  });
  forwarded.on("error", () => response.destroy());
  response.on("close", () => forwarded.destroy());
  message.pipe(forwarded);
}
