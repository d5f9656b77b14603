// A replica that is open in at least one tab: performs the steps of syncing.js, and keeps the tabs up to date.

import { Passing } from "../answer.js";
import { ProglogError, sendError } from "../error.js";
import { Remote, STREAM_PATH } from "../remote.js";
import { newId } from "../scope.js";
import { drive, isLate, varied, within } from "../waiting.js";
import { Copy } from "./copy.js";
import { Link, SILENT_MS_MAX } from "./link.js";
import { join } from "./records.js";
import { Syncing, checked } from "./syncing.js";

/** @typedef {import("../leader.js").Post} Post */

/**
 * What a `Replica` of a tab wants, or one of its subscribers, which has only a view.
 *
 * @typedef {object} Wish
 * @property {string} id
 * @property {boolean} [isOnline]
 * @property {string[]} [callbacks] the names of its functions
 * @property {Record<string, string> | undefined} [create] the headers that create the stream
 * @property {import("./copy.js").View} [view]
 */

/** @typedef {Wish & { post: Post, told?: string }} Handle `told` identifies the last news */

/** Time limit for a function of the application. After that, another tab's is called. */
const CALLBACK_MS_MAX = 20_000;
const UPLOAD_MS_MAX = 300_000;
/** If the logs cannot be opened again, a new connection tries after this time. */
const RELOADED_MS = 5000;

export class Session {
  copy;
  stream;
  /** @type {Map<string, Handle>} */
  handles = new Map();
  /** The calls of the application's functions that have no reply yet. @type {Map<string, { post: Post, settle: (reply: any) => void }>} */
  calls = new Map();
  #url;
  #path;
  #places;
  #shared;
  /** For a stream that the shared token may not use: a token, and if necessary a connection, of its own. */
  #own = new Link(this);
  /** The links that give the token and the notices. */
  #signer;
  #link;
  /** @type {{ syncing: Syncing, stop: AbortController } | undefined} */
  #online;
  /** @type {Set<() => void>} */
  #waiting = new Set();
  #turn = 0;
  /** Why the logs could not be opened again. @type {unknown} */
  #failure;

