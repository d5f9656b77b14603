// A real server, and replicas in Node.js, for replica.test.js and device.test.js.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { cpSync, readFileSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import { request } from "node:http";
import { join } from "node:path";
import { text as readText } from "node:stream/consumers";
import { after, afterEach, before } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Replica } from "../src/node/replica.js";
import { PROGRAM, Scratch, Server } from "./program.js";

/** @typedef {import("../src/replica.js").Options} Options */

export const scratch = new Scratch();
const tokens = join(scratch.path, "tokens");
export const admin = execFileSync(PROGRAM, ["token", tokens, "admin", "--admin", "*"], { encoding: "utf8" }).trim();
/** @type {Server} */
export let server;
/** Objects to close after each test. @type {{ close: () => Promise<void> }[]} */
export const opened = [];

export const start = async (listen = "127.0.0.1:0", /** @type {string[]} */ ...more) => {
  const args = ["--engine", "native", "--tokens", tokens, "--record-bytes-max", "100K", "--stream-bytes-max", "8M", "--disk-reserve", "1M", ...more];
  server = await Server.start(join(scratch.path, "server"), args, listen, "ignore");
};

before(() => start());
afterEach(() => Promise.all(opened.splice(0).map((replica) => replica.close())));
after(async () => {
  await server?.kill();
  await scratch.remove();
});

/**
 * @param {string} method
 * @param {string} path
 * @param {unknown} [json]
 * @param {object} [more] headers
 */
export async function ask(method, path, json, more) {
  const headers = { authorization: `Bearer ${admin}`, "content-type": "application/json", ...more };
  // Use a new connection. The pool of `fetch` can still hold one to a server that a test has restarted.
  const body = JSON.stringify(json) ?? "";
  const options = { method, headers: { ...headers, "content-length": Buffer.byteLength(body) }, agent: false };
  const [answer] = await once(request(`${server.url}v1/${path}`, options).end(body), "response");
  const text = await readText(answer);
  assert.ok(answer.statusCode < 300, `${method} ${path}: ${text}`);
  return text && JSON.parse(text);
}

export const messages = (/** @type {string} */ stream) => ask("GET", `stream/${stream}?offset=-1`);
export const tokenFor = async (/** @type {object} */ rights) => (await ask("POST", "tokens", rights)).token;

/**
 * Opens a replica with an extra property, `shown`, that tracks its values. Pending values end in "?".
 *
 * @param {string} stream
 * @param {string} device
 * @param {Options} [options]
 */
export async function open(stream, device, options) {
  const replica = await Replica.open(`${server.url}v1/stream/${stream}`, { directory: join(scratch.path, device), token: admin, create: true, ...options });
  opened.push(replica);
  const seen = Object.assign(replica, { shown: /** @type {any[]} */ (["nothing yet"]) });
  const add = (/** @type {any[]} */ all, /** @type {import("../src/replica.js").Entry} */ { value, isPending }) => (all.push(isPending ? `${value}?` : value), all);
  replica.watch(add, [], (all) => (seen.shown = all), { copy: (all) => [...all], fromSummary: (bytes) => [`${Buffer.from(bytes)}`] });
  await until(() => seen.shown[0] !== "nothing yet");
  return seen;
}

/** @param {() => unknown} holds */
export async function until(holds) {
  for (const end = Date.now() + Number(process.env["PROGLOG_CONVERGED_WITHIN_MS"] ?? 120_000); !(await holds()); await sleep(5)) assert.ok(Date.now() < end, `${holds}`);
}

/** Disconnects a replica, and waits until its state is "offline". @param {Replica} replica */
export async function disconnect(replica) {
  replica.disconnect();
  await until(() => replica.status.state === "offline");
}

/** Stops the server, copies one of its directories over another, and starts it. @param {string} from @param {string} to */
async function copyServer(from, to) {
  await server.stop();
  rmSync(join(scratch.path, to), { recursive: true, force: true });
  cpSync(join(scratch.path, from), join(scratch.path, to), { recursive: true });
  await start(new URL(server.url).host);
}

export const backUp = (name = "backup") => copyServer("server", name);
export const restore = (name = "backup") => copyServer(name, "server");

/** Replaces a stream by one with these messages. @param {string} stream @param {string[]} [values] */
export async function createAgain(stream, values) {
  await ask("DELETE", `stream/${stream}`);
  await ask("PUT", `stream/${stream}`, values);
}

/** Connects a replica, waits until it has settled, and disconnects it. @param {Replica} replica */
export async function sync(replica) {
  replica.connect();
  await replica.settled();
  await disconnect(replica);
}

/** Returns whether a request pushes records. @param {string} url @param {RequestInit} init */
export function hasRecords(url, { body }) {
  return url.includes("/producers/") && /** @type {Uint8Array} */ (body).length > 0;
}

/**
 * Mocks `fetch` with `answer`, which returns a response, or undefined to reach the server. Returns an undo function.
 *
 * @param {import("node:test").TestContext} t
 * @param {(url: string, init: RequestInit, real: () => Promise<Response>) => Response | undefined | Promise<Response | undefined>} answer
 */
export function intercept(t, answer) {
  const real = fetch;
  const { mock } = t.mock.method(globalThis, "fetch", async (/** @type {URL} */ url, /** @type {RequestInit} */ init) => {
    return (await answer(`${url}`, init, () => real(url, init))) ?? real(url, init);
  });
  return () => mock.restore();
}

/**
 * Unpacks a device that version 0.4.0 has written, and redirects its requests to the server. Returns its streams' base URL.
 *
 * @param {import("node:test").TestContext} t
 * @param {"mixed" | "earlier"} device
 */
export function unpackStored(t, device) {
  const [real, stored] = [fetch, "http://127.0.0.1:1/"];
  execFileSync("tar", ["-xzf", "-", device], { cwd: scratch.path, input: readFileSync(new URL("stored-0.4.0.tar.gz", import.meta.url)) });
  t.mock.method(globalThis, "fetch", (/** @type {URL} */ url, /** @type {RequestInit} */ init) => real(`${url}`.replace(stored, server.url), init));
  return `${stored}v1/stream/`;
}

/** Returns a device's files that contain `text`. @param {string} device @param {string} text */
export function filesWith(device, text) {
  const files = readdirSync(join(scratch.path, device), { recursive: true, withFileTypes: true }).filter((entry) => entry.isFile() && entry.name !== "proglog.lock");
  return files.map((entry) => join(entry.parentPath, entry.name)).filter((file) => readFileSync(file).includes(text));
}

/**
 * Corrupts a device's files whose paths match `where`, by upper-casing the first `text` in each.
 * @param {string} device @param {string} text @param {RegExp} where
 */
export function damage(device, text, where) {
  const files = filesWith(device, text).filter((file) => where.test(file.replaceAll("\\", "/")));
  assert.ok(files.length > 0);
  for (const file of files) writeFileSync(file, readFileSync(file, "latin1").replace(text, text.toUpperCase()), "latin1");
}
