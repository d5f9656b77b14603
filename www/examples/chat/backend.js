// The chat's backend. The repository's docs/apps/ai.md says how to run it.

import { serve } from "@hono/node-server";
import { convertToModelMessages, streamText, toUIMessageStream } from "ai";
import { Hono } from "hono";
import { Answers } from "proglog/ai";

import { model, tools } from "./model.js";

const answers = new Answers({ url: "http://127.0.0.1:8080", token: process.env.PROGLOG_TOKEN, history: "proglog" });
/** Placeholder for your login, which would verify a session. @param {import("hono").Context} c */
const userOf = (c) => c.req.header("x-user") ?? "alice";
const app = new Hono();

app.post("/api/chat", async (c) => {
  const { id: chat, messages } = await c.req.raw.json();
  return answers.write({ user: userOf(c), chat, messages, request: c.req.raw }, async (abortSignal, history) => {
    const prompt = await convertToModelMessages(history, { ignoreIncompleteToolCalls: true });
    const { stream } = streamText({ model, prompt, tools, toolApproval: { weather: "user-approval" }, abortSignal });
    return toUIMessageStream({ stream });
  });
});
app.get("/api/chat/:id/stream", (c) => answers.resume({ user: userOf(c), chat: c.req.param("id"), request: c.req.raw }));
app.delete("/api/chat/:id/stream", (c) => answers.stop({ user: userOf(c), chat: c.req.param("id"), request: c.req.raw }));

app.get("/api/chat/:id", async (c) => Response.json(await answers.messages({ user: userOf(c), chat: c.req.param("id") })));
app.delete("/api/chat/:id", async (c) => {
  await answers.delete({ user: userOf(c), chat: c.req.param("id") });
  return c.body(null, 204);
});

const server = serve({ fetch: app.fetch, hostname: "127.0.0.1", port: 3000 }, ({ port }) => console.log(`The backend runs on http://127.0.0.1:${port}`));
process.on("SIGTERM", () => server.close()); // lets the running answers end
