// A replica that a tab has open, or that is still sending: performs the steps of syncing.js, and keeps the tabs up to
// date. Its state is always in memory, but its files are open only while they are needed.

import { Passing } from "../answer.js";
import { ProglogError, sendError } from "../error.js";
import { Copy } from "./copy.js";
import { Online } from "./online.js";
import { IDLE, SYNC, openOrReplace } from "./open_files.js";
import { valuesOf } from "./records.js";
import { Sharing } from "./sharing.js";
import { Source } from "./tokens.js";

/** @typedef {import("../leader.js").Post} Post */

/**
 * The settings that a tab's `Replica` or subscriber sends to the hub. A subscriber sends only a view.
 *
 * @typedef {import("./catalogue.js").Settings & WishFields} Wish
 *
 * @typedef {object} WishFields
 * @property {string} id
 * @property {boolean} [isOnline]
 * @property {boolean} [isClosed] whether the replica is closed, and only sends pending records; see drain.js
 * @property {boolean} [isDownload] whether it is closed, and only catches up
 * @property {boolean} [isRescue] whether it sends even if it was left disconnected, because nothing would connect it; see former.js
 * @property {boolean} [isReading] whether it has not appended
 * @property {boolean} [isShared] whether it was last told that it is in the shared log; a replica that omits it is too old
 * @property {import("./hub.js").Target[]} [keep] the prefixes that a device keeps
 * @property {boolean} [isProbe] whether a device only makes the hub load its catalogue; see client.js
 * @property {string} [type] the content type that it expects
 * @property {string[]} [callbacks] the names of the callbacks that the application provided
 * @property {import("./copy.js").View} [view]
 */

/**
 * A wish that is attached to the hub. `told` identifies the last update sent to the tab.
 *
 * @typedef {Wish & { post: Post, told?: string }} Handle
 */

/**
 * The hub's services that a session uses.
 *
 * @typedef {object} Surroundings
 * @property {import("./open_files.js").OpenFiles} files
 * @property {import("./shared_log.js").SharedLog} shared
 * @property {import("./catalogue.js").Catalogue} catalogue
 * @property {import("./open_files.js").Storage} storage
 * @property {import("./calls.js").Calls} calls
 * @property {import("./owners.js").Owners | undefined} owners only if the application gives no `user`
 * @property {(url: string) => import("./link.js").Link} linkOf
 * @property {Map<string, Handle>} devices the open devices, which supply tokens to replicas without their own
 * @property {(session: Session) => void} changed is called after each change of the status or the handles
 * @property {(session: Session) => void} closed is called when its files are closed
 */

export const [CONFIRMED, OUTBOX] = [".confirmed", ".outbox"];
export const REMOVED = /** @type {const} */ ({ kind: "Closed", message: "the replica was removed; open it again" });
/** If the logs cannot be opened, the next attempt is made after this time. */
const RELOADED_MS = 1000;

export class Session {
  /** Without a `user`: caches this replica's token across reconnections. */
  source = new Source();
  /** The token that has just opened the replica, if any, for its first request. @type {string[]} */
  admitted = [];
  name;
  /** The stream's URL. Undefined for a replica stored by an earlier package version, until the application opens it. */
  url;
  copy = new Copy();
  /** @type {Map<string, Handle>} */
  handles = new Map();
  /** The number of hub calls that are using this session. */
  users = 0;
  /** Whether missing files may be created. False when a tab reattaches, because the replica may have been removed since. */
  mayCreate = false;
  /** Whether the logs have been loaded at least once. */
  isLoaded = false;
  sharing;
  #hub;
  /** @type {Promise<void> | undefined} */
  #locating;
  /** Set while the files are open. @type {import("./logs.js").Place[] | undefined} */
  #places;
  /** @type {Online | undefined} */
  #online;
  /** Why the logs could not be opened. @type {unknown} */
  #failure;
  /** @type {any} */
  #reloading;
  #isClosed = false;
  /** The argument of `close`. @type {unknown} */
  #closedWith;

  /**
   * @param {{ name: string, url: string | undefined }} target
   * @param {Surroundings} hub
   */
  constructor({ name, url }, hub) {
    this.name = name;
    this.url = url;
    this.#hub = hub;
    this.sharing = new Sharing(this, hub.shared);
  }

  /** Whether `copy` agrees with the logs. */
  get isUsable() {
    return this.isLoaded && !this.#failure && !this.sharing.isMoving;
  }

