// The leader's side of a log that several tabs and workers use. The leader's worker has the files open, and performs
// the calls of all tabs one after the other. Appends that wait at the same time share a write and a flush, even if they
// come from different tabs.

import { NOT_WRITTEN, sendError } from "./error.js";
import { scope } from "./scope.js";

/** @typedef {import("./error.js").SentError} SentError */
/** @typedef {import("./known_offsets.js").Offsets} Offsets */

/**
 * Sends an answer to the caller: to the page of this worker, or to another tab over its channel.
 *
 * @typedef {(answer: object, transferred?: Transferable[]) => void} Post
 */

/**
 * The message with which a tab introduces itself. `hello` is its id. `isWatching` subscribes it to offset changes.
 * `canLead` means that its worker has started, and so waits for the log's lock or soon will.
 *
 * @typedef {{ hello: string, isWatching: boolean, isVisible: boolean, canLead: boolean }} Hello
 */

/**
 * A call that the leader has to perform.
 *
 * @typedef {object} Asked
 * @property {Post} post
 * @property {number} id
 * @property {string} call
 * @property {any[]} args
 * @property {ArrayBuffer} [handed] the buffer of a large batch, to hand back with the answer
 */

/**
 * The interface that the leader needs from a log; see resting_log.js, and `Hub` in replica/hub.js.
 *
 * @typedef {object} Led
 * @property {Offsets} offsets
 * @property {(calls: any[]) => Promise<{ offset?: bigint, error?: SentError }[]>} append
 * @property {() => Promise<void>} reopen
 * @property {() => Promise<void>} close
 * @property {(isVisible: boolean) => void} show while this worker's page is hidden, files must be open only for work
 * @property {(post: Post, isVisible: boolean) => void} [showTab] gets the visibility of each tab
 * @property {(call: string, args: any[], post: Post) => any} perform handles all calls but "append", and gets "leave"
 *   when a tab is gone. If it returns a function, the leader runs that function without blocking later calls
 */

/** Largest number of appends that share a write and a flush. */
const SHARED_APPENDS_MAX = 4096;
/** How long a hidden leader makes a visible tab wait whose worker cannot lead yet. */
const HELD_BACK_MS_MAX = 2000;
/** The calls that free space or drain a queue. After "StorageFull", the log is reopened for them. */
const FREEING = ["truncateBefore", "truncateAfter", "reset", "enforceRetention", "compact", "openConsumer", "commit", "removeConsumer"];

/** Leads the log, from the moment when this worker gets the log's lock until it releases the lock. */
export class Leader {
  #id;
  #name;
  #postToPage;
  /** @type {BroadcastChannel | undefined} */
  #channel;
  /** @type {Led | undefined} */
  #log;
  /** @type {Map<string, { channel: BroadcastChannel, post: Post, said: Hello, sinceMs: number }>} */
  #tabs = new Map();
  #isVisible;
  #isToYield = false;
  /** Whether this leader released the lock so that a visible tab can lead. */
  hasYielded = false;
  /** Awaited before a failed write is reported. Never resolves if the next worker must repeat the call. */
  checkStorage = async () => {};
  /** Awaited before a tab hears from this leader, which may have been replaced while it was suspended. @type {() => Promise<unknown> | undefined} */
  confirm = () => undefined;
  #ended = new AbortController();
  /** @type {Asked[]} */
  #asked = [];
  #isAnswering = false;
  #isClosed = false;
  /** The page's call "close", while it is performed. @type {number | undefined} */
  #closeId;
  #isToReopen = false;
  /** How a write has failed since the log was last opened. "StorageFull" outlasts the errors that follow it. @type {import("./error.js").Kind | undefined} */
  #failedWrite;
  /** @type {() => void} */
  #release = () => {};
  /** @type {(error: unknown) => void} */
  #fail = () => {};
  /** Settles when the files are closed, or can no longer be used. */
  closed = new Promise((/** @type {(value: void) => void} */ resolve, reject) => {
    this.#release = resolve;
    this.#fail = reject;
  });

