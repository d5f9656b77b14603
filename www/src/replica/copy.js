// A device's copy of a stream: the confirmed log, the outbox, and the rules for changing them. All methods are
// synchronous, and none uses the network or a clock. After any error, `load` recovers as it would from a crash.
//
// A record is *pending* from its append until the confirmed log contains it or has advanced past its offset. See
// loss.js for what happens when the server's history diverges.

import { Confirmed, Outbox } from "./logs.js";
import { MAY_HAVE_LOST, Recovery } from "./loss.js";
import { NO_BYTES, REDACTED, SKIPPED, cursorOf, join, numberOf, partsOf, recordsIn, skim } from "./records.js";

/** @typedef {import("../error.js").ProglogError} ProglogError */
/** @typedef {import("./logs.js").Kept} Kept */
/** @typedef {import("./logs.js").Place} Place */
/** @typedef {import("./records.js").Bytes} Bytes */
/** @typedef {import("./records.js").Stored} Stored */
/** @typedef {import("./image.js").Image} Image */
/** @typedef {import("./records.js").Draft & { remaining: number }} Batched */

/** @typedef {import("./loss.js").Aside} Aside */
/** @typedef {import("./loss.js").Last} Last */

/**
 * Describes which of this device's records lie in the stream's summarized or removed prefix. Pending records up to
 * `sequence` certainly do. Copies whose original sequence is at most `original` may. `last` is this device's last
 * sequence on the server.
 *
 * @typedef {Last & { original: number, last: number }} Passed
 */

/** @typedef {import("./loss.js").LossState & LogState} State */

/**
 * @typedef {object} LogState
 * @property {number[]} id this device's source id
 * @property {string | undefined} [source] the server's name for this source
 * @property {string[]} sources all source names that this device has had
 * @property {number} floor the outbox offset at which the pending records begin, as of `scanned`
 * @property {number} scanned the confirmed log was searched for this device's records up to this offset
 * @property {number} trimmed below this offset the outbox needs only its pending records
 * @property {number} guarded pending records below this offset are copies, whose originals may still reach the server
 * @property {number | undefined} [basis] with `rebase`: the confirmed log's end that the pending records assume
 * @property {boolean} [isBasisCut]
 * @property {Record<string, number>} writers for each page, the number in the id of its last stored record
 * @property {string | undefined} [life] the cursor's life (stream generation); valid from offset `lifeFrom` on
 * @property {number} lifeFrom
 * @property {string | undefined} [revision] the latest server revision whose removals were applied
 * @property {string | null} [type] the stream's content type, if it is known
 * @property {number} lowest the confirmed log has no records below this offset
 * @property {(Kept & { id: string, offset: number }) | undefined} [summary]
 * @property {number[][]} [redacted]
 * @property {number[] | undefined} [skipped] the offsets of records that were damaged on the server
 * @property {number | undefined} [firstEnd] the stream's end when this device first saw it, until it has pulled that far
 * @property {number} epoch changes whenever subscribers need a reset
 */

/**
 * One append from a page. `id` is its last record's id: the page's name, a dot and an increasing number.
 *
 * @typedef {{ entries: Uint8Array, id: string, seen: number | undefined }} Append
 */

/**
 * The answer of `GET /v1/removals`, with the bytes of the summary if it is a new one.
 *
 * @typedef {object} Removals
 * @property {string} revision
 * @property {number} lowestOffset
 * @property {number} nextOffset
 * @property {{ id: string, offset: number, streamNextOffset: string, bytes: Bytes } | null} summary
 * @property {[number, number, number][]} gaps
 * @property {[number, number][]} [redacted] the first and last offsets of redacted records below `lowestOffset`
 */

/** @typedef {{ epoch?: number, next: number, sent: number }} View how far a subscriber has read the two logs */

export const NONE = { sequence: -1, offset: -1 };
/** How many pages are remembered in order to deduplicate the appends that they retry after a change of leader. */
const WRITERS_MAX = 100;
const OF_BACKUP = "this device was restored from a backup, so it is unknown whether the server has this record";
/** The outbox is trimmed when it has this many bytes that it does not need. */
const DEAD_BYTES_MAX = 256 << 10;
/** The state is saved when this many records would have to be scanned on opening. */
const UNSCANNED_MAX = 20_000;

export class Copy {
  /** @type {Confirmed} */
  #confirmed = /** @type {any} */ (undefined);
  /** @type {Outbox} */
  #outbox = /** @type {any} */ (undefined);
  /** `scanned` of the last saved state. */
  #saved = 0;
  /** @type {State} */
  state = /** @type {any} */ (undefined);
  /** @type {Recovery} */
  recovery = /** @type {any} */ (undefined);
  /** The pending records, in sequence order. @type {Stored[]} */
  pending = [];

