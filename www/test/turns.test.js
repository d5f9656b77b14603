// Tests that all tabs of a chat agree: each turn happens once, at the chat's end, and what is removed stays removed.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { describe, test } from "node:test";

import { serve } from "@hono/node-server";
import { isStepCount, lastAssistantMessageIsCompleteWithApprovalResponses, lastAssistantMessageIsCompleteWithToolCalls } from "ai";
import { transformSync } from "esbuild";

import { Answers, ProglogChatTransport } from "../src/adapters/ai.js";
import { digest } from "../src/digest.js";
import { Backend, Echo, KEEPERS, anyTool, call, finish, modelled, plain, say, show, streamOf, textOf, texts } from "./chats.js";
import { admin, ask, filesWith, intercept, server, tokenFor, until } from "./replicas.js";

/** @typedef {import("./chats.js").Tab} Tab */

const OUTDATED = /has changed in another tab/;
const question = (/** @type {string} */ text, id = text) => ({ id, role: /** @type {const} */ ("user"), parts: [{ type: /** @type {const} */ ("text"), text }] });
const prefixOf = async (/** @type {Backend} */ { who }) => `answers/${await digest(JSON.stringify([who.user, who.chat]))}`;
/** Keeps the pages from following the chat until the returned function is called. @param {import("node:test").TestContext} t */
const deafen = (t) => intercept(t, (url) => (url.endsWith("follow") ? new Response("", { status: 502 }) : undefined));

/** Searches again if the server renames a file meanwhile. @param {string} text @returns {string[]} */
function serverFilesWith(text) {
  try {
    return filesWith("server", text);
  } catch (error) {
    if (/** @type {NodeJS.ErrnoException} */ (error).code !== "ENOENT") throw error;
    return serverFilesWith(text);
  }
}

