// Shares the awareness of a Yjs document through a stream that keeps its records only for minutes.
//
// States are sent by plain POST, so that they cannot go stale in an outbox. They are received through a replica, to
// share the other replicas' connection. A record is one byte, ARRIVED or CHANGED, followed by an awareness update.

import { Replica } from "proglog/replica";
import { applyAwarenessUpdate, encodeAwarenessUpdate, removeAwarenessStates } from "y-protocols/awareness";

import { NEW_TOKEN } from "../replica/options.js";
import { attempt } from "../replica/status.js";
import { pause, within } from "../waiting.js";

/** @typedef {import("y-protocols/awareness").Awareness} Awareness */
/** @typedef {import("proglog/replica").Options} Options */

/** The sender has just connected, and asks the others for their states. */
const ARRIVED = 1;
const CHANGED = 0;
const TYPE = "application/octet-stream";
const RETENTION = { retainBytes: 64 << 10, retainSeconds: 60 };
/** The pause after each post. Changes during it are sent as one. */
const PAUSE_MS = 50;
/** The pause doubles with each failure, up to the interval at which an awareness renews its state. */
const PAUSE_MS_MAX = 15_000;
const POST_MS_MAX = 10_000;
const TOKEN_MS_MAX = 20_000;

/** Returns whether a replica is receiving records, even if sending is stuck. @param {Replica["status"]} status */
export function follows({ state, isStuck }) {
  return state === "live" || Boolean(isStuck);
}

export class Presence {
  #url;
  #awareness;
  #token;
  #onError;
  #onConnectionError;
  #opened;
  /** The cached token, cleared when the server rejects it. @type {string | undefined} */
  #bearer;
  #isLive = false;
  #closed = new AbortController();
  #isPosting = false;
  /** How many posts in a row have failed. Others' states still arrive. */
  #failures = 0;
  #hasPosted = false;
  /** The kind of the next record to post, if one is due. @type {number | undefined} */
  #due;

