// Follows the server's feed of changes for a prefix that a device keeps, and marks the replicas that are behind. The
// devices download those; see background.js. The marks and the cursor are saved together, in the catalogue.

import { senseless } from "../answer.js";
import { pause } from "../waiting.js";
import { Downloads } from "./downloads.js";
import { Hurry, hedged } from "./hurry.js";
import { STREAMS, nameOf, streamOf } from "./options.js";
import { join, partsOf, textOf } from "./records.js";
import { checked, failure, reasonOf } from "./syncing.js";
import { Signer, Source } from "./tokens.js";

/** @typedef {import("../changes/client.js").Change} Change */
/** @typedef {import("./session.js").Session} Session */
/** @typedef {{ isUpToDate: boolean, error?: import("../error.js").SentError }} Feed the state of a kept prefix */

/**
 * @typedef {import("./overview.js").Surroundings & Devices} Surroundings
 *
 * @typedef {object} Devices
 * @property {(keeper: Keeper) => import("./tokens.js").Giver[]} givers
 * @property {(keeper: Keeper) => void} refuse closes the devices that keep the prefix, because it belongs to another user
 * @property {(names: string[]) => void} tell sends these replicas and the feeds to the devices
 */

/** A long poll takes 20 seconds. */
const SILENT_MS_MAX = 40_000;
/** Changes within this time share a request, so that typing does not cause one for each key. */
const GATHERED_MS = 1000;
/** A cursor that has passed no change is saved only this often. */
const SAVED_MS = 3_600_000;

export class Keeper {
  name;
  /** The URL of a stream whose name is the prefix. */
  url;
  /** @type {Feed} */
  feed = { isUpToDate: false };
  downloads;
  #hub;
  #signer = this.#newSigner();
  /** Replicas that have read their streams, although the feed has not named them. Its token may be outdated. @type {Set<string>} */
  #unnamed = new Set();
  /** The sessions that were in `#unnamed`, so that each asks for a token only once. @type {WeakSet<Session>} */
  #noticed = new WeakSet();
  #stop = new AbortController();
  #ended = new AbortController();
  #hurry = new Hurry();
  /** The naming of each replica that is behind, unless an earlier leader got it. @type {Map<string, { change: Change, isReset: boolean, online: unknown }>} */
  #namings = new Map();

  /** @param {import("./hub.js").Target} prefix @param {Surroundings} hub */
  constructor({ name, url }, hub) {
    this.name = name;
    this.url = url;
    this.#hub = hub;
    this.downloads = new Downloads(hub, (body, signal, take) => {
      return this.#authorized((remote) => remote.request("follow", { method: "POST", body }, SILENT_MS_MAX, signal, take));
    });
  }

  /** Starts, or begins again from the saved cursor. */
  start(needsToken = false) {
    if (needsToken) this.#signer = this.#newSigner();
    else this.downloads.cancel();
    this.#hurry = new Hurry();
    this.#restart();
  }

  end() {
    this.#ended.abort();
    this.#stop.abort();
    this.downloads.cancel();
  }

