// Shares the awareness of a Yjs document through a stream that keeps its records only for minutes.
//
// States are sent by plain POST, so that they cannot go stale in an outbox. They are received through a replica, to
// share the other replicas' connection. A record is one byte, ARRIVED or CHANGED, followed by an awareness update.

import { Replica } from "proglog/replica";
import { applyAwarenessUpdate, encodeAwarenessUpdate, removeAwarenessStates } from "y-protocols/awareness";

/** @typedef {import("y-protocols/awareness").Awareness} Awareness */
/** @typedef {import("proglog/replica").Options} Options */

/** The sender has just connected, and asks the others for their states. */
const ARRIVED = 1;
const CHANGED = 0;
const TYPE = "application/octet-stream";
const RETENTION = { retainBytes: 64 << 10, retainSeconds: 60 };
/** The pause after each post. Changes during it are sent as one. */
const PAUSE_MS = 50;
const POST_MS_MAX = 10_000;

/** Returns whether a replica is receiving records, even if sending is stuck. @param {Replica["status"]} status */
export function follows({ state, isStuck }) {
  return state === "live" || Boolean(isStuck);
}

export class Presence {
  #url;
  #awareness;
  #token;
  #onError;
  #opened;
  /** The cached token, cleared when the server answers 401. @type {string | undefined} */
  #bearer;
  #isLive = false;
  #isClosed = false;
  #isPosting = false;
  /** Set once the server has said that the token may not append. Others' states still arrive. */
  #isForbidden = false;
  /** The kind of the next record to post, if one is due. @type {number | undefined} */
  #due;

  /**
   * @param {string} url
   * @param {Awareness} awareness
   * @param {Pick<Options, "token" | "user" | "directory" | "memory">} access
   * @param {(error: unknown) => void} onError
   */
  constructor(url, awareness, access, onError) {
    this.#url = url;
    this.#awareness = awareness;
    this.#token = access.token;
    this.#onError = onError;
    awareness.on("update", this.#onUpdate);
    globalThis.addEventListener?.("pagehide", this.#leave);
    this.#opened = this.#open(access).catch(onError);
  }

  async close() {
    this.#leave();
    this.#isClosed = true;
    this.#setLive(false);
    this.#awareness.off("update", this.#onUpdate);
    globalThis.removeEventListener?.("pagehide", this.#leave);
    await (await this.#opened)?.close();
  }

  /** @param {Pick<Options, "token" | "user" | "directory" | "memory">} access */
  async #open(access) {
    const replica = await Replica.open(this.#url, { ...access, type: TYPE, create: RETENTION });
    let last = -1n;
    replica.subscribe(({ confirmed }) => {
      // Skip records from before this connection, because their senders may have left.
      if (this.#isLive) for (const { offset = 0n, value } of confirmed) if (offset > last) this.#receive(value);
      last = confirmed.at(-1)?.offset ?? last;
    });
    const onStatus = () => {
      const { error } = replica.status;
      this.#setLive(follows(replica.status) && !this.#isClosed);
      if (error?.kind === "Refused") this.#onError(new Error(`cannot share the awareness through ${this.#url}: ${error.message}`));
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
    while (this.#due !== undefined && this.#isLive && !this.#isForbidden) {
      const kind = this.#due;
      this.#due = undefined;
      await this.#post(kind, this.#awareness.getStates());
      await new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
    }
    this.#isPosting = false;
  }

  #leave = () => {
    if (this.#isLive && !this.#isForbidden) void this.#post(CHANGED, new Map());
  };

  /**
   * Posts this client's state. A post that fails is not repeated: the awareness renews its state every 15 s.
   *
   * @param {number} kind
   * @param {Map<number, any>} states
   */
  async #post(kind, states) {
    const update = encodeAwarenessUpdate(this.#awareness, [this.#awareness.clientID], states);
    const body = new Uint8Array(1 + update.length).fill(kind, 0, 1);
    body.set(update, 1);
    try {
      for (let attempt = 0; attempt < 2; attempt++) {
        this.#bearer ??= typeof this.#token === "function" ? await this.#token() : this.#token;
        const headers = { "content-type": TYPE, ...(this.#bearer && { authorization: `Bearer ${this.#bearer}` }) };
        const request = { method: "POST", headers, body, keepalive: states.size === 0, signal: AbortSignal.timeout(POST_MS_MAX) };
        const answer = await fetch(`${this.#url}?durability=written`, request);
        await answer.arrayBuffer();
        this.#isForbidden = answer.status === 403;
        if (answer.status !== 401) return;
        this.#bearer = undefined;
      }
    } catch {
      // Ignore network and token errors. The document's replica reports both.
    }
  }
}
