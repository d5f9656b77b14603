// Tests a device with many replicas, in Node.js with a real server: closed replicas, the shared connection, and files.

import assert from "node:assert/strict";
import { cpSync, readdirSync, rmSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { setImmediate as tick } from "node:timers/promises";

import { openStorage } from "../src/node/hub.js";
import { Device, Replica } from "../src/node/replica.js";
import { Queue } from "../src/queue.js";
import { Hub } from "../src/replica/hub.js";
import { Link } from "../src/replica/link.js";
import { encode } from "../src/replica/records.js";
import { admin, ask, backUp, createAgain, damage, disconnect, filesWith, hasRecords, intercept, messages, open, opened, restore } from "./replicas.js";
import { scratch, server, start, sync, tokenFor, until } from "./replicas.js";

/** @typedef {import("node:test").TestContext} TestContext */

const nameOf = (/** @type {string | undefined} */ url) => url?.split("/v1/stream/")[1];
const rightsTo = (/** @type {string} */ name) => ({ read: [name], append: [name], create: [name] });

/** @param {string} name @param {import("../src/replica.js").DeviceOptions} [options] */
async function openDevice(name, options) {
  const device = await Device.open({ directory: join(scratch.path, name), token: admin, ...options });
  opened.push(device);
  return device;
}

/** Makes all requests fail, until the returned function is called. @param {TestContext} t */
function goOffline(t) {
  return intercept(t, (url, { signal }) => (signal ? Promise.reject(new Error(`no network for ${url}`)) : undefined));
}

/**
 * Leaves pending records in a closed replica, as a visit without a network does.
 *
 * @param {TestContext} t
 * @param {string} stream
 * @param {string} device
 * @param {import("../src/replica.js").Options} [options]
 */
async function saveOffline(t, stream, device, options) {
  const goOnline = goOffline(t);
  const replica = await open(stream, device, options);
  await replica.append("saved");
  await replica.close();
  goOnline();
}

/** Returns a function that gives the bodies of the running requests to `/v1/follow`. @param {TestContext} t */
function watchFollows(t) {
  const { mock } = t.mock.method(globalThis, "fetch");
  return () => mock.calls.flatMap(({ arguments: [url, init] }) => (`${url}`.endsWith("/follow") && !init?.signal?.aborted ? [JSON.parse(`${init?.body}`)] : []));
}

/** Stops the server, and starts it at the same address. @param {() => unknown} meanwhile @param {string[]} args */
async function restart(meanwhile, ...args) {
  await server.stop();
  await meanwhile();
  await start(new URL(server.url).host, ...args);
}

/**
 * Returns a hub without a client, and the names of the logs whose files are open.
 *
 * @param {TestContext} t
 * @param {string} directory
 * @param {string[]} [failing] faults to inject once each: "NAME" fails `open` of that log, "stamp NAME" fails `stamp`
 */
async function openHub(t, directory, failing = []) {
  const { storage, end } = await openStorage(join(scratch.path, directory));
  const [names, everOpened] = [new Set(), /** @type {string[]} */ ([])];
  const open = async (/** @type {string} */ name) => {
    if (failing.includes(name)) throw new Error(`no quota for ${failing.splice(failing.indexOf(name), 1)}`);
    const place = await storage.open(name);
    everOpened.push(name);
    names.add(name);
    return { ...place, files: { directory: place.files.directory, close: () => (names.delete(name), place.files.close()) } };
  };
  const stamp = async (/** @type {string} */ name) => {
    if (failing.includes(`stamp ${name}`)) throw new Error(`no ${failing.splice(failing.indexOf(`stamp ${name}`), 1)}`);
    return storage.stamp(name);
  };
  const hub = new Hub({ ...storage, open, stamp });
  t.after(() => hub.close().then(end));
  /** @type {any[]} */
  const news = [];
  const post = (/** @type {any} */ message) => void news.push(message.news);
  const attach = async (/** @type {string} */ name, /** @type {string} */ cause) => (await hub.perform("attach", [targetOf(name), { id: name, isShared: false }, cause], post))();
  return { hub, attach, post, names, everOpened, news };
}

const targetOf = (/** @type {string} */ name) => ({ name, url: `${server.url}v1/stream/${name}` });
const appendOf = (/** @type {string} */ name, /** @type {string} */ id) => ({ target: targetOf(name), entries: encode([{ id, value: "1" }]), id, seen: undefined });

test("an append that arrives twice in one call is stored once, also after a hundred other pages have appended", async (t) => {
  const { hub, attach, news } = await openHub(t, "twice");
  await attach("a", "create");
  const [first, second, third] = [appendOf("a", "page.0"), appendOf("a", "page.1"), appendOf("a", "page.2")];
  await hub.append([first, { ...first }, second, { ...first }, { ...second }]);
  assert.equal(news.at(-1).status.pending, 2);
  await hub.append(Array.from({ length: 99 }, (_, n) => appendOf("a", `other${n}.0`)));
  await hub.append([third, appendOf("a", "last.0")]);
  await hub.append([third]);
  assert.equal(news.at(-1).status.pending, 103);
});

test("an append is stored although a rebase adds a record before it reaches the hub", async (t) => {
  await ask("PUT", "stream/overtaken", ["first"]);
  const real = Queue.prototype.append;
  /** @type {Promise<string> | undefined} */
  let appended;
  /** @type {NonNullable<import("../src/replica.js").Options["rebase"]>} */
  const rebase = (pending) => {
    // Delay the append in its tab, as if it were queued behind an earlier one.
    t.mock.method(Queue.prototype, "append", /** @this {Queue} @param {any} append */ async function (append) {
      await replica.settled();
      return real.call(this, append);
    });
    appended ??= replica.append("late");
    return [...pending, { value: "added" }];
  };
  const replica = await open("overtaken", "overtaken", { online: false, rebase });
  await replica.append("mine");
  await sync(replica);
  await appended;
  await sync(replica);
  assert.deepEqual(await messages("overtaken"), ["first", "mine", "added", "late"]);
});

test("few replicas have open files, and a new leader first opens those of an append", async (t) => {
  const names = Array.from({ length: 12 }, (_, n) => `doc${n}`);
  const first = await openHub(t, "files");
  await Promise.all(names.map((name) => first.attach(name, "create")));
  await first.hub.append(names.map((name) => appendOf(name, "page.0")));
  assert.ok(first.names.size <= 16, `${first.names.size}`);
  await first.hub.close();
  assert.equal(first.names.size, 0);

  const next = await openHub(t, "files");
  const attached = names.map((name) => next.attach(name, "leader"));
  assert.deepEqual(await next.hub.append([appendOf("doc5", "page.1")]), [{}]);
  assert.ok(next.everOpened.indexOf("doc5.outbox") < 6, `${next.everOpened}`);
  await Promise.all(attached);
  await until(() => new Set(next.news.map(({ id }) => id)).size === names.length);
});

test("a device counts an outbox that could not be opened at first", async (t) => {
  const first = await openHub(t, "uncounted");
  await first.attach("a", "create");
  await first.hub.append([appendOf("a", "page.0")]);
  await first.hub.close();
  const { hub, post, news } = await openHub(t, "uncounted", ["a.outbox"]);
  await (await hub.perform("open device", [undefined, { id: "device", callbacks: [] }], post))();
  const listed = () => news.at(-1).replicas[0][1];
  assert.match(listed().error.message, /no quota/);
  await until(() => listed().pending === 1 && !listed().error);
});

test("a device counts an outbox that the catalogue lacks and that could not be looked at at first", async (t) => {
  const first = await openHub(t, "unseen");
  await first.attach("a", "create");
  await first.hub.append([appendOf("a", "page.0")]);
  await first.hub.close();
  rmSync(join(scratch.path, "unseen/catalogue.outbox"), { recursive: true });
  const { hub, post, news } = await openHub(t, "unseen", ["stamp a.outbox"]);
  await (await hub.perform("open device", [undefined, { id: "device", callbacks: [] }], post))();
  assert.match(news.at(-1).replicas[0][1].error.message, /no stamp/);
  await until(() => news.at(-1).replicas[0][1].pending === 1);
});

test("a replica reports a stream whose values are of another kind, also offline, until it is created again", async () => {
  await ask("PUT", "stream/typed", undefined, { "content-type": "text/plain" });
  const [json, text] = [await open("typed", "typed"), await open("typed", "typed", { type: "text/markdown" })];
  await Promise.all([json.settled(), text.settled()]);
  assert.deepEqual([json.status.error?.kind, text.status.error], ["InvalidArgument", undefined]);
  await Promise.all([json.close(), text.close()]);
  const again = await open("typed", "typed", { online: false });
  assert.match(`${again.status.error}`, /has the type text\/plain, not application\/json/);
  await createAgain("typed");
  await sync(again);
  assert.equal(again.status.error, undefined);
});

test("a replica is not live while `resend` fails for its lost records", async () => {
  const replica = await open("doubted", "doubted", { resend: () => Promise.reject(new Error("undecided")) });
  await replica.append("mine");
  await sync(replica);
  await createAgain("doubted");
  replica.connect();
  await until(() => /undecided/.test(`${replica.status.error}`));
  assert.deepEqual([replica.status.state, replica.status.pending], ["catching-up", 1]);
  await disconnect(replica);
});

test("a closed replica sends what it has saved, also once the network is back, unless it is disconnected", async (t) => {
  const last = await open("closed/last", "closed");
  await Promise.all([last.append("saved"), last.close()]);
  assert.deepEqual(await messages("closed/last"), ["saved"]);

  await open("closed/index", "closed");
  const goOnline = goOffline(t);
  for (const name of ["later", "held", "held again"]) {
    const replica = await open(`closed/${name}`, "closed");
    await replica.append("saved");
    if (name === "held") replica.disconnect();
    await replica.close();
    await ask("PUT", `stream/closed/${name}`);
  }
  await (await open("closed/held again", "closed", { online: false })).close();
  goOnline();
  await until(async () => (await messages("closed/later")).length === 1);
  assert.deepEqual([await messages("closed/held"), await messages("closed/held again")], [[], []]);
});

test("a device counts and sends the records of earlier visits, each with the token for its stream", async (t) => {
  const names = Array.from({ length: 6 }, (_, n) => `visit/${n}`);
  for (const name of names) await saveOffline(t, name, "visit", { token: await tokenFor(rightsTo(name)) });
  await saveOffline(t, "visit/held", "visit", { online: false, token: undefined });
  const goOnline = goOffline(t);
  const device = await openDevice("visit", { token: (url) => tokenFor(rightsTo(`${nameOf(url)}`)) });
  assert.equal(device.status.pending, 7);
  await until(() => /no network/.test(`${device.status.error}`));
  goOnline();
  await until(() => device.status.pending === 1 && !device.status.error);
  for (const name of names) assert.deepEqual(await messages(name), ["saved"]);
  const listed = (await device.replicas()).map(({ url, pending, isConnected }) => [nameOf(url), pending, isConnected]);
  assert.deepEqual(listed.sort(), [...names.map((name) => [name, 0, true]), ["visit/held", 1, false]]);

  // A replica that is opened without a token uses the device's token.
  const held = await open("visit/held", "visit", { token: undefined });
  void held.append("more");
  await device.settled();
  assert.deepEqual(await messages("visit/held"), ["saved", "more"]);
  await Replica.remove(`${server.url}v1/stream/visit/0`, { directory: join(scratch.path, "visit") });
  assert.deepEqual([(await device.replicas()).length, filesWith("visit", "visit/0")], [6, []]);
  await Replica.removeAll({ directory: join(scratch.path, "visit") });
  assert.deepEqual(filesWith("visit", "visit/"), []);
});

test("logging out closes the user's device, and its token serves no later replica", async (t) => {
  const directory = join(scratch.path, "logout");
  await saveOffline(t, "logout/held", "logout", { online: false });
  const token = t.mock.fn(() => admin);
  const [device, ofOther] = [await openDevice("logout", { token }), await openDevice("logout", { user: "other" })];
  const waiting = assert.rejects(device.settled(), { kind: "Closed" });
  const [, next] = await Promise.all([Replica.removeAll({ directory }), openDevice("logout", { token: undefined })]);
  await waiting;
  await assert.rejects(device.replicas(), { kind: "Closed" });
  assert.deepEqual([device.status.pending, await next.replicas(), await ofOther.replicas()], [0, [], []]);
  const later = await open("logout/later", "logout", { token: undefined });
  await until(() => Boolean(later.status.error));
  assert.equal(token.mock.callCount(), 0);
});

test("a device sends with its own token if that of a closed replica is bad, and beside tokens that do not come", async (t) => {
  const names = Array.from({ length: 5 }, (_, n) => `tokens/${n}`);
  for (const name of names) await saveOffline(t, name, "slow");
  const [asked, answers] = [new Set(), /** @type {((token: string) => void)[]} */ ([])];
  const device = await openDevice("slow", { token: (url) => (url.endsWith("bad") || asked.add(url).size > 4 ? admin : new Promise((answer) => answers.push(answer))) });
  await until(() => asked.size > 4);
  assert.equal(device.status.error, undefined, "a call of `token` has timed out first");
  for (const answer of answers) answer(admin);
  await device.settled();
  const bad = await open("tokens/bad", "slow", { token: "expired" });
  await bad.append("saved");
  await bad.close();
  await until(() => device.status.pending === 0);
  assert.deepEqual(await messages("tokens/bad"), ["saved"]);
});

test("a push that gets no answer is given up with the live connection, and repeated", async (t) => {
  const replica = await open("unanswered", "unanswered");
  await replica.settled();
  /** @type {AbortSignal | null | undefined} */
  let push;
  const answerAgain = intercept(t, (url, init) => (hasRecords(url, init) ? ((push = init.signal), new Promise(() => {})) : undefined));
  await replica.append("saved");
  await until(() => push);
  answerAgain();
  await server.stop();
  await until(() => push?.aborted);
  await start(new URL(server.url).host);
  assert.doesNotMatch(`${push?.reason}`, /no answer within/);
  await replica.settled();
});

test("a device leaves conflicts and losses to the application, and counts refused records", async (t) => {
  const [conflict, loss] = [{ rebase: (/** @type {any[]} */ pending) => pending }, { resend: true }];
  const first = await open("waits/loss", "waits", loss);
  await first.append("lost");
  await first.settled();
  await first.close();
  for (const [name, options] of Object.entries({ conflict, loss, closed: {} })) await saveOffline(t, `waits/${name}`, "waits", options);
  await ask("PUT", "stream/waits/conflict", ["first"]);
  await ask("DELETE", "stream/waits/loss");
  await ask("PUT", "stream/waits/loss");
  await ask("PUT", "stream/waits/closed", undefined, { "stream-closed": "true" });
  const device = await openDevice("waits");
  await until(async () => (await device.replicas()).filter(({ error }) => /open the replica/.test(`${error}`)).length === 2 && device.status.refused === 1);
  assert.equal(device.status.pending, 2);
  await Promise.all([open("waits/conflict", "waits", conflict), open("waits/loss", "waits", loss)]);
  await device.settled();
  assert.deepEqual([await messages("waits/conflict"), await messages("waits/loss")], [["first", "saved"], ["lost", "saved"]]);
});

test("a device finds records that the catalogue does not know of, as an earlier version leaves them", async (t) => {
  await (await open("unlisted/a", "unlisted")).close();
  const [user = ""] = readdirSync(join(scratch.path, "unlisted"));
  const [catalogue, copy] = [join(scratch.path, "unlisted", user, "catalogue.outbox"), join(scratch.path, "catalogue")];
  cpSync(catalogue, copy, { recursive: true });
  for (const name of ["a", "b"]) await saveOffline(t, `unlisted/${name}`, "unlisted");
  rmSync(catalogue, { recursive: true });
  cpSync(copy, catalogue, { recursive: true });
  let device = await openDevice("unlisted");
  await until(() => device.status.pending === 1);
  assert.deepEqual([await messages("unlisted/a"), (await device.replicas()).map(({ url }) => nameOf(url)).sort()], [["saved"], ["unlisted/a", undefined]]);
  await device.close();

  damage("unlisted", "unlisted/a", /catalogue/);
  device = await openDevice("unlisted");
  assert.equal(device.status.pending, 1);
  await (await open("unlisted/b", "unlisted")).append("more");
  await device.settled();
  assert.deepEqual(await messages("unlisted/b"), ["saved", "more"]);
});

test("replicas with a token each share one connection, and a bad, slow or expiring token affects only its own", async (t) => {
  const follows = watchFollows(t);
  let [answer, renewals] = [(/** @type {string} */ _) => {}, 0];
  const slow = await open("own/slow", "own", { token: () => new Promise((resolve) => (answer = resolve)) });
  const bad = await open("own/bad", "own", { token: "unknown" });
  const others = await Promise.all([0, 1, 2].map(async (n) => open(`own/${n}`, "own", { token: await tokenFor(rightsTo(`own/${n}`)) })));
  await Promise.all(others.map((replica) => (replica.append("edit"), replica.settled())));
  await until(() => /401/.test(`${bad.status.error}`));
  assert.deepEqual([slow.status.state, slow.status.error], ["catching-up", undefined]);
  answer(await tokenFor(rightsTo("own/slow")));
  await slow.settled();

  /** @type {unknown[]} */
  const changes = [];
  for (const replica of others) replica.onStatus((status) => changes.push(status));
  const brief = await open("own/brief", "own", { token: () => tokenFor({ ...rightsTo("own/brief"), ttl_seconds: renewals++ === 0 ? 2 : 600 }) });
  await until(() => renewals > 1);
  await brief.settled();
  await until(() => follows().length === 1 && follows()[0].list.filter((/** @type {any} */ { stream }) => stream !== "own/bad").length === 5);
  assert.deepEqual(changes, []);
});

test("a token at its limit does not keep replicas with other tokens from the live connection", async (t) => {
  const limited = await tokenFor(rightsTo("limited/a"));
  await (await open("limited/a", "limited", { token: limited })).settled();
  const other = await open("limited/b", "limited", { token: await tokenFor(rightsTo("limited/b")) });
  await other.settled();
  let refusals = 0;
  intercept(t, (_, { headers }) => (new Headers(headers).get("authorization") === `Bearer ${limited}` ? (refusals++, new Response("{}", { status: 429 })) : undefined));
  await restart(() => {});
  await other.append("edit");
  await other.settled();
  assert.ok(refusals > 0);
});

test("large downloads run two at a time, delay no other stream, and go on while replicas open and close", async (t) => {
  const names = ["photos/0", "photos/1", "photos/2"];
  for (const name of names) await ask("PUT", `stream/${name}`, ["x".repeat(90_000)]);
  /** @type {(() => void)[]} */
  const downloads = [];
  intercept(t, (url, { body }) => (url.endsWith("/follow") && !`${body}`.includes("bytesMax") ? new Promise((go) => downloads.push(() => go(undefined))) : undefined));
  const photos = await Promise.all(names.map((name) => open(name, "photos")));
  await until(() => downloads.length === 2);
  for (const n of [0, 1]) {
    const note = await open(`photos/note${n}`, "photos");
    await note.append("edit");
    await note.settled();
    await note.close();
  }
  assert.deepEqual([downloads.length, photos.map(({ shown }) => shown.length)], [2, [0, 0, 0]]);
  await until(() => (downloads.forEach((go) => go()), photos.every(({ shown }) => shown.length === 1)));
  assert.equal(downloads.length, 3);
});

test("pending records do not wait for a large download, unless they may need `rebase`", async (t) => {
  let go = () => {};
  const downloads = new Promise((resolve) => (go = () => resolve(undefined)));
  intercept(t, (url, { body }) => (url.endsWith("/follow") && !`${body}`.includes("bytesMax") ? downloads : undefined));
  for (const [name, options] of Object.entries({ rebased: { rebase: () => [] }, plain: {} })) {
    await ask("PUT", `stream/ahead/${name}`, ["x".repeat(90_000)]);
    await (await open(`ahead/${name}`, "ahead", options)).append("mine");
  }
  await until(async () => (await messages("ahead/plain")).length === 2);
  go();
  await (await openDevice("ahead")).settled();
  assert.deepEqual([(await messages("ahead/plain")).slice(1), (await messages("ahead/rebased")).slice(1)], [["mine"], []]);
});

test("neither the bad token of a closed replica nor a malformed one holds back an open replica", async () => {
  await openDevice("stale");
  const closed = await open("stale/note", "stale", { token: "expired" });
  await closed.append("saved");
  await closed.close();
  await (await open("stale/note", "stale", { token: /** @type {any} */ (undefined) })).settled();
  assert.deepEqual(await messages("stale/note"), ["saved"]);
  for (const [n, token] of ["\x1b[0m", "x".repeat(600_000)].entries()) {
    const bad = await open("malformed/bad", `malformed-${n}`, { token: () => token });
    await until(() => /HTTP does not allow/.test(`${bad.status.error}`));
    await (await open("malformed/good", `malformed-${n}`)).settled();
  }
});

test("a replica that is opened right after its removal keeps its records, whatever a subscriber does with them", async () => {
  await (await open("again", "again", { online: false })).append("removed");
  const removed = Replica.remove(`${server.url}v1/stream/again`, { directory: join(scratch.path, "again") });
  const replica = await open("again", "again", { online: false });
  let reversed = "";
  replica.subscribe(({ pending }) => (reversed = `${pending.reverse().map(({ value }) => value)}`));
  for (const value of [1, 2, 3]) await replica.append(value);
  await removed;
  await sync(replica);
  assert.deepEqual(await messages("again"), [1, 2, 3]);
  replica.disconnect();
  for (const value of [4, 5, 6]) await replica.append(value);
  assert.equal(reversed, "6,5,4");
});

test("a replica is not live while its records are rebased again and again", async (t) => {
  const rival = await open("rivals", "rivals-a");
  const replica = await open("rivals", "rivals-b", { rebase: (pending) => pending });
  await replica.settled();
  let isContested = true;
  intercept(t, async (_, init) => {
    if (isContested && new Headers(init.headers).has("if-match")) await rival.append("first").then(() => rival.settled());
    return undefined;
  });
  await replica.append("late");
  await until(() => replica.status.isStuck);
  isContested = false;
  await replica.settled();
});

test("a replica is not live while its records get no answer", async (t) => {
  const replica = await open("stuck", "stuck");
  await replica.settled();
  let go = () => {};
  intercept(t, (url, init) => (hasRecords(url, init) ? new Promise((resolve) => (go = () => resolve(undefined))) : undefined));
  await replica.append("stuck");
  await until(() => replica.status.state !== "live");
  assert.deepEqual(replica.status, { state: "catching-up", isStuck: true, pending: 1, error: undefined });
  go();
  await replica.settled();
});

test("a silent connection fails within 20 s, however often its streams change", async (t) => {
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const [link, failed] = [new Link(), new Set()];
  const remote = { request: () => new Promise(() => {}) };
  /** @type {any[]} */
  const followers = ["a", "b", "c", "d", "e"].map((stream) => ({ stream, remote, token: {}, isOpen: () => true, isDownload: () => false, begin: () => "-1", fail: () => failed.add(stream) }));
  for (const follower of followers) {
    link.add(follower, 0);
    for (let ms = 0; ms < 4000; ms += 100) t.mock.timers.tick(100), await tick();
  }
  followers.forEach((follower) => link.delete(follower));
  assert.ok(failed.has("a"));
});

test("watch shows an append at once and once, and takes it back if it cannot be stored", async (t) => {
  const replica = await open("instant", "instant", { online: false });
  /** @type {unknown[]} */
  const subscribed = [];
  replica.subscribe(({ added }) => subscribed.push(...added));
  const ids = Promise.all([replica.append("a"), replica.append("b")]);
  assert.deepEqual([replica.shown, replica.status.pending, subscribed], [["a?", "b?"], 0, []]);
  /** @type {string[]} */
  const rendered = [];
  replica.watch((all, { id }) => `${all}${id} `, "", (all) => rendered.push(all));
  const expected = `${(await ids).join(" ")} `;
  await sync(replica);
  assert.deepEqual([new Set(rendered), replica.shown], [new Set([expected]), ["a", "b"]]);

  t.mock.method(Hub.prototype, "append", async () => [{ error: { kind: "StorageFull", message: "the disk is full" } }]);
  const failed = replica.append("c");
  assert.deepEqual(replica.shown, ["a", "b", "c?"]);
  await assert.rejects(failed, { kind: "StorageFull" });
  assert.deepEqual(replica.shown, ["a", "b"]);
});

test("a reducer that keeps an entry's value and changes it counts each pending record once", async () => {
  await ask("PUT", "stream/likes", [{ likes: 0 }]);
  const replica = await open("likes", "likes", { online: false });
  const likes = new Set();
  await replica.appendBatch([{ value: { likes: 0 } }, { value: "like" }]);
  const reduce = (/** @type {any} */ post, /** @type {any} */ { value }) => (value === "like" ? (post.likes++, post) : value);
  replica.watch(reduce, {}, (/** @type {any} */ post) => likes.add(post.likes), { copy: structuredClone });
  await sync(replica);
  assert.deepEqual(likes, new Set([1]));
});

test("a record that was set aside as lost is erased when it comes back and is redacted, and only then", async () => {
  const replica = await open("aside", "aside");
  await replica.appendBatch([{ value: "kept" }, { value: "private" }]);
  await sync(replica);
  await backUp();
  await ask("DELETE", "records/aside?after=0");
  await sync(replica);
  await ask("POST", "stream/aside", "of another");
  await ask("DELETE", "records/aside?offset=1");
  await sync(replica);
  assert.deepEqual((await replica.refused()).map(({ value }) => value), ["private"]);
  await restore();
  await ask("DELETE", "records/aside?offset=1");
  await sync(replica);
  assert.deepEqual([(await replica.refused()).map(({ value }) => value), filesWith("aside", "private")], [[undefined], []]);
});

test("a stream is created again after a restore, but not after a deletion", async () => {
  /** @type {Record<string, import("../src/replica.js").Options>} */
  const options = { young: { resend: true }, deleted: {}, revived: { revive: true }, lasting: { create: { ttlSeconds: 600 } }, final: { create: { ttlSeconds: 600 }, revive: false } };
  const write = async (/** @type {string} */ name) => {
    const replica = await open(`gone/${name}`, "gone", options[name]);
    await replica.append("mine");
    await sync(replica);
    return replica;
  };
  const removed = await Promise.all(["deleted", "final", "lasting", "revived"].map(write));
  for (const name of ["deleted", "final", "revived", "lasting"]) await ask("DELETE", `stream/gone/${name}`);
  // Purge the deleted streams' files. The server then knows that streams were deleted, but not which.
  await restart(() => {}, "--keep-removed", "0s");
  await until(() => !readdirSync(join(scratch.path, "server/streams")).some((name) => name.startsWith(".removed")));
  await backUp();
  const young = await write("young");
  await restore();
  for (const replica of [young, ...removed]) replica.connect();
  const newcomer = await open("gone/deleted", "gone-newcomer");
  for (const replica of [newcomer, ...removed.slice(0, 3)]) await until(() => /it was deleted, so it is not created again/.test(`${replica.status.error}`));
  for (const replica of [young, ...removed.slice(3)]) await replica.settled();
  assert.deepEqual([await messages("gone/young"), await messages("gone/revived")], [["mine"], []]);
});

test("a stream is created again on an emptied server, but not on one that cannot know of its deletion", async () => {
  const replica = await open("wiped", "wiped");
  await replica.append("lost");
  await sync(replica);
  await replica.append("later");
  await restart(() => rmSync(join(scratch.path, "server"), { recursive: true }));
  await sync(replica);
  assert.deepEqual([await messages("wiped"), (await replica.refused()).map(({ value }) => value)], [["later"], ["lost"]]);
  await ask("DELETE", "stream/wiped");
  await restart(() => rmSync(join(scratch.path, "server/clock.json")));
  replica.connect();
  await until(() => /may have been deleted on purpose/.test(`${replica.status.error}`));
  await disconnect(replica);
});

test("closed replicas create their streams again on an emptied server, and send what is pending", async (t) => {
  const [now, visit] = [await open("emptied/now", "emptied"), await open("emptied/visit", "emptied visit")];
  for (const replica of [now, visit]) await replica.append("lost").then(() => replica.settled());
  // Keep the directory open with another replica, so that the closed replica keeps retrying.
  await open("emptied/index", "emptied");
  await visit.close();
  await saveOffline(t, "emptied/visit", "emptied visit");
  await restart(async () => {
    await now.append("saved");
    await now.close();
    rmSync(join(scratch.path, "server"), { recursive: true });
  });
  const device = await openDevice("emptied visit");
  await device.settled();
  await until(async () => (await messages("emptied/now").catch(() => [])).length > 0);
  assert.deepEqual([await messages("emptied/visit"), await messages("emptied/now"), device.status.refused], [["saved"], ["saved"], 1]);
});

test("a deletion that a replica has seen outlasts the server's memory", async () => {
  const replica = await open("seen", "seen", { resend: true });
  await replica.append("secret");
  await replica.settled();
  await ask("DELETE", "stream/seen");
  await until(() => /it was deleted/.test(`${replica.status.error}`));
  await replica.close();
  await restart(() => rmSync(join(scratch.path, "server"), { recursive: true }));
  const again = await open("seen", "seen", { resend: true });
  await until(() => /deleted on purpose/.test(`${again.status.error}`));
  await disconnect(again);
});

test("only the replicas beyond the server's limit of live readers go offline", async () => {
  await restart(() => {}, "--token-live-readers-max", "2");
  for (const name of ["z", "y", "a"]) await ask("PUT", `stream/limit/${name}`);
  const [first, second] = [await open("limit/z", "limit"), await open("limit/y", "limit")];
  await Promise.all([first.settled(), second.settled()]);
  const third = await open("limit/a", "limit");
  await until(() => /429/.test(`${third.status.error}`));
  await ask("POST", "stream/limit/z", "news");
  await Promise.all([until(() => first.shown.length === 1), second.append("edit").then(() => second.settled())]);
  await first.close();
  await third.settled();
});

test("at that limit, closed replicas send all the same, and leave their places to open ones", async (t) => {
  for (const name of ["known", "stuck", "deleted"]) await ask("PUT", `stream/full/${name}`);
  await ask("DELETE", "stream/full/deleted");
  for (const name of ["known", "deleted", "new"]) await saveOffline(t, `full/${name}`, "full");
  const first = await open("full/first", "full");
  await first.settled();
  intercept(t, (url, init) => (url.endsWith("stuck") && hasRecords(url, init) ? new Response("{}", { status: 507 }) : undefined));
  const stuck = await open("full/stuck", "full");
  await stuck.settled();
  await stuck.append("saved");
  await stuck.close();
  const second = await open("full/second", "full");
  await second.settled();

  const device = await openDevice("full");
  await until(async () => `${await Promise.all(["known", "new"].map((name) => messages(`full/${name}`).catch(() => [])))}` === "saved,saved");
  await until(() => /429/.test(`${device.status.error}`));
  assert.deepEqual([first.status.state, second.status.state, device.status.pending], ["live", "live", 4]);
  await Promise.all([first.close(), second.close()]);
  await until(() => device.status.pending === 2);
  await assert.rejects(messages("full/deleted"));
  assert.deepEqual([await messages("full/known"), await messages("full/new")], [["saved"], ["saved"]]);
});
