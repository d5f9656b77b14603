// One streaming request to `/v1/follow`, whose events are called *notices*. The request restarts when the set of
// streams changes, and each stream resumes after its last notice.

import { Passing } from "../answer.js";
import { fromBase64 } from "../base64.js";
import { eventReader } from "../events.js";
import { hedged } from "./hurry.js";
import { NO_BYTES } from "./records.js";
import { checked, failure } from "./syncing.js";

/** @typedef {import("./syncing.js").Notice} Notice */
/** @typedef {import("./tokens.js").Token} Token */

/**
 * A replica's subscription to its stream, using one token.
 *
 * @typedef {object} Follower
 * @property {string} stream
 * @property {Token} token
 * @property {import("../remote.js").Remote} remote makes requests with that token
 * @property {() => boolean} isOpen false if its replica is closed, and only sends pending records
 * @property {() => boolean} isDownload whether its replica is closed, and has nothing to send
 * @property {() => string} begin drops the notices that are not handled yet, and returns the cursor to read from
 * @property {(notice: Notice) => void} hear
 * @property {(error: unknown) => void} fail
 * @property {string | undefined} [cursor] points after its last notice; undefined before `begin`
 * @property {boolean} [isLarge] whether the stream's backlog is too large for the shared live connection
 * @property {boolean} [isPaused] whether its replica has too many notices to handle
 */

/** Idle timeout. The server sends a keep-alive comment every 15 s. */
const SILENT_MS_MAX = 19_000;
/** A restart waits for a partly received notice, unless no bytes have arrived for this long. */
const FLOWING_MS = 2000;
/** The notice size limit requested for the shared live connection. */
const NOTICE_BYTES_MAX = 64 << 10;
/** HTTP statuses that mean "retry later": the token is at a limit, or cannot be verified now. */
const DELAYING = [429, 503];

export class Connection {
  #link;
  #request = new AbortController();
  /** The followers that get the request's notices, by their streams. @type {Map<string, Follower>} */
  #followers = new Map();
  /** When the request first included a stream that is no longer followed, or Infinity. */
  #unwantedMs = Infinity;
  /** Whether a notice is partly received, and when bytes last arrived. */
  #isPartial = false;
  #heardMs = 0;
  /** Followers for the restart that is waiting for that notice to complete. @type {Follower[] | undefined} */
  #next;
  /** The timer that detects a silent server. It survives restarts, so frequent restarts cannot hide a dead network. @type {any} */
  #silence;
  #failures = 0;

  /** @param {import("./link.js").Link} link */
  constructor(link) {
    this.#link = link;
  }

