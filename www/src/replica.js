// The entry `proglog/replica` for browsers: a device's copy of a stream, which works offline and syncs both ways. The
// Node.js entry uses the same type declarations.

import { ProglogError } from "./error.js";
import { openTab } from "./open_tab.js";
import { ReplicaBase, remove } from "./replica/base.js";
import { DeviceBase } from "./replica/device.js";
import { nameOf } from "./replica/options.js";
import { spawn } from "./replica/spawn.js";
import { newId } from "./scope.js";
import { checkSupport } from "./support.js";

export { ProglogError };

/** @template [T=any] @typedef {import("./replica/entries.js").Entry<T>} Entry */
/** @template [T=any] @typedef {import("./replica/entries.js").NewEntry<T>} NewEntry */
/** @template [T=any] @typedef {import("./replica/base.js").Options<T>} Options */
/** @template [T=any] @typedef {import("./replica/base.js").Change<T>} Change */
/** @typedef {import("./replica/base.js").Status} Status */
/** @typedef {import("./replica/base.js").Summary} Summary */
/** @typedef {import("./replica/device.js").DeviceOptions} DeviceOptions */
/** @typedef {import("./replica/device.js").DeviceStatus} DeviceStatus */
/** @typedef {import("./replica/device.js").DeviceReplica} DeviceReplica */
/** @template [T=any] @typedef {import("./replica/device.js").DeviceDocument<T>} DeviceDocument */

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
   * Removes all replicas of a user from this device. Closes them, and the user's `Device`, wherever they are open.
   *
   * @param {Options} [options] `user`, and in Node.js `directory`
   */
  static removeAll(options = {}) {
    return remove(null, options, homeOf);
  }
}

/** All of a user's replicas. While a `Device` is open, even closed replicas send their pending records. */
export class Device extends DeviceBase {
  /**
   * Opens the device. Resolves once all pending records are counted, which needs no network.
   *
   * @param {DeviceOptions} [options]
   * @returns {Promise<Device>}
   * @throws {ProglogError}
   */
  static open(options = {}) {
    return new Promise((resolve) => new Device(options, homeOf, resolve));
  }
}

/** @param {Options} options @returns {Promise<import("./replica/options.js").Home>} */
async function homeOf(options) {
  checkSupport();
  const [user, mayUseMemory] = [await nameOf(options.user ?? ""), options.memory];
  /** @param {string} name @param {boolean} isInMemory */
  const open = async (name, isInMemory) => (await openTab({ name, options: {}, tar: undefined, isInMemory, mayUseMemory, isHub: true }, options, spawn))[0];
  // Records in memory cannot be handed over to another tab, so each tab gets its own hub.
  const memory = { key: `:memory:${user}`, isInMemory: true, connect: () => open(`:memory:${user}${newId()}`, true) };
  const key = `:replicas:${user}`;
  return { key, connect: () => open(key, false), ...(mayUseMemory && { fallback: memory }) };
}