  /**
   * @param {string} url
   * @param {Awareness} awareness
   * @param {Pick<Options, "token" | "user" | "directory" | "memory" | "revive">} access
   * @param {(error: unknown) => void} onError
   * @param {(error: Error) => void} onConnectionError
   */
  constructor(url, awareness, access, onError, onConnectionError) {
    this.#url = url;
    this.#awareness = awareness;
    this.#token = access.token;
    this.#onError = onError;
    this.#onConnectionError = onConnectionError;
    awareness.on("update", this.#onUpdate);
    globalThis.addEventListener?.("pagehide", this.#leave);
    this.#opened = this.#open(access).catch(onError);
  }

  async close() {
    this.#leave();
    this.#closed.abort();
    this.#setLive(false);
    this.#awareness.off("update", this.#onUpdate);
    globalThis.removeEventListener?.("pagehide", this.#leave);
    await (await this.#opened)?.close();
  }

  /** @param {Pick<Options, "token" | "user" | "directory" | "memory" | "revive">} access */
  async #open(access) {
    const replica = await Replica.open(this.#url, { ...access, type: TYPE, create: RETENTION });
    let last = -1n;
    replica.subscribe(({ reset, confirmed }) => {
      const newest = confirmed.at(-1)?.offset ?? -1n;
      // A stream that was truncated or replaced uses its offsets again.
      if (reset && newest < last) {
        last = newest;
        if (this.#isLive) this.#announce(ARRIVED);
        return;
      }
      // Skip records from before this connection, because their senders may have left.
      if (this.#isLive) for (const { offset = 0n, value } of confirmed) if (offset > last) this.#receive(value);
      last = confirmed.at(-1)?.offset ?? last;
    });
    const onStatus = () => {
      const { error } = replica.status;
      this.#setLive(follows(replica.status) && !this.#closed.signal.aborted);
      if (error?.kind === "Refused") this.#onError(this.#explain(error));
      else if (error && error.kind !== "Closed") this.#onConnectionError(this.#explain(error));
    };
    replica.onStatus(onStatus);
    onStatus();
    return replica;
  }

  /** @param {boolean} isLive */
  #setLive(isLive) {
    if (isLive === this.#isLive) return;
    this.#isLive = isLive;
    if (isLive) return this.#announce(ARRIVED);
    const others = [...this.#awareness.getStates().keys()].filter((client) => client !== this.#awareness.clientID);
    removeAwarenessStates(this.#awareness, others, this);
  }

  /** @param {Uint8Array | undefined} record */
  #receive(record) {
    if (!record) return;
    try {
      applyAwarenessUpdate(this.#awareness, record.subarray(1), this);
    } catch (error) {
      return this.#onError(error);
    }
    if (record[0] === ARRIVED) this.#announce(CHANGED);
  }

  /** @param {number} kind */
  #announce(kind) {
    this.#due ||= kind;
    // Advance the state's clock. Peers that have dropped the state would ignore it with the old clock.
    this.#awareness.setLocalState(this.#awareness.getLocalState());
  }

  /** @param {Record<"added" | "updated" | "removed", number[]>} clients */
  #onUpdate = ({ added, updated, removed }) => {
    if (![...added, ...updated, ...removed].includes(this.#awareness.clientID)) return;
    this.#due ??= CHANGED;
    if (!this.#isPosting) void this.#postDue();
  };

  async #postDue() {
    this.#isPosting = true;
    while (this.#due !== undefined && this.#isLive) {
      const kind = this.#due;
      this.#due = undefined;
      try {
        await this.#post(kind, this.#awareness.getStates());
        this.#failures = 0;
        this.#hasPosted = true;
      } catch (error) {
        this.#due ||= kind;
        const isFirst = this.#failures++ === 0;
        // A viewer that may only read, because of its token or a proxy, is still connected.
        const isViewer = [403, 405].includes(/** @type {{ status: number }} */ (error)?.status) && !this.#hasPosted;
        if (isFirst && this.#isLive && !isViewer) attempt(() => this.#onConnectionError(this.#explain(error)));
      }
      await pause(Math.min(PAUSE_MS * 2 ** this.#failures, PAUSE_MS_MAX), this.#closed.signal);
    }
    this.#failures = 0;
    this.#isPosting = false;
  }

  #leave = () => {
    // If this fails, the others drop the state after 30 s.
    if (this.#isLive) this.#post(CHANGED, new Map()).catch(() => {});
  };

  /**
   * Posts this client's state. If the cached token is rejected, tries once more with a new one.
   *
   * @param {number} kind
   * @param {Map<number, any>} states
   * @returns {Promise<void>}
   */
  async #post(kind, states) {
    const update = encodeAwarenessUpdate(this.#awareness, [this.#awareness.clientID], states);
    const body = new Uint8Array(1 + update.length).fill(kind, 0, 1);
    body.set(update, 1);
    const wasCached = this.#bearer !== undefined;
    const bearer = this.#bearer ?? (await within({ signals: [], ms: TOKEN_MS_MAX, keepsAlive: false }, () => this.#newToken()));
    this.#bearer = bearer;
    const headers = { "content-type": TYPE, ...(bearer && { authorization: `Bearer ${bearer}` }) };
    const { ok, status, text } = await within({ signals: [], ms: POST_MS_MAX, keepsAlive: false }, async (signal) => {
      const answer = await fetch(`${this.#url}?durability=written`, { method: "POST", headers, body, keepalive: states.size === 0, signal });
      return { ok: answer.ok, status: answer.status, text: await answer.text() };
    });
    if (status === 401 || status === 403) {
      this.#bearer = undefined;
      if (wasCached) return this.#post(kind, states);
    }
    if (!ok) throw Object.assign(new Error(`the server answers with ${status}: ${text.slice(0, 200)}`), { status });
  }

  /** Returns the provider's token, or else the device's, or else "". */
  async #newToken() {
    const own = this.#token;
    const given = typeof own === "function" ? await own() : own || (await (await this.#opened)?.[NEW_TOKEN]());
    const token = given?.trim() ?? "";
    // The error from `fetch` would quote the token.
    if (/[^\t -~\x80-\xff]/.test(token)) throw new Error("HTTP does not allow the token; check it for line breaks");
    return token;
  }

  /** @param {any} cause */
  #explain(cause) {
    return new Error(`cannot share the awareness through ${this.#url}: ${cause?.message ?? cause}`, { cause });
  }
}
