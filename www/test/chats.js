// A backend and its tabs for the tests of `proglog/ai`, in one process, with a real server.

import assert from "node:assert/strict";

import { Chat } from "@ai-sdk/react";
import { convertToModelMessages, jsonSchema, streamText, toUIMessageStream, tool } from "ai";
import { MockLanguageModelV4 } from "ai/test";

import { Answers, ProglogChatTransport } from "../src/adapters/ai.js";
import { admin, opened, server, until } from "./replicas.js";

/** @typedef {import("ai").UIMessage} Message */
/** @typedef {(abortSignal: AbortSignal, messages: Message[]) => any} Generate */
/** @typedef {Chat<Message> & { own: ProglogChatTransport, close: () => Promise<void> }} Tab */

/** Who keeps the history. */
export const KEEPERS = /** @type {const} */ (["proglog", "the app"]);

export const plain = (/** @type {unknown} */ value) => JSON.parse(JSON.stringify(value));
export const streamOf = (/** @type {Iterable<unknown> | AsyncIterable<unknown>} */ chunks) => /** @type {any} */ (ReadableStream).from(chunks);
export const say = (/** @type {string} */ delta, id = "t") => [{ type: "text-start", id }, { type: "text-delta", id, delta }, { type: "text-end", id }];
export const finish = (unified = "stop") => ({ type: "finish", finishReason: { unified }, usage: { inputTokens: {}, outputTokens: {} } });
export const call = (/** @type {string} */ toolName, toolCallId = toolName) => ({ type: "tool-call", toolCallId, toolName, input: "{}" });
export const anyTool = (/** @type {any} */ execute = undefined) => tool(/** @type {any} */ ({ inputSchema: jsonSchema({ type: "object" }), execute }));
export const textOf = (/** @type {Message | undefined} */ message) =>
  message?.parts.map((/** @type {any} */ part) => part.text ?? (part.toolCallId ? `<${part.type} ${part.state}>` : "")).join("") ?? "";
export const texts = (/** @type {{ messages: Message[] }} */ { messages }) => messages.map(textOf);

/** Waits until each tab shows this status and these texts. @param {Tab[]} tabs @param {string} status @param {string[]} expected */
export async function show(tabs, status, ...expected) {
  for (const tab of tabs) {
    const shown = () => [tab.status, ...texts(tab)];
    await until(() => `${shown()}` === `${[status, ...expected]}`).catch(() => assert.deepEqual(shown(), [status, ...expected], tab.error));
  }
}

/**
 * Asks a mock model through the SDK.
 *
 * @param {(prompt: any[], signal: AbortSignal | undefined) => Iterable<unknown> | AsyncIterable<unknown>} parts
 * @param {object} [options] those of `streamText`
 * @param {object} [uiOptions] those of `toUIMessageStream`
 * @returns {Generate}
 */
export function modelled(parts, options, uiOptions) {
  const model = new MockLanguageModelV4({ doStream: async ({ prompt, abortSignal }) => ({ stream: streamOf(parts(prompt, abortSignal)) }) });
  return async (abortSignal, messages) => {
    const prompt = await convertToModelMessages(messages, { ignoreIncompleteToolCalls: true });
    const { stream } = streamText({ model, prompt, abortSignal, onError() {}, ...options });
    return toUIMessageStream({ stream, originalMessages: messages, ...uiOptions });
  };
}

/** The routes of docs/apps/ai.md, for one chat. Each request gets a new `Answers`, as in serverless functions. */
export class Backend {
  who = { user: "alice", chat: crypto.randomUUID() };
  /** The app's database. @type {Message[]} */
  stored = [];
  /** The texts of the messages that each call of the model got. @type {string[][]} */
  asked = [];
  /** @type {Promise<void>[]} */
  written = [];

  /**
   * @param {typeof KEEPERS[number] | undefined} keeper
   * @param {Generate} generate
   * @param {object} [options] more options of `Answers`
   */
  constructor(keeper, generate, options) {
    this.keeper = keeper;
    this.generate = generate;
    this.options = options;
    // A writer that outlived the server would retry for minutes.
    opened.push({ close: () => Promise.all(this.written).then(() => {}) });
  }

  get answers() {
    const history = this.keeper === "the app" ? () => plain(this.stored) : this.keeper;
    return new Answers({ url: server.url, token: admin, ...(history && { history }), ...this.options });
  }

  /** @param {Message[]} messages @returns {void | Promise<void>} */
  store(messages) {
    this.stored = plain(messages);
  }

  /** @type {typeof fetch} */
  fetch = async (_, init) => {
    const request = new Request("http://app.invalid/", init);
    if (request.method !== "POST") return this.answers[request.method === "GET" ? "resume" : "stop"]({ ...this.who, request });
    const { messages } = await request.json();
    const waitUntil = (/** @type {Promise<void>} */ written) => this.written.push(written);
    return this.answers.write({ ...this.who, request, messages, onEnd: (it) => this.store(it.messages), waitUntil }, (signal, history) => {
      this.asked.push(history.map(textOf));
      return this.generate(signal, history);
    });
  };

  /**
   * Opens the chat in a tab.
   *
   * @param {object} [init] the options of `useChat`
   * @param {{ follows?: boolean, onLoad?: () => void, onlyNewMessages?: boolean } & import("ai").HttpChatTransportInitOptions<Message>} [options] those of the transport
   * @returns {Tab}
   */
  open(init, { follows = true, onLoad = () => {}, ...options } = {}) {
    const own = new ProglogChatTransport({ fetch: this.fetch, ...options });
    const chat = new Chat({ id: this.who.chat, transport: own, ...init });
    const unfollow = follows ? own.follow(chat, { onLoad }) : () => {};
    const tab = Object.assign(chat, { own, close: () => (unfollow(), chat.stop()) });
    opened.push(tab);
    return tab;
  }
}

/** A model that answers "q" with "Q", and then waits for its gate, if that is shut, before it adds "!". */
export class Echo {
  /** @type {Promise<void> | undefined} */
  #gate;
  open = () => {};

  shut() {
    this.#gate = new Promise((open) => (this.open = open));
    opened.push({ close: async () => this.open() });
  }

  /** @type {Generate} */
  generate = (_, messages) => {
    const [gate, [start, delta, end]] = [this.#gate, say(textOf(messages.at(-1)).toUpperCase())];
    return streamOf((async function* () {
      yield* [start, delta];
      await gate;
      yield* [{ ...delta, delta: "!" }, end];
    })());
  };
}
