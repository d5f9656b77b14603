// The methods of an open log. They are the same in browsers, where a worker has the files, and in Node.js, where the
// files are on disk.

import { JSON_ADVICE, decodeFrame, decodeFrames, encodeBatch, isBytes, toBytes } from "../frame.js";
import { asArgument, checkBytes, checkDurability, checkNumber, checkOffset, checkOptions, invalid, refuseOptions, warnOfCallback } from "./check.js";
import { Closable } from "./closable.js";
import { Consumer, removeConsumer } from "./consumer.js";
import { ProglogError } from "./error.js";
import { Queue } from "./queue.js";
import { SCANNED_BYTES } from "./read_ahead.js";
import { subscribe } from "./reader.js";
import { scanBackward, scanForward } from "./scan.js";
import { SHIP_OPTIONS, ship } from "./ship.js";

/** @typedef {import("../frame.js").LogRecord} LogRecord */
/** @typedef {import("../frame.js").NewRecord} NewRecord */
/** @typedef {import("./error.js").Kind} Kind */
/** @typedef {"synced" | "written" | "buffered"} Durability */

/**
 * Options of a record and of its append. `timestampMs` is the current time by default; 0 means no timestamp.
 *
 * @typedef {Partial<Omit<NewRecord, "value">> & AppendOptions} RecordOptions
 */

/**
 * Options of an append. With `expectedNextOffset`, the append fails unless the first record gets that offset.
 *
 * @typedef {object} AppendOptions
 * @property {Durability} [durability] by default the log's
 * @property {bigint | number} [expectedNextOffset]
 */

/**
 * Options of a scan.
 *
 * @typedef {object} ScanOptions
 * @property {bigint | number} [from] the first offset of the range; the lowest offset by default
 * @property {bigint | number} [to] the offset after the range; the end of the log by default
 * @property {boolean} [reverse] yields the same range, newest first
 * @property {number} [limit] the most records to yield
 */

/**
 * Options of a subscription.
 *
 * @typedef {object} SubscribeOptions
 * @property {bigint | number | "end" | (string & {})} [from] an offset, or a result of `positionAfter`; the lowest
 *   offset by default. If the log no longer matches the position, that counts as a truncation to the lowest offset
 * @property {AbortSignal} [signal] ends the subscription
 * @property {(nextOffset: bigint) => unknown} [onTruncate] called when records that the subscription has passed were
 *   removed from the log's end, as by `reset` or `truncateAfter`. Discard the records from `nextOffset` on. The
 *   subscription awaits the result, and then continues at that offset. Without this function, it fails instead
 */

/** @typedef {Omit<SubscribeOptions, "from">} ConsumerOptions */

/**
 * Options of a compaction.
 *
 * @typedef {object} Compaction
 * @property {number} [memoryBytesMax] how much memory the keys may take, in bytes; 64 MiB by default. If they need
 *   more, the log is read several times
 * @property {number} [tombstonesKeptMs] how long a record that deletes its key is kept, in milliseconds; a day by
 *   default
 * @property {number} [nowMs] the current time, in milliseconds since 1970; `Date.now()` by default
 */

/**
 * How much of a log is kept. There is no limit by default.
 *
 * @typedef {object} Retention
 * @property {number} [bytesMax] how many bytes the log may take, as `diskBytes` counts them
 * @property {number} [ageMaxMs] how long records are kept, in milliseconds. Whole segments are removed, so a record may
 *   be kept up to a quarter longer
 * @property {boolean} [removeConsumed] also removes the segments that all consumers have committed, which makes the log
 *   a queue. Removes nothing if there is no consumer. The other limits apply even to records that are not consumed
 * @property {number} [nowMs] the current time, in milliseconds since 1970; `Date.now()` by default
 */

/** @typedef {{ lowestOffset: bigint, nextOffset: bigint, durableOffset: bigint }} Offsets */
/** @typedef {"leader" | "follower"} Role "leader" in the tab that has the log's files open, "follower" in the others */
/** @typedef {import("./ship.js").ShipOptions} ShipOptions */
/** @typedef {import("./ship.js").Progress} Progress */

