// The browser side of replica.js. Each function measures one subject once, and returns milliseconds. When a measurement
// starts, the code is already loaded, but no worker, database or connection is open.

import { stream } from "@durable-streams/client";
import { Replica } from "proglog/replica";
import { IndexeddbPersistence, storeState } from "y-indexeddb";
import { WebsocketProvider } from "y-websocket";
import * as Y from "yjs";

import { ProglogProvider } from "../src/adapters/yjs.js";

/**
 * `url` is the stream, `socketUrl` the server of y-websocket, and `name` is new for each measurement.
 *
 * @typedef {{ url: string, socketUrl: string, name: string, count: number }} Work
 */

const JSON_TYPE = { "content-type": "application/json" };
/** How many records a large request has. */
const REQUEST_RECORDS = 10_000;

/** Returns values that have 100 bytes as JSON. @param {number} count */
function values(count) {
  const hex = () => Array.from(crypto.getRandomValues(new Uint32Array(4)), (word) => word.toString(16).padStart(8, "0")).join("");
  return Array.from({ length: count }, (_, n) => ({ n: 1_000_000 + n, id: hex(), text: "a line of some list, as a user typed it" }));
}

/** @param {string} url @param {string} method @param {string} [body] */
async function request(url, method, body) {
  const answer = await fetch(url, { method, headers: JSON_TYPE, body: body ?? null });
  if (!answer.ok) throw new Error(await answer.text());
}

/** @param {boolean} holds @param {string} what */
function check(holds, what) {
  if (!holds) throw new Error(what);
}

/**
 * Follows a stream. `reached` resolves to the time at which the stream has `count` records.
 *
 * @param {string} url
 * @param {number} count
 */
async function watchEnd(url, count) {
  const events = new EventSource(`${url.replace("/stream/", "/follow?stream=")}&format=offsets`);
  /** @type {Promise<number>} */
  const reached = new Promise((resolve) => {
    events.addEventListener("stream", ({ data }) => {
      if (Number(JSON.parse(data).streamNextOffset.split("_")[1]) !== count) return;
      resolve(performance.now());
      events.close();
    });
  });
  await new Promise((resolve) => (events.onopen = resolve));
  return { reached };
}

/** Posts records in large requests. @param {Work} work */
export async function post({ url, count }) {
  await request(url, "PUT");
  const all = values(count);
  const bodies = [];
  for (let from = 0; from < count; from += REQUEST_RECORDS) bodies.push(JSON.stringify(all.slice(from, from + REQUEST_RECORDS)));
  const { reached } = await watchEnd(url, count);
  const began = performance.now();
  for (const body of bodies) await request(url, "POST", body);
  return (await reached) - began;
}

/** Returns the times until the server has a replica's backlog, and until nothing is pending. @param {Work} work */
export async function backlog({ url, count }) {
  await request(url, "PUT");
  const replica = await Replica.open(url);
  await replica.settled();
  replica.disconnect();
  await Promise.all(values(count).map((value) => replica.append(value)));
  const { reached } = await watchEnd(url, count);
  const began = performance.now();
  replica.connect();
  await replica.settled();
  const times = [(await reached) - began, performance.now() - began];
  await replica.close();
  await Replica.remove(url);
  return times;
}

/** @param {Work} work */
export async function newReplica({ url, name, count }) {
  const began = performance.now();
  const replica = await Replica.open(url, { user: name });
  await replica.settled();
  const stored = performance.now() - began;
  let found = 0;
  await new Promise((resolve) => replica.subscribe(({ confirmed }) => resolve((found = confirmed.filter(({ value }) => value.n > 0).length))));
  const read = performance.now() - began;
  check(found === count, `the replica has ${found} records`);
  await replica.close();
  await Replica.remove(url, { user: name });
  return [stored, read];
}

/** @param {Work} work */
export async function newClient({ url, count }) {
  const began = performance.now();
  const found = [];
  // Loop, because with `live: false` the client may stop after one response, before the end of the stream.
  for (let offset = "-1", isAll = false; !isAll; ) {
    const response = await stream({ url, offset, live: false, fetch: (input, init) => fetch(input, { ...init, cache: "no-store" }) });
    for (const value of await response.json()) found.push(value);
    [offset, isAll] = [response.offset, response.upToDate];
  }
  check(found.length === count, `the client has ${found.length} records`);
  return performance.now() - began;
}

/**
 * Opens a document on a device, and waits for the server. The devices of a page share no storage and no connection.
 *
 * @type {Record<string, (work: Work, device: string) => Promise<Y.Doc>>}
 */
