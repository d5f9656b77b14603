// Brings a store up to date with the feed of changes.
//
// A bookmark says how far the store has a stream. The cursor only says which streams to compare with their bookmarks. It is
// saved when no named stream is behind and no reset is under way, so after a crash the feed names all unfinished work again.
//
// A stream that is rewritten or removed after its naming is left alone: the feed names it again. If it does not, the server
// has lost that change, and the stream is compared with its naming once more.

import { Passing } from "../answer.js";
import { fromBase64 } from "../base64.js";
import { invalid } from "../check.js";
import { ProglogError } from "../error.js";
import { recordsIn, textOf } from "../replica/records.js";
import { pause, varied } from "../waiting.js";

/** @typedef {import("./client.js").Change} Change */
/** @typedef {"more" | "again" | "done" | "outdated"} Next "again" needs another request; "outdated" is done, but not as named */

/**
 * A stream that is behind.
 *
 * @typedef {object} Backlog
 * @property {Change} change its latest naming
 * @property {string} offset where its next read begins
 * @property {string | undefined} revision of the records in the store; undefined if the store has none
 * @property {number} lowest the stream's lowest offset when the store began to read it, or a later one
 * @property {string | undefined} damaged where the first read began that has skipped a damaged record
 * @property {boolean} isProbing whether the next read only finds out if that record was restored
 * @property {boolean} isRepeated whether this is the second comparison with `change`
 */

/** How many streams one request reads. */
const GROUP_STREAMS = 100;
/** How often a stream may be named before a call without `live` gives up its cursor. */
const NAMINGS_MAX = 3;
/** Likewise, how many streams may be named. A prefix can also be busy with new ones. */
const NAMED_MAX = 10_000;
const RETRY_MS_MIN = 100;
const RETRY_MS_MAX = 5000;
const BEGINNING = "-1";

export class Follower {
  #client;
  #prefix;
  #store;
  #onError;
  #signal;
  /** @type {Map<string, Backlog>} */
  #behind = new Map();
  /** The namings that a read has found outdated. @type {Map<string, Change>} */
  #outdated = new Map();
  /** The streams that the reset under way has named. @type {Set<string> | undefined} */
  #named;
  /** How often each stream was named while a call without `live` was not up to date. @type {Map<string, number>} */
  #namings = new Map();
  #savedCursor = "";
  /** The delay before the next retry, or 0 if nothing has failed since the last progress. */
  #retryMs = 0;
  /** Whether a stream has failed in this round, and needs a retry. */
  #hasFailed = false;

  /**
   * @param {import("./client.js").Client} client
   * @param {string} prefix
   * @param {import("../changes.js").Store} store
   * @param {NonNullable<import("../changes.js").Options["onError"]>} onError
   * @param {AbortSignal | undefined} signal
   */
  constructor(client, prefix, store, onError, signal) {
    this.#client = client;
    this.#prefix = prefix;
    this.#store = store;
    this.#onError = onError;
    this.#signal = signal;
  }

