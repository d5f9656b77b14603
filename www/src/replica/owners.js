// Binds the replicas of an application that gives no `user` to the users of their tokens, so that the next person on a
// device can neither read nor send them.
//
// A replica or kept prefix belongs to the first user whose token is given for it. A JWT names its user. For any other
// token, the server names the user, and the token's hash stands in until then. The catalogue stores only hashes.

import { Passing, isTemporary } from "../answer.js";
import { fromBase64 } from "../base64.js";
import { ProglogError } from "../error.js";
import { isLate, within } from "../waiting.js";
import { CALL } from "./open_files.js";
import { FEED, nameOf, serverOf } from "./options.js";
import { join, textOf } from "./records.js";
import { failure } from "./syncing.js";
import { PATIENCE_MS, remoteOf, textFrom } from "./tokens.js";

/** @typedef {import("./hub.js").Target} Target */

/** The catalogue's entry for the owners of kept prefixes. Like the entries for tokens, it ends in `FEED` because it is no replica. */
const PREFIXES = `prefixes${FEED}`;
/** Tells a secret from the text of an error, which a `token` function may return by mistake. */
const SECRET = /^[\w.~+/=-]{16,}$/;
const ANSWERED_MS_MAX = 20_000;
export const FOREIGN = /** @type {const} */ ({
  kind: "Refused",
  message: "this device's copy belongs to another user than the token; log in, give each person the option `user`, or call `Replica.removeAll` at logout",
});

export class Owners {
  #catalogue;
  #storage;
  #calls;
  /** The running requests for a token's user, by the token's hash. @type {Map<string, Promise<void>>} */
  #asking = new Map();

  /**
   * @param {import("./catalogue.js").Catalogue} catalogue
   * @param {import("./open_files.js").Storage} storage
   * @param {import("./calls.js").Calls} calls
   */
  constructor(catalogue, storage, calls) {
    this.#catalogue = catalogue;
    this.#storage = storage;
    this.#calls = calls;
  }