  /**
   * Opens the logs and completes any work that a crash interrupted. Truncates the confirmed log at a damaged record,
   * since the rest can be downloaded again.
   *
   * @param {Place[]} places of the confirmed log and the outbox
   * @param {any} [failure] the error that caused this reload
   * @param {Image} [image]
   */
  load(places, failure, image) {
    this.close();
    this.#confirmed = new Confirmed(/** @type {Place} */ (places[0]));
    const offset = this.loadFrom(this.#confirmed, new Outbox(/** @type {Place} */ (places[1])), image, failure);
    if (offset !== undefined) this.load(places, { offset });
  }

  /**
   * Like `load`, with open logs. If the confirmed log is damaged, returns the offset at which it has to be cut.
   *
   * @param {Confirmed} confirmed
   * @param {Outbox} outbox
   * @param {Image} [image] from the shared log. It is ignored if the logs have seen the stream themselves
   * @param {any} [failure]
   * @returns {number | undefined}
   */
  loadFrom(confirmed, outbox, image, failure) {
    [this.#confirmed, this.#outbox] = [confirmed, outbox];
    const { state: found, records } = outbox.load();
    const zeros = { floor: 0, scanned: 0, trimmed: 0, guarded: 0, lifeFrom: 0, lowest: 0 };
    const fresh = Object.assign(zeros, newSource(), { sources: [], writers: {}, aside: [], epoch: Date.now() });
    /** @type {State} */
    const state = (this.state = found ?? fresh);
    this.recovery = new Recovery(state);
    this.pending = [];
    this.#take(records.filter(({ offset }) => offset >= state.floor));
    for (const { frame, id, offset } of records) if (id ? offset < state.floor : offset < state.trimmed) outbox.deadBytes += frame.length;
    if (!found && confirmed.next > 0) confirmed.cut(0);
    if (outbox.damage) this.#repair(outbox.damage, found);
    // The confirmed log may have been replaced after damage.
    if (confirmed.next < state.scanned && confirmed.next === 0) state.firstEnd = state.scanned;
    if (failure?.offset !== undefined) {
      state.erased = state.receipt.sequence;
      this.#cut(failure.offset, []);
    }
    const isFilled = image && this.recovery.phase === "unseen";
    try {
      if (isFilled) this.#fill(image);
      this.#saved = state.scanned;
      // Purge first: the outbox must keep every record that the saved state considers pending.
      this.#purge();
      this.#recognize(confirmed.records(state.scanned));
    } catch (error) {
      const offset = /** @type {any} */ (error).offset ?? (/** @type {ProglogError} */ (error).kind === "Corrupt" ? 0 : undefined);
      if (offset === undefined || offset >= failure?.offset) throw error;
      return offset;
    }
    if (!found || isFilled) this.#save();
    return undefined;
  }

  /** Closes the logs. The state, the pending records and the cursor can still be read. */
  close() {
    this.#confirmed?.close();
    this.#outbox?.close();
  }

  /** Opens the logs again after `close`. @param {Place[]} places */
  resume(places) {
    [this.#confirmed, this.#outbox].forEach((log, n) => log.resume(/** @type {Place} */ (places[n])));
  }

  /** The confirmed log's next offset. */
  get next() {
    return this.#confirmed.next;
  }

  /** The cursor at the end of the confirmed log. Its life (stream generation) is 0 if unknown. */
  get cursor() {
    return cursorOf(this.next, this.next >= this.state.lifeFrom ? this.state.life : undefined);
  }

  /** Says how far this copy has the stream, like a change of `/v1/changes`: its revision, end and start. Empty if that is unknown. */
  get bookmark() {
    return this.state.revision ? `${this.state.revision} ${this.cursor} ${this.#start}` : "";
  }

  /** The offset below which this copy lacks the records, or 0 if its summary has them. */
  get #start() {
    const { lowest, summary } = this.state;
    return lowest > (summary?.offset ?? 0) ? lowest : 0;
  }

  /**
   * Returns whether this copy has removed just what the server has. A restore can undo retention without changing the revision.
   *
   * @param {string} revision
   * @param {number} lowestOffset
   */
  hasRemovals(revision, lowestOffset) {
    return revision === this.state.revision && this.#start <= lowestOffset && lowestOffset <= this.state.lowest;
  }

  /** Changes with the records that a new subscriber would get. Empty if the copy has neither seen its stream nor been written to. */
  get version() {
    if (this.recovery.phase === "unseen" && this.pending.length === 0) return "";
    return `${this.unsent} ${this.bookmark} ${this.state.epoch} ${this.pending.at(-1)?.offset ?? ""}`;
  }

  /** Whether this copy has ever had all of the stream. */
  get isDownloaded() {
    return this.recovery.phase !== "unseen" && this.next >= (this.state.firstEnd ?? 0);
  }

  /** How many records the server has not confirmed. */
  get unsent() {
    return this.pending.length + (this.recovery.phase === "missing" ? 0 : this.recovery.doubted.length);
  }

  /** The records that are set aside for the application. */
  get refused() {
    return this.state.aside.filter(({ reason }) => reason || this.recovery.phase === "missing");
  }

  /** Returns whether `changes` may have to read the logs. @param {View} view */
  isAheadOf({ epoch, next }) {
    return epoch !== this.state.epoch || next < this.next;
  }

  /** Yields the confirmed records from an offset on. @param {number} from */
  *confirmed(from) {
    for (const record of this.#confirmed.records(Math.max(from, this.state.lowest))) if (!record.gap) yield record;
  }

  /** Returns a confirmed record, unless it was removed. @param {number} offset */
  at(offset) {
    const [record] = this.confirmed(offset);
    return record?.offset === offset ? record : undefined;
  }

  /** @param {number} sequence */
  isPending(sequence) {
    return this.pending[this.#indexFrom(sequence)]?.offset === sequence;
  }

  // Methods that serve the application's calls.

  /** Appends batches with one sync. Skips duplicates and batches that are already stored. @param {Append[]} appends */
  append(appends) {
    const [state, outbox] = [this.state, this.#outbox];
    // An append can arrive twice: from a closing tab, and from another tab that found it in localStorage.
    const distinct = [...new Map(appends.map((append) => [append.id, append])).values()];
    const fresh = distinct.filter((append) => !this.has(append));
    let basis = this.pending.length > 0 ? state.basis : undefined;
    for (const { seen } of fresh) if (seen !== undefined) basis = Math.min(basis ?? seen, seen, this.next);
    if (basis !== undefined || state.basis !== undefined) {
      state.isBasisCut &&= this.pending.length > 0;
      state.basis = basis;
      outbox.save(state, this.#kept);
    }
    const from = outbox.next;
    for (const { entries } of fresh) outbox.append(entries);
    outbox.log.sync();
    this.#take(outbox.records(from));
  }

  /** Returns whether an append was already stored. @param {Append} append */
  has({ id }) {
    const [writer = "", number] = id.split(".");
    return Number(number) <= (this.state.writers[writer] ?? -1);
  }

  /** Returns whether an append was already stored and is no longer pending. @param {Append} append */
  isPast(append) {
    return this.has(append) && !this.pending.some(({ id }) => id === append.id);
  }

  /** Forgets a record that was set aside. @param {string} id */
  dismiss(id) {
    this.state.aside = this.state.aside.filter((one) => one.id !== id);
    this.#trim();
  }

  /**
   * Returns the changes that a subscriber has not seen, and advances its view.
   *
   * @param {View} view
   * @param {boolean} isHeld whether a reset can wait, because more is being downloaded
   */
  changes(view, isHeld) {
    const { epoch, summary, lowest, floor, sources, redacted = [] } = this.state;
    const isStale = view.epoch !== epoch;
    // Do not delay the reset if there are new copies, or the subscriber would show them beside their originals.
    const hasCopies = isStale && this.pending.slice(this.#indexFrom(view.sent)).some(({ original }) => original !== undefined);
    const reset = isStale && (view.epoch === undefined || !isHeld || hasCopies);
    const isCurrent = reset || !isStale;
    const start = Math.max(summary?.offset ?? 0, lowest);
    const frames = isCurrent ? [...this.#confirmed.pieces(reset ? start : Math.max(view.next, start))] : [];
    const added = this.pending.slice(this.#indexFrom(reset ? 0 : view.sent));
    const doubted = reset && this.recovery.phase !== "missing" ? this.recovery.doubted.filter(({ offset = 0, isUncertain }) => offset >= start && !isUncertain) : [];
    Object.assign(view, { sent: (this.pending.at(-1)?.offset ?? -1) + 1 }, isCurrent && { epoch, next: this.next });
    return {
      view: { ...view },
      sources,
      frames,
      added: join(added.map(({ frame }) => frame)),
      floor: isCurrent ? floor : 0,
      reset: reset && {
        summary: summary && { offset: summary.offset, bytes: summary.bytes.slice() },
        doubted: join(doubted.map(({ bytes }) => bytes)),
        redacted,
      },
    };
  }

  // Frames and removals from the server.

  /**
   * Appends the complete batches in `frames` to the confirmed log, and returns the remaining frames.
   *
   * @param {Bytes} frames
   * @param {string} cursor points after these frames
   * @param {boolean} isAtEnd whether `frames` reach the stream's end, so that the last batch counts as complete
   */
  store(frames, cursor, isAtEnd) {
    const [state, from, { life, offset }] = [this.state, this.next, partsOf(cursor)];
    const end = isAtEnd ? frames.length : skim(frames).wholeBytes;
    if (life !== state.life) {
      Object.assign(state, { life, lifeFrom: offset, lastLife: life });
      this.#save();
    }
    const whole = frames.subarray(0, end);
    this.#confirmed.append(whole);
    if (isAtEnd) this.#confirmed.skipTo(offset, SKIPPED);
    const wasShortened = isAtEnd && !this.isDownloaded;
    if (isAtEnd || this.isDownloaded) state.firstEnd = undefined;
    if (wasShortened) this.#save();
    // A device that has never pushed cannot have written any of these records.
    this.#recognize(state.sources.length > 0 ? recordsIn(whole).filter(({ offset }) => offset >= from) : []);
    // Do not wait for `conclude`, which needs the right to append and an answer from `resend`.
    if (isAtEnd && state.redacted?.length && this.recovery.eraseDoubted(this.#held, state.redacted)) {
      state.epoch++;
      this.#trim();
    }
    return frames.subarray(end);
  }

  /** Trims the outbox or saves the state, if either is due. Not urgent, so call it after notifying subscribers. */
  tidy() {
    const bytesMax = this.#kept.reduce((sum, { bytes }) => sum + bytes.length, DEAD_BYTES_MAX);
    if (this.#outbox.deadBytes > bytesMax * (this.pending.length > 0 ? 64 : 1)) this.#trim();
    else if (this.next - this.#saved > UNSCANNED_MAX) this.#save();
  }

  /** Notes that the server has refused the cursor. */
  doubt() {
    const { state } = this;
    state.lastLife = state.life ?? state.lastLife;
    state.life = state.revision = undefined;
    this.recovery.doubt();
    this.#save();
  }

  /** Discards the confirmed records from `offset` on, because the server's records differ. @param {number} offset */
  diverge(offset) {
    const own = [];
    for (const record of this.confirmed(offset)) if (this.state.sources.includes(record.source)) own.push(record);
    this.#cut(offset, own);
  }

  /** Discards all confirmed records, because the stream is gone. @param {number} deletedLife the last life that was deleted on purpose */
  clear(deletedLife) {
    const { state } = this;
    if (!this.recovery.hasStream) return;
    const lastLife = state.life ?? state.lastLife;
    // After a deliberate deletion, store life 0. The stream then never counts as lost, even if the server is restored
    // from a backup that predates the deletion.
    state.lastLife = numberOf(lastLife ?? "0") <= deletedLife ? "0" : lastLife;
    this.diverge(0);
    this.#confirmed.cut(0);
    this.recovery.vanish();
    Object.assign(state, { summary: undefined, lowest: 0, scanned: 0, epoch: state.epoch + 1 });
    this.#trim();
  }

  /**
   * Returns the lost records that may have reappeared on the server and been redacted before this device pulled them.
   *
   * @param {number[][]} redacted the first and the last offsets of the server's redacted records
   */
  suspects(redacted) {
    if (redacted.length === 0 || this.recovery.reported.length === 0) return [];
    const seen = coverOf([...Array.from(this.confirmed(0), ({ offset }) => [offset, offset]), ...(this.state.redacted ?? [])]);
    return this.recovery.suspects([...redacted].sort(([a = 0], [b = 0]) => a - b).some(([first = 0, last = 0]) => !seen(first, last)));
  }

  /**
   * Erases the records from `suspects` that may have reached the server.
   *
   * @param {number[][]} redacted
   * @param {Last} last
   */
  erase(redacted, last) {
    if (this.recovery.erase(this.suspects(redacted), last, redacted, this.state.redacted ?? [])) this.#trim();
  }

  /**
   * Applies the server's removals and stores its summary. Returns whether records have to be downloaded again.
   *
   * @param {Removals} removals
   * @param {Passed} [passed]
   */
  remove({ revision, lowestOffset, nextOffset, summary, gaps, redacted = [] }, passed) {
    const { state } = this;
    const start = Math.max(summary?.offset ?? 0, lowestOffset);
    let { erased } = state;
    let isChanged = summary?.id !== state.summary?.id;
    // The first offset at which the server has a record that this device has removed or skipped.
    let missing = state.lowest > start ? 0 : undefined;
    state.skipped = state.skipped?.filter((offset) => offset >= lowestOffset && !coverOf([...gaps])(offset, offset));
    const covers = coverOf([...gaps, ...(state.skipped ?? []).map((offset) => [offset, offset])]);
    let next = Math.max(state.lowest, lowestOffset);
    const checkHole = (/** @type {number} */ end) => {
      if (next < end && !covers(next, end - 1)) missing ??= next;
      next = Math.max(next, end + 1);
    };
    for (const { offset, source, sequence } of this.confirmed(0)) {
      checkHole(offset);
      const isGone = offset < lowestOffset || covers(offset, offset);
      isChanged ||= isGone;
      if (source === state.source && (isGone || offset < start)) erased = Math.max(erased, sequence);
    }
    checkHole(this.next);
    if (missing !== undefined) this.diverge(missing);
    if (state.lowest > start) this.#confirmed.cut(0);
    const isBehind = this.next < start;
    const lowest = isBehind ? start : Math.max(lowestOffset, Math.min(state.lowest, start));
    if (isBehind) Object.assign(state, { life: summary?.offset === start ? partsOf(summary.streamNextOffset).life : undefined, lifeFrom: start });
    Object.assign(state, { erased, redacted: redactedIn({ gaps, redacted }) });
    if (this.recovery.phase === "unseen") state.firstEnd = nextOffset;
    this.recovery.see();
    if (isChanged || lowest !== state.lowest || passed) {
      if (summary?.id !== state.summary?.id) state.summary = summary ? { id: summary.id, offset: summary.offset, bytes: summary.bytes } : undefined;
      Object.assign(state, { lowest, scanned: Math.max(this.next, lowest), epoch: state.epoch + 1, revision: undefined });
      if (passed) this.#hide(passed);
      if (passed) this.#pass(passed);
      this.#trim(gaps.filter((gap) => gap[1] >= lowest).map(([first, ...rest]) => [Math.max(first, lowest), ...rest]));
    }
    // Save the revision durably, because a restore can take the server back to an earlier one.
    state.revision = revision;
    this.#save();
    return missing !== undefined;
  }

  /**
   * Steps over a record that is damaged on the server, and reports it.
   *
   * @param {Bytes} frames the unstored frames before the damaged record
   * @param {string} cursor points after the damaged record
   */
  skip(frames, cursor) {
    const offset = partsOf(cursor).offset - 1;
    this.recovery.report(`${offset}`, "Corrupt", `the server's record at offset ${offset} is damaged, and was skipped`);
    (this.state.skipped ??= []).push(offset);
    this.#save();
    this.store(frames, cursor, true);
  }

  // Answers to pushes.

  /** Notes the server's name for this device, which must be known before a record is sent. @param {string} source */
  name(source) {
    const { state } = this;
    if (source === state.source) return;
    // A changed name means that the token belongs to another user, for whom the earlier sequences do not apply.
    if (state.source) this.#forgetSequences();
    Object.assign(state, { source, sources: [...new Set([...state.sources, source])] });
    this.#save();
  }

  /**
   * Returns the pending batches to push next: up to `bytesMax` bytes, but at least one batch if any is left.
   *
   * @param {number} from the first sequence to send
   * @param {number} bytesMax
   */
  shipment(from, bytesMax) {
    const [first, { pending }] = [this.#indexFrom(from), this];
    let [end, batches] = [first, 0];
    for (let n = first, bytes = 0, record; (record = pending[n++]) && ((bytes += record.frame.length) <= bytesMax || !batches); ) {
      if (!record.remaining) [end, batches] = [n, batches + 1];
    }
    const records = pending.slice(first, end);
    return { records, batches, frames: join(records.map(({ frame }) => frame)), last: records.at(-1)?.offset ?? -1 };
  }

  /**
   * Resolves pending records that the server accepted, but removed before this device pulled them.
   *
   * @param {Last} last this device's last record on the server, which must be below the confirmed end
   */
  settle(last) {
    if (last.sequence < this.state.floor) return;
    if (this.isPending(last.sequence) && !this.at(last.offset)) this.#pass(last);
    else this.#renew(this.pending);
    this.#trim();
  }

  /**
   * Sets the oldest `count` pending records aside as refused.
   *
   * @param {number} count
   * @param {string} message
   */
  refuse(count, message) {
    this.#setAside(count, { kind: "Refused", message });
    this.#save();
  }

  /** Returns the doubted records that the server lost, as opposed to removed on purpose. @param {Last} last */
  lost(last) {
    return this.recovery.lost(last, this.#held, this.next, this.state.redacted ?? []);
  }

  /** Returns whether a summary or gap may hide the original of a pending copy. @param {Last} last */
  isAmbiguous({ sequence }) {
    if (!this.recovery.hasOriginals(sequence) || !this.pending.some(({ original }) => Number(original) <= sequence)) return false;
    return [...this.confirmed(0)].length < this.next;
  }

  /**
   * Finishes recovery from a loss. Queues the records in `resent` ahead of the pending ones, and reports the other lost records.
   *
   * @param {Last} last
   * @param {Aside[]} lost
   * @param {Set<string>} resent
   */
  conclude(last, lost, resent) {
    if (this.isAmbiguous(last)) this.#setCopiesAside(last.sequence);
    if (this.recovery.doubted.length > 0) this.state.epoch++;
    this.recovery.conclude(last, lost, resent);
    const again = lost.filter(({ id }) => resent.has(id)).flatMap(({ bytes }) => recordsIn(bytes));
    // A batch whose last records are not sent again must not take in the next batch.
    const batched = again.map((record, n) => (endOf(record) === endOf(again[n + 1]) ? record : { ...record, remaining: 0 }));
    if (again.length > 0) this.#copy([...batched, ...this.pending]);
    this.#trim();
  }

  /**
   * For `rebase`: returns the frames confirmed since `state.basis`, or undefined if this device wrote them all. If some
   * were removed, sets `isPartial` and returns only the frames after the removed or summarized ones.
   */
  conflict() {
    const { state } = this;
    if (state.basis === undefined || this.pending.length === 0) return undefined;
    const { basis, lowest, summary } = state;
    const isPartial = basis < lowest;
    const frames = join([...this.#confirmed.pieces(isPartial ? Math.max(summary?.offset ?? 0, lowest) : basis)]);
    if (state.isBasisCut || isPartial || recordsIn(frames).some(({ source }) => !state.sources.includes(source))) return { frames, isPartial };
    state.basis = this.next;
    return undefined;
  }

  /**
   * Replaces the pending records. A record that keeps its id also keeps its batch boundary.
   *
   * @param {import("./records.js").Draft[]} drafts
   * @param {number} basis
   */
  rebase(drafts, basis) {
    const pending = new Map(this.pending.map((record) => [record.id, record]));
    const kept = drafts.map(({ id }) => pending.get(id));
    const lastOfBatch = new Map(kept.map((record) => [endOf(record), record]));
    const batched = drafts.map((draft, n) => {
      const record = kept[n];
      if (!record) return { ...draft, remaining: 1 };
      // A batch without its last record ends earlier, unless a new record follows, which may replace that one.
      const isEnd = lastOfBatch.get(endOf(record)) === record && (record.remaining === 0 || kept[n + 1] !== undefined);
      return { ...draft, remaining: isEnd ? 0 : 1, original: originalOf(record) };
    });
    Object.assign(this.state, { basis, isBasisCut: false });
    this.#replace(batched, this.pending);
  }

  /** The offsets of the confirmed records. Empty unless a record is doubted. */
  get #held() {
    return new Set(this.recovery.doubted.length > 0 ? Array.from(this.confirmed(0), ({ offset }) => offset) : []);
  }

  /** The binary parts of the state: the summary and the set-aside records. @returns {Kept[]} */
  get #kept() {
    const { summary, aside } = this.state;
    return summary ? [summary, ...aside] : aside;
  }

  /** Replaces the confirmed log by an image. Takes effect at the next save. @param {Image} image */
  #fill({ state, frames, next }) {
    const confirmed = this.#confirmed;
    if (confirmed.next > 0) confirmed.cut(0);
    confirmed.skipTo(state.lowest ?? 0, SKIPPED);
    confirmed.append(frames);
    confirmed.skipTo(next, SKIPPED);
    Object.assign(this.state, state, { scanned: next, aside: [...this.state.aside, ...(state.aside ?? [])] });
  }

  /** Returns the index of the first pending record at or after a sequence. @param {number} sequence */
  #indexFrom(sequence) {
    let n = this.pending.length;
    while (Number(this.pending[n - 1]?.offset) >= sequence) n--;
    return n;
  }

  /** Adds records of the outbox to the pending ones. @param {Iterable<Stored>} records */
  #take(records) {
    const { writers } = this.state;
    let latest;
    for (const record of records) {
      if (!record.id) continue;
      this.pending.push(record);
      const [writer = "", number] = record.id.split(".");
      const last = Math.max(writers[writer] ?? 0, Number(number));
      // Move the latest writer to the end, so that it is evicted last.
      if (writer !== latest) delete writers[(latest = writer)];
      writers[writer] = last;
    }
    for (const writer of Object.keys(writers).slice(0, -WRITERS_MAX)) delete writers[writer];
  }

  /** Removes the first pending records, and returns them. @param {number} count */
  #leave(count) {
    const left = this.pending.splice(0, count);
    for (const { frame, offset } of left) {
      this.#outbox.deadBytes += frame.length;
      this.state.floor = offset + 1;
    }
    return left;
  }

  /**
   * @param {number} count how many of the oldest pending records to set aside
   * @param {import("../error.js").SentError} reason
   * @param {boolean} [isUncertain]
   */
  #setAside(count, reason, isUncertain = false) {
    for (const { id, frame, original } of this.#leave(count)) {
      // A restore can bring back a lost original, which may then be redacted.
      const sequences = original !== undefined && !isUncertain && original <= Number(this.state.resent) && { sequence: original, original };
      this.state.aside.push({ id, bytes: frame.slice(), reason, isUncertain, ...sequences });
    }
  }

  /**
   * Sets the pending records aside, up to the last uncertain one.
   *
   * @param {number} original a copy is uncertain if its original sequence is at most this value
   */
  #setCopiesAside(original) {
    const count = this.pending.map((record) => Number(record.original) <= original).lastIndexOf(true) + 1;
    this.#setAside(count, { kind: "Gap", message: MAY_HAVE_LOST }, true);
  }

  /** Hides this device's records if it is unknown whether the summary already includes them. @param {Passed} passed */
  #hide({ sequence, original, last }) {
    if (last >= this.state.floor && !this.isPending(last)) this.#setAside(this.#indexFrom(sequence + 1), { kind: "Gap", message: OF_BACKUP }, true);
    if (this.recovery.hasOriginals(last)) this.#setCopiesAside(original);
    this.recovery.mark(this.recovery.mayHave(last, this.recovery.doubted).filter((one) => Number(one.original) <= original));
  }

  /** Drops the pending records up to `last`. The server accepted them, but they will never be pulled. @param {Last} last */
  #pass(last) {
    const sequence = this.#leave(this.#indexFrom(last.sequence + 1)).at(-1)?.offset;
    if (sequence !== undefined) Object.assign(this.state, { receipt: { sequence, offset: last.offset }, erased: sequence });
  }

  /** Removes newly confirmed records from `pending` and `state.aside`. @param {Iterable<Stored>} records */
  #recognize(records) {
    const { state, pending } = this;
    /** @type {Map<string, Stored>} */
    const seen = new Map();
    /** @type {Map<string, Bytes> | undefined} */
    let unconfirmed;
    for (const record of records) {
      if (state.sources.includes(record.source)) {
        seen.set(record.id, record);
      } else if (record.id) {
        // Imported records lose their source, so match by id. Compare the content too, because ids can be forged.
        unconfirmed ??= new Map([...state.aside, ...pending].map((one) => [one.id, "frame" in one ? one.frame : one.bytes]));
        const frame = unconfirmed.get(record.id);
        if (frame && hasContent(frame, record)) seen.set(record.id, { ...record, sequence: -1 });
      }
    }
    state.scanned = this.next;
    if (seen.size === 0) return;
    const own = [...seen.values()].filter(({ source }) => source === state.source);
    const { sequence, offset } = own.at(-1) ?? NONE;
    if (sequence > state.receipt.sequence) state.receipt = { sequence, offset };
    const arrived = pending.filter(({ id }) => seen.has(id));
    const expected = arrived.filter(({ id, offset }) => seen.get(id)?.sequence === offset);
    const aside = state.aside.filter(({ id }) => !seen.has(id));
    let isUsual = aside.length === state.aside.length;
    if (!isUsual) Object.assign(state, { aside, epoch: state.epoch + 1 });
    // Detect records of this source that this device never sent, a sign that it was restored from a backup.
    const isTwin = own.filter(({ sequence }) => sequence >= state.floor).length > expected.length;
    if (isTwin || arrived.length > expected.length) {
      const rest = pending.filter(({ id }) => !seen.has(id));
      if (isTwin) this.#renew(rest);
      else this.#copy(rest);
      isUsual = false;
    } else {
      const left = this.#leave(this.#indexFrom((expected.at(-1)?.offset ?? -1) + 1));
      // Earlier pending records that never arrived were accepted and then removed by the server.
      for (const { id, offset } of left) if (!seen.has(id)) [state.erased, isUsual] = [offset, false];
    }
    if (!isUsual) this.#trim();
  }

  /**
   * Switches to a new source, because the server has sequences of the current source that this device never sent.
   *
   * @param {Stored[]} pending the records to send under the new source
   */
  #renew(pending) {
    Object.assign(this.state, newSource());
    this.#forgetSequences();
    this.#copy(pending);
  }

  /** Discards the old source's sequences, which cannot be compared with the new source's. */
  #forgetSequences() {
    for (const one of this.recovery.doubted) one.sequence = -1;
    Object.assign(this.state, { receipt: NONE, erased: -1, epoch: this.state.epoch + 1 });
  }

  /** Replaces all pending records by copies of `records`. @param {Stored[]} records */
  #copy(records) {
    this.#replace(records.map((record) => ({ ...record, original: originalOf(record) })), records);
  }

  /**
   * Replaces all pending records, in one step, by records with new sequences.
   *
   * @param {Batched[]} drafts
   * @param {Stored[]} records the records from which the drafts were made
   */
  #replace(drafts, records) {
    const [state, outbox] = [this.state, this.#outbox];
    const last = state.receipt.sequence;
    const base = this.recovery.mayHave(last, records.map((one) => ({ sequence: sequenceOf(one), original: originalOf(one) }))).length > 0 ? -1 : last;
    this.#leave(Infinity);
    state.floor = outbox.rewrite(drafts);
    Object.assign(state, { guarded: outbox.next, copies: { first: state.floor, base } });
    this.#take(outbox.records(state.floor));
    this.#save();
  }

  /**
   * @param {number} offset the new end of the confirmed log
   * @param {Stored[]} own this device's confirmed records at or after `offset`
   */
  #cut(offset, own) {
    const { state } = this;
    if (this.isDownloaded) state.firstEnd = undefined;
    this.recovery.cut(own, state.source);
    if (Number(state.basis) > offset) Object.assign(state, { basis: offset, isBasisCut: true });
    Object.assign(state, { scanned: Math.min(state.scanned, offset), epoch: state.epoch + 1, life: undefined, revision: undefined });
    state.skipped = state.skipped?.filter((skipped) => skipped < offset);
    this.#save();
    this.#confirmed.cut(offset);
    this.#trim();
  }

  /**
   * Repairs a damaged outbox by copying its surviving records to its end.
   *
   * @param {ProglogError} damage
   * @param {boolean} hasState whether a saved state survived; if not, it is unknown which records the server has
   */
  #repair({ message }, hasState) {
    const { state } = this;
    if (state.summary?.bytes.length === 0) state.summary = state.revision = undefined;
    this.recovery.report(`damage-${this.#outbox.next}`, "Corrupt", `records may be lost, because the outbox is damaged: ${message}`);
    if (!hasState) this.refuse(Infinity, "the outbox is damaged, so it is unknown whether the server has this record");
    state.epoch++;
    this.#outbox.damage = undefined;
    this.#copy(this.pending);
    this.#trim();
  }

