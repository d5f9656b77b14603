// Tests that people who share a device stay apart, although the application gives no `user`.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { join } from "node:path";
import { test } from "node:test";

import { Device, Replica } from "../src/node/replica.js";
import { PROGRAM } from "./program.js";
import { ask, filesWith, intercept, messages, open, opened, scratch, server, tokenFor, unpackStored, until } from "./replicas.js";

const FOREIGN = { kind: "Refused", message: /belongs to another user/ };
const urlOf = (/** @type {string} */ stream) => `${server.url}v1/stream/${stream}`;
const directoryOf = (/** @type {string} */ device) => join(scratch.path, device);
const noToken = () => Promise.reject(new Error("no network"));
let issued = 0;

/** Each returns a new token of a user. @satisfies {Record<string, (user: string) => Promise<string>>} */
const ISSUERS = {
  jwt: (user) => tokenFor({ user, admin: ["*"], ttl_seconds: 600 + issued++ }),
  opaque: async (user) => execFileSync(PROGRAM, ["token", join(scratch.path, "tokens"), user, "--admin", "*", "--another"], { encoding: "utf8", stdio: "pipe" }).trim(),
};

/** @param {string} device @param {import("../src/replica.js").DeviceOptions} options */
async function openDevice(device, options) {
  const opening = await Device.open({ directory: directoryOf(device), ...options });
  opened.push(opening);
  return opening;
}

for (const [kind, issue] of Object.entries(ISSUERS)) {
  test(`another user's ${kind} token neither reads nor sends a copy, and a renewed one keeps it`, async (t) => {
    const [ann, renewed, bob, unused] = [await issue("ann"), await issue("ann"), await issue("bob"), await issue("bob")];
    const first = await open(kind, kind, { token: () => ann });
    await first.append("confirmed");
    await first.settled();
    await assert.rejects(open(kind, kind, { token: bob }), FOREIGN);
    const goOnline = intercept(t, () => Promise.reject(new Error("no network")));
    await first.append("pending");
    await first.close();
    await assert.rejects(open(kind, kind, { token: unused }), kind === "jwt" ? FOREIGN : { kind: "Unavailable" });
    for (const token of [ann, noToken]) {
      const offline = await open(kind, kind, { token });
      assert.deepEqual(offline.shown, ["confirmed", "pending?"]);
      await offline.close();
    }
    goOnline();

    await assert.rejects(open(kind, kind, { token: async () => bob, online: false }), FOREIGN);
    await assert.rejects(openDevice(kind, { token: bob, keep: urlOf("") }), FOREIGN);
    const device = await openDevice(kind, { token: bob });
    await until(() => FOREIGN.message.test(`${device.status.error}`));
    await assert.rejects(open(kind, kind, { token: undefined }), FOREIGN);
    await (await open(`${kind}-of-bob`, kind, { token: bob })).settled();
    await device.close();
    assert.deepEqual(await messages(kind), ["confirmed"]);

    await (await open(kind, kind, { token: renewed })).settled();
    assert.deepEqual([await messages(kind), filesWith(kind, ann)], [["confirmed", "pending"], []]);
    await Replica.removeAll({ directory: directoryOf(kind) });
    await (await open(kind, kind, { token: bob })).settled();
  });

  test(`a copy that has never been connected belongs to its ${kind} token`, async () => {
    const name = `held-${kind}`;
    const replica = await open(name, name, { token: await issue("ann"), online: false });
    await replica.append("pending");
    await replica.close();
    await assert.rejects(open(name, name, { token: await issue("bob") }), FOREIGN);
  });
}

test("after a start without a token, another user's token empties and closes the replica and the device", async () => {
  const [ann, bob, keep] = [await ISSUERS.jwt("ann"), await ISSUERS.jwt("bob"), urlOf("late/")];
  await ask("PUT", "stream/late/note", ["of ann"]);
  const first = await openDevice("late", { token: ann, keep });
  await first.settled();
  await first.close();
  await assert.rejects(open("late/note", "late", { token: bob }), FOREIGN);

  let isLoggedIn = false;
  const token = () => (isLoggedIn ? bob : noToken());
  const [replica, device] = [await open("late/note", "late", { token }), await openDevice("late", { token, keep })];
  assert.deepEqual(replica.shown, ["of ann"]);
  isLoggedIn = true;
  await until(() => [replica, device].every(({ status }) => FOREIGN.message.test(`${status.error}`)) && replica.shown.length === 0);
  await assert.rejects(replica.append("of bob"), FOREIGN);
  await assert.rejects(device.documents(), FOREIGN);
});

