// A replica while it is connected: performs the steps of syncing.js on the network.

import { Passing } from "../answer.js";
import { eventReader } from "../events.js";
import { STREAM_PATH } from "../remote.js";
import { retryMs } from "../sending.js";
import { drive, isLate, varied, within } from "../waiting.js";
import { LARGE_BYTES } from "./link.js";
import { SYNC } from "./open_files.js";
import { FOREIGN } from "./owners.js";
import { join } from "./records.js";
import { Syncing, checked } from "./syncing.js";
import { Signer, Source, remoteOf } from "./tokens.js";

/** @typedef {import("./connection.js").Follower} Follower */
/** @typedef {import("./syncing.js").Step} Step */

const SILENT_MS_MAX = 40_000;
const UPLOAD_MS_MAX = 300_000;
/** A replica is stuck after waiting this long for a confirmation, or for the pull to reach the stream's end. */
const STUCK_AFTER_MS = 5000;
/** A replica's follower is paused above this many queued notices, until all are handled. */
const NOTICES_MAX = 64;

export class Online {
  syncing;
  #session;
  #url;
  #path;
  #link;
  #signer;
  #stop = new AbortController();
  /** Aborts small pushes when the live connection fails, because their connection is probably dead too. */
  #pushes = new AbortController();
  /** @type {Follower | undefined} */
  #follower;
  /** Aborts a `#follow` call that is still waiting for its delay or token. */
  #joining = new AbortController();
  #tokenFailures = 0;
  /** @type {Set<() => void>} */
  #waiting = new Set();
  #turn = 0;
  #push;
  #pull;

