// The hub owns a user's replicas: one session per replica in use, one link per server, the catalogue and the shared log.
// In a browser it runs in the leader tab's worker, and serves all tabs. In Node.js it runs in the caller's thread.
//
// Only appends and removals block later calls. Each tab is responsible for ordering its own calls to a replica.
//
// * The confirmed log has the server's frames at the server's offsets, so its end is the cursor.
// * The outbox has the device's records, whose offsets are their sequence numbers. Between them it has the replica's
//   state, as JSON. The state is saved before a log is changed, and opening completes the change. After any storage
//   error, the logs are reopened as after a crash.
// * The catalogue lists a device's replicas, and marks a replica before its outbox gets a record. The device starts a
//   *drain* for each closed replica with pending records, which sends them in the background.
// * The shared log stores each small, kept replica that was never written to as one record, its *image*. A replica's
//   own files take precedence, and are filled before its image is erased.
//
// A session's files are open only during synchronous tasks, because Chromium charges a megabyte of quota for each open
// file. A logout first creates a mark, and a hub that finds the mark finishes the logout before any other call.

import { ProglogError, sendError, tooOld } from "../error.js";
import { Calls } from "./calls.js";
import { Catalogue } from "./catalogue.js";
import { Documents } from "./documents.js";
import { Hurry } from "./hurry.js";
import { Link } from "./link.js";
import { APPEND, CALL, IDLE, OpenFiles, isFull } from "./open_files.js";
import { serverOf } from "./options.js";
import { Overview } from "./overview.js";
import { Owners } from "./owners.js";
import { LOGOUT, hasRecordsAfter, logoutMs, markLogout, removeLogs, unmarkLogout } from "./removal.js";
import { OUTBOX, REMOVED, Session } from "./session.js";
import { SharedLog } from "./shared_log.js";

/** @typedef {import("../leader.js").Post} Post */
/** @typedef {import("./open_files.js").Storage} Storage */
/** @typedef {import("./session.js").Wish} Wish */
/** @typedef {{ name: string, url: string }} Target identifies a replica by the prefix of its log names and its stream's URL */

export class Hub {
  #storage;
  #catalogue;
  #shared;
  #overview;
  #documents;
  /** @type {import("./session.js").Surroundings} */
  #surroundings;
  /** @type {Map<string, Session>} */
  #sessions = new Map();
  /** By the URL of the server. @type {Map<string, Link>} */
  #links = new Map();
  /** The sessions that are being closed, by name. @type {Map<string, Promise<void>>} */
  #closing = new Map();
  /** Set while files are removed. @type {Promise<unknown> | undefined} */
  #removal;
  /** Whether a logout has begun and not finished. Undefined until the files have told. @type {boolean | undefined} */
  #isLoggingOut;
  /** @type {Promise<void> | undefined} */
  #finishing;
  #isClosed = false;
  /** Dummy values. `Leader` expects `offsets`, but a hub has none. */
  offsets = { lowestOffset: 0n, nextOffset: 0n, durableOffset: 0n };

