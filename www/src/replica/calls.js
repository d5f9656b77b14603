// Has the tabs run the application's callbacks, such as `token`. callbacks.js is the tabs' side.

import { newId } from "../scope.js";
import { within } from "../waiting.js";

/** @typedef {import("../leader.js").Post} Post */
/** @typedef {import("./session.js").Handle} Handle */
/** @typedef {{ name: string, url: string | undefined }} Caller a replica, or a kept prefix */

/** Time limit for a callback. On timeout, another tab's callback is tried. */
const CALLBACK_MS_MAX = 20_000;

export class Calls {
  /** By their ids. @type {Map<string, { caller: Caller, post: Post, settle: (reply: any) => void }>} */
  #running = new Map();
  /** @type {WeakSet<Post>} */
  #hidden = new WeakSet();

  /** @param {Post} post @param {boolean} isVisible */
  show(post, isVisible) {
    this.#hidden[isVisible ? "delete" : "add"](post);
  }

  /**
   * Returns one function per handle, which runs that tab's callback. Hidden tabs come last, since they may be suspended.
   *
   * @param {Caller} caller
   * @param {Handle[]} handles
   * @param {() => { name: string, sources?: string[] }} describe
   * @returns {((args?: unknown[]) => Promise<any>)[]}
   */
  givers(caller, handles, describe) {
    const rank = (/** @type {Handle} */ { post }) => Number(this.#hidden.has(post));
    return handles.sort((a, b) => rank(a) - rank(b)).map(({ id, post }) => async (args = []) => {
      const call = newId();
      try {
        const { result, error } = await within({ signals: [], ms: CALLBACK_MS_MAX }, () => {
          return new Promise((settle) => {
            this.#running.set(call, { caller, post, settle });
            post({ news: { id, call, args, ...describe(), target: { name: caller.name, url: caller.url } } });
          });
        });
        if (error !== undefined) throw new Error(error);
        return result;
      } finally {
        this.#running.delete(call);
      }
    });
  }

  /** @param {string} call @param {unknown} reply */
  settle(call, reply) {
    this.#running.get(call)?.settle(reply);
  }

  /** Fails a caller's calls to tabs that have none of these handles. @param {Caller} caller @param {Handle[]} handles */
  check(caller, handles) {
    for (const { post, settle, ...call } of this.#running.values()) {
      if (call.caller === caller && !handles.some((handle) => handle.post === post)) settle({ error: "its tab is gone" });
    }
  }
}
