// The entry `proglog/replica` for browsers: a device's copy of a stream, which works offline and syncs both ways. Its
// types are also those for Node.js.

import { ProglogError } from "./error.js";
import { openTab } from "./open_tab.js";
import { ReplicaBase, nameOf, remove } from "./replica/base.js";
import { spawn } from "./replica/spawn.js";

export { ProglogError };

/** @template [T=any] @typedef {import("./replica/entries.js").Entry<T>} Entry */
/** @template [T=any] @typedef {import("./replica/entries.js").NewEntry<T>} NewEntry */
/** @template [T=any] @typedef {import("./replica/base.js").Options<T>} Options */
/** @template [T=any] @typedef {import("./replica/base.js").Change<T>} Change */
/** @typedef {import("./replica/base.js").Status} Status */
/** @typedef {import("./replica/base.js").Summary} Summary */

/**
 * A device's copy of a stream. All tabs share it, and one of them syncs it.
 *
 * @template [T=any]
 * @extends {ReplicaBase<T>}
 */
export class Replica extends ReplicaBase {
  /**
   * Opens this device's copy of a stream, and creates it if there is none. This needs no network.
   *
   * @template [T=any]
   * @param {string | URL} url of the stream
   * @param {Options<T>} [options]
   * @returns {Promise<Replica<T>>}
   * @throws {ProglogError}
   */
  static open(url, options = {}) {
    return new Promise((resolve) => new Replica(url, options, homeOf, resolve));
  }

  /**
   * Removes a replica from this device, with its pending records. Closes it wherever it is open.
   *
   * @param {string | URL} url
   * @param {Options} [options] `user`, and in Node.js `directory`
   */
  static remove(url, options = {}) {
    return remove(url ?? "", options, homeOf);
  }

  /**
   * Removes all replicas of a user from this device.
   *
   * @param {Options} [options] `user`, and in Node.js `directory`
   */
  static removeAll(options = {}) {
    return remove(null, options, homeOf);
  }
}

/** @param {Options} options */
async function homeOf(options) {
  const name = `:replicas:${await nameOf(options.user ?? "")}`;
  return { key: name, connect: async () => (await openTab({ name, options: {}, tar: undefined }, options, spawn))[0] };
}
