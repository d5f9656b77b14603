// A seeded search: three tabs and two backends use one chat, while the network fails and processes are killed.
//
// The seed fixes the actions and the sequence of chances. Timing decides which request meets which chance, so a failure prints its story.
// PROGLOG_SEED is the first seed, and PROGLOG_SEEDS their number.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { lastAssistantMessageIsCompleteWithApprovalResponses } from "ai";

import { Backend, KEEPERS, anyTool, call, finish, modelled, plain, say, textOf } from "./chats.js";
import { seeded } from "./order.js";
import { intercept, server, start, until } from "./replicas.js";
import { FIRST_SEED } from "./seeds.js";

/** @typedef {import("./chats.js").Tab} Tab */
/** A process. A killed one reaches nobody, runs no tool, and stores nothing. @typedef {{ killed: AbortController, isCutOff: boolean }} Instance */

const SEEDS = Number(process.env["PROGLOG_SEEDS"] ?? 2);
const ACTIONS = 80;
/** @type {AsyncLocalStorage<Instance | undefined>} */
const running = new AsyncLocalStorage();
const isKilled = () => running.getStore()?.killed.signal.aborted;

for (let seed = FIRST_SEED; seed < FIRST_SEED + SEEDS; seed++) {
  const keeper = KEEPERS[seed % 2] ?? "proglog";
  test(`seed ${seed}, when ${keeper} keeps the history`, async (t) => {
    t.mock.method(console, "error", () => {});
    const world = new World(keeper, seed);
    intercept(t, (_url, _init, real) => world.toServer(real));
    try {
      for (let n = 0; n < ACTIONS; n++) await world.act();
      await world.check();
    } catch (error) {
      console.log(world.story.join("\n"));
      throw error;
    } finally {
      for (const instance of world.instances) instance.killed.abort();
    }
  });
}

class World extends Backend {
  /** @type {string[]} */
  story = [];
  instances = [newInstance(), newInstance()];
  #random;
  /** Draws for the network and the model, so that their timing does not change the actions. */
  #chance;
  #lossRate = 0;
  #count = 0;
  /** @type {Tab[]} */
  #tabs;
  /** The questions that the model has seen. @type {Set<string>} */
  #accepted = new Set();
  /** The questions that a user has dropped on purpose, or that a deletion may have reached. @type {Set<string>} */
  #excused = new Set();
  /** Each question that was typed. @type {string[]} */
  #typed = [];
  /** @type {string[]} */
  #steps = [];
  /** The backends that have written to the app's database. @type {Set<Instance | undefined>} */
  #storers = new Set();

