// A named reader whose position the log stores. The leader decides whether it has missed a truncation; see progress.js.

import { checkName, checkOffset, checkOptions } from "./check.js";
import { Closable } from "./closable.js";
import { ProglogError } from "./error.js";
import { checksumOf } from "./position.js";
import { Reader } from "./reader.js";

/** How the module describes a record that the disk has failed to deliver. */
const UNREADABLE = "the disk cannot read its bytes";

/** @typedef {import("../frame.js").LogRecord} LogRecord */
/** @typedef {import("./reader.js").Call} Call */
/** @typedef {(name: string) => Promise<(() => void) | undefined>} Lock returns a function that unlocks the name, or undefined if it is in use */
/** @typedef {import("./reader.js").Connection & { lock: Lock }} Connection */

/** Reads a log from where it last committed. `Log.consumer` opens one. */
export class Consumer extends Closable {
  #log;
  #name;
  #reader;
  /** @type {import("./progress.js").Held} */
  #held = { offset: 0n, checksum: undefined, revision: undefined };
  /** What `#held` was before each `seek` that the leader has not seen yet. @type {import("./progress.js").Held[]} */
  #left = [];
  /** The stored offsets, as far as the caller knows of them. @type {import("./progress.js").Stored} */
  #told = { next: -1n, passed: -1n };
  /** The revision at which the leader last confirmed the position. @type {number | undefined} */
  #checked;
  /** Changes when a pending commit becomes outdated. */
  #rewinds = 0;
  /** Set while the name is locked. @type {(() => void) | undefined} */
  #unlock;
  /** @type {Promise<void> | undefined} */
  #locking;
  /** Aborted to wake a waiting loop. Unless it is replaced, that ends the loop. */
  #waiting = new AbortController();
  #end = () => this.#waiting.abort();
  #signal;
  /** @type {Promise<void> | undefined} */
  #closed;