  /**
   * Restarts the request if its streams differ from `followers`, or schedules that. Returns whether it restarted now.
   *
   * @param {Follower[]} followers
   * @param {number} unwantedMsMax how long streams that are no longer followed may stay in the request
   */
  carry(followers, unwantedMsMax) {
    const nowMs = performance.now();
    const wanted = new Set(followers);
    for (const follower of this.#followers.values()) if (!wanted.has(follower)) this.ignore(follower);
    const staysMs = followers.length > this.#followers.size ? 0 : this.#unwantedMs + unwantedMsMax - nowMs;
    const flowsMs = this.#isPartial && this.#followers.size > 0 ? this.#heardMs + FLOWING_MS - nowMs : 0;
    this.#next = staysMs <= 0 ? followers : undefined;
    if (staysMs > 0 || flowsMs > 0) {
      if (staysMs < Infinity) this.#link.plan(Math.max(staysMs, flowsMs));
      return false;
    }
    void this.#follow(followers);
    return true;
  }

  /** Stops delivering notices to a follower. @param {Follower} follower */
  ignore(follower) {
    this.#next &&= this.#next.filter((other) => other !== follower);
    if (this.#followers.get(follower.stream) !== follower) return;
    this.#followers.delete(follower.stream);
    this.#unwantedMs = Math.min(this.#unwantedMs, performance.now());
  }

  end() {
    this.#request.abort();
    this.#silence = clearTimeout(this.#silence);
    [this.#followers, this.#isPartial, this.#next, this.#unwantedMs] = [new Map(), false, undefined, Infinity];
  }

  /** @param {Follower[]} followers at least one */
  async #follow(followers) {
    this.#request.abort();
    const [link, { signal }] = [this.#link, (this.#request = new AbortController())];
    [this.#followers, this.#isPartial, this.#next, this.#unwantedMs] = [new Map(followers.map((one) => [one.stream, one])), false, undefined, Infinity];
    const first = signerOf(followers);
    const isSlow = first.isLarge || first.isDownload();
    const slots = first.isLarge ? (first.isDownload() ? link.background : link.downloads) : undefined;
    /** @type {any[]} */
    const notices = [];
    const parse = eventReader((notice) => notices.push(notice));
    let isHeard = false;
    const take = (/** @type {Uint8Array} */ piece) => {
      [this.#isPartial, this.#heardMs] = [parse(piece), performance.now()];
      isHeard ||= notices.length > 0;
      this.#take(notices.splice(0), first.token);
    };
    const request = () => {
      if (!this.#silence) this.#watch();
      const body = bodyOf(followers, first);
      return hedged(signal, () => link.hurry.isOn && !isSlow, (signal, win) => {
        return first.remote.request("follow", { method: "POST", body }, undefined, signal, (piece) => win() && piece.length > 0 && take(piece));
      });
    };
    try {
      const answer = await (slots?.run(signal, request) ?? request());
      if (signal.aborted) return;
      if (answer.status === 404) throw failure(answer, "it is too old for replicas, or no `proglog serve`; upgrade it, or check the URL");
      if (answer.status === 401) return this.#refuse(first.token, failure(answer).reason);
      if (DELAYING.includes(answer.status)) first.token.delays++;
      checked(answer);
      if (!isHeard) throw new Passing("the server sends no events; check the URL, and that no proxy holds them back");
      this.#fail(undefined);
    } catch (error) {
      if (!signal.aborted) this.#fail(error);
    }
  }

  /**
   * Delivers the notices that a chunk of the response has completed.
   *
   * @param {any[]} notices
   * @param {Token} token of the request
   */
  #take(notices, token) {
    const { signal } = this.#request;
    this.#watch();
    for (const notice of notices) {
      if (signal.aborted) break;
      this.#failures = 0;
      token.hasWorked = true;
      // An event without a stream means that the request's token is no longer valid.
      if (notice.stream === undefined) this.#refuse(token, notice.error);
      else this.#deliver(notice);
    }
    if (notices.length > 0 && this.#next?.length) void this.#follow(this.#next);
  }

  /** @param {any} notice */
  #deliver(notice) {
    const follower = this.#followers.get(notice.stream);
    if (!follower) return;
    const isLast = notice.status || notice.streamClosed;
    // Leave a delayed stream in `#followers`, so that `ignore` marks the request for a restart. Until then, the server
    // keeps retrying that stream and counts it against its limits.
    if (isLast && !DELAYING.includes(notice.status)) this.#followers.delete(notice.stream);
    if (isLast) this.#link.delete(follower);
    follower.cursor = notice.streamNextOffset ?? follower.cursor;
    follower.hear({ ...notice, frames: notice.frames ? fromBase64(notice.frames) : NO_BYTES, atMs: performance.now() });
    const isLarge = notice.isLarge ?? (follower.isLarge && !notice.upToDate);
    if (isLast || (Boolean(isLarge) === Boolean(follower.isLarge) && !follower.isPaused)) return;
    follower.isLarge = isLarge;
    this.ignore(follower);
    this.#link.plan(0);
  }

  /**
   * Ends a request whose token was rejected. Followers with a different token reconnect.
   *
   * @param {Token} token
   * @param {string} error
   */
  #refuse(token, error) {
    const followers = [...this.#followers.values()].filter((one) => !one.token.text || one.token.text === token.text);
    for (const { stream } of followers) this.#deliver({ stream, status: 401, error });
    this.end();
    this.#link.plan(0);
  }

  /**
   * Schedules a reconnect.
   *
   * @param {unknown} error undefined if the response ended normally
   */
  #fail(error) {
    const [followers, hasNext] = [[...this.#followers.values()], this.#next];
    this.end();
    if (followers.length === 0) return hasNext && this.#link.plan(0);
    for (const follower of followers) {
      follower.cursor = undefined;
      if (error) follower.fail(error);
    }
    this.#link.plan(this.#link.hurry.pauseMs(this.#failures++, error));
  }

  #watch() {
    clearTimeout(this.#silence);
    this.#silence = setTimeout(() => this.#fail(new Passing(`the server has sent nothing for ${SILENT_MS_MAX / 1000} s`)), SILENT_MS_MAX);
  }
}

/** Returns the follower whose token is most likely to be accepted for the request. @param {Follower[]} followers at least one */
function signerOf(followers) {
  const doubt = (/** @type {Follower} */ { token }) => (token.text ? 2 * token.delays + Number(!token.hasWorked) : Infinity);
  return followers.reduce((best, one) => (doubt(one) < doubt(best) ? one : best));
}

/**
 * @param {Follower[]} followers
 * @param {Follower} first the follower whose token authorizes the request
 */
function bodyOf(followers, first) {
  const list = followers.map((follower) => {
    const { stream, token: { text } } = follower;
    return { stream, offset: (follower.cursor ??= follower.begin()), token: text === first.token.text ? undefined : text || undefined };
  });
  return JSON.stringify({ format: "frames", list, bytesMax: first.isLarge ? undefined : NOTICE_BYTES_MAX });
}