  /**
   * @param {import("./session.js").Session} session
   * @param {string} url
   * @param {import("./link.js").Link} link to the server
   * @param {import("./owners.js").Owners | undefined} owners
   */
  constructor(session, url, link, owners) {
    this.#session = session;
    this.#url = url;
    this.#path = STREAM_PATH.exec(new URL(url).pathname)?.[2] ?? "";
    this.#link = link;
    const borrowed = () => [...link.sessions].flatMap((other) => other.givers("token"));
    const refuse = () => session.dismiss(FOREIGN);
    const check = (/** @type {string} */ text, /** @type {boolean} */ isBorrowed) =>
      owners?.check({ name: session.name, url }, text, this.#stop.signal, isBorrowed ? undefined : refuse) ?? text;
    const admitted = session.admitted.splice(0).filter(() => !session.source.token);
    const givers = () => session.givers("token").map((give) => async () => admitted.pop() ?? give());
    this.#signer = new Signer(owners ? session.source : link.shared, givers, borrowed, check);
    this.#push = new Deadline(() => session.report());
    this.#pull = new Deadline(() => session.report());
    this.syncing = new Syncing(session.copy, () => {
      const handles = [...session.handles.values()];
      const { create, revive } = { ...session.pendingSettings, ...session.creationFor([...session.replicas, ...handles]) };
      const hasWritten = session.copy.state.sources.length + session.copy.pending.length > 0;
      return { create, revive, isAwaited: hasWritten && session.replicas.length === 0 && [...handles, session.pendingSettings].some(({ resends }) => resends) };
    });
    link.sessions.add(session);
    void this.#follow(0);
    for (const steps of [this.syncing.pull(), this.syncing.push()]) this.#drive(steps);
  }

  /** The state that the application sees. It is not "live" while records are stuck. */
  get status() {
    const [{ state, error }, { copy }] = [this.syncing, this.#session];
    const isSending = state === "live" && copy.unsent > 0;
    this.#push.await(isSending ? copy.state.receipt.sequence : undefined);
    const isStuck = state === "live" && ((isSending && (error || this.#push.isOver)) || this.#pull.isOver);
    return isStuck ? { state: "catching-up", isStuck: true } : { state };
  }

  /** Resumes the steps that wait for a change. */
  wake() {
    this.#waiting.forEach((wake) => wake());
    this.#waiting.clear();
  }

  /** Resets syncing after an attempt to reopen the logs. @param {boolean} isOpen whether the attempt succeeded */
  reload(isOpen) {
    this.syncing.reload();
    // Without a follower, a `#follow` call is already in progress.
    if (isOpen && this.#follower) void this.#follow(0);
  }

  /**
   * @param {string} query
   * @param {Uint8Array} body
   */
  async summarize(query, body) {
    const answer = await this.#fetch({ route: "summary", query, request: { method: "PUT", body } });
    return ![409, 412].includes(answer.status) && Boolean(checked(answer));
  }

  /** Asks the application for a token for this stream, bypassing the cached one. */
  async newToken() {
    return (await this.#signer.take(new Source())).text;
  }

  end() {
    const link = this.#link;
    this.#stop.abort();
    this.#pushes.abort();
    this.#leave();
    for (const deadline of [this.#push, this.#pull]) deadline.await(undefined);
    link.sessions.delete(this.#session);
    if (link.sessions.size === 0) [link.shared, this.#session.source] = [new Source(), new Source()];
  }

  /**
   * Runs a state machine. Between its steps "open" and "rest", resumes it only while the files are open.
   *
   * @param {import("./syncing.js").Steps} steps
   */
  #drive(steps) {
    let needsFiles = false;
    const perform = (/** @type {Step} */ step) => {
      needsFiles = step.do === "open" || (needsFiles && step.do !== "rest" && step.do !== "recover");
      return this.#perform(step);
    };
    void drive(steps, perform, this.#stop.signal, (resume) => (needsFiles ? this.#session.use(SYNC, resume) : resume()));
  }

  /** @param {Step} step */
  async #perform(step) {
    const [session, ended] = [this.#session, this.#stop.signal];
    switch (step.do) {
      case "request": {
        const ask = (/** @type {AbortSignal} */ signal) => this.#signer.request(this.#url, (remote) => remote.ask(step.request, signal));
        return Number(step.request.body?.length) > LARGE_BYTES ? this.#link.uploads.run(ended, () => ask(ended)) : ask(this.#pushes.signal);
      }
      case "fetch":
        return this.#fetch(step);
      case "peek": {
        const body = JSON.stringify({ format: "frames", once: true, bytesMax: LARGE_BYTES, list: [{ stream: decodeURIComponent(this.#path), offset: "-1" }] });
        let notice;
        const parse = eventReader((event) => (notice = event));
        checked(await this.#signer.request(this.#url, (remote) => remote.request("follow", { method: "POST", body }, SILENT_MS_MAX, ended, parse)));
        return notice;
      }
      case "call": {
        const givers = session.givers(step.name);
        return givers[this.#turn % givers.length]?.(step.args).catch(({ message }) => {
          this.#turn++;
          throw new Passing(`the function \`${step.name}\` has failed: ${message}`);
        });
      }
      case "open":
        for (let ms; (ms = session.untilTurn()) > 0; ) await pause(ms, ended);
        return;
      case "rest":
        this.#resume();
        return this.#woken();
      case "wait":
        return isLate(within({ signals: [ended], ms: step.ms }, () => this.#woken()));
      case "pause":
        return pause(step.ms, ended);
      case "follow":
        return void this.#follow(step.ms);
      case "recover":
        return session.recover(step.error);
      case "report":
        return session.report();
    }
  }

  #woken() {
    return new Promise((/** @type {(value: void) => void} */ wake) => this.#waiting.add(wake));
  }

  #leave() {
    this.#joining.abort();
    if (this.#follower) this.#link.delete(this.#follower);
    this.#follower = undefined;
  }

  /** Resumes a paused follower once its notices are handled. */
  #resume() {
    if (!this.#follower?.isPaused || this.syncing.queued > 0) return;
    this.#follower.isPaused = false;
    this.#link.plan(0);
  }

  /** Starts following the stream from the confirmed end, after a delay of up to `ms`. @param {number} ms */
  async #follow(ms) {
    this.#leave();
    const { signal } = (this.#joining = new AbortController());
    try {
      // Leave the last quarter of the delay to the link, which combines several replicas into one request.
      if (ms > 0) await pause(0.75 * ms, signal);
      this.#pull.await(true);
      const token = await this.#signer.take();
      this.#tokenFailures = 0;
      if (!signal.aborted) this.#link.add((this.#follower = this.#followerWith(token)), ms / 4);
    } catch (error) {
      if (signal.aborted) return;
      this.#fail(error);
      void this.#follow(retryMs(this.#tokenFailures++));
    }
  }

  /** @param {import("./tokens.js").Token} token */
  #followerWith(token) {
    const { syncing } = this;
    /** @type {import("./syncing.js").Notice[]} */
    let notices = [];
    /** @type {Follower} */
    const follower = {
      stream: decodeURIComponent(this.#path),
      token,
      remote: remoteOf(this.#url, token),
      isOpen: () => this.#session.replicas.length > 0,
      isDownload: () => this.#session.isDownload,
      begin() {
        const feed = syncing.connect();
        ({ notices } = feed);
        return feed.cursor;
      },
      hear: (notice) => {
        if (follower !== this.#follower) return;
        if (this.#signer.note(token, notice.status)) return void this.#follow(0);
        this.#pull.await(notice.upToDate || notice.streamClosed ? undefined : true);
        if (!syncing.hear(notices, notice)) return;
        follower.isPaused = notices.length > NOTICES_MAX;
        this.wake();
      },
      fail: (error) => void (follower === this.#follower && this.#fail(error)),
    };
    return follower;
  }

  /** @param {unknown} error */
  #fail(error) {
    this.#pushes.abort(error);
    this.#pushes = new AbortController();
    this.syncing.fail(error);
    this.#session.report();
  }

  /** @param {{ route: string, query?: string, request?: any, bytes?: number }} what `bytes` is the expected size of the answer */
  async #fetch({ route, query, request = {}, bytes = 0 }) {
    const [link, ended] = [this.#link, this.#stop.signal];
    /** @type {Uint8Array[]} */
    const pieces = [];
    const path = `${route}/${this.#path}${query ? `?${query}` : ""}`;
    const ms = request.body ? UPLOAD_MS_MAX : SILENT_MS_MAX;
    const ask = () => this.#signer.request(this.#url, (remote) => remote.request(path, request, ms, ended, (piece) => pieces.push(piece)));
    const slots = bytes > LARGE_BYTES ? link.downloads : request.body?.length > LARGE_BYTES ? link.uploads : undefined;
    const answer = await (slots?.run(ended, ask) ?? ask());
    return { ...answer, bytes: join(pieces) };
  }
}

/** Calls `onOver` when the same value has been awaited for `STUCK_AFTER_MS`. */
class Deadline {
  isOver = false;
  #onOver;
  /** @type {unknown} */
  #awaited;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #timer;

  /** @param {() => void} onOver */
  constructor(onOver) {
    this.#onOver = onOver;
  }

  /** @param {unknown} awaited a new value restarts the timer; undefined stops it */
  await(awaited) {
    if (awaited === this.#awaited) return;
    clearTimeout(this.#timer);
    [this.#awaited, this.isOver] = [awaited, false];
    if (awaited !== undefined) this.#timer = setTimeout(() => ((this.isOver = true), this.#onOver()), STUCK_AFTER_MS);
  }
}

/**
 * Waits for a random 50 to 100% of `ms`. Rejects if the signal is aborted first.
 *
 * @param {number} ms
 * @param {AbortSignal} signal
 */
function pause(ms, signal) {
  return isLate(within({ signals: [signal], ms: varied(ms) }, () => new Promise(() => {})));
}