/**
 * Performs the calls on a log. In a browser this is the class `Tab` of tabs.js, in Node.js `OwnCalls` of node.js.
 *
 * @typedef {object} Calls
 * @property {string} name the log's name
 * @property {Role} role
 * @property {Offsets} offsets as of the last answer; a new object whenever they have changed
 * @property {(bigint | undefined)[]} ends one entry per truncation: the log's next offset after it, or undefined if
 *   this tab may have missed one
 * @property {number | undefined} revision changes whenever records may have been removed
 * @property {boolean} isShared whether appends may have to be sent again, and therefore need a producer
 * @property {AbortSignal} connection aborted when another tab has to take over the tasks that this tab does for all
 *   tabs, such as shipping
 * @property {(call: string, args: any[], sinceMs?: number) => Promise<any>} call `sinceMs` is the `performance.now()`
 *   at which the call was queued
 * @property {Set<import("./appended.js").AppendCall>} [unanswered] the appends that have no answer yet
 * @property {import("./unsynced.js").Unsynced} [unsynced] set if the log can stay usable after losing buffered records
 * @property {() => void} [keep] called after each change of `unanswered`, to save them if the page is closing
 * @property {(offsets: Offsets, signal?: AbortSignal) => Promise<void>} changed waits until the log's offsets differ
 *   from `offsets`
 * @property {(lock: string, signal: AbortSignal, run: () => Promise<void>) => Promise<void>} alone runs a task while no
 *   other tab runs it
 * @property {(name: string, signal: AbortSignal, heard: (message: any) => void) => (message: object) => void} channel
 *   joins a channel until the signal is aborted, and returns a function that posts to its other members
 * @property {() => void} end
 */

const APPEND_OPTIONS = ["durability", "expectedNextOffset"];
const RECORD_OPTIONS = ["key", "headers", "timestampMs", "appendedMs", "producer", ...APPEND_OPTIONS];
/** The allowed fields of a record in a batch. Includes those returned by reads, so that such a record can be appended again. */
const RECORD_FIELDS = [
  ...["value", "key", "headers", "timestampMs", "appendedMs", "producer"],
  ...["offset", "batchRemaining", "isGap", "checksum", "frame", "parts"],
];
/** A tab deduplicates its retried appends with a producer id of this prefix and random bytes. No string begins with 0xff. */
const PRODUCER_PREFIX = [0xff, 0x74, 0x61, 0x62];
const PRODUCER_BYTES = 12;
/** A batch's buffer is reused only if its size is between these limits. */
const SPARE_BYTES_MIN = 4 << 10;
const SPARE_BYTES_MAX = 4 << 20;
/** The largest `bytesMax` that the module accepts. */
const READ_BYTES_MAX = 2 ** 31 - 1;

/**
 * An open log. Calls take effect in the order in which they are made, whether or not they are awaited. `Log` in
 * index.js and in node.js extends this class.
 */
export class LogBase extends Closable {
  #calls;
  #durability;
  /** The result of closing the log, once `close` was called. @type {Promise<void> | undefined} */
  #closed;
  #persisted;
  #queue;
  /** What subscriptions and consumers need of the log. */
  #connection;
  #producer = { id: crypto.getRandomValues(new Uint8Array(PRODUCER_BYTES)).map((byte, at) => PRODUCER_PREFIX[at] ?? byte), sequence: 0n };
  /**
   * An earlier batch's buffer, saved for reuse. Writing to newly allocated memory costs more than the encoding itself.
   *
   * @type {ArrayBuffer | undefined}
   */
  #spare;

  /**
   * @param {Calls} calls
   * @param {Durability} durability
   * @param {boolean} persisted
   * @param {import("./consumer.js").Lock} lock locks the name of a consumer
   */
  constructor(calls, durability, persisted, lock) {
    super();
    this.#calls = calls;
    this.#queue = new Queue(calls);
    this.#connection = { calls, queue: this.#queue, isClosed: () => this.#closed !== undefined, lock };
    this.#durability = durability;
    this.#persisted = persisted;
  }

  /** Vue wraps an object without a tag in a Proxy, through which private fields cannot be read. */
  get [Symbol.toStringTag]() {
    return "Log";
  }

  get name() {
    return this.#calls.name;
  }

  /** "leader" if the log's files are open here, "follower" if they are open in another tab. */
  get role() {
    return this.#calls.role;
  }

  /** Whether the browser promised not to delete the data of this site when the disk gets full. */
  get persisted() {
    return this.#persisted;
  }

  /** The log's lowest offset. Cached, so it may lag behind changes by other tabs. */
  get lowestOffset() {
    return this.#calls.offsets.lowestOffset;
  }

