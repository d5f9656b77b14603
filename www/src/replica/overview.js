// Reports the state of all replicas, open or closed, to the tabs that have a `Device` open. device.js receives the reports.

import { sendError } from "../error.js";
import { retryMs } from "../sending.js";
import { CALL } from "./open_files.js";
import { OUTBOX } from "./session.js";

/** @typedef {import("./session.js").Handle} Handle */

/**
 * A replica's state, as reported to a device.
 *
 * @typedef {Omit<import("./catalogue.js").Entry, "stamp"> & { isOpen: boolean, error: import("../error.js").SentError | undefined }} Listed
 */

export class Overview {
  /** @type {Map<string, Handle>} */
  devices = new Map();
  #catalogue;
  #sessions;
  #outboxes;
  /** Resolves once the catalogue has been checked against the files. @type {Promise<void> | undefined} */
  #checked;
  /** Why outboxes could not be read, by name. @type {Map<string, import("../error.js").SentError>} */
  #errors = new Map();
  /** The JSON last sent to the devices, by replica name. @type {Map<string, string>} */
  #told = new Map();

  /**
   * @param {import("./catalogue.js").Catalogue} catalogue
   * @param {Map<string, import("./session.js").Session>} sessions
   * @param {Pick<import("./open_files.js").Storage, "names" | "stamp"> & { look: (name: string) => Promise<void> }} outboxes `stamp` and
   *   `look` take the name of a replica. `look` counts its pending records
   */
  constructor(catalogue, sessions, outboxes) {
    this.#catalogue = catalogue;
    this.#sessions = sessions;
    this.#outboxes = outboxes;
  }

  /** Sends the list of all replicas to a device, then resolves to true. @param {Handle} device */
  async attach(device) {
    this.devices.set(device.id, device);
    const checked = (this.#checked ??= this.#check());
    checked.catch(() => (this.#checked = undefined));
    await checked;
    const replicas = Array.from(this.#catalogue.entries.keys(), (name) => [name, this.#listed(name)]);
    this.#told.clear();
    device.post({ news: { id: device.id, replicas, isAll: true } });
    return true;
  }

  /** Sends a replica's state to the devices, if it has changed. @param {string} name */
  tell(name) {
    if (this.devices.size === 0) return;
    const listed = this.#listed(name);
    const told = JSON.stringify(listed ?? null);
    if (this.#told.get(name) === told) return;
    this.#told.set(name, told);
    for (const { id, post } of this.devices.values()) post({ news: { id, replicas: [[name, listed]] } });
  }

  /** Closes the device in all tabs, so that its token is no longer used. */
  dismiss() {
    for (const { id, post } of this.devices.values()) post({ news: { id, replicas: [], isAll: true, removed: true } });
    this.devices.clear();
  }

  /** @param {string} name @returns {Listed | undefined} */
  #listed(name) {
    const [entry, session] = [this.#catalogue.entries.get(name), this.#sessions.get(name)];
    if (!entry) return undefined;
    const { stamp, ...listed } = entry;
    if (session?.isLoaded) this.#errors.delete(name);
    const counts = session?.isLoaded && { pending: session.copy.unsent, refused: session.copy.refused.length };
    return { ...listed, ...counts, isOpen: Number(session?.replicas.length) > 0, error: session?.error ?? this.#errors.get(name) };
  }

  /** Updates the catalogue from the files. A crash or an earlier version may have left it out of date. */
  async #check() {
    const catalogue = this.#catalogue;
    await catalogue.load(CALL);
    const outboxes = (await this.#outboxes.names()).filter((name) => name.endsWith(OUTBOX) && name !== catalogue.name);
    const names = new Set([...catalogue.entries.keys(), ...outboxes.map((name) => name.slice(0, -OUTBOX.length))]);
    const isUrgent = (/** @type {string} */ name) => Number(!catalogue.entries.get(name)?.stamp || Boolean(catalogue.entries.get(name)?.pending));
    for (const name of [...names].sort((a, b) => isUrgent(b) - isUrgent(a))) await this.#count(name, 0);
  }

  /** Brings a replica's entry up to date. Tries again while its outbox cannot be read. @param {string} name @param {number} failures */
  async #count(name, failures) {
    const catalogue = this.#catalogue;
    try {
      const stamp = await this.#outboxes.stamp(name);
      if (stamp === undefined && !this.#sessions.has(name)) catalogue.drop(name);
      if (stamp !== undefined && !catalogue.entries.has(name)) catalogue.note(name, {});
      if (stamp !== undefined && (!stamp || stamp !== catalogue.entries.get(name)?.stamp)) await this.#outboxes.look(name);
      this.#errors.delete(name);
    } catch (error) {
      if (sendError(error).kind === "Closed") return catalogue.drop(name), this.tell(name);
      catalogue.note(name, {});
      this.#errors.set(name, sendError(error));
      const again = () => (this.devices.size > 0 ? void this.#count(name, failures + 1) : (this.#checked = undefined));
      /** @type {any} */ (setTimeout(again, retryMs(failures))).unref?.();
    }
    this.tell(name);
  }
}
