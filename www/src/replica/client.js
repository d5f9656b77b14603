// A page's connection to one user's hub, shared by all of that user's replicas on the page.

import { toBase64 } from "../base64.js";
import { tooOld } from "../error.js";
import { Queue } from "../queue.js";
import { NETWORK, SHOWN, listen } from "../visibility.js";

/** @typedef {import("../error.js").ProglogError} ProglogError */

/** @typedef {import("./options.js").Connection} Connection */
/** @typedef {import("./options.js").Home} Home */
/** @typedef {import("../queue.js").Listener & { isShared?: () => boolean }} Listener */

/** @type {Map<string, Promise<Client>>} */
const clients = new Map();

export class Client {
  #key;
  #users = 0;
  #isEnded = false;
  /** Identifies this page in record ids. Starts with a letter so that it is never numeric. */
  #writer = `r${toBase64(crypto.getRandomValues(new Uint8Array(9))).replace(/[+/]/g, "_")}`;
  #records = 0;
  #isExclusive;
  #stopListening;
  /** The call queues, by replica name. @type {Map<string, Queue>} */
  #queues = new Map();
  /** Drains that are not counted in `#users`. @type {Set<import("./drain.js").Drain>} */
  #drains = new Set();
  /** @type {Promise<void> | undefined} */
  #closed;
  connection;
  /** Fields that are added to every status. @type {{ isInMemory?: true }} */
  flags;
  /** The page's replicas and subscribers, by their ids. @type {Map<string, Listener>} */
  listeners = new Map();

  /**
   * Returns the client of a hub. Call `release` when it is no longer needed.
   *
   * @param {Home} home
   * @returns {Promise<Client>}
   */
  static async take(home) {
    const { key, connect, fallback } = home;
    if (fallback && clients.has(fallback.key)) return Client.take(fallback);
    const connected = clients.get(key) ?? connect().then((connection) => new Client(home, connection).#checked());
    clients.set(key, connected);
    connected.catch(() => clients.get(key) === connected && clients.delete(key));
    const client = await connected.catch((error) => (fallback && error.kind === "Unsupported" ? undefined : Promise.reject(error)));
    if (!client) return Client.take(/** @type {Home} */ (fallback));
    if (client.#isEnded) return Client.take(home);
    client.#users++;
    return client;
  }

  /**
   * @param {Home} home
   * @param {Connection} connection
   */
  constructor({ key, isExclusive, isInMemory }, connection) {
    this.#key = key;
    this.#isExclusive = isExclusive;
    this.connection = connection;
    this.flags = isInMemory ? { isInMemory } : {};
    // Never release an in-memory hub: stopping its worker would lose the records.
    if (isInMemory) this.#users++;
    const wake = (/** @type {boolean} */ isShown) => () => void connection.call("wake", [undefined, isShown]).catch(() => {});
    this.#stopListening = [listen(NETWORK, wake(false)), listen(SHOWN, wake(true))];
    const { listeners } = this;
    connection.listener = {
      hear: (news) => listeners.get(news.id)?.hear(news),
      prepare: () => {
        const hasShared = [...listeners.values()].some(({ isShared }) => isShared?.());
        if (!hasShared && connection.role !== "follower") return undefined;
        // Make both calls now. A later one would wait for this promise.
        return Promise.allSettled([this.#checked(), hasShared && this.#probe()]);
      },
      rejoin: () => listeners.forEach((listener) => listener.rejoin()),
      fail: (reason) => listeners.forEach((listener) => listener.fail?.(reason)),
      end: (reason) => {
        this.#forget();
        listeners.forEach((listener) => listener.end(reason));
      },
    };
  }

  /**
   * Returns an id that no other record, replica or subscriber has.
   *
   * @param {string} [series] names a separate series of ids. Within a series, the hub drops out-of-order records as
   *   duplicates
   */
  newId(series = "") {
    return `${this.#writer}${series}.${this.#records++}`;
  }

  /** Returns a replica's call queue. The queues of different replicas are independent. @param {string} name */
  queueOf(name) {
    const queue = this.#queues.get(name) ?? new Queue(/** @type {any} */ (this.connection));
    this.#queues.set(name, queue);
    return queue;
  }

  /** Resolves when all calls so far are answered. */
  async idle() {
    await Promise.all(Array.from(this.#queues.values(), (queue) => queue.read(async () => {})));
  }

  /**
   * Runs an application callback that the hub requested, and sends back the result.
   *
   * @param {import("./hub.js").Target} target
   * @param {string} call
   * @param {() => Promise<unknown>} task
   */
  async reply(target, call, task) {
    const reply = await task().then((result) => ({ result }), (error) => ({ error: `${error?.message ?? error}` }));
    await this.connection.call("reply", [target, call, reply]).catch(() => {});
  }

  /**
   * Keeps the connection open until the drain ends. An exclusive connection stays open only until the drain stalls.
   *
   * @param {import("./drain.js").Drain} drain
   */
  async keep(drain) {
    if (this.#isExclusive) this.#drains.add(drain);
    else this.#users++;
    void drain.ended.then(() => void (this.#drains.delete(drain) || this.release()));
    await drain.begun;
  }

  async release() {
    if (--this.#users > 0) return;
    for (const { stalled } of this.#drains) await stalled;
    if (this.#users === 0) await (this.#closed ??= this.#close());
  }

  /** Makes a new leader load its catalogue, unless a logout has removed that. */
  async #probe() {
    await this.connection.call("open device", [undefined, { id: this.newId(), isProbe: true }, true]);
  }

  /** Ends the connection and throws if another tab's hub is too old for the shared log. Such a hub ignores "download". */
  async #checked() {
    const { connection } = this;
    if (connection.role !== "follower" || (await connection.call("download", [undefined, []]).catch(() => true))) return this;
    connection.end(tooOld());
    throw tooOld();
  }

  async #close() {
    this.#forget();
    for (const drain of this.#drains) drain.end();
    await this.connection.call("close", []).catch(() => {});
    this.connection.end();
  }

  #forget() {
    if (!this.#isEnded) clients.delete(this.#key);
    this.#isEnded = true;
    this.#stopListening.forEach((stop) => stop());
  }
}
