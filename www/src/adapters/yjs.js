// The entry `proglog/yjs`: keeps a Y.Doc on the device and in a stream. Each record is an update.
//
// A Y.Doc cannot forget an update, and later updates depend on it. So if the stream loses updates, the provider appends
// them again. For a redacted update, it first deletes the inserted content, so that only the positions are resent. A
// summary does not say which content came from which update, so after a redaction below it, all that the stream lacks is deleted.

import { Replica } from "proglog/replica";
import { Awareness } from "y-protocols/awareness";
import * as Y from "yjs";

import { HOME_OPTIONS } from "../replica/options.js";
import { Presence, follows } from "./presence.js";
import { HAS_EDITS, STRAY, apply, erasure, erasureOfLost, merge, missing, summarize } from "./updates.js";

/** @typedef {import("proglog/replica").Entry} Entry */
/** @typedef {import("proglog/replica").Change} Change */

/**
 * @typedef {object} ProviderOptions
 * @property {Awareness} [awareness] by default a new one
 * @property {string | false} [presence] the URL of the stream for the awareness; by default the document's URL followed
 *   by `/presence`. With false, the awareness is not shared
 * @property {boolean} [summaries] false keeps this provider from replacing the stream's history by summaries
 */

/** @typedef {Omit<import("proglog/replica").Options, "type" | "rebase" | "resend"> & ProviderOptions} Options */

/**
 * @typedef {{
 *   status: (event: { status: "connected" | "connecting" | "disconnected" }) => void,
 *   sync: (isSynced: boolean) => void,
 *   synced: (isSynced: boolean) => void,
 *   error: (error: unknown) => void,
 * } & Record<"connection-error", (error: Error) => void>} Events
 */

/**
 * @typedef {{
 *   doc: Y.Doc,
 *   awareness: Awareness,
 *   on<Name extends keyof Events>(name: Name, listener: Events[Name]): void,
 *   once<Name extends keyof Events>(name: Name, listener: Events[Name]): void,
 *   off<Name extends keyof Events>(name: Name, listener: Events[Name]): void,
 *   emit<Name extends keyof Events>(name: Name, args: Parameters<Events[Name]>): void,
 *   destroy(): void,
 * }} Connector
 */

/** @type {new (doc: Y.Doc, awareness: Awareness) => Connector} */
const Connector = Y.AbstractConnector;

const STATUSES = /** @type {const} */ ({ offline: "disconnected", "catching-up": "connecting", live: "connected" });
/** Approximate overhead per record, in bytes. */
const RECORD_BYTES = 100;
/** A summary is due once the records since the last summary reach both this size and half that summary's size. */
const SUMMARY_DUE_BYTES_MIN = 64 << 10;
/** The provider whose record makes a summary due summarizes at once. Others wait 1 to 10 times this long. */
const SUMMARY_WAIT_MS = 5000;

/** Stores a document on this device, and shares it and its awareness through a stream. */
export class ProglogProvider extends Connector {
  /** Whether the document has everything that the server has. */
  synced = false;
  /** Resolves to the replica once the locally stored content is loaded, even offline. @type {Promise<Replica>} */
  whenLoaded;

  #url;
  #presenceUrl;
  #access;
  #revives;
  #isOnline;
  #ownsAwareness;
  /** Set once the document is loaded. @type {Replica | undefined} */
  #replica;
  /** @type {Presence | undefined} */
  #presence;
  /** @type {Promise<unknown> | undefined} */
  #destroyed;
  /** @type {Replica["status"] | undefined} */
  #status;

  /** The replica's contents. @type {Pick<Change, "summary" | "pending"> & { confirmed: Entry[] }} */
  #stored = { summary: undefined, confirmed: [], pending: [] };
  /** The stream's redacted ranges at the last reset. @type {Change["redacted"]} */
  #redacted = [];
  /** Set while the document may have redacted content that is not deleted yet. @type {Promise<void> | undefined} */
  #erasing;
  /** Whether the document had content at construction, or got some from another provider during loading. */
  #hasOtherContent;
  /** Whether the app made edits inside one of this provider's transactions. They are sent with the next append. */
  #hasStrayEdits = false;
  /** Whether stray edits start an append. Those caused by other stray edits do not, or two devices could loop for ever. */
  #isStrayDue = false;
  /** Whether the stream may lack something that the document has. */
  #mayLack = false;
  /** Whether the replica has been offline since it was last live. */
  #wasOffline = true;
  /** Updates queued for the next append. @type {Uint8Array[]} */
  #waiting = [];
  /** The appends that have no answer yet, by their updates. @type {Map<Uint8Array[], Promise<unknown>>} */
  #unanswered = new Map();
  /** Resolves when `#waiting` is empty, or an append has failed. @type {Promise<void> | undefined} */
  #appending;

