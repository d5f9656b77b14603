// A drain keeps a closed replica connected until the server has its pending records. Closing a replica starts a drain,
// and a device starts one for each replica that needs it. A device also starts *downloads*, which last until it ends them.

import { receiveError } from "../error.js";
import { NETWORK, listen } from "../visibility.js";
import { tokenOf } from "./callbacks.js";

/** @typedef {import("../error.js").ProglogError} ProglogError */

/** A drain has stalled when no record was confirmed for this long. */
const STALLED_AFTER_MS = 10_000;

export class Drain {
  #client;
  #target;
  #wish;
  #stopListening;
  /** @type {any} */
  #timer;
  /** @type {number | undefined} */
  #pending;
  #stall = () => {};
  #finish = () => {};
  /** Resolves when the drain ends, reports an error, or stops making progress. */
  stalled = new Promise((/** @type {(value: void) => void} */ resolve) => (this.#stall = resolve));
  /** Resolves when the drain has detached from the hub. */
  ended = new Promise((/** @type {(value: void) => void} */ resolve) => (this.#finish = resolve));
  /** Resolves when the drain is attached to the hub. */
  begun;
  /** Called for each error. Errors do not end the drain. @type {(error: ProglogError) => void} */
  onError = () => {};

  /**
   * @param {import("./client.js").Client} client
   * @param {import("./hub.js").Target} target
   * @param {import("./catalogue.js").Settings & { isDownload?: boolean, isRescue?: boolean }} settings
   * @param {import("./options.js").Options["token"]} [token] defaults to the device's token
   */
  constructor(client, target, { create, revive, resends = false, isDownload = false, isRescue = false }, token) {
    this.#client = client;
    this.#target = target;
    const callbacks = token ? ["token"] : [];
    const wish = (this.#wish = { id: client.newId(), isOnline: true, isClosed: true, isDownload, isRescue, callbacks, create, revive, resends });
    const hear = (/** @type {any} */ { status, call }) => {
      if (call) return client.reply(target, call, async () => tokenOf(token));
      if (!status) return this.end();
      if (status.pending !== this.#pending) this.#progress(status.pending);
      if (status.error) this.#fail(receiveError(status.error));
      if (status.pending === 0 && !isDownload) this.end();
    };
    client.listeners.set(wish.id, { hear, rejoin: () => this.#attach("leader"), end: () => this.end() });
    this.#stopListening = listen(NETWORK, () => void this.#attach("network"));
    this.#progress();
    this.begun = this.#attach();
  }

  end() {
    const { id } = this.#wish;
    if (!this.#client.listeners.delete(id)) return;
    clearTimeout(this.#timer);
    this.#stopListening();
    const finish = () => (this.#stall(), this.#finish());
    this.begun.then(() => this.#client.connection.call("detach", [this.#target, id])).then(finish, finish);
  }

  /** @param {"network" | "leader"} [cause] */
  async #attach(cause) {
    try {
      await this.#client.connection.call("attach", [this.#target, this.#wish, cause]);
    } catch (error) {
      if (/** @type {ProglogError} */ (error).kind === "Closed") this.end();
      else this.#fail(/** @type {ProglogError} */ (error));
    }
  }

  /** @param {number} [pending] */
  #progress(pending) {
    this.#pending = pending;
    clearTimeout(this.#timer);
    this.#timer = setTimeout(this.#stall, STALLED_AFTER_MS);
  }

  /** @param {ProglogError} error */
  #fail(error) {
    this.#stall();
    this.onError(error);
  }
}