  /** The offset of the next record. Cached, so it may lag behind changes by other tabs. */
  get nextOffset() {
    return this.#calls.offsets.nextOffset;
  }

  /** All records below this offset are durable. Cached, so it may lag behind changes by other tabs. */
  get durableOffset() {
    return this.#calls.offsets.durableOffset;
  }

  /**
   * Appends a record, and returns its offset once the record is as durable as requested. Appends that wait at the same
   * time share a write and a flush. So if you append many records, do not wait for each before you append the next.
   *
   * @param {Uint8Array | string} value
   * @param {RecordOptions} [options]
   * @returns {Promise<bigint>}
   * @throws {ProglogError}
   */
  async append(value, options = {}) {
    checkOptions(options, "an append", RECORD_OPTIONS);
    const { durability, expectedNextOffset, ...record } = options;
    return this.#append([{ ...record, value }], options);
  }

  /**
   * Appends all records or none, and returns their offsets.
   *
   * @param {(NewRecord | Uint8Array | string)[]} records
   * @param {AppendOptions} [options]
   * @returns {Promise<bigint[]>}
   * @throws {ProglogError}
   */
  async appendBatch(records, options = {}) {
    if (!Array.isArray(records)) throw invalid("the records of a batch must be in an array; give an array of records or values");
    checkOptions(options, "an append", APPEND_OPTIONS);
    const isValue = (/** @type {unknown} */ record) => typeof record === "string" || isBytes(record);
    // Copy the array so that holes become undefined and are rejected. `map` alone would skip them.
    const whole = [...records].map((record) => {
      if (isValue(record)) return { value: /** @type {string} */ (record) };
      checkOptions(record, "a record of a batch", RECORD_FIELDS, "value" in Object(record) ? "" : JSON_ADVICE);
      return /** @type {NewRecord} */ (record);
    });
    let offset = await this.#append(whole, options);
    return whole.map(() => offset++);
  }

