// A mock model that counts. In a question, "weather" triggers a tool call, "think" a one-minute wait, "fail" an error.

import { setTimeout as sleep } from "node:timers/promises";

import { jsonSchema, tool } from "ai";
import { MockLanguageModelV4 } from "ai/test";

const COUNT = 60;

export const tools = { weather: tool({ inputSchema: jsonSchema({ type: "object", properties: {} }), execute: async () => "sunny" }) };

export const model = new MockLanguageModelV4({
  async doStream({ prompt, abortSignal }) {
    abortSignal?.addEventListener("abort", () => console.log("The model's request is aborted"));
    const last = prompt.at(-1);
    const parts = answer(last?.role === "user" ? JSON.stringify(last.content) : "", abortSignal);
    return { stream: /** @type {any} */ (ReadableStream).from(parts) };
  },
});

/**
 * @param {string} question
 * @param {AbortSignal | undefined} signal
 */
async function* answer(question, signal) {
  const usage = { inputTokens: {}, outputTokens: {} };
  if (question.includes("weather")) {
    yield { type: "tool-call", toolCallId: crypto.randomUUID(), toolName: "weather", input: "{}" };
    yield { type: "finish", finishReason: { unified: "tool-calls" }, usage };
    return;
  }
  if (question.includes("think")) await sleep(60_000, null, { signal });
  yield { type: "text-start", id: "text" };
  for (let number = 1; number <= COUNT; number++) {
    await sleep(300, null, { signal });
    if (number === 3 && question.includes("fail")) throw new Error("the model has failed, as asked");
    yield { type: "text-delta", id: "text", delta: `${number} ` };
  }
  yield { type: "text-end", id: "text" };
  yield { type: "finish", finishReason: { unified: "stop" }, usage };
}
