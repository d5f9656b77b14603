// One connection to a server, and one token, for any number of replicas.

import { Passing } from "../answer.js";
import { retryMs } from "../sending.js";
import { varied } from "../waiting.js";
import { NO_BYTES } from "./records.js";
import { checked, failure } from "./syncing.js";

/** @typedef {import("../answer.js").Answer} Answer */
/** @typedef {import("./session.js").Session} Session */

/** The server sends a comment every 15 s. */
export const SILENT_MS_MAX = 40_000;
/** The connection is not read while a replica has more notices than this to handle. */
const NOTICES_MAX = 64;

export class Link {
  /** The replicas that it follows. @type {Set<Session>} */
  sessions = new Set();
  #givers;
  /** @type {Promise<string | undefined> | undefined} */
  #token;
  /** Counts the tokens that were of no use, so that the next one comes from another tab or replica. */
  #turn = 0;
  #connection = new AbortController();
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #timer;
  #dueMs = Infinity;
  #failures = 0;

  /** @param {Session} [owner] the only replica whose token it uses */
  constructor(owner) {
    this.#givers = owner ? [owner] : this.sessions;
  }

  /** Returns the headers of a request. */
  async headers() {
    const givers = [...this.#givers].flatMap((session) => session.givers("token"));
    const asked = (this.#token ??= givers[this.#turn % givers.length]?.([]));
    try {
      const token = await asked;
      return token ? { authorization: `Bearer ${token}` } : {};
    } catch (error) {
      this.#forget(asked);
      throw error;
    }
  }

  /**
   * Makes a request. If a token that was used before is refused, repeats it with a new one.
   *
   * @template {Answer} A
   * @param {() => Promise<A>} request
   * @returns {Promise<A>}
   */
  async authorized(request) {
    const old = this.#token;
    const answer = await request();
    if (answer.status !== 401) return answer;
    this.#forget(old ?? this.#token);
    return old ? this.authorized(request) : answer;
  }

  /** Makes the next request ask for a token. */
  renew() {
    this.#forget(this.#token);
  }

  /** Connects again, unless that is due earlier. @param {number} ms */
  restart(ms) {
    const dueMs = performance.now() + ms;
    if (dueMs >= this.#dueMs) return;
    clearTimeout(this.#timer);
    this.#dueMs = dueMs;
    this.#timer = setTimeout(() => this.#follow(), varied(ms));
  }

  /** @param {Session} session */
  leave(session) {
    if (!this.sessions.delete(session)) return;
    if (this.sessions.size > 0) return this.restart(0);
    this.#failures = 0;
    this.#token = undefined;
    this.#disconnect();
  }

  /** @param {unknown} token */
  #forget(token) {
    if (token !== this.#token) return;
    this.#token = undefined;
    this.#turn++;
  }

  #disconnect() {
    clearTimeout(this.#timer);
    this.#dueMs = Infinity;
    this.#connection.abort();
  }

  async #follow() {
    this.#disconnect();
    const { signal } = (this.#connection = new AbortController());
    const feeds = new Map([...this.sessions].map((session) => [session.stream, session.connect()]));
    const body = JSON.stringify({ format: "frames", streams: Object.fromEntries([...feeds].map(([stream, { cursor }]) => [stream, cursor])) });
    const decoder = new TextDecoder();
    let [rest, isHeard] = ["", false];
    const take = async (/** @type {Uint8Array} */ piece) => {
      const lines = decoder.decode(piece, { stream: true }).split("\n");
      lines[0] = rest + lines[0];
      rest = lines.pop() ?? "";
      for (const line of lines) {
        if (!line.startsWith("data:")) continue;
        const notice = JSON.parse(line.slice(5));
        const feed = feeds.get(notice.stream);
        // An event without a stream says that the token has ended.
        if (!feed) this.renew();
        if (notice.status || notice.streamClosed) feeds.delete(notice.stream);
        [isHeard, this.#failures] = [true, 0];
        feed?.hear({ ...notice, frames: notice.frames ? fromBase64(notice.frames) : NO_BYTES, atMs: performance.now() });
      }
      while (!signal.aborted && [...feeds.values()].some(({ notices }) => notices.length > NOTICES_MAX)) {
        await new Promise((resolve) => setTimeout(resolve, 1));
      }
    };
    let waitMs = 0;
    try {
      const [{ remote }] = /** @type {[Session]} */ ([...this.sessions]);
      const answer = await this.authorized(() => remote(this).request("follow", { method: "POST", body }, SILENT_MS_MAX, signal, take));
      if (answer.status === 404) throw failure(answer, "it is too old for replicas, or no `proglog serve`; upgrade it, or check the URL");
      checked(answer);
      if (!isHeard) throw new Passing("the server sends no events; check the URL, and that no proxy holds them back");
      // Each replica whose stream has ended asks for a connection itself.
      if (feeds.size === 0) return;
    } catch (error) {
      if (!signal.aborted) feeds.forEach(({ fail }) => fail(error));
      if (error instanceof Passing) ({ waitMs } = error);
    }
    if (!signal.aborted) this.restart(retryMs(this.#failures++) + 2 * waitMs);
  }
}

/** @param {string} base64 @returns {import("./records.js").Bytes} */
function fromBase64(base64) {
  const native = /** @type {any} */ (Uint8Array).fromBase64?.(base64);
  if (native) return native;
  const text = atob(base64);
  const bytes = new Uint8Array(text.length);
  for (let n = 0; n < text.length; n++) bytes[n] = text.charCodeAt(n);
  return bytes;
}
