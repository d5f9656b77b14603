// One run of the seeded search: five devices write to a stream and to notes (see notes.js) under injected faults, and
// must then agree with the server. The seed fixes the random choices, but the real server's timing can reorder events.

import assert from "node:assert/strict";
import { readFileSync, readdirSync } from "node:fs";
import { join } from "node:path";
import { setImmediate as tick, setTimeout as sleep } from "node:timers/promises";

import { decodeFrames } from "../../frame.js";
import { targetOf } from "../../src/replica/options.js";
import { seeded } from "../order.js";
import { Checks } from "./checks.js";
import { Kept } from "./kept.js";
import { Liveness } from "./liveness.js";
import { Notes } from "./notes.js";
import { Clock, Device, Host, Network } from "./world.js";

/**
 * @typedef {{ name: string, on: number, padding?: string, refusal?: "always" | "sometimes" | undefined }} Value
 *   `on` is the tab's `Page.next` at the append
 */
/** @typedef {import("../../src/replica/base.js").ReplicaBase<Value>} Replica */
/** @typedef {{ device: number, page: Page, batch: string[], ids?: string[] }} Written an appended batch; `ids` is set once it is acknowledged */

/**
 * An open replica, and the records that its subscriber has received.
 *
 * @typedef {object} Page
 * @property {number} device
 * @property {Replica} [replica]
 * @property {boolean} hasDevice whether the device's tabs open a `Device`, which sends the records of closed replicas
 * @property {import("../../src/replica/device.js").DeviceBase} [opened]
 * @property {() => Promise<import("../../src/replica/options.js").Home>} homeOf
 * @property {() => boolean} isInformed
 * @property {() => void} kill
 * @property {(isSuspended: boolean) => void} suspend
 * @property {boolean} [isSuspended]
 * @property {(stored: () => void) => void} close
 * @property {string[]} [watched] what `watch` has rendered
 * @property {string[]} [confirmed] the names of the confirmed records, including summarized ones
 * @property {string[]} pending
 * @property {number} next
 */

const DEVICES = 5;
const STEPS = 85;
/** The maximum number of clock advances (up to 10 s each) while only notes are unsent and no message is in flight. */
const WAITS_MAX = 200;
/** A timeout in real time. Only a failing run reaches it. */
const CONVERGED_WITHIN_MS = Number(process.env["PROGLOG_CONVERGED_WITHIN_MS"] ?? 120_000);

export class Run {
  #package;
  #below;
  #host;
  #clock;
  #network;
  #notes;
  #kept;
  #checks;
  /** Whether the stream has authors and checks. */
  #isChecked;
  #liveness = new Liveness();
  /** @type {Device[]} */
  #devices;
  /** For each device, whether it rebases, whether it sends lost records again, whether its tabs open a `Device`, and whether that keeps the notes. */
  #modes;
  /** @type {Set<Page>} */
  #pages = new Set();
  /** @type {Map<string, Written>} */
  #written = new Map();
  /** Values removed on purpose: by a redaction, a compaction or a rebase, or with a summary. @type {Set<string>} */
  #removed = new Set();
  /** Values that the server lost, at least temporarily. @type {Set<string>} */
  #lost = new Set();
  /** The values that subscribers are allowed to lack, at least temporarily. @type {Set<string>} */
  #excused = new Set();
  /** Offsets of redacted records, except those whose redaction may have been undone. @type {Map<string, number>} */
  #redacted = new Map();
  /** The redacted records of each backup. @type {string[][]} */
  #backedUp = [];
  #hasOneHistory = true;
  /** The devices whose disk was full. @type {Set<number>} */
  #wasFull = new Set();
  /** @type {unknown[]} */
  #failures = [];
  /** The event trace to print if the run fails. @type {string[]} */
  story = [];
  /** Whether tabs also edit notes. If not, a run is faster and spends more steps on the main stream. */
  hasNotes = true;