  /** @param {typeof KEEPERS[number]} keeper @param {number} seed */
  constructor(keeper, seed) {
    super(keeper, () => {}, { timeoutSeconds: 3 });
    this.#random = seeded(seed);
    this.#chance = seeded(~seed);
    const pay = anyTool((/** @type {unknown} */ _, /** @type {any} */ { toolCallId }) => (isKilled() || this.#steps.push(`pay ${toolCallId}`), "paid"));
    const generate = modelled((prompt) => this.#model(prompt), { tools: { pay }, toolApproval: { pay: "user-approval" } });
    this.generate = (/** @type {AbortSignal} */ signal, /** @type {import("ai").UIMessage[]} */ messages) => {
      const last = /** @type {any} */ (messages.at(-1));
      if (last.role === "user") this.#accepted.add(textOf(last));
      else this.#steps.push(`continue ${last.parts.at(-1).toolCallId}`);
      return generate(signal, messages);
    };
    this.#tabs = [this.#open(), this.#open(), this.#open()];
  }

  /** @param {any[]} prompt */
  async *#model(prompt) {
    for (const word of ["one", "two"]) {
      await sleep(this.#chance(40));
      yield* say(`${word} ${++this.#count} `);
    }
    yield* prompt.at(-1).role === "user" && this.#chance(2) === 0 ? [call("pay", `call-${++this.#count}`), finish("tool-calls")] : [finish()];
  }

  /** @override @param {import("ai").UIMessage[]} messages */
  store(messages) {
    if (!isKilled()) (super.store(messages), this.#storers.add(running.getStore()));
  }

  /** Loses a request, or its response, or cuts that off later. @param {() => Promise<Response>} send @param {AbortSignal} [killed] */
  async #lossy(send, killed) {
    const isLost = () => this.#chance(100) / 100 < this.#lossRate || killed?.aborted;
    if (isLost()) throw new TypeError("fetch failed");
    const response = await send();
    if (isLost()) throw (void response.body?.cancel(), new TypeError("fetch failed"));
    const cutting = new TransformStream({ transform: (bytes, all) => (isLost() ? all.error(new TypeError("network error")) : all.enqueue(bytes)) });
    return new Response(response.body?.pipeThrough(cutting, killed && { signal: killed }), response);
  }

  /** @param {() => Promise<Response>} real */
  toServer(real) {
    if (isKilled()) return new Response("killed", { status: 400 });
    return running.getStore()?.isCutOff ? Promise.reject(new TypeError("fetch failed")) : this.#lossy(real);
  }

  #open() {
    /** @type {typeof fetch} */
    const toBackend = (url, init) => {
      const instance = /** @type {Instance} */ (this.instances[this.#chance(2)]);
      const send = () => running.run(instance, () => this.fetch(url, init)).catch(() => new Response("Internal Server Error", { status: 500 }));
      return this.#lossy(send, instance.killed.signal);
    };
    return this.open({ sendAutomaticallyWhen: lastAssistantMessageIsCompleteWithApprovalResponses }, { fetch: toBackend, onlyNewMessages: this.#random(2) === 0 });
  }

  async act() {
    const [n, m, pick] = [this.#random(3), this.#random(2), this.#random(1000)];
    const [tab, instance] = /** @type {[Tab, Instance]} */ ([this.#tabs[n], this.instances[m]]);
    const isIdle = (/** @type {Tab} */ it) => ["ready", "error"].includes(it.status);
    const questions = tab.messages.filter((it) => it.role === "user");
    const chosen = questions[pick % questions.length];
    const type = () => `${this.#typed[this.#typed.push(`q${++this.#count}`) - 1]}`;
    const drop = (/** @type {number} */ skipped) => questions.slice(pick % questions.length + skipped).forEach((it) => this.#excused.add(textOf(it)));
    const approve = (/** @type {Tab} */ it) => {
      const { state, approval } = /** @type {any} */ (it.lastMessage?.parts.at(-1)) ?? {};
      if (state === "approval-requested") void it.addToolApprovalResponse({ id: approval.id, approved: true });
    };
    /** @type {[number, string, () => unknown][]} */
    const actions = [
      [24, "asks", () => isIdle(tab) && void tab.sendMessage({ text: type() })],
      [5, "edits", () => isIdle(tab) && chosen && (drop(0), void tab.sendMessage({ text: type(), messageId: chosen.id }))],
      [5, "regenerates", () => isIdle(tab) && chosen && (drop(1), void tab.regenerate({ messageId: chosen.id }))],
      [24, "and the others approve", () => this.#tabs.forEach(approve)],
      [6, "stops", () => void tab.own.stop(tab.id).catch(() => {})],
      [8, "reloads", () => (void tab.close(), (this.#tabs[n] = this.#open()))],
      [2, "deletes", () => this.#delete()],
      [6, "sees the network change", () => (this.#lossRate = pick % 3 === 0 ? 0.15 : 0)],
      [4, `sees backend ${m} lose or regain the server`, () => (instance.isCutOff = pick % 3 === 0)],
      [4, `sees backend ${m} killed`, () => (instance.killed.abort(), (this.instances[m] = newInstance()))],
      [1, "sees the server killed", () => server.kill().then(() => start(new URL(server.url).host))],
    ];
    let roll = this.#random(actions.reduce((sum, [weight]) => sum + weight, 0));
    const [, name, act] = actions.find(([weight]) => (roll -= weight) < 0) ?? assert.fail();
    this.story.push(`tab ${n} (${tab.status}: ${tab.messages.map(textOf)}) ${name}`);
    await act();
    await sleep(this.#random(4) * 40);
  }

  async #delete() {
    await until(() => this.answers.delete(this.who).then(() => true, () => false));
    this.stored = [];
    for (const text of this.#typed) this.#excused.add(text);
  }

  async check() {
    this.#lossRate = 0;
    for (const instance of this.instances) instance.isCutOff = false;
    await Promise.all(this.written);
    // A backend that dies just after `onEnd` cannot tell the tabs what it has stored. They learn it when their tokens expire.
    if (this.keeper === "the app" && [...this.#storers].some((it) => it?.killed.signal.aborted)) this.#tabs = this.#tabs.map((it) => (void it.close(), this.#open()));

    /** @type {import("ai").UIMessage[]} */
    let chat = [];
    // A tab may also show its unsent questions. In the last message, it may have an unsent approval, or a result that a killed backend told only it.
    const comparable = (/** @type {import("ai").UIMessage[]} */ messages) =>
      messages.map((it) => `${it.id} ${it === messages.at(-1) ? textOf(it).replace(/<tool-pay [^>]*>$/, "<tool-pay>") : textOf(it)}`);
    const shown = (/** @type {Tab} */ tab) => {
      const unsent = tab.messages.slice(chat.length).every((it) => it.role === "user");
      return [["ready", "error"].includes(tab.status), ...comparable(unsent ? tab.messages.slice(0, chat.length) : tab.messages)];
    };
    const compare = async () => {
      chat = plain(await this.answers.messages(this.who));
      // A failed edit stays in its place until the chat changes.
      for (const tab of this.#tabs.filter((it) => it.status !== "error" || it.lastMessage?.role !== "user")) assert.deepEqual(shown(tab), [true, ...comparable(chat)]);
    };
    await until(() => compare().then(() => true, () => sleep(50, false))).catch(compare);

    // After one more turn, no exception is left.
    const last = this.open({ messages: chat }, { follows: false });
    await until(async () => (await last.sendMessage({ text: "last" }), (last.messages = await this.answers.messages(this.who)), !last.error)).catch(() => assert.ifError(last.error));
    await Promise.all(this.written);
    const agree = async () => {
      chat = plain(await this.answers.messages(this.who));
      for (const tab of this.#tabs) assert.deepEqual(shown(tab), [true, ...comparable(chat)]);
    };
    await until(() => agree().then(() => true, () => sleep(50, false))).catch(agree);

    const kept = chat.map(textOf);
    assert.deepEqual([...this.#accepted].filter((it) => !kept.includes(it) && !this.#excused.has(it)), [], "accepted questions are lost");
    assert.deepEqual(this.#steps, [...new Set(this.#steps)], "a step has run twice");
  }
}

/** @returns {Instance} */
function newInstance() {
  return { killed: new AbortController(), isCutOff: false };
}
