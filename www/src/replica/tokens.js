// Selects the token for a replica's requests. All replicas of a server share one token. If the server rejects it for a
// stream, that stream's replica switches to its own token. Replicas without a `user` share none; see owners.js.

import { Passing } from "../answer.js";
import { Remote } from "../remote.js";
import { within } from "../waiting.js";

/** @typedef {() => Promise<string | undefined>} Giver runs an application's `token` callback */
/** @typedef {{ text: string | undefined, source: Source, asker: Signer, hasWorked: boolean, delays: number }} Token */

/** If a `token` callback takes longer than this, the next replica that needs a token calls its own callback. */
export const PATIENCE_MS = 500;
/** The maximum token size that the server accepts. */
const TOKEN_BYTES_MAX = 32 << 10;

/** Caches a token until the server rejects it. */
export class Source {
  /** @type {Token | undefined} */
  token;
  /** Resolves when the latest `token` callback finishes or times out. @type {Promise<unknown> | undefined} */
  #asking;

  /** @param {() => Promise<Token>} ask */
  async take(ask) {
    while (!this.token && this.#asking) await this.#asking;
    if (this.token) return this.token;
    const asked = ask().then((token) => (this.token ??= token));
    const done = () => (this.#asking = undefined);
    this.#asking = within({ signals: [], ms: PATIENCE_MS }, () => asked).then(done, done);
    return asked;
  }
}

export class Signer {
  #givers;
  #borrowed;
  #check;
  #own = new Source();
  #source;
  /** Counts token failures, to rotate through the tabs' callbacks. */
  #turn = 0;

  /**
   * @param {Source} shared
   * @param {() => Giver[]} givers this replica's `token` callbacks
   * @param {() => Giver[]} borrowed the callbacks of the server's other replicas, used if this replica has none
   * @param {(text: string, isBorrowed: boolean) => Promise<string | undefined> | string} check returns the token to use, or throws
   */
  constructor(shared, givers, borrowed, check) {
    this.#source = shared;
    this.#givers = givers;
    this.#borrowed = borrowed;
    this.#check = check;
  }

  /** @throws {Passing} */
  take(source = this.#source) {
    return source.take(async () => {
      const own = this.#givers();
      const givers = own.length > 0 ? own : this.#borrowed();
      try {
        const given = await textFrom(givers[this.#turn % givers.length]);
        const text = given && (await this.#check(given, own.length === 0));
        return { text, source, asker: this, hasWorked: false, delays: 0 };
      } catch (error) {
        this.#turn++;
        throw error;
      }
    });
  }

  /**
   * Makes a request. If the token is rejected and another might work, retries with that one.
   *
   * @param {string} url
   * @param {(remote: Remote) => Promise<import("../answer.js").Answer>} request
   * @returns {Promise<import("../answer.js").Answer>}
   */
  async request(url, request) {
    const token = await this.take();
    const answer = await request(remoteOf(url, token));
    return this.note(token, answer.status) ? this.request(url, request) : answer;
  }

  /**
   * Records the response status for a token. Returns whether to retry at once with another token.
   *
   * @param {Token} token
   * @param {number} [status]
   */
  note(token, status) {
    const { source, asker, hasWorked } = token;
    if (status !== 401) token.hasWorked = true;
    if (status !== 401 && status !== 403) return false;
    const [isShared, hasOwn] = [source !== this.#own, this.#givers().length > 0];
    // Discard the token, unless it is shared and got a 403: it may still work for the other streams.
    if (source.token === token && (status === 401 || !isShared || !token.text)) source.token = undefined;
    this.#turn++;
    if (status === 401 && hasWorked) return true;
    if (hasOwn) this.#source = this.#own;
    return isShared && hasOwn && (status === 403 || asker !== this);
  }
}

/** @param {Giver | undefined} giver @throws {Passing} */
export async function textFrom(giver) {
  try {
    const text = await giver?.();
    // Reject an invalid token here: it would fail all replicas' requests, and leak in the error from `Headers`.
    if (text && (text.length > TOKEN_BYTES_MAX || /[^\t -~\x80-\xff]/.test(text.trim()))) throw new Error("HTTP does not allow its result; check the token for line breaks, and its length");
    return text?.trim();
  } catch (error) {
    throw new Passing(`the function \`token\` has failed: ${/** @type {Error} */ (error).message}`);
  }
}

/** @param {string} url @param {Pick<Token, "text">} token */
export function remoteOf(url, { text }) {
  return new Remote(url, text ? { authorization: `Bearer ${text}` } : {}, "token");
}
