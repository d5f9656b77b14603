// Runs nginx, HAProxy or Varnish in front of a server.

import { fail } from "node:assert/strict";
import { spawn } from "node:child_process";
import { createSocket } from "node:dgram";
import { once } from "node:events";
import { readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

import { Scratch } from "./program.js";

/** @typedef {"nginx" | "haproxy" | "varnish"} Kind */

/** The minimal configuration that makes each proxy forward requests, with the same addresses as in the manual. */
export const BARE = {
  nginx: "server { listen 80; location / { proxy_pass http://127.0.0.1:8080; } }",
  haproxy: "listen web\n bind :80\n server proglog 127.0.0.1:8080\n",
  varnish: 'vcl 4.1; backend proglog { .host = "127.0.0.1"; .port = "8080"; }',
};

/**
 * Returns the manual's configuration of a proxy.
 *
 * @param {Kind} kind
 * @param {string} [page]
 */
export function documented(kind, page = "operate/proxies") {
  const manual = readFileSync(new URL(`../../docs/${page}.md`, import.meta.url), "utf8");
  return manual.split(`\`\`\`${kind === "varnish" ? "vcl" : kind}\n`)[1]?.split("```")[0] ?? fail(kind);
}

/**
 * Starts a proxy on a free port of 127.0.0.1, and waits until it listens.
 *
 * @param {Kind} kind
 * @param {string} config a configuration that listens on port 80, for a server on port 8080
 * @param {string} serverUrl
 */
export async function startProxy(kind, config, serverUrl) {
  const [scratch, address] = [new Scratch(), `127.0.0.1:${await freePort()}`];
  const [directory, file] = [scratch.path, join(scratch.path, "config")];
  const own = config
    .replace(/listen 80|bind :80/, (line) => line.replace(/:?80/, kind === "nginx" ? `${address} backlog=4096` : address))
    .replace(/(?<=[:"])8080\b/, new URL(serverUrl).port)
    .replace("/var/cache/proglog", join(directory, "cache"));
  const temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map((it) => `${it}_temp_path ${directory}/${it};`);
  // Wrap the configuration in those Debian defaults that affect requests.
  const { program, args, text } = {
    nginx: {
      program: "nginx",
      args: ["-e", "stderr", "-c", file],
      text: `daemon off; master_process off; pid ${directory}/pid; events { worker_connections 4096; }
        http { sendfile on; tcp_nopush on; gzip on; access_log off; ${temporary.join(" ")} ${own} }`,
    },
    haproxy: {
      program: "haproxy",
      args: ["-db", "-n", "100", "-f", file],
      text: `defaults\n mode http\n timeout connect 5000\n timeout client 50000\n timeout server 50000\n${own}`,
    },
    varnish: {
      program: "varnishd",
      args: ["-j", "none", "-F", "-a", address, "-T", "none", "-n", join(directory, "work"), "-s", "malloc,32m", "-f", file],
      text: own,
    },
  }[kind];
  writeFileSync(file, text);
  const env = { ...process.env, PATH: `${process.env["PATH"]}:/usr/sbin` };
  // A thousand readers need more file descriptors than the usual soft limit.
  const script = 'ulimit -n "$(ulimit -H -n)"; exec "$@"';
  const proxy = spawn("sh", ["-c", script, "sh", program, ...args], { env, stdio: ["ignore", "ignore", "pipe"] });
  const exited = once(proxy, "exit");
  let errors = "";
  proxy.stderr.on("data", (data) => (errors += data));
  const origin = `http://${address}`;
  while (!(await fetch(origin).then((it) => it.text().then(() => true), () => false))) {
    if (proxy.exitCode !== null) fail(`${program} has ended; \`make setup\` installs it: ${errors}`);
    await sleep(50);
  }
  const stop = async () => {
    proxy.kill();
    await exited;
    await scratch.remove();
  };
  return { origin, stop };
}

const BLOCK_PORTS = 100;
/** @type {number[]} */
const unusedPorts = [];

/**
 * Returns a port that nobody takes while its server is down. It lies below the ephemeral range, which clients use, and in
 * a block that this process has reserved by binding the block's first port for UDP.
 */
export async function freePort() {
  for (;;) {
    while (unusedPorts.length === 0) await reserveBlock();
    const port = /** @type {number} */ (unusedPorts.shift());
    const server = createServer().listen(port, "127.0.0.1");
    if (await isListening(server)) return once(server.close(), "close").then(() => port);
  }
}

async function reserveBlock() {
  for (let first = 11_000; first < 18_000; first += BLOCK_PORTS) {
    const reservation = createSocket("udp4").bind(first, "127.0.0.1").unref();
    if (await isListening(reservation)) return void unusedPorts.push(...Array.from({ length: BLOCK_PORTS }, (_, at) => first + at));
    reservation.close();
  }
  throw new Error("no free block of ports");
}

/** @param {import("node:events").EventEmitter} socket */
function isListening(socket) {
  return once(socket, "listening").then(() => true, () => false);
}
