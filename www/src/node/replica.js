// The entry `proglog/replica` for Node.js. ../replica.js documents it.

import { ProglogError } from "../error.js";
import { ReplicaBase, remove } from "../replica/base.js";
import { DeviceBase } from "../replica/device.js";
import { homeOf } from "./hub.js";

export { ProglogError };

/** @typedef {import("../replica/base.js").Options} Options */

export class Replica extends ReplicaBase {
  /**
   * @param {string | URL} url
   * @param {Options} [options]
   * @returns {Promise<Replica>}
   */
  static open(url, options = {}) {
    return new Promise((resolve) => new Replica(url, options, homeOf, resolve));
  }

  /**
   * @param {string | URL} url
   * @param {Options} [options]
   */
  static remove(url, options = {}) {
    return remove(url ?? "", options, homeOf);
  }

  /** @param {Options} [options] */
  static removeAll(options = {}) {
    return remove(null, options, homeOf);
  }
}

export class Device extends DeviceBase {
  /**
   * @param {import("../replica/device.js").DeviceOptions} [options]
   * @returns {Promise<Device>}
   */
  static open(options = {}) {
    return new Promise((resolve) => new Device(options, homeOf, resolve));
  }
}
