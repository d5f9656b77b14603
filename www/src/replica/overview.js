// Reports the state of all replicas, open or closed, to the tabs that have a `Device` open. device.js receives the reports.

import { ProglogError, sendError } from "../error.js";
import { retryMs } from "../sending.js";
import { Slots } from "../waiting.js";
import { Keeper } from "./keeper.js";
import { CALL } from "./open_files.js";
import { FOREIGN } from "./owners.js";
import { OUTBOX } from "./session.js";

/** @typedef {import("./session.js").Handle} Handle */

/**
 * A replica's state, as reported to a device. `isUnnamed` means that no feed has named its stream.
 *
 * @typedef {Pick<import("./catalogue.js").Entry, typeof LISTED[number]>
 *   & { isOpen: boolean, isUnnamed?: boolean, error: import("../error.js").SentError | undefined }} Listed
 */

/**
 * The parts of a hub.
 *
 * @typedef {Pick<import("./session.js").Surroundings, "storage" | "files" | "calls" | "catalogue" | "shared" | "owners">
 *   & { sessions: Map<string, import("./session.js").Session> }} Surroundings
 */

const LISTED = /** @type {const} */ (["url", "pending", "refused", "create", "revive", "resends", "isHeld", "isBehind", "removal"]);
/** How many replicas' files are looked at in parallel. */
const CHECKED_AT_ONCE = 16;

export class Overview {
  /** @type {Map<string, Handle>} */
  devices = new Map();
  #hub;
  #catalogue;
  #sessions;
  #outboxes;
  #calls;
  /** By the names of their prefixes. @type {Map<string, Keeper>} */
  #keepers = new Map();
  /** @type {Promise<void> | undefined} */
  #checked;
  #isChecked = false;
  /** Why outboxes could not be read, by name. @type {Map<string, import("../error.js").SentError>} */
  #errors = new Map();
  /** The JSON last sent to the devices, by replica name. @type {Map<string, string>} */
  #told = new Map();

  /**
   * @param {Surroundings} hub
   * @param {Pick<import("./open_files.js").Storage, "stamp"> & { look: (name: string) => Promise<void> }} outboxes both take the
   *   name of a replica. `look` counts its pending records
   */
  constructor(hub, outboxes) {
    this.#hub = hub;
    this.#calls = hub.calls;
    this.#catalogue = hub.catalogue;
    this.#sessions = hub.sessions;
    this.#outboxes = outboxes;
  }

