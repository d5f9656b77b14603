// Starts the drains of a device's closed replicas: first for pending records, then for kept streams that are behind.
// It asks the hub to download those in *batches* first (see downloads.js), and starts drains for what the hub leaves.

import { retryMs } from "../sending.js";
import { isHidden } from "../visibility.js";
import { isLate, pause, varied, within } from "../waiting.js";
import { Drain } from "./drain.js";
import { serverOf } from "./options.js";
import { Reach } from "./reach.js";
import { Room } from "./room.js";

/** @typedef {import("../error.js").ProglogError} ProglogError */
/** @typedef {import("./overview.js").Listed} Listed */
/** @typedef {"send" | "download"} Need */
/**
 * Has the names of the replicas that wait for a drain or a batch. `batching` is set while a batch runs, and ends its pause.
 *
 * @typedef {Record<Need | "batch", Set<string>> & { reach: Reach, batchFailures: number, batching?: AbortController | undefined }} Server
 */

const DRAINS_MAX = 4;
/** The server's limit for one request. */
const BATCH_MAX = 1000;
/** A drain gives up its slot after this time, so that it cannot block the others. */
const SLOW_MS = { send: 1000, download: 10_000 };
/** A hidden tab leaves more downloads than this for later: it would have files open when it is suspended. */
const HIDDEN_DOWNLOADS_MAX = 8;
/** A refused download waits this many times as long as other failures, since each attempt opens files. */
const REFUSED_FACTOR = 20;

export class Background {
  #client;
  #token;
  #changed;
  #room;
  /** The replicas that need a drain. @type {Map<string, { need: Need, url: string, listed: Listed }>} */
  #needs = new Map();
  /** Those of them that a batch cannot download. @type {Set<string>} */
  #singles = new Set();
  /** @type {Map<string, Server>} */
  #servers = new Map();
  /** @type {Map<string, { drain: Drain, need: Need }>} */
  #drains = new Map();
  #slots = { send: DRAINS_MAX, download: DRAINS_MAX };
  /** How many drains are sending, and have not stalled. */
  #sending = 0;
  /** The replicas whose last drain has failed. `timer` is set during the pause. @type {Map<string, { count: number, error: ProglogError, timer?: any }>} */
  #failures = new Map();

  /**
   * @param {import("./client.js").Client} client
   * @param {(url: string) => Promise<string | undefined>} token
   * @param {() => void} changed is called when `error` may have changed, or `start` has work
   */
  constructor(client, token, changed) {
    this.#client = client;
    this.#token = token;
    this.#changed = changed;
    this.#room = new Room(() => client.connection.call("space", []), changed);
  }

