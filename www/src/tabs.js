// A tab's side of a log that several tabs and workers use. Each of them is called a tab here, and has a worker of its
// own. One worker holds the log's Web Lock: its tab is the leader and has the files open. Each other tab sends its
// calls to the leader over a channel of its own.
//
// When the leader is closed or its worker ends, the browser gives the lock to the next worker. The tabs then send the
// new leader the calls that were not answered. Before the browser freezes a page, the page gives up its worker.
// leader_lock.js has the way past a leader that is suspended without an event.

import { alone } from "./alone.js";
import { ProglogError, receiveError, toProglogError, tooOld, unknownCall } from "./error.js";
import { appendKept, isKept, isStillKept, keep } from "./kept.js";
import { KnownOffsets } from "./known_offsets.js";
import { hold, newId, scope } from "./scope.js";
import { Unsynced } from "./unsynced.js";
import { isHidden } from "./visibility.js";
import { STARTED_MS_MAX, Workers, workerFailed } from "./workers.js";

/** @typedef {import("./base.js").Offsets} Offsets */
/** @typedef {import("./base.js").Role} Role */

/**
 * The arguments with which a tab opens a log. An in-memory log is private to its tab, and is lost when its worker ends.
 *
 * `mayUseMemory` makes opening fail at once if the browser stores no files. After `wasOpen`, missing files count as deleted.
 *
 * @typedef {{ name: string, options: object, wasmUrl: string | undefined, tar: Blob | undefined, isInMemory?: boolean | undefined,
 *   create?: boolean, mayUseMemory?: boolean | undefined, isHub?: true, wasOpen?: boolean, site?: string }} Opening
 */

/**
 * A call that has no answer yet.
 *
 * @typedef {object} Waiting
 * @property {string} call
 * @property {any[]} args
 * @property {string | undefined} sentTo the leader that may have performed the call
 * @property {bigint} nextOffset the log's last known next offset when the call was first sent
 * @property {number} sinceMs
 * @property {(result: any) => void} resolve
 * @property {(error: Error) => void} reject
 */

/** An unanswered call fails once the leader has been silent for this long. */
const UNAVAILABLE_MS = 10_000;
const ASKED_AGAIN_MS = 500;
/**
 * Minimum number of unanswered pings before a call fails. Elapsed time alone is not enough, because this page itself
 * may have been suspended.
 */
const ASKED_MIN = 5;
/** A log fails if its worker ends `WORKERS_MAX` times within `WORKERS_MAX_MS`. Replicas keep trying, as do logs whose worker cannot load. */
const WORKERS_MAX = 5;
const WORKERS_MAX_MS = 10_000;
/** Each recent end of a worker delays the next one by this time. */
const WORKER_AGAIN_MS = 300;
/** The kinds of a worker's failure that another worker may not have. */
const RESTARTED = ["Io", "OutOfMemory", "Poisoned"];
/** If a worker has not started after this time, the tab checks whether another can. */
const DOUBTED_AFTER_MS = 2000;
/** The delay between a page closing and another page retrying its saved appends. */
const KEPT_AFTER_MS = 100;
/** Batches in this size range are transferred to the tab's own worker in a reusable buffer. */
const HANDED_BYTES_MIN = 32 << 10;
const HANDED_BYTES_MAX = 4 << 20;
/** Calls that must not be repeated, because other tabs may have appended in between. */
const ONCE = ["truncateAfter", "redact", "reset"];
/** The calls that a leader of 0.7.0 lacks, and would take for a failed write. It would also ignore newer options. */
const AFTER_0_7 = /^(diskBytes|commit|findDamaged|checkPosition)$|consumer/i;