  #save() {
    this.#outbox.save(this.state, this.#kept);
    this.#outbox.log.sync();
    this.#saved = this.state.scanned;
  }

  /**
   * Saves the state, rewrites the summary and set-aside records with it, and purges obsolete records from both logs.
   *
   * @param {number[][]} [gaps] ranges to remove from the confirmed log
   */
  #trim(gaps) {
    for (const one of this.state.aside) if (one.reason && one.isUncertain && this.state.redacted?.length) one.bytes = NO_BYTES;
    for (const kept of this.#kept) kept.at = undefined;
    this.state.trimmed = this.#outbox.next;
    this.#save();
    this.#outbox.deadBytes = 0;
    this.#purge(gaps);
  }

  /** Removes the records that the state no longer needs from both logs. Idempotent. @param {number[][]} [gaps] */
  #purge(gaps = []) {
    const { trimmed, lowest } = this.state;
    const needed = [...this.pending.map(({ offset }) => offset).filter((offset) => offset < trimmed), trimmed];
    const between = needed.slice(1).map((offset, n) => [Number(needed[n]) + 1, offset - 1, SKIPPED]);
    this.#outbox.remove(Number(needed[0]), between.filter(([first = 0, last = 0]) => first <= last));
    this.#confirmed.skipTo(lowest, SKIPPED);
    this.#confirmed.remove(lowest, gaps);
  }
}