  /**
   * Reads the record with this offset. Returns undefined past the end of the log.
   *
   * @param {bigint | number} offset
   * @returns {Promise<LogRecord | undefined>}
   * @throws {ProglogError} "Corrupt" if the record is damaged, "Gap" if it was removed by a compaction or given up by a
   *   repair, "OffsetOutOfRange" if the log begins above it
   */
  async read(offset) {
    offset = checkOffset(offset);
    return this.#queue.read(async (call) => {
      try {
        return decodeFrame(await call("read", offset));
      } catch (error) {
        const isPast = error instanceof ProglogError && error.kind === "OffsetOutOfRange" && offset >= this.nextOffset;
        if (isPast) return undefined;
        throw error;
      }
    });
  }

  /**
   * Reads about `bytesMax` bytes of consecutive records starting at `from`, but at least one record. Returns an empty
   * array at the end of the log.
   *
   * @param {bigint | number} from
   * @param {number} [bytesMax]
   * @returns {Promise<LogRecord[]>}
   * @throws {ProglogError}
   */
  async readBatch(from, bytesMax = SCANNED_BYTES) {
    from = checkOffset(from);
    checkNumber(bytesMax, "bytesMax");
    return decodeFrames(await this.#read("readBatch", from, Math.min(bytesMax, READ_BYTES_MAX)));
  }

  /**
   * Yields the records from `from` on, which is the lowest offset by default. Stops before `to`, or when it reaches the
   * end of the log. `{ reverse: true, limit: 10 }` yields the ten newest records.
   *
   * @param {ScanOptions} [range]
   * @param {never[]} none takes no callback; use `for await`
   * @returns {AsyncGenerator<LogRecord, void, void>}
   * @throws {ProglogError} "Corrupt" at a damaged record. With `from`, "OffsetOutOfRange" if a removal overtakes the scan;
   *   without it, the scan continues with the remaining records. "OffsetOutOfRange" also if records that it has yielded
   *   were truncated, and new ones have taken their offsets
   */
  scan(range = {}, ...none) {
    warnOfCallback("scan", [range, ...none]);
    return (range?.reverse ? scanBackward : scanForward)(this.#connection, range);
  }

  /**
   * Yields the records from `from` on, then new records as any tab appends them, until the signal is aborted. With
   * `from: "end"` it yields only new records.
   *
   * @param {SubscribeOptions} [options]
   * @param {never[]} none takes no callback; use `for await`
   * @returns {AsyncGenerator<LogRecord, void, void>}
   * @throws {ProglogError} "Corrupt" at a damaged record; "Unavailable" if the tab that has the files does not answer
   *   for 10 s; "OffsetOutOfRange" if a removal overtakes it, or, without `onTruncate`, if records that it has passed
   *   were truncated. If the record before a position is gone or damaged, the error of reading that record
   */
  subscribe(options = {}, ...none) {
    warnOfCallback("subscribe", [options, ...none]);
    return subscribe(this.#connection, options);
  }

  /**
   * Opens a named consumer, which reads like a subscription and continues after its last commit. A new one is created
   * durably at the lowest offset. Close it, or the log, to free its name.
   *
   * @param {string} name 1 to 255 bytes without control characters. A log can have 1,024 consumers
   * @param {ConsumerOptions} [options]
   * @returns {Promise<import("./consumer.js").Consumer>}
   * @throws {ProglogError} "Locked" if the name is in use, in any tab or worker
   */
  consumer(name, options = {}) {
    return Consumer.open(this.#connection, name, options);
  }

  /**
   * Returns each consumer with its committed offset, and with its lag: the number of offsets that the log still has from there on.
   *
   * @returns {Promise<{ name: string, offset: bigint, lag: bigint }[]>}
   */
  consumers() {
    return this.#read("consumers");
  }

  /**
   * Removes a consumer durably, and returns whether it existed.
   *
   * @param {string} name
   * @returns {Promise<boolean>}
   * @throws {ProglogError} "Locked" if the name is in use
   */
  removeConsumer(name) {
    return removeConsumer(this.#connection, name);
  }

  /**
   * Returns the last record of a producer, if the log knows one. The producer's next sequence has to be higher.
   *
   * @param {Uint8Array | string} id
   * @returns {Promise<{ sequence: bigint, offset: bigint } | undefined>}
   */
  async producerLast(id) {
    checkBytes(id);
    const [sequence, offset] = await this.#read("producerLast", copied(id));
    return sequence === undefined ? undefined : { sequence, offset };
  }

  /**
   * Returns the place of a record: the base offset of its segment, and the position of its frame in the store.
   *
   * @param {bigint | number} offset
   * @returns {Promise<{ segment: bigint, position: bigint }>}
   */
  async locate(offset) {
    offset = checkOffset(offset);
    const [segment, position] = await this.#read("locate", offset);
    return { segment, position };
  }

  /**
   * Returns once all appended records are durable.
   *
   * @returns {Promise<void>}
   * @throws {ProglogError} "Gap" if buffered records that were appended through this object are lost. Later calls do not
   *   report the same loss again
   */
  sync() {
    return this.#sync((call) => call("sync"));
  }

  /**
   * Removes the segments that have only records below this offset.
   *
   * @param {bigint | number} offset
   * @returns {Promise<void>}
   */
  async truncateBefore(offset) {
    refuseOptions(arguments[1], "truncateBefore");
    offset = checkOffset(offset);
    return this.#change("truncateBefore", offset);
  }

  /**
   * Removes one record for good, for example because it holds personal data. No file of the log has its bytes
   * afterwards. All other records keep their offsets.
   *
   * @template {boolean | void} [Result=boolean] `void` where the caller's own function returns nothing
   * @param {bigint | number} offset
   * @returns {Promise<Result>} true if a copy may be left: in a hard-linked snapshot, in a file `*.damaged-*` of the log's
   *   directory, or in the summary of a server's stream
   */
  async redact(offset) {
    refuseOptions(arguments[1], "redact");
    offset = checkOffset(offset);
    return this.#change("redact", offset);
  }

  /**
   * Returns the offset of the first record whose timestamp is at this time or later, or the next offset if there is
   * none.
   *
   * @param {Date | number} time a date, or milliseconds since 1970
   * @returns {Promise<bigint>}
   */
  async offsetSince(time) {
    const ms = Math.ceil(Number(time));
    if (!Number.isSafeInteger(ms) || ms < 0) throw invalid("the time must be a Date or milliseconds since 1970");
    return this.#read("offsetSince", BigInt(ms));
  }

  /**
   * Removes all records above this offset. For an undo, give `expectedNextOffset`, so that it fails if another tab has
   * appended since. It also fails after a truncation or a change of leader of which this tab has not yet heard.
   *
   * @param {bigint | number} offset
   * @param {{ expectedNextOffset?: bigint | number }} [options]
   * @returns {Promise<void>}
   * @throws {ProglogError} "Conflict" unless the log's next offset is `expectedNextOffset`
   */
  async truncateAfter(offset, options = {}) {
    offset = checkOffset(offset);
    checkOptions(options, "truncateAfter", ["expectedNextOffset"]);
    const { expectedNextOffset } = options;
    if (expectedNextOffset === undefined) return this.#change("truncateAfter", offset);
    return this.#change("truncateAfter", offset, checkOffset(expectedNextOffset), this.#calls.revision);
  }

  /**
   * Removes all records.
   *
   * @returns {Promise<void>}
   */
  async reset() {
    refuseOptions(arguments[0], "reset");
    return this.#change("reset");
  }

  /**
   * Removes each record that is followed by a later one with the same key. A record with a key and an empty value
   * deletes the key, and is itself removed after `tombstonesKeptMs`. Leaves the active segment as it is.
   *
   * @param {Compaction} [compaction]
   * @returns {Promise<import("./report.js").Compacted>}
   */
  async compact(compaction = {}) {
    checkOptions(compaction, "a compaction", ["memoryBytesMax", "tombstonesKeptMs", "nowMs"]);
    const { memoryBytesMax, tombstonesKeptMs, nowMs } = compaction;
    return this.#change("compact", { memoryBytesMax, tombstonesKeptMs, nowMs });
  }

  /**
   * Removes the oldest segments to keep the log within `bytesMax`, or while they are older than `ageMaxMs`.
   * Call it regularly: it also ends the active segment early, so that a later call can remove it. A segment stays until
   * newer records fill three quarters of `bytesMax`, unless you have set a `segmentBytesMax` within that limit.
   * The time is trusted, even after a long pause. Pass `nowMs` if you have a better clock than the device's.
   *
   * @param {Retention} retention
   * @returns {Promise<void>}
   */
  async enforceRetention(retention) {
    checkOptions(retention, "enforceRetention", ["bytesMax", "ageMaxMs", "nowMs", "removeConsumed"]);
    const { bytesMax, ageMaxMs, nowMs, removeConsumed = false } = retention;
    if (typeof removeConsumed !== "boolean") throw invalid("removeConsumed must be true or false");
    for (const [limit, number] of Object.entries({ bytesMax, ageMaxMs })) {
      // Reject 0, which the wasm module would treat as no limit.
      if (number === 0) throw invalid(`${limit} is 0; give 1 or more, or leave it out for no limit`);
    }
    return this.#change("enforceRetention", { bytesMax, ageMaxMs, nowMs, removeConsumed });
  }

  /**
   * Returns the report of the recovery scan that ran when the log was opened.
   *
   * @returns {Promise<import("./report.js").Report>}
   */
  recoveryReport() {
    return this.#read("recoveryReport");
  }

  /**
   * Checks every byte of the log, and returns what is damaged. Changes nothing.
   *
   * @returns {Promise<import("./report.js").Report>}
   */
  verify() {
    return this.#read("verify");
  }

  /**
   * Returns how many bytes the log takes: its stores and indexes with their preallocated space, in blocks of 4 KiB.
   *
   * @returns {Promise<number>}
   */
  diskBytes() {
    return this.#read("diskBytes");
  }

  /**
   * Returns the log's segments, lowest first.
   *
   * @returns {Promise<import("./report.js").SegmentSummary[]>}
   */
  segments() {
    return this.#read("segments");
  }

  /**
   * Reads bytes of one of the log's files, such as `0.store`. Returns fewer bytes at the end of the file.
   *
   * @param {string} name
   * @param {number} position
   * @param {number} bytes
   * @returns {Promise<import("../frame.js").Bytes>}
   * @throws {ProglogError} "Io" if the log has no file with this name
   */
  async readFile(name, position, bytes) {
    if (typeof name !== "string" || /^\.{0,2}$|[/\\\0]/.test(name)) throw invalid("invalid file name; give one of the log's files, such as 0.store");
    checkNumber(position, "position");
    checkNumber(bytes, "bytes");
    return this.#read("readFile", name, position, bytes);
  }

  /**
   * Returns the log's segments, consumers and producers as a tar archive, without other files of its directory. `proglog serve` can open the unpacked directory.
   *
   * @returns {Promise<Blob>}
   */
  async export() {
    refuseOptions(arguments[0], "export");
    return this.#change("export");
  }

  /**
   * Sends all records to a `proglog serve`, and new ones as any tab appends them, until the signal is aborted. The
   * server gets each record exactly once and in order. Only durable records are sent, and they count as shipped once
   * they are durable on the server. One tab at a time sends. Without a network or a server it tries again, at intervals
   * of up to 30 s.
   *
   * If the server loses records, because it was restored from a backup for example, they are sent again.
   *
   * On the server a record loses its `producer`, and is marked with its origin. If it arrives more than a second after
   * its timestamp, a record in the log at `/` also gets the header `source-timestamp-ms`.
   *
   * @param {string | URL} url the URL of a stream, or the server's own for its log at `/`
   * @param {ShipOptions} [options]
   * @returns {Promise<void>}
   * @throws {ProglogError} "Refused" if the server refuses the records for good, "Corrupt" at a damaged record, "Gap" if
   *   records were removed before they were sent, or the server has lost records that this log no longer has,
   *   "TooLarge" at a batch above 1 GiB
   */
  async syncTo(url, options = {}) {
    checkOptions(options, "syncTo", SHIP_OPTIONS);
    return ship(this.#calls, url, options, () => this.#queue.read(async () => {}));
  }

  /**
   * Closes the log. Other calls on it fail afterwards. Closing it again does nothing. `await using` calls this.
   *
   * @returns {Promise<void>}
   * @throws {ProglogError} like `sync`; the log is closed all the same
   */
  close() {
    this.#closed ??= this.#sync((call) => call("close").finally(() => this.#calls.end()));
    return this.#closed;
  }

  /** @param {import("./queue.js").Task<void>} task makes all earlier appends durable */
  #sync(task) {
    return this.#queue.change(this.#calls.unsynced?.guard(task) ?? task);
  }

  /**
   * @param {NewRecord[]} given
   * @param {AppendOptions} options
   * @returns {Promise<bigint>}
   */
  async #append(given, { durability = this.#durability, expectedNextOffset }) {
    const promise = checkDurability(durability);
    if (expectedNextOffset !== undefined) expectedNextOffset = checkOffset(expectedNextOffset);
    const records = given.map(withOwnProducer);
    const isShared = this.#calls.isShared && records.every((record) => !record?.producer);
    const numbered = (/** @type {NewRecord} */ record) => ({
      ...record,
      producer: { ...this.#producer, sequence: this.#producer.sequence++ },
    });
    const whole = isShared ? records.map(numbered) : records;
    // Clear `#spare` while encoding, because a getter on a record could append and reuse the same buffer.
    const spare = this.#spare;
    this.#spare = undefined;
    const entries = asArgument(() => encodeBatch(whole, Date.now(), spare));
    if (entries.buffer !== spare) this.#spare ??= spare;
    const first = whole[0]?.producer;
    // Copy the id, because the caller may change its bytes while the append waits.
    const producer = first && { id: copied(first.id), sequence: first.sequence };
    const sequences = producer && { lastSequence: whole.at(-1)?.producer?.sequence, isNumberedByTab: isShared };
    const offset = await this.#queue.append({ entries, promise, expected: expectedNextOffset ?? -1n, producer, ...sequences });
    // Keep the largest buffer for the next batch.
    const { buffer } = entries;
    if (buffer.byteLength > (this.#spare?.byteLength ?? SPARE_BYTES_MIN) && buffer.byteLength <= SPARE_BYTES_MAX) this.#spare = buffer;
    return offset;
  }

  /**
   * @param {string} name
   * @param {any[]} args
   */
  #read(name, ...args) {
    return this.#queue.read((call) => call(name, ...args));
  }

  /**
   * @param {string} name
   * @param {any[]} args
   */
  #change(name, ...args) {
    return this.#queue.change((call) => call(name, ...args));
  }
}

/**
 * Removes a producer that is not the caller's. A copy of a record has that of the tab that appended the original, and
 * would be dropped as a retry. An empty id means no producer.
 *
 * @param {NewRecord} record
 */
function withOwnProducer(record) {
  const id = record.producer?.id;
  if (id !== "" && !isBytes(id)) return record;
  const isOfTab = id.length === PRODUCER_BYTES && PRODUCER_PREFIX.every((byte, at) => id[at] === byte);
  return isOfTab || id.length === 0 ? { ...record, producer: undefined } : record;
}

/** @param {Uint8Array | string} id */
function copied(id) {
  return new Uint8Array(toBytes(id));
}
