// Tests the answers of `proglog/ai` with the AI SDK's `Chat` and a real server, called without `history`, `request` and `follow`.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Chat } from "@ai-sdk/react";

import { Answers, ProglogChatTransport } from "../src/adapters/ai.js";
import { admin, ask, intercept, messages, opened, server, tokenFor, until } from "./replicas.js";

const START = { type: "text-start", id: "t" };
const delta = (/** @type {string} */ delta) => ({ type: "text-delta", id: "t", delta });
const textOf = (/** @type {any} */ message) => message?.parts.map((/** @type {any} */ part) => part.text ?? "").join("");
const plain = (/** @type {unknown} */ value) => JSON.parse(JSON.stringify(value));

test("a long answer is whole although each response to the backend is lost once, and waitUntil covers it", async (t) => {
  stopClock(t);
  const seen = new Set();
  intercept(t, async (url, init, real) => {
    const key = JSON.stringify([url, init]);
    if (/follow|offset=/.test(url) || seen.has(key)) return undefined;
    seen.add(key);
    await (await real()).text();
    throw new TypeError("fetch failed");
  });
  const app = new App({ timeoutSeconds: 6 });
  const { chat, run, finished } = await app.ask();
  const pieces = Array.from({ length: 500 }, (_, n) => `${n}\n\ndata:\u2028é\ud83d`.padEnd(300, "😀"));
  run.send(...pieces.map(delta));
  await run.end();
  assert.deepEqual((await messages(run.stream)).at(-1), { type: "done" });
  await finished;
  assert.deepEqual([chat.status, textOf(chat.lastMessage), run.signal.aborted], ["ready", `a${pieces.join("")}`, false]);
  assert.deepEqual(plain(run.ended.messages), plain(chat.messages));
});

test("a heartbeat follows the last piece of a burst, long before the regular one", async (t) => {
  const [app, request] = [new App(), new Request("http://app.invalid/", { headers: { accept: "text/event-stream; turn=0123456789abcdef, */*" } })];
  t.mock.method(globalThis, "setInterval", () => undefined);
  const [{ readable, writable }, messages] = [new TransformStream(), [{ id: "q", role: /** @type {const} */ ("user"), parts: [] }]];
  const response = await app.answers.write({ user: "alice", chat: app.id, request, messages }, () => readable);
  const model = writable.getWriter();
  for (const chunk of [START, delta("last")]) void model.write(chunk);
  const reader = /** @type {ReadableStream} */ (response.body).pipeThrough(new TextDecoderStream()).getReader();
  for (let text = ""; !/"last".*"alive"/s.test(text); ) text += (await reader.read()).value ?? assert.fail(text);
  await model.close();
  while (!(await reader.read()).done);
});

test("readers wait through a model's silence and an outage, but not for a dead backend", async (t) => {
  const advance = stopClock(t);
  const { chat, run } = await new App({ timeoutSeconds: 3 }).ask();
  await until(async () => (await messages(run.stream)).at(-1).type === "alive");

  // Simulate an outage longer than the timeout, after which only the reader can reconnect. From the reader's third
  // reconnection on, each one advances the clock by 4 s.
  let [isDown, reads] = [true, 0];
  intercept(t, (url) => {
    if (url.endsWith("follow") && ++reads > 2 && !isDown) advance(4000);
    return isDown || !url.endsWith("follow") ? new Response("", { status: 502 }) : undefined;
  });
  await until(() => reads > 1);
  advance(10_000);
  [isDown, reads] = [false, 0];
  await until(() => reads > 1 || chat.error);
  assert.equal(chat.status, "streaming");

  t.mock.method(console, "error", () => {});
  await until(() => chat.error);
  assert.match(`${chat.error}`, /backend has stopped/);
  let isWritten = false;
  void run.written.then(() => (isWritten = true));
  await until(() => (advance(10_000), run.signal.aborted && isWritten));
});

test("leaving does not stop an answer; a stop does, before the backend has answered too, and asks no more", async () => {
  const app = new App();
  const { chat, run } = await app.ask();
  await chat.stop();
  run.send(delta("b"));
  const other = app.open({ sendAutomaticallyWhen: () => assert.fail("the model would be asked again") });
  const resumed = other.resumeStream();
  await until(() => textOf(other.lastMessage) === "ab");
  await app.transport.stop(app.id);
  run.send({ type: "text-end", id: "t" });
  await Promise.all([resumed, run.written]);
  assert.deepEqual([other.status, run.signal.aborted, run.ended.isAborted, textOf(run.ended.responseMessage)], ["ready", true, true, "ab"]);

  const question = { chatId: app.id, messages: run.ended.messages, trigger: /** @type {const} */ ("submit-message"), messageId: undefined, abortSignal: undefined };
  await Promise.all([app.transport.sendMessages(question), app.transport.stop(app.id)]);
  app.runs[1].send(START);
  await until(() => app.runs[1].signal.aborted);
});