  #hasSummaries;
  #hasWritten = false;
  /** The size of the confirmed records, and the size at which a summary is due. */
  #bytes = 0;
  #dueBytes = Infinity;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #summaryTimer;

  /**
   * @param {string | URL} url the stream, such as `https://logs.example/v1/stream/docs/7`. It is created if it is new
   * @param {Y.Doc} doc
   * @param {Options} [options]
   */
  constructor(url, doc, { awareness, presence, summaries = true, ...options } = {}) {
    if (!(doc instanceof Y.Doc)) throw new TypeError("the second argument must be a Y.Doc, of the same copy of yjs that proglog/yjs imports");
    super(doc, awareness ?? new Awareness(doc));
    this.#url = `${url}`;
    const withoutQuery = this.#url.replace(/[?#].*/s, "");
    this.#presenceUrl = presence ?? `${withoutQuery}/presence`;
    this.#access = Object.fromEntries(Object.entries(options).filter(([name]) => ["token", ...HOME_OPTIONS].includes(name)));
    this.#revives = options.revive;
    this.#isOnline = options.online ?? true;
    this.#ownsAwareness = !awareness;
    this.#hasSummaries = summaries;
    doc.on("afterTransactionCleanup", this.#beforeUpdate);
    doc.on("destroy", this.#onDestroy);
    globalThis.addEventListener?.("pagehide", this.#onPageHide);
    this.#hasOtherContent = doc.store.clients.size > 0;
    this.whenLoaded = this.#load(options);
    this.whenLoaded.catch(this.#fail);
  }

  /** Vue wraps an object without a tag in a Proxy, through which private fields cannot be read. */
  get [Symbol.toStringTag]() {
    return "ProglogProvider";
  }

  connect() {
    this.#isOnline = true;
    this.#replica?.connect();
    // The status may not change, as when another tab has kept the replica connected.
    if (this.synced) this.#openPresence();
  }

  /** Stops using the network. Changes are still stored on this device. */
  disconnect() {
    this.#isOnline = false;
    try {
      this.#replica?.disconnect();
    } catch (error) {
      // A component's cleanup may call this after a logout, or after `destroy`.
      if (/** @type {{ kind?: string }} */ (error).kind !== "Closed") throw error;
    }
    this.#closePresence().catch(this.#fail);
  }

  /** Resolves when all changes so far are durable on this device. */
  async saved() {
    await this.whenLoaded;
    await this.#appending;
    // Retry any updates that a failed append put back in the queue. Another caller may already be doing so.
    await Promise.all([...this.#unanswered.values(), this.#appendWaiting()]);
  }

  /**
   * Resolves when the server has all changes so far, and the document has everything that the server has.
   *
   * @throws the reason if the server has refused a change
   */
  async settled() {
    const replica = await this.whenLoaded;
    do {
      await this.saved();
      await replica.settled();
      await this.#erasing;
    } while (this.#appending);
    const refused = (await replica.refused()).find(({ reason }) => reason.kind === "Refused");
    if (refused && this.#missing()) throw refused.reason;
  }

  /**
   * Replaces the stream's history by a summary now, so that deleted content leaves the server and the devices.
   *
   * @returns {Promise<boolean>} false if another device or a removal came first
   * @throws as `settled` does, and "Corrupt" if a record was skipped
   */
  async summarize() {
    await this.settled();
    return this.#summarize();
  }

  /** Stores the last changes, and closes the replica. @override */
  async destroy() {
    await (this.#destroyed ??= this.#destroy());
  }

  /** Destroys the provider, and removes the document from this device, with any changes that were not sent. */
  async clearData() {
    await this.destroy();
    const { token, ...whose } = this.#access;
    for (const url of [this.#url, this.#presenceUrl]) if (url) await Replica.remove(url, whose);
  }

  /** @param {Omit<Options, keyof ProviderOptions>} options */
  async #load(options) {
    const replica = await Replica.open(this.#url, { ...options, create: options.create ?? true, type: "application/octet-stream", resend: true });
    await new Promise((resolve) => {
      replica.subscribe((change) => {
        resolve(undefined);
        this.#onChange(change);
      });
    });
    // Retry refused updates, because later updates depend on them.
    const aside = this.#destroyed ? [] : await replica.refused();
    const skipped = this.#report(apply(new Y.Doc(), undefined, aside));
    const refused = aside.filter((it) => !skipped.has(it));
    this.#notify(() => apply(this.doc, undefined, refused, this));
    this.#replica = replica;
    if (this.#hasOtherContent || refused.length > 0) this.#queueMissing();
    // Report a failed append without throwing, so that the document still loads on a full disk.
    await this.#appendWaiting().then(() => Promise.all(refused.map(({ id }) => replica.dismiss(id)))).catch(this.#fail);
    if (this.#isOnline !== (options.online ?? true)) replica[this.#isOnline ? "connect" : "disconnect"]();
    if (this.#destroyed) return replica;
    this.#notify(() => this.doc.emit("load", [this.doc]));
    replica.onStatus(() => this.#onStatus(replica.status));
    this.#notify(() => this.#onStatus(replica.status));
    return replica;
  }

  /**
   * Runs `step`, which calls the app's listeners. Emits their errors instead of throwing, because no edit would be
   * saved after a failed load.
   *
   * @param {() => void} step
   */
  #notify(step) {
    try {
      step();
    } catch (error) {
      this.#fail(error);
    }
  }

  async #destroy() {
    clearTimeout(this.#summaryTimer);
    this.doc.off("afterTransactionCleanup", this.#beforeUpdate);
    this.doc.off("update", this.#onUpdate);
    this.doc.off("destroy", this.#onDestroy);
    const left = this.#closePresence();
    if (this.#ownsAwareness) this.awareness.destroy();
    // A running transaction has not emitted its update yet, so find its changes later by comparison.
    if (this.doc._transactionCleanups.length > 0) this.whenLoaded.then(() => this.#queueMissing()).catch(this.#fail);
    await Promise.all([left, this.saved()]).catch(this.#fail);
    await this.#replica?.close().catch(this.#fail);
    globalThis.removeEventListener?.("pagehide", this.#onPageHide);
    this.synced = false;
    super.destroy();
  }

  #onDestroy = () => void this.destroy();

  #fail = (/** @type {unknown} */ error) => this.emit("error", [error]);

  /** Stays silent while the document is offline too, which has been reported. @param {Error} error */
  #onPresenceError = (error) => {
    if (this.synced) this.emit("connection-error", [error]);
  };

  /**
   * Detaches the `update` listener during this provider's own transactions. With a listener attached, Yjs would encode
   * everything that the transaction adds, even a whole summary.
   *
   * @param {Y.Transaction} transaction
   */
  #beforeUpdate = ({ origin, local, meta }) => {
    // Content loaded by another provider may already be in the stream, so compare it later instead of appending it.
    const isComparedLater = !local && origin !== this && !this.#replica;
    this.#hasOtherContent ||= isComparedLater;
    this.#hasStrayEdits ||= meta.has(HAS_EDITS);
    this.#isStrayDue ||= Boolean(meta.get(HAS_EDITS));
    if (this.#isStrayDue) this.#startAppending();
    this.doc[isComparedLater || (!local && origin === this) ? "off" : "on"]("update", this.#onUpdate);
  };

  /** @param {Uint8Array} update */
  #onUpdate = (update) => {
    this.#hasWritten = true;
    this.#waiting.push(update);
    this.#startAppending();
  };

  /** Appends queued updates at once, because a closing page cannot wait for the running append. */
  #onPageHide = () => void this.#appendWaiting().catch(this.#fail);

  /** Runs one append at a time, so that a burst of updates is merged but a single update is not delayed. */
  #startAppending() {
    if (!this.#replica) return;
    this.#appending ??= Promise.resolve().then(async () => {
      try {
        while (this.#waiting.length > 0 || this.#isStrayDue) await this.#appendWaiting();
      } catch (error) {
        this.#fail(error);
      } finally {
        this.#appending = undefined;
      }
    });
  }

  async #appendWaiting() {
    if (!this.#replica) return;
    const headers = this.#waiting.length === 0 ? [STRAY] : [];
    if (this.#hasStrayEdits) this.#queueMissing();
    if (this.#waiting.length === 0) return;
    const updates = merge(this.#waiting.splice(0));
    try {
      const appended = this.#replica.appendBatch(updates.map((value) => ({ value, headers })));
      this.#unanswered.set(updates, appended);
      await appended;
    } catch (error) {
      this.#waiting.unshift(...updates);
      throw error;
    } finally {
      this.#unanswered.delete(updates);
    }
  }

  /** @param {Change} change */
  #onChange(change) {
    const { reset, summary, confirmed, pending } = change;
    // React's StrictMode destroys a provider before it has loaded. Still record what is stored, to avoid appending it again.
    if (this.#destroyed && reset) this.#stored = { summary, confirmed, pending };
    if (this.#destroyed) return;
    const isRedacted = (/** @type {Entry} */ { offset = 0n }) => change.redacted.some(([first, last]) => first <= offset && offset <= last);
    const erasures = reset ? this.#stored.confirmed.filter(isRedacted).map(({ value }) => ({ value: erasure(value) })) : [];
    const isNew = reset && (erasures.length > 0 || !this.#isOnlySummarized(change));
    const entries = reset ? [...erasures, ...confirmed, ...pending] : this.#unapplied(change);
    if (reset) {
      const earlier = this.#stored.summary;
      if (earlier && countBelow(change.redacted, earlier.offset) > countBelow(this.#redacted, earlier.offset)) this.#eraseLost(earlier);
      this.#redacted = change.redacted;
      this.#mayLack ||= isNew && (this.#stored.summary !== undefined || this.#stored.confirmed.length > 0);
      this.#stored = { summary, confirmed: [], pending };
      this.#bytes = 0;
      this.#dueBytes = Math.max(SUMMARY_DUE_BYTES_MIN, (summary?.bytes.length ?? 0) / 2);
      this.#summaryTimer = void clearTimeout(this.#summaryTimer);
    }
    this.#stored.pending = pending;
    let isAuthor = false;
    for (const entry of confirmed) {
      this.#stored.confirmed.push(entry);
      if (this.#bytes < this.#dueBytes) isAuthor = entry.isMine && this.#hasWritten;
      this.#bytes += RECORD_BYTES + (entry.value?.length ?? 0);
    }
    this.#report(apply(this.doc, isNew ? summary : undefined, entries, this));
    this.#maintain(isAuthor);
  }

  /**
   * Deletes the content of an earlier summary that the stream lacks. Waits for the whole stream, so that it deletes no more.
   *
   * @param {{ bytes: Uint8Array }} earlier
   */
  #eraseLost(earlier) {
    const before = this.#erasing;
    const erase = async () => {
      await before;
      await (await this.whenLoaded).settled();
      const { summary, confirmed, pending } = this.#stored;
      // Apply the summary too, because it may be a corrected one.
      this.#notify(() => apply(this.doc, summary, [{ value: erasureOfLost(this.doc, earlier, summary, [...confirmed, ...pending]) }], this));
      if (this.#erasing !== erasing) return;
      [this.#erasing, this.#mayLack] = [undefined, true];
      this.#maintain(false);
    };
    /** @type {Promise<void>} */
    const erasing = (this.#erasing = erase().catch((error) => void (error.kind === "Closed" || this.#fail(error))));
  }

  /**
   * Returns a change's new entries, without this provider's own appends and those that were applied while pending.
   * Applying those again would call the app's `beforeTransaction` listeners after each save.
   *
   * @param {Change} change
   */
  #unapplied({ confirmed, added }) {
    const applied = new Set(confirmed.length > 0 ? this.#stored.pending.map(({ id }) => id) : []);
    const own = [...this.#unanswered.keys()].flat();
    const isOwn = (/** @type {Entry} */ { value }) => own.some((it) => it.length === value?.length && it.every((byte, at) => byte === value[at]));
    return [...confirmed.filter(({ id, isMine }) => !isMine || !applied.has(id)), ...added].filter((it) => !isOwn(it));
  }

  /** @param {ReturnType<typeof apply>} skipped */
  #report(skipped) {
    for (const cause of skipped.values()) this.#fail(new Error(`skipped a record of ${this.#url} that is no Yjs update`, { cause }));
    return skipped;
  }

  /**
   * Returns whether a reset's summary covers only records that the document already has, so it need not be applied.
   *
   * @param {Change} change
   */
  #isOnlySummarized({ summary, confirmed }) {
    const last = this.#stored.confirmed.at(-1);
    const next = last?.offset === undefined ? this.#stored.summary?.offset : last.offset + 1n;
    if (!summary || this.#wasOffline) return false;
    return summary.offset === next || confirmed.some(({ id, offset }) => id === last?.id && offset === last.offset);
  }

  /** @param {Replica["status"]} status */
  #onStatus(status) {
    if (this.#destroyed) return;
    const { state, error } = status;
    const [before, isLive] = [this.#status, follows(status)];
    this.#status = status;
    if (state !== "catching-up") this.#wasOffline = state === "offline";
    this.#maintain(this.#hasWritten && before?.state !== "live");
    if (isLive) this.#openPresence();
    // The replica was removed, as when the user logs out.
    if (error?.kind === "Closed") this.#closePresence().catch(this.#fail);
    if (error && error.message !== before?.error?.message) this.emit("connection-error", [error]);
    if (state !== before?.state) this.emit("status", [{ status: STATUSES[state] }]);
    if (this.synced === isLive) return;
    this.synced = isLive;
    this.doc.emit("sync", [this.synced, this.doc]);
    this.emit("synced", [this.synced]);
    this.emit("sync", [this.synced]);
  }

  /**
   * Appends updates that the stream has lost, and schedules a summary if one is due. Does nothing until caught up.
   *
   * @param {boolean} isAuthor whether this provider wrote the record that reached `#dueBytes`
   */
  #maintain(isAuthor) {
    if (this.#replica?.status.state !== "live") return;
    if (this.#mayLack) {
      this.#mayLack = false;
      this.#queueMissing();
      this.#startAppending();
    }
    if (!this.#hasSummaries || this.#bytes < this.#dueBytes || this.#summaryTimer) return;
    const attempt = () => {
      this.#summaryTimer = undefined;
      if (!this.synced) return;
      // Back off, in case the token lacks permission to summarize. A stored summary resets the threshold.
      this.#dueBytes = 2 * this.#bytes;
      this.#summarize().catch((error) => error.kind === "Corrupt" && this.#fail(error));
    };
    this.#summaryTimer = setTimeout(attempt, isAuthor ? 0 : SUMMARY_WAIT_MS * (1 + 9 * Math.random()));
  }

  #queueMissing() {
    this.#hasStrayEdits = this.#isStrayDue = false;
    const update = this.#missing();
    if (update) this.#waiting.push(update);
  }

  /** Returns an update with the document's changes that are neither stored nor queued. */
  #missing() {
    if (this.#erasing) return undefined;
    const { summary, confirmed, pending } = this.#stored;
    const unstored = [...this.#unanswered.keys(), this.#waiting].flat().map((value) => ({ value }));
    return missing(this.doc, summary, [...confirmed, ...pending, ...unstored]);
  }

  async #summarize() {
    const replica = await this.whenLoaded;
    return replica.summarize(({ summary, confirmed }) => summarize(summary, confirmed, this.doc.gc));
  }

  #openPresence() {
    if (!this.#isOnline || !this.#presenceUrl || this.#destroyed) return;
    const options = this.#revives ? { ...this.#access, revive: true } : this.#access;
    this.#presence ??= new Presence(this.#presenceUrl, this.awareness, options, this.#fail, this.#onPresenceError);
  }

  async #closePresence() {
    const presence = this.#presence;
    this.#presence = undefined;
    await presence?.close();
  }
}

/** Returns how many offsets of the ranges are below `end`. @param {Change["redacted"]} ranges @param {bigint} end */
function countBelow(ranges, end) {
  return ranges.reduce((sum, [first, last]) => (first < end ? sum + (last < end ? last + 1n : end) - first : sum), 0n);
}