  /** The settings with which the pending records were appended, if there are any. @returns {import("./catalogue.js").Settings} */
  get pendingSettings() {
    return (this.copy.pending.length > 0 && this.#hub.catalogue.entries.get(this.name)) || {};
  }

  /**
   * Chooses `create` and `revive`: a writer's, else those of the unsent records, else a reader's. A reader can still set `revive`.
   *
   * @param {Wish[]} wishes
   * @returns {import("./catalogue.js").Settings} is empty if nobody gave `create`
   */
  creationFor(wishes) {
    const [creating, stored] = [wishes.filter(({ create }) => create), this.pendingSettings];
    const kept = stored.create && this.copy.unsent > 0 ? { ...stored, revive: creating[0]?.revive ?? stored.revive } : undefined;
    const writer = creating.find(({ isReading, isClosed }) => !isReading && !isClosed);
    // A reader waits until the settings of the unsent records are loaded.
    const isKnown = this.#hub.catalogue.isLoaded || this.copy.pending.length === 0;
    const { create, revive } = writer ?? kept ?? (isKnown ? creating[0] : undefined) ?? {};
    return create ? { create, revive } : {};
  }

  /** Is replaced whenever syncing starts anew. */
  get online() {
    return this.#online;
  }

  /** Whether it is in use only to catch up in the background. */
  get isDownload() {
    return [...this.handles.values()].every(({ isDownload }) => isDownload);
  }

  /** Returns how long syncing must wait before it uses the files. Sending never waits. */
  untilTurn() {
    return this.copy.unsent > 0 ? 0 : this.#hub.files.untilTurn();
  }

  get hasOpenFiles() {
    return this.#places !== undefined;
  }

  get isFailing() {
    return this.#online?.syncing.error !== undefined;
  }

  /** The current storage error, or else the current sync error. */
  get error() {
    return this.#failure ? sendError(this.#failure) : this.#online?.syncing.error;
  }

  /** The handles of the `Replica` objects that are open. */
  get replicas() {
    return [...this.handles.values()].filter(({ view, isClosed }) => !view && !isClosed);
  }

  /**
   * Starts or stops syncing as the tabs request, and sends them any updates.
   *
   * @param {boolean} [isNew] restarts syncing, because the network or a token may have changed
   */
  update(isNew = false) {
    const handles = [...this.handles.values()];
    const isWanted = this.isLoaded && handles.some(({ isOnline }) => isOnline);
    if (!isWanted || isNew) this.#online = void this.#online?.end();
    if (isWanted && this.url) this.#online ??= new Online(this, this.url, this.#hub.linkOf(this.url), this.#hub.owners);
    this.#hub.calls.check(this, [...handles, ...this.#hub.devices.values()]);
    if (!this.isLoaded && handles.length > 0 && !this.#failure) this.use(IDLE, () => {}).catch(() => {});
    this.report();
  }

  /**
   * Returns one function per tab that provides the callback `name`. Each function runs that tab's callback.
   *
   * @param {string} name
   * @returns {((args?: unknown[]) => Promise<any>)[]}
   */
  givers(name) {
    const has = (/** @type {Handle} */ { callbacks }) => callbacks?.includes(name);
    const own = this.replicas.filter(has);
    const lastClosed = name === "token" ? [...this.handles.values()].filter(has).slice(-1) : [];
    // Include the devices' callbacks as a fallback, because a closed replica's token may have expired.
    const others = own.length > 0 ? [] : [...lastClosed, ...this.#hub.devices.values()].filter(has);
    return this.#hub.calls.givers(this, [...own, ...others], () => ({ name, sources: this.copy.state.sources }));
  }

  /**
   * Runs a task while the files are open.
   *
   * @template T
   * @param {number} rank
   * @param {() => T} task
   * @returns {Promise<T>}
   */
  async use(rank, task) {
    const [{ sharing }, { files, shared }] = [this, this.#hub];
    let hasBegun = false;
    const begin = () => ((hasBegun = true), task());
    const isShared = () => sharing.isShared && !this.#isClosed;
    try {
      if (sharing.isShared === undefined) await (this.#locating ??= sharing.locate(() => this.#hasFiles()).finally(() => (this.#locating = undefined)));
      const done = isShared() && (await shared.use(() => isShared() && { result: this.#runShared(begin) }));
      if (done) return done.result;
      if (this.#isClosed) return await new Promise((_, reject) => this.#closedWith && reject(this.#closedWith));
      return await files.use(this, rank, begin);
    } catch (error) {
      if (!hasBegun) this.recover(error);
      throw error;
    }
  }

  /**
   * Runs a task on `copy` with the files open, then sends the changes to the tabs. Reloads the logs if the task throws.
   *
   * @template T
   * @param {number} rank
   * @param {() => T} task
   * @param {() => boolean} [mayHold] see `report`
   */
  change(rank, task, mayHold = () => true) {
    return this.use(rank, () => {
      let isHeld = true;
      try {
        if (this.#failure) this.#reload(this.#failure);
        if (this.#failure) throw this.#failure;
        isHeld = mayHold();
        return task();
      } catch (error) {
        this.#reload(error);
        throw error;
      } finally {
        this.report(isHeld);
      }
    });
  }

  /** Reopens the logs after any error other than a failed request, and notifies the tabs. @param {unknown} error */
  recover(error) {
    if (this.#isClosed) return;
    if (!this.isLoaded && sendError(error).kind === REMOVED.kind) this.dismiss();
    else if (this.sharing.isShared && !(error instanceof Passing)) this.#fail(error);
    else if (!(error instanceof Passing)) this.#reload(error);
    this.report();
  }

  /**
   * Tells the tabs that the replica was removed, or closes it in all of them for another reason.
   *
   * @param {import("../error.js").SentError} [reason] with it, drains stay, and report the errors of syncing
   */
  dismiss(reason) {
    for (const { id, post, isClosed } of this.handles.values()) {
      if (!(reason && isClosed) && this.handles.delete(id)) post({ news: { id, removed: reason ?? REMOVED } });
    }
  }

  /**
   * Sends changes to the tabs. Subscribers go first, so that a status never reflects records they have not received.
   *
   * @param {boolean} [mayHold] whether a subscriber's reset can wait until the replica has caught up
   */
  report(mayHold = true, isRepeated = false) {
    if (this.#isClosed) return;
    this.#saveShared();
    const subscribers = this.isUsable ? [...this.handles.values()].filter(({ view }) => view) : [];
    this.#online?.wake();
    const { isShared, isMoving } = this.sharing;
    if (!this.#places && !isShared && ((isMoving && !this.#failure) || subscribers.some(({ view }) => view && this.copy.isAheadOf(view)))) {
      return void this.use(SYNC, () => this.report(mayHold)).catch(() => {});
    }
    try {
      for (const handle of subscribers) this.#tell(handle, mayHold && this.#online?.syncing.state === "catching-up");
    } catch (error) {
      // Retrying after damage makes progress, because each reload discards more of the damaged log.
      if (isRepeated && !(error instanceof ProglogError && error.kind === "Corrupt")) this.#fail(error);
      else this.#reload(error);
      return void this.report(mayHold, true);
    }
    if (this.isLoaded || this.#failure) this.#tellStatus();
    this.#hub.changed(this);
  }

  /**
   * Stores a summary on the server. Returns false if another summary or a removal came first.
   *
   * @param {string} query
   * @param {Uint8Array} body
   */
  async summarize(query, body) {
    try {
      if (!this.isLoaded) await this.use(SYNC, () => {});
      if (!this.#online) throw new Error("the replica is disconnected");
      return await this.#online.summarize(query, body);
    } catch (error) {
      const { kind = "Unavailable", message } = /** @type {ProglogError} */ (error);
      throw new ProglogError(kind, message);
    }
  }

  /** @param {unknown} [error] rejects the calls that are waiting for the files; if omitted, they never settle */
  async close(error) {
    [this.#isClosed, this.#closedWith] = [true, error];
    this.handles.clear();
    clearTimeout(this.#reloading);
    this.update();
    await this.#hub.files.release(this, error);
  }

  /** @param {import("./open_files.js").Storage} storage */
  async open(storage) {
    const isThere = this.isLoaded || this.mayCreate || this.sharing.hasImage || (await this.#hasFiles()) || this.mayCreate;
    if (!isThere) throw new ProglogError(REMOVED.kind, REMOVED.message);
    // A damaged confirmed log can be replaced, because the server has its records.
    return [openOrReplace(storage, this.name + CONFIRMED), storage.open(this.name + OUTBOX)];
  }

  /** @param {import("./logs.js").Place[]} places */
  opened(places) {
    this.#places = places;
    if (!this.isLoaded) return this.#load();
    try {
      if (this.#failure) throw this.#failure;
      if (this.sharing.isMoving) this.#move(places);
      else this.copy.resume(places);
    } catch (error) {
      this.#reload(error);
      this.report();
      if (this.#failure) throw this.#failure;
    }
  }

  closing() {
    this.#places = undefined;
    this.copy.close();
    if (!this.#isClosed) this.#hub.closed(this);
  }

  async #hasFiles() {
    return (await this.#hub.storage.stamp(this.name + OUTBOX)) !== undefined;
  }

  #load() {
    this.sharing.load(this.#places ?? []);
    [this.isLoaded, this.#failure] = [true, undefined];
    this.update();
  }

  /** Fills the replica's own files. Syncing goes on, unless they have refused the image. @param {import("./logs.js").Place[]} places */
  #move(places) {
    const { bookmark } = this.copy;
    this.sharing.load(places);
    if (this.copy.bookmark !== bookmark) this.#online?.reload(true);
  }

  /** @template T @param {() => T} task */
  #runShared(task) {
    if (!this.isLoaded) this.#load();
    const result = task();
    this.#saveShared();
    if (!this.isUsable) this.report();
    return result;
  }

  #saveShared() {
    try {
      if (this.isUsable) this.sharing.save();
    } catch (error) {
      this.#fail(error);
    }
  }

  /**
   * @param {Handle} handle of a subscriber
   * @param {boolean} isHeld
   */
  #tell(handle, isHeld) {
    const changes = this.copy.changes(/** @type {import("./copy.js").View} */ (handle.view), isHeld);
    const { reset, frames, added, floor } = changes;
    if (!reset && frames.length + added.length === 0 && handle.told === `${floor}`) return;
    handle.told = `${floor}`;
    const appended = reset && this.copy.state.writers[handle.id.split(".")[0] ?? ""];
    handle.post({ news: { id: handle.id, changes: { ...changes, appended } } }, frames.map(({ buffer }) => buffer));
  }

  #tellStatus() {
    const { copy, error } = this;
    const state = (!this.#failure && this.#online?.status) || { state: "offline" };
    const counted = this.isLoaded && { pending: copy.unsent };
    const aside = this.isLoaded ? copy.state.aside.filter(({ reason }) => reason).at(-1)?.reason : undefined;
    for (const handle of this.handles.values()) {
      if (handle.view) continue;
      // Hide the pull's error from a drain that is still pushing, because an error can end the drain.
      const own = handle.isClosed ? (this.#online?.syncing.isPushingAhead ? undefined : error) : (error ?? aside ?? mismatchOf(handle.type, copy.state?.type));
      const status = { ...state, ...counted, error: own };
      const news = { id: handle.id, status, isDownloaded: this.isLoaded ? copy.isDownloaded : undefined, isShared: this.sharing.isShared };
      const told = JSON.stringify(news);
      if (handle.told !== told) handle.post({ news });
      handle.told = told;
    }
  }

  /** Opens the logs again after an error. @param {unknown} error */
  #reload(error) {
    try {
      if (!this.#places && !this.sharing.isShared) throw error;
      this.sharing.load(this.#places ?? [], error);
      this.#failure = undefined;
      this.#online?.reload(true);
    } catch (failure) {
      this.#fail(failure);
    }
  }

  /** @param {unknown} failure */
  #fail(failure) {
    this.#failure = failure;
    this.#online?.reload(false);
    clearTimeout(this.#reloading);
    const reload = async () => {
      // Close the files first: their handles may have ended with the browser's storage process.
      if (this.#places) void this.#hub.files.release(this);
      await this.change(SYNC, () => {});
    };
    this.#reloading = setTimeout(() => this.#failure && reload().catch(() => {}), RELOADED_MS);
    if (!this.#online) this.#reloading.unref?.();
  }
}

/**
 * Returns an error if the replica and the stream disagree on the kind of values: JSON, text or bytes.
 *
 * @param {string | undefined} expected
 * @param {string | null | undefined} type of the stream
 */
function mismatchOf(expected, type) {
  if (!expected || !type || valuesOf(expected) === valuesOf(type)) return undefined;
  return { kind: "InvalidArgument", message: `the stream has the type ${type}, not ${expected}; give that as the option \`type\`` };
}