  /** Resolves once the catalogue has been checked against the files. */
  async check() {
    const checked = (this.#checked ??= this.#check());
    checked.catch(() => (this.#checked = undefined));
    await checked;
    this.#isChecked = true;
  }

  /** Sends the list of all replicas to a device, and follows the prefixes that it keeps. @param {Handle} device */
  async list(device) {
    await this.check();
    const hub = { ...this.#hub, givers: this.#givers, refuse: this.#refuse, tell: (/** @type {string[]} */ names) => this.tell(names, true) };
    for (const prefix of device.keep ?? []) {
      if (!this.#keepers.has(prefix.name) && this.devices.has(device.id)) this.#keepers.set(prefix.name, new Keeper(prefix, hub)).get(prefix.name)?.start();
    }
    const replicas = this.#catalogue.names.map((name) => [name, this.#listed(name)]);
    this.#told.clear();
    device.post({ news: { id: device.id, replicas, feeds: this.#feedsOf(device), isAll: true } });
  }

  /** Forgets some devices, and the prefixes that only they keep. @param {(device: Handle) => boolean} isGone */
  detach(isGone) {
    for (const device of this.devices.values()) if (isGone(device)) this.devices.delete(device.id);
    for (const keeper of this.#keepers.values()) {
      const devices = this.#keeping(keeper);
      this.#calls.check(keeper, devices);
      if (devices.length === 0 && this.#keepers.delete(keeper.name)) keeper.end();
    }
  }

  /** Asks the feeds anew, after a change of the network or the removal of a replica. */
  restartFeeds(needsTokens = false) {
    this.#keepers.forEach((keeper) => keeper.start(needsTokens));
    this.tell([], true);
  }

  /** Downloads those replicas that share a kept prefix with the first. Returns the ones that need a drain. @param {string[]} names */
  async download(names) {
    const isBelow = (/** @type {Keeper} */ { url }, name = "") => this.#catalogue.entries.get(name)?.url?.startsWith(url);
    const keeper = [...this.#keepers.values()].find((keeper) => isBelow(keeper, names[0]));
    if (!keeper) throw new ProglogError("Unavailable", "the prefix is not followed yet");
    return keeper.download(names.filter((name) => isBelow(keeper, name)));
  }

  /** Takes a replica out of the running downloads. @param {string} name */
  forget(name) {
    this.#keepers.forEach(({ downloads }) => downloads.forget(name));
  }

  /** Marks a replica that the shared log has lost. Without an entry, the next check finds that out. @param {string} name */
  noteLost(name) {
    if (this.#catalogue.entries.has(name)) this.#catalogue.note(name, { bookmark: "", isBehind: true });
    this.tell([name]);
  }

  /** @param {import("./session.js").Session} session has changed */
  note(session) {
    const { isBehind, bookmark } = this.#catalogue.entries.get(session.name) ?? {};
    // If neither a feed nor the replica has ever seen the stream, a reset has nothing to check. The replica may never connect.
    const isDraft = bookmark === undefined && session.isUsable && session.copy.recovery.phase === "unseen";
    if (isBehind && isDraft) this.#catalogue.note(session.name, { isBehind: undefined });
    this.#keepers.forEach((keeper) => keeper.check(session));
    this.tell([session.name]);
  }

  /** Sends the states of replicas to the devices, if they have changed. @param {string[]} names */
  tell(names, hasNewFeeds = false) {
    if (this.devices.size === 0) return;
    const replicas = names.flatMap((name) => {
      const listed = this.#listed(name);
      // An unchecked entry may count too few records.
      if (!this.#isChecked && !(listed && this.#sessions.get(name)?.isLoaded)) return [];
      const told = JSON.stringify(listed ?? null);
      return this.#told.get(name) === told ? [] : (this.#told.set(name, told), [[name, listed]]);
    });
    if (replicas.length === 0 && !hasNewFeeds) return;
    for (const device of this.devices.values()) device.post({ news: { id: device.id, replicas, feeds: this.#feedsOf(device) } });
  }

  /**
   * Closes the device in all tabs, so that its token is no longer used.
   *
   * @param {(device: Handle) => boolean} [isMeant]
   * @param {import("../error.js").SentError} [error]
   */
  dismiss(isMeant = () => true, error) {
    for (const { id, post } of [...this.devices.values()].filter(isMeant)) post({ news: { id, replicas: [], isAll: true, removed: true, error } });
    this.detach(isMeant);
  }

  /** @param {Keeper} keeper */
  #keeping(keeper) {
    return [...this.devices.values()].filter(({ keep }) => keep?.some(({ name }) => name === keeper.name));
  }

  #refuse = (/** @type {Keeper} */ keeper) => this.dismiss((device) => this.#keeping(keeper).includes(device), FOREIGN);

  #givers = (/** @type {Keeper} */ keeper) => {
    return this.#calls.givers(keeper, this.#keeping(keeper).filter(({ callbacks }) => callbacks?.includes("token")), () => ({ name: "token" }));
  };

  /** @param {Handle} device */
  #feedsOf({ keep = [] }) {
    return keep.map(({ name }) => this.#keepers.get(name)?.feed ?? { isUpToDate: false });
  }

  /** @param {string} name @returns {Listed | undefined} */
  #listed(name) {
    const entry = this.#catalogue.entries.get(name);
    if (!entry) return undefined;
    const session = this.#sessions.get(name);
    if (session?.isLoaded) this.#errors.delete(name);
    /** @type {any} */
    const listed = { isOpen: Number(session?.replicas.length) > 0, error: session?.error ?? this.#errors.get(name) };
    for (const field of LISTED) if (entry[field] !== undefined) listed[field] = entry[field];
    if (entry.bookmark === undefined) listed.isUnnamed = true;
    return Object.assign(listed, session?.isLoaded && { pending: session.copy.unsent, refused: session.copy.refused.length });
  }

  /** Updates the catalogue from the files. A crash or an earlier version may have left it out of date. */
  async #check() {
    const catalogue = this.#catalogue;
    const { shared, storage } = this.#hub;
    await Promise.all([catalogue.load(CALL), shared.load()]);
    const outboxes = (await storage.names()).filter((name) => name.endsWith(OUTBOX) && name !== catalogue.name).map((name) => name.slice(0, -OUTBOX.length));
    this.#checkShared(new Set(outboxes));
    const names = new Set([...catalogue.names.filter((name) => !shared.get(name)), ...outboxes]);
    const isUrgent = (/** @type {string} */ name) => Number(!catalogue.entries.get(name)?.stamp || Boolean(catalogue.entries.get(name)?.pending));
    const [slots, { signal }] = [new Slots(CHECKED_AT_ONCE), new AbortController()];
    await Promise.all([...names].sort((a, b) => isUrgent(b) - isUrgent(a)).map((name) => slots.run(signal, () => this.#count(name, 0))));
  }

  /**
   * Marks the replicas whose images disagree with their entries or files, after a crash or a leader of an earlier version.
   *
   * @param {Set<string>} owners the replicas that have their own files
   */
  #checkShared(owners) {
    const { catalogue, shared } = this.#hub;
    for (const [name, { shareId, bookmark }] of catalogue.entries) {
      const image = shared.get(name);
      // Without a stamp, the files are opened, which erases the image.
      if (shareId && owners.has(name)) catalogue.note(name, { isBehind: true, stamp: "" });
      else if (image && image.bookmark !== bookmark) catalogue.note(name, { isBehind: true, ...(bookmark !== undefined && { bookmark: image.bookmark }) });
    }
  }

  /** Brings a replica's entry up to date. Tries again while its outbox cannot be read. @param {string} name @param {number} failures */
  async #count(name, failures) {
    const catalogue = this.#catalogue;
    try {
      const stamp = await this.#outboxes.stamp(name);
      const isToCome = catalogue.entries.get(name)?.isBehind && !catalogue.entries.get(name)?.pending;
      if (stamp === undefined && !this.#sessions.has(name) && !this.#hub.shared.get(name) && !isToCome) catalogue.drop(name);
      if (stamp !== undefined && !catalogue.entries.has(name)) catalogue.note(name, {});
      if (stamp !== undefined && (!stamp || stamp !== catalogue.entries.get(name)?.stamp)) await this.#outboxes.look(name);
      this.#errors.delete(name);
    } catch (error) {
      if (sendError(error).kind === "Closed") return catalogue.drop(name), this.tell([name]);
      catalogue.note(name, {});
      this.#errors.set(name, sendError(error));
      const again = () => (this.devices.size > 0 ? void this.#count(name, failures + 1) : (this.#checked = undefined));
      /** @type {any} */ (setTimeout(again, retryMs(failures))).unref?.();
    }
    this.tell([name]);
  }
}