  /**
   * @param {string} id
   * @param {string | undefined} name undefined for a log that no other tab can use
   * @param {Post} postToPage
   * @param {boolean} isVisible whether this worker's page is visible
   */
  constructor(id, name, postToPage, isVisible) {
    this.#isVisible = isVisible;
    this.#id = id;
    this.#name = name ?? "";
    this.#postToPage = postToPage;
    if (name === undefined) return;
    this.#channel = new BroadcastChannel(scope(name));
    this.#channel.addEventListener("message", async ({ data }) => {
      if (!data.hello) return;
      await this.confirm();
      this.#welcome(data);
    });
    // Announce this leader now, so that other tabs restart their timeouts while the log is opening.
    this.#channel.postMessage({ leader: id });
  }

  /**
   * @param {Led} log
   */
  start(log) {
    this.#log = log;
    this.show(this.#isVisible);
    if (this.#isToBeReplaced()) return;
    this.#tabs.forEach(({ post, said }) => log.showTab?.(post, said.isVisible));
    this.#postToPage({ leads: this.#id, offsets: log.offsets });
    this.#tabs.forEach(({ post }) => post({ welcome: true }));
    this.#channel?.postMessage({ leader: this.#id, isNew: true });
    this.#answerAll().catch(this.#fail);
  }

  get isLeading() {
    return !this.#ended.signal.aborted;
  }

  /** Ends at once, because another tab has taken over while this one had no files open. */
  abandon() {
    [this.#isClosed, this.hasYielded] = [true, this.#closeId === undefined];
    this.#asked.splice(0).forEach(notDone);
    this.#log?.close().catch(() => {});
    this.#postToPage({ id: this.#closeId, hasYielded: this.hasYielded });
    this.end();
  }

  end() {
    this.#isClosed = true;
    this.#ended.abort();
    this.#channel?.close();
    this.#tabs.forEach(({ channel }) => channel.close());
    this.#tabs.clear();
    this.#release();
  }

  /**
   * Records whether this worker's page is visible. A hidden leader hands the lock to a visible tab, because browsers
   * suspend hidden pages, sometimes without an event.
   *
   * @param {boolean} isVisible
   */
  show(isVisible) {
    this.#isVisible = isVisible;
    if (this.#isClosed) return;
    this.#log?.show(isVisible);
    this.#log?.showTab?.(this.#postToPage, isVisible);
    if (this.#log && this.#isToBeReplaced()) this.#yield();
  }

  #isToBeReplaced() {
    const isBetter = (/** @type {Hello} */ said) => said.isVisible && said.canLead;
    return !this.#isVisible && [...this.#tabs.values()].some(({ said }) => isBetter(said));
  }

  #yield() {
    this.#isToYield = true;
    this.#answerAll().catch(this.#fail);
  }

  /**
   * Performs a call, after all earlier ones.
   *
   * @param {Omit<Asked, "post">} call
   * @param {Post} [post] sends the answer
   */
  ask(call, post = this.#postToPage) {
    const asked = { ...call, post };
    if (this.#isClosed) return notDone(asked);
    this.#asked.push(asked);
    if (this.#log) this.#answerAll().catch(this.#fail);
  }

  /**
   * Answers a `Hello`, which a tab sends to join or to check that the leader is alive.
   *
   * @param {Hello} said
   */
  #welcome(said) {
    const id = said.hello;
    if (this.#isClosed) return;
    let tab = this.#tabs.get(id);
    if (!tab) {
      // Reopen the log if a write has failed, so that the new tab can append.
      this.#isToReopen ||= this.#failedWrite !== undefined;
      const channel = new BroadcastChannel(scope(this.#name, "tab", id));
      let isGone = false;
      const post = (/** @type {object} */ answer) => {
        if (!isGone && this.isLeading) channel.postMessage({ leader: this.#id, offsets: this.#log?.offsets, ...answer });
      };
      channel.addEventListener("message", ({ data }) => {
        if (data.to === this.#id) this.ask(data, post);
      });
      tab = { channel, post, said, sinceMs: performance.now() };
      this.#tabs.set(id, tab);
      // The tab holds this lock as long as it exists, so this callback runs when the tab is gone.
      const { signal } = this.#ended;
      const left = navigator.locks.request(scope(this.#name, "tab", id), { signal }, () => {
        isGone = true;
        channel.close();
        this.#tabs.delete(id);
        if (this.#log) this.ask({ id: -1, call: "leave", args: [] }, post);
      });
      left.catch(() => {});
    }
    tab.said = said;
    this.#log?.showTab?.(tab.post, said.isVisible);
    // Make a visible tab hold back its calls if this leader is hidden, because that tab will soon take over.
    const isToWait = !this.#isVisible && said.isVisible && (said.canLead || performance.now() - tab.sinceMs < HELD_BACK_MS_MAX);
    tab.post({ welcome: this.#log !== undefined && !isToWait });
    if (this.#log && this.#isToBeReplaced()) this.#yield();
  }

  async #answerAll() {
    if (this.#isAnswering) return;
    this.#isAnswering = true;
    while (!this.#isClosed && (this.#isToYield || this.#asked.length > 0)) {
      // First receive the messages that other tabs have already sent, so that their appends share the flush.
      if (this.#tabs.size > 0 && (this.#isToYield || this.#asked[0]?.call === "append")) await turn();
      const confirmed = this.confirm();
      if (confirmed) await confirmed;
      if (this.#isClosed) break;
      const log = /** @type {Led} */ (this.#log);
      if (this.#isToYield) {
        this.#isToYield = false;
        this.hasYielded = true;
        await this.#close(log, this.#postToPage, undefined);
        this.end();
        return;
      }
      if (this.#isToReopen || (this.#failedWrite === "StorageFull" && FREEING.includes(this.#asked[0]?.call ?? ""))) {
        [this.#isToReopen, this.#failedWrite] = [false, undefined];
        await log.reopen();
        // Reopening drops the records that were not written.
        if (!this.#isClosed) this.#tell([], true);
      }
      const { lowestOffset, nextOffset, revision } = log.offsets;
      const answered = this.#asked[0]?.call === "append" ? await this.#append(log) : await this.#answer(log);
      if (this.#isClosed) continue;
      const after = log.offsets;
      const isRemoval = after.revision !== revision;
      if (isRemoval || after.nextOffset !== nextOffset || after.lowestOffset !== lowestOffset) this.#tell(answered, isRemoval);
    }
    this.#isAnswering = false;
  }

  /**
   * Performs the appends at the head of the queue together.
   *
   * @param {Led} log
   */
  async #append(log) {
    let end = 0;
    for (let appends = 0; this.#asked[end]?.call === "append" && appends < SHARED_APPENDS_MAX; end++) {
      appends += this.#asked[end]?.args[0].length;
    }
    const asked = this.#asked.splice(0, end);
    try {
      const results = await log.append(asked.flatMap(({ args }) => args[0]));
      const failure = results.find(({ error }) => isNotWritten(error))?.error;
      if (failure) await this.#noteFailedWrite(failure);
      let at = 0;
      for (const { post, id, args, handed } of asked) {
        const result = results.slice(at, (at += args[0].length));
        post({ id, result, offsets: log.offsets, handed }, handed && [handed]);
      }
    } catch (error) {
      const sent = sendError(error);
      if (isNotWritten(sent)) await this.#noteFailedWrite(sent);
      asked.forEach(({ post, id }) => post({ id, error: sent, offsets: log.offsets }));
    }
    return asked.map(({ post }) => post);
  }

  /** @param {Led} log */
  async #answer(log) {
    const { post, id, call, args } = /** @type {Asked} */ (this.#asked.shift());
    const isClose = call === "close";
    if (isClose && post === this.#postToPage) {
      await this.#close(log, post, id);
      return [];
    }
    const { revision } = log.offsets;
    const succeed = (/** @type {unknown} */ result) => {
      // Tell the other tabs of a removal first. The caller may end this worker as soon as it has the answer, and they would
      // then take their removed records for lost.
      if (log.offsets.revision !== revision) this.#tell([post], true);
      post({ id, result, offsets: log.offsets }, result instanceof Uint8Array ? [result.buffer] : []);
    };
    const fail = async (/** @type {unknown} */ error) => {
      const sent = sendError(error);
      if (isNotWritten(sent)) await this.#noteFailedWrite(sent);
      post({ id, error: sent, offsets: log.offsets });
    };
    // When another tab closes the log, only sync it: the files stay open for the remaining tabs.
    const name = isClose ? "sync" : call;
    try {
      const result = await log.perform(name, args, post);
      if (typeof result === "function") result().then(succeed, fail);
      else succeed(result);
    } catch (error) {
      await fail(error);
    }
    return [post];
  }

  /** @param {SentError} error */
  #noteFailedWrite({ kind }) {
    if (this.#failedWrite !== "StorageFull") this.#failedWrite = kind;
    return this.checkStorage();
  }

  /**
   * Closes the log, and releases its lock for the next leader.
   *
   * @param {Led} log
   * @param {Post} post
   * @param {number | undefined} id the call to answer, if there was one
   */
  async #close(log, post, id) {
    this.#isClosed = true;
    this.#closeId = id;
    const { offsets } = log;
    this.#asked.splice(0).forEach(notDone);
    const failure = await log.close().catch((error) => ({ error: sendError(error) }));
    if (this.isLeading) post({ id, ...failure, offsets, hasYielded: this.hasYielded });
    this.#release();
  }

  /**
   * Sends the new offsets to this worker's page and to all watching tabs. Skips `answered`, who already have them.
   *
   * @param {Post[]} answered
   * @param {boolean} isRemoval if so, also tells the other tabs, whose scans may have read the removed records ahead
   */
  #tell(answered, isRemoval) {
    const offsets = this.#log?.offsets;
    if (!answered.includes(this.#postToPage)) this.#postToPage({ offsets });
    for (const { post, said } of this.#tabs.values()) {
      if ((isRemoval || said.isWatching) && !answered.includes(post)) post({});
    }
  }
}

/** @param {SentError | undefined} error */
function isNotWritten(error) {
  return error !== undefined && NOT_WRITTEN.includes(error.kind);
}

/**
 * Tells the caller that this leader did not perform the call. The caller then sends it to the next leader.
 *
 * @param {Asked} asked
 */
function notDone({ post, id }) {
  post({ id, isNotDone: true });
}

const turning = new MessageChannel();
/** @type {(() => void)[]} */
const turns = [];
turning.port1.addEventListener("message", () => turns.shift()?.());
turning.port1.start();

/** Waits until this worker has received the messages that were already sent to it. */
function turn() {
  return new Promise((/** @type {(value: void) => void} */ resolve) => {
    turns.push(resolve);
    turning.port2.postMessage(undefined);
  });
}
