// Shares the few connections that a browser allows to a server among any number of replicas.
//
// One *live* connection carries the notices of all streams. A stream with a large backlog moves to its own connection
// until it has caught up, and a device's downloads share one. Few large transfers run at a time, because a browser allows
// only six connections.

import { Slots } from "../waiting.js";
import { Connection } from "./connection.js";
import { Hurry } from "./hurry.js";
import { Source } from "./tokens.js";

/** @typedef {import("./connection.js").Follower} Follower */

/** Transfers above this size need a slot in `downloads` or `uploads`. */
export const LARGE_BYTES = 64 << 10;
const LARGE_AT_ONCE = 2;
/** The server's limits for one request. */
const STREAMS_MAX = 1000;
const TOKENS_BYTES_MAX = 1 << 20;
const NAME_BYTES_MAX = 1024;
/** How long an unfollowed stream may stay in a request before the request is restarted without it. */
const TIDIED_AFTER_MS = 1000;

export class Link {
  /** The replicas that are connected. @type {Set<import("./session.js").Session>} */
  sessions = new Set();
  shared = new Source();
  downloads = new Slots(LARGE_AT_ONCE);
  /** For large streams that a device downloads, so that they do not hold up the open ones. */
  background = new Slots(1);
  uploads = new Slots(LARGE_AT_ONCE);
  /** In order of arrival. At a server limit, open replicas have priority, and then earlier followers. @type {Set<Follower>} */
  #followers = new Set();
  /** @type {Map<string, Connection>} */
  #connections = new Map();
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #timer;
  #dueMs = Infinity;
  /** The earliest time of the next reconnect. Each reconnect delays the next by 1 ms per stream that it rereads. */
  #calmMs = 0;
  /** A new link is in a hurry too, since a page that is shown may be a new leader. */
  hurry = new Hurry();

  /**
   * @param {Follower} follower
   * @param {number} ms the maximum delay before connecting, which lets several followers share one request
   */
  add(follower, ms) {
    this.#followers.add(follower);
    this.plan(ms);
  }

  /** @param {Follower} follower */
  delete(follower) {
    if (!this.#followers.delete(follower)) return;
    this.#connections.forEach((connection) => connection.ignore(follower));
    if (this.#followers.size === 0) this.#arrange();
    else this.plan(follower.isLarge ? 0 : TIDIED_AFTER_MS);
  }

  /** Assigns followers to connections within `ms`, but not before `#calmMs`. @param {number} ms */
  plan(ms) {
    const nowMs = performance.now();
    const dueMs = Math.max(nowMs + ms, this.#calmMs);
    if (dueMs >= this.#dueMs) return;
    clearTimeout(this.#timer);
    this.#dueMs = dueMs;
    this.#timer = setTimeout(() => this.#arrange(), dueMs - nowMs);
  }

  #arrange() {
    clearTimeout(this.#timer);
    this.#dueMs = Infinity;
    const groups = this.#groups();
    for (const [key, connection] of this.#connections) {
      if (!groups.has(key) && this.#connections.delete(key)) connection.end();
    }
    for (const [key, followers] of groups) {
      const connection = this.#connections.get(key) ?? new Connection(this);
      this.#connections.set(key, connection);
      if (connection.carry(followers, TIDIED_AFTER_MS)) this.#calmMs = Math.max(this.#calmMs, performance.now() + followers.length - 1);
    }
  }

  /** Returns the followers of each connection. */
  #groups() {
    /** @type {Map<string, Follower[]>} */
    const groups = new Map();
    let [live, count, bytes] = [0, 0, 0];
    for (const follower of [...this.#followers].sort((a, b) => Number(b.isOpen()) - Number(a.isOpen()))) {
      const { stream, token, isLarge, isPaused } = follower;
      if (isPaused) continue;
      if (++count > STREAMS_MAX || (bytes += token.text?.length ?? 0) > TOKENS_BYTES_MAX) [live, count, bytes] = [live + 1, 1, 0];
      // Give an overlong stream name its own connection, because the server would reject the whole request.
      const isInvalid = stream.length > NAME_BYTES_MAX / 3 && new TextEncoder().encode(stream).length > NAME_BYTES_MAX;
      const key = isLarge || isInvalid ? `alone ${stream}` : `${follower.isDownload() ? "downloads" : "live"} ${live}`;
      if (!groups.get(key)?.push(follower)) groups.set(key, [follower]);
    }
    return groups;
  }
}
