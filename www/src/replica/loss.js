// Recovers a replica after the server has lost records. This file only changes the state; copy.js stores it.
//
//     unseen ──see──► agreed ──doubt, cut──► doubting ──conclude──► agreed
//                     agreed, doubting ──vanish──► missing ──see──► doubting, or agreed if the device has sent nothing
//
// Cutting the confirmed log sets this device's removed records aside as *doubted*. A record stops being doubted if it
// is pulled again. At `conclude`, doubted records that the server has *lost* are resent or reported.
//
// A rebased or resent record is a *copy*, with a new sequence. A restore or a delayed request may put its original on
// the server, hidden by a summary or gap. If that is possible, the record is *uncertain*: it is reported, never sent.

import { NO_BYTES } from "./records.js";

/** @typedef {import("./records.js").Stored} Stored */
/** @typedef {"unseen" | "agreed" | "doubting" | "missing"} Phase */
/** @typedef {{ sequence: number, offset: number }} Last a source's last record on the server; -1 if it has none */

/**
 * A record that is set aside. A doubted record has no `reason` yet, and a report without a record has no bytes.
 * `mayBeBack` is set on a lost record if the server's history has changed again since the loss.
 *
 * @typedef {import("./logs.js").Kept & { id: string, offset?: number, sequence?: number, original?: number, isUncertain?: boolean,
 *   mayBeBack?: boolean, reason?: import("../error.js").SentError }} Aside
 */

/**
 * The loss recovery part of a replica's state. The phase is stored as two flags, for backward compatibility.
 *
 * @typedef {object} LossState
 * @property {boolean | undefined} [isMissing] whether the stream is gone from the server; undefined in the phase "unseen"
 * @property {boolean} [isInDoubt] whether the server may have lost records of this device
 * @property {boolean} [hasLost] whether the server has ever lost records of this device
 * @property {number} [resent] the highest original sequence of a record that was resent
 * @property {string | undefined} [lastLife] the stream's latest life (generation) that this device has seen
 * @property {Last} receipt the last record that stopped being pending
 * @property {number} erased the highest sequence of a record that is no longer pending, and whose bytes are gone
 * @property {{ first: number, base: number, baseMin?: number }} [copies] the latest copies begin at sequence `first`.
 *   The server has none of their originals if its last sequence is between `baseMin` and `base`, inclusive. `baseMin`
 *   defaults to `base`
 * @property {Aside[]} aside
 */

const CAUSES = "the stream was cut, restored from a backup or created again";
const HAS_LOST = `the server has lost this record: ${CAUSES}`;
export const MAY_HAVE_LOST = `the server may have lost this record: ${CAUSES}`;
const LOST_OR_REDACTED = "the server has lost or redacted this record, so it is erased";

export class Recovery {
  #state;

  /** @param {LossState} state */
  constructor(state) {
    this.#state = state;
  }

  /** @returns {Phase} */
  get phase() {
    const { isMissing, isInDoubt } = this.#state;
    return isMissing ? "missing" : isInDoubt ? "doubting" : isMissing === undefined ? "unseen" : "agreed";
  }

  /** Whether the stream existed when the device last heard from the server. */
  get hasStream() {
    return this.#state.isMissing === false;
  }