for (const keeper of KEEPERS) {
  describe(`when ${keeper} keeps the history`, () => {
    /** @param {object} [options] */
    const echoing = (options) => {
      const model = new Echo();
      return { model, backend: new Backend(keeper, model.generate, options) };
    };

    test("idle tabs follow questions and answers live, and a page that loads replays nothing", async () => {
      const { model, backend } = echoing();
      const [laptop, phone] = [backend.open(), backend.open()];
      model.shut();
      void laptop.sendMessage({ text: "a" });
      await show([laptop, phone, backend.open()], "streaming", "a", "A");
      model.open();
      await show([laptop, phone], "ready", "a", "A!");
      await phone.sendMessage({ text: "b" });
      let calls = 0;
      // Next.js gives a page its old messages again after the Back button.
      const back = backend.open({ messages: plain(laptop.messages.slice(0, 2)), onFinish: () => calls++ });
      await back.resumeStream();
      await show([laptop, phone, back], "ready", "a", "A!", "b", "B!");
      assert.deepEqual([calls, plain(back.messages)], [0, await backend.answers.messages(backend.who)]);
      await back.sendMessage({ text: "c", messageId: `${back.messages[0]?.id}` });
      await show([laptop, phone, back], "ready", "c", "C!");
    });

    test("a tab that has missed turns runs no model, catches up, and keeps the user's text", async (t) => {
      deafen(t);
      /** @type {[(tab: Tab) => Promise<void>, string[]][]} */
      const tries = [
        [(tab) => tab.sendMessage({ text: "d" }), ["d"]],
        [(tab) => tab.sendMessage({ text: "d", messageId: `${tab.messages[0]?.id}` }), ["d"]],
        [(tab) => tab.regenerate(), []],
      ];
      for (const [attempt, kept] of tries) {
        const { backend } = echoing();
        const phone = backend.open();
        await phone.sendMessage({ text: "a" });
        const [laptop, unaware] = [backend.open(), backend.open({ messages: plain(phone.messages) }, { follows: false })];
        await show([laptop], "ready", "a", "A!");
        for (const text of ["b", "c"]) await phone.sendMessage({ text });
        await Promise.all([attempt(laptop), attempt(unaware)]);
        await show([laptop], "error", "a", "A!", "b", "B!", "c", "C!", ...kept);
        for (const tab of [laptop, unaware]) assert.match(`${tab.error}`, OUTDATED);
        assert.equal(backend.asked.length, 3);
        await laptop.regenerate();
        assert.deepEqual(backend.asked.at(-1), ["a", "A!", "b", "B!", "c", ...(kept.length > 0 ? ["C!", "d"] : [])]);
      }
    });

    test("of simultaneous questions one is answered, and the other tabs show it above their own", async () => {
      const { model, backend } = echoing();
      const tabs = ["a", "b", "c"].map((text) => ({ text, tab: backend.open() }));
      model.shut();
      for (const { text, tab } of tabs) void tab.sendMessage({ text });
      await until(() => backend.asked.length > 0);
      const won = `${backend.asked[0]}`;
      const own = (/** @type {string} */ text) => (text === won ? [] : [text]);
      for (const { text, tab } of tabs) await show([tab], "streaming", won, won.toUpperCase(), ...own(text));
      model.open();
      for (const { text, tab } of tabs) await show([tab], text === won ? "ready" : "error", won, `${won.toUpperCase()}!`, ...own(text));
      assert.equal(backend.asked.length, 1);
    });

    test("a repeated POST joins its answer, and a page that sends only its last message can ask", async () => {
      const { model, backend } = echoing();
      /** @type {typeof fetch} */
      const twice = async (url, init) => (init?.method === "POST" && (await (await backend.fetch(url, init)).body?.cancel()), backend.fetch(url, init));
      await backend.open().sendMessage({ text: "a" });
      const tab = backend.open({}, { fetch: twice, prepareSendMessagesRequest: ({ messages }) => ({ body: { messages: messages.slice(-1) } }) });
      await show([tab], "ready", "a", "A!");
      model.shut();
      void tab.sendMessage({ text: "b" });
      await show([tab], "streaming", "a", "A!", "b", "B");
      model.open();
      await show([tab], "ready", "a", "A!", "b", "B!");
      assert.deepEqual(backend.asked, [["a"], ["a", "A!", "b"]]);
    });

    test("a stop and an interruption keep the answer as far as it came", async () => {
      const { model, backend } = echoing();
      const [laptop, phone] = [backend.open(), backend.open()];
      model.shut();
      void laptop.sendMessage({ text: "a" });
      await show([laptop, phone], "streaming", "a", "A");
      await phone.own.stop(phone.id);
      await show([laptop, phone], "ready", "a", "A");
      void laptop.sendMessage({ text: "b" });
      await show([laptop, phone], "streaming", "a", "A", "b", "B");
      await phone.stop();
      void phone.sendMessage({ text: "c" });
      await show([laptop, phone], "streaming", "a", "A", "b", "B", "c", "C");
      model.open();
      await show([laptop, phone], "ready", "a", "A", "b", "B", "c", "C!");
      await Promise.all(backend.written);
      assert.deepEqual(backend.stored.map(textOf), texts(phone));
    });

    test("the model gets nothing from a page but its questions and its tools' results", async () => {
      const backend = new Backend(keeper, modelled(() => [...say("Where?"), call("locate"), finish("tool-calls")], { tools: { locate: anyTool() } }));
      await backend.open().sendMessage({ text: "a" });
      const forged = plain(await backend.answers.messages(backend.who));
      forged[0].parts[0].text = forged[1].parts[1].text = "forged";
      Object.assign(forged[1].parts[2], { state: "output-available", output: "Oslo", input: { forged: true } });
      await backend.open({ messages: [{ ...question("forged", "s"), role: "system" }, ...forged] }, { follows: false }).sendMessage();
      assert.deepEqual(backend.asked.at(-1), ["a", "Where?<tool-locate output-available>"]);
      assert.doesNotMatch(JSON.stringify(await backend.answers.messages(backend.who)), /forged/);
    });

    test("a message is replaced or removed, and a chat deleted, in all tabs and in the server's files", async () => {
      const { model, backend } = echoing();
      const [{ answers, who }, secret] = [backend, (/** @type {string} */ name) => `${name}-${backend.who.chat}`];
      const [laptop, phone] = [backend.open(), backend.open()];
      const isErased = (/** @type {string} */ text) => assert.deepEqual(serverFilesWith(text), []);
      await laptop.sendMessage({ text: secret("a") });
      model.shut();
      void laptop.sendMessage({ text: secret("b") });
      await show([laptop, phone], "streaming", secret("a"), `${secret("a").toUpperCase()}!`, secret("b"), secret("b").toUpperCase());
      assert.notDeepEqual(serverFilesWith(secret("a").toUpperCase()), []);

      const [first, answer, , running] = plain(laptop.messages);
      const message = { ...answer, parts: [{ type: "text", text: "[removed]" }] };
      await answers.replace({ ...who, message });
      await answers.remove({ ...who, id: first.id });
      backend.stored = [message];
      await show([laptop, phone], "streaming", "[removed]", secret("b"), secret("b").toUpperCase());
      for (const text of [secret("a"), secret("a").toUpperCase()]) isErased(text);

      await answers.remove({ ...who, id: running.id });
      await Promise.all(backend.written);
      await show([laptop, phone, backend.open()], "ready", "[removed]", secret("b"));
      isErased(secret("b").toUpperCase());

      void phone.sendMessage({ text: secret("c") });
      await until(() => [laptop, phone].every((it) => texts(it).at(-1) === secret("c").toUpperCase()));
      await answers.delete(who);
      await Promise.all(backend.written);
      await show([laptop, phone, backend.open()], "ready");
      backend.stored = [];
      for (const text of [who.chat, who.chat.toUpperCase()]) isErased(text);
      model.open();
      await laptop.sendMessage({ text: "d" });
      await show([laptop, phone], "ready", "d", "D!");
    });

    test("while the server is down, the asking tab gets its answer, and a page that loads shows no error", async (t) => {
      const { model, backend } = echoing();
      const laptop = backend.open();
      model.shut();
      const asked = laptop.sendMessage({ text: "a" });
      await show([laptop], "streaming", "a", "A");
      const heal = intercept(t, () => Promise.reject(new TypeError("fetch failed")));
      model.open();
      await asked;
      await show([laptop], "ready", "a", "A!");
      const impatient = new Backend(keeper, model.generate, { timeoutSeconds: 1 });
      const [phone, unaware] = [backend.open({ onError: assert.ifError }), impatient.open({}, { follows: false })];
      await unaware.resumeStream();
      assert.equal(unaware.error, undefined);
      if (keeper === "the app") await show([phone], "ready", "a", "A!");
      const next = laptop.sendMessage({ text: "b" });
      heal();
      await next;
      await show([laptop, phone], "ready", "a", "A!", "b", "B!");
    });

    test("an answer that ended during an outage stays whole, although another tab asks before its backend is back", async (t) => {
      const { model, backend } = echoing();
      const [laptop, phone] = [backend.open(), backend.open()];
      model.shut();
      const asked = laptop.sendMessage({ text: "a" });
      await show([laptop, phone], "streaming", "a", "A");
      // Fail only the requests that have the answer's end.
      const heal = intercept(t, (_, { body }) => (/"A?!"/.test(`${body}`) ? new Response("", { status: 502 }) : undefined));
      model.open();
      await Promise.all([asked, phone.stop()]);
      void phone.sendMessage({ text: "b" });
      await until(() => backend.asked.length === 2);
      heal();
      await show([laptop, phone], "ready", "a", "A!", "b", "B!");
      assert.deepEqual((await backend.answers.messages(backend.who)).map(textOf), texts(phone));
    });

    test("a question that is too large, or an edit that failed, neither blocks nor vanishes behind the next question", async () => {
      const { backend } = echoing();
      let isOffline = false;
      const tab = backend.open({}, { fetch: (url, init) => (isOffline ? Promise.reject(new TypeError("fetch failed")) : backend.fetch(url, init)) });
      await tab.sendMessage({ text: "x".repeat(110_000) });
      assert.match(`${tab.error}`, /too large/);
      await tab.sendMessage({ text: "a" });
      await show([tab], "ready", "a", "A!");
      isOffline = true;
      await tab.sendMessage({ text: "b", messageId: `${tab.messages[0]?.id}` });
      isOffline = false;
      await tab.sendMessage({ text: "c" });
      await show([tab], "error", "a", "A!", "b", "c");
    });

    test("an answer goes on from the server when its response breaks, and ends as far as it came when its backend dies", async (t) => {
      t.mock.method(console, "error", () => {});
      const { model, backend } = echoing({ timeoutSeconds: 6 });
      const cut = new AbortController();
      /** @type {typeof fetch} */
      const breaking = async (url, init) => {
        const response = await backend.fetch(url, init);
        return init?.method === "POST" ? new Response(response.body?.pipeThrough(new TransformStream(), { signal: cut.signal })) : response;
      };
      const laptop = backend.open({}, { fetch: breaking });
      model.shut();
      void laptop.sendMessage({ text: "a" });
      await show([laptop], "streaming", "a", "A");
      cut.abort(new TypeError("network error"));
      model.open();
      await show([laptop], "ready", "a", "A!");

      // Leave behind what a dead backend would: a turn whose pieces never end.
      const prefix = await prefixOf(backend);
      await ask("PUT", `stream/${prefix}/dead-backends-turn`, [{ type: "start", messageId: "m" }, ...say("B").slice(0, 2)]);
      const turn = { type: "turn", turn: "dead-backends-turn", after: laptop.lastMessage?.id, adds: ["b"] };
      await ask("POST", `stream/${prefix}/${keeper === "proglog" ? "chat" : "turns"}`, [turn, { type: "message", message: question("b") }]);
      await show([laptop], "error", "a", "A!", "b", "B");
      assert.match(`${laptop.error}`, /backend has stopped/);
      await until(async () => (await backend.answers.messages(backend.who)).length === 4);
      await show([backend.open()], "ready", "a", "A!", "b", "B");
    });

    test("a chat of 400 messages loads with three requests, and a question waits for two in a row", async (t) => {
      const { model, backend } = echoing();
      const earlier = Array.from({ length: 398 }, (_, n) => question(`${n}`));
      await backend.open({ messages: earlier }, { follows: false }).sendMessage({ text: "a" });
      await Promise.all(backend.written);
      /** For each request, how many had to end one after the other before it began. @type {number[]} */
      let depths = [];
      let [depth, follows] = [0, 0];
      intercept(t, async (url, _, real) => {
        if (url.endsWith("follow")) return void follows++;
        const own = depth;
        depths.push(own);
        return real().finally(() => (depth = Math.max(depth, own + 1)));
      });
      const tab = backend.open();
      await until(() => tab.messages.length === 400 && follows > 0);
      assert.deepEqual(depths, [0, 0]);
      [depths, depth] = [[], 0];
      backend.generate = (signal, messages) => (assert.deepEqual(depths, [0, 0, 0, 1]), model.generate(signal, messages));
      await tab.sendMessage({ text: "b" });
      assert.deepEqual([tab.error, tab.messages.length], [undefined, 402]);
    });

    /** A model that fails for any prompt with "bad", after these chunks. @param {object[]} chunks */
    const choosy = (chunks = say("Hm")) =>
      new Backend(keeper, (_, all) => streamOf(all.map(textOf).includes("bad") ? [...chunks, { type: "error", errorText: "no" }] : say("A")));

    test("a page drops a failed turn at once, with or without a part of its answer", async () => {
      for (const options of [{}, { onlyNewMessages: true }, { follows: false }]) {
        for (const backend of [choosy(), choosy([])]) {
          /** @type {Tab} */
          const tab = backend.open({ onError: () => (tab.messages = tab.messages.slice(0, 2)) }, options);
          for (const text of ["a", "bad", "b"]) await tab.sendMessage(question(text, `${text}; ä&=+,`));
          await show([tab, backend.open()], "ready", "a", "A", "b", "A");
        }
      }
    });

    test("the header that names dropped turns stays short, whatever their ids and their number", async () => {
      const [backend, lengths] = [choosy(), /** @type {number[]} */ ([])];
      /** @type {typeof fetch} */
      const measured = (url, init) => {
        lengths.push(`${new Headers(init?.headers).get("accept")}`.length);
        return `${init?.body}`.includes("unsent") ? Promise.reject(new TypeError("fetch failed")) : backend.fetch(url, init);
      };
      /** @type {Tab} */
      const tab = backend.open({ onError: () => (tab.messages = []) }, { follows: false, fetch: measured });
      for (const text of ["bad", ...Array(210).fill("unsent"), "b"]) await tab.sendMessage(question(text, crypto.randomUUID()));
      await show([tab, backend.open()], "ready", "b", "A");
      assert.deepEqual([Number(lengths[8]) <= 128, lengths.at(-1)], [true, lengths[200]]);
    });

    test("failed turns stay until a page drops them, even after a reload, and no other turn is dropped", async (t) => {
      const backend = choosy();
      const first = backend.open({}, { follows: false });
      for (const text of ["a", "bad", "b"]) await first.sendMessage({ text });
      await Promise.all(backend.written);
      let loads = 0;
      const heal = intercept(t, (url) => (url.endsWith("follow") ? (loads++, new Response("", { status: 401 })) : undefined));
      const tab = backend.open();
      await show([tab], "ready", "a", "A", "bad", "Hm", "b", "Hm");
      [tab.messages, loads] = [tab.messages.slice(0, 2), 0];
      await until(() => loads > 0);
      heal();
      await tab.sendMessage({ text: "c" });
      await show([tab], "ready", "a", "A", "c", "A");
      tab.messages = tab.messages.slice(0, 2);
      await tab.sendMessage(question("d"));
      await show([tab], "error", "a", "A", "c", "A", "d");
    });

    test("a page cannot drop a failed question that another tab has since got an answer to", async () => {
      const backend = choosy();
      const [unaware, tab] = [backend.open({}, { follows: false }), backend.open()];
      await unaware.sendMessage({ text: "bad" });
      await Promise.all(backend.written);
      await until(() => texts(tab).includes("Hm") && ["ready", "error"].includes(tab.status));
      backend.generate = () => streamOf(say("A"));
      await tab.regenerate();
      unaware.messages = [];
      await unaware.sendMessage({ text: "b" });
      assert.match(`${unaware.error}`, OUTDATED);
    });

    test("a page learns once that its chat has loaded, and then neither sends nor fetches old messages", async (t) => {
      const backend = new Backend(keeper, (_, all) => streamOf(all.length === 3 ? [{ type: "tool-input-available", toolCallId: "c", toolName: "locate", input: {} }] : say("A")));
      Object.defineProperty(backend, "answers", { value: backend.answers });
      let [traffic, isOffline] = ["", false];
      const noted = async (/** @type {Response} */ response) => response.clone().text().then((text) => ((traffic += text), response));
      intercept(t, (url, { body }, real) => {
        if (!url.endsWith("follow")) return real().then(noted);
        // An idle page's token has always expired.
        return Object.keys(JSON.parse(`${body}`).streams).length === 1 ? new Response("", { status: 401 }) : undefined;
      });
      /** @type {typeof fetch} */
      const counted = (url, init) => ((traffic += `${init?.body}`), isOffline ? Promise.reject(new TypeError("fetch failed")) : backend.fetch(url, init).then(noted));
      const other = backend.open({}, { follows: false });
      await other.sendMessage({ text: "my photo" });
      /** @type {string[][]} */
      const loaded = [];
      /** @type {Tab} */
      const tab = backend.open({}, { fetch: counted, onlyNewMessages: true, onLoad: () => loaded.push(texts(tab)) });
      await until(() => loaded.length > 0);
      traffic = "";
      await other.regenerate();
      await until(() => tab.lastMessage?.id === other.lastMessage?.id && tab.status === "ready");
      await tab.sendMessage({ text: "b" });
      await tab.addToolOutput({ tool: "locate", toolCallId: "c", output: 1 });
      isOffline = true;
      await tab.sendMessage({ text: "c" });
      isOffline = false;
      await tab.sendMessage({ text: "d" });
      assert.deepEqual([loaded, backend.asked.at(-1)], [[["my photo", "A"]], ["my photo", "A", "b", "<tool-locate output-available>", "c", "d"]]);
      assert.doesNotMatch(traffic, /my photo/);

      // Neither the backend nor the page keeps a message that was erased without a record.
      await Promise.all(backend.written);
      if (keeper === "proglog") await ask("DELETE", `records/${await prefixOf(backend)}/chat?offset=2`);
      else backend.stored.shift();
      await until(() => texts(tab)[0] === "A");
    });

    test("a released page gets a grant, and a wrong call says what to do", async () => {
      const { backend } = echoing();
      const { answers, who } = backend;
      const grant = await (await backend.fetch("", { method: "POST", body: JSON.stringify({ messages: [question("a")] }) })).json();
      await Promise.all(backend.written);
      assert.deepEqual([Object.keys(grant), (await (await backend.fetch("")).json()).url], [["url", "token", "timeoutSeconds"], grant.url]);

      for (const messages of [[], [null], [{ role: "user" }], [{ ...question("a"), role: "system" }]]) {
        await assert.rejects(answers.write({ ...who, messages: /** @type {any} */ (messages) }, () => assert.fail()), /must end with a question/);
      }
      await assert.rejects(answers.write({ ...who, messages: [question("a"), question("b", "a")] }, () => assert.fail()), /unique ids/);
      await assert.rejects(answers.resume({ ...who, request: /** @type {any} */ ({}) }), /c\.req\.raw/);
      backend.options = { token: await tokenFor({ read: ["answers/*"], append: ["answers/*"] }) };
      await assert.rejects(backend.answers.remove({ ...who, id: "a" }), /admin/);
      assert.equal((await backend.answers.messages(who)).length, 2);
      const forgetful = backend.open({}, { fetch: () => answers.resume(who) });
      await until(() => forgetful.error);
      assert.match(`${forgetful.error}`, /`answers.resume` the `request`/);
      assert.throws(() => forgetful.own.follow(forgetful), /follows that chat already/);
    });
  });
}

