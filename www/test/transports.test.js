// Runs one table of scenarios with the SDK's own transport and with proglog's. The page must not be able to tell them apart.

import assert from "node:assert/strict";
import { describe, test } from "node:test";

import { Chat } from "@ai-sdk/react";
import {
  DefaultChatTransport, createUIMessageStream, createUIMessageStreamResponse, isStepCount,
  lastAssistantMessageIsCompleteWithApprovalResponses, lastAssistantMessageIsCompleteWithToolCalls,
} from "ai";

import { Backend, KEEPERS, anyTool, call, finish, modelled, plain, say, show, streamOf, textOf, texts } from "./chats.js";
import { until } from "./replicas.js";

/** @typedef {Chat<import("ai").UIMessage>} Page */
/** @typedef {{ generate: import("./chats.js").Generate, use?: (chat: Page) => Promise<unknown>, init?: (chat: () => Page) => object, ends: string[] }} Scenario */

const results = (/** @type {any[]} */ prompt) => prompt.flatMap((it) => (it.role === "tool" ? it.content : [])).filter((it) => it.type === "tool-result");
const afterTools = (/** @type {string[]} */ ...names) => (/** @type {any[]} */ prompt) => {
  const name = names[results(prompt).length];
  return name ? [call(name), finish("tool-calls")] : [...say(results(prompt).map((it) => it.output.value ?? it.output.type).join()), finish()];
};
const counting = modelled((prompt) => [...say(`${prompt.length} ${prompt.at(-1).content[0].text}`), finish()]);
const approving = (/** @type {boolean} */ approved) => ({
  generate: modelled(afterTools("pay"), { tools: { pay: anyTool(() => "paid") }, toolApproval: { pay: "user-approval" } }),
  init: () => ({ sendAutomaticallyWhen: lastAssistantMessageIsCompleteWithApprovalResponses }),
  async use(/** @type {Page} */ chat) {
    await chat.sendMessage({ text: "q" });
    await chat.addToolApprovalResponse({ id: /** @type {any} */ (chat.lastMessage?.parts.at(-1)).approval.id, approved, reason: "why" });
  },
});
const askTwice = async (/** @type {Page} */ chat) => {
  for (const text of ["a", "b"]) await chat.sendMessage({ text });
};

