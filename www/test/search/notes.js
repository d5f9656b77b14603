// In the seeded search, "notes" are twenty extra streams that tabs open, append to and close. Each saved record must
// reach the server exactly once, even if its note is never reopened.

import assert from "node:assert/strict";

import { STREAMS } from "./world.js";

/** @typedef {import("./run.js").Page} Page */
/** @typedef {import("../../src/replica/base.js").ReplicaBase<string>} Replica */
/** @typedef {{ stream: string, page: Page, isSaved: boolean }} Written */

const NOTES = STREAMS.filter((name) => /^notes\/\d/.test(name));
/** The note that is always opened disconnected. */
const HELD = /** @type {string} */ (NOTES.at(-1));

export class Notes {
  #below;
  #host;
  #open;
  /** The appended records, by value. @type {Map<string, Written>} */
  #written = new Map();
  /** The values that the server lost in a restore. @type {Set<string>} */
  #lost = new Set();
  /** The notes whose entire stream was lost in a restore. @type {Set<string>} */
  #lostStreams = new Set();
  /** @type {Map<Page, Map<string, Promise<Replica>>>} */
  #opened = new Map();

  /**
   * @param {import("./world.js").Below} below
   * @param {import("./world.js").Host} host
   * @param {(page: Page, stream: string, options: import("../../src/replica/base.js").Options) => Promise<any>} open
   */
  constructor(below, host, open) {
    this.#below = below;
    this.#host = host;
    this.#open = open;
  }

  /** Appends to a random note, opening it if necessary. Usually closes it right after. @param {Page} page */
  edit(page) {
    const below = this.#below;
    const opened = this.#opened.get(page) ?? new Map();
    const stream = /** @type {string} */ (NOTES[below(NOTES.length)]);
    const replica = opened.get(stream) ?? this.#openNote(page, stream);
    const [value, closes] = [`note ${this.#written.size}`, below(3) > 0];
    const written = { stream, page, isSaved: false };
    this.#written.set(value, written);
    this.#opened.set(page, opened.set(stream, replica));
    if (closes) opened.delete(stream);
    const use = (/** @type {Replica} */ note) => {
      note.append(value).then(() => (written.isSaved = true), () => {});
      if (closes) void note.close();
    };
    // Opening the replica fails if the disk is full.
    replica.then(use, () => opened.get(stream) === replica && opened.delete(stream));
    return `${value} in ${stream}${closes ? ", closed" : ""}`;
  }

  /** Closes a page's notes. @param {Page} page */
  close(page) {
    for (const replica of this.#opened.get(page)?.values() ?? []) replica.then((note) => note.close(), () => {});
    this.#opened.delete(page);
  }

  /** Restores the server from a backup, and records the lost values and streams. @param {number} backup */
  async restore(backup) {
    const [before, absent] = [await this.#arrived(), await this.#absent()];
    await this.#host.restart("restore", backup);
    const after = await this.#arrived();
    for (const value of before) if (!after.includes(value)) this.#lost.add(value);
    for (const stream of await this.#absent()) if (!absent.includes(stream)) this.#lostStreams.add(stream);
  }

  /**
   * Recreates lost notes as their owner would. Without `revive`, a replica does so only if the server can rule out that
   * the note was deleted. The server cannot if it was killed before it recorded which stream a deletion removed.
   */
  async createDoubtful() {
    for (const stream of await this.#absent()) {
      if (!this.#lostStreams.has(stream) || reviveOf(stream)) continue;
      const { body } = await this.#host.ask(`follow?stream=${stream}`);
      if (!`${body}`.includes('"removedLife":0')) await this.#host.ask(`stream/${stream}`, { method: "PUT", headers: { "content-type": "application/json" } });
    }
  }

  /** Returns a saved value that has never reached the server, although its tab or its device is open. @param {Set<Page>} pages the open ones */
  async unsent(pages) {
    return (await this.#missing()).find(([value, { page }]) => !this.#lost.has(value) && (pages.has(page) || page.hasDevice))?.[0];
  }

  /** Returns lower and upper bounds on the number of pending records in a device's disconnected note. @param {number} device */
  held(device) {
    const all = [...this.#written.values()].filter(({ stream, page }) => stream === HELD && page.device === device);
    return { min: all.filter(({ isSaved }) => isSaved).length, max: all.length };
  }

  /**
   * Opens the notes whose records were lost in a restore or left unsent by a closed tab. Each record must then arrive, or be reported as
   * lost.
   *
   * @param {Set<Page>} pages
   * @param {<T>(result: Promise<T>) => Promise<T>} awaited runs the simulation until `result` settles
   */
  async checkLost(pages, awaited) {
    const reports = new Map();
    for (const [value, { stream, page }] of await this.#missing()) {
      const tab = [...pages].find(({ device }) => device === page.device) ?? assert.fail();
      const refused = this.#openNote(tab, stream).then((note) => note.settled().then(() => note.refused()));
      reports.set(value, await awaited(refused));
    }
    for (const [value] of await this.#missing()) {
      assert.ok(this.#lost.has(value), `${value} is saved, but not sent when its note is opened again`);
      assert.ok(reports.get(value)?.some((/** @type {any} */ report) => report.value === value), `${value} is lost without a report`);
    }
  }

  /** @param {Page} page @param {string} stream @returns {Promise<Replica>} */
  #openNote(page, stream) {
    return this.#open(page, stream, { create: true, ...(reviveOf(stream) !== undefined && { revive: Boolean(reviveOf(stream)) }), online: stream !== HELD });
  }

  /** Returns the saved values of connected notes that the server lacks. */
  async #missing() {
    const arrived = await this.#arrived();
    return [...this.#written].filter(([value, { stream, isSaved }]) => isSaved && stream !== HELD && !arrived.includes(value));
  }

  /** Returns the edited notes that the server lacks. */
  async #absent() {
    const absent = [];
    for (const stream of this.#streams()) {
      if ((await this.#host.ask(`stream/${stream}`, { method: "HEAD" })).status === 404) absent.push(stream);
    }
    return absent;
  }

  #streams() {
    return [...new Set(Array.from(this.#written.values(), ({ stream }) => stream))];
  }

  async #arrived() {
    /** @type {string[]} */
    const all = [];
    for (const stream of this.#streams()) {
      const { status, body } = await this.#host.ask(`stream/${stream}?offset=-1`);
      assert.ok(stream !== HELD || status === 404, "a disconnected replica has reached the server");
      if (status !== 404) all.push(...JSON.parse(`${body}`));
    }
    assert.deepEqual(all.filter((value, n) => all.indexOf(value) !== n), [], "the server has a note's record twice");
    return all;
  }
}

/** Picks a note's `revive` option. No note is deleted, so any value must restore a lost note. @param {string} stream */
function reviveOf(stream) {
  return [undefined, true, false][NOTES.indexOf(stream) % 3];
}