for (const keeper of [...KEEPERS, undefined]) {
  test(`two tabs give a tool's result and an approval, and each step runs once, with the history in ${keeper ?? "the page"}`, async () => {
    let [steps, payments] = [0, 0];
    /** @type {(value?: unknown) => void} */
    let open = () => {};
    const gate = new Promise((opened) => (open = opened));
    const generate = modelled(async function* (prompt) {
      steps++;
      const results = prompt.flatMap((it) => (it.role === "tool" ? it.content : [])).filter((it) => it.type === "tool-result").length;
      if (results === 0) yield* say("Hm.");
      await gate;
      yield* results < 2 ? [call(results === 0 ? "locate" : "pay"), finish("tool-calls")] : [...say("Paid."), finish()];
    }, { tools: { locate: anyTool(), pay: anyTool(() => ++payments) }, toolApproval: { pay: "user-approval" }, stopWhen: isStepCount(5) });
    const backend = new Backend(keeper, generate);
    const openTab = (/** @type {unknown[]} */ messages) => {
      /** @type {Tab} */
      const tab = backend.open({
        messages,
        sendAutomaticallyWhen: (/** @type {any} */ it) => lastAssistantMessageIsCompleteWithToolCalls(it) || lastAssistantMessageIsCompleteWithApprovalResponses(it),
        onToolCall: (/** @type {any} */ { toolCall }) => void (toolCall.toolName === "locate" && tab.addToolOutput({ tool: "locate", toolCallId: "locate", output: "Oslo" })),
      }, { follows: keeper !== undefined });
      return tab;
    };
    const laptop = openTab([]);
    void laptop.sendMessage({ text: "q" });
    await show([laptop], "streaming", "q", "Hm.");
    const phone = openTab(plain(laptop.messages.slice(0, 1)));
    if (!keeper) void phone.resumeStream();
    await show([phone], "streaming", "q", "Hm.");
    open();
    await show([laptop, phone], "ready", "q", "Hm.<tool-locate output-available><tool-pay approval-requested>");
    const { id } = /** @type {any} */ (laptop.lastMessage?.parts.at(-1)).approval;
    for (const tab of [laptop, phone]) void tab.addToolApprovalResponse({ id, approved: true });
    const whole = ["q", "Hm.<tool-locate output-available><tool-pay output-available>Paid."];
    await show([laptop, phone], "ready", ...whole);
    await Promise.all(backend.written);
    assert.deepEqual([steps, payments], [3, 1]);
    if (keeper) assert.deepEqual(backend.stored.map(textOf), whole);
  });

  test(`a step that has added nothing can be tried again, with the history in ${keeper ?? "the page"}`, async () => {
    const replies = [[{ type: "tool-input-available", toolCallId: "c", toolName: "locate", input: {} }], [{ type: "error", errorText: "busy" }], [{ type: "abort" }], say("Oslo")];
    const backend = new Backend(keeper, () => streamOf(replies.shift() ?? []));
    const tab = backend.open({}, { follows: keeper !== undefined });
    await tab.sendMessage({ text: "q" });
    await tab.addToolOutput({ tool: "locate", toolCallId: "c", output: 1 });
    await tab.sendMessage();
    assert.equal(tab.error?.message, "busy");
    await Promise.all(backend.written);
    await tab.sendMessage();
    await tab.sendMessage();
    await show([tab], "ready", "q", "<tool-locate output-available>Oslo");
  });
}