const CONNECT = {
  async proglog({ url }, user) {
    const doc = new Y.Doc();
    await new ProglogProvider(url, doc, { user, presence: false }).settled();
    return doc;
  },
  async peer({ socketUrl, name }, device) {
    const doc = new Y.Doc();
    await new IndexeddbPersistence(`${name} ${device}`, doc).whenSynced;
    const provider = new WebsocketProvider(socketUrl, name, doc, { disableBc: true });
    await new Promise((resolve) => provider.once("sync", resolve));
    return doc;
  },
};

/** Returns the median time from typing a letter until another device has it. @param {Work} work @param {string} subject */
export async function edit(work, subject) {
  const connect = /** @type {(typeof CONNECT)[string]} */ (CONNECT[subject]);
  const [from, to] = [(await connect(work, "a")).getText(), (await connect(work, "b")).getText()];
  const times = [];
  let shown = () => {};
  to.observe(() => shown());
  for (let n = 0; n < work.count; n++) {
    // Pause for longer than a round trip, so that each edit is measured alone.
    await new Promise((resolve) => setTimeout(resolve, 100));
    const began = performance.now();
    await new Promise((resolve) => {
      shown = () => resolve(undefined);
      from.insert(n, "x");
    });
    times.push(performance.now() - began);
  }
  check(to.length === work.count, `the other device has ${to.length} letters`);
  return times.sort((a, b) => a - b)[work.count >> 1];
}

/**
 * Stores the same large document with both subjects, each in its most compact form. Returns the text's length.
 *
 * @param {Work} work `count` is the number of keystrokes. One in ten moves the cursor, and one in five deletes
 */
export async function makeDocument({ url, name, count }) {
  const doc = new Y.Doc();
  const text = doc.getText();
  doc.transact(() => {
    for (let n = 0, at = 0; n < count; n++) {
      if (n % 10 === 0) at = (n * 7919) % (text.length + 1);
      if (n % 5 === 4) text.delete(--at, 1);
      else text.insert(at++, String.fromCharCode(97 + (n % 26)));
    }
  });
  const provider = new ProglogProvider(url, doc, { presence: false, summaries: false });
  check(await provider.summarize(), "no summary was stored");
  const replica = await provider.whenLoaded;
  await new Promise((resolve) => replica.subscribe(({ summary }) => summary && resolve(undefined)));
  await provider.destroy();
  const persistence = await new IndexeddbPersistence(name, doc).whenSynced;
  await storeState(persistence);
  // Wait for the writes to finish: IndexedDB completes this empty transaction only after the earlier ones.
  await persistence.get("none").then(() => new Promise((resolve) => persistence.db?.transaction("updates").addEventListener("complete", resolve)));
  await persistence.destroy();
  return text.length;
}

/** @param {Work} work `count` is the text's length @param {string} subject */
export async function openDocument({ url, name, count }, subject) {
  const doc = new Y.Doc();
  const text = doc.getText();
  const began = performance.now();
  const provider = subject === "proglog" ? new ProglogProvider(url, doc, { online: false }) : new IndexeddbPersistence(name, doc);
  await ("whenLoaded" in provider ? provider.whenLoaded : provider.whenSynced);
  const ms = performance.now() - began;
  check(text.length === count, `the document has ${text.length} letters`);
  await provider.destroy();
  return ms;
}

/** The replicas that this page keeps open. @type {Replica[]} */
const notes = [];

/** @param {Work} work @param {number} n */
function openNote({ url, name }, n) {
  return Replica.open(`${url}/${n}`, { user: name, online: false });
}

/**
 * Stores 2 KB in each of `work.count` replicas, and leaves the first `open` open. Returns peak quota use in bytes.
 * @param {Work} work @param {string} open
 */
export async function fillDevice(work, open) {
  const usage = async () => Number((await navigator.storage.estimate()).usage);
  const before = await usage();
  let most = 0;
  for (let n = 0; n < work.count; n++) {
    const note = await openNote(work, n);
    await note.append("x".repeat(2000));
    if (n < Number(open)) notes.push(note);
    else await note.close();
    if (n % 50 === 0) most = Math.max(most, await usage());
  }
  for (const note of notes) await note.append("y");
  return Math.max(most, await usage()) - before;
}

/** @param {Work} work */
export async function openNotes(work) {
  for (let n = 0; n < work.count; n++) notes.push(await openNote(work, n));
  for (const note of notes) note.subscribe(() => {});
  await Promise.all(notes.map((note) => note.refused()));
}

/** Returns the highest latency of ten appends. One of them has to wait until this tab becomes the leader. */
export async function appendWhenLeading() {
  let slowest = 0;
  for (let n = 0; n < 10; n++) {
    const began = performance.now();
    await notes[0]?.append("a key press");
    slowest = Math.max(slowest, performance.now() - began);
    await new Promise((resolve) => setTimeout(resolve, 20));
  }
  return slowest;
}
