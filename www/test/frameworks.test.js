// Tests what frameworks and dev tools do to the package: Proxies, reloads, and replaced globals.

import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdirSync, readFileSync, symlinkSync, writeFileSync } from "node:fs";
import { request } from "node:http";
import { join, resolve } from "node:path";
import { test } from "node:test";
import { fileURLToPath } from "node:url";

import { createServer, loadConfigFromFile } from "vite";
import * as Y from "yjs";

import { Answers, ProglogChatTransport } from "../src/adapters/ai.js";
import { ProglogProvider } from "../src/adapters/yjs.js";
import { Log } from "../src/node.js";
import { Device, Replica } from "../src/node/replica.js";
import { startServer } from "../src/node/server.js";
import { Codec } from "../src/replica/entries.js";
import { PROGRAM } from "./program.js";
import { freePort } from "./proxy.js";
import { admin, messages, open, opened, scratch, server } from "./replicas.js";

const WWW = fileURLToPath(new URL("..", import.meta.url));

/**
 * Sets a property until the test ends.
 *
 * @param {import("node:test").TestContext} t
 * @param {any} object
 * @param {string} name
 * @param {unknown} value
 */
function replace(t, object, name, value) {
  const original = object[name];
  object[name] = value;
  t.after(() => {
    if (original === undefined) delete object[name];
    else object[name] = original;
  });
}

test("each public class has a tag, which keeps Vue from wrapping it in a Proxy", async () => {
  const directory = join(scratch.path, "tags");
  const provider = new ProglogProvider(`${server.url}v1/stream/document`, new Y.Doc(), { directory, online: false });
  await provider.destroy();
  opened.push(await Log.open(join(scratch.path, "tagged")), await open("tags", "tags"), await Device.open({ directory }));
  for (const object of [...opened, provider, new ProglogChatTransport(), new Answers({ url: server.url, token: admin })]) {
    assert.equal(Object.prototype.toString.call(object), `[object ${object.constructor.name}]`);
  }
});

test("a reactive record, as `rebase` may return it, can be posted to the worker", () => {
  const header = { name: "shop", value: "corner" };
  const record = { value: new Proxy({ item: "milk" }, {}), headers: new Proxy([new Proxy(header, {})], {}) };
  const posted = structuredClone(new Codec("application/json").draft(record, "id"));
  assert.deepEqual([posted.value, posted.headers], ['{"item":"milk"}', [header]]);
});

test("a reloaded module is told to keep its log in globalThis", async () => {
  const directory = join(scratch.path, "reloaded");
  opened.push(await Log.open(directory));
  await assert.rejects(Log.open(directory), { kind: "Locked", message: /globalThis\.log \?\?= Log\.open/ });
});

test("a page's replica needs no directory in Vitest's simulated browser, and only there", async (t) => {
  replace(t, globalThis, "document", {});
  await assert.rejects(Replica.open("/v1/stream/page"), { kind: "InvalidArgument", message: /`directory`.*is mounted/ });

  replace(t, globalThis, "location", new URL(server.url));
  replace(t, process.env, "VITEST", "true");
  replace(t, process.env, "TMPDIR", scratch.path);
  const first = await Replica.open("/v1/stream/page", { online: false });
  await first.append("milk");
  await first.close();
  const second = await Replica.open("/v1/stream/page", { token: admin, create: true });
  opened.push(second);
  await second.settled();
  assert.deepEqual(await messages("page"), ["milk"]);
});

test("large records, summaries and archives stay intact with the Blob of jsdom", async (t) => {
  replace(t, globalThis, "Blob", class {});
  const large = "x".repeat(70_000);
  const writer = await open("large", "writer");
  await writer.append(large);
  await writer.settled();
  assert.deepEqual(await messages("large"), [large]);
  await writer.summarize(() => Buffer.from(large));
  const reader = await open("large", "reader");
  await reader.settled();
  assert.deepEqual(reader.shown, [large]);

  const log = await Log.open(join(scratch.path, "exported"));
  await log.append("paid");
  const copy = await Log.import(join(scratch.path, "imported"), await log.export());
  opened.push(log, copy);
  assert.equal(copy.nextOffset, 1n);
});

test("the guide's Vite configuration can be loaded twice, and lets only its own pages write under another host name", async (t) => {
  const root = join(scratch.path, "app");
  mkdirSync(join(root, "node_modules"), { recursive: true });
  symlinkSync(WWW, join(root, "node_modules/proglog"));
  symlinkSync(resolve(PROGRAM), join(root, "proglog"));
  replace(t, process.env, "PATH", `${root}:${process.env["PATH"]}`);
  t.mock.method(process, "cwd", () => root);
  const [, config = ""] = readFileSync(join(WWW, "docs/server.md"), "utf8").match(/## With Vite.*?```js\n(.*?)```/s) ?? [];
  writeFileSync(join(root, "vite.config.mjs"), config);

  const address = { host: "127.0.0.1", port: await freePort() };
  const vite = await createServer({ logLevel: "silent", server: { ...address, strictPort: true, allowedHosts: ["laptop.example"] } });
  opened.push(vite);
  await vite.listen();
  await loadConfigFromFile({ command: "serve", mode: "development" });

  const statuses = [];
  for (const origin of ["http://other.example", "http://laptop.example"]) {
    const put = request({ ...address, method: "PUT", path: "/v1/stream/list", headers: { host: "laptop.example", origin } });
    const [response] = await once(put.end(), "response");
    statuses.push(response.resume().statusCode);
  }
  // Only a successor can close the configuration's server.
  opened.push(await startServer({ directory: ".proglog/development" }));
  assert.deepEqual(statuses, [403, 201]);
});