test("the app's own history wins over a finished answer, even if it tells proglog nothing", async () => {
  const backend = new Backend("the app", new Echo().generate);
  const laptop = backend.open();
  await laptop.sendMessage({ text: "a" });
  backend.stored = [question("old", ""), question("older", ""), question("moderated")];
  const phone = backend.open();
  await show([phone], "ready", "old", "older", "moderated");
  await phone.sendMessage({ text: "b" });
  await show([laptop, phone], "ready", "old", "older", "moderated", "b", "B!");
  backend.stored = [];
  await show([backend.open()], "ready");
});

/** Asks "a", and returns the function that lets its `onEnd` store it. @param {Backend} backend */
async function askAndHoldOnEnd(backend) {
  const store = backend.store.bind(backend);
  /** @type {(() => void) | undefined} */
  let release;
  backend.store = (messages) => (release ? store(messages) : new Promise((stored) => (release = () => stored(store(messages)))));
  void backend.open({ messages: plain(backend.stored) }).sendMessage(question("a"));
  await until(() => release);
  return () => (release?.(), Promise.all(backend.written));
}

test("a slow onEnd does not erase the next turn", async () => {
  const backend = new Backend("the app", new Echo().generate);
  const release = await askAndHoldOnEnd(backend);
  const phone = backend.open();
  await show([phone], "ready", "a", "A!");
  void phone.sendMessage({ text: "b" });
  await until(async () => (await backend.answers.messages(backend.who)).length === 4);
  await release();
  assert.deepEqual((await backend.answers.messages(backend.who)).map(textOf), ["a", "A!", "b", "B!"]);
});