  /**
   * @param {Connection} log
   * @param {string} name
   * @param {import("./base.js").ConsumerOptions} options
   */
  static async open(log, name, options) {
    checkName(name, "consumer name");
    checkOptions(options, "a consumer", ["signal", "onTruncate"]);
    const consumer = new Consumer(log, name, options);
    await log.queue.change((call) => consumer.#lock(call));
    if (options.signal?.aborted) consumer.#end();
    options.signal?.addEventListener("abort", consumer.#end);
    return consumer;
  }

  /**
   * Use `Log.consumer`.
   *
   * @param {Connection} log
   * @param {string} name
   * @param {import("./base.js").ConsumerOptions} options
   */
  constructor(log, name, options) {
    super();
    this.#log = log;
    this.#name = name;
    this.#signal = options.signal;
    this.#reader = new Reader(log, options, {
      check: (call) => this.#check(call),
      isOvertaken: () => this.#checked !== log.calls.revision,
      note: ({ frame }) => (this.#held = { offset: this.offset, checksum: checksumOf(frame), revision: this.#checked }),
    });
    this.#reader.signal = this.#waiting.signal;
  }

  /** Vue wraps an object without a tag in a Proxy, through which private fields cannot be read. */
  get [Symbol.toStringTag]() {
    return "Consumer";
  }

  /** The offset at which the consumer continues, and which `commit` stores. @returns {bigint} */
  get offset() {
    return this.#reader.next;
  }

  /**
   * Yields records like `tryNext`, but waits at the end of the log, until the signal is aborted or the consumer is
   * closed. Leaving the loop does not close the consumer, and a new loop continues where it was.
   *
   * @returns {AsyncGenerator<LogRecord, void, void>}
   */
  async *[Symbol.asyncIterator]() {
    this.#checkOpen();
    for (let record; (record = this.#reader.take() ?? (await this.#read(true))); ) yield record;
  }

  /**
   * Returns the next record, or undefined at the end of the log and once the signal is aborted. After each error that
   * reports missing records, the next call continues with those that remain.
   *
   * @returns {Promise<LogRecord | undefined>}
   * @throws {ProglogError} "OffsetOutOfRange" if unread records were removed, or, without `onTruncate`, if records that
   *   it has passed were truncated; "Corrupt" at a damaged record; "Io" if the disk does not deliver the record;
   *   "Locked" if another tab took the name while this page was frozen
   */
  async tryNext() {
    this.#checkOpen();
    return this.#reader.take() ?? this.#read(false);
  }

  /**
   * Durably stores `offset`, so that the next run begins there. Syncs the records before it. Needs no free space. A
   * truncation that was not reported yet stays stored, and the next read or run reports it.
   *
   * @returns {Promise<void>}
   * @throws {ProglogError} "OffsetOutOfRange" after a `seek` past the end of the log
   */
  async commit() {
    this.#checkOpen();
    // Take the position now, because more records may be yielded before this call's turn.
    const [progress, rewinds] = [this.#progress(), this.#rewinds];
    await this.#log.queue.change(async (call) => {
      const isCurrent = await this.#relock(call);
      if (!isCurrent) return;
      /** @type {import("./progress.js").Stored} */
      const stored = await call("commit", this.#name, progress);
      // Leave a truncation for the next read to find, unless a read has reported it meanwhile.
      if (stored.passed > stored.next && rewinds === this.#rewinds) return;
      this.#told = stored;
      this.#left = this.#left.filter((held) => !progress.left.includes(held));
    });
  }

  /**
   * Continues at another offset. Only a commit makes that permanent. A truncation that was not reported yet is still
   * reported, and moves the consumer back if it is lower.
   *
   * @param {bigint | number} offset
   */
  seek(offset) {
    this.#checkOpen();
    const next = checkOffset(offset);
    if (this.#held.offset > this.#told.next) this.#left.push(this.#held);
    this.#moveTo(next);
    const waiting = this.#waiting;
    if (waiting.signal.aborted) return;
    this.#waiting = new AbortController();
    this.#reader.signal = this.#waiting.signal;
    waiting.abort();
  }

  /**
   * Ends the consumer's loops, and frees its name after the pending commits. Does not commit.
   *
   * @returns {Promise<void>}
   */
  close() {
    this.#end();
    this.#signal?.removeEventListener("abort", this.#end);
    return (this.#closed ??= this.#log.queue.change(async () => this.#unlock?.()));
  }

  #checkOpen() {
    if (this.#closed) throw new ProglogError("Closed", `the consumer "${this.#name}" is closed; open it again`);
  }

  /** @returns {import("./progress.js").Progress} */
  #progress() {
    return { next: this.offset, held: this.#held, left: [...this.#left], told: this.#told };
  }

  /** @param {bigint} offset */
  #moveTo(offset) {
    this.#reader.moveTo(offset);
    this.#held = { offset, checksum: undefined, revision: this.#log.calls.revision };
    this.#checked = undefined;
  }

  /** @param {boolean} waits */
  async #read(waits) {
    try {
      return await this.#reader.read(waits);
    } catch (error) {
      if (!(error instanceof ProglogError && error.kind === "Corrupt")) throw error;
      // The record may be intact, and a queue would remove it after the next commit.
      if (error.message.includes(UNREADABLE)) throw new ProglogError("Io", `${error.message}; read again, or seek past it`);
      const { next, moves } = this.#reader;
      const damaged = await this.#log.queue.read((call) => call("findDamaged", next));
      if (damaged !== undefined && moves === this.#reader.moves) this.#reader.moveTo(damaged + 1n);
      throw error;
    }
  }

  /** Has the leader check the position after each removal. Nothing counts as reported before the result runs. @param {Call} call */
  async #check(call) {
    const { calls } = this.#log;
    await this.#relock(call);
    if (this.#checked !== calls.revision) {
      const { moves } = this.#reader;
      /** @type {import("./progress.js").Checked} */
      const { next, held, stored, isTruncated } = await call("checkConsumer", this.#name, this.#progress());
      if (moves !== this.#reader.moves) return () => {};
      const accept = () => ([this.#reader.next, this.#held, this.#left, this.#told, this.#checked] = [next, held, [], stored, held.revision]);
      if (isTruncated) return () => (accept(), this.#rewinds++, this.#reader.reportTruncation("read on"));
      accept();
    }
    const [{ offset }, { lowestOffset }] = [this, calls.offsets];
    if (offset >= lowestOffset) return undefined;
    return () => {
      this.#reader.moveTo(lowestOffset);
      this.#held = { offset: lowestOffset, checksum: undefined, revision: this.#checked };
      const lost = `the records ${offset} to ${lowestOffset - 1n} were removed before the consumer "${this.#name}" read them`;
      throw new ProglogError("OffsetOutOfRange", `${lost}; read on to continue at offset ${lowestOffset}`);
    };
  }

  /** Locks the name again if the page was frozen. Returns false if another tab has moved the consumer. @param {Call} call */
  async #relock(call) {
    const rewinds = this.#rewinds;
    while (!this.#unlock || this.#locking) await (this.#locking ??= this.#lock(call).finally(() => (this.#locking = undefined)));
    return rewinds === this.#rewinds;
  }

  /** Locks the name, and moves to the stored offset if this object did not store it. @param {Call} call */
  async #lock(call) {
    const unlock = await lockName(this.#log, this.#name, call);
    const { connection } = this.#log.calls;
    const release = () => {
      connection.removeEventListener("abort", release);
      this.#unlock = void unlock();
      this.#reader.moveTo(this.offset);
    };
    this.#unlock = release;
    // A frozen page gives up its names, because it would block other tabs, and could not enter the back/forward cache.
    connection.addEventListener("abort", release);
    if (connection.aborted) release();
    try {
      const [next] = await call("openConsumer", this.#name);
      if (next <= this.#told.next || (this.#told.next >= 0n && next <= this.offset)) return;
      this.#moveTo(next);
      [this.#left, this.#told] = [[], { next, passed: next }];
      this.#rewinds++;
    } catch (error) {
      this.#unlock?.();
      throw error;
    }
  }
}

/**
 * Implements `Log.removeConsumer`.
 *
 * @param {Connection} log
 * @param {string} name
 * @returns {Promise<boolean>}
 */
export async function removeConsumer(log, name) {
  checkName(name, "consumer name");
  return log.queue.change(async (call) => {
    const unlock = await lockName(log, name, call);
    return call("removeConsumer", name).finally(unlock);
  });
}

/** @param {Connection} log @param {string} name @param {Call} call */
async function lockName(log, name, call) {
  // This call fails if the log is closed, and waits while the page is frozen.
  await call("look");
  const unlock = await log.lock(name);
  if (unlock) return unlock;
  throw new ProglogError("Locked", `the consumer "${name}" is in use; close it first, also in other tabs and workers`);
}
