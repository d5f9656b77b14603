// Decides what to send to a server, so that it gets each record of a log exactly once and in order. This is a state
// machine without I/O: `run` yields steps, and is resumed with each step's result or error. ship.js performs them.
//
// The server identifies a record by its source (see sources.js) and its sequence, which is its local offset. The server
// skips sequences that it already has, so any request may be retried. The log stores a receipt for each source's last
// acknowledged record. Requests carry the newest receipt, and the server rejects them if it has lost that record.

import { Passing, checkStatus, isLoss, lastIn, refusesRecords, senseless } from "./answer.js";
import { max, min } from "./bigint.js";
import { ProglogError } from "./error.js";
import { Sending, retryMs } from "./sending.js";
import { indexOf, shippedBy } from "./shipment.js";

/** @typedef {import("./answer.js").Answer} Answer */
/** @typedef {import("./answer.js").Last} Last */
/** @typedef {import("./base.js").Offsets} Offsets */
/** @typedef {import("./sending.js").Request} Request */
/** @typedef {import("./shipment.js").Shipment} Shipment */
/** @typedef {import("./sources.js").Passed} Passed */
/** @typedef {import("./sources.js").Receipt} Receipt */
/** @typedef {import("./sources.js").Source} Source */

/**
 * - `call` calls the log.
 * - `offsets` returns the log's cached offsets.
 * - `prepare` gets the headers for the next request, and then waits for the application's earlier calls on the log.
 * - `request` returns an {@link Answer}, or throws {@link Passing}.
 * - `idle` waits up to `ms` for the log's offsets to differ from `offsets`. Returns whether it timed out.
 * - `pause` waits `waitMs`, then up to `ms` more. The second wait ends early if the network comes back.
 * - `report` reports the progress.
 * - `owe` announces an error that the log is about to forget. It must be thrown even if shipping stops before its report.
 *
 * @typedef {{ do: "call", call: string, args: any[] } | { do: "offsets" } | { do: "prepare" } | { do: "request", request: Request }
 *   | { do: "idle", offsets: Offsets, ms: number } | { do: "pause", ms: number, waitMs: number }
 *   | { do: "report", shippedOffset: bigint, error?: ProglogError } | { do: "owe", error: ProglogError }} Step
 */

/**
 * @template T
 * @typedef {Generator<Step, T, any>} Steps
 */

/** While idle, the newest receipt is checked at intervals that grow from the minimum to the maximum. */
const CHECK_MS_MIN = 15_000;
const CHECK_MS_MAX = 300_000;

export class Pushing {
  #target;
  #retain;
  #sending;
  #failures = 0;
  #checks = 0;
  /** Whether the newest source was just created, so that the server cannot have records of it. */
  #isRenewed = false;
  #shipped = 0n;
  /** The receipts, oldest source first. @type {Receipt[]} */
  #receipts = [];
  /** The server's last record by source id, cached for one round. @type {Map<string, Last | undefined>} */
  #lasts = new Map();

  /**
   * @param {string} target identifies the server's log in the receipts
   * @param {{ batchBytes: number, retain: boolean }} options
   */
  constructor(target, { batchBytes, retain }) {
    this.#target = target;
    this.#retain = retain;
    this.#sending = new Sending(batchBytes);
  }

