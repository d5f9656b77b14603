// Brings a store up to date with the feed of changes.
//
// A bookmark says how far the store has a stream. The cursor only says which streams to compare with their bookmarks. It is
// saved when no named stream is behind and no reset is under way, so after a crash the feed names all unfinished work again.
//
// A stream that is rewritten or removed after its naming is left alone: the feed names it again.

import { Passing } from "../answer.js";
import { fromBase64 } from "../base64.js";
import { invalid } from "../check.js";
import { ProglogError } from "../error.js";
import { recordsIn, textOf } from "../replica/records.js";
import { pause, varied } from "../waiting.js";

/** @typedef {import("./client.js").Change} Change */

/**
 * A stream that is behind.
 *
 * @typedef {object} Backlog
 * @property {Change} change its latest naming
 * @property {string} offset where its next read begins
 * @property {string | undefined} revision of the records in the store; undefined if the store has none
 */

/** How many streams one request reads. */
const GROUP_STREAMS = 100;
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
  /** The streams that the reset under way has named. @type {Set<string> | undefined} */
  #named;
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
    for (let isUpToDate = false; isLive || !isUpToDate; ) {
      try {
        const page = await this.#client.page(this.#prefix, cursor, isUpToDate);
        await this.#takePage(page);
        cursor = page.cursor;
        isUpToDate = this.#hasFailed = false;
        const backlogs = [...this.#behind.values()];
        while (backlogs.length > 0) await this.#read(backlogs.splice(0, GROUP_STREAMS));
        if (this.#behind.size === 0 && !this.#named) await this.#saveCursor(cursor);
        isUpToDate = this.#behind.size === 0 && page.upToDate;
        if (!this.#hasFailed) this.#retryMs = 0;
        else if (page.upToDate) await this.#backOff(0);
      } catch (error) {
        if (!(error instanceof Passing)) throw error;
        this.#onError(new ProglogError("Unavailable", error.message), undefined);
        await this.#backOff(error.waitMs);
      }
    }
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
    }
    for (const change of changes) {
      this.#named?.add(change.stream);
      await this.#compare(change);
    }
    if (!upToDate || !this.#named) return;
    // Finish the store's query before changing its tables.
    const gone = [];
    for await (const stream of await this.#activeStore.streams()) {
      if (stream.startsWith(this.#prefix) && !this.#named.has(stream)) gone.push(stream);
    }
    for (const stream of gone) await this.#activeStore.drop(stream);
    this.#named = undefined;
  }

  /** Drops a stream's outdated data, and notes whether the stream is behind. @param {Change} change */
  async #compare(change) {
    const { stream } = change;
    this.#behind.delete(stream);
    if (change.unreadable) return this.#report("Corrupt", stream, "the server cannot read it now; its log says why");
    const bookmark = checkSaved(await this.#activeStore.bookmark(stream), "bookmark");
    if (bookmark === bookmarkOf(change)) return;
    const [revision, offset] = bookmark.split(" ");
    if (offset && revision === change.revision) return void this.#behind.set(stream, { change, offset, revision });
    if (bookmark) await this.#activeStore.drop(stream);
    if (!change.removal) this.#behind.set(stream, { change, offset: BEGINNING, revision: undefined });
  }

  /** Reads some streams in one request. Those that need another request stay behind. @param {Backlog[]} backlogs */
  async #read(backlogs) {
    const reading = new Map(backlogs.map((it) => [it.change.stream, it]));
    for await (const event of this.#client.follow(backlogs.map(({ change, offset }) => ({ stream: change.stream, offset })))) {
      const backlog = reading.get(event.stream);
      if (!backlog) continue;
      const next = await ("status" in event ? this.#takeFailure(backlog, event) : this.#takeChunk(backlog, event));
      if (next === "done") this.#behind.delete(event.stream);
      if (next !== "more") reading.delete(event.stream);
      if (reading.size === 0) return;
    }
  }

  /**
   * @param {Backlog} backlog
   * @param {import("./client.js").Chunk} chunk
   * @returns {Promise<"more" | "again" | "done">} "again" if the stream needs another request
   */
  async #takeChunk(backlog, chunk) {
    const { change } = backlog;
    const { revision, lowestOffset, streamClosed, frames = "" } = chunk;
    if (backlog.revision && backlog.revision !== revision) return "done";
    const summary = !backlog.revision && lowestOffset > 0 ? await this.#client.summary(change.stream) : undefined;
    if (summary && "status" in summary) return this.#takeFailure(backlog, summary);
    // The feed's end omits an empty record that closes the stream. Wait for that end, so that later namings equal the bookmark.
    const isClosed = Boolean(streamClosed && change.streamClosed && change.revision === revision && !summary);
    const offset = summary?.offset ?? (isClosed ? change : chunk).streamNextOffset;
    const bookmark = bookmarkOf({ revision, streamNextOffset: offset, streamClosed: isClosed });
    await this.#activeStore.apply({ stream: change.stream, summary: summary?.bytes, records: summary ? [] : recordsOf(frames), isClosed, bookmark });
    Object.assign(backlog, { offset, revision });
    this.#retryMs = 0;
    if (summary) return "again";
    // Stop at the named end, or a busy stream would hold up the others.
    return streamClosed || chunk.upToDate || (offset >= change.streamNextOffset && !change.streamClosed) ? "done" : "more";
  }

  /**
   * @param {Backlog} backlog
   * @param {import("./client.js").Failure} failure
   * @returns {Promise<"again" | "done">}
   */
  async #takeFailure(backlog, { status, kind, error, resumeOffset }) {
    const { stream } = backlog.change;
    if (kind === "not_found" || kind === "deleted") return "done";
    if (backlog.offset !== BEGINNING && (kind === "offset_out_of_range" || status === 410)) {
      if (backlog.revision) await this.#activeStore.drop(stream);
      Object.assign(backlog, { offset: BEGINNING, revision: undefined });
    } else if (kind === "corrupt") {
      this.#report("Corrupt", stream, error);
      if (!resumeOffset) return "done";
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

/** @param {Omit<Change, "stream">} end */
function bookmarkOf({ revision, streamNextOffset, streamClosed }) {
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
