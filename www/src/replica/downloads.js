// Downloads many small replicas of a kept prefix with one request, into the shared log. Anything unusual, such as a large
// or missing stream, or a refused request, is left to a drain.

import { Passing } from "../answer.js";
import { fromBase64 } from "../base64.js";
import { eventReader } from "../events.js";
import { Slots, pause } from "../waiting.js";
import { Copy } from "./copy.js";
import { streamOf } from "./options.js";
import { partsOf } from "./records.js";
import { hasRoom, noRoom } from "./room.js";
import { OUTBOX } from "./session.js";
import { SHARED_BYTES_MAX, SharedCopy } from "./shared_copy.js";
import { checked } from "./syncing.js";

/**
 * A replica that is being downloaded. `entry` is its entry at the start. The catalogue replaces it if the feed names it again.
 *
 * @typedef {{ name: string, url: string, entry: import("./catalogue.js").Entry, offset: string }} Wanted
 */
/** @typedef {(body: string, signal: AbortSignal, take: (piece: Uint8Array) => unknown) => Promise<import("../answer.js").Answer>} Follow */

/** Events are collected up to this size or time, and stored with one sync. */
const GATHERED_BYTES = 1 << 20;
const GATHERED_MS = 1000;
/** The free space is checked after this many bytes, which are well within the reserve. */
const CHECKED_BYTES = 4 << 20;

export class Downloads {
  #hub;
  #follow;
  /** Each tab's device asks for the same replicas, so the calls take turns. */
  #turns = new Slots(1);
  /** The unfinished replicas of the running call, by name. @type {Map<string, Wanted>} */
  #wanted = new Map();
  /** Those that it leaves to drains. @type {string[]} */
  #left = [];
  #isRefused = false;
  #stop = new AbortController();

  /** @param {import("./keeper.js").Surroundings} hub @param {Follow} follow */
  constructor(hub, follow) {
    this.#hub = hub;
    this.#follow = follow;
  }

