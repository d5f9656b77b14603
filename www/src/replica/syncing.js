// Decides what a replica asks of its server. This is a state machine without I/O, like ../pushing.js: `pull` and `push`
// yield steps, and are resumed with each step's result or error. online.js performs them.
//
// A record is pending until a pull returns it, recognized by `:source` and its id. An empty push detects whether the
// server has already removed it. Every push names the last record that the server should have.
//
// If the server refuses the cursor, the replica truncates the confirmed log after the last frame that matches the
// server's. The device's own records after that point are *doubted*: they count as lost unless they are pulled again
// or were removed on purpose.
//
// Resent and rebased records get new sequence numbers, and are pushed with `If-Match`, so that a delayed request with
// the originals cannot duplicate them. If a summary or gap may be hiding the original on the server, the record is
// reported instead of being resent.
//
// When the stream's revision changes, the replica fetches `/v1/removals`, and rewrites both logs.

import { Passing, isLoss, isTemporary } from "../answer.js";
import { sendError } from "../error.js";
import { Sending, retryMs } from "../sending.js";
import { NONE, redactedIn } from "./copy.js";
import { NO_BYTES, cursorOf, join, numberOf, partsOf, recordsIn, textOf } from "./records.js";

/** @typedef {import("../answer.js").Answer} Answer */
/** @typedef {import("./loss.js").Last} Last */
/** @typedef {import("./records.js").Bytes} Bytes */

/**
 * An event of `/v1/follow`, with its frames decoded and the time of its arrival.
 *
 * @typedef {{ streamNextOffset: string, lowestOffset: number, revision: string, upToDate?: boolean, streamClosed?: boolean,
 *   frames: Bytes, atMs: number, status?: number, kind?: string, error?: string, lowest_offset?: number,
 *   next_offset?: number, resumeOffset?: string, isLarge?: boolean, removedLife?: number, removal?: "deleted" | "expired" }} Notice
 */

/**
 * The data received for the stream on one connection: unhandled notices, and frames that are not stored yet.
 *
 * @typedef {{ notices: Notice[], carried: Bytes[], storedMs: number }} Feed
 */

/**
 * - `request` pushes, and returns an {@link Answer}. `fetch` calls another route, and adds the body as `bytes`.
 * - `call` runs an application callback, and returns its result, or undefined if no tab provides the callback.
 * - `open` must precede any use of the logs, and lasts until `rest` or `recover`. `rest` waits for a change or notice.
 * - `wait` is like `rest` with a timeout of `ms`, and returns whether it timed out. `pause` waits up to `ms`.
 * - `follow` reconnects to the stream within `ms`. `peek` returns one notice, even at the limit of live readers.
 * - `report` tells the tabs what has changed. `recover` first opens the logs again, if they caused the error.
 *
 * @typedef {{ do: "request", request: import("../sending.js").Request } | { do: "fetch", route: string, query?: string, request?: object, bytes?: number }
 *   | { do: "call", name: "rebase" | "resend", args: unknown[] } | { do: "wait" | "pause" | "follow", ms: number }
 *   | { do: "open" | "rest" | "report" | "peek" } | { do: "recover", error: unknown }} Step
 */

/**
 * The application's settings. `isAwaited` means that the replica is closed, and a loss must wait for the application to handle it.
 *
 * @typedef {Pick<import("./catalogue.js").Settings, "create" | "revive"> & { isAwaited: boolean }} Wishes
 */

/**
 * @template [T=void]
 * @typedef {Generator<Step, T, any>} Steps
 */

/** The size limit for a push. A single batch may exceed it. */
const BATCH_BYTES = 4 << 20;
/** While more frames are coming, they are collected for this long and stored with one sync. */
const GATHERED_MS = 100;
/** If acknowledged records are not pulled within this time, the server is asked whether it still has them. */
const PULLED_WITHIN_MS = 5000;
/** How often a closed stream is checked for removals. */
const CLOSED_MS = 60_000;
/** The error kinds with which the server permanently rejects records. */
const FOR_GOOD = ["bad_request", "invalid_argument", "content_type", "too_large", "closed"];
/** The kinds of errors that mean the stream does not exist. */
const GONE = ["not_found", "deleted"];
const [OPEN, REST, REPORT] = /** @type {const} */ ([{ do: "open" }, { do: "rest" }, { do: "report" }]);