test("a replica does not use the token of another user's open replica", async () => {
  await (await open("apart/ann", "apart", { token: await ISSUERS.jwt("ann") })).settled();
  await ask("PUT", "stream/apart/diary", ["of ann"]);
  const replica = await open("apart/diary", "apart", { token: await tokenFor({ user: "bob", read: ["other"] }) });
  await until(() => /403/.test(`${replica.status.error}`));
  assert.deepEqual(replica.shown, []);
});

test("a visitor who is logged out reads no copy, but an expired token and a device's token do", async () => {
  const ann = await ISSUERS.jwt("ann");
  const first = await open("out/note", "out", { token: ann });
  await first.append("of ann");
  await first.settled();
  await first.close();
  for (const result of [undefined, null, "", '{"error":"not logged in"}', "<html>\n</html>"]) {
    await assert.rejects(open("out/note", "out", { token: () => /** @type {any} */ (result) }), FOREIGN);
  }
  const claims = JSON.parse(`${Buffer.from(`${ann.split(".")[1]}`, "base64url")}`);
  const expired = ann.replace(/\..*\./, `.${Buffer.from(JSON.stringify({ ...claims, exp: 1 })).toString("base64url")}.`);
  for (const token of [expired, undefined]) assert.deepEqual((await open("out/note", "out", { token })).shown, ["of ann"]);
  await openDevice("out", { token: (url) => (url === urlOf("out/") ? ann : undefined), keep: urlOf("out/") });
  assert.deepEqual((await open("out/note", "out", { token: undefined })).shown, ["of ann"]);
});

test("a user keeps her copy when another token of the backend issues hers", async () => {
  const first = await open("moved", "moved", { token: await ISSUERS.jwt("ann"), online: false });
  await first.append("pending");
  await first.close();
  const headers = { authorization: `Bearer ${await ISSUERS.opaque("backend2")}` };
  const { token } = await ask("POST", "tokens", { user: "ann", admin: ["*"] }, headers);
  await (await open("moved", "moved", { token })).settled();
  assert.deepEqual(await messages("moved"), ["pending"]);
});

test("a replica without a token stays open beside another user's, and does not send with that token", async () => {
  const ofAnn = await open("lent/ann", "lent", { token: await ISSUERS.jwt("ann") });
  const replica = await open("lent/note", "lent", { token: undefined });
  await replica.append("confirmed");
  await replica.settled();
  await ofAnn.close();
  replica.disconnect();
  await replica.append("pending");
  await (await open("lent/bob", "lent", { token: await ISSUERS.jwt("bob") })).settled();
  replica.connect();
  await until(() => /401/.test(`${replica.status.error}`));
  assert.deepEqual([replica.shown, await messages("lent/note")], [["confirmed", "pending?"], ["confirmed"]]);
});

test("replicas that wait for `token` share one call, and block no append", async () => {
  const [ann, names] = [await ISSUERS.jwt("ann"), ["slow/a", "slow/b", "slow/c"]];
  const [first, ...others] = await Promise.all(names.map((name) => open(name, "slow", { token: ann })));
  for (const replica of [first, ...others]) await replica?.append("one"), await replica?.settled();
  await Promise.all(others.map((replica) => replica.close()));
  /** @type {((token: string) => void)[]} */
  const calls = [];
  const token = () => new Promise((/** @type {(token: string) => void} */ give) => calls.push(give));
  const opening = Promise.all(names.map((name) => open(name, "slow", { token })));
  await until(() => calls.length > 0);
  await first?.append("two");
  calls[0]?.(ann);
  for (const replica of await opening) await replica.settled();
  assert.equal(calls.length, 1);
});

test("a token that the server rejects owns no copy", async () => {
  const wrong = await open("wrong", "wrong", { token: "a-token-of-another-server" });
  await wrong.append("pending");
  await until(() => /401/.test(`${wrong.status.error}`));
  await wrong.close();
  await (await open("wrong", "wrong", { token: await ISSUERS.jwt("ann") })).settled();
  assert.deepEqual(await messages("wrong"), ["pending"]);
});

test("a copy of an earlier version opens whole, and belongs to its next token", async (t) => {
  const [url, directory] = [`${unpackStored(t, "earlier")}earlier`, directoryOf("earlier")];
  const replica = await Replica.open(url, { directory, create: true, token: await ISSUERS.jwt("ann") });
  opened.push(replica);
  await replica.settled();
  assert.deepEqual(await messages("earlier"), ["pending"]);
  await assert.rejects(Replica.open(url, { directory, token: await ISSUERS.jwt("bob") }), FOREIGN);
});
