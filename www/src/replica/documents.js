// The hub's side of `Device.documents`. A cursor has a hash of each document's name and version. So it is not
// stored, and stays right after crashes, logouts and leaders of earlier versions.

import { sendError } from "../error.js";
import { encodeImage } from "./image.js";
import { CALL } from "./open_files.js";
import { NO_BYTES, join } from "./records.js";

/** @typedef {import("./session.js").Session} Session */

/** Documents are read in pages of about this size. One with its own files counts as a quarter of it. */
const PAGE_BYTES = 1 << 20;
/** How much of a replica's name is in a cursor. */
const NAME_LENGTH = 8;

export class Documents {
  #hub;
  #withSession;

  /**
   * @param {import("./overview.js").Surroundings} hub
   * @param {<T>(name: string, task: (session: Session) => Promise<T>) => Promise<T | undefined>} withSession
   */
  constructor(hub, withSession) {
    this.#hub = hub;
    this.#withSession = withSession;
  }

  /** Returns the names of the replicas that have changed since a cursor, in pages. @param {string[]} prefixes @param {string} [since] */
  async list(prefixes, since) {
    const { catalogue, shared } = this.#hub;
    await shared.load();
    /** Each replica's part of the cursor, by its name. @type {Map<string, string>} */
    const parts = new Map();
    for (const [name, { url, removal, failedReads }] of catalogue.entries) {
      if (!prefixes.some((prefix) => url?.startsWith(prefix))) continue;
      const version = this.#versionOf(name) ?? (await this.#open(name, ({ copy }) => copy.version, () => "?"));
      if (version) parts.set(name, name.slice(0, NAME_LENGTH) + hashOf(version + (removal ?? "") + (failedReads ?? "")));
    }
    const known = new Set(since?.match(/[^.]+/g));
    const present = new Set(since && Array.from(parts.keys(), (name) => name.slice(0, NAME_LENGTH)));
    const reset = !since || [...known].some((part) => !present.has(part.slice(0, NAME_LENGTH)));
    let [pages, bytes] = [/** @type {string[][]} */ ([]), Infinity];
    const changed = [...parts.keys()].filter((name) => reset || !known.has(`${parts.get(name)}`)).map((name) => ({ name, offset: shared.get(name)?.offsets.at(-1) ?? -1 }));
    for (const { name } of changed.sort((a, b) => a.offset - b.offset)) {
      if (bytes >= PAGE_BYTES) [pages, bytes] = [[...pages, []], 0];
      pages.at(-1)?.push(name);
      bytes += shared.get(name)?.bytes ?? PAGE_BYTES / 4;
    }
    return { pages, reset, cursor: `.${[...parts.values()].join(".")}` };
  }

  /** Returns the encoded images of those replicas that still exist. @param {string[]} names */
  async read(names) {
    const { catalogue, shared } = this.#hub;
    const encode = (/** @type {Session} */ { name, url = "", copy }) => {
      const [{ frames, added, reset, sources }, { summary }] = [copy.changes({ next: 0, sent: 0 }, false), copy.state];
      const entry = catalogue.entries.get(name);
      const state = { type: copy.state.type ?? entry?.type ?? entry?.create?.["content-type"] ?? null, summary, sources };
      return encodeImage({ url, state, next: copy.next, frames: join(frames), pending: join([reset ? reset.doubted : NO_BYTES, added]) });
    };
    const found = names.some((name) => shared.get(name)) ? await shared.use(() => shared.readAll(names)) : [];
    const others = await Promise.all(names.filter((_, n) => !found[n]).map((name) => this.#open(name, encode, (error) => this.#fail(name, error))));
    return join([...found, ...others].map((bytes) => bytes ?? NO_BYTES));
  }

  /** Returns an image with only an error, and outdates the replica's part of all cursors. @param {string} name @param {unknown} error */
  #fail(name, error) {
    const { url, type = null, failedReads = 0 } = this.#hub.catalogue.entries.get(name) ?? {};
    if (!url) return undefined;
    this.#hub.catalogue.note(name, { failedReads: failedReads + 1 });
    return encodeImage({ url, state: { type, error: sendError(error) }, next: 0, frames: NO_BYTES, pending: NO_BYTES });
  }

  /** Returns "" if a replica is not on the device yet, and undefined if only its files can tell. @param {string} name */
  #versionOf(name) {
    const { catalogue, sessions, shared } = this.#hub;
    const session = sessions.get(name);
    if (session) return session.isUsable ? session.copy.version : undefined;
    if (shared.get(name)) return shared.get(name)?.version;
    const { version, bookmark = "", pending, stamp, isBehind } = catalogue.entries.get(name) ?? {};
    // A leader of an earlier version updates the count and the bookmark, but not the version.
    if (version?.startsWith(`${pending} ${bookmark}`)) return version;
    return isBehind && stamp === undefined && pending === undefined ? "" : undefined;
  }

  /**
   * Runs a task on a replica's copy, unless it was removed.
   *
   * @template T
   * @param {string} name
   * @param {(session: Session) => T} task
   * @param {(error: unknown) => T | undefined} onError
   */
  #open(name, task, onError) {
    const done = this.#withSession(name, (session) => session.change(CALL, () => task(session)));
    return done.catch((error) => (sendError(error).kind === "Closed" ? undefined : onError(error)));
  }
}

/** Returns the 32-bit FNV-1a hash. @param {string} text */
function hashOf(text) {
  let hash = 0x811c9dc5;
  for (let n = 0; n < text.length; n++) hash = Math.imul(hash ^ text.charCodeAt(n), 0x01000193);
  return (hash >>> 0).toString(36);
}
