// The chat's backend. The repository's docs/ai.md says how to run it.

import { serve } from "@hono/node-server";
import { convertToModelMessages, streamText, toUIMessageStream } from "ai";
import { Hono } from "hono";
import { Answers } from "proglog/ai";

import { model, tools } from "./model.js";

const answers = new Answers({ url: "http://127.0.0.1:8080", token: process.env.PROGLOG_TOKEN });
/** Placeholder for your login, which would verify a session. @param {import("hono").Context} c */
const userOf = (c) => c.req.header("x-user") ?? "alice";
/** Placeholder for your database. @type {Map<string, import("ai").UIMessage[]>} */
const histories = new Map();
const app = new Hono();

app.post("/api/chat", async (c) => {
  const [user, { id: chat, messages }] = [userOf(c), await c.req.json()];
  const onEnd = store(user, chat, messages);
  return answers.write({ user, chat, messages, onEnd }, async (abortSignal) => {
    const prompt = await convertToModelMessages(messages, { ignoreIncompleteToolCalls: true });
    const { stream } = streamText({ model, prompt, tools, toolApproval: { weather: "user-approval" }, abortSignal });
    return toUIMessageStream({ stream });
  });
});
app.get("/api/chat/:id/stream", (c) => answers.resume({ user: userOf(c), chat: c.req.param("id") }));
app.delete("/api/chat/:id/stream", (c) => answers.stop({ user: userOf(c), chat: c.req.param("id") }));
app.get("/api/chat/:id", (c) => Response.json(histories.get(JSON.stringify([userOf(c), c.req.param("id")])) ?? []));

/**
 * Stores a chat up to its question. Returns a function that adds the answer, unless another question has come meanwhile.
 *
 * @param {string} user
 * @param {string} chat
 * @param {import("ai").UIMessage[]} asked
 */
function store(user, chat, asked) {
  const key = JSON.stringify([user, chat]);
  histories.set(key, asked);
  return (/** @type {{ messages: typeof asked }} */ { messages }) => {
    if (histories.get(key) === asked) histories.set(key, messages);
  };
}

serve({ fetch: app.fetch, hostname: "127.0.0.1", port: 3000 }, ({ port }) => console.log(`The backend runs on http://127.0.0.1:${port}`));
