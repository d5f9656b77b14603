// An application's backend on 127.0.0.1, which answers the checks of `proglog serve --check`.

import { createHmac, randomBytes } from "node:crypto";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { createServer as createTlsServer } from "node:https";
import { join } from "node:path";
import { text } from "node:stream/consumers";

/** @typedef {{ stream: string, user: string, action: string, batches: { value: string }[][] }} Question */
/**
 * @typedef {(question: Question, response: import("node:http").ServerResponse) => unknown} Judge
 *   returns the JSON body, or writes to `response` itself
 */

/** @type {Judge} */
export const accept = ({ batches }) => ({ verdicts: batches.map(() => ({ ok: true })) });

export class Backend {
  #secret = randomBytes(32);
  #server;
  judge = accept;
  /** @type {Question[]} */
  questions = [];
  url = "";
  secretFile;

  /** @param {string} directory @param {{ key: Buffer, cert: Buffer }} [tls] */
  static async start(directory, tls) {
    const backend = new Backend(directory, tls);
    await once(backend.#server.listen(0, "127.0.0.1"), "listening");
    const { port } = /** @type {import("node:net").AddressInfo} */ (backend.#server.address());
    backend.url = `${tls ? "https" : "http"}://127.0.0.1:${port}/check`;
    return backend;
  }

  /** @param {string} directory @param {{ key: Buffer, cert: Buffer }} [tls] */
  constructor(directory, tls) {
    this.secretFile = join(directory, "check.secret");
    // As during a rotation, the backend knows only one of the secrets.
    writeFileSync(this.secretFile, `${randomBytes(24).toString("base64")}\r\nwhsec_${this.#secret.toString("base64")}\n`);
    this.#server = (tls ? createTlsServer(tls) : createServer()).on("request", (request, response) => void this.#answer(request, response));
    this.#server.keepAliveTimeout = 0;
  }

  /** Returns server options that enable authors, and checks by this backend, for `pattern`. @param {string} pattern */
  options(pattern) {
    return ["--authors", pattern, "--check", `${pattern}=${this.url}`, "--check-secret-file", this.secretFile];
  }

  stop() {
    this.#server.close().closeAllConnections();
  }

  /** @param {import("node:http").IncomingMessage} request @param {import("node:http").ServerResponse} response */
  async #answer(request, response) {
    const [{ headers }, body] = [request, await text(request).catch(() => "")];
    const signature = createHmac("sha256", this.#secret).update(`${headers["webhook-id"]}.${headers["webhook-timestamp"]}.${body}`).digest("base64");
    if (!`${headers["webhook-signature"]}`.split(" ").includes(`v1,${signature}`)) return void response.writeHead(401).end();
    const question = JSON.parse(body);
    this.questions.push(question);
    const json = await this.judge(question, response);
    if (!response.headersSent && !response.destroyed) response.end(JSON.stringify(json));
  }
}
