// Makes the calls on one log take effect in the order in which they were made, awaited or not.
//
// Calls run in turns. A turn is a group (`row`) of consecutive appends or reads, or one other call. It starts once the
// previous turn is answered, so the order holds even if unanswered calls are resent to a new leader. A group accepts
// calls until its turn starts or another kind of call is made, so no call waits for later ones.

import { receiveError } from "./error.js";

/** @typedef {import("./appended.js").AppendCall} AppendCall */

/**
 * A queued operation. It runs in its turn, and uses `call` to call the log.
 *
 * @template T
 * @typedef {(call: (call: string, ...args: any[]) => Promise<any>) => Promise<T>} Task
 */

/** @typedef {{ work: any, resolve: (result: any) => void, reject: (error: unknown) => void }} Queued */
/** @typedef {{ kind: "append" | "read" | "change", row: Queued[], sinceMs: number }} Turn */

/**
 * Receives the leader's messages that are not answers to calls.
 *
 * @typedef {object} Listener
 * @property {(news: any) => void} hear receives a notification from the leader
 * @property {() => Promise<unknown> | undefined} [prepare] may call a new leader before it returns. `rejoin` and all later calls wait for its promise
 * @property {() => void} rejoin called when there is a new leader, before unanswered calls are resent
 * @property {(reason: import("./error.js").ProglogError) => void} [fail] called if there is no leader for now
 * @property {(reason: import("./error.js").ProglogError) => void} end
 */

/** Maximum number of calls per turn. Also limits the appends per message to the worker. */
const ROW_MAX = 1024;

export class Queue {
  #calls;
  /** Resolves when all turns so far are over. */
  #over = Promise.resolve();
  /** The last turn, while calls can join it. @type {Turn | undefined} */
  #joinable;

  /** @param {import("./base.js").Calls} calls */
  constructor(calls) {
    this.#calls = calls;
  }

  /**
   * Appends a batch, and returns its first offset.
   *
   * @param {AppendCall} append
   * @returns {Promise<bigint>}
   */
  append(append) {
    this.#calls.unanswered?.add(append);
    this.#calls.keep?.();
    return this.#add("append", append);
  }

  /**
   * Queues a read-only task, which may run concurrently with adjacent reads.
   *
   * @template T
   * @param {Task<T>} task
   * @returns {Promise<T>}
   */
  read(task) {
    return this.#add("read", task);
  }

  /**
   * Queues a task that runs alone, after all earlier calls.
   *
   * @template T
   * @param {Task<T>} task
   * @returns {Promise<T>}
   */
  change(task) {
    return this.#add("change", task);
  }

  /**
   * @param {Turn["kind"]} kind
   * @param {unknown} work
   * @returns {Promise<any>}
   */
  #add(kind, work) {
    let turn = this.#joinable;
    if (turn?.kind !== kind || kind === "change" || turn.row.length === ROW_MAX) {
      const next = (turn = this.#joinable = { kind, row: [], sinceMs: performance.now() });
      this.#over = this.#over.then(() => this.#run(next));
    }
    const { row } = turn;
    return new Promise((resolve, reject) => row.push({ work, resolve, reject }));
  }

  /** Runs a turn's calls, and settles their promises. Never rejects. @param {Turn} turn */
  async #run(turn) {
    if (this.#joinable === turn) this.#joinable = undefined;
    const { kind, row, sinceMs } = turn;
    const call = (/** @type {string} */ call, /** @type {any[]} */ ...args) => this.#calls.call(call, args, sinceMs);
    if (kind !== "append") {
      await Promise.all(row.map(({ work, resolve, reject }) => work(call).then(resolve, reject)));
      return;
    }
    try {
      const results = await call("append", row.map(({ work }) => work));
      row.forEach(({ resolve, reject }, n) => {
        const { offset, error } = results[n];
        if (error) reject(receiveError(error));
        else resolve(offset);
      });
    } catch (error) {
      row.forEach(({ reject }) => reject(error));
    }
    row.forEach(({ work }) => this.#calls.unanswered?.delete(work));
    this.#calls.keep?.();
  }
}