test("a stop aborts the model while the server is down, and does not end the next question's answer", async (t) => {
  stopClock(t);
  const app = new App({ timeoutSeconds: 6 });
  Object.defineProperty(app, "answers", { value: app.answers });
  const { chat, run } = await app.ask();
  let isDown = true;
  // Stall `stop` by failing its read of the turns, to give a new question the chance to overtake it.
  intercept(t, (url) => (isDown && url.includes("/turns?") ? new Response("", { status: 502 }) : undefined));
  const stopped = app.transport.stop(app.id);
  await until(() => run.signal.aborted && chat.status === "ready");
  const write = t.mock.method(app.answers, "write");
  const asked = chat.sendMessage({ parts: [] });
  await messages(run.stream);
  assert.equal(write.mock.callCount(), 0);
  isDown = false;
  await Promise.all([stopped, until(() => app.runs[1])]);
  app.runs[1].send(START, delta("next"));
  await Promise.all([app.runs[1].end(), asked]);
  assert.equal(textOf(chat.lastMessage), "next");
});

test("a resume that a question overtakes leaves the chat busy, and one that follows a question finds its answer", async () => {
  const app = new App();
  const [chat, remounted] = [app.open(), app.open()];
  void chat.resumeStream();
  void chat.sendMessage({ parts: [] });
  const resumed = remounted.resumeStream();
  await until(() => app.runs[0]);
  app.runs[0].send({ type: "start" });
  await until(() => chat.messages.length === 2 && remounted.messages.length === 1);
  assert.equal(chat.status, "submitted");
  app.runs[0].send(START, { ...START, id: "u" }, delta("a"), delta("b"), { ...delta("d"), id: "u" }, delta("c"));
  await Promise.all([app.runs[0].end(), resumed]);
  assert.equal(textOf(remounted.lastMessage), "abcd");
});

test("of simultaneous answers in a chat, one goes on", async () => {
  const app = new App();
  const responses = await Promise.all(Array.from({ length: 8 }, () => app.write([])));
  for (const run of app.runs) run.send(START);
  await Promise.all(app.runs.map((run) => run.end()));
  const { url } = await (await app.answers.resume({ user: "alice", chat: app.id })).json();
  for (const response of responses) {
    const own = (await response.json()).url;
    assert.equal((await messages(own.split("v1/stream/")[1])).at(-1).type, own === url ? "done" : "abort");
  }
});

test("a resumed answer keeps the message that it continues, and runs none of its tools again", async () => {
  const app = new App();
  const providerMetadata = { provider: { signature: "s" } };
  const parts = [
    { type: "step-start" },
    { type: "reasoning", id: "r", text: "hm", state: "done", providerMetadata },
    { type: "text", text: "first", state: "done" },
    { type: "source-url", sourceId: "s", url: "/source" },
    { type: "data-note", id: "n", data: 7 },
    { type: "tool-locate", toolCallId: "1", state: "output-available", input: { a: [1] }, output: "here", callProviderMetadata: providerMetadata },
    { type: "dynamic-tool", toolName: "any", toolCallId: "2", state: "output-error", input: {}, errorText: "no" },
    { type: "tool-pay", toolCallId: "3", state: "output-denied", input: {}, approval: { id: "a", approved: false, reason: "dear" } },
    { type: "tool-pay", toolCallId: "4", state: "approval-responded", input: {}, approval: { id: "b", approved: true, signature: "s" } },
  ];
  const history = [{ id: "m", role: "assistant", metadata: { n: 1 }, parts }];
  const chat = app.open({ messages: plain(history) });
  const finished = chat.sendMessage();
  await until(() => app.runs[0]);
  app.runs[0].send({ type: "start", messageId: "own", messageMetadata: { m: 2 } }, { type: "tool-output-available", toolCallId: "4", output: "paid" }, START, delta("!"));
  await until(() => textOf(chat.lastMessage) === "hmfirst!");
  const others = [history, plain(chat.messages)].map((stored) => app.open({ messages: plain(stored), onToolCall: () => assert.fail("a tool runs again") }));
  const resumed = others.map((it) => it.resumeStream());
  await until(() => others.every((it) => it.status === "streaming"));
  await Promise.all([app.runs[0].end(), finished, ...resumed]);
  assert.deepEqual([chat.messages.length, textOf(chat.lastMessage), chat.lastMessage?.metadata], [1, "hmfirst!", { n: 1, m: 2 }]);
  for (const other of others) assert.deepEqual([other.error, plain(other.messages)], [undefined, plain(chat.messages)]);
});