test("a slow onEnd does not bring back what was removed or deleted meanwhile", async () => {
  for (const kept of [["old", "OLD!", "A!"], []]) {
    const backend = new Backend("the app", new Echo().generate);
    await backend.open().sendMessage({ text: "old" });
    const release = await askAndHoldOnEnd(backend);
    if (kept.length === 0) backend.stored = [];
    await (kept.length > 0 ? backend.answers.remove({ ...backend.who, id: "a" }) : backend.answers.delete(backend.who));
    await release();
    assert.deepEqual(backend.stored.map(textOf), kept);
  }
});

test("a question may follow a stop at once, and brings along a tool's result", async () => {
  const model = new Echo();
  const locate = { type: "tool-input-available", toolCallId: "c", toolName: "locate", input: {} };
  const backend = new Backend("proglog", (signal, messages) => (messages.length === 1 ? streamOf([locate]) : model.generate(signal, messages)));
  const tab = backend.open();
  await tab.sendMessage({ text: "a" });
  await tab.addToolOutput({ tool: "locate", toolCallId: "c", output: "Oslo" });
  model.shut();
  void tab.sendMessage({ text: "b" });
  await until(() => tab.status !== "ready");
  await tab.stop();
  void tab.own.stop(tab.id);
  void tab.sendMessage({ text: "c" });
  await until(() => (assert.ifError(tab.error), backend.asked.length === 3));
  assert.deepEqual(backend.asked[1], ["a", "<tool-locate output-available>", "b"]);
});

/** Opens a tab, and waits until it has loaded. @param {Backend} backend @param {typeof globalThis.fetch} fetch @returns {Promise<Tab>} */
function openLoaded(backend, fetch) {
  return new Promise((resolve) => {
    const tab = backend.open({}, { fetch, onLoad: () => resolve(tab) });
  });
}

test("a question whose response was lost is in the chat once, although the database reorders keys", async (t) => {
  const backend = new Backend("the app", new Echo().generate);
  const reversed = (/** @type {string} */ _, /** @type {any} */ it) => (it?.constructor === Object ? Object.fromEntries(Object.entries(it).reverse()) : it);
  backend.store = (messages) => void (backend.stored = JSON.parse(JSON.stringify(messages, reversed)));
  const hear = deafen(t);
  const tab = await openLoaded(backend, async (url, init) => {
    const response = await backend.fetch(url, init);
    if (init?.method !== "POST") return response;
    await response.text();
    throw new TypeError("fetch failed");
  });
  await tab.sendMessage({ text: "a" });
  hear();
  await show([tab], "ready", "a", "A!");
});

test("a resume just before `follow`, as with `resume: true`, leaves the chat to the follower", async (t) => {
  const transport = new ProglogChatTransport({ fetch: async () => new Response("down", { status: 503 }) });
  const resumed = transport.reconnectToStream({ chatId: "both" });
  t.after(transport.follow({ id: "both", messages: [], resumeStream: async () => {} }));
  assert.equal(await resumed, null);
});