  /** See `Downloads.run`. @param {string[]} names */
  download(names) {
    return this.downloads.run(names).finally(() => names.forEach((name) => this.#hub.catalogue.entries.get(name)?.isBehind || this.#namings.delete(name)));
  }

  /** Clears a replica's mark once it has all that the feed has named. @param {Session} session */
  check(session) {
    const { name, online, copy } = session;
    const [entry, naming] = [this.#hub.catalogue.entries.get(name), this.#namings.get(name)];
    if (!session.isUsable || !online || !entry?.url?.startsWith(this.url)) return;
    if (online.syncing.state === "live" && this.#lacks(name) && !this.#noticed.has(session)) {
      this.#noticed.add(session);
      this.#unnamed.add(name);
      // Ask the feed first, since the stream may only be new. Deferred, because `#run` may be the caller.
      queueMicrotask(() => this.feed.isUpToDate && !this.#stop.signal.aborted && (this.#restart(), this.#hub.tell([])));
    }
    if (!entry.isBehind) return;
    const [isFresh, { state, isGone, isUnauthorized, error }] = [online !== naming?.online, online.syncing];
    const hasAll = (isFresh && state === "live") || (naming && covers(copy.bookmark, naming.change, naming.isReset));
    const isOver = this.#lacks(name) ? error?.kind === "Refused" && !isUnauthorized : isFresh && isGone;
    if (!hasAll && !isOver) return;
    this.#namings.delete(name);
    const removal = hasAll ? undefined : (entry.removal ?? (copy.recovery.phase === "missing" ? "unknown" : undefined));
    this.#hub.catalogue.note(name, { isBehind: undefined, removal, ...(entry.bookmark !== undefined && { bookmark: copy.bookmark }) });
  }

  /** @returns {Signer} */
  #newSigner() {
    const check = (/** @type {string} */ text) => this.#hub.owners?.check(this, text, this.#ended.signal, () => this.#hub.refuse(this)) ?? text;
    return new Signer(new Source(), () => this.#hub.givers(this), () => [], check);
  }

  #restart() {
    this.#stop.abort();
    this.feed = { ...this.feed, isUpToDate: false };
    void this.#run((this.#stop = new AbortController()).signal);
  }

  /** Returns whether the feed has never named a replica's stream, or has called it removed. @param {string} name */
  #lacks(name) {
    const { bookmark, removal } = this.#hub.catalogue.entries.get(name) ?? {};
    return bookmark === undefined || Boolean(removal);
  }

  /** The replicas below the prefix. */
  get #entries() {
    return [...this.#hub.catalogue.entries].filter(([, { url }]) => url?.startsWith(this.url));
  }

  /** How many of them exist on the server, as far as the feed has told. */
  get #count() {
    return this.#entries.filter(([, { bookmark, removal }]) => bookmark !== undefined && !removal).length;
  }

  /** @param {AbortSignal} signal */
  async #run(signal) {
    const { catalogue, sessions, shared, tell } = this.#hub;
    const saved = catalogue.entries.get(this.name);
    // The feed would not name a stream again whose replica was removed from this device.
    let cursor = Number(saved?.count) <= this.#count ? saved?.cursor : undefined;
    // Version 0.4.0 moves the cursor without updating the shared log.
    if (cursor !== saved?.sharedCursor && !shared.isEmpty) cursor = undefined;
    /** The replicas that were named since a reset began. @type {Set<string> | undefined} */
    let named;
    for (let failures = 0; !signal.aborted; ) {
      try {
        const unnamed = [...this.#unnamed];
        const page = await this.#ask(cursor, signal);
        const targets = await Promise.all(page.changes.map(({ stream }) => this.#targetOf(stream)));
        signal.throwIfAborted();
        if (page.reset) named = new Set();
        // After a restore, an old connection could still deliver records that the server has lost.
        if (page.reset && cursor) for (const session of sessions.values()) if (session.url?.startsWith(this.url)) session.update(true);
        const names = targets.flatMap((target, n) => (target ? this.#mark(target, /** @type {Change} */ (page.changes[n]), named) : []));
        if (page.upToDate && named) names.push(...this.#markUnnamed(named));
        const isNews = named || names.length > 0 || !(Date.now() - Number(catalogue.entries.get(this.name)?.savedMs) < SAVED_MS);
        if (page.upToDate) named = undefined;
        const next = named ? undefined : page.cursor;
        if (isNews) catalogue.note(this.name, { cursor: next, sharedCursor: next, count: named ? 0 : this.#count, savedMs: Date.now() });
        const needsToken = page.upToDate && unnamed.filter((name) => this.#unnamed.delete(name)).length > 0;
        if (needsToken) this.#signer = this.#newSigner();
        [cursor, failures, this.feed] = [page.cursor, 0, { isUpToDate: page.upToDate && !needsToken && this.#unnamed.size === 0 }];
        tell(names);
        if (this.feed.isUpToDate) await pause(GATHERED_MS, signal);
      } catch (error) {
        if (signal.aborted) return;
        this.feed = { isUpToDate: false, error: reasonOf(error) };
        tell([]);
        await pause(this.#hurry.pauseMs(failures++, error), signal);
      }
    }
  }

  /**
   * @param {string | undefined} since
   * @param {AbortSignal} signal
   * @returns {Promise<import("../changes/client.js").Page>}
   */
  async #ask(since, signal) {
    const query = new URLSearchParams({ prefix: streamOf(this.url), ...(since && { since }), ...(this.feed.isUpToDate && { live: "long-poll" }) });
    /** @type {Uint8Array[]} */
    const pieces = [];
    const answer = await this.#authorized((remote) => hedged(signal, () => this.#hurry.isOn && !query.has("live"), (signal, win) => {
      return remote.request(`changes?${query}`, {}, SILENT_MS_MAX, signal, (piece) => win() && pieces.push(piece));
    }));
    if (answer.status === 501 || (answer.status === 404 && !since)) {
      throw Object.assign(failure(answer, "it has no feed of changes; `keep` needs proglog 0.4.0 or later, with a directory or PostgreSQL"), { kind: "Unsupported" });
    }
    checked(answer);
    const page = JSON.parse(textOf(join(pieces)));
    if (!Array.isArray(page?.changes)) throw senseless("has no changes");
    return page;
  }

  /** @param {Parameters<Signer["request"]>[1]} request */
  #authorized(request) {
    return this.#signer.request(`${this.url}*`, request);
  }

  /** Returns undefined if no URL can name the stream, because a part of its name is `.` or `..`. @param {string} stream */
  async #targetOf(stream) {
    const url = this.url.slice(0, this.url.indexOf(STREAMS)) + STREAMS + stream.split("/").map(encodeURIComponent).join("/");
    return url.startsWith(this.url) && !/^$|(^|\/)\.\.?(\/|$)/.test(stream) ? { url, name: await nameOf(url) } : undefined;
  }

  /**
   * Returns the replica's name, or nothing if the change does not concern this device.
   *
   * @param {import("./hub.js").Target} target
   * @param {Change} change
   * @param {Set<string> | undefined} named is set during a reset
   */
  #mark({ name, url }, change, named) {
    const { catalogue, sessions, shared } = this.#hub;
    const [entry, session, { removal }] = [catalogue.entries.get(name), sessions.get(name), change];
    named?.add(name);
    if (!removal) this.#unnamed.delete(name);
    if (!removal && session) this.#noticed.delete(session);
    const bookmark = session?.isUsable ? session.copy.bookmark : (shared.get(name)?.bookmark ?? entry?.bookmark ?? "");
    if (removal && (!entry || (entry.removal && !bookmark))) return [];
    if (removal && entry?.bookmark === "" && entry.stamp === undefined && !session && !shared.get(name)) {
      catalogue.drop(name);
      return [name];
    }
    // A later naming must not clear the mark of a replica that a reset has found too long.
    const isReset = Boolean(named ?? (entry?.isBehind && this.#namings.get(name)?.isReset !== false));
    const isBehind = !covers(bookmark, change, isReset) || undefined;
    // Give a new entry its `shareId` now, so that its download need not store it again.
    catalogue.note(name, { url, bookmark, isBehind, removal: /** @type {any} */ (removal), shareId: entry || session ? entry?.shareId : shared.newId() });
    if (isBehind) this.#namings.set(name, { change, isReset, online: session?.online });
    // Only a new connection tells a restore from a naming that retention has outdated.
    const mayLackStart = bookmark && lacksStart(bookmark, change);
    // The feed's end omits an empty record that closes the stream. Only a new connection tells that from a lost record.
    const mayBeLonger = isBehind && isReset && change.streamClosed;
    if (session?.online && (mayLackStart || mayBeLonger)) session.update(true);
    if (session) this.check(session);
    return [name];
  }

  /** Ends a reset: the streams that it has not named are gone, or may no longer be read. @param {Set<string>} named */
  #markUnnamed(named) {
    return this.#entries.flatMap(([name, { url = "", bookmark, removal, pending }]) => {
      if (named.has(name)) return [];
      if (bookmark !== undefined || removal) return this.#mark({ name, url }, /** @type {Change} */ ({ removal: removal ?? "unknown" }), named);
      // The feed has never named this one. It may be new here, so let a new connection tell. Mark an open replica
      // too, because it may be closed before that. One with pending records connects anyway, to send them.
      const session = this.#hub.sessions.get(name);
      if (!(session?.isLoaded ? session.copy.unsent : pending)) this.#hub.catalogue.note(name, { isBehind: true });
      if (session?.isLoaded) session.update(session.copy.recovery.hasStream);
      return [name];
    });
  }
}

/**
 * Returns whether a replica has all that a change names.
 *
 * @param {string} bookmark of the replica
 * @param {Change} change
 * @param {boolean} isReset the server may have been restored then, so a longer replica proves nothing
 */
function covers(bookmark, change, isReset) {
  const [{ revision, streamNextOffset }, [own, cursor = ""]] = [change, bookmark.split(" ")];
  if (!revision || own !== revision) return false;
  if (lacksStart(bookmark, change)) return false;
  return cursor === streamNextOffset || (!isReset && partsOf(cursor).offset > partsOf(streamNextOffset).offset);
}

/** Returns whether the server may have older records. A bookmark of version 0.4.0 has no start. @param {string} bookmark @param {Change} change */
function lacksStart(bookmark, { lowestOffset }) {
  return lowestOffset < Number(bookmark.split(" ")[2] ?? Infinity);
}