test("after a failure readers keep the text and get an error, and the backend logs it", async (t) => {
  const { mock } = t.mock.method(console, "error", () => {});
  /** @type {[(run: any) => unknown, RegExp, boolean][]} */
  const failures = [
    [(run) => run.fail(new Error("secret")), /^An error occurred\.$/, false],
    [(run) => run.send({ type: "data-number", data: 1n }), /^An error occurred\.$/, true],
    [(run) => run.send(delta("x".repeat(110_000))), /could not store/, true],
  ];
  for (const [fail, expected, isAborted] of failures) {
    mock.resetCalls();
    const { chat, run, finished } = await new App().ask();
    await Promise.all([fail(run), finished, run.written]);
    assert.match(chat.error?.message ?? "", expected);
    assert.deepEqual([textOf(chat.lastMessage), run.signal.aborted, mock.callCount()], ["a", isAborted, 1]);
  }
});

test("an answer whose stream is deleted is stopped", async () => {
  const { chat, run, finished } = await new App().ask();
  await ask("DELETE", `stream/${run.stream}`);
  run.send(delta("b"));
  await Promise.all([finished, run.written]);
  assert.deepEqual([textOf(chat.lastMessage), run.signal.aborted], ["a", true]);
  assert.match(`${chat.error}`, /cannot be read/);
});

test("a stored answer is replayed only to a page that was loading when it ended", async (t) => {
  const advance = stopClock(t);
  const app = new App();
  const [loading, slow] = [app.newTransport(), app.newTransport()];
  const { run, finished } = await app.ask();
  await Promise.all([run.end(), finished]);
  const shown = async (/** @type {ProglogChatTransport} */ transport) => {
    const chat = app.open({ transport });
    await chat.resumeStream();
    return chat.messages.map(textOf);
  };
  const endedMs = Date.now();
  const clock = t.mock.method(Date, "now", () => endedMs);
  advance(29_000);
  assert.deepEqual([await shown(loading), await shown(loading), await shown(app.transport), await shown(app.newTransport())], [["a"], [], [], []]);
  clock.mock.mockImplementation(() => endedMs + 31_000);
  advance(3_600_000);
  assert.deepEqual(await shown(slow), []);
});

test("an answer that no onEnd has stored is replayed", async () => {
  const app = new App();
  let written;
  const chunks = () => /** @type {any} */ (ReadableStream).from([START, delta("a")]);
  await app.answers.write({ user: "alice", chat: app.id, messages: [], waitUntil: (it) => (written = it) }, chunks);
  await written;
  const chat = app.open({ transport: app.newTransport() });
  await chat.resumeStream();
  assert.equal(textOf(chat.lastMessage), "a");
});

test("a long input of a tool is replayed in one piece, also beside another tool's", async () => {
  const app = new App();
  const { run } = await app.ask();
  const input = { content: "x".repeat(1000) };
  run.send(...["1", "2"].map((toolCallId) => ({ type: "tool-input-start", toolCallId, toolName: "write" })));
  for (const inputTextDelta of JSON.stringify(input).match(/.{1,4}/g) ?? []) run.send(...["1", "2"].map((toolCallId) => ({ type: "tool-input-delta", toolCallId, inputTextDelta })));
  run.send(delta("b"));
  await until(async () => (await messages(run.stream)).some((/** @type {any} */ it) => it.delta === "b"));
  const chat = app.open({ transport: app.newTransport() });
  let updates = 0;
  chat["~registerMessagesCallback"](() => updates++);
  void chat.resumeStream();
  await until(() => textOf(chat.lastMessage) === "ab");
  assert.deepEqual(chat.lastMessage?.parts.slice(1).map((/** @type {any} */ it) => it.input), [input, input]);
  assert.ok(updates < 20, `${updates}`);
  await run.end();
});

test("no id reaches another user's answer, a page's token only reads, and a missing answer is not resumed", async () => {
  const app = new App();
  app.id = "x/y";
  const { run } = await app.ask();
  for (const [user = "", chat = ""] of [["bob", "x/y"], ["bob", "../alice/x/y"], ["alice/x", "y"], ["*", "*"]]) {
    assert.equal((await app.answers.resume({ user, chat })).status, 204);
    await app.answers.stop({ user, chat });
  }
  const { url, token } = await (await app.answers.resume({ user: "alice", chat: app.id })).json();
  assert.equal((await fetch(url, { method: "POST", headers: { authorization: `Bearer ${token}`, "stream-closed": "true" } })).status, 403);
  await run.end();
  assert.equal(run.signal.aborted, false);
  await ask("DELETE", `stream/${run.stream}`);
  assert.equal(await app.transport.reconnectToStream({ chatId: app.id }), null);
});

