// All open replicas of a user, with one link for each server. In a browser it lives in the worker of the leader tab,
// and performs the calls of all tabs, one after the other. In Node.js it lives beside its callers.

import { ProglogError, sendError } from "../error.js";
import { Link } from "./link.js";
import { Session } from "./session.js";

/** @typedef {import("../leader.js").Post} Post */
/** @typedef {import("./logs.js").Place} Place */

/**
 * Where the logs are.
 *
 * @typedef {object} Storage
 * @property {(name: string) => Promise<Place>} open creates the files if they are missing
 * @property {() => Promise<string[]>} names
 * @property {(name: string) => Promise<void>} remove
 */

/** @typedef {{ name: string, url: string }} Target a replica: the beginning of the names of its logs, and its stream */

const LOGS = [".confirmed", ".outbox"];
const REMOVED = /** @type {const} */ ({ kind: "Closed", message: "the replica was removed; open it again" });

export class Hub {
  #storage;
  /** @type {Map<string, Session>} */
  #sessions = new Map();
  /** By the URL of the server. @type {Map<string, Link>} */
  #links = new Map();
  /** The leader passes these on, as it does for a log. */
  offsets = { lowestOffset: 0n, nextOffset: 0n, durableOffset: 0n };

  /** @param {Storage} storage */
  constructor(storage) {
    this.#storage = storage;
  }

  /**
   * @param {string} call
   * @param {any[]} args
   * @param {Post} post identifies the tab, and sends it news
   * @returns {Promise<any>}
   */
  async perform(call, args, post) {
    if (call === "leave") this.#sessions.forEach(({ handles }) => handles.forEach((handle) => handle.post === post && handles.delete(handle.id)));
    if (call === "remove") return this.#remove(args[0]);
    if (call === "append") return this.append(args[0]);
    const [target, first, second] = args;
    try {
      if (call === "detach") this.#sessions.get(target.name)?.handles.delete(first);
      if (call === "reply") return this.#sessions.get(target.name)?.calls.get(first)?.settle(second);
      if (call === "leave" || call === "detach") return this.#sessions.forEach((session) => session.update());
      if (!target) return undefined;
      const session = await this.#session(target, call === "attach" && second === "create");
      const { copy, handles } = session;
      switch (call) {
        case "attach": {
          const known = handles.get(first.id);
          // The hub knows better than the tab what it has sent to a subscriber.
          handles.set(first.id, { ...first, view: known?.post === post ? known.view : first.view, post });
          return session.update(first.isOnline && (second === "network" || session.isFailing));
        }
        case "refused": {
          const { aside, isMissing } = copy.state;
          return aside.filter(({ reason }) => reason || isMissing);
        }
        case "dismiss":
          return session.change(() => copy.dismiss(first));
        case "contents": {
          const { revision } = copy.state;
          if (!revision) throw new ProglogError("Unavailable", "the replica has not caught up; wait for `settled()`");
          return session.change(() => ({ ...copy.changes({ next: 0, sent: 0 }, false), query: { offset: copy.cursor, revision } }));
        }
        default:
          return () => session.summarize(first, second);
      }
    } finally {
      await this.#closeUnused();
    }
  }

  /**
   * Appends batches. Those of a replica share a sync.
   *
   * @param {(import("./copy.js").Append & { target: Target })[]} appends
   */
  async append(appends) {
    /** @type {Map<object, import("../error.js").SentError>} */
    const errors = new Map();
    for (const [name, target] of new Map(appends.map(({ target }) => [target.name, target]))) {
      const own = appends.filter(({ target }) => target.name === name);
      /** @type {Session | undefined} */
      let session;
      try {
        const { copy } = (session = await this.#session(target, false));
        // An earlier leader may have had the records confirmed. Subscribers must get them before the append returns.
        session.change(() => copy.append(own), !own.some((append) => copy.isPast(append)));
      } catch (error) {
        for (const append of own) if (!session?.isOpen || !session.copy.has(append)) errors.set(append, sendError(error));
      }
    }
    await this.#closeUnused();
    return appends.map((append) => (errors.has(append) ? { error: /** @type {import("../error.js").SentError} */ (errors.get(append)) } : {}));
  }

  /** Does nothing: a replica opens its logs again by itself. */
  async reopen() {}

  async close() {
    await Promise.all([...this.#sessions.values()].map((session) => session.close()));
    this.#sessions.clear();
  }

  /**
   * @param {Target} target
   * @param {boolean} mayCreate false for a tab that had the replica open before: it may have been removed since
   */
  async #session({ name, url }, mayCreate) {
    let session = this.#sessions.get(name);
    if (session) return session;
    const storage = this.#storage;
    if (!mayCreate && !(await storage.names()).includes(name + LOGS[1])) throw new ProglogError(REMOVED.kind, REMOVED.message);
    const open = async (/** @type {string} */ log) => {
      try {
        return await storage.open(name + log);
      } catch (error) {
        if (log !== LOGS[0] || sendError(error).kind !== "Corrupt") throw error;
        // The server has these records.
        await storage.remove(name + log);
        return storage.open(name + log);
      }
    };
    const opened = await Promise.allSettled(LOGS.map(open));
    const server = url.slice(0, url.indexOf("/v1/stream/"));
    const link = this.#links.get(server) ?? new Link();
    this.#links.set(server, link);
    session = new Session(url, opened.flatMap((one) => (one.status === "fulfilled" ? [one.value] : [])), link);
    try {
      for (const one of opened) if (one.status === "rejected") throw one.reason;
      session.copy.load();
    } catch (error) {
      await session.close();
      throw error;
    }
    this.#sessions.set(name, session);
    return session;
  }

  async #closeUnused() {
    for (const [name, session] of this.#sessions) {
      if (session.handles.size === 0 && this.#sessions.delete(name)) await session.close();
    }
  }

  /** Removes the replicas whose names begin like this, also if tabs have them open. @param {string} prefix */
  async #remove(prefix) {
    for (const [name, { handles }] of this.#sessions) {
      if (!name.startsWith(prefix)) continue;
      handles.forEach(({ id, post }) => post({ news: { id, removed: REMOVED } }));
      handles.clear();
    }
    await this.#closeUnused();
    // The outbox goes last, because it marks the replica as present.
    for (const name of (await this.#storage.names()).sort()) {
      if (name.startsWith(prefix) && LOGS.some((log) => name.endsWith(log))) await this.#storage.remove(name);
    }
  }
}