describe("a request without a response", () => {
  /**
   * Opens a tab whose first request with this method hangs.
   *
   * @param {string} method
   * @param {Backend} backend
   */
  async function hanging(method, backend) {
    /** @type {RequestInit[]} */
    const hung = [];
    const tab = await openLoaded(backend, (url, init) => {
      if (init?.method !== method || hung.length > 0) return backend.fetch(url, init);
      hung.push(init);
      return new Promise(() => {});
    });
    return { tab, hung };
  }

  /** Makes the next timer of this length fire at once. @param {import("node:test").TestContext} t @param {number} skippedMs */
  function skipTimer(t, skippedMs) {
    const real = setTimeout;
    const { mock } = t.mock.method(globalThis, "setTimeout", (/** @type {() => void} */ run, /** @type {number} */ ms, /** @type {[]} */ ...args) => {
      if (ms === skippedMs) mock.restore();
      return real(run, ms === skippedMs ? 0 : ms, ...args);
    });
  }

  test("can be stopped, and its question comes along with the next", async (t) => {
    const { tab, hung } = await hanging("POST", new Backend("proglog", new Echo().generate));
    void tab.sendMessage({ text: "a" });
    await until(() => hung[0]);
    skipTimer(t, 10_000);
    await tab.own.stop(tab.id);
    await show([tab], "ready", "a");
    assert.equal(hung[0]?.signal?.aborted, true);
    await tab.sendMessage({ text: "b" });
    await show([tab], "ready", "a", "b", "B!");
  });

  test("is still sent after its page has left it, and the page follows the chat again", async (t) => {
    const backend = new Backend("proglog", new Echo().generate);
    const { tab, hung } = await hanging("POST", backend);
    void tab.sendMessage({ text: "a" });
    await until(() => hung[0]);
    skipTimer(t, 10_000);
    await tab.stop();
    await backend.fetch("", hung[0]);
    await show([tab], "ready", "a", "A!");
    assert.equal(hung[0]?.signal?.aborted, false);
  });

  test("is followed by the next question if it has arrived", async (t) => {
    const backend = new Backend("proglog", new Echo().generate);
    let isFollowingTurns = false;
    const hear = deafen(t);
    const { tab, hung } = await hanging("POST", backend);
    void tab.sendMessage({ text: "a" });
    await until(() => hung[0]);
    await (await backend.fetch("", hung[0])).text();
    hear();
    intercept(t, (url, { body }) => void (isFollowingTurns ||= url.endsWith("follow") && `${body}`.includes("/chat")));
    await until(() => isFollowingTurns);
    skipTimer(t, 10_000);
    await tab.stop();
    await tab.sendMessage({ text: "b" });
    await show([tab], "ready", "a", "A!", "b", "B!");
  });

  test("fails if it is a stop, and lets the next question through", async (t) => {
    const { tab } = await hanging("DELETE", new Backend("proglog", new Echo().generate));
    skipTimer(t, 35_000);
    await Promise.all([assert.rejects(tab.own.stop(tab.id), /no answer within 35 s/), tab.sendMessage({ text: "a" })]);
    await show([tab], "ready", "a", "A!");
  });
});

test("a chat keeps its question and goes on after a dead backend's pieces have expired", async () => {
  const backend = new Backend("proglog", new Echo().generate);
  await ask("PUT", `stream/${await prefixOf(backend)}/chat`, [{ type: "turn", turn: "dead-backends-turn", adds: ["a"] }, { type: "message", message: question("a") }]);
  const tab = backend.open({ messages: [question("a")] }, { follows: false });
  await tab.sendMessage({ text: "b" });
  await show([backend.open()], "ready", "a", "b", "B!");
});

test("a stop reaches a question that arrives after its request has failed", async () => {
  const model = new Echo();
  model.shut();
  const backend = new Backend("proglog", model.generate);
  /** @type {RequestInit | undefined} */
  let delayed;
  const tab = backend.open({}, { fetch: (url, init) => (init?.method === "POST" ? ((delayed = init), Promise.reject(new TypeError("fetch failed"))) : backend.fetch(url, init)) });
  await tab.sendMessage({ text: "a" });
  await tab.own.stop(tab.id);
  await backend.fetch("", delayed);
  await until(() => backend.stored.length > 0);
  await show([backend.open()], "ready", ...backend.stored.map(textOf));
});

test("while the server is down, a stop succeeds exactly if it has reached the model", async (t) => {
  const model = new Echo();
  model.shut();
  const backend = new Backend("the app", model.generate, { timeoutSeconds: 1, bypassWhenDown: true });
  const other = backend.answers;
  Object.defineProperty(backend, "answers", { value: backend.answers });
  intercept(t, () => Promise.reject(new TypeError("fetch failed")));
  const tab = backend.open({}, { follows: false });
  void tab.sendMessage({ text: "a" });
  await show([tab], "streaming", "a", "A");
  await assert.rejects(other.stop(backend.who), { kind: "Unavailable" });
  await tab.own.stop(tab.id);
  await show([tab], "ready", "a", "A");
});

test("an approved tool without a result does not make the later questions fail", async () => {
  const parts = (/** @type {any[]} */ prompt) => (prompt.length === 1 ? [call("pay"), finish("tool-calls")] : [...say("B"), finish()]);
  const tab = new Backend("proglog", modelled(parts, { tools: { pay: anyTool(assert.fail) }, toolApproval: { pay: "user-approval" } })).open();
  await tab.sendMessage({ text: "a" });
  await tab.addToolApprovalResponse({ id: /** @type {any} */ (tab.lastMessage?.parts.at(-1)).approval.id, approved: true });
  await tab.sendMessage({ text: "b" });
  await show([tab], "ready", "a", "<tool-pay output-error>", "b", "B");
});

test("an approval that arrives during a deletion does not run its tool again", async (t) => {
  let payments = 0;
  const pay = anyTool(() => (++payments === 1 ? new Promise(() => {}) : "paid"));
  const parts = (/** @type {any[]} */ prompt) => (prompt.length === 1 ? [call("pay"), finish("tool-calls")] : [finish()]);
  const backend = new Backend("the app", modelled(parts, { tools: { pay }, toolApproval: { pay: "user-approval" } }), { timeoutSeconds: 3 });
  const tab = backend.open();
  await tab.sendMessage({ text: "a" });
  await tab.addToolApprovalResponse({ id: /** @type {any} */ (tab.lastMessage?.parts.at(-1)).approval.id, approved: true });
  const body = JSON.stringify({ messages: tab.messages });
  void tab.sendMessage();
  await until(() => payments === 1);

  // The turns are erased by now, and the app's history still has the waiting tool.
  const approveAgain = t.mock.fn(async () => {
    await backend.fetch("", { method: "POST", body });
    await Promise.all(backend.written);
  });
  intercept(t, async (_, init) => void (`${init.body}`.includes('"type":"remove"') && (await approveAgain())));
  await backend.answers.delete(backend.who);
  assert.notEqual(approveAgain.mock.callCount(), 0);
  // A repeated deletion must not show that history again.
  await backend.answers.delete(backend.who);
  await approveAgain();
  assert.equal(payments, 1);
  await show([tab, backend.open()], "ready");
});