  /** Returns the store, or throws after an abort. */
  get #activeStore() {
    this.#signal?.throwIfAborted();
    return this.#store;
  }

  /** @param {boolean} isLive */
  async run(isLive) {
    let cursor = (this.#savedCursor = checkSaved(await this.#activeStore.cursor(), "cursor"));
    for (let isUpToDate = false, wasUpToDate = false, wasDone = false; ; ) {
      try {
        // Live requests share their work on the server. The end of a long poll is soon enough for outdated namings.
        const page = await this.#client.page(this.#prefix, cursor, isUpToDate && isLive);
        await this.#takePage(page);
        cursor = page.cursor;
        // A busy prefix says this only once, at the end of a reset.
        wasUpToDate ||= page.upToDate;
        if (!isLive && !wasUpToDate && !this.#named && this.#isCircling(page)) {
          cursor = "";
          continue;
        }
        isUpToDate = this.#hasFailed = false;
        const backlogs = [...this.#behind.values()];
        while (backlogs.length > 0) await this.#read(backlogs.splice(0, GROUP_STREAMS));
        if (this.#behind.size === 0 && !this.#named) await this.#saveCursor(cursor);
        isUpToDate = this.#behind.size === 0 && page.upToDate;
        /** @type {boolean} */
        const isDone = wasUpToDate && this.#behind.size === 0 && !this.#named;
        // Ask for only one more page because of outdated namings: a busy stream always has one.
        if (!isLive && isDone && (wasDone || this.#outdated.size === 0)) return;
        wasDone ||= isDone;
        if (!this.#hasFailed) this.#retryMs = 0;
        else if (page.upToDate) await this.#backOff(0);
      } catch (error) {
        if (!(error instanceof Passing)) throw error;
        this.#onError(new ProglogError("Unavailable", error.message), undefined);
        await this.#backOff(error.waitMs);
      }
    }
  }

  /** Counts a page's namings. Returns whether streams change too fast for anything but a reset to end. @param {import("./client.js").Page} page */
  #isCircling({ changes }) {
    return changes.some(({ stream }) => {
      const count = (this.#namings.get(stream) ?? 0) + 1;
      this.#namings.set(stream, count);
      return count > NAMINGS_MAX || this.#namings.size > NAMED_MAX;
    });
  }

  /** @param {number} msMin */
  async #backOff(msMin) {
    this.#retryMs = Math.min(this.#retryMs * 2 || RETRY_MS_MIN, RETRY_MS_MAX);
    await pause(Math.max(varied(this.#retryMs), msMin), this.#signal);
  }

  /** @param {string} cursor */
  async #saveCursor(cursor) {
    if (cursor !== this.#savedCursor) await this.#activeStore.saveCursor(cursor);
    this.#savedCursor = cursor;
  }

  /** @param {import("./client.js").Page} page */
  async #takePage({ changes, reset, upToDate }) {
    if (reset) {
      // The old cursor could become usable again, as with the earlier token, and would not undo this reset's work.
      await this.#saveCursor("");
      this.#named = new Set();
      this.#behind.clear();
      this.#outdated.clear();
    }
    for (const change of changes) {
      this.#named?.add(change.stream);
      await this.#compare(change);
    }
    if (!upToDate) return;
    if (!this.#named) {
      for (const change of this.#outdated.values()) await this.#compare(change, true);
      return;
    }
    // Finish the store's query before changing its tables.
    const gone = [];
    for await (const stream of await this.#activeStore.streams()) {
      if (stream.startsWith(this.#prefix) && !this.#named.has(stream)) gone.push(stream);
    }
    for (const stream of gone) await this.#activeStore.drop(stream);
    this.#named = undefined;
  }

  /** Drops a stream's outdated data, and notes whether the stream is behind. @param {Change} change */
  async #compare(change, isRepeated = false) {
    const { stream } = change;
    this.#behind.delete(stream);
    this.#outdated.delete(stream);
    if (change.unreadable) return this.#report("Corrupt", stream, "the server cannot read it now; its log says why");
    const bookmark = checkSaved(await this.#activeStore.bookmark(stream), "bookmark");
    const [end = "", lowest, damaged] = bookmark.split(" ;");
    const [revision, offset = BEGINNING] = end.split(" ");
    const backlog = { change, offset, revision, lowest: Number(lowest ?? change.lowestOffset), damaged, isProbing: Boolean(damaged), isRepeated };
    // A restore can bring back records that were removed before the store began to read.
    // Version 0.4.0 saved no `lowest`. Read its streams again after any sign of a restore, if that loses no record.
    const mayLack = lowest ? change.lowestOffset < backlog.lowest : change.lowestOffset === 0 && (this.#named || end === endOf(change));
    // A restore can also open a closed stream again, without changing its revision.
    const isReopened = end.endsWith(" closed") && end !== endOf(change);
    if (!bookmark || revision !== change.revision || mayLack || isReopened) await this.#rebuild(backlog);
    else if (end === endOf(change) && !damaged) return;
    if (!change.removal) this.#behind.set(stream, backlog);
  }

  /** Drops what the store has of a stream, so that it is read from its beginning. @param {Backlog} backlog */
  async #rebuild(backlog) {
    if (backlog.revision) await this.#activeStore.drop(backlog.change.stream);
    Object.assign(backlog, { offset: BEGINNING, revision: undefined, damaged: undefined, isProbing: false });
  }

  /** Reads some streams in one request. Those that need another request stay behind. @param {Backlog[]} backlogs */
  async #read(backlogs) {
    const reading = new Map(backlogs.map((it) => [it.change.stream, it]));
    const list = backlogs.map(({ change, offset, damaged, isProbing }) => ({ stream: change.stream, offset: (isProbing && damaged) || offset }));
    for await (const event of this.#client.follow(list)) {
      const backlog = reading.get(event.stream);
      if (!backlog) continue;
      const next = await (backlog.isProbing ? this.#takeProbe(backlog, event) : "status" in event ? this.#takeFailure(backlog, event) : this.#takeChunk(backlog, event));
      if (next === "done" || next === "outdated") this.#behind.delete(event.stream);
      if (next === "outdated" && !backlog.isRepeated) this.#outdated.set(event.stream, backlog.change);
      if (next !== "more") reading.delete(event.stream);
      if (reading.size === 0) return;
    }
  }

  /**
   * Rebuilds a stream if a record that was skipped can be read now.
   *
   * @param {Backlog} backlog
   * @param {import("./client.js").Chunk | import("./client.js").Failure} event
   * @returns {Promise<Next>}
   */
  async #takeProbe(backlog, event) {
    const { change, damaged, lowest } = backlog;
    if ("status" in event && event.status >= 429 && event.kind !== "corrupt") return this.#takeFailure(backlog, event);
    backlog.isProbing = false;
    // After retention, the beginning is another record.
    if (!("status" in event) && (damaged !== BEGINNING || event.lowestOffset === lowest)) await this.#rebuild(backlog);
    return (await this.#activeStore.bookmark(change.stream))?.startsWith(`${endOf(change)} ;`) ? "done" : "again";
  }

  /**
   * @param {Backlog} backlog
   * @param {import("./client.js").Chunk} chunk
   * @returns {Promise<Next>}
   */
  async #takeChunk(backlog, chunk) {
    const { change } = backlog;
    const { revision, lowestOffset, streamClosed, frames = "" } = chunk;
    if (backlog.revision && backlog.revision !== revision) return "outdated";
    const summary = !backlog.revision && lowestOffset > 0 ? await this.#client.summary(change.stream) : undefined;
    if (summary && "status" in summary) return this.#takeFailure(backlog, summary);
    // The feed's end omits an empty record that closes the stream. Wait for that end, so that later namings equal the bookmark.
    const isClosed = Boolean(streamClosed && change.streamClosed && change.revision === revision && !summary);
    const offset = summary?.offset ?? (isClosed ? change : chunk).streamNextOffset;
    if (!backlog.revision) backlog.lowest = lowestOffset;
    const end = endOf({ revision, streamNextOffset: offset, streamClosed: isClosed });
    const bookmark = [end, backlog.lowest, backlog.damaged ?? []].flat().join(" ;");
    await this.#activeStore.apply({ stream: change.stream, summary: summary?.bytes, records: summary ? [] : recordsOf(frames), isClosed, bookmark });
    Object.assign(backlog, { offset, revision });
    this.#retryMs = 0;
    if (summary) return "again";
    // Stop at the named end, or a busy stream would hold up the others.
    if (!streamClosed && !chunk.upToDate && (offset < change.streamNextOffset || change.streamClosed)) return "more";
    return end === endOf(change) && backlog.lowest <= change.lowestOffset ? "done" : "outdated";
  }

  /**
   * @param {Backlog} backlog
   * @param {import("./client.js").Failure} failure
   * @returns {Promise<Next>}
   */
  async #takeFailure(backlog, { status, kind, error, resumeOffset }) {
    const { stream } = backlog.change;
    if (kind === "not_found" || kind === "deleted") return "outdated";
    if (backlog.offset !== BEGINNING && (kind === "offset_out_of_range" || status === 410)) {
      await this.#rebuild(backlog);
    } else if (kind === "corrupt") {
      this.#report("Corrupt", stream, error);
      if (!resumeOffset) return "done";
      backlog.damaged ??= backlog.offset;
      backlog.offset = resumeOffset;
    } else {
      this.#report("Unavailable", stream, error);
      this.#hasFailed = true;
    }
    return "again";
  }

  /** @param {"Corrupt" | "Unavailable"} kind @param {string} stream @param {string} why */
  #report(kind, stream, why) {
    this.#onError(new ProglogError(kind, `cannot read the stream ${JSON.stringify(stream)}: ${why}`), stream);
  }
}

/** Returns the first part of a bookmark. `lowest` follows, and perhaps `damaged`. @param {Omit<Change, "stream" | "lowestOffset">} end */
function endOf({ revision, streamNextOffset, streamClosed }) {
  return `${revision} ${streamNextOffset}${streamClosed ? " closed" : ""}`;
}

/** Returns "" if the store has saved nothing. @param {unknown} saved @param {string} name of the store's function */
function checkSaved(saved, name) {
  const text = saved ?? "";
  if (typeof text !== "string") throw invalid(`the store's function ${name} must return the saved string, or undefined`);
  return text;
}

/** @param {string} frames in base64 @returns {import("../changes.js").StreamRecord[]} */
function recordsOf(frames) {
  // Omit gaps, and records with neither value nor key, such as one that only closes the stream.
  const records = recordsIn(fromBase64(frames)).filter(({ value, key }) => value.length > 0 || key);
  return records.map(({ offset, key, headers, timestampMs, user, value: bytes }) => {
    const text = () => textOf(bytes);
    const json = () => (bytes.length > 0 ? JSON.parse(text()) : undefined);
    return { offset: BigInt(offset), key, headers, timestampMs, user: user || undefined, bytes, text, json };
  });
}