/** A tab's connection to a log. Sends the calls to the leader, wherever that is. */
export class Tab extends KnownOffsets {
  #opening;
  #workers;
  #id = newId();
  /** @type {Worker | undefined} */
  #worker;
  /** @type {number[]} */
  #workersEndedMs = [];
  /** @type {BroadcastChannel | undefined} */
  #all;
  /** @type {BroadcastChannel | undefined} */
  #channel;
  #connection = new AbortController();
  /** The leader's id, or empty if it is not known. */
  #leader = "";
  /** Whether the leader is a log's, and runs proglog 0.7.0. */
  #isLeaderOld = false;
  /** Set while calls wait for the listener's `prepare`. @type {Promise<unknown> | undefined} */
  #preparing;
  /** Whether this tab's worker has the lock. It may still be opening the log. */
  #isOwn = false;
  /** Whether this tab's worker has started, and is not known to lack the module. */
  #canLead = false;
  #heardMs = 0;
  #asked = 0;
  #calls = 0;
  /** @type {Map<number, Waiting>} */
  #waiting = new Map();
  /** @type {ReturnType<typeof setInterval> | undefined} */
  #timer;
  /** @type {ProglogError | undefined} */
  #ended;
  /** @type {(opened?: Error) => void} */
  #opened = () => {};
  #lifecycle = new AbortController();
  #isWatching = false;
  /** The tab's id at "pagehide". Empty unless the page is closing. */
  #leavingId = "";
  /** The appends that were saved since "pagehide". @type {import("./appended.js").AppendCall[]} */
  #kept = [];
  #sender = newId();
  /** The reusable buffer for large batches. Its length is 0 while it is transferred to the worker. */
  #handed = new ArrayBuffer(0);

  /** The appends that have no answer yet. @type {Set<import("./appended.js").AppendCall>} */
  unanswered = new Set();
  unsynced;

  /**
   * Whether appends may need resending. Becomes true once another tab has led or this tab's worker has ended. Until
   * then, records need no producer, and are stored just as other programs write them.
   */
  isShared = false;
  /** Receives events that are not answers to calls. Only replicas need this. @type {import("./queue.js").Listener | undefined} */
  listener;