  /**
   * @param {import("./world.js").Package} modules
   * @param {string} directory an empty directory
   * @param {import("./world.js").Tokens} tokens
   * @param {number} seed
   * @param {import("../postgres.js").Postgres} [postgres] an empty database, which takes the place of the server's files
   */
  constructor(modules, directory, tokens, seed, postgres) {
    const below = (this.#below = seeded(seed));
    this.#package = modules;
    this.#host = new Host(directory, tokens, postgres);
    this.#notes = new Notes(below, this.#host, (page, stream, options) => this.#openReplica(page, stream, options));
    this.#devices = Array.from({ length: DEVICES }, (_, n) => new Device(modules, join(directory, `device-${n}`), below));
    this.#modes = this.#devices.map(() => ({ rebases: below(3) === 0, resends: below(2) === 0, hasDevice: below(2) === 0, keeps: below(3) > 0 }));
    this.#kept = new Kept(below, this.#host);
    this.#clock = new Clock(below);
    this.#checks = new Checks(below);
    this.#isChecked = seed % 2 === 1;
    this.#network = new Network(this.#host, below, this.#devices, this.#checks);
  }

  async run() {
    try {
      await (this.#isChecked ? this.#host.startChecked(this.#checks.judge, DEVICES) : this.#host.restart());
      await this.#create("s");
      if (this.hasNotes) await this.#kept.create();
      for (let device = 0; device < DEVICES; device++) this.#open(device);
      const losesRecords = this.#below(3) > 0;
      for (let step = 0; step < STEPS; step++) {
        await this.#act(losesRecords);
        for (let rounds = this.#below(5); rounds > 0; rounds--) await this.#round();
      }
      await this.#heal();
      await this.#checkEnd();
      await this.#checkLogout();
    } finally {
      for (const device of this.#devices) await device.end();
      this.#network.end();
      this.#clock.end();
      await this.#host.stop();
    }
  }

  /** @param {string} name */
  #create(name) {
    return this.#host.ask(`stream/${name}`, { method: "PUT", headers: { "content-type": "application/json", "stream-compact": "key" } });
  }

  /** Advances the messages in flight by one step. Returns whether there were any. */
  async #round() {
    this.#clock.advance(20);
    let isBusy = await this.#network.deliver();
    await tick();
    for (const device of this.#devices) isBusy = (await device.deliver()) || isBusy;
    await tick();
    if (this.#failures.length > 0) throw this.#failures[0];
    this.#liveness.check(this.#pages, this.#devices, this.#kept.closed);
    return isBusy;
  }

  /** @template T @param {T[]} all */
  #pick(all) {
    return all[this.#below(all.length || 1)];
  }

  /** @param {boolean} losesRecords */
  async #act(losesRecords) {
    const below = this.#below;
    const page = this.#pick([...this.#pages].filter(({ confirmed, isSuspended }) => confirmed && !isSuspended));
    if (!page?.replica) return void (await sleep(1));
    const { replica } = page;
    const device = /** @type {Device} */ (this.#devices[page.device]);
    const host = this.#host;
    const remove = (/** @type {string} */ query) => host.ask(`records/s?${query}`, { method: "DELETE" });
    /** @type {[number, string, () => unknown][]} */
    const acts = [
      [44, "appends", () => this.#append(page)],
      [4, "opens a tab", () => this.#open(page.device)],
      [3, "kills a tab", () => (this.#pages.delete(page), page.kill(), this.#open(page.device))],
      [12, "kills its worker", () => (device.fault = { after: below(below(3) ? 8 : 60), is: "kill" })],
      [2, "fills its disk", () => (this.#wasFull.add(page.device), (device.fault = { after: below(30), is: "full" }))],
      [4, "loses its network", () => (device.network = below(3) ? "down" : "silent") === "down" && this.#network.interrupt(device)],
      [2, "appends while its network is silent", () => this.#appendInSilence(page, device)],
      [8, "all get their network", () => this.#devices.forEach((one) => (one.network = "up"))],
      [2, "disconnects", () => replica.disconnect()],
      [3, "connects", () => replica.connect()],
      [this.hasNotes ? 20 : 0, "edits a note", () => this.story.push(`  ${this.#notes.edit(page)}`)],
      [this.hasNotes ? 8 : 0, "another user changes a note", async () => this.story.push(`  ${await this.#kept.change()}`)],
      [this.#keepOf(page.device) ? 16 : 0, "visits a foreign note", () => this.#visit(page, device)],
      [this.#keepOf(page.device) ? 6 : 0, "reads its documents", () => void this.#kept.index(page).catch(() => {})],
      [this.#keepOf(page.device) ? 3 : 0, "removes a foreign note", () => this.#removeNote(page)],
      [3, "hides its leader", () => (device.leader = "hidden")],
      [4, "suspends a tab", () => this.#suspend(page, device)],
      [2, "all tabs wake", () => this.#wake()],
      [2, "closes its notes", () => this.#notes.close(page)],
      [3, "appends while a tab is hidden", () => (this.#append(page), this.hasNotes && this.#notes.edit(page), (device.isYielding = true))],
      [3, "appends while a tab is closed", () => this.#closeWhileAppending(page)],
      [2, "has its token expire", () => (device.token++, this.#network.interrupt(device, 'event: error\ndata:{"kind":"token_expired"}\n\n'))],
      [6, "waits", () => this.#clock.advance(below(4) ? 1000 : 45_000)],
      [4, "summarizes", () => this.#summarize(replica)],
      [1, "the server is killed", () => host.restart()],
      [2, "the server compacts", () => this.#change(this.#removed, () => host.ask("compact/s", { method: "POST" }))],
      [4, "the server redacts", () => this.#redact(remove)],
    ];
    const lose = (/** @type {(next: number) => Promise<unknown>} */ change) => () => this.#change(this.#lost, change);
    if (losesRecords) {
      acts.push(
        [2, "the server is cut", lose((next) => this.#cut(remove, Math.max(next - 2 - below(6), 0)))],
        [2, "the server is backed up", () => (this.#backedUp.push([...this.#redacted.keys()]), host.restart("back up"))],
        [host.backups > 0 ? 3 : 0, "the server is restored", lose(() => this.#restore(below(host.backups)))],
        [1, "the stream is created again", lose(() => this.#createAgain())],
      );
    }
    let lot = below(acts.reduce((sum, [weight]) => sum + weight, 0));
    const [, name, act] = acts.find(([weight]) => (lot -= weight) < 0) ?? assert.fail();
    this.story.push(`${page.device}: ${name}`);
    await act();
  }

  /** @param {Page} page @param {Device} device */
  #visit(page, device) {
    const how = this.#kept.visit((stream) => this.#openReplica(page, stream, { create: true, revive: true }), (fault) => {
      if (fault.is === "full") this.#wasFull.add(page.device);
      if (this.#network.isTroubled) device.fault = fault;
    });
    this.story.push(`  ${how}`);
  }

  /** @param {Page} page */
  async #removeNote({ device }) {
    const stream = this.#kept.pick();
    this.story.push(`  ${stream}`);
    this.#devices[device]?.ask("remove", (await targetOf(`http://127.0.0.1/${device}/v1/stream/${stream}`)).name).catch(() => {});
  }

  /** Suspends a tab in the middle of an append, often with the leader, and opens another. @param {Page} page @param {Device} device */
  #suspend(page, device) {
    this.#append(page);
    page.suspend((page.isSuspended = true));
    if (this.#below(3) > 0) device.leader = "suspended";
    this.#open(page.device);
  }

  #wake() {
    for (const page of this.#pages) page.suspend((page.isSuspended = false));
  }

  /** Returns the prefix that a device keeps, if any. @param {number} device */
  #keepOf(device) {
    const { hasDevice, keeps } = this.#modes[device] ?? {};
    return hasDevice && keeps && this.hasNotes ? `http://127.0.0.1/${device}/v1/stream/notes/` : undefined;
  }

  /** @param {number} device */
  #open(device) {
    const own = /** @type {Device} */ (this.#devices[device]);
    const { rebases, resends, hasDevice } = this.#modes[device] ?? assert.fail();
    /** @type {Page} */
    const page = { device, hasDevice, ...own.newTab(), pending: [], next: 0 };
    this.#pages.add(page);
    const token = (/** @type {string} */ url) => `${own.token} ${url.split("/v1/stream/")[1]}`;
    if (hasDevice) new this.#package.DeviceBase({ token, keep: this.#keepOf(device) }, page.homeOf, (opened) => opened.then((device) => (page.opened = device), () => {}));
    /** @type {import("../../src/replica/base.js").Options<Value>["rebase"]} */
    const rebase = (pending, confirmed, missed) => {
      const on = Math.max(page.next, Number(missed?.summary?.offset ?? 0), Number(confirmed.at(-1)?.offset ?? -1) + 1, page.confirmed ? 0 : Number.MAX_SAFE_INTEGER);
      const isDropped = (/** @type {string} */ name) => name.includes("7") && this.#written.get(name)?.batch.length === 1;
      for (const { value } of pending) if (value && isDropped(value.name)) [this.#removed, this.#excused].forEach((set) => set.add(value.name));
      return pending.flatMap(({ value, ...entry }) => (value && !isDropped(value.name) ? [{ ...entry, value: { ...value, on } }] : []));
    };
    const opened = this.#openReplica(page, "s", { resend: resends, ...(rebases && { rebase }) });
    const subscribe = (/** @type {Replica} */ replica) => {
      (page.replica = replica).subscribe((change) => {
        try {
          this.#checkChange(page, change);
        } catch (error) {
          this.#failures.push(error);
        }
      });
      const render = (/** @type {string[]} */ names) => {
        if (twice((page.watched = names)).length > 0) this.#failures.push(new Error(`rendered twice on device ${device}: ${names}`));
      };
      replica.watch((names, entry) => [...names, nameOf(entry)], /** @type {string[]} */ ([]), render, { fromSummary: namesIn });
    };
    // Opening the replica fails if the disk is full.
    opened.then(subscribe).catch(() => this.#pages.delete(page) && (page.kill(), this.#open(device)));
  }

  /**
   * @param {Page} page
   * @param {string} stream
   * @param {import("../../src/replica/base.js").Options} options
   * @returns {Promise<Replica>}
   */
  #openReplica(page, stream, options) {
    const { device, homeOf } = page;
    const token = () => `${this.#devices[device]?.token} ${stream}`;
    const opened = new Promise((resolve) => new this.#package.ReplicaBase(`http://127.0.0.1/${device}/v1/stream/${stream}`, { token, ...options }, homeOf, resolve));
    opened.then((replica) => this.#liveness.add(replica, page, stream)).catch(() => {});
    return opened;
  }

  /** @param {Page} page @param {Device} device */
  async #appendInSilence(page, device) {
    device.network = "silent";
    this.#append(page);
    for (const ms of [0, 6000, 15_000].slice(0, 2 + this.#below(2))) {
      this.#clock.advance(ms);
      await this.#round();
    }
    device.network = "up";
  }

  /** @param {Page} page */
  async #closeWhileAppending(page) {
    const written = [this.#append(page)];
    // Let the first append be sent, so that the second is queued behind it.
    await tick();
    written.push(this.#append(page));
    this.#pages.delete(page);
    page.close(() => written.forEach((one) => (one.ids ??= [])));
    this.#open(page.device);
  }

  /** @param {Page} page */
  #append(page) {
    const { device, replica, next } = page;
    const below = this.#below;
    const batch = Array.from({ length: below(4) ? 1 : 2 + below(3) }, (_, n) => `<${this.#written.size + n}>`);
    const isTooLarge = below(25) === 0;
    /** @type {Written} */
    const written = { device, page, batch };
    for (const name of batch) this.#written.set(name, written);
    const refusal = this.#isChecked ? /** @type {const} */ (["always", "sometimes", "sometimes", "sometimes"])[below(10)] : undefined;
    if (isTooLarge || refusal) batch.forEach((name) => this.#excused.add(name));
    const records = batch.map((name, n) => {
      return { value: { name, on: next, refusal, ...(isTooLarge && n === 0 && { padding: "x".repeat(3000) }) }, key: below(4) ? undefined : `key ${below(3)}` };
    });
    this.story.push(`  ${batch}`);
    const acknowledge = (/** @type {string[]} */ ids) => {
      written.ids = ids;
      const missing = batch.filter((name) => !this.#excused.has(name) && !page.pending.includes(name) && !page.confirmed?.includes(name));
      // Exempt devices whose disk was full: a new leader may have failed to reopen the replica, so the subscriber lags.
      if (missing.length > 0 && !this.#wasFull.has(device)) this.#failures.push(new Error(`${missing} is acknowledged before device ${device} shows it`));
    };
    replica?.appendBatch(records).then(acknowledge, () => {});
    assert.ok(!page.watched || batch.every((name) => page.watched?.includes(name)), `${batch} is not rendered at once`);
    return written;
  }

  /** @param {Replica} replica */
  #summarize(replica) {
    const made = replica.summarize(({ summary, confirmed }) => JSON.stringify([...namesIn(summary?.bytes), ...confirmed.map(nameOf)]), {
      history: this.#below(2) ? "keep" : undefined,
    });
    made.then((isStored) => this.story.push(`  a summary is ${isStored ? "" : "not "}stored`), () => {});
  }

  /** @param {(query: string) => Promise<{ status: number }>} remove */
  #redact(remove) {
    return this.#change(this.#removed, async () => {
      const { records } = await this.#contents();
      // Favour the last two records, which devices may not have pulled yet.
      const record = this.#pick(this.#below(2) ? records : records.slice(-2));
      if (!record) return;
      assert.equal((await remove(`offset=${record.offset}&keep_state=false`)).status, 200);
      this.story.push(`  ${record.name} at ${record.offset}`);
      this.#redacted.set(record.name, record.offset);
    });
  }

  /** @param {(query: string) => Promise<unknown>} remove @param {number} last the last offset to keep */
  #cut(remove, last) {
    for (const [name, offset] of this.#redacted) if (offset > last) this.#redacted.delete(name);
    return remove(`after=${last}&keep_state=false`);
  }

  /** @param {number} backup */
  #restore(backup) {
    for (const name of this.#redacted.keys()) if (!this.#backedUp[backup]?.includes(name)) this.#redacted.delete(name);
    return this.#notes.restore(backup);
  }

  async #createAgain() {
    this.#redacted.clear();
    await this.#host.ask("stream/s", { method: "DELETE" });
    // Until the stream is recreated, any record may be missing from the devices.
    for (const name of this.#written.keys()) this.#excused.add(name);
    for (let rounds = this.#below(6); rounds > 0; rounds--) await this.#round();
    await this.#create("s");
  }

  /**
   * Runs `change`, and adds to `gone` the values that disappeared from the stream.
   *
   * @param {Set<string>} gone
   * @param {(next: number) => Promise<unknown>} change
   */
  async #change(gone, change) {
    const before = await this.#contents();
    if (gone === this.#lost) this.#hasOneHistory = false;
    await change(before.next);
    const after = await this.#contents();
    const missing = before.names.filter((name) => !after.names.includes(name));
    // A truncation that withdraws a summary also loses the records that survived only in that summary.
    const isCut = gone === this.#lost && before.summary && !after.summary;
    for (const name of missing) (isCut && before.summarized.includes(name) ? this.#removed : gone).add(name);
    // If the summary has changed, devices that started from it must download the summarized records again.
    for (const name of [...missing, ...(before.summary?.id === after.summary?.id ? [] : before.summarized)]) this.#excused.add(name);
    this.story.push(`  gone: ${missing}; summary ${before.summary?.offset} -> ${after.summary?.offset}; end ${before.next} -> ${after.next}`);
  }

  /** Returns the main stream's records and summary on the server. */
  async #contents() {
    const read = async (/** @type {string} */ path) => {
      const { status, body } = await this.#host.ask(path);
      assert.ok(status < 300, `${path}: ${status} ${body}`);
      return body;
    };
    const { summary, lowestOffset, nextOffset } = JSON.parse(`${await read("removals/s")}`);
    const summarized = namesIn(summary ? await read("summary/s") : undefined);
    const records = decodeFrames(new Uint8Array(await read(`records/s?from=${lowestOffset}`))).map(({ offset, value, frame }) => {
      return { .../** @type {Value} */ (JSON.parse(`${Buffer.from(value)}`)), offset: Number(offset), frame };
    });
    const later = records.filter(({ offset }) => offset >= (summary?.offset ?? 0));
    const names = [...summarized, ...later.map(({ name }) => name)];
    assert.deepEqual(twice(names), [], "the server has a record twice");
    assert.deepEqual(twice(records.map(({ name }) => name)), [], "the server has a record twice");
    if (this.#isChecked) this.#checks.check(names, this.#hasOneHistory);
    return { summary, summarized, records, later, names, next: /** @type {number} */ (nextOffset) };
  }

  /**
   * @param {Page} page
   * @param {import("../../src/replica/base.js").Change<Value>} change
   */
  #checkChange(page, { reset, summary, confirmed, pending }) {
    const before = { confirmed: page.confirmed ?? [], pending: page.pending };
    page.confirmed = [...(reset ? namesIn(summary?.bytes) : before.confirmed), ...confirmed.map(nameOf)];
    page.pending = pending.map(nameOf);
    page.next = Number(confirmed.at(-1)?.offset ?? (reset ? (summary?.offset ?? 0n) : BigInt(page.next)) - 1n) + 1;
    const shown = [...page.confirmed, ...page.pending];
    const where = `on device ${page.device}: ${before.confirmed} | ${before.pending} -> ${page.confirmed} | ${page.pending}`;
    assert.deepEqual(twice(shown), [], `shown twice ${where}`);
    const isKept = (/** @type {string} */ name) => !this.#excused.has(name);
    const own = [...before.confirmed, ...before.pending].filter((name) => this.#written.get(name)?.device === page.device);
    assert.deepEqual(own.filter((name) => isKept(name) && !shown.includes(name)), [], `a record flickers ${where}`);
    for (const entry of confirmed) assert.equal(entry.isMine, this.#written.get(nameOf(entry))?.device === page.device, `isMine ${where}`);
    for (const entry of confirmed) assert.equal(entry.user, this.#isChecked ? `user ${this.#written.get(nameOf(entry))?.device}` : undefined, `the author ${where}`);
    if (this.#isChecked && before.pending.some((name) => !shown.includes(name))) page.replica?.refused().then((all) => this.#checks.note(all), () => {});
    const batches = confirmed.flatMap((entry) => this.#written.get(nameOf(entry))?.batch ?? []);
    if (this.#hasOneHistory) assert.deepEqual(batches.filter((name) => isKept(name) && !page.confirmed?.includes(name)), [], `a batch is torn ${where}`);
  }

  /** Ends all faults, and waits until every tab shows the server's records. */
  async #heal() {
    this.story.push("all is well");
    this.#network.isTroubled = this.#checks.isTroubled = false;
    for (const device of this.#devices) Object.assign(device, { network: "up", fault: undefined, leader: device.leader === "visible" ? "visible" : "hidden" });
    this.#wake();
    await this.#notes.createDoubtful();
    const [untilMs, connected] = [Date.now() + CONVERGED_WITHIN_MS, new Set()];
    for (let idle = 0, waits = 0; ; ) {
      for (const { replica } of this.#pages) if (replica && !connected.has(replica) && connected.add(replica)) replica.connect();
      idle = (await this.#round()) ? 0 : idle + 1;
      if (idle < 2 && Date.now() < untilMs) continue;
      const { names, summary } = await this.#contents();
      const { revision } = JSON.parse(`${(await this.#host.ask("removals/s")).body}`);
      const isDone = async (/** @type {Page} */ { replica, confirmed, pending, watched, device }) => {
        if (`${watched}` !== `${names}`) return false;
        if (replica?.status.state !== "live" || replica.status.pending + pending.length > 0 || `${confirmed}` !== `${names}`) return false;
        return (await this.#stored(device).catch(() => undefined))?.query.revision === revision;
      };
      const pages = [...this.#pages];
      const done = await Promise.all(pages.map(isDone));
      const page = pages[done.indexOf(false)];
      const { state, pending, error } = page?.replica?.status ?? {};
      const lack = page ? `device ${page.device} does not converge: ${state}, ${pending}, ${error}: ${page.confirmed} | ${page.pending}, not ${names} (${summary?.offset})` : await this.#unsent();
      if (!lack) return;
      assert.ok(Date.now() < untilMs && (page || ++waits < WAITS_MAX), lack);
      // Polls of the feeds keep `idle` low, while a request that a silent network has swallowed waits for 40 s.
      this.#clock.advance(Math.min(250 * 2 ** idle + 500 * (waits % 10), 10_000));
      await sleep(1);
    }
  }

  /** Returns a failure message if a saved record is still unsent, a device's pending count is wrong, or it lacks a kept note. */
  async #unsent() {
    const value = await this.#notes.unsent(this.#pages);
    if (value) return `${value} is saved, but not sent`;
    for (const { device, hasDevice, opened } of this.#pages) {
      const [{ min, max }, { pending = -1, error } = {}] = [this.#notes.held(device), opened?.status];
      if (hasDevice && (pending < min || pending > max)) return `device ${device} counts ${pending} pending records instead of ${min} to ${max}: ${error}`;
    }
    for (const page of [...this.#pages].filter(({ device }) => this.#keepOf(device))) {
      const [index, directory] = [await this.#awaited(this.#kept.index(page)), `${this.#devices[page.device]?.directory}`];
      const lack = await this.#kept.lack(page, (stream) => this.#stored(page.device, stream).catch(() => undefined), index, directory);
      if (lack) return lack;
    }
    return undefined;
  }

  /**
   * Runs the simulation until `result` settles.
   *
   * @template T
   * @param {Promise<T>} result
   */
  async #awaited(result) {
    let isDone = false;
    result.finally(() => (isDone = true)).catch(() => {});
    for (const untilMs = Date.now() + CONVERGED_WITHIN_MS; !isDone; assert.ok(Date.now() < untilMs, "a call gets no answer")) {
      if (!(await this.#round())) this.#clock.advance(100), await sleep(1);
    }
    return result;
  }

  /** Returns the frames and the summary in a device's files. @param {number} device */
  async #stored(device, stream = "s") {
    return this.#devices[device]?.ask("contents", await targetOf(`http://127.0.0.1/${device}/v1/stream/${stream}`));
  }

  /** Checks that each tab's records are in the order of its appends. @param {string[]} names in the server's order */
  #checkOrder(names) {
    for (const page of new Set(Array.from(this.#written.values(), ({ page }) => page))) {
      const own = names.filter((name) => this.#written.get(name)?.page === page);
      assert.deepEqual(own, [...this.#written.keys()].filter((name) => own.includes(name)), `a tab of device ${page.device} has appended in another order`);
    }
  }

  /** Logs out, and mostly kills the worker in the middle of that, and the next ones too. */
  async #checkLogout() {
    for (const name of this.#written.keys()) this.#excused.add(name);
    for (const [n, device] of this.#devices.entries()) {
      for (let call = "remove"; call; ) {
        device.fault = { after: this.#below(readdirSync(device.directory).length + 3), is: this.#below(4) ? "kill" : "full" };
        this.story.push(`${n}: ${call} at a logout, ${JSON.stringify(device.fault)}`);
        call = await this.#awaited(device.ask(call, "").then(() => "", () => "look"));
      }
      device.fault = undefined;
      for (let rounds = 0; rounds < 5; rounds++) await this.#round();
      // A kill can leave the empty log with the logout's time.
      assert.deepEqual(readdirSync(device.directory).filter((log) => !log.startsWith("~time")), [], "a logout has left files");
    }
  }

  async #checkEnd() {
    await this.#notes.checkLost(this.#pages, (result) => this.#awaited(result));
    const { names, records, later, summarized } = await this.#contents();
    this.#checkOrder(names.filter((name) => !this.#lost.has(name)));
    for (const [n, { directory }] of this.#devices.entries()) {
      const { frames, reset, sources } = await this.#stored(n);
      assert.ok(sources.length <= 1, `device ${n} has taken itself for a backup`);
      const stored = decodeFrames(new Uint8Array(Buffer.concat(frames))).map(({ frame }) => frame);
      assert.deepEqual(stored, later.map(({ frame }) => frame), `device ${n} has other bytes`);
      assert.deepEqual(namesIn(reset.summary?.bytes), summarized);

      const refused = await this.#awaited([...this.#pages].find(({ device }) => device === n)?.replica?.refused() ?? assert.fail());
      const [reported, hasReportWithoutRecord] = [refused.map(nameOf), refused.some(({ id }) => id.startsWith("lost-"))];
      for (const [name, { device, batch, ids }] of this.#written) {
        if (device !== n || !ids || names.includes(name) || this.#removed.has(name)) continue;
        // A record that may have been redacted is reported without its value.
        const isErased = refused.some(({ id, reason }) => id === (ids[batch.indexOf(name)] ?? id) && /may have lost|lost or redacted/.test(reason.message));
        assert.ok(reported.includes(name) || isErased || (hasReportWithoutRecord && this.#lost.has(name)), `${name} of device ${n} is lost without a report`);
      }
      const certain = refused.filter(({ reason }) => /has lost this record/.test(reason.message));
      if (this.#modes[n]?.resends) assert.deepEqual(certain.map(nameOf), [], `device ${n} has not sent a lost record again`);
      if (this.#hasOneHistory) assert.deepEqual(refused.filter(({ reason }) => !/413|^unwanted/.test(reason.message)), [], "a report has no reason");

      for (const file of readdirSync(directory, { recursive: true, encoding: "utf8" }).filter((file) => file.includes("/"))) {
        const bytes = readFileSync(join(directory, file));
        for (const name of this.#redacted.keys()) assert.ok(!bytes.includes(`"${name}"`), `${name} is redacted, and in ${file} of device ${n}`);
      }
    }
    for (const { name, on, offset } of this.#hasOneHistory ? records : []) {
      const device = this.#written.get(name)?.device ?? assert.fail();
      const unseen = records.filter((other) => other.offset >= on && other.offset < offset && this.#written.get(other.name)?.device !== device);
      if (this.#modes[device]?.rebases) assert.deepEqual(unseen.map(({ name }) => name), [], `${name} is on top of records that it has not seen`);
    }
  }
}

/** @param {Uint8Array | undefined} summary @returns {string[]} */
function namesIn(summary) {
  return summary ? JSON.parse(`${Buffer.from(summary)}`) : [];
}

/** @param {{ value: Value | undefined }} entry */
function nameOf({ value }) {
  return value?.name ?? "";
}

/** @param {string[]} names */
function twice(names) {
  return names.filter((name, n) => names.indexOf(name) !== n);
}
