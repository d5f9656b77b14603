// In the seeded search, some devices keep all notes. Other users change a few of those, the *foreign* ones. They are in the
// shared log until a tab writes to them.

import { readFileSync, readdirSync } from "node:fs";
import { join } from "node:path";

import { decodeFrames } from "../../frame.js";
import { STREAMS } from "./world.js";

/** @typedef {import("./run.js").Page} Page */

const KEPT = STREAMS.filter((name) => name.startsWith("notes/"));
const FOREIGN = KEPT.filter((name) => name.includes("foreign"));

export class Kept {
  /** The notes whose streams were closed at some time. @type {Set<string>} */
  closed = new Set();
  #below;
  #host;
  #count = 0;
  /** What each device's application has got from `documents`. @type {Map<number, { cursor: string, notes: Map<string, string> }>} */
  #indexes = new Map();

  /** @param {import("./world.js").Below} below @param {import("./world.js").Host} host */
  constructor(below, host) {
    this.#below = below;
    this.#host = host;
  }

  async create() {
    for (const stream of FOREIGN) await this.#host.ask(`stream/${stream}`, { method: "PUT", headers: { "content-type": "application/json" }, body: `[${this.#text()},${this.#text()}]` });
  }

  /** Returns a foreign note. */
  pick() {
    return `${FOREIGN[this.#below(FOREIGN.length)]}`;
  }

  #text() {
    return `"foreign ${this.#count++}"`;
  }

  /**
   * Opens a foreign note. Leaves it open, or writes to it while the worker is killed or the disk fills.
   *
   * @param {(stream: string) => Promise<import("../../src/replica/base.js").ReplicaBase>} open
   * @param {(fault: NonNullable<import("./world.js").Device["fault"]>) => void} inject
   */
  visit(open, inject) {
    const [stream, lot, after] = [this.pick(), this.#below(4), this.#below(40)];
    open(stream).then(async (note) => {
      if (lot === 0) return void note.subscribe(() => {});
      inject({ after, is: lot === 1 ? "full" : "kill" });
      await note.append("mine").finally(() => note.close());
    }).catch(() => {});
    return `${stream}${lot === 0 ? "" : ", writing"}`;
  }

  /** Brings a device's index up to date with the documents that have changed, and returns it. @param {Page} page */
  async index({ device, opened }) {
    const before = this.#indexes.get(device);
    const { documents = [], cursor = "", reset } = (await opened?.documents({ since: before?.cursor })) ?? {};
    const notes = new Map(reset ? [] : before?.notes);
    for await (const { url, entries } of documents) {
      notes.set(`${url.split("/v1/stream/")[1]}`, entries.filter(({ isPending }) => !isPending).map(({ value }) => JSON.stringify(value)).join());
    }
    this.#indexes.set(device, { cursor, notes });
    return notes;
  }

  /** Changes a foreign note, and says how. */
  async change() {
    const [stream, lot, headers] = [this.pick(), this.#below(8), { "content-type": "application/json" }];
    const removal = [`stream/${stream}`, `records/${stream}?offset=0&keep_state=false`, `records/${stream}?after=0&keep_state=false`][lot];
    if (removal) return `DELETE ${removal}: ${(await this.#host.ask(removal, { method: "DELETE" })).status}`;
    await this.#host.ask(`stream/${stream}`, { method: "PUT", headers });
    if (lot === 3) this.closed.add(stream);
    const closing = lot === 3 ? { "stream-closed": "true" } : {};
    const { status } = await this.#host.ask(`stream/${stream}`, { method: "POST", headers: { ...headers, ...closing }, body: this.#text() });
    return `POST ${stream}${lot === 3 ? ", closing" : ""}: ${status}`;
  }

  /**
   * Returns a failure message unless a page's device has the server's notes, and no file has a text that the server has removed.
   *
   * @param {Page} page
   * @param {(stream: string) => Promise<{ frames: Uint8Array[] } | undefined>} stored
   * @param {Map<string, string>} index
   * @param {string} directory of the device
   */
  async lack({ device, opened }, stored, index, directory) {
    if (!opened?.status.isUpToDate) return `device ${device} keeps its notes behind: ${JSON.stringify(opened?.status)} ${opened?.status.error?.message}`;
    const valuesOf = (/** @type {Uint8Array[]} */ frames) => decodeFrames(new Uint8Array(Buffer.concat(frames))).map(({ value }) => `${Buffer.from(value)}`).join();
    let [count, texts] = [0, ""];
    for (const stream of KEPT) {
      const { status, body } = await this.#host.ask(`records/${stream}?from=0`);
      count += Number(status < 300);
      const [theirs, own] = [valuesOf(status < 300 ? [body] : []), valuesOf((await stored(stream))?.frames ?? [])];
      if (own !== theirs) return `device ${device} keeps ${own} of ${stream}, not ${theirs}`;
      if ((index.get(stream) ?? "") !== theirs.replace(/,$/, "")) return `device ${device} has indexed ${index.get(stream)} of ${stream}, not ${theirs}`;
      texts += theirs;
    }
    for (const file of readdirSync(directory, { recursive: true, encoding: "utf8" }).filter((file) => file.includes("/"))) {
      const removed = readFileSync(join(directory, file), "latin1").match(/"foreign \d+"/g)?.find((text) => !texts.includes(text));
      if (removed) return `${removed} is removed from the notes, and in ${file} of device ${device}`;
    }
    return Number(opened.status.kept) < count ? `device ${device} keeps ${opened.status.kept} notes, not ${count}` : undefined;
  }
}