  /**
   * @param {Opening} opening
   * @param {() => Worker} makeWorker
   * @throws {ProglogError}
   */
  static async open(opening, makeWorker) {
    const tab = new Tab(opening, makeWorker);
    const opened = new Promise((/** @type {(value: void) => void} */ resolve, reject) => {
      tab.#opened = (error) => (error ? reject(error) : resolve());
    });
    tab.#watchLifecycle();
    try {
      tab.#wait();
      await Promise.all([opened, tab.#connect()]);
      await appendKept(tab);
      return tab;
    } catch (error) {
      tab.end();
      throw error;
    } finally {
      tab.#opened = () => {};
    }
  }

  /**
   * Use {@link Tab.open}.
   *
   * @param {Opening} opening
   * @param {() => Worker} makeWorker
   */
  constructor(opening, makeWorker) {
    super();
    this.unsynced = new Unsynced(opening.name, (offset) => this.call("read", [offset]));
    this.#opening = opening;
    this.#workers = new Workers(makeWorker);
  }

  /** @returns {Role} */
  get role() {
    return this.#isOwn ? "leader" : "follower";
  }

  get name() {
    return this.#opening.name;
  }

  /**
   * Aborted when the page is frozen or the log is closed. Another tab then takes over the tasks that this tab did for
   * all tabs, such as shipping.
   */
  get connection() {
    return this.#connection.signal;
  }

  /**
   * @param {string} call
   * @param {any[]} args
   * @param {number} [sinceMs] the `performance.now()` at which the call was queued
   * @returns {Promise<any>}
   */
  call(call, args, sinceMs = performance.now()) {
    if (this.#ended) return Promise.reject(this.#ended);
    // Fail at once, or each queued call would wait out its own timeout on a silent leader.
    if (this.#isSilent(sinceMs)) return Promise.reject(new ProglogError("Unavailable", `${this.#silence()}; nothing was done`));
    const id = this.#calls++;
    return new Promise((resolve, reject) => {
      /** @type {Waiting} */
      const waiting = { call, args, sentTo: undefined, nextOffset: 0n, sinceMs, resolve, reject };
      this.#waiting.set(id, waiting);
      this.#wait();
      if (this.#leader && !this.#preparing) this.#send(id, waiting);
    });
  }

  /**
   * Waits until the log's offsets differ from `offsets`, or the signal is aborted.
   *
   * @param {Offsets} offsets
   * @param {AbortSignal} [signal]
   * @throws {ProglogError} "Unavailable" if the leader stops responding
   */
  async changed(offsets, signal) {
    if (this.#ended) throw this.#ended;
    if (this.offsets !== offsets || signal?.aborted) return;
    if (!this.#isWatching) {
      this.#isWatching = true;
      // Ask the leader to report changes. Its reply includes the current offsets.
      this.#hello();
    }
    this.#wait();
    await this.nextChange(signal);
  }

  /** Runs a task while no other tab runs it. */
  alone = alone;

  /**
   * Joins a channel between the tabs until the signal is aborted. Returns a function that posts to the other members.
   *
   * @param {string} name
   * @param {AbortSignal} signal
   * @param {(message: any) => void} heard
   */
  channel(name, signal, heard) {
    const channel = new BroadcastChannel(name);
    channel.addEventListener("message", ({ data }) => heard(data));
    signal.addEventListener("abort", () => channel.close());
    return (/** @type {object} */ message) => void (signal.aborted || channel.postMessage(message));
  }

  /** If the page is closing, saves its unanswered appends for another page to retry. */
  keep() {
    if (!this.#leavingId) return;
    if (this.connection.aborted) this.#markKept();
    const { nextOffset } = this.offsets;
    const appends = [...this.unanswered];
    const retries = appends.map((append) => ({ sentAt: nextOffset, ...append }));
    if (keep(this.name, this.#leavingId, retries)) this.#kept = appends;
  }

  /** Marks saved appends as retries, because another page may store them while this one is in the back/forward cache. */
  #markKept() {
    const wereStored = this.#kept.length > 0 && !isStillKept(this.name, this.#leavingId);
    for (const append of this.#kept) {
      // A retry without a producer is found by its content, so a needless mark could drop one of two equal records.
      if (!append.producer && !wereStored) continue;
      append.sentAt ??= this.offsets.nextOffset;
      append.sender ??= this.#sender;
    }
  }

  /** Disconnects from the log permanently. @param {ProglogError} [reason] rejects all waiting and later calls */
  end(reason = new ProglogError("Closed", "the log is closed; open it again")) {
    if (this.#ended) return;
    this.#ended = reason;
    this.#lifecycle.abort();
    this.#disconnect();
    this.#workers.end();
    this.#opened(reason);
    this.#waiting.forEach(({ reject }) => reject(reason));
    this.#waiting.clear();
    this.watchers.forEach((wake) => wake(reason));
    this.listener?.end(reason);
  }

  /**
   * Terminates the worker when the page is frozen or enters the back/forward cache. Otherwise the worker would hold the
   * files and the lock, blocking other tabs. (A worker that opened a log gets no such events.)
   */
  #watchLifecycle() {
    if (typeof document === "undefined" || this.#opening.isInMemory) return;
    const { signal } = this.#lifecycle;
    const isCached = (/** @type {Event} */ event) => /** @type {PageTransitionEvent} */ (event).persisted;
    const leave = () => this.#disconnect();
    // Retry the appends that another page saved when it closed. The delay lets that page's own message reach the leader
    // first, but is short so that newer records do not get ahead.
    addEventListener("storage", ({ key, newValue }) => newValue && isKept(this.name, key) && setTimeout(appendKept, KEPT_AFTER_MS, this), { signal });
    const comeBack = () => {
      if (!this.connection.aborted) return;
      this.#markKept();
      void this.#connect().catch((error) => this.end(error));
    };
    document.addEventListener("visibilitychange", () => this.#show(), { signal });
    // Save again on this later event, because Firefox may abort a closing tab's "pagehide" listener.
    document.addEventListener("visibilitychange", () => this.keep(), { signal });
    document.addEventListener("freeze", leave, { signal });
    document.addEventListener("resume", comeBack, { signal });
    addEventListener(
      "pagehide",
      (event) => {
        this.#leavingId ||= this.#id;
        this.keep();
        if (isCached(event)) leave();
      },
      { signal },
    );
    addEventListener(
      "pageshow",
      (event) => {
        if (isCached(event)) comeBack();
        keep(this.name, this.#leavingId, []);
        this.#leavingId = "";
        this.#kept = [];
      },
      { signal },
    );
  }

  /** Reports this page's visibility to its worker and to the leader. */
  #show() {
    // No other tab waits for a log in memory, so it need not rest.
    this.#worker?.postMessage({ call: "show", args: [!isHidden() || Boolean(this.#opening.isInMemory)] });
    // Sync buffered records now, because the browser may freeze or discard a hidden page at any time.
    if (isHidden() && this.#isOwn && this.#leader) this.call("sync", []).catch(() => {});
    this.#hello();
  }

  /** @param {number} [ms] delays the start of the worker */
  async #connect(ms) {
    const connection = new AbortController();
    this.#connection = connection;
    this.#startWorker(connection.signal, ms);
    const { name, isInMemory } = this.#opening;
    if (isInMemory) return;
    const id = this.#id;
    // Take the tab's lock before contacting the leader, which waits on the same lock to detect that the tab is gone.
    const release = await hold(scope(name, "tab", id));
    if (connection.signal.aborted) return release();
    connection.signal.addEventListener("abort", release);
    this.#channel = new BroadcastChannel(scope(name, "tab", id));
    this.#channel.addEventListener("message", ({ data }) => this.#heard(data));
    this.#all = new BroadcastChannel(scope(name));
    this.#all.addEventListener("message", ({ data: { leader, isNew } }) => {
      if (!leader) return;
      this.#live();
      if (isNew && leader !== this.#leader) this.#hello();
    });
    this.#hello();
  }

  /** Ends this tab's worker, which closes the files if it has them open. */
  #disconnect() {
    this.#connection.abort();
    this.#worker?.terminate();
    this.#worker = undefined;
    this.#channel?.close();
    this.#all?.close();
    this.#channel = this.#all = undefined;
    if (this.#isOwn) this.isShared = true;
    this.#isOwn = this.#canLead = false;
    this.#leader = "";
    // Use a new id when the page comes back, because the leader may not have noticed that this tab left.
    this.#id = newId();
  }

  /** @param {AbortSignal} signal @param {number} [ms] a delay */
  #startWorker(signal, ms) {
    if (ms) return void setTimeout(() => signal.aborted || this.#startWorker(signal), ms);
    let worker;
    try {
      worker = this.#workers.start();
    } catch (error) {
      return this.end(workerFailed(`${error}`));
    }
    this.#worker = worker;
    worker.addEventListener("message", ({ data }) => {
      if (worker === this.#worker) this.#told(data, worker, signal);
    });
    worker.addEventListener("error", ({ message }) => {
      if (worker === this.#worker) this.#workerEnded(signal, workerFailed(message, this.#opening.wasOpen));
    });
    this.#show();
    worker.postMessage({ call: "open", args: [this.#opening] });
    this.#doubtWorker(signal);
  }

  /**
   * Replaces a worker that has not started when a later one has loaded. It holds no lock yet, so nothing else shows its end.
   *
   * @param {AbortSignal} signal
   */
  #doubtWorker(signal) {
    const worker = this.#worker;
    const isStarting = () => worker && worker === this.#worker && !this.#canLead;
    // The first worker of all tabs may be on a slow network, which a second download would not help.
    if (!this.#opening.wasOpen || !isStarting()) return;
    this.#workers.keepSpare(this.#opening.wasmUrl, DOUBTED_AFTER_MS, () => isStarting() && this.#workerEnded(signal));
  }

  /**
   * Handles a message from this tab's worker.
   *
   * @param {any} said
   * @param {Worker} worker
   * @param {AbortSignal} signal
   */
  #told(said, worker, signal) {
    if (said.started) {
      // No event reports a worker's end, so wait for the lock that the worker holds while it lives.
      const ended = navigator.locks.request(scope(this.#opening.name, "worker", said.started), { signal }, () => {
        if (worker === this.#worker) this.#workerEnded(signal);
      });
      ended.catch(() => {});
      if (said.needsSpare && !this.#opening.isInMemory) this.#workers.keepSpare(this.#opening.wasmUrl);
      else this.#workers.end();
      this.#canLead = true;
      if (!this.#leader) this.#live();
      this.#hello();
    } else if (said.site) {
      this.#opening.site = said.site;
    } else if (said.failed) {
      this.#workerEnded(signal, receiveError(said.failed));
    } else if (said.hasLostStorage) {
      const ms = this.#noteEnd();
      if (this.#ended) return;
      // The page may have lost its locks too. If the site's data is being deleted, the delay lets the next worker see that.
      this.#disconnect();
      this.isShared = true;
      this.#connect(ms + WORKER_AGAIN_MS).catch((error) => this.end(error));
    } else if (said.isOpening) {
      this.#isOwn = true;
      this.#leader = "";
      this.#live();
    } else if (said.lacksModule) {
      this.#isOwn = this.#canLead = false;
      // Do not let the spare's download slow down the worker's.
      this.#workers.end();
      this.#doubtWorker(signal);
      this.#hello();
    } else if (said.hasYielded) {
      this.#isOwn = false;
      this.#leader = "";
      this.isShared = true;
      this.#live();
      this.#hello();
    } else if (said.leads) {
      this.note(said.offsets, true);
      this.#follow(said.leads, said.offsets);
    } else if (said.news) {
      this.listener?.hear(said.news);
    } else {
      this.#handed = said.handed ?? this.#handed;
      this.note(said.offsets, !this.#leader);
      if (this.#isOwn && this.#leader) this.unsynced.note(this.#leader, said.offsets);
      this.#answered(said);
    }
  }

  /**
   * Replaces this tab's worker after it has died or failed. Ends the connection if another worker would not help.
   *
   * @param {AbortSignal} signal
   * @param {ProglogError} [error]
   */
  #workerEnded(signal, error) {
    if (error && (!RESTARTED.includes(error.kind) || !this.#opening.wasOpen)) return this.end(error);
    const ms = this.#noteEnd(error);
    if (this.#ended) return;
    this.#worker = void this.#worker?.terminate();
    if (this.#isOwn) {
      this.#leader = "";
      this.#isOwn = false;
    }
    this.#canLead = false;
    this.isShared = true;
    this.#startWorker(signal, ms);
    this.#hello();
  }

  /** Counts a worker's end, and reports it if that is due. Returns the delay for the next worker. @param {ProglogError} [error] */
  #noteEnd(error) {
    const nowMs = performance.now();
    const earlier = this.#workersEndedMs.filter((ms) => ms > nowMs - WORKERS_MAX_MS);
    this.#workersEndedMs = [...earlier, nowMs];
    if (earlier.length + 1 >= WORKERS_MAX) {
      const isUnloaded = error && !this.#canLead;
      error ??= new ProglogError("Io", `the log's worker ended several times in a row; open "${this.#opening.name}" again`);
      if (!this.listener && !isUnloaded) this.end(error);
      // The network may come back, so fail only the waiting calls.
      else if (!this.listener && !this.#leader) for (const [id, waiting] of this.#waiting) this.#giveUp(id, waiting, error.message);
    }
    if (error && (this.#isOwn || !this.#leader)) this.listener?.fail?.(error);
    return earlier.length * WORKER_AGAIN_MS;
  }

  /**
   * Handles a message from the leader, possibly from a former one.
   *
   * @param {any} said
   */
  #heard(said) {
    this.#live();
    if (this.#isOwn) return;
    // Leaders of a log report `reopenings` since 0.7.0. replica/client.js checks a hub.
    if (said.welcome && !this.#opening.isHub && said.offsets?.reopenings === undefined) return this.end(tooOld());
    this.note(said.offsets, said.leader !== this.#leader);
    if (said.welcome) {
      this.isShared = true;
      this.#follow(said.leader, said.offsets);
    }
    if (said.leader === this.#leader) this.unsynced.note(said.leader, said.offsets);
    if (said.news && said.leader === this.#leader) this.listener?.hear(said.news);
    if (said.id !== undefined) this.#answered(said);
  }

  /**
   * @typedef {object} Answer
   * @property {number} id
   * @property {any} [result]
   * @property {import("./error.js").SentError} [error]
   * @property {Offsets} [offsets]
   * @property {boolean} [isNotDone]
   * @property {string} [leader] missing in the answers of this tab's own worker
   *
   * @param {Answer} answer
   */
  #answered({ id, result, error, offsets, isNotDone, leader }) {
    const waiting = this.#waiting.get(id);
    if (!waiting) return;
    if (isNotDone) {
      // Ignore a former leader's refusal if the call was already resent to the next leader.
      if (leader !== undefined && leader !== waiting.sentTo) return;
      // This leader is closing the log. The next leader performs the call.
      waiting.sentTo = undefined;
      this.#leader = "";
      return;
    }
    this.#waiting.delete(id);
    if (!error && offsets && waiting.call === "append") this.unsynced.add(leader ?? waiting.sentTo ?? "", offsets, waiting.args[0], result);
    if (error) waiting.reject(receiveError(error));
    else waiting.resolve(result);
  }

  /**
   * Sends all calls to this leader from now on, beginning with those that an earlier leader did not answer.
   *
   * @param {string} leader
   * @param {import("./known_offsets.js").Offsets} offsets
   */
  #follow(leader, offsets) {
    if (leader === this.#leader) return;
    this.#leader = leader;
    this.#isLeaderOld = !this.#opening.isHub && !offsets.checksCalls;
    if (this.#opening.tar && !this.#isOwn) {
      const { name } = this.#opening;
      return this.end(new ProglogError("InvalidArgument", `a log "${name}" already exists; import under another name`));
    }
    // The import is done. Do not repeat it if the worker has to be started again.
    this.#opening.tar = undefined;
    // Start watching only now that the files exist, because missing files are treated as deleted site data.
    if (!this.#opening.wasOpen && !this.#opening.isInMemory) this.#worker?.postMessage({ call: "watch", args: [this.name] });
    this.#opening.wasOpen = true;
    this.#doubtWorker(this.connection);
    this.#preparing = undefined;
    // Check for lost records first, because a resent call may close the log.
    this.unsynced.note(leader, offsets);
    const preparing = (this.#preparing = this.listener?.prepare?.());
    if (preparing) void preparing.then(() => this.#preparing === preparing && this.#leader === leader && this.#resend());
    else this.#resend();
  }

  #resend() {
    this.#preparing = undefined;
    const unanswered = [...this.#waiting];
    this.listener?.rejoin();
    for (const [id, waiting] of unanswered) {
      const isNew = waiting.sentTo === undefined;
      if (!isNew && waiting.call === "append") {
        for (const append of waiting.args[0]) {
          append.sentAt ??= waiting.nextOffset;
          append.sender ??= this.#sender;
        }
      }
      if (isNew || !ONCE.includes(waiting.call)) this.#send(id, waiting);
      else this.#giveUp(id, waiting, "the tab that had the log open ended before it answered");
    }
    this.#opened();
  }

  /**
   * @param {number} id
   * @param {Waiting} waiting
   */
  #send(id, waiting) {
    const { call, args } = waiting;
    if (waiting.sentTo === undefined) waiting.nextOffset = this.offsets.nextOffset;
    waiting.sentTo = this.#leader;
    try {
      if (this.#isLeaderOld && (AFTER_0_7.test(call) || args[0]?.removeConsumed || (call === "truncateAfter" && args.length > 1))) throw unknownCall(call);
      if (this.#isOwn) this.#sendToWorker(id, call, args);
      else this.#channel?.postMessage({ to: this.#leader, id, call, args });
    } catch (error) {
      this.#waiting.delete(id);
      waiting.reject(toProglogError(error));
    }
  }

  /**
   * Sends a call to this tab's worker. Copies a large batch into a reusable buffer and transfers that, because
   * `postMessage` would allocate and copy twice. The original is kept for retries.
   *
   * @param {number} id
   * @param {string} call
   * @param {any[]} args
   */
  #sendToWorker(id, call, args) {
    const append = call === "append" && args[0].length === 1 ? args[0][0] : undefined;
    const bytes = append?.entries.length ?? 0;
    if (bytes < HANDED_BYTES_MIN || bytes > HANDED_BYTES_MAX) return this.#worker?.postMessage({ id, call, args });
    const handed = this.#handed.byteLength >= bytes ? this.#handed : new ArrayBuffer(bytes + (bytes >> 3));
    const entries = new Uint8Array(handed, 0, bytes);
    entries.set(append.entries);
    this.#worker?.postMessage({ id, call, args: [[{ ...append, entries }]], handed }, [handed]);
  }

  /**
   * @param {number} id
   * @param {Waiting} waiting
   * @param {string} reason
   */
  #giveUp(id, { call, sentTo, reject }, reason) {
    this.#waiting.delete(id);
    const isUnknown = sentTo !== undefined;
    const advice = isUnknown ? `"${call}" may or may not have been done: check the log before you repeat it` : "nothing was done";
    reject(new ProglogError("Unavailable", `${reason}; ${advice}`));
  }

  /** Resets the timeout for a silent leader. */
  #live() {
    this.#heardMs = performance.now();
    this.#asked = 0;
  }

  /** Pings the leader with this tab's id and state. */
  #hello() {
    if (this.#isOwn) return;
    const isVisible = typeof document !== "undefined" && document.visibilityState === "visible";
    this.#all?.postMessage({ hello: this.#id, isWatching: this.#isWatching, isVisible, canLead: this.#canLead });
  }

  /** Starts a timer that pings the leader, and fails waiting calls if the leader stays silent. */
  #wait() {
    if (this.#timer !== undefined) return;
    this.#live();
    this.#timer = setInterval(() => {
      const isOpening = !this.#leader;
      if (this.#ended || (this.#waiting.size === 0 && this.watchers.size === 0 && !isOpening)) {
        clearInterval(this.#timer);
        this.#timer = undefined;
        return;
      }
      // Do not ping this tab's own worker: its end is detected through its lock.
      if (this.#isOwn || this.connection.aborted) return this.#live();
      const nowMs = performance.now();
      if (nowMs - this.#heardMs < ASKED_AGAIN_MS) return;
      if (this.#asked++ > 0) this.#worker?.postMessage({ call: "claim" });
      this.#hello();
      if (!this.#isSilent()) return;
      const reason = this.#silence();
      const advice = this.#canLead || this.#leader ? "close it" : "check the network";
      const error = new ProglogError("Unavailable", `${reason}; ${advice}, or try again later`);
      this.#opened(error);
      this.watchers.forEach((wake) => wake(error));
      for (const [id, waiting] of this.#waiting) {
        if (this.#isSilent(waiting.sinceMs)) this.#giveUp(id, waiting, reason);
      }
    }, ASKED_AGAIN_MS);
  }

  /**
   * Returns whether the leader has been silent for too long.
   *
   * @param {number} [sinceMs] silence before this time does not count
   */
  #isSilent(sinceMs = 0) {
    // Allow more time if there is no leader and this tab's worker is still loading, perhaps over a slow network.
    const msMax = this.#canLead || this.#leader ? UNAVAILABLE_MS : STARTED_MS_MAX;
    return this.#asked >= ASKED_MIN && performance.now() - Math.max(this.#heardMs, sinceMs) >= msMax;
  }

  #silence() {
    const { name } = this.#opening;
    if (!this.#canLead && !this.#leader) return `the worker of the log "${name}" has not started within ${STARTED_MS_MAX / 1000} s`;
    return `the tab that has the log "${name}" has not answered for ${UNAVAILABLE_MS / 1000} s: it is suspended or busy`;
  }
}