export class Syncing {
  #copy;
  #wishes;
  #sending = new Sending(BATCH_BYTES);
  /** @type {Feed | undefined} */
  #feed;
  /**
   * Set while the server's frames are compared with the confirmed log. `cursor` is where reading resumes, `common` is
   * the offset after the last match, and `from` is the offset where the comparison began.
   *
   * @type {{ cursor: string, common: number, from?: number, isLastOnly?: boolean } | undefined}
   */
  #comparison;
  /** This device's last record on the server, if known. @type {Last | undefined} */
  #last;
  /** Limits the size of pushes after a rejected push. Doubles with each success. */
  #pushBytes = Infinity;
  #isLive = false;
  /** Whether the last notice said that the stream does not exist. */
  isGone = false;
  /** Whether the last notice refused the token itself, so that another may work. */
  isUnauthorized = false;
  /** Whether the pull has a backlog or is rate-limited. Pushes may then run before the pull has caught up. */
  #isDelayed = false;
  /** The last sequence pushed in this session. A higher one on the server may predate a restore of this device. */
  #shipped = -1;
  #pullFailures = 0;
  #pushFailures = 0;
  /** @type {import("../error.js").SentError | undefined} */
  #pullError;
  /** @type {import("../error.js").SentError | undefined} */
  #pushError;

  /**
   * @param {import("./copy.js").Copy} copy
   * @param {() => Wishes} wishes
   */
  constructor(copy, wishes) {
    this.#copy = copy;
    this.#wishes = wishes;
  }

  get state() {
    if (this.#pullError) return "offline";
    return this.#isLive && (!this.#isDoubting || this.#pushError) ? "live" : "catching-up";
  }

  get error() {
    return this.#pullError ?? (this.#isPushed ? undefined : this.#pushError);
  }

  /** Whether records are on their way to the server, although the pull is not up to date. */
  get isPushingAhead() {
    return !this.#isLive && this.#mayPush && !this.#pushError && this.#last?.sequence !== this.#copy.pending.at(-1)?.offset;
  }

  /** The number of unhandled notices. */
  get queued() {
    return this.#feed?.notices.length ?? 0;
  }

  /** Whether nothing is left to push. Can be true before a push is answered, if its records were already pulled. */
  get #isPushed() {
    return this.#copy.pending.length === 0 && !this.#isDoubting;
  }