/** Returns the first and the last offsets of all redacted records. @param {Pick<Removals, "gaps" | "redacted">} removals @returns {number[][]} */
export function redactedIn({ gaps, redacted = [] }) {
  return [...redacted, ...gaps.filter((gap) => gap[2] === REDACTED)];
}

/**
 * Returns a function that tests whether the gaps cover a range of offsets. Call it with ranges in ascending order.
 *
 * @param {number[][]} gaps the first and the last offset of each
 */
function coverOf(gaps) {
  /** @type {{ first: number, last: number }[]} */
  const rows = [];
  for (const [first = 0, last = 0] of gaps.sort(([a = 0], [b = 0]) => a - b)) {
    const row = rows.at(-1);
    if (row && first <= row.last + 1) row.last = Math.max(row.last, last);
    else rows.push({ first, last });
  }
  let n = 0;
  return (/** @type {number} */ first, /** @type {number} */ last) => {
    while (Number(rows[n]?.last) < last) n++;
    return Number(rows[n]?.first) <= first;
  };
}

/**
 * Returns whether a frame has the key and the value of a record.
 *
 * @param {Bytes} frame
 * @param {Stored} record
 */
function hasContent(frame, { key, value }) {
  const [own] = recordsIn(frame);
  return own?.value.length === value.length && own.key === key && own.value.every((byte, at) => byte === value[at]);
}

/** Returns the last offset of a record's batch. @param {Stored | undefined} record */
function endOf(record) {
  return record && record.offset + record.remaining;
}

/** Returns the sequence of a record of either log. @param {Stored} record */
function sequenceOf({ source, sequence, offset }) {
  return source ? sequence : offset;
}

/** Returns the sequence that a record had before any rebase or resend. @param {Stored} record */
function originalOf(record) {
  return record.original ?? sequenceOf(record);
}

function newSource() {
  return { id: [...crypto.getRandomValues(new Uint8Array(12))], source: undefined, receipt: NONE, erased: -1 };
}
