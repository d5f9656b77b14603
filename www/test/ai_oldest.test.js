// Tests `proglog/ai` with `ai` 7.0.83, the oldest with which version 0.3.0 worked.

import assert from "node:assert/strict";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { fileURLToPath, pathToFileURL } from "node:url";

import { build } from "esbuild";

import { Echo, plain, show, texts } from "./chats.js";
import { admin, opened, scratch, server } from "./replicas.js";

const WWW = fileURLToPath(new URL("..", import.meta.url));

/**
 * Bundles the entry with the old SDK, which fails if that lacks an imported name.
 *
 * @param {string} [ai] the module that stands for the SDK
 * @returns {Promise<typeof import("../src/adapters/ai.js") & Pick<typeof import("@ai-sdk/react"), "Chat">>}
 */
async function load(ai = "ai-oldest") {
  const outfile = join(scratch.path, `${crypto.randomUUID()}.mjs`);
  const contents = 'export * from "./src/adapters/ai.js"; export { AbstractChat as Chat } from "ai";';
  const { warnings } = await build({ stdin: { contents, resolveDir: WWW }, absWorkingDir: WWW, alias: { ai }, nodePaths: [join(WWW, "node_modules")], bundle: true, format: "esm", outfile });
  assert.deepEqual(warnings, []);
  return import(pathToFileURL(outfile).href);
}

/** Returns the state that a framework gives the SDK's chat. @param {unknown[]} messages */
function stateOf(messages) {
  const state = {
    status: "ready",
    messages,
    snapshot: (/** @type {unknown} */ value) => structuredClone(value),
    pushMessage: (/** @type {unknown} */ message) => void state.messages.push(message),
    replaceMessage: (/** @type {number} */ index, /** @type {unknown} */ message) => void (state.messages[index] = plain(message)),
  };
  return state;
}

test("npm installs the package beside any version of the SDK", () => {
  assert.equal(JSON.parse(readFileSync(join(WWW, "package.json"), "utf8")).peerDependencies.ai, "*");
});

test("a program for 0.3.0 answers, resumes, stops and stores, with one warning", async (t) => {
  const warn = t.mock.method(console, "warn", () => {});
  const { Answers, Chat, ProglogChatTransport } = await load();
  const [answers, model, who] = [new Answers({ url: server.url, token: admin }), new Echo(), { user: "alice", chat: "1" }];
  /** @type {import("ai").UIMessage[]} */
  let messages = [];
  let written = Promise.resolve();
  opened.push({ close: () => written });
  /** @type {typeof globalThis.fetch} */
  const fetch = (_, init) => {
    if (init?.method !== "POST") return answers[init?.method === "GET" ? "resume" : "stop"](who);
    messages = JSON.parse(`${init.body}`).messages;
    const generate = (/** @type {AbortSignal} */ signal) => model.generate(signal, messages);
    return answers.write({ ...who, messages, onEnd: (it) => void (messages = it.messages), waitUntil: (it) => (written = it) }, generate);
  };
  const open = () => {
    const init = { id: who.chat, transport: new ProglogChatTransport({ fetch }), state: stateOf(plain(messages)) };
    const chat = new Chat(init);
    const tab = Object.assign(chat, { own: init.transport, close: () => chat.stop() });
    opened.push(tab);
    return tab;
  };

  const first = open();
  for (const [text, isStopped] of /** @type {const} */ ([["a", false], ["b", true]])) {
    const [before, begun] = [[...texts(first), text], text.toUpperCase()];
    model.shut();
    void first.sendMessage({ text });
    await show([first], "streaming", ...before, begun);
    const second = open();
    void second.resumeStream();
    await show([second], "streaming", ...before, begun);
    await (isStopped ? second.own.stop(who.chat) : model.open());
    await show([first, second], "ready", ...before, isStopped ? begun : `${begun}!`);
    await written;
  }
  assert.deepEqual(texts({ messages }), ["a", "A!", "b", "B"]);
  assert.equal(warn.mock.callCount(), 1);
  assert.match(warn.mock.calls[0]?.arguments[0], /7\.0\.138.*npm install ai@7/);
});

test("history and follow say which version they need", async (t) => {
  t.mock.method(console, "warn", () => {});
  const { Answers, ProglogChatTransport } = await load();
  const chat = { id: "1", messages: [], resumeStream: async () => {} };
  assert.throws(() => new Answers({ url: server.url, token: admin, history: "proglog" }), { kind: "Unsupported", message: /`history` needs .*7\.0\.138/ });
  assert.throws(() => new ProglogChatTransport().follow(chat), { kind: "Unsupported", message: /follow` needs .*7\.0\.138/ });
});

test("an SDK without `setOutcome`, such as 7.0.60, asks no model, and the error names the version to install", async (t) => {
  t.mock.method(console, "warn", () => {});
  const logged = t.mock.method(console, "error", () => {});
  const older = join(scratch.path, "older.js");
  writeFileSync(older, `
    import { createUIMessageStream as create } from "ai-oldest";
    export * from "ai-oldest";
    export const createUIMessageStream = (options) => create({ ...options, execute: ({ writer }) => options.execute({ writer: { write: writer.write } }) });
  `);
  const { Answers } = await load(older);
  let written = Promise.resolve();
  await new Answers({ url: server.url, token: admin }).write({ user: "alice", chat: "2", messages: [], waitUntil: (it) => (written = it) }, () => assert.fail());
  await written;
  assert.match(`${logged.mock.calls[0]?.arguments[0]}`, /7\.0\.138.*npm install ai@7/);
});