  get #isDoubting() {
    return this.#copy.recovery.phase === "doubting";
  }

  /** Whether pushing is allowed now. Copies, and records that `rebase` may replace, must wait until the pull has caught up. */
  get #mayPush() {
    const { state, pending, recovery } = this.#copy;
    const isPlain = state.basis === undefined && Number(pending[0]?.offset) >= state.guarded && !recovery.isUnsure && !this.#comparison;
    // If the device has had other sources, only the pull can find the records that it sent under them.
    return this.#isLive || (this.#isDelayed && isPlain && state.sources.length <= 1);
  }

  /** Starts a feed for a new connection. Returns the cursor to read from, and the feed's queue of notices. */
  connect() {
    const { next, cursor, state } = this.#copy;
    /** @type {Notice[]} */
    const notices = [];
    this.#drop();
    this.#feed = { notices, carried: [], storedMs: -Infinity };
    this.#last = undefined;
    // The server accepts life 0 for any history, so compare the last frame to detect a divergence.
    if (!Number(partsOf(cursor).life) && next > state.lowest) this.#comparison ??= { cursor: cursorOf(next - 1), common: 0, isLastOnly: true };
    return { notices, cursor: this.#comparison?.cursor ?? (next > 0 ? cursor : "-1") };
  }

  /**
   * Queues a notice. Returns false, and drops the notice, if it is from an abandoned connection.
   *
   * @param {Notice[]} notices as `connect` returned them
   * @param {Notice} notice
   */
  hear(notices, notice) {
    if (notices !== this.#feed?.notices) return false;
    this.#isDelayed = notice.status ? notice.status === 429 : !notice.upToDate && !notice.streamClosed;
    if (!notice.isLarge) notices.push(notice);
    return true;
  }

  /** Notes that the stream cannot be followed. @param {unknown} error */
  fail(error) {
    this.#drop();
    this.#isLive = false;
    this.#pullError = reasonOf(error);
  }

  /** Resets the sync state after the logs were reopened. */
  reload() {
    this.#drop();
    this.#isLive = false;
    this.#comparison = this.#last = undefined;
  }

  /** Handles the notices, for ever. @returns {Steps} */
  *pull() {
    for (;;) {
      const feed = this.#feed;
      const notice = feed?.notices.shift();
      try {
        if (!feed || !notice) yield REST;
        else if (!(yield* this.#handle(feed, notice))) {
          this.#drop();
          // A few reconnects in a row are normal, so back off only after four.
          yield { do: "follow", ms: ++this.#pullFailures > 4 ? retryMs(this.#pullFailures - 5) : 0 };
          yield REPORT;
        }
      } catch (error) {
        this.fail(error);
        yield { do: "recover", error };
        yield { do: "follow", ms: Math.max(retryMs(this.#pullFailures++), error instanceof Passing ? error.waitMs : 0) };
      }
    }
  }

  /** Sends the pending records, for ever. @returns {Steps} */
  *push() {
    for (;;) {
      const isDone = this.#isPushed;
      try {
        if (isDone && this.#pushError) yield* this.#succeed();
        else if (isDone || !this.#mayPush) yield REST;
        else yield* this.#advance();
      } catch (error) {
        this.#last = undefined;
        this.#pushError = reasonOf(error);
        yield { do: "recover", error };
        yield { do: "pause", ms: Math.max(retryMs(this.#pushFailures++), error instanceof Passing ? error.waitMs : 0) };
      }
    }
  }

  #drop() {
    this.#feed?.notices.splice(0);
    this.#feed = undefined;
  }

  /**
   * Handles a notice. Returns false if the replica must reconnect.
   *
   * @param {Feed} feed
   * @param {Notice} notice
   * @returns {Steps<boolean>}
   */
  *#handle(feed, notice) {
    // Fast path that opens no files: each new connection sends a notice for every stream, usually without changes.
    if (!notice.status && this.#isKnown(feed, notice)) {
      [this.#isLive, this.#pullFailures, this.#pullError] = [true, 0, undefined];
      yield REPORT;
      return true;
    }
    const isCleared = GONE.includes(`${notice.kind}`) && this.#copy.recovery.hasStream;
    [this.isGone, this.isUnauthorized] = [false, notice.status === 401];
    if (!notice.status || isCleared || notice.next_offset !== undefined || notice.resumeOffset) yield OPEN;
    if (feed !== this.#feed) return true;
    return yield* (notice.status ? this.#refused(feed, notice) : this.#receive(feed, notice));
  }

  /**
   * Returns whether a notice only says that the confirmed log is up to date.
   *
   * @param {Feed} feed
   * @param {Notice} notice
   */
  #isKnown({ carried }, { frames, upToDate, streamNextOffset, revision, lowestOffset }) {
    const [{ state, next }, { life, offset }] = [this.#copy, partsOf(streamNextOffset)];
    const isEmpty = !this.#comparison && [frames, ...carried].every(({ length }) => length === 0);
    return upToDate && isEmpty && offset === next && life === state.life && this.#copy.hasRemovals(revision, lowestOffset);
  }

  /** Throws if the replica is closed and uses `resend`: the application must open it to handle a loss or redaction. */
  #checkAttended() {
    if (this.#wishes().isAwaited) throw refusal("the server has lost or redacted records; open the replica, so that it can deal with that");
  }

  /**
   * Handles a notice with frames. Returns false if the replica must reconnect.
   *
   * @param {Feed} feed
   * @param {Notice} notice
   * @returns {Steps<boolean>}
   */
  *#receive(feed, notice) {
    const [copy, { streamNextOffset, revision, lowestOffset, atMs }] = [this.#copy, notice];
    const isAtEnd = Boolean(notice.upToDate || notice.streamClosed);
    if (this.#pullError) {
      this.#pullError = undefined;
      if (!isAtEnd) yield REPORT;
    }
    const { from = 0, isLastOnly } = this.#comparison ?? {};
    if (this.#comparison) {
      const common = this.#compare(this.#comparison, notice, isAtEnd);
      if (common === undefined) return true;
      this.#comparison = undefined;
      if (common < copy.next && isLastOnly) this.#checkAttended();
      if (common < copy.next && isLastOnly) return this.#doubt(lowestOffset, Infinity);
      if (common < copy.next) copy.diverge(common);
    }
    if (!copy.hasRemovals(revision, lowestOffset)) {
      // Reconnect if frames from an earlier revision are buffered, because they may contain a removed record.
      if (feed.carried.some(({ length }) => length > 0) || !(yield* this.#remove(revision))) return false;
    }
    // Reconnect if the feed no longer lines up with the log, as when a restore lowered the server's lowest offset.
    if (feed !== this.#feed || from > copy.next || partsOf(streamNextOffset).offset < copy.next) return false;
    feed.carried.push(notice.frames);
    if ((!isAtEnd || feed.notices.length > 0) && atMs - feed.storedMs < GATHERED_MS && !notice.streamClosed) return true;
    feed.carried = [copy.store(join(feed.carried), streamNextOffset, isAtEnd)];
    feed.storedMs = atMs;
    if (isAtEnd) [this.#isLive, this.#pullFailures] = [true, 0];
    yield REPORT;
    if (isAtEnd) copy.tidy();
    if (notice.streamClosed) yield { do: "follow", ms: CLOSED_MS };
    return true;
  }

  /**
   * Handles a notice with an error.
   *
   * @param {Feed} feed
   * @param {Notice} notice
   * @returns {Steps<boolean>}
   */
  *#refused(feed, notice) {
    const [copy, { kind, resumeOffset, lowest_offset = 0, next_offset }] = [this.#copy, notice];
    if (next_offset !== undefined && kind !== "removed") this.#checkAttended();
    if (next_offset !== undefined) return this.#doubt(lowest_offset, next_offset);
    if (resumeOffset && this.#comparison) {
      this.#comparison.cursor = resumeOffset;
      return false;
    }
    if (resumeOffset) {
      copy.skip(join(feed.carried), resumeOffset);
      this.#pullFailures = 0;
      return false;
    }
    if (GONE.includes(`${kind}`)) return yield* this.#create(notice);
    throw failure({ status: Number(notice.status), text: "" }, `${notice.error}`);
  }

  /**
   * Handles a missing stream: clears the confirmed log, then creates the stream if `create` and `revive` allow it.
   *
   * @param {Notice} notice
   * @returns {Steps<boolean>}
   */
  *#create({ status = 404, error, removedLife = Infinity, removal }) {
    const [copy, { create: headers, revive }] = [this.#copy, this.#wishes()];
    if (copy.recovery.hasStream) this.#checkAttended();
    this.#comparison = undefined;
    copy.clear(removal === "deleted" ? removedLife : -1);
    const [wasSeen, { lastLife }] = [copy.recovery.phase === "missing", copy.state];
    // Earlier versions did not store the life. Without it, the stream counts as lost only if the server has never removed a stream.
    const isLost = wasSeen && (lastLife ? numberOf(lastLife) : 1) > removedLife;
    const expires = Boolean(headers?.["stream-ttl"]);
    // `clear` stores life 0 after a deletion, which the server may forget.
    const isWanted = revive ?? (removal !== "deleted" && lastLife !== "0" && (!wasSeen || expires));
    const isUndeleted = wasSeen ? isLost || (expires && removal === "expired") : removal !== "deleted";
    if (!headers || !(isWanted || isUndeleted)) {
      const cause = removal ? `it ${removal === "deleted" ? "was deleted" : "has expired"}` : "it may have been deleted on purpose";
      const advice = headers ? `; ${cause}, so it is not created again without the option \`revive\`` : "";
      this.isGone = true;
      throw failure({ status, text: "" }, `${error}${advice}`);
    }
    yield* this.#put(headers);
    return false;
  }

  /** Creates the stream, unless it exists. @param {Record<string, string>} headers @returns {Steps} */
  *#put(headers) {
    const answer = yield { do: "fetch", route: "stream", request: { method: "PUT", headers } };
    if (answer.status === 501 && headers["stream-compact"]) throw failure(answer, "it cannot compact streams; leave `compact` out of the option `create`");
    if (kindOf(answer) !== "exists") checked(answer);
  }

  /**
   * Starts comparing all confirmed records with the server's, which may differ.
   *
   * @param {number} lowest the server's lowest offset
   * @param {number} next
   */
  #doubt(lowest, next) {
    const common = this.#copy.state.lowest;
    this.#isLive = false;
    this.#copy.doubt();
    const from = Math.min(Math.max(common, lowest), next);
    this.#comparison = { cursor: cursorOf(from), common, from };
    return false;
  }

  /**
   * Compares a notice's records with the confirmed log. Returns the offset after the last matching record, or undefined
   * if more notices are needed.
   *
   * @param {{ cursor: string, common: number }} comparison
   * @param {Notice} notice
   * @param {boolean} isAtEnd
   */
  #compare(comparison, { frames, streamNextOffset }, isAtEnd) {
    const { next, state } = this.#copy;
    const theirs = recordsIn(frames).filter(({ gap, offset }) => !gap && offset >= state.lowest && offset < next);
    const ours = this.#copy.confirmed(theirs[0]?.offset ?? next);
    for (const { offset, frame } of theirs) {
      let own;
      do own = ours.next().value;
      while (own && own.offset < offset);
      const bytes = own?.frame;
      if (!frame.every((byte, at) => byte === bytes?.[at])) return comparison.common;
      comparison.common = offset + 1;
    }
    comparison.cursor = streamNextOffset;
    return isAtEnd || partsOf(streamNextOffset).offset >= next ? comparison.common : undefined;
  }

  /**
   * Fetches and applies the server's removals and summary. Returns false if the replica must reconnect.
   *
   * @param {string} revision the revision at which the confirmed log was found to match the server
   * @returns {Steps<boolean>}
   */
  *#remove(revision) {
    const copy = this.#copy;
    const { epoch } = copy.state;
    /** @type {import("./copy.js").Removals["gaps"]} */
    let gaps = [];
    let removals, redacted;
    for (let from = 0; from !== undefined; from = removals.more ?? undefined) {
      removals = yield* this.#removals(from);
      // Reconnect if the revision has changed, because the stream may have been cut since the notice.
      if (removals.revision !== revision) return false;
      gaps = gaps.concat(removals.gaps);
      redacted ??= removals.redacted;
    }
    // Fetch the content type if the stream is new to the device, or may have been recreated.
    if (!copy.state.revision || copy.next === 0) {
      const head = yield { do: "fetch", route: "stream", request: { method: "HEAD" } };
      if (isTemporary(head.status)) throw failure(head, "the stream's type cannot be read now");
      copy.state.type = head.type;
    }
    const [{ summary }, allRedacted] = [removals, redactedIn({ gaps, redacted })];
    if (copy.next > 0 && countOf(allRedacted) > countOf(copy.state.redacted ?? [])) this.#checkAttended();
    const isNew = summary && summary.id !== copy.state.summary?.id;
    if (isNew) {
      const answer = yield { do: "fetch", route: "summary", bytes: summary.bytes };
      if (answer.status === 404 || !checked(answer).etag?.includes(summary.id)) return false;
      summary.bytes = answer.bytes;
    }
    const start = Math.max(summary?.offset ?? 0, removals.lowestOffset);
    // After a rejected cursor, even a summary below the confirmed end may include records this device never pulled.
    const isUnseen = start > copy.next || (isNew && !copy.state.revision);
    const passed = isUnseen && (copy.pending.length > 0 || copy.recovery.isUnsure) && copy.state.source ? yield* this.#lastBelow(start) : undefined;
    const last = copy.suspects(allRedacted).length > 0 ? yield* this.#ask(true) : undefined;
    if (((passed || last) && !(yield* this.#isCurrent(revision))) || copy.state.epoch !== epoch) return false;
    if (last) copy.erase(allRedacted, last);
    this.#last = undefined;
    const next = copy.next;
    const isShort = copy.remove({ ...removals, gaps, redacted }, passed);
    if (isShort || copy.next !== next) this.#isLive = false;
    return !isShort;
  }

  /** @param {number} from the offset of the first gap that is wanted @returns {Steps<any>} */
  *#removals(from) {
    return JSON.parse(textOf(checked(yield { do: "fetch", route: "removals", query: `from=${from}` }).bytes));
  }

  /**
   * Returns whether the server is still at `revision`. Needs its own request, because push answers omit the revision.
   *
   * @param {string | undefined} revision
   * @returns {Steps<boolean>}
   */
  *#isCurrent(revision) {
    return (yield* this.#removals(Number.MAX_SAFE_INTEGER)).revision === revision;
  }

  /**
   * Determines which of this device's records lie below `start` on the server. They were summarized or removed, so they
   * must no longer be shown as pending.
   *
   * @param {number} start
   * @returns {Steps<import("./copy.js").Passed>}
   */
  *#lastBelow(start) {
    // Tolerate a 403, because pulling must work without the right to append.
    const last = yield* this.#ask(true);
    for (let from = start; from <= last.offset; ) {
      const records = recordsIn(checked(yield { do: "fetch", route: "records", query: `from=${from}` }).bytes);
      const own = records.find(({ source }) => source === this.#copy.state.source);
      if (own) return { sequence: own.sequence - 1, offset: 0, original: (own.original ?? own.sequence) - 1, last: last.sequence };
      from = (records.at(-1)?.offset ?? last.offset) + 1;
    }
    return { ...last, original: last.sequence, last: last.sequence };
  }

  /** Takes one step towards an empty outbox. @returns {Steps} */
  *#advance() {
    yield OPEN;
    if (this.#isPushed || !this.#mayPush) return;
    const copy = this.#copy;
    const { state, next, pending } = copy;
    // A late notice can confirm records that the server has lost since. A push after an earlier record would hide that.
    const last = Number(this.#last?.sequence) >= state.receipt.sequence ? this.#last : undefined;
    const first = pending[0]?.offset ?? Infinity;
    const isAhead = last !== undefined && last.sequence >= first;
    const hasConflict = copy.conflict() !== undefined;
    if (!last || this.#isDoubting || hasConflict || (isAhead && last.offset < next)) return yield* (this.#isLive ? this.#settle(hasConflict) : this.#askAhead());
    // Send copies only if the stream still ends at our cursor. An original that arrived late is then pulled first, and its copy dropped.
    const cursor = state.basis !== undefined || first < state.guarded ? copy.cursor : undefined;
    const shipment = copy.shipment(last.sequence + 1, Math.min(this.#sending.bytesMax, this.#pushBytes));
    if (shipment.batches === 0 || (cursor && isAhead)) return yield* this.#waitForPull(next);
    const { epoch } = state;
    this.#shipped = Math.max(this.#shipped, shipment.last);
    const answer = yield* this.#sending.send({ ...this.#receipt(last), cursor }, shipment);
    if (!answer) return;
    const kind = kindOf(answer);
    if (copy.state.epoch !== epoch || isLoss(answer)) {
      this.#last = undefined;
    } else if (answer.status === 412 || kind === "offset_out_of_range") {
      yield* this.#waitForPull(next);
    } else if (answer.status === 507 && shipment.batches > 1) {
      this.#pushBytes = shipment.frames.length >> 1;
    } else if (FOR_GOOD.includes(kind)) {
      // Wait until earlier records are confirmed, because `refuse` sets aside only the oldest pending records.
      if (copy.pending[0] !== shipment.records[0]) return yield* this.#waitForPull(next);
      copy.refuse(shipment.records.length, errorIn(answer).reason ?? failure(answer).message);
      copy.tidy();
      // Keep pushes small, or each further refusal would need a search through the whole outbox.
      if (kind !== "closed") this.#pushBytes = shipment.frames.length;
      this.#sending = new Sending(BATCH_BYTES);
      yield* this.#succeed();
    } else {
      // Halve the push after a 503: it may be too large for the backend that validates it.
      if (answer.status === 503 && shipment.batches > 1) this.#pushBytes = shipment.frames.length >> 1;
      this.#last = this.#lastIn(answer);
      if (this.#last.sequence < shipment.last) throw new Passing("the server has not taken all records");
      this.#pushBytes *= 2;
      if (this.#pushError || !this.#isLive) yield* this.#succeed();
    }
  }

  /**
   * Asks for this device's last record on the server before the pull has caught up. If the answer is unexpected,
   * suspends pushing until the pull catches up.
   *
   * @returns {Steps}
   */
  *#askAhead() {
    const [copy, { create, revive }] = [this.#copy, this.#wishes()];
    const { epoch } = copy.state;
    let last;
    try {
      last = yield* this.#ask();
    } catch (error) {
      const isNew = /** @type {any} */ (error).status === 404 && copy.recovery.phase === "unseen";
      if (!isNew || !create) throw error;
      // Only a notice says whether the stream was deleted.
      const notice = revive ? {} : yield { do: "peek" };
      if (!notice || notice.removal === "deleted" || !(revive || GONE.includes(notice.kind))) throw error;
      yield* this.#put(create);
      last = yield* this.#ask();
    }
    if (this.#isLive || copy.state.epoch !== epoch) return;
    const isOwn = last.sequence <= this.#shipped && copy.isPending(last.sequence) && last.offset >= copy.next;
    this.#isDelayed &&= last.sequence === copy.state.receipt.sequence || isOwn;
    this.#last = this.#isDelayed ? last : undefined;
    yield* this.#succeed();
  }

  /**
   * Asks for this device's last record, to learn the outcome of earlier pushes. Then handles lost records and conflicts.
   *
   * @param {boolean} hasConflict
   * @returns {Steps}
   */
  *#settle(hasConflict) {
    const copy = this.#copy;
    const { next } = copy;
    const [{ epoch, receipt, revision }, isInDoubt] = [copy.state, this.#isDoubting];
    // Compare the revision too: it is the only sign that a delayed original was stored and then removed after the answer.
    const isSame = () => this.#isLive && copy.state.epoch === epoch && copy.state.revision === revision;
    const last = yield* this.#ask();
    if (!isSame()) return;
    const hasLoss = isInDoubt || copy.isAmbiguous(last) || last.sequence < receipt.sequence;
    if (last.offset >= next && (hasLoss || hasConflict)) return yield* this.#waitForPull(next);
    const isPassed = last.offset < next && last.sequence >= copy.state.floor;
    const held = isPassed ? copy.at(last.offset) : undefined;
    const isOther = held && (held.source !== copy.state.source || held.sequence !== last.sequence);
    const isStale = isOther || ((hasLoss || isPassed) && !(yield* this.#isCurrent(revision)));
    if (!isSame()) return;
    if (isStale) {
      // The confirmed log disagrees with the answer. Reconnect, so that the pull detects the server's changed history.
      yield { do: "follow", ms: 0 };
      this.#last = undefined;
      return yield* this.#waitForPull(next);
    }
    if (last.offset < next) copy.settle(last);
    if (!isSame()) return yield REPORT;
    if (hasLoss) {
      for (const { source, sequence } of last.sequence < receipt.sequence ? copy.confirmed(0) : []) {
        if (source !== copy.state.source || sequence <= last.sequence) continue;
        yield { do: "follow", ms: 0 };
        throw new Passing("the server has lost records");
      }
      const [lost, known] = [copy.lost(last), copy.state.receipt];
      const offered = lost.filter(({ bytes, isUncertain }) => bytes.length > 0 && !isUncertain);
      if (offered.length > 0) this.#checkAttended();
      const resent = offered.length > 0 && (yield { do: "call", name: "resend", args: [join(offered.map(({ bytes }) => bytes))] });
      if (isSame() && copy.state.receipt === known) copy.conclude(last, lost, new Set(resent || []));
      this.#last = undefined;
    } else {
      this.#last = last;
      if (hasConflict) yield* this.#rebase(isSame);
    }
    yield REPORT;
  }

  /**
   * Calls `rebase` to replace the pending records. Sets them aside if the callback cannot be shown the conflicting records.
   *
   * @param {() => boolean} isSame whether the confirmed log is unchanged, apart from appends
   * @returns {Steps}
   */
  *#rebase(isSame) {
    const copy = this.#copy;
    const [conflict, basis, { pending }] = [copy.conflict(), copy.next, copy];
    const [first, count] = [pending[0], pending.length];
    if (!conflict) return;
    const { summary } = copy.state;
    const missed = conflict.isPartial && { summary: summary && { offset: summary.offset, bytes: summary.bytes.slice() } };
    const reply = yield { do: "call", name: "rebase", args: [join(pending.map(({ frame }) => frame)), conflict.frames, missed || undefined] };
    if (!reply) throw new Passing("the pending records have a conflict; open the replica with the option `rebase`");
    if (!isSame() || copy.pending[0] !== first || copy.pending.length !== count) return;
    if (reply.drafts) copy.rebase(reply.drafts, basis);
    else copy.refuse(count, "records that came first were summarized or removed; to decide in that case, give `rebase` a third parameter");
  }

  /**
   * Asks the server for this device's last record.
   *
   * @param {boolean} [mayGuess] whether to return the stored receipt if the server answers 403
   * @returns {Steps<Last>}
   */
  *#ask(mayGuess = false) {
    const copy = this.#copy;
    const { id, receipt } = copy.state;
    let answer = yield { do: "request", request: { ...this.#receipt(receipt), body: NO_BYTES } };
    if (isLoss(answer)) answer = yield { do: "request", request: { ...this.#receipt(NONE), body: NO_BYTES } };
    if (`${copy.state.id}` !== `${id}`) throw new Passing("the device has a new source");
    return answer.status === 403 && (mayGuess || copy.pending.length === 0) ? receipt : this.#lastIn(answer);
  }

  /** Returns the request fields that make the server reject a push if it has lost the record `last`. @param {Last} last */
  #receipt(last) {
    const id = Uint8Array.from(this.#copy.state.id);
    return { id, after: last.sequence < 0 ? undefined : { id, ...last } };
  }

  /** @param {Answer} answer */
  #lastIn(answer) {
    const { source, sequence = -1, offset = -1 } = JSON.parse(checked(answer).text);
    if (typeof source !== "string") throw new Passing("the server is too old for replicas");
    this.#copy.name(source);
    return { sequence, offset };
  }

  /** Waits until the confirmed log has grown beyond `next`, or anything else has changed. @param {number} next @returns {Steps} */
  *#waitForPull(next) {
    if (this.#copy.next === next && (yield { do: "wait", ms: PULLED_WITHIN_MS })) this.#last = undefined;
  }

  /** @returns {Steps} */
  *#succeed() {
    [this.#pushError, this.#pushFailures] = [undefined, 0];
    yield REPORT;
  }
}

/**
 * Returns `answer`, or throws if its status is not 2xx.
 *
 * @template {Answer} A
 * @param {A} answer
 */
export function checked(answer) {
  if (answer.status >= 300) throw failure(answer);
  return answer;
}

/**
 * Converts an answer to an error. All are retryable: a missing stream, permission or disk space may appear later.
 *
 * @param {Answer} answer
 * @param {string} [reason] by default the server's
 */
export function failure(answer, reason = errorIn(answer).error ?? answer.text.slice(0, 200)) {
  const { status, waitMs = 0 } = answer;
  const isRefused = status < 408 || ([410, 413, 501].includes(status) && !waitMs);
  const error = new Passing(`the server answers with ${status}: ${reason}`);
  return Object.assign(error, { status, waitMs, reason, kind: status === 507 ? "StorageFull" : isRefused ? "Refused" : "Unavailable" });
}

/** Returns an error that lasts until the application or the operator acts. @param {string} message */
function refusal(message) {
  return Object.assign(new Passing(message), { kind: "Refused" });
}

/** @param {number[][]} stretches the first and the last offset of each */
function countOf(stretches) {
  return stretches.reduce((sum, [first = 0, last = 0]) => sum + last - first + 1, 0);
}

/** @param {Answer} answer @returns {{ error?: string, kind?: string, reason?: string }} */
function errorIn({ text }) {
  try {
    return JSON.parse(text) ?? {};
  } catch {
    return {};
  }
}

/** @param {Answer} answer */
function kindOf(answer) {
  return answer.status < 500 ? (errorIn(answer).kind ?? "") : "";
}

/** @param {any} error */
export function reasonOf(error) {
  return sendError({ kind: error.kind ?? "Unavailable", message: error.message });
}
