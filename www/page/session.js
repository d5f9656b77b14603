// Holds the token that was pasted into this tab, and the page's permissions.

import { Stored } from "./stored.js";

/** @typedef {"read" | "append" | "create" | "admin"} Right */

/**
 * The answer of `GET /v1/token`. It has no name if the server checks no tokens.
 *
 * @typedef {{ name?: string, is_user?: boolean } & Partial<Record<Right, string[]>>} Grant
 */

/** @type {Stored<string>} */
const stored = new Stored("sessionStorage", "token");

/** Dispatches "logout" when the page loses its token and permissions. */
class Session extends EventTarget {
  #token = stored.get();
  /** The page's permissions. Undefined until login succeeds. @type {Grant | undefined} */
  grant;
  /** Called on a 401. `why` is the server's reason, or empty without a pasted token. @type {(why: string) => void} */
  onRefused = () => {};

  /** The pasted token. Undefined with the browser's HTTP login, or without a login. */
  get token() {
    return this.#token;
  }

  set token(token) {
    this.#token = token;
    stored.set(token);
  }

  logOut() {
    this.token = this.grant = undefined;
    this.dispatchEvent(new Event("logout"));
  }

  /** @returns {Record<string, string>} */
  get headers() {
    return this.#token === undefined ? {} : { authorization: `Bearer ${this.#token}` };
  }

  /** Returns the log names and patterns for which the token has `right`. @param {Right} right */
  patterns(right) {
    return [...(this.grant?.[right] ?? []), ...(this.grant?.admin ?? [])];
  }

  /**
   * Returns whether the token has `right` on a log. Only controls what the page offers; the server enforces rights.
   *
   * @param {Right} right
   * @param {string} name a stream name, or `/` for the log at `/`
   */
  allows(right, name) {
    const covers = (/** @type {string} */ it) => it === name || it === "*" || (name !== "/" && it.endsWith("*") && name.startsWith(it.slice(0, -1)));
    return this.patterns(right).some(covers);
  }
}

export const session = new Session();