  /**
   * @param {Storage} storage
   * @param {number} [openMax] how many replicas may have open files
   * @param {boolean} [lacksUser] whether the application gives no `user`, so that different people may use this hub
   */
  constructor(storage, openMax, lacksUser) {
    const [files, calls] = [new OpenFiles(storage, openMax), new Calls()];
    this.#storage = storage;
    this.#catalogue = new Catalogue(files, storage);
    this.#shared = new SharedLog(files, storage, this.#catalogue, (name) => this.#overview.noteLost(name));
    const owners = lacksUser ? new Owners(this.#catalogue, storage, calls) : undefined;
    const parts = { storage, files, calls, owners, catalogue: this.#catalogue, shared: this.#shared, sessions: this.#sessions };
    this.#overview = new Overview(parts, { stamp: (name) => this.#stamp(name), look: (name) => this.#look(name) });
    this.#documents = new Documents(parts, (name, task) => this.#withListed(name, task));
    this.#surroundings = {
      ...parts,
      devices: this.#overview.devices,
      linkOf: (url) => this.#linkOf(url),
      changed: (session) => this.#changed(session),
      closed: (session) => void this.#noteResting(session),
    };
  }

  /**
   * @param {string} call
   * @param {any[]} args
   * @param {Post} post sends messages to the calling tab, and also identifies that tab
   * @returns {Promise<any>} the result, or an async function that returns it without blocking later calls
   */
  async perform(call, args, post) {
    const [target, first, second] = args;
    if (this.#isLoggingOut !== false) await this.#finishLogout();
    switch (call) {
      case "append":
        return this.append(args[0]);
      case "remove":
        return (this.#removal = (target ? this.#remove(target) : this.#logOut()).finally(() => (this.#removal = undefined)));
      case "reply":
        return this.#surroundings.calls.settle(first, second);
      case "leave":
        this.#overview.detach((device) => device.post === post);
        for (const { handles } of this.#sessions.values()) {
          for (const handle of handles.values()) if (handle.post === post) handles.delete(handle.id);
        }
        return this.#sessions.forEach((session) => session.update());
      case "open device":
        return later(this.#attachDevice({ ...first, post }, second));
      case "download":
        return later(this.#overview.download(first));
      case "list documents":
        return later(this.#overview.check().then(() => this.#documents.list(first, second)));
      case "read documents":
        return later(this.#overview.check().then(() => this.#documents.read(first)));
      case "refresh":
        this.#overview.restartFeeds(true);
        return true;
      case "token":
        return later(Promise.resolve(this.#sessions.get(first)?.online?.newToken()));
      case "space":
        return later(Promise.resolve(this.#storage.space?.()));
      case "wake":
        for (const link of this.#links.values()) link.hurry = new Hurry();
        // Reconnect if the page is shown. After a change of the network, each replica asks for that itself.
        if (first) for (const session of this.#sessions.values()) if (session.online) session.update(true);
        return this.#overview.restartFeeds();
      case "close device":
        this.#overview.detach(({ id }) => id === first);
        return this.#sessions.forEach((session) => session.update());
      default:
        return target && later(this.#with(target, (session) => this.#ask(session, call, first, second, post)));
    }
  }

  /**
   * Appends batches, with one sync per replica.
   *
   * @param {(import("./copy.js").Append & { target: Target, wish?: Wish })[]} appends
   */
  async append(appends) {
    if (this.#isLoggingOut !== false) await this.#finishLogout();
    /** @type {Map<object, import("../error.js").SentError>} */
    const errors = new Map();
    const appendTo = async (/** @type {Session} */ session) => {
      const { name, url, copy } = session;
      const own = appends.filter(({ target }) => target.name === name);
      try {
        session.sharing.leave();
        if (!session.isLoaded || session.sharing.isMoving) await session.use(APPEND, () => {});
        for (const replica of session.replicas) if (own.some(({ wish }) => wish?.id === replica.id)) replica.isReading = false;
        // Appends saved by a closed tab may arrive while their replica is not open, so they carry their own settings.
        const wishes = [...session.replicas, ...own.slice(-1).flatMap(({ wish }) => (wish && !session.handles.has(wish.id) ? wish : []))];
        const cleared = wishes.length > 0 && copy.unsent === 0 && { create: undefined, revive: undefined, resends: false };
        this.#catalogue.note(name, { url, stamp: "", version: undefined, type: own.at(-1)?.wish?.type, ...cleared, ...session.creationFor(wishes), ...settingsOf(wishes) });
        await this.#catalogue.save(APPEND, name);
        // If an earlier leader already got these records confirmed, deliver them to subscribers before returning.
        await session.change(APPEND, () => copy.append(own), () => !own.some((append) => copy.isPast(append)));
      } catch (error) {
        for (const append of own) if (!session.isUsable || !copy.has(append)) errors.set(append, sendError(error));
      }
    };
    const targets = new Map(appends.map(({ target }) => [target.name, target]));
    await Promise.all(Array.from(targets.values(), (target) => this.#with(target, appendTo)));
    return appends.map((append) => (errors.has(append) ? { error: /** @type {import("../error.js").SentError} */ (errors.get(append)) } : {}));
  }

  /** Does nothing: a replica opens its logs again by itself. */
  async reopen() {}

  /** @param {boolean} isVisible */
  show(isVisible) {
    this.#surroundings.files.show(isVisible);
  }

  /** @param {Post} post @param {boolean} isVisible */
  showTab(post, isVisible) {
    this.#surroundings.calls.show(post, isVisible);
  }

  /** Closes the hub. Waiting calls get no answer, so their tabs retry them with the next leader. */
  async close() {
    this.#isClosed = true;
    this.#overview.detach(() => true);
    const close = async (/** @type {Session} */ session) => {
      const isUnused = session.replicas.length === 0;
      await session.close();
      if (isUnused) await this.#noteResting(session);
    };
    await Promise.all([...Array.from(this.#sessions.values(), close), ...this.#closing.values()]);
    this.#sessions.clear();
    // Ignore errors: every entry that matters was saved before its append.
    await this.#catalogue.save(CALL).catch(() => {});
    await this.#shared.save().catch(() => {});
    await this.#surroundings.files.end();
  }

  /**
   * Performs a call that is about one replica.
   *
   * @param {Session} session
   * @param {string} call
   * @param {any} first
   * @param {any} second
   * @param {Post} post
   */
  async #ask(session, call, first, second, post) {
    const { copy, name } = session;
    switch (call) {
      case "attach":
        return this.#attach(session, { ...first, post }, second);
      case "detach":
        session.handles.delete(first);
        session.update();
        // Save the settings, which tell a device whether it may send the remaining records.
        return void (session.isLoaded && copy.unsent > 0 && (await this.#catalogue.save(CALL, name).catch(() => {})));
      case "refused":
        if (!session.isLoaded) await session.use(CALL, () => {});
        return copy.refused;
      case "dismiss":
        return session.change(CALL, () => copy.dismiss(first));
      case "contents": {
        const contents = await session.change(CALL, () => {
          const { revision, skipped, summary } = copy.state;
          const damaged = skipped?.find((offset) => offset >= (summary?.offset ?? 0));
          return revision && { ...copy.changes({ next: 0, sent: 0 }, false), damaged, query: { offset: copy.cursor, revision } };
        });
        if (!contents) throw new ProglogError("Unavailable", "the replica has not caught up; wait for `settled()`");
        if (contents.damaged !== undefined) throw new ProglogError("Corrupt", `record ${contents.damaged} is damaged, and would be lost; run \`proglog repair\``);
        return contents;
      }
      default:
        return session.summarize(first, second);
    }
  }

  /**
   * @param {Session} session
   * @param {import("./session.js").Handle} handle
   * @param {"create" | "network" | "leader" | undefined} cause
   */
  async #attach(session, handle, cause) {
    const { handles } = session;
    const [known, isPromoted] = [handles.get(handle.id), session.isDownload && !handle.isDownload];
    if (handle.isShared === undefined && !handle.view && !handle.isClosed) throw tooOld();
    // A tab of 0.7.0 may ask for "create" after a change of leader.
    if (cause === "create" && handle.isShared) cause = "leader";
    const { owners, devices } = this.#surroundings;
    const isThere = () => this.#sessions.get(session.name) === session;
    const asked = [handle, ...devices.values()].find(({ callbacks }) => callbacks?.includes("token"));
    const isDisconnecting = !cause && handle.isHeld && !known?.isHeld;
    if (owners && asked && session.url && (cause === "create" || isDisconnecting)) {
      const admitted = owners.open({ name: session.name, url: session.url }, asked, isThere, Boolean(handle.isHeld));
      const text = cause ? await admitted : void admitted.catch(() => {});
      if (!isThere()) throw removedError();
      if (text && !handle.isHeld && !session.online) session.admitted = [text];
    }
    session.sharing.mayBegin ||= Boolean((handle.isDownload || cause === "create") && this.#catalogue.entries.get(session.name)?.isBehind);
    session.mayCreate ||= cause === "create" || session.sharing.mayBegin;
    // Keep the hub's view of a known subscriber, because the tab's view may be out of date.
    handles.set(handle.id, known?.view && known.post === handle.post ? { ...handle, view: known.view } : handle);
    // Disconnecting a replica also stops its drains. Once it is closed, it may be downloaded if that sends nothing.
    const { isHeld, pending } = { ...this.#catalogue.entries.get(session.name), ...settingsOf(session.replicas) };
    const mayDownload = session.replicas.length === 0 && !(session.isLoaded ? session.copy.unsent : pending);
    for (const { id, post, isClosed, isDownload, isRescue } of handles.values()) {
      if (isHeld && isClosed && !isRescue && !(isDownload && mayDownload) && handles.delete(id)) post({ news: { id, isHeld } });
    }
    session.update(isPromoted || (handle.isOnline && (cause === "network" || (session.isFailing && !handle.isClosed))));
    // Load now, except after a change of leader: then `update` loads the replica at idle priority.
    if (cause !== "leader" && (!session.isLoaded || session.sharing.isMoving)) await session.use(CALL, () => {});
    await this.#loadSettings(session);
    // Even without a device, erase the images of replicas that an earlier version has given files.
    if (!this.#shared.isEmpty) this.#overview.check().catch(() => {});
  }

  /** Loads the settings of pending records. After an error, the next change tries again. @param {Session} session */
  async #loadSettings(session) {
    if (!this.#catalogue.isLoaded && session.copy.pending.length > 0) await this.#catalogue.load(CALL).then(() => session.update(session.isFailing), () => {});
  }

  /** @param {import("./session.js").Handle} device @param {boolean} wasAttached whether an earlier leader has had it */
  async #attachDevice(device, wasAttached) {
    const { devices } = this.#overview;
    const { owners } = this.#surroundings;
    try {
      const prefixes = owners && !wasAttached && device.callbacks?.includes("token") ? device.keep : undefined;
      await Promise.all((prefixes ?? []).map((prefix) => owners?.open(prefix, device, () => true, false)));
    } catch (error) {
      device.post({ news: { id: device.id, removed: true, error: sendError(error) } });
      return true;
    }
    if (!device.isProbe) devices.set(device.id, device);
    // Only a logout removes the catalogue. A tab that was suspended then has not heard of it.
    const isThere = (await this.#storage.stamp(this.#catalogue.name)) !== undefined;
    if (isThere && device.isProbe && !this.#removal) await this.#catalogue.load(CALL);
    if (!isThere && wasAttached) this.#overview.dismiss(({ id }) => id === device.id);
    if (!isThere && devices.has(device.id)) await this.#catalogue.create(CALL);
    if (devices.has(device.id)) await this.#overview.list(device);
    return true;
  }

  /**
   * Runs `task` with a replica's session. Creates the session if needed, and closes it afterwards if it is unused.
   *
   * @template T
   * @param {{ name: string, url: string | undefined }} target
   * @param {(session: Session) => Promise<T>} task
   */
  async #with(target, task) {
    const session = this.#sessions.get(target.name) ?? new Session(target, this.#surroundings);
    this.#sessions.set(target.name, session);
    this.#overview.forget(target.name);
    session.url ??= target.url;
    session.users++;
    try {
      return await task(session);
    } finally {
      session.users--;
      this.#closeIfUnused(session);
    }
  }

  /** Like `#with`, but skips a removed replica. @template T @param {string} name @param {(session: Session) => Promise<T>} task */
  async #withListed(name, task) {
    while (this.#removal) await this.#removal.catch(() => {});
    const entry = this.#catalogue.entries.get(name);
    return entry && this.#with({ name, url: entry.url }, task);
  }

  /** Reads a replica's outbox, so that its pending records are counted. @param {string} name */
  async #look(name) {
    const url = this.#catalogue.entries.get(name)?.url;
    await this.#with({ name, url }, async (session) => session.isLoaded || session.use(IDLE, () => {}));
  }

  /**
   * Returns the stamp of a replica's outbox, at a moment when no files are being removed.
   *
   * @param {string} name
   * @returns {Promise<string | undefined>} never resolves once the hub is closed
   */
  async #stamp(name) {
    const removal = this.#removal;
    const stamp = await this.#storage.stamp(name + OUTBOX);
    if (this.#isClosed) return new Promise(() => {});
    if (!removal && !this.#removal) return stamp;
    await this.#removal?.catch(() => {});
    return this.#stamp(name);
  }

  /** @param {Session} session */
  #changed(session) {
    const { name, url, replicas, handles } = session;
    if (session.isLoaded && replicas.length > 0) {
      void this.#loadSettings(session);
      const isSending = [...handles.values()].some(({ isClosed, isDownload }) => isClosed && !isDownload);
      this.#catalogue.note(name, { url, ...session.creationFor(replicas), ...settingsOf(replicas), ...(isSending && { isHeld: false }) });
    }
    const version = this.#catalogue.entries.get(name)?.version;
    if (version && session.isLoaded && version !== session.copy.version) this.#catalogue.note(name, { version: undefined });
    this.#overview.note(session);
    // Deferred, so that the session is not closed inside one of its own tasks.
    if (handles.size === 0) queueMicrotask(() => this.#closeIfUnused(session));
  }

  /** @param {Session} session */
  #closeIfUnused(session) {
    const { name, isUsable } = session;
    if (session.users + session.handles.size > 0 || this.#sessions.get(name) !== session || this.#isClosed) return;
    this.#sessions.delete(name);
    if (isUsable) this.#noteContents(session);
    const closing = session.close().then(async () => {
      const stamp = isUsable && !session.sharing.isShared && (await this.#storage.stamp(name + OUTBOX).catch(() => undefined));
      if (this.#closing.get(name) !== closing) return;
      this.#closing.delete(name);
      if (stamp && !this.#sessions.has(name)) this.#catalogue.note(name, { stamp });
    });
    this.#closing.set(name, closing);
    this.#overview.tell([name]);
  }

  /** Notes the count of a closed replica that still waits to send, so that the next start need not open it. @param {Session} session */
  async #noteResting(session) {
    const isResting = () => session.isUsable && !session.hasOpenFiles && (this.#isClosed || session.users + session.replicas.length === 0);
    if (!isResting()) return;
    // Let the files close first.
    await undefined;
    const stamp = await this.#storage.stamp(session.name + OUTBOX).catch(() => undefined);
    if (stamp && isResting() && this.#sessions.get(session.name) === session) this.#noteContents(session, { stamp });
  }

  /** @param {Session} session @param {{ stamp?: string }} [more] */
  #noteContents({ name, copy, sharing }, more) {
    const { bookmark, isBehind, removal } = this.#catalogue.entries.get(name) ?? {};
    // After damage, the copy may have lost records that the feed will not name again.
    const kept = bookmark !== undefined && { bookmark: copy.bookmark, isBehind: isBehind ?? ((!copy.bookmark && copy.recovery.hasStream && !removal) || undefined) };
    this.#catalogue.note(name, { pending: copy.unsent, refused: copy.refused.length, version: sharing.isShared ? undefined : copy.version, ...kept, ...more });
    if (sharing.isShared && !this.#shared.get(name)) this.#overview.noteLost(name);
  }

  /** @param {string} url of a stream */
  #linkOf(url) {
    const server = serverOf(url);
    const link = this.#links.get(server) ?? new Link();
    this.#links.set(server, link);
    return link;
  }

  /** Finishes a logout that was interrupted or has failed. Until then, no other call runs. */
  #finishLogout() {
    const finish = async () => {
      this.#isLoggingOut ??= (await this.#storage.stamp(LOGOUT)) !== undefined;
      if (this.#isLoggingOut) await (this.#removal ?? this.#logOut(await this.#writtenSinceLogout()));
    };
    return (this.#finishing ??= finish().finally(() => (this.#finishing = undefined)));
  }

  /** Returns the replicas with unsent records that a leader of an earlier version has stored after an interrupted logout. */
  async #writtenSinceLogout() {
    const [catalogue, sinceMs, names] = [this.#catalogue, await logoutMs(this.#storage), /** @type {string[]} */ ([])];
    await this.#shared.clear(removedError());
    // Ignore errors: unreadable files must not block a logout.
    if (sinceMs && (await this.#storage.stamp(catalogue.name)) !== undefined) await catalogue.load(CALL).catch(() => {});
    const isWritten = (/** @type {Session} */ session) => session.use(CALL, () => hasRecordsAfter(session.copy, sinceMs));
    for (const [name, { url, stamp, pending, refused }] of sinceMs ? catalogue.entries : []) {
      if (url && (stamp === "" || pending || refused) && (await this.#with({ name, url }, isWritten).catch(() => false))) names.push(name);
    }
    return names;
  }

  /** Removes all replicas. @param {string[]} [spared] the replicas that stay; given only to finish a logout that has begun */
  async #logOut(spared) {
    const [catalogue, storage] = [this.#catalogue, this.#storage];
    this.#isLoggingOut = true;
    // Create the mark before any tab hears of the logout.
    const needsMark = spared ? (await storage.stamp(LOGOUT)) === undefined : !(await markLogout(storage));
    const kept = spared?.length ? [...spared, catalogue.name] : [];
    this.#overview.dismiss();
    await this.#dismiss([...this.#sessions.keys()]);
    await Promise.all([kept.length === 0 && catalogue.clear(removedError()), this.#shared.clear(removedError())]);
    for (const name of catalogue.entries.keys()) if (!kept.includes(name)) catalogue.drop(name);
    await removeLogs(storage, (log) => !kept.some((name) => log.startsWith(name)), needsMark);
    await catalogue.save(CALL);
    await unmarkLogout(storage);
    this.#isLoggingOut = false;
  }

  /** Removes a replica, also from a full storage. @param {string} name */
  async #remove(name) {
    const [catalogue, shared] = [this.#catalogue, this.#shared];
    const unlessFull = (/** @type {unknown} */ error) => isFull(error) || Promise.reject(error);
    this.#overview.forget(name);
    await this.#dismiss([name]);
    await shared.load().catch(() => {});
    try {
      // Erase a known image first, because it may be older than the replica's own files.
      if (shared.get(name)) await shared.erase(name);
      await removeLogs(this.#storage, (log) => log.startsWith(name));
      await catalogue.load(CALL).catch(unlessFull);
      await shared.erase(name);
    } finally {
      // After a failure, a replica's own files still need their settings.
      if ((await this.#storage.stamp(name + OUTBOX)) === undefined) shared.drop(name), catalogue.drop(name);
      this.#overview.tell([name]);
      this.#overview.restartFeeds();
      // If the entry stays, the next check drops it.
      await catalogue.save(CALL).catch(unlessFull);
    }
  }

  /** Closes replicas for their removal, even if tabs have them open. @param {string[]} names */
  async #dismiss(names) {
    const sessions = names.flatMap((name) => this.#sessions.get(name) ?? []);
    for (const session of sessions) {
      session.dismiss();
      this.#sessions.delete(session.name);
    }
    await Promise.all([...sessions.map((session) => session.close(removedError())), ...this.#closing.values()]);
  }
}

function removedError() {
  return new ProglogError(REMOVED.kind, REMOVED.message);
}

/**
 * Merges `resends` and `isHeld` of all tabs for one replica. Leaves out what none gave, so that a reader clears nothing.
 *
 * @param {Wish[]} wishes
 * @returns {import("./catalogue.js").Settings}
 */
function settingsOf(wishes) {
  const resends = wishes.some(({ callbacks }) => callbacks?.includes("resend"));
  return { ...(resends && { resends }), ...(wishes.length > 0 && { isHeld: wishes.every(({ isHeld, isOnline }) => isHeld ?? !isOnline) }) };
}

/** Wraps a promise in a function, so that awaiting it does not block later calls. @param {Promise<unknown>} result */
function later(result) {
  result.catch(() => {});
  return () => result;
}