  /**
   * Sends records indefinitely. Returns only after a failure specific to this tab, such as an expired token.
   *
   * @returns {Steps<void>}
   */
  *run() {
    for (;;) {
      try {
        yield* this.#round();
      } catch (error) {
        const passing = error instanceof Passing ? error : undefined;
        if (!passing && !(error instanceof ProglogError && error.kind === "Unavailable")) throw error;
        const { message } = /** @type {Error} */ (error);
        yield { do: "report", shippedOffset: this.#shipped, error: new ProglogError("Unavailable", message) };
        yield { do: "pause", ms: retryMs(this.#failures++), waitMs: passing?.waitMs ?? 0 };
        if (passing?.isOfCaller) return;
      }
    }
  }

  /**
   * Asks which records the server has, and sends the rest. Returns when the sources change or the server loses records.
   *
   * @returns {Steps<void>}
   */
  *#round() {
    /** @type {Source[]} */
    const sources = yield call("sources");
    this.#receipts = (yield* optional("receipts", this.#target)) ?? this.#receipts;
    this.#shipped = shippedBy(this.#receipts, sources);
    this.#lasts.clear();
    yield* this.#checkReceipts(sources);
    // A receipt for a source means that all earlier sources were sent completely.
    const left = sources.slice(Math.max(0, ...this.#receipts.map((receipt) => indexOf(sources, receipt))));
    /** @type {bigint | undefined} */
    let from = left[0]?.from ?? 0n;
    for (const [n, source] of left.entries()) {
      const { id } = source;
      // Ask the server which records it has, because its latest answer may have been lost.
      const found = yield* this.#find(id);
      const receipt = this.#receipts[indexOf(this.#receipts, source)];
      const last = receipt && !(found && found.sequence > receipt.sequence) ? receipt : found;
      from = last ? last.sequence + 1n : min(from, source.from);
      const after = left[n + 1];
      yield call("look");
      /** @type {Offsets} */
      const { lowestOffset, nextOffset } = yield { do: "offsets" };
      if (!after && from > nextOffset) {
        if (this.#isRenewed) throw senseless("names records that were never sent");
        this.#isRenewed = true;
        yield call("renewSource");
        return;
      }
      if (last && last !== receipt) yield* this.#note(id, min(max(source.from, lowestOffset), last.sequence), last);
      // The server may have records of this source that a truncation has removed here. Do not count them as shipped.
      from = yield* this.#send(id, after ? min(from, after.from) : from);
      if (from === undefined) return;
    }
  }

  /**
   * Rolls back the receipts for records that the server has lost, so that those records are sent again.
   *
   * @param {Source[]} sources
   * @returns {Steps<void>}
   * @throws {ProglogError} "Gap" if some of the lost records are gone from this log too. Each loss is thrown only once
   */
  *#checkReceipts(sources) {
    const receipts = [...this.#receipts];
    /** @type {string[]} */
    const missing = [];
    // Check the newest receipt first, because a server loses its newest records first.
    for (let receipt; (receipt = receipts.at(-1)); ) {
      const last = yield* this.#find(receipt.id);
      if (last && last.sequence >= receipt.sequence) break;
      // Confirm the loss: a search of the log at `/` also misses records that were removed on purpose.
      const answer = yield* this.#confirm(receipt);
      if (!isLoss(answer) && (lastIn(answer)?.sequence ?? -1n) >= receipt.sequence) break;
      /** @type {Offsets} */
      const { lowestOffset, nextOffset } = yield { do: "offsets" };
      const [n, from] = [indexOf(sources, receipt), last ? last.sequence + 1n : receipt.first];
      const isHere = n >= 0 && from >= lowestOffset && receipt.sequence < (sources[n + 1]?.from ?? nextOffset);
      if (isLoss(answer) && !isHere) missing.unshift(`${from} to ${receipt.sequence}`);
      receipts.pop();
      if (last) receipts.push({ ...receipt, ...last });
      if (last) break;
    }
    if (receipts.at(-1) === this.#receipts.at(-1)) return;
    this.#shipped = shippedBy(receipts, sources);
    if (missing.length === 0) return yield* this.#keep(receipts);
    const message =
      `the server has lost the records that it got from the offsets ${missing.join(", ")}, and this log no longer has all of ` +
      "them; restore a newer backup of the server, or call syncTo again to send the records that are left";
    yield* this.#failOnce(message, receipts);
  }

  /**
   * Throws "Gap", after storing what lets the next call continue.
   *
   * @param {string} message
   * @param {Receipt[]} receipts
   * @param {Passed} [passed]
   * @returns {Steps<never>}
   */
  *#failOnce(message, receipts, passed) {
    const error = new ProglogError("Gap", message);
    yield { do: "owe", error };
    yield* this.#keep(receipts, passed);
    yield { do: "report", shippedOffset: this.#shipped, error };
    throw error;
  }

  /**
   * Sends the records of a source from an offset on.
   *
   * @param {Uint8Array} id
   * @param {bigint} from
   * @returns {Steps<bigint | undefined>} the offset up to which the source was sent, if it is complete; undefined if
   *   another round has to begin
   * @throws {ProglogError} "Gap" if records were removed before they were sent. Each removal is thrown only once
   */
  *#send(id, from) {
    this.#sending.widen();
    this.#shipped = from;
    for (;;) {
      // Take the offsets before reading, so that an append during the read counts as a change.
      const offsets = yield { do: "offsets" };
      const read = call("shipment", id, this.#shipped, this.#sending.bytesMax, this.#target);
      /** @type {Shipment | undefined} */
      const shipment = yield read;
      if (!shipment) return undefined;
      const { frames, batches, first = this.#shipped, last, next, isLast, removed } = shipment;
      if (removed) {
        const message =
          `retention or truncateBefore has removed the records at the offsets ${removed.from} to ${removed.next - 1n} before they were ` +
          "sent; call syncTo again to send the records that are left";
        this.#shipped = min(this.#shipped, removed.from);
        yield* this.#failOnce(message, this.#receipts, removed);
      }
      if (isLast) return next;
      if (last === undefined && next > this.#shipped) {
        // Skip redacted or compacted records, and those whose removal was reported.
        yield* this.#keep(this.#receipts, { id, next });
        this.#shipped = next;
        continue;
      }
      // Report progress now: the log has just confirmed that the offsets below `#shipped` still belong to this source.
      yield { do: "report", shippedOffset: this.#shipped };
      if (last === undefined) {
        if (yield* this.#idle(offsets)) continue;
        return undefined;
      }
      const answer = yield* whileInLog(shipment, read, this.#sending.send({ id, after: this.#receipts.at(-1) }, { frames, batches, last }));
      if (!answer) continue;
      if (isLoss(answer)) throw new Passing("the server has lost records that it had acknowledged; they are sent again");
      const isRefused = refusesRecords(answer);
      const which = first === last ? `the record at offset ${first}` : `the records at the offsets ${first} to ${last}`;
      checkStatus(answer, isRefused ? `; it refuses ${which}; call syncTo again after a \`redact\`, or once a limit of the server is raised` : "");
      const acknowledged = lastIn(answer);
      if (!acknowledged) throw senseless("does not say which record it has");
      if (acknowledged.sequence < last) throw new Passing(`the server has records up to ${acknowledged.sequence}, not ${last}`);
      [this.#failures, this.#checks, this.#isRenewed, this.#shipped] = [0, 0, false, next];
      yield* this.#note(id, first, acknowledged, { id, next });
      if (this.#retain) yield call("removeSegmentsBelow", last, id);
    }
  }

  /**
   * Waits for new records. Returns false if the server has lost records meanwhile.
   *
   * @param {Offsets} offsets
   * @returns {Steps<boolean>}
   */
  *#idle(offsets) {
    this.#failures = 0;
    const isDue = yield { do: "idle", offsets, ms: Math.min(CHECK_MS_MIN * 2 ** this.#checks, CHECK_MS_MAX) };
    const receipt = this.#receipts.at(-1);
    if (!isDue || !receipt) return true;
    this.#checks += 1;
    try {
      return !isLoss(yield* this.#confirm(receipt));
    } catch (error) {
      // Nothing is waiting to be sent, so an unreachable server is not an error.
      if (error instanceof Passing) return true;
      throw error;
    }
  }

  /**
   * @param {Receipt} receipt
   * @returns {Steps<Answer>}
   */
  *#confirm(receipt) {
    return yield { do: "request", request: { id: receipt.id, after: receipt, body: new Uint8Array() } };
  }

  /**
   * Returns a source's last record on the server. Caches the answer for the current round.
   *
   * @param {Uint8Array} id
   * @returns {Steps<Last | undefined>}
   */
  *#find(id) {
    if (!this.#lasts.has(`${id}`)) this.#lasts.set(`${id}`, lastIn(yield { do: "request", request: { id } }));
    return this.#lasts.get(`${id}`);
  }

  /**
   * Stores a receipt for the records of the source `id` up to `last`.
   *
   * @param {Uint8Array} id
   * @param {bigint} first the first offset that was sent; ignored if the source already has a receipt
   * @param {Last} last
   * @param {Passed} [passed]
   */
  *#note(id, first, last, passed) {
    const [receipts, n] = [[...this.#receipts], indexOf(this.#receipts, { id })];
    // Update in place: a late request for an old source must not make its receipt the newest.
    receipts[n < 0 ? receipts.length : n] = { id, first: receipts[n]?.first ?? first, ...last };
    yield* this.#keep(receipts, passed);
  }

  /** @param {Receipt[]} receipts @param {Passed} [passed] */
  *#keep(receipts, passed) {
    this.#receipts = receipts;
    yield* optional("keepReceipts", this.#target, receipts, passed);
  }
}

/**
 * Makes a shipment's requests, but begins none after one of its records was removed. Returns undefined in that case.
 *
 * @param {Shipment} shipment
 * @param {Step} read reads the shipment again
 * @param {ReturnType<Sending["send"]>} requests
 * @returns {Steps<Answer | undefined>}
 */
function* whileInLog({ frames, revision }, read, requests) {
  let step = requests.next();
  while (!step.done) {
    yield { do: "prepare" };
    if (revision !== (yield call("look"))) {
      /** @type {Shipment | undefined} */
      const now = yield read;
      if (!now || frames.some((byte, n) => byte !== now.frames[n])) return undefined;
      ({ revision } = now);
    }
    try {
      step = requests.next(yield step.value);
    } catch (error) {
      step = requests.throw(error);
    }
  }
  return step.value;
}

/**
 * @param {string} call
 * @param {any[]} args
 * @returns {Step}
 */
function call(call, ...args) {
  return { do: "call", call, args };
}

/**
 * Makes a call that is allowed to fail, because the storage may be full.
 *
 * @param {string} name
 * @param {any[]} args
 * @returns {Steps<any>}
 */
function* optional(name, ...args) {
  try {
    return yield call(name, ...args);
  } catch (error) {
    if (error instanceof ProglogError && (error.kind === "Io" || error.kind === "StorageFull")) return undefined;
    throw error;
  }
}