  /**
   * @param {string} url
   * @param {import("./logs.js").Place[]} places
   * @param {Link} link to the server
   */
  constructor(url, places, link) {
    this.#url = url;
    this.#path = STREAM_PATH.exec(new URL(url).pathname)?.[2] ?? "";
    this.stream = decodeURIComponent(this.#path);
    this.#places = places;
    this.#shared = this.#signer = this.#link = link;
    this.copy = new Copy(places);
  }

  /** @param {Link} link */
  remote = (link) => new Remote(this.#url, () => link.headers(), "token");

  /**
   * Starts or stops syncing, as the tabs want, and tells them what they lack.
   *
   * @param {boolean} [isNew] whether the network or a token may have changed, so that a new attempt is worth it
   */
  update(isNew = false) {
    const isWanted = [...this.handles.values()].some(({ isOnline }) => isOnline);
    if (this.#online && (!isWanted || isNew)) {
      this.#online.stop.abort();
      this.#online = undefined;
      this.#link.leave(this);
    }
    if (isWanted && !this.#online) {
      const create = () => [...this.handles.values()].find(({ create }) => create)?.create;
      const { syncing, stop } = (this.#online = { syncing: new Syncing(this.copy, create), stop: new AbortController() });
      this.#join((this.#signer = this.#shared));
      for (const steps of [syncing.pull(), syncing.push()]) void drive(steps, (step) => this.#perform(step, stop.signal), stop.signal);
    }
    for (const { post, settle } of this.calls.values()) {
      if (![...this.handles.values()].some((handle) => handle.post === post)) settle({ error: "its tab is gone" });
    }
    this.report();
  }

  /** Whether the logs can be used. */
  get isOpen() {
    return !this.#failure;
  }

  /** Whether syncing has an error. */
  get isFailing() {
    return this.#online?.syncing.error !== undefined;
  }

  /** Joins a new connection of the link. */
  connect() {
    const { syncing, stop } = /** @type {{ syncing: Syncing, stop: AbortController }} */ (this.#online);
    const { cursor, notices } = syncing.connect();
    const hear = (/** @type {import("./syncing.js").Notice} */ notice) => {
      if (stop.signal.aborted) return;
      if (notice.status === 403 && this.#link !== this.#own) return this.#join((this.#signer = this.#own));
      if (notice.status === 403) this.#own.renew();
      if (syncing.hear(notices, notice)) this.#wake();
    };
    const fail = (/** @type {unknown} */ error) => {
      syncing.fail(error);
      if (!stop.signal.aborted) this.report();
    };
    return { cursor, notices, hear, fail };
  }

  /**
   * Returns a function for each tab that has this callback.
   *
   * @param {string} name
   * @returns {((args: unknown[]) => Promise<any>)[]}
   */
  givers(name) {
    const handles = [...this.handles.values()].filter(({ callbacks }) => callbacks?.includes(name));
    return handles.map(({ id, post }) => async (args) => {
      const call = newId();
      try {
        const { result, error } = await within({ signals: [], ms: CALLBACK_MS_MAX }, () => {
          return new Promise((settle) => {
            this.calls.set(call, { post, settle });
            post({ news: { id, call, name, args, sources: this.copy.state.sources } });
          });
        });
        if (error !== undefined) throw new Error(error);
        return result;
      } finally {
        this.calls.delete(call);
      }
    });
  }

  /**
   * Runs a task on the copy, and tells the tabs.
   *
   * @template T
   * @param {() => T} task
   * @param {boolean} [mayHold] see `report`
   */
  change(task, mayHold = true) {
    try {
      if (this.#failure) this.#reload(this.#failure);
      if (this.#failure) throw this.#failure;
      return task();
    } catch (error) {
      this.#reload(error);
      throw error;
    } finally {
      this.report(mayHold);
    }
  }

  /**
   * Tells the tabs what has changed: first the subscribers, so that a status is never ahead of them.
   *
   * @param {boolean} [mayHold] whether a subscriber's new beginning can wait until the replica has caught up
   */
  report(mayHold = true, isRepeated = false) {
    const { copy } = this;
    const syncing = this.#online?.syncing;
    const state = this.#failure ? "offline" : (syncing?.state ?? "offline");
    const { aside, isMissing } = copy.state;
    const error = this.#failure ? sendError(this.#failure) : (syncing?.error ?? aside.filter(({ reason }) => reason).at(-1)?.reason);
    const status = { state, pending: copy.pending.length + (isMissing ? 0 : copy.doubted.length), error };
    this.#wake();
    try {
      for (const handle of this.#failure ? [] : this.handles.values()) {
        const changes = handle.view && copy.changes(handle.view, mayHold && state === "catching-up");
        if (!changes) continue;
        const { reset, frames, added, floor } = changes;
        if (!reset && frames.length + added.length === 0 && handle.told === `${floor}`) continue;
        handle.told = `${floor}`;
        handle.post({ news: { id: handle.id, changes } }, frames.map(({ buffer }) => buffer));
      }
    } catch (error) {
      // Each repetition gives up more of a damaged log.
      if (isRepeated && !(error instanceof ProglogError && error.kind === "Corrupt")) this.#failure = error;
      else this.#reload(error);
      return void this.report(mayHold, true);
    }
    const told = JSON.stringify(status);
    for (const handle of this.handles.values()) {
      if (!handle.view && handle.told !== told) handle.post({ news: { id: handle.id, status } });
      if (!handle.view) handle.told = told;
    }
  }

  /**
   * Stores a summary on the server. Returns false if the stream has changed in a way that forbids it.
   *
   * @param {string} query
   * @param {Uint8Array} body
   */
  async summarize(query, body) {
    const { stop } = this.#online ?? {};
    try {
      if (!stop) throw new Error("the replica is disconnected");
      const answer = await this.#fetch({ route: "summary", query, request: { method: "PUT", body } }, stop.signal);
      return ![409, 412].includes(answer.status) && Boolean(checked(answer));
    } catch (error) {
      const { kind = "Unavailable", message } = /** @type {ProglogError} */ (error);
      throw new ProglogError(kind, message);
    }
  }

  async close() {
    this.handles.clear();
    this.#failure ??= new ProglogError("Closed", "the replica is closed");
    if (this.copy.state) this.update();
    this.copy.close();
    await Promise.all(this.#places.map(({ files }) => files.close()));
  }

  /** @param {Link} link */
  #join(link) {
    this.#link.leave(this);
    this.#link = link;
    link.sessions.add(this);
    link.restart(0);
  }

  #wake() {
    this.#waiting.forEach((wake) => wake());
    this.#waiting.clear();
  }

  /** Opens the logs again after an error. @param {unknown} error */
  #reload(error) {
    this.#online?.syncing.reload();
    try {
      this.copy.load(error);
      this.#failure = undefined;
    } catch (failure) {
      this.#failure = failure;
    }
    // If it is offline, the next attempt is scheduled already.
    if (this.#online && this.#online.syncing.state !== "offline") this.#link.restart(this.#failure ? RELOADED_MS : 0);
  }

  /**
   * @param {import("./syncing.js").Step} step
   * @param {AbortSignal} ended
   */
  async #perform(step, ended) {
    switch (step.do) {
      case "request":
        return this.#authorized((remote) => remote.ask(step.request, ended));
      case "fetch":
        return this.#fetch(step, ended);
      case "call": {
        const givers = this.givers(step.name);
        return givers[this.#turn % givers.length]?.(step.args).catch(({ message }) => {
          this.#turn++;
          throw new Passing(`the function \`${step.name}\` has failed: ${message}`);
        });
      }
      case "wait": {
        const woken = new Promise((/** @type {(value: void) => void} */ wake) => this.#waiting.add(wake));
        return step.ms ? isLate(within({ signals: [ended], ms: step.ms }, () => woken)) : woken;
      }
      case "pause":
        return isLate(within({ signals: [ended], ms: varied(step.ms) }, () => new Promise(() => {})));
      case "follow":
        return this.#link.restart(step.ms);
      case "reload":
        this.#reload(step.error);
    }
    this.report();
  }

  /**
   * @param {{ route: string, query?: string, request?: object }} what
   * @param {AbortSignal} ended
   */
  async #fetch({ route, query, request }, ended) {
    /** @type {Uint8Array[]} */
    const pieces = [];
    const path = `${route}/${this.#path}${query ? `?${query}` : ""}`;
    const ms = request && "body" in request ? UPLOAD_MS_MAX : SILENT_MS_MAX;
    const answer = await this.#authorized((remote) => remote.request(path, request ?? {}, ms, ended, (piece) => pieces.push(piece)));
    return { ...answer, bytes: join(pieces) };
  }

  /**
   * @param {(remote: Remote) => Promise<import("../answer.js").Answer>} request
   * @returns {Promise<import("../answer.js").Answer>}
   */
  async #authorized(request) {
    const signer = this.#signer;
    const answer = await signer.authorized(() => request(this.remote(signer)));
    if (answer.status !== 403) return answer;
    this.#signer = this.#own;
    this.#own.renew();
    return signer === this.#own ? answer : this.#authorized(request);
  }
}