test("a reader gives up when its user is logged out, or the server stays out of reach", async (t) => {
  const advance = stopClock(t);
  let status = 401;
  intercept(t, () => new Response("no", { status }));
  const grant = { url: `${server.url}v1/stream/answers/a`, token: "old", timeoutSeconds: 3 };
  const transport = new ProglogChatTransport({ fetch: async (_, init) => (init?.method === "POST" ? Response.json(grant) : new Response("log in", { status: 401 })) });
  const chat = new Chat({ transport });
  await chat.sendMessage({ text: "q" });
  assert.equal(chat.error?.message, "log in");
  status = 503;
  void chat.regenerate();
  await until(() => (advance(1000), /network error: .* 503/.test(`${chat.error}`)));
});

test("mistakes are explained, and the model is not asked", async () => {
  const { url } = server;
  assert.throws(() => new Answers({ url, token: undefined }), /proglog token/);
  assert.throws(() => new Answers({ url: "localhost:8080", token: admin }), /http or https/);
  assert.throws(() => new Answers({ url, token: admin, ttlSeconds: 5 }), /not below/);
  const write = (/** @type {string} */ token, more = {}) => new Answers({ url, token }).write({ user: "u", chat: "c", messages: [], ...more }, () => assert.fail());
  await assert.rejects(write(admin, { user: undefined }), /user's id/);
  await assert.rejects(write(admin, { messages: "hi" }), /not an array/);
  await assert.rejects(write(admin, { onFinish() {} }), /no option "onFinish"/);
  await assert.rejects(write(await tokenFor({ user: "u", create: ["answers/*"] })), { kind: "Refused", message: /403/ });
  const transport = new ProglogChatTransport({ fetch: async () => new Response("data: {}\n\n") });
  await assert.rejects(transport.reconnectToStream({ chatId: "c" }), /return that of `answers.write`/);
});

/** A backend for one chat. The test controls its language model, which ignores the abort signal. */
class App {
  /** @type {string} */
  id = crypto.randomUUID();
  /** One entry for each call of the model. @type {any[]} */
  runs = [];
  #options;

  transport = this.newTransport();

  constructor(options = {}) {
    this.#options = options;
  }

  newTransport() {
    return new ProglogChatTransport({
      fetch: async (_, { method, body } = {}) => {
        if (method === "POST") return this.write(JSON.parse(`${body}`).messages);
        return this.answers[method === "GET" ? "resume" : "stop"]({ user: "alice", chat: this.id });
      },
    });
  }

  /** Each request has a new instance, as in serverless functions. */
  get answers() {
    return new Answers({ url: server.url, token: admin, ...this.#options });
  }

  /** @param {any[]} messages */
  async write(messages) {
    /** @type {any} */
    const run = {};
    const chunks = new ReadableStream({
      start(model) {
        run.send = (/** @type {unknown[]} */ ...all) => all.forEach((chunk) => model.enqueue(chunk));
        run.fail = (/** @type {Error} */ error) => model.error(error);
        run.end = () => (model.close(), run.written);
      },
    });
    const response = await this.answers.write(
      { user: "alice", chat: this.id, messages, onEnd: (ended) => void (run.ended = ended), waitUntil: (written) => (run.written = written) },
      (signal) => ((run.signal = signal), chunks),
    );
    run.stream = (await response.clone().json()).url.split("v1/stream/")[1];
    this.runs.push(run);
    return response;
  }

  open(options = {}) {
    const chat = new Chat({ id: this.id, transport: this.transport, ...options });
    opened.push({ close: chat.stop });
    return chat;
  }

  /** Asks a question, and waits until the answer's first piece, "a", is shown. */
  async ask() {
    const chat = this.open();
    const finished = chat.sendMessage({ text: "q" });
    await until(() => (assert.ifError(chat.error), this.runs[0]));
    this.runs[0].send(START, delta("a"));
    await until(() => (assert.ifError(chat.error), textOf(chat.lastMessage) === "a"));
    return { chat, run: this.runs[0], finished };
  }
}

/**
 * Freezes the clock for read and write timeouts. Returns a function that advances it.
 * @param {import("node:test").TestContext} t
 */
function stopClock(t) {
  let nowMs = performance.now();
  t.mock.method(performance, "now", () => nowMs);
  return (/** @type {number} */ ms) => (nowMs += ms);
}
