// Checks what the leader tells other tabs, with stand-ins for the log and the browser's locks.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import { scope } from "../src/scope.js";

// The module opens a channel when it loads, which would keep Node.js from exiting.
const channel = new MessageChannel();
Object.defineProperties(globalThis, {
  MessageChannel: { value: new Proxy(MessageChannel, { construct: () => channel }) },
  navigator: { value: { locks: { request: () => new Promise(() => {}) } } },
});
const { Leader } = await import("../src/leader.js");

test("a leader announces the revision of a reopened log", { timeout: 60_000 }, async (t) => {
  /** @type {any} */
  const log = {
    offsets: { revision: 1 },
    show() {},
    perform() {},
    append: () => [{ error: { kind: "Io" } }],
    reopen: () => (log.offsets = { revision: 2 }),
  };
  const leader = new Leader("leader", "reopened", () => {}, true);
  const [all, tab] = [new BroadcastChannel(scope("reopened")), new BroadcastChannel(scope("reopened", "tab", "new"))];
  t.after(() => [leader.end(), all.close(), tab.close(), channel.port1.close()]);
  const heard = async () => (await once(tab, "message"))[0].data.offsets.revision;
  leader.start(log);
  leader.ask({ id: 1, call: "append", args: [[{}]] });
  // After a failed write, a new tab makes the leader reopen the log before its next call.
  all.postMessage({ hello: "new" });
  assert.equal(await heard(), 1);
  leader.ask({ id: 2, call: "look", args: [] });
  assert.equal(await heard(), 2);
});
