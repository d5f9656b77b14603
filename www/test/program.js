// Runs the program `proglog` for the tests.

import { fail } from "node:assert/strict";
import { spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, writeFileSync } from "node:fs";
import { rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";

import "./environment.js";

export const PROGRAM =
  process.env["PROGLOG_BIN"] ?? fail("set PROGLOG_BIN to the program `proglog`, or run `make test`");

/** A new temporary directory for a test's files. */
export class Scratch {
  path = mkdtempSync(join(tmpdir(), "proglog-"));

  async remove() {
    // Retry, and only warn on failure: a browser's child processes may still write files just after it exits.
    const how = { recursive: true, force: true, maxRetries: 20, retryDelay: 100 };
    await rm(this.path, how).catch((error) => console.warn(`${this.path} stays: ${error}`));
  }
}

/** A running `proglog serve` on a free port. */
export class Server {
  #process;
  #exited;
  #directory;
  /** @type {import("node:child_process").ChildProcess[]} */
  #proxies = [];

  /** The server's URL, with a slash at the end. */
  url = "";
  /** The URL of `proglog serve` itself. It equals `url` unless {@link Server.serveFiles} was called. */
  ownUrl = "";

  /**
   * Starts a server, and waits until it listens.
   *
   * @param {string} directory the log's directory
   * @param {string[]} [args] further arguments
   * @param {string} [listen] the address to listen on
   * @param {"inherit" | "ignore"} [stderr]
   * @param {string} [program]
   */
  static async start(directory, args = [], listen = "127.0.0.1:0", stderr = "inherit", program = PROGRAM) {
    const server = new Server(directory, args, listen, stderr, program);
    for await (const line of createInterface({ input: server.#process.stdout })) {
      const url = line.match(/http:\/\/127\.0\.0\.1:\d+/);
      if (!url) continue;
      server.url = server.ownUrl = `${url[0]}/`;
      return server;
    }
    throw new Error(`proglog serve ended with ${await server.#exited} before it listened`);
  }

  /**
   * @param {string} directory
   * @param {string[]} args
   * @param {string} listen
   * @param {"inherit" | "ignore"} stderr
   * @param {string} program
   */
  constructor(directory, args, listen, stderr, program) {
    this.#directory = directory;
    this.#process = spawn(program, ["serve", "--dir", directory, "--listen", listen, ...args], {
      stdio: ["ignore", "pipe", stderr],
    });
    this.#exited = once(this.#process, "exit");
  }

  /** Puts dev.js in front of the server, so that `url` serves the page's source files instead of the embedded page. */
  async serveFiles() {
    const dev = spawn(process.execPath, [fileURLToPath(new URL("../dev.js", import.meta.url))], {
      env: { ...process.env, PROGLOG_URL: this.ownUrl, PORT: "0" },
      stdio: ["ignore", "pipe", "inherit"],
    });
    this.#proxies.push(dev);
    const [line] = await once(createInterface({ input: dev.stdout }), "line");
    this.url = `${line.match(/http:\/\/127\.0\.0\.1:\d+/)?.[0] ?? fail(line)}/`;
  }

  /** Stops the server, and returns its exit code. */
  async stop() {
    const code = await this.#end("SIGTERM");
    // On Windows, every signal kills.
    return process.platform === "win32" ? spawnSync(PROGRAM, ["checkpoint", this.#directory]).status : code;
  }

  /** Stops the server as Ctrl-C does, and returns its exit code. */
  interrupt() {
    return this.#end("SIGINT");
  }

  /** Kills the server, so that it cannot close its log. */
  kill() {
    return this.#end("SIGKILL");
  }

  /** @param {NodeJS.Signals} signal */
  async #end(signal) {
    for (const proxy of this.#proxies) proxy.kill();
    this.#process.kill(signal);
    const [code] = await this.#exited;
    return code;
  }
}

/**
 * @param {string} directory
 * @param {string} config the name of a configuration file in `directory`
 */
export function spawnNats(directory, config) {
  const installed = fileURLToPath(new URL("../../target/nats/bin/nats-server", import.meta.url));
  return spawn(process.env["NATS_SERVER"] ?? installed, ["-c", config], { cwd: directory });
}

/**
 * Starts a NATS server on a free port. Returns the options that `proglog` needs for it.
 *
 * @param {string} directory a directory for its files
 */
export async function startNats(directory) {
  const config = "host: 127.0.0.1, port: -1, jetstream { store_dir: nats, sync_interval: always }";
  writeFileSync(join(directory, "nats.conf"), config);
  const nats = spawnNats(directory, "nats.conf");
  for await (const line of createInterface({ input: nats.stderr })) {
    const address = line.match(/client connections on (\S+)/)?.[1];
    if (address) return { args: ["--nats-url", address, "--nats-assume-synced"], stop: () => nats.kill("SIGKILL") };
  }
  throw new Error("nats-server ended before it listened");
}

/**
 * Imports these records with the native engine, and returns the store file that it writes.
 *
 * @param {string} directory a directory that does not exist yet
 * @param {{ value: Uint8Array | string, key?: string, timestampMs: number }[]} records
 * @returns {Buffer}
 */
export function nativeStore(directory, records) {
  const lines = records.map(({ value, key, timestampMs }, offset) =>
    // The lines have no `appended_ms`, so the import uses each record's timestamp as its append time.
    JSON.stringify({
      offset,
      timestamp_ms: timestampMs || undefined,
      key: key ? Buffer.from(key).toString("base64") : undefined,
      value: Buffer.from(value).toString("base64"),
    }),
  );
  const { status, stderr } = spawnSync(PROGRAM, ["import", directory, "--engine", "native"], {
    input: `${lines.join("\n")}\n`,
    encoding: "utf8",
  });
  if (status !== 0) throw new Error(`proglog import ended with ${status}: ${stderr}`);
  return readFileSync(join(directory, "0.store"));
}