  /** Ends the calls so far. */
  cancel() {
    this.#stop.abort();
    [this.#stop, this.#isRefused] = [new AbortController(), false];
  }

  /** Leaves a replica alone, because it is being opened or removed. @param {string} name */
  forget(name) {
    this.#wanted.delete(name);
  }

  /** Downloads replicas, and clears their marks. Returns those that need a drain. @param {string[]} names */
  run(names) {
    const { signal } = this.#stop;
    return this.#turns.run(signal, () => this.#run(names, signal)).catch((error) => (signal.aborted ? [] : Promise.reject(error)));
  }

  /** @param {string[]} names @param {AbortSignal} signal */
  async #run(names, signal) {
    const { catalogue, sessions, shared, storage } = this.#hub;
    await shared.load();
    [this.#wanted, this.#left] = [new Map(), []];
    for (const name of names) {
      const [entry = {}, [, cursor = ""]] = [catalogue.entries.get(name), shared.get(name)?.bookmark.split(" ") ?? []];
      if (!entry.url || !entry.isBehind || entry.removal || entry.stamp || sessions.has(name)) this.#left.push(name);
      // The server accepts life 0 for any history, so such a cursor proves nothing.
      else this.#wanted.set(name, { name, url: entry.url, entry, offset: Number(partsOf(cursor).life) ? cursor : "-1" });
    }
    const logs = [...this.#wanted.keys()].every((name) => shared.get(name)) ? [] : await storage.names();
    for (const log of logs) if (log.endsWith(OUTBOX)) this.#leave(log.slice(0, -OUTBOX.length));
    await shared.admit([...this.#wanted.keys()].filter((name) => !shared.get(name)));
    for (const wanted of this.#wanted.values()) wanted.entry = catalogue.entries.get(wanted.name) ?? {};
    // The second request is for the streams whose history has changed.
    for (let n = 0; n < 2 && this.#wanted.size > 0 && !this.#isRefused; n++) await this.#request(signal);
    if (this.#wanted.size > 0 && !this.#isRefused) throw new Passing("the server has not sent all streams");
    return [...this.#left, ...this.#wanted.keys()];
  }

  /** @param {string} name */
  #leave(name) {
    if (this.#wanted.delete(name)) this.#left.push(name);
  }

  /** @param {AbortSignal} signal */
  async #request(signal) {
    const { shared, storage, files } = this.#hub;
    const streams = new Map(Array.from(this.#wanted.values(), (one) => [streamOf(one.url), one]));
    /** @type {any[]} */
    const events = [];
    const parse = eventReader((event) => events.push(event));
    let [bytes, storedBytes, checkedBytes, storedMs] = [0, 0, 0, performance.now()];
    let stored = Promise.resolve();
    const store = async () => {
      if (events.length === 0) return;
      if (bytes - checkedBytes > CHECKED_BYTES) {
        if (!hasRoom(await storage.space?.().catch(() => undefined))) throw noRoom();
        checkedBytes = bytes;
      }
      for (let ms; !signal.aborted && (ms = files.untilTurn()) > 0; ) await pause(ms, signal);
      signal.throwIfAborted();
      await shared.use(() => signal.aborted || this.#store(events.splice(0), streams));
      [storedBytes, storedMs] = [bytes, performance.now()];
    };
    const take = (/** @type {Uint8Array} */ piece) => {
      parse(piece);
      return ((bytes += piece.length) - storedBytes > GATHERED_BYTES || performance.now() - storedMs > GATHERED_MS) && (stored = store());
    };
    const list = Array.from(streams, ([stream, { offset }]) => ({ stream, offset }));
    const body = JSON.stringify({ format: "frames", once: true, bytesMax: SHARED_BYTES_MAX, list });
    // While a file that has grown stays open, Chromium charges up to twice its size.
    const rest = () => bytes > GATHERED_BYTES && files.rest(shared);
    // Keep what has arrived before a failure. An error of the storage replaces the request's.
    const answer = await this.#follow(body, signal, take).finally(() => stored.then(store)).finally(rest);
    this.#isRefused = [400, 413].includes(answer.status);
    if (!this.#isRefused) checked(answer);
  }

  /** @param {any[]} events @param {Map<string, Wanted>} streams */
  #store(events, streams) {
    const { catalogue, shared, tell } = this.#hub;
    const writes = events.flatMap((event) => {
      const wanted = streams.get(event.stream);
      return (wanted && this.#wanted.has(wanted.name) && catalogue.entries.get(wanted.name)?.shareId && this.#receive(wanted, event)) || [];
    });
    shared.write(writes.filter(({ name, version, erases }) => erases || version !== shared.get(name)?.version));
    for (const { name, bookmark } of writes) {
      const entry = catalogue.entries.get(name);
      catalogue.note(name, { ...(entry?.bookmark !== undefined && { bookmark }), isBehind: entry !== this.#wanted.get(name)?.entry || undefined });
      this.#wanted.delete(name);
    }
    tell(writes.map(({ name }) => name));
  }

  /**
   * Returns a replica's new image, unless it needs another request or a drain.
   *
   * @param {Wanted} wanted
   * @param {any} event
   * @returns {import("./shared_log.js").Write | void}
   */
  #receive(wanted, { status, type, removals, summary, revision, lowestOffset, frames = "", streamNextOffset, upToDate, streamClosed }) {
    if (status === 429 || status === 503) return;
    const [{ name, url, offset }, copy] = [wanted, new Copy()];
    const earlier = this.#hub.shared.read(name);
    let memory = new SharedCopy(copy, earlier);
    if (removals && !removals.more) {
      const { epoch } = copy.state;
      if (earlier) memory = new SharedCopy(copy);
      Object.assign(copy.state, { type, epoch: epoch + 1 });
      copy.remove({ ...removals, summary: removals.summary && { ...removals.summary, bytes: fromBase64(summary) } });
    }
    if (!(upToDate || streamClosed) || !copy.hasRemovals(revision, lowestOffset) || (!removals && offset !== copy.cursor)) {
      wanted.offset = "-1";
      return offset === "-1" ? this.#leave(name) : undefined;
    }
    copy.store(fromBase64(frames), streamNextOffset, true);
    const bytes = memory.encode(url);
    return bytes.length > SHARED_BYTES_MAX ? this.#leave(name) : { name, bytes, bookmark: copy.bookmark, version: copy.version, erases: Boolean(removals) };
  }
}