  /** Whether the phase is "doubting", or will be once the missing stream is back. */
  get isUnsure() {
    return Boolean(this.#state.isInDoubt);
  }

  /** This device's records that were cut from the confirmed log and may be lost, in sequence order. */
  get doubted() {
    return this.#state.aside.filter(({ reason }) => !reason).sort((a, b) => Number(a.sequence) - Number(b.sequence));
  }

  /** The records that were set aside as lost, or refused when they were resent, and still have their bytes. */
  get reported() {
    return this.#state.aside.filter(({ reason, bytes, original }) => reason && (reason.kind === "Gap" || original !== undefined) && bytes.length > 0);
  }

  // Phase transitions; see the diagram at the top.

  /** Called when the stream exists and the device has applied its removals. */
  see() {
    this.#state.isMissing = false;
    for (const one of this.reported) one.mayBeBack = false;
  }

  /** Called when the server has rejected the cursor. */
  doubt() {
    this.#state.isInDoubt = this.#state.receipt.sequence >= 0;
    for (const one of this.reported) one.mayBeBack = true;
  }

  /**
   * Called when the confirmed log was truncated.
   *
   * @param {Stored[]} own the removed records that this device wrote
   * @param {string | undefined} present the device's current source
   */
  cut(own, present) {
    const state = this.#state;
    for (const { id, frame, offset, sequence, source, original = sequence } of own) {
      state.aside.push({ id, bytes: frame.slice(), offset, sequence: source === present ? sequence : -1, original });
    }
    const { copies } = state;
    // Consecutive sequences were assigned together, so truncating among them cannot bring an original back.
    for (const { sequence } of this.doubted.reverse()) {
      if (copies && sequence === (copies.baseMin ?? copies.base)) copies.baseMin = sequence - 1;
    }
    state.isInDoubt ||= own.length > 0 || state.receipt.sequence >= 0;
    for (const one of this.reported) one.mayBeBack = true;
  }

  /** Called when the stream is gone and the confirmed log was emptied. */
  vanish() {
    this.#state.isMissing = true;
  }

  /**
   * Leaves the phase "doubting", and reports lost records that are not resent. The confirmed log must be up to date.
   *
   * @param {Last} last
   * @param {Aside[]} lost
   * @param {Set<string>} resent
   */
  conclude(last, lost, resent) {
    const [state, { doubted }] = [this.#state, this];
    for (const one of lost) {
      if (!resent.has(one.id)) one.reason = { kind: "Gap", message: one.bytes.length === 0 ? LOST_OR_REDACTED : one.isUncertain ? MAY_HAVE_LOST : HAS_LOST };
      else state.resent = Math.max(state.resent ?? 0, one.original ?? 0);
    }
    state.aside = state.aside.filter(({ reason }) => reason);
    if (state.erased > last.sequence) {
      this.report(`lost-${state.erased}`, "Gap", "the server has lost records of this device, which no longer has all of them");
    }
    state.hasLost ||= last.sequence < state.receipt.sequence;
    const erased = doubted.length > lost.length ? last.sequence : Math.min(state.erased, last.sequence);
    Object.assign(state, { erased, receipt: last, isInDoubt: false });
  }

  // Queries about which records the server may have.

  /**
   * Returns the doubted records that the server lost, as opposed to removed on purpose. Marks the uncertain records,
   * and erases the bytes of any that may have been redacted.
   *
   * @param {Last} last
   * @param {Set<number>} held the offsets of the confirmed records
   * @param {number} next the confirmed log's next offset
   * @param {number[][]} redacted
   */
  lost(last, held, next, redacted) {
    this.mark(held.size < next ? this.mayHave(last.sequence, this.doubted) : []);
    this.eraseDoubted(held, redacted);
    return this.doubted.filter(({ sequence = -1, offset = 0 }) => {
      // A server that never lost records has all sequences up to its last. A loss leaves holes, so check the offset.
      const isPrefix = !this.#state.hasLost && sequence >= 0;
      return sequence > last.sequence || (!isPrefix && (offset >= next || held.has(offset)));
    });
  }

  /**
   * Erases the doubted records whose offsets are redacted. Returns whether there were any.
   *
   * @param {Set<number>} held the offsets of the confirmed records, which must be up to date
   * @param {number[][]} redacted
   */
  eraseDoubted(held, redacted) {
    let isErased = false;
    for (const one of this.doubted) {
      // A different record has this offset, so the histories diverge here and later redactions do not apply.
      if (held.has(one.offset ?? 0)) break;
      if (one.bytes.length > 0 && isAmong(one, redacted)) [one.bytes, isErased] = [NO_BYTES, true];
    }
    return isErased;
  }

  /**
   * Returns the `reported` records that may have reappeared on the server and been redacted before they were pulled.
   *
   * @param {boolean} hasNewRedaction whether the server has redacted a record that the device has not seen
   */
  suspects(hasNewRedaction) {
    // A delayed request can restore a record only until the server accepts a later sequence.
    return this.reported.filter(({ mayBeBack, sequence = -1 }) => mayBeBack || (hasNewRedaction && sequence > this.#state.receipt.sequence));
  }

  /**
   * Erases the records from `suspects` that may have reached the server. Returns whether there were any.
   *
   * @param {Aside[]} suspects
   * @param {Last} last
   * @param {number[][]} redacted
   * @param {number[][]} known the redactions that the device has applied before
   */
  erase(suspects, last, redacted, known) {
    const erased = suspects.filter((one) => {
      const { sequence = -1, original = sequence } = one;
      // `last` is too low after an import, or without the right to append, so check the offset too.
      return Math.min(sequence, original) <= last.sequence || (one.mayBeBack && isAmong(one, redacted) && !isAmong(one, known));
    });
    for (const one of erased) Object.assign(one, { bytes: NO_BYTES, reason: { kind: "Gap", message: LOST_OR_REDACTED } });
    return erased.length > 0;
  }

  /** Returns whether the server may have the originals of the latest copies. @param {number} last the server's last sequence */
  hasOriginals(last) {
    const { first = 0, base = -1, baseMin = base } = this.#state.copies ?? {};
    return last < first && (last < baseMin || last > base);
  }

  /**
   * Returns the records that the server may have, under any of their sequences.
   *
   * @template {{ sequence?: number, original?: number }} T
   * @param {number} last the server's last sequence
   * @param {T[]} records in order
   */
  mayHave(last, records) {
    let next = last + 1;
    return records.filter(({ sequence = -1, original = sequence }) => {
      // Exclude the consecutive run after `last`: it was numbered together with `last`, so the server cannot have it.
      if (sequence === next) return void next++;
      return sequence <= last || (original <= last && (sequence < Number(this.#state.copies?.first) || this.hasOriginals(last)));
    });
  }

  /** Marks these doubted records as uncertain, and no others. @param {Aside[]} uncertain */
  mark(uncertain) {
    for (const one of this.doubted) one.isUncertain = false;
    for (const one of uncertain) one.isUncertain = true;
  }

  /**
   * Adds an error without a record to `state.aside`, replacing any entry with the same `id`.
   *
   * @param {string} id
   * @param {import("../error.js").Kind} kind
   * @param {string} message
   */
  report(id, kind, message) {
    this.#state.aside = [...this.#state.aside.filter((one) => one.id !== id), { id, bytes: NO_BYTES, reason: { kind, message } }];
  }
}

/** Returns whether a record's former offset is in one of the ranges. @param {Aside} record @param {number[][]} ranges */
function isAmong({ offset = -1 }, ranges) {
  return ranges.some(([first = 0, last = 0]) => first <= offset && offset <= last);
}