/** @type {Record<string, Scenario>} */
const SCENARIOS = {
  text: {
    generate: counting,
    use: (chat) => chat.sendMessage({ text: "q", metadata: { at: 1 } }).then(() => chat.sendMessage({ text: "r" })),
    ends: ["q", "1 q", "r", "3 r"],
  },
  "reasoning and a source": {
    generate: modelled(() => [
      ...say("hm", "r").map((it) => ({ ...it, type: it.type.replace("text", "reasoning"), providerMetadata: { mock: { signature: "s" } } })),
      { type: "source", sourceType: "url", id: "s", url: "/source" }, ...say("so"), finish(),
    ], {}, { sendSources: true }),
    ends: ["q", "hmso"],
  },
  "several steps with the backend's tools": {
    generate: modelled(afterTools("a", "b"), { tools: { a: anyTool(() => "1"), b: anyTool(() => Promise.reject(new Error("no"))) }, stopWhen: isStepCount(5) }),
    ends: ["q", "<tool-a output-available><tool-b output-error>1,Error: no"],
  },
  "steps that the page asks for": {
    generate: modelled(afterTools("a", "b"), { tools: { a: anyTool(() => "1"), b: anyTool(() => "2") } }),
    init: () => ({ sendAutomaticallyWhen: lastAssistantMessageIsCompleteWithToolCalls }),
    ends: ["q", "<tool-a output-available><tool-b output-available>1,2"],
  },
  "the page's tools": {
    generate: modelled(afterTools("a", "b"), { tools: { a: anyTool(), b: anyTool() } }),
    init: (chat) => ({
      sendAutomaticallyWhen: lastAssistantMessageIsCompleteWithToolCalls,
      onToolCall: (/** @type {any} */ { toolCall: { toolCallId, toolName: tool } }) =>
        void chat().addToolOutput(tool === "a" ? { tool, toolCallId, output: "here" } : { tool, toolCallId, state: "output-error", errorText: "no" }),
    }),
    ends: ["q", "<tool-a output-available><tool-b output-error>here,no"],
  },
  "an approval": { ...approving(true), ends: ["q", "<tool-pay output-available>paid"] },
  "a denial": { ...approving(false), ends: ["q", "<tool-pay output-denied>execution-denied"] },
  "data parts": {
    generate: () => streamOf([
      { type: "data-note", data: "passing", transient: true }, { type: "start", messageId: "row-1" },
      { type: "data-state", id: "s", data: 1 }, ...say("a"), { type: "data-state", id: "s", data: 2 }, { type: "finish" },
    ]),
    ends: ["q", "a"],
  },
  metadata: {
    generate: modelled(() => [...say("a"), finish()], {}, { messageMetadata: (/** @type {any} */ { part }) => ({ [part.type]: true }) }),
    ends: ["q", "a"],
  },
  "own ids": {
    generate: (signal, messages) => modelled(() => [...say(`${textOf(messages.at(-1))}!`), finish()], {}, { generateMessageId: () => `row-${messages.length}` })(signal, messages),
    use: (chat) => askTwice(chat).then(() => chat.sendMessage({ text: "c", messageId: `${chat.messages[2]?.id}` })),
    ends: ["a", "a!", "c", "c!"],
  },
  "an error in the answer": { generate: modelled(() => [...say("a"), { type: "error", error: new Error("secret") }]), ends: ["q", "a"] },
  "an error before the answer, and another try": {
    generate: (_, messages) => streamOf(messages.length === 1 ? [{ type: "error", errorText: "busy" }] : say("a")),
    use: askTwice,
    ends: ["a", "b", "a"],
  },
  "a fallback after a timeout": {
    generate: () => createUIMessageStream({
      execute({ writer }) {
        for (const chunk of [{ type: "start" }, { type: "abort", reason: "timeout" }, ...say("second"), { type: "finish" }]) writer.write(/** @type {any} */ (chunk));
      },
    }),
    ends: ["q", "second"],
  },
  "an edit": { generate: counting, use: (chat) => askTwice(chat).then(() => chat.sendMessage({ text: "c", messageId: `${chat.messages[0]?.id}` })), ends: ["c", "1 c"] },
  regenerating: {
    generate: counting,
    use: (chat) => askTwice(chat).then(() => chat.regenerate()).then(() => chat.regenerate({ messageId: `${chat.messages[1]?.id}` })),
    ends: ["a", "1 a"],
  },
};

/** Returns the messages and the callbacks' arguments, without random ids. @param {Scenario} scenario @param {(init: object) => Page} open */
async function run({ use = (chat) => chat.sendMessage({ text: "q" }), init, ends }, open) {
  /** @type {unknown[]} */
  const calls = [];
  const own = /** @type {any} */ (init?.(() => chat) ?? {});
  const noted = ["onFinish", "onToolCall", "onData", "onError"].map((name) => [name, (/** @type {any} */ it) => {
    calls.push(plain([name, it instanceof Error ? it.message : it]));
    return own[name]?.(it);
  }]);
  const chat = open({ ...own, ...Object.fromEntries(noted) });
  await use(chat);
  await until(() => `${texts(chat)}` === `${ends}` && ["ready", "error"].includes(chat.status)).catch(() => assert.deepEqual(texts(chat), ends));
  const told = () => JSON.parse(JSON.stringify([chat.status, chat.messages, calls], (key, value) => (key === "id" && value.length > 10 ? "random" : value)));
  return { chat, told };
}

describe("as with the SDK's transport", () => {
  for (const [name, scenario] of Object.entries(SCENARIOS)) {
    test(name, async () => {
      /** @type {typeof globalThis.fetch} */
      const fetch = async (_, init) => createUIMessageStreamResponse({ stream: await scenario.generate(new AbortController().signal, JSON.parse(`${init?.body}`).messages) });
      const expected = (await run(scenario, (init) => new Chat({ ...init, transport: new DefaultChatTransport({ fetch }) }))).told();
      for (const keeper of [...KEEPERS, undefined]) {
        const backend = new Backend(keeper, scenario.generate);
        const { chat, told } = await run(scenario, (init) => backend.open(init, { follows: keeper !== undefined }));
        await Promise.all(backend.written);
        assert.deepEqual(told(), expected, keeper);
        if (!keeper) continue;
        const reloaded = backend.open({ onFinish: () => assert.fail("an answer is replayed") });
        await show([reloaded], "ready", ...scenario.ends);
        assert.deepEqual(plain(reloaded.messages), plain(chat.messages), keeper);
      }
    });
  }
});