test("a step that was stopped before it added anything can be asked for again", async () => {
  const locate = { type: "tool-input-available", toolCallId: "c", toolName: "locate", input: {} };
  const replies = [streamOf([locate]), new ReadableStream(), streamOf(say("Oslo"))];
  const backend = new Backend("proglog", () => replies.shift());
  const tab = backend.open();
  await tab.sendMessage({ text: "a" });
  await tab.addToolOutput({ tool: "locate", toolCallId: "c", output: 1 });
  await Promise.all([tab.sendMessage(), tab.own.stop(tab.id)]);
  await tab.sendMessage();
  await show([tab], "ready", "a", "<tool-locate output-available>Oslo");
});

test("tabs follow a removal in a chat whose stream has expired", async () => {
  const backend = new Backend("the app", () => assert.fail());
  backend.stored = [question("a"), question("b")];
  const tab = backend.open();
  await show([tab], "ready", "a", "b");
  await backend.answers.remove({ ...backend.who, id: "b" });
  await show([tab], "ready", "a");
});

test("a removal erases the text in streams that have expired", async () => {
  for (const change of /** @type {const} */ (["remove", "delete"])) {
    const backend = new Backend("the app", new Echo().generate);
    const [tab, text] = [backend.open({}, { follows: false }), `expired-before-${change}`];
    await tab.sendMessage({ text });
    await show([tab], "ready", text, `${text.toUpperCase()}!`);
    const list = async (/** @type {string} */ route) => ask("GET", `${route}?prefix=${await prefixOf(backend)}`);
    for (const { name } of (await list("streams")).streams) await ask("PATCH", `settings/${name}`, { ttl_seconds: 1 });
    await until(async () => (await list("removed")).streams.length === 2);
    assert.notDeepEqual(serverFilesWith(text), []);
    await backend.answers[change]({ ...backend.who, id: tab.messages[0]?.id ?? "" });
    assert.deepEqual(serverFilesWith(text), []);
  }
});

test("while the server is down, a question fails unless the app bypasses the server", async (t) => {
  const backend = new Backend("the app", new Echo().generate, { timeoutSeconds: 1 });
  const heal = intercept(t, () => Promise.reject(new TypeError("fetch failed")));
  const tab = backend.open();
  await tab.sendMessage({ text: "a" });
  assert.deepEqual([/** @type {any} */ (tab.error)?.kind, backend.asked], ["Unavailable", []]);
  backend.options = { bypassWhenDown: true };
  await tab.regenerate();
  await tab.sendMessage({ text: "b" });
  await show([tab], "ready", "a", "A!", "b", "B!");
  heal();
  await tab.sendMessage({ text: "c" });
  await show([tab, backend.open()], "ready", "a", "A!", "b", "B!", "c", "C!");
  assert.throws(() => new Answers({ url: server.url, token: admin, history: "proglog", bypassWhenDown: true }), /your own database/);
});

test("a chat whose stream was closed refuses a question at once", async () => {
  const backend = new Backend("proglog", new Echo().generate);
  const tab = backend.open({}, { follows: false });
  await tab.sendMessage({ text: "a" });
  await ask("POST", `stream/${await prefixOf(backend)}/chat`, undefined, { "stream-closed": "true" });
  await tab.sendMessage({ text: "b" });
  assert.match(`${tab.error}`, /takes no turn/);
});

test("an answer that is too large for the history fails visibly, and does not block its chat", async (t) => {
  t.mock.method(console, "error", () => {});
  const backend = new Backend("proglog", (_, messages) => streamOf(messages.length > 1 ? say("B") : Array.from({ length: 4 }, () => say("x".repeat(30_000))).flat()));
  const tab = backend.open();
  await tab.sendMessage({ text: "a" });
  await show([tab], "error", "a");
  await tab.sendMessage({ text: "b" });
  await show([tab], "ready", "a", "b", "B");
});

test("a backend that stops gracefully finishes the answer that a page is reading", async (t) => {
  const model = new Echo();
  const backend = new Backend("proglog", model.generate);
  const fetch = async (/** @type {Request} */ it) => backend.fetch("", { method: it.method, headers: it.headers, body: await it.text() });
  const host = /** @type {import("node:http").Server} */ (serve({ fetch, hostname: "127.0.0.1", port: 0, overrideGlobalObjects: false }));
  t.after(() => host.close().closeAllConnections());
  await once(host, "listening");
  const api = `http://127.0.0.1:${/** @type {import("node:net").AddressInfo} */ (host.address()).port}/`;
  const tab = backend.open({ transport: new ProglogChatTransport({ api }) }, { follows: false });
  model.shut();
  void tab.sendMessage({ text: "a" });
  await show([tab], "streaming", "a", "A");
  const atExit = new Promise((exit) => host.close(() => exit(backend.stored.map(textOf))));
  model.open();
  await show([tab], "ready", "a", "A!");
  assert.deepEqual(await atExit, ["a", "A!"]);
});

test("the manual's routes for Next.js work, and so does its code for the app's database", async () => {
  const manual = readFileSync(new URL("../../docs/apps/ai.md", import.meta.url), "utf8");
  const [routes = "", stored = ""] = [...manual.matchAll(/^```ts\n(.*?)^```/gms)].map(([, block = ""]) => transformSync(block, { loader: "ts", format: "cjs" }).code);
  const run = (/** @type {string} */ code, /** @type {object} */ scope) => new Function(...Object.keys(scope), code)(...Object.values(scope));
  const model = new Echo();
  const [backend, module] = [new Backend("proglog", model.generate), /** @type {any} */ ({})];
  const { user, chat } = backend.who;
  run(routes, { module, answers: backend.answers, userOf: () => user, generate: model.generate, after: (/** @type {Promise<void>} */ it) => backend.written.push(it) });
  backend.fetch = (_, init) => module.exports[`${init?.method}`](new Request("http://app.invalid/", init), { params: Promise.resolve({ id: chat }) });
  const [laptop, phone] = [backend.open(), backend.open()];
  model.shut();
  void laptop.sendMessage({ text: "a" });
  await show([laptop, phone], "streaming", "a", "A");
  await laptop.own.stop(chat);
  await show([laptop, phone], "ready", "a", "A");
  model.open();

  const database = { load: () => [], save: (/** @type {any[]} */ ...args) => backend.store(args[2]) };
  class Awaited extends Answers {
    /** @override @type {Answers["write"]} */
    write(options, generate) {
      return super.write({ ...options, waitUntil: (it) => backend.written.push(it) }, generate);
    }
  }
  run(stored, { Answers: Awaited, url: server.url, token: admin, database, user, chat, messages: [question("b")], request: undefined, generate: model.generate });
  await until(() => `${backend.stored.map(textOf)}` === "b,B!");
});

