// A page's connection to the hub of a user, which all its replicas of that user share.

import { Queue } from "../queue.js";

/** @typedef {import("../error.js").ProglogError} ProglogError */

/**
 * Reaches a hub: a `Tab` of ../tabs.js in a browser.
 *
 * @typedef {object} Connection
 * @property {(call: string, args: any[]) => Promise<any>} call
 * @property {() => void} end
 * @property {import("../queue.js").Listener | undefined} [listener]
 */

/** @typedef {{ key: string, connect: () => Promise<Connection> }} Home where the hub is; `key` tells hubs apart */

/** @type {Map<string, Promise<Client>>} */
const clients = new Map();

export class Client {
  #key;
  #users = 0;
  #isEnded = false;
  /** The name of this page in the ids of its records. A letter comes first, so that it is no number. */
  #writer = `r${btoa(String.fromCharCode(...crypto.getRandomValues(new Uint8Array(9)))).replace(/[+/]/g, "_")}`;
  #records = 0;
  connection;
  queue;
  /** The page's replicas and subscribers, by their ids. @type {Map<string, import("../queue.js").Listener>} */
  listeners = new Map();

  /**
   * Returns the client of a hub. Call `release` when it is no longer needed.
   *
   * @param {Home} home
   * @returns {Promise<Client>}
   */
  static async take(home) {
    const { key, connect } = home;
    const connected = clients.get(key) ?? connect().then((connection) => new Client(key, connection));
    clients.set(key, connected);
    connected.catch(() => clients.get(key) === connected && clients.delete(key));
    const client = await connected;
    if (client.#isEnded) return Client.take(home);
    client.#users++;
    return client;
  }

  /**
   * @param {string} key
   * @param {Connection} connection
   */
  constructor(key, connection) {
    this.#key = key;
    this.connection = connection;
    this.queue = new Queue(/** @type {any} */ (connection));
    const { listeners } = this;
    connection.listener = {
      hear: (news) => listeners.get(news.id)?.hear(news),
      rejoin: () => listeners.forEach((listener) => listener.rejoin()),
      end: (reason) => {
        this.#forget();
        listeners.forEach((listener) => listener.end(reason));
      },
    };
  }

  /** Returns an id that no other record, replica or subscriber has. */
  newId() {
    return `${this.#writer}.${this.#records++}`;
  }

  /**
   * Makes a call after all earlier ones.
   *
   * @param {string} name
   * @param {any[]} args
   * @returns {Promise<any>}
   */
  call(name, ...args) {
    return this.queue.change((call) => call(name, ...args));
  }

  async release() {
    if (--this.#users > 0) return;
    this.#forget();
    await this.connection.call("close", []).catch(() => {});
    this.connection.end();
  }

  #forget() {
    if (!this.#isEnded) clients.delete(this.#key);
    this.#isEnded = true;
  }
}