  /** Why some replica cannot be sent or downloaded. */
  get error() {
    const [failure] = this.#failures.values();
    const waiting = [...this.#servers.values()].filter(({ send, download, batch }) => send.size + download.size + batch.size > 0);
    return failure?.error ?? waiting.find(({ reach }) => reach.error)?.reach.error ?? this.#room.error;
  }

  /** @param {string} name */
  errorOf(name) {
    const { need, url = "" } = this.#needs.get(name) ?? {};
    return this.#failures.get(name)?.error ?? (need && this.#serverOf(url).reach.error) ?? (need === "download" ? this.#room.error : undefined);
  }

  /**
   * @param {string} name
   * @param {Listed | undefined} listed undefined if the replica was removed
   * @param {boolean} isKept
   */
  note(name, listed, isKept) {
    const { url, pending, isBehind, isOpen, isHeld } = listed ?? {};
    const need = !url || isOpen || (pending && isHeld) ? undefined : pending ? "send" : isBehind && isKept ? "download" : undefined;
    const before = this.#needs.get(name);
    if (before && before.need !== need) {
      const server = this.#serverOf(before.url);
      for (const names of [server[before.need], server.batch, this.#singles]) names.delete(name);
    }
    if (need && url && listed) {
      this.#needs.set(name, { need, url, listed });
      return this.#queue(name);
    }
    this.#needs.delete(name);
    clearTimeout(this.#failures.get(name)?.timer);
    this.#failures.delete(name);
    if (this.#drains.get(name)?.need === "download") this.#drains.get(name)?.drain.end();
  }

  /** Starts as many drains as there are free slots. */
  start() {
    const servers = [...this.#servers.values()].filter(({ reach }) => !reach.error);
    const downloads = [...this.#drains.values()].filter(({ need }) => need === "download");
    for (const { send } of servers) this.#startFrom(send, "send");
    const count = servers.reduce((sum, { download, batch }) => sum + download.size + batch.size, downloads.length);
    const mayDownload = this.#room.allows(count > 0 && (count <= HIDDEN_DOWNLOADS_MAX || !isHidden()));
    if (!mayDownload) for (const { drain } of downloads) drain.end();
    for (const server of mayDownload && this.#sending === 0 ? servers : []) {
      this.#startFrom(server.download, "download");
      if (server.batch.size > 0 && !server.batching) void this.#runBatch(server);
    }
  }

  /** Ends all pauses, because the network may be back. */
  retry() {
    for (const { reach, batching } of this.#servers.values()) reach.probeNow(), batching?.abort();
    for (const [name, failure] of this.#failures) {
      failure.timer = clearTimeout(failure.timer);
      this.#queue(name);
    }
    this.#changed();
  }

  /** Resolves when the drains have ended. Call `start` no more. */
  end() {
    // Otherwise an ending drain would queue its replica again, and that can start a probe.
    this.#needs.clear();
    for (const { timer } of this.#failures.values()) clearTimeout(timer);
    for (const { reach, batching } of this.#servers.values()) reach.end(), batching?.abort();
    this.#room.allows(false);
    return Promise.all(Array.from(this.#drains.values(), ({ drain }) => (drain.end(), drain.ended)));
  }

  /** @param {string} url of a stream */
  #serverOf(url) {
    let server = this.#servers.get(serverOf(url));
    if (!server) {
      const urls = () => [...(server?.send ?? []), ...(server?.batch ?? []), ...(server?.download ?? [])].flatMap((name) => this.#needs.get(name)?.url ?? []);
      server = { send: new Set(), download: new Set(), batch: new Set(), batchFailures: 0, reach: new Reach(urls, this.#token, this.#changed) };
      this.#servers.set(serverOf(url), server);
    }
    return server;
  }

  /** @param {string} name */
  #queue(name) {
    const { need, url = "" } = this.#needs.get(name) ?? {};
    if (!need || this.#drains.has(name) || this.#failures.get(name)?.timer) return;
    this.#serverOf(url)[need === "download" && !this.#singles.has(name) ? "batch" : need].add(name);
    this.#serverOf(url).reach.noteWaiting(url);
  }

  /** Asks the hub for one batch. Its replicas stay queued until the hub reports them as current. @param {Server} server */
  async #runBatch(server) {
    const [names, { signal }] = [[...server.batch].slice(0, BATCH_MAX), (server.batching = new AbortController())];
    const single = (/** @type {string} */ name) => server.batch.delete(name) && (this.#singles.add(name), this.#queue(name));
    // Move them to the end, so that busy streams cannot starve the others.
    for (const name of names) server.batch.delete(name), server.batch.add(name);
    try {
      (await this.#client.connection.call("download", [undefined, names])).forEach(single);
      server.batchFailures = 0;
    } catch (error) {
      const rest = names.filter((name) => server.batch.has(name));
      if (rest.length < names.length / 2) server.batchFailures = 0;
      // Drains find out and report what is wrong. They get more and more replicas, in case only batches fail.
      if (/** @type {ProglogError} */ (error).kind === "StorageFull") this.#room.fill();
      else rest.slice(0, DRAINS_MAX ** server.batchFailures).forEach(single);
      this.#changed();
      await pause(varied(retryMs(server.batchFailures++)), signal);
    }
    server.batching = undefined;
    this.#changed();
  }

  /** @param {Set<string>} names @param {Need} need */
  #startFrom(names, need) {
    for (const name of names) {
      const { url = "", listed } = this.#needs.get(name) ?? {};
      if (this.#slots[need] === 0) return;
      names.delete(name);
      const drain = new Drain(this.#client, { name, url }, need === "send" ? { ...listed } : { resends: Boolean(listed?.resends), isDownload: true });
      this.#drains.set(name, { drain, need });
      drain.onError = (error) => {
        this.#fail(name, url, need, error);
        drain.end();
      };
      const ended = drain.ended.then(() => (this.#drains.delete(name), this.#queue(name), this.#changed()));
      if (need === "send") {
        this.#sending++;
        void drain.stalled.then(() => (this.#sending--, this.#changed()));
      }
      this.#slots[need]--;
      void isLate(within({ signals: [], ms: SLOW_MS[need] }, () => ended)).then(() => (this.#slots[need]++, this.#changed()));
    }
  }

  /**
   * @param {string} name
   * @param {string} url
   * @param {Need} need
   * @param {ProglogError} error
   */
  #fail(name, url, need, error) {
    if (!this.#needs.has(name)) return;
    if (error.kind === "Unavailable") this.#serverOf(url).reach.doubt(url, error);
    if (error.kind === "StorageFull" && need === "download") this.#room.fill();
    const { count = 0, timer } = this.#failures.get(name) ?? {};
    clearTimeout(timer);
    const failure = { count: count + 1, error, timer: /** @type {any} */ (undefined) };
    const ms = varied(retryMs(count)) * (need === "download" && error.kind === "Refused" ? REFUSED_FACTOR : 1);
    failure.timer = setTimeout(() => ((failure.timer = undefined), this.#queue(name), this.#changed()), ms);
    this.#failures.set(name, failure);
  }
}