test("without a history, removing a running answer erases its pieces", async () => {
  const answers = new Answers({ url: server.url, token: admin });
  const who = { user: "ann", chat: "removed without a history" };
  const { readable, writable } = new TransformStream();
  const model = writable.getWriter();
  void model.write({ type: "start", messageId: "unwanted" });
  let written;
  const response = await answers.write({ ...who, messages: [question("a")], waitUntil: (it) => (written = it) }, () => readable);
  const { url } = await response.json();
  const read = () => fetch(`${url}?offset=-1`, { headers: { authorization: `Bearer ${admin}` } });
  await until(async () => (await (await read()).text()).includes("unwanted"));
  await answers.remove({ ...who, id: "unwanted" });
  assert.equal((await read()).status, 404);
  await Promise.allSettled([model.close(), written]);
});

describe("without a history", () => {
  /** Loads the chat from the app's database. @param {Backend} backend */
  const load = (backend) => backend.open({ messages: plain(backend.stored) }, { follows: false });
  /** @param {Backend} backend @param {Tab} tab @param {string} text */
  const send = (backend, tab, text) => tab.sendMessage({ text }).then(() => Promise.all(backend.written));
  const storedIn = (/** @type {Backend} */ { stored }) => stored.map(textOf).join(" ");

  test("an outdated tab erases no turn, whether it asks or regenerates, and stops no answer", async () => {
    const echo = new Echo();
    const backend = new Backend(undefined, echo.generate, { timeoutSeconds: 6 });
    const [tab, empty] = [load(backend), load(backend)];
    await send(backend, tab, "a");
    const [asking, regenerating] = [load(backend), load(backend)];
    echo.shut();
    const sent = send(backend, tab, "b");
    await show([tab], "streaming", "a", "A!", "b", "B");
    await asking.sendMessage({ text: "c" });
    assert.match(`${asking.error}`, OUTDATED);
    echo.open();
    await sent;
    const beforeRegeneration = load(backend);
    await tab.regenerate();
    await Promise.all([...backend.written, regenerating.regenerate(), ...[asking, empty].map((it) => it.sendMessage({ text: "d" }))]);
    await beforeRegeneration.sendMessage({ text: "e" });
    for (const { error } of [asking, regenerating, empty, beforeRegeneration]) assert.match(`${error}`, OUTDATED);
    assert.deepEqual([storedIn(backend), backend.asked.length], ["a A! b B!", 3]);
  });

  test("a current tab edits and drops any message, and goes on after a turn that was not stored", async (t) => {
    const backend = new Backend(undefined, new Echo().generate, { timeoutSeconds: 1 });
    for (const text of ["a", "b", "c"]) await send(backend, load(backend), text);
    const storedMs = Date.now();
    await until(() => Date.now() > storedMs + 100);
    const tab = load(backend);
    await tab.sendMessage({ text: "edited", messageId: `${tab.messages[2]?.id}` });
    await Promise.all(backend.written);
    assert.equal(storedIn(backend), "a A! edited EDITED!");
    tab.messages = tab.messages.slice(0, 2);
    await send(backend, tab, "d");
    t.mock.method(console, "error", () => {});
    t.mock.method(backend, "store", () => assert.fail("the database is down"), { times: 1 });
    await send(backend, tab, "lost");
    await send(backend, load(backend), "e");
    assert.equal(storedIn(backend), "a A! d D! e E!");
  });

  test("a page may send only its last message, if the backend has its request", async () => {
    const backend = new Backend(undefined, new Echo().generate);
    for (const text of ["a", "b", "c"]) {
      const tab = backend.open({ messages: plain(backend.stored) }, { follows: false, prepareSendMessagesRequest: ({ messages }) => ({ body: { messages: messages.slice(-1) } }) });
      await send(backend, tab, text);
    }
    assert.deepEqual(backend.asked, [["a"], ["b"], ["c"]]);
    const response = await backend.answers.write({ ...backend.who, messages: [question("d")], onEnd() {} }, () => assert.fail());
    assert.match(`${response.status} ${await response.text()}`, /^409 .* the option `request`/);
  });

  test("a page that returns to a chat with a new transport edits its earlier questions, but erases no turn with old messages", async (t) => {
    Object.assign(globalThis, { document: new EventTarget() });
    t.after(() => Reflect.deleteProperty(globalThis, "document"));
    const backend = new Backend(undefined, new Echo().generate);
    await send(backend, load(backend), "a");
    const outdated = load(backend);
    await send(backend, load(backend), "b");
    await send(backend, outdated, "c");
    assert.match(`${outdated.error}`, OUTDATED);
    const tab = load(backend);
    await tab.sendMessage({ text: "edited", messageId: `${tab.messages[0]?.id}` });
    await Promise.all(backend.written);
    assert.equal(storedIn(backend), "edited EDITED!");
  });

  test("a tab brings back neither a removed message nor a deleted chat", async () => {
    const backend = new Backend(undefined, new Echo().generate);
    const tab = load(backend);
    await send(backend, tab, "a");
    await backend.answers.remove({ ...backend.who, id: `${backend.stored.pop()?.id}` });
    const current = load(backend);
    await send(backend, tab, "b");
    await send(backend, current, "c");
    assert.equal(storedIn(backend), "a c C!");
    await backend.answers.delete(backend.who);
    backend.stored = [];
    await send(backend, current, "d");
    await send(backend, load(backend), "e");
    assert.deepEqual([storedIn(backend), OUTDATED.test(`${tab.error}`), OUTDATED.test(`${current.error}`)], ["e E!", true, true]);
    await assert.rejects(backend.answers.replace({ ...backend.who, message: { ...question("f"), metadata: new Set() } }), /JSON cannot store this Set/);
  });
});
