// The token that was pasted into this tab, and what the page's requests may do.

import { Stored } from "./stored.js";

/** @typedef {"read" | "append" | "create" | "admin"} Right */

/**
 * The answer of `GET /v1/token`. It has no name if the server checks no tokens.
 *
 * @typedef {{ name?: string, is_user?: boolean } & Partial<Record<Right, string[]>>} Grant
 */

/** @type {Stored<string>} */
const stored = new Stored("sessionStorage", "token");

class Session {
  #token = stored.get();
  /** Undefined until the server has accepted the page's requests. @type {Grant | undefined} */
  grant;
  /** Called when the server refuses the token, with its reason if the token was pasted. @type {(why: string) => void} */
  onRefused = () => {};

  /** The pasted token. Undefined with the browser's HTTP login, or without a login. */
  get token() {
    return this.#token;
  }

  set token(token) {
    this.#token = token;
    stored.set(token);
  }

  /** @returns {Record<string, string>} */
  get headers() {
    return this.#token === undefined ? {} : { authorization: `Bearer ${this.#token}` };
  }

  /** Returns the names and patterns of the logs to which the token has a right. @param {Right} right */
  patterns(right) {
    return [...(this.grant?.[right] ?? []), ...(this.grant?.admin ?? [])];
  }

  /**
   * Returns whether to offer an action. The server checks the right again.
   *
   * @param {Right} right
   * @param {string} name a stream's, or `/` for the log at `/`
   */
  allows(right, name) {
    const covers = (/** @type {string} */ it) => it === name || it === "*" || (name !== "/" && it.endsWith("*") && name.startsWith(it.slice(0, -1)));
    return this.patterns(right).some(covers);
  }
}

export const session = new Session();