  /**
   * Checks a tab's token before the tab gets any records. Passes if the callback fails, as during an offline start.
   *
   * @param {Target} target
   * @param {import("./session.js").Handle} handle has the `token` callback
   * @param {() => boolean} isThere see `#admit`
   * @param {boolean} isHeld whether the replica is disconnected, so that no request will bind it
   * @returns {Promise<string | undefined>} the token, if the target has an owner
   * @throws {ProglogError} "Refused", or "Unavailable" if only the server can tell whose token it is
   */
  async open(target, handle, isThere, isHeld) {
    await this.#load();
    const isOwned = this.#of(target).length > 0;
    if (!isOwned && !isHeld) return undefined;
    const call = async (/** @type {Target} */ caller) => this.#calls.givers(caller, [handle], () => ({ name: "token" }))[0]?.();
    const admit = async () => {
      // A device may have no token for a deleted stream.
      const prefix = handle.keep?.find(({ name, url }) => name !== target.name && target.url.startsWith(url));
      const given = await call(target).then((text) => text || (prefix && call(prefix))).catch(() => null);
      if (given === null) return undefined;
      const text = await textFrom(async () => given).catch(() => undefined);
      const isAdmitted = text ? await this.#admit(target, text, isThere, false).catch(({ message }) => {
        throw new ProglogError("Unavailable", `only the server can tell whether this device's copy belongs to the token's user: ${message}`);
      }) : !isOwned;
      if (!isAdmitted) throw new ProglogError(FOREIGN.kind, FOREIGN.message);
      return text;
    };
    return isOwned ? admit() : void (await isLate(within({ signals: [], ms: PATIENCE_MS }, admit)));
  }

  /**
   * Checks a token before it is sent, and returns it.
   *
   * @param {Target} target
   * @param {string} text
   * @param {AbortSignal} ended
   * @param {() => void} [refuse] closes the target in the tabs, which may have opened it without a token. Without it,
   *   another user's token is only left out
   * @throws {Passing}
   */
  async check(target, text, ended, refuse) {
    if (await this.#admit(target, text, () => !ended.aborted, true)) return text;
    if (!refuse) return undefined;
    if (!ended.aborted) refuse();
    throw Object.assign(new Passing(), FOREIGN);
  }

  /**
   * Returns whether a token may be used for a replica or prefix. If that has no owner yet, the token's user becomes it.
   *
   * @param {Target} target
   * @param {string} text the token
   * @param {() => boolean} isThere false once the target is closed, because it may have been removed
   * @param {boolean} isToSend whether the token is about to be sent. If not, the server is asked only to tell two tokens apart
   * @throws {Passing} if the server has to name the token's user, and cannot be reached
   */
  async #admit(target, text, isThere, isToSend) {
    const [catalogue, user] = [this.#catalogue, userIn(text)];
    const [id] = await Promise.all([nameOf(user ?? `${serverOf(target.url)} ${text}`), this.#load()]);
    const isForeign = () => this.#of(target).some((owner) => owner !== this.#resolve(id));
    let error;
    if (!user && !catalogue.entries.get(id + FEED)?.owner && (isToSend || isForeign())) {
      const asked = this.#asking.get(id) ?? this.#ask(target.url, text, id).finally(() => this.#asking.delete(id));
      this.#asking.set(id, asked);
      await asked.catch((reason) => (error = reason));
    }
    const isNamed = Boolean(user ?? catalogue.entries.get(id + FEED)?.owner);
    if ((isNamed || SECRET.test(text)) && isThere() && !isForeign()) await this.#bind(target, id);
    if (error) throw error;
    // A token that the server knows no user for gets nothing from it.
    return !isForeign() || (!isNamed && isToSend);
  }

  async #load() {
    const catalogue = this.#catalogue;
    if (!catalogue.isLoaded && (await this.#storage.stamp(catalogue.name)) !== undefined) await catalogue.load(CALL);
  }

  /** Returns the user that a token's hash stands for, "" if the server knows none, or else `id` itself. @param {string} id */
  #resolve(id) {
    return this.#catalogue.entries.get(id + FEED)?.owner ?? id;
  }

  /** Returns the owners of a target, and of the replicas and prefixes that overlap it. @param {Target} target */
  #of({ name, url }) {
    const [{ entries }, isPrefix] = [this.#catalogue, name.endsWith(FEED)];
    const prefixes = Object.entries(entries.get(PREFIXES)?.owners ?? {}).filter(([prefix]) => url.startsWith(prefix) || (isPrefix && prefix.startsWith(url)));
    const replicas = isPrefix ? [...entries.values()].filter((entry) => entry.url?.startsWith(url)) : [entries.get(name)];
    return [...prefixes.map(([, owner]) => owner), ...replicas.map((entry) => entry?.owner)].flatMap((owner) => (owner && this.#resolve(owner)) || []);
  }

  /** @param {Target} target @param {string} owner */
  async #bind(target, owner) {
    const [catalogue, { name, url }] = [this.#catalogue, target];
    const isPrefix = name.endsWith(FEED);
    if (isPrefix) catalogue.note(PREFIXES, { owners: { ...catalogue.entries.get(PREFIXES)?.owners, [url]: owner } });
    else if (this.#of(target).length === 0) catalogue.note(name, { url, owner });
    else return;
    // Ignore errors: a full disk must not prevent reading, and the next append saves the entry again.
    await catalogue.save(CALL, isPrefix ? PREFIXES : name).catch(() => {});
  }

  /** Asks the server for the user of a token that is no JWT, and stores the response. @param {string} url @param {string} text @param {string} id */
  async #ask(url, text, id) {
    const { entries } = this.#catalogue;
    /** @type {Uint8Array[]} */
    const pieces = [];
    const answer = await remoteOf(`${url}*`, { text }).request("token", {}, ANSWERED_MS_MAX, new AbortController().signal, (piece) => pieces.push(piece));
    if (isTemporary(answer.status)) throw failure(answer);
    const { name, is_user } = jsonIn(join(pieces)) ?? {};
    // The prefix is that of `tenant` in the server's short-lived tokens.
    const owner = typeof name === "string" ? await nameOf(JSON.stringify(is_user ? ["", name] : [`token:${name}`, ""])) : "";
    // A logout replaces the entries.
    if (entries === this.#catalogue.entries) this.#catalogue.note(id + FEED, { owner });
  }
}

/**
 * Identifies the user of a JWT, without checking the signature. A short-lived token that was exchanged for a provider's
 * JWT has that JWT's issuer and subject as its `tenant`. A name that a backend has chosen is the same person whichever
 * token the backend has, although the server tells those apart.
 *
 * @param {string} token
 */
function userIn(token) {
  try {
    const [, claims = ""] = /^[\w-]+\.([\w-]+)\.[\w-]*$/.exec(token) ?? [];
    const { iss, sub = "", tenant } = jsonIn(fromBase64(claims.replace(/-/g, "+").replace(/_/g, "/")));
    const issuer = iss === undefined ? tenant : `jwt:${iss} ${sub}`;
    return JSON.stringify([sub && `${issuer}`.startsWith("token:") ? "" : issuer, `${sub}`]);
  } catch {
    return undefined;
  }
}

/** @param {import("./records.js").Bytes} bytes */
function jsonIn(bytes) {
  try {
    return JSON.parse(textOf(bytes));
  } catch {
    return undefined;
  }
}
