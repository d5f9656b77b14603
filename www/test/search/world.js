// The simulated environment of the seeded search: a clock, a network to a real server, and devices whose workers can be
// killed between any two file system calls.

import { execFileSync } from "node:child_process";
import { cpSync, rmSync } from "node:fs";
import { Agent, request } from "node:http";
import { join } from "node:path";
import { setImmediate as tick } from "node:timers/promises";

import { Backend } from "../backend.js";
import { PROGRAM, Server } from "../program.js";

/** @typedef {(end: number) => number} Below */

/**
 * The package's modules, which may have a planted bug.
 *
 * @typedef {object} Package
 * @property {typeof import("../../src/replica/base.js").ReplicaBase} ReplicaBase
 * @property {typeof import("../../src/replica/device.js").DeviceBase} DeviceBase
 * @property {typeof import("../../src/replica/hub.js").Hub} Hub
 * @property {typeof import("../../src/node/hub.js").openStorage} openStorage
 * @property {typeof import("../../src/node/wasi.js").Wasi} Wasi
 */

export const STREAMS = ["s", ...Array.from({ length: 20 }, (_, n) => `notes/${n}`), ...Array.from({ length: 4 }, (_, n) => `notes/foreign-${n}`)];

/** @typedef {{ file: string, secrets: Record<string, string> }} Tokens one token limited to each stream, and one for all streams ("*") */

/** @param {string} file @returns {Tokens} */
export function makeTokens(file) {
  const make = (/** @type {string} */ stream, /** @type {number} */ n) => {
    return [stream, execFileSync(PROGRAM, ["token", file, `token${n}`, "--admin", stream], { encoding: "utf8", stdio: "pipe" }).trim()];
  };
  const secrets = Object.fromEntries([...STREAMS, "notes/*", "*"].map(make));
  return { file, secrets: { ...secrets, "notes/": secrets["notes/*"] } };
}

/** Replaces the timers and `Math.random`. Time passes only in `advance`. */
export class Clock {
  #nowMs = 0;
  /** @type {Set<{ atMs: number, run: () => void }>} */
  #timers = new Set();
  #real = { setTimeout, clearTimeout, random: Math.random };

  /** @param {Below} below */
  constructor(below) {
    const set = (/** @type {() => void} */ run, ms = 0) => {
      const timer = { atMs: this.#nowMs + ms, run };
      this.#timers.add(timer);
      return timer;
    };
    Object.assign(globalThis, { setTimeout: set, clearTimeout: (/** @type {any} */ timer) => void this.#timers.delete(timer) });
    performance.now = () => this.#nowMs;
    Math.random = () => below(1000) / 1000;
  }

  /** @param {number} ms */
  advance(ms) {
    this.#nowMs += ms;
    const due = [...this.#timers].filter(({ atMs }) => atMs <= this.#nowMs).sort((a, b) => a.atMs - b.atMs);
    for (const timer of due) if (this.#timers.delete(timer)) timer.run();
  }

  end() {
    const { random, ...timers } = this.#real;
    Object.assign(globalThis, timers);
    Math.random = random;
    Reflect.deleteProperty(performance, "now");
  }
}

/** A real server that can be killed, backed up and restored. On PostgreSQL it is two servers, which get requests in turn. */
export class Host {
  #directory;
  #postgres;
  /** @type {Server[]} */
  #servers = [];
  #requests = 0;
  #agent = new Agent({ keepAlive: true });
  /** @type {Backend | undefined} */
  #backend;
  /** Each device's user token for the stream "s". Empty unless "s" has authors and checks. @type {string[]} */
  users = [];
  backups = 0;
  tokens;

  /** @param {string} directory @param {Tokens} tokens @param {import("../postgres.js").Postgres} [postgres] */
  constructor(directory, tokens, postgres) {
    this.#postgres = postgres;
    this.tokens = tokens;
    this.#directory = directory;
  }

  /** Starts a server whose stream "s" has authors and checks. @param {import("../backend.js").Judge} judge @param {number} users */
  async startChecked(judge, users) {
    this.#backend = Object.assign(await Backend.start(this.#directory), { judge });
    await this.restart();
    for (let n = 0; n < users; n++) {
      const { body } = await this.ask("tokens", { method: "POST", body: JSON.stringify({ user: `user ${n}`, admin: ["s"] }) });
      this.users.push(JSON.parse(`${body}`).token);
    }
  }

  /**
   * Replaces the oldest server. On PostgreSQL the other server keeps running, so a restore leaves its caches stale.
   *
   * @param {"back up" | "restore"} [between]
   * @param {number} [number] which backup to write or restore; by default a new one
   */
  async restart(between, number = this.backups) {
    await this.#kill();
    const [live, backup] = [join(this.#directory, "server"), join(this.#directory, `backup-${number}`)];
    const postgres = this.#postgres;
    if (between === "back up") {
      await (postgres ? postgres.run("pg_dump", "--schema=proglog", "--format=custom", "--no-sync", "--file", backup) : replace(backup, live));
      this.backups++;
    } else if (between === "restore") {
      await (postgres ? restoreDump(postgres, backup) : replace(live, backup));
    }
    const limits = ["--record-bytes-max", "2000", "--body-bytes-max", "1M", "--disk-reserve", "1M", "--user-rate-max", "1000000"];
    const checks = this.#backend?.options("s") ?? [];
    const args = ["--engine", ...(postgres ? ["postgres", ...postgres.args] : ["native"]), "--tokens", this.tokens.file, ...limits, ...checks];
    while (this.#servers.length < (postgres ? 2 : 1)) this.#servers.push(await Server.start(postgres ? "shop" : live, args, undefined, "ignore"));
  }

  async stop() {
    while (this.#servers.length > 0) await this.#kill();
    this.#backend?.stop();
  }

  async #kill() {
    await this.#servers.shift()?.kill();
    this.#agent.destroy();
  }

  /**
   * Sends a request, and resolves when the response headers arrive.
   *
   * @param {string} path below `/v1/`
   * @param {{ method?: string | undefined, headers?: any, body?: any }} [init]
   * @returns {Promise<import("node:http").IncomingMessage>}
   */
  begin(path, { method = "GET", headers = {}, body } = {}) {
    headers = { authorization: `Bearer ${this.tokens.secrets["*"]}`, ...headers };
    const server = this.#servers[this.#requests++ % this.#servers.length];
    return new Promise((resolve, reject) => {
      request(`${server?.url}v1/${path}`, { method, headers, agent: this.#agent }, resolve).on("error", reject).end(body ?? undefined);
    });
  }

  /**
   * @param {string} path
   * @param {Parameters<Host["begin"]>[1]} [init]
   */
  async ask(path, init) {
    const answer = await this.begin(path, init);
    return { status: answer.statusCode ?? 0, headers: answer.headers, body: Buffer.concat(await answer.toArray()) };
  }
}

/** Replaces a directory by a copy of another. @param {string} directory @param {string} original */
function replace(directory, original) {
  rmSync(directory, { recursive: true, force: true });
  cpSync(original, directory, { recursive: true });
}

/** @param {import("../postgres.js").Postgres} postgres @param {string} file @returns {Promise<unknown>} */
function restoreDump(postgres, file) {
  // Retry on deadlock: the running server may lock the tables in a different order than pg_restore.
  const retry = (/** @type {Error} */ error) => (/deadlock/.test(error.message) ? restoreDump(postgres, file) : Promise.reject(error));
  return postgres.run("pg_restore", "--clean", "--single-transaction", file).catch(retry);
}

/** A fake response body that streams the chunks passed to `add`. */
class Body {
  /** @type {(Uint8Array | Error | undefined)[]} */
  #pieces = [];
  #wake = () => {};

  /** @param {Uint8Array | Error | undefined} piece undefined at the end */
  add(piece) {
    this.#pieces.push(piece);
    this.#wake();
  }

  getReader() {
    const read = async () => {
      while (this.#pieces.length === 0) await new Promise((/** @type {(value: void) => void} */ wake) => (this.#wake = wake));
      const value = this.#pieces.shift();
      if (value instanceof Error) throw value;
      return { value };
    };
    return { read, cancel: async () => {} };
  }
}

/** Replaces `fetch`, and sends every request to the `Host`. A URL's first path segment is the device's number. */
export class Network {
  #host;
  #below;
  #devices;
  #checks;
  #real = fetch;
  /** Requests and answers that are on their way. @type {{ isLate: boolean, go: () => Promise<unknown> | void }[]} */
  #travelling = [];
  /** @type {Set<{ device: Device, body: Body, pieces: (Uint8Array | Error | undefined)[] }>} */
  #follows = new Set();
  isTroubled = true;

  /**
   * @param {Host} host
   * @param {Below} below
   * @param {Device[]} devices
   * @param {import("./checks.js").Checks} checks
   */
  constructor(host, below, devices, checks) {
    this.#checks = checks;
    this.#host = host;
    this.#below = below;
    this.#devices = devices;
    Object.assign(globalThis, { fetch: (/** @type {URL} */ url, /** @type {any} */ init) => this.#fetch(url, init) });
  }

  /** Delivers most of the requests and responses in flight. Returns whether there were any. */
  async deliver() {
    let isBusy = false;
    for (const one of this.#travelling.splice(0)) {
      if (this.isTroubled && this.#below(one.isLate ? 40 : 8) >= (one.isLate ? 1 : 7)) this.#travelling.push(one);
      else [isBusy] = [true, await one.go()];
    }
    for (const { device, body, pieces } of this.#follows) {
      if (device.network !== "up" || this.#happens(4)) continue;
      isBusy ||= pieces.length > 0;
      for (const piece of pieces.splice(0)) body.add(piece);
    }
    return isBusy;
  }

  /** Ends a device's live reads with `event`, or else resets them. @param {Device} device @param {string} [event] */
  interrupt(device, event) {
    for (const follow of this.#follows) {
      if (follow.device !== device) continue;
      if (event) follow.pieces.push(Buffer.from(event), undefined);
      else follow.body.add(new Error("the connection is reset"));
    }
  }

  end() {
    Object.assign(globalThis, { fetch: this.#real });
  }

  /** @param {number} oneIn */
  #happens(oneIn) {
    return this.isTroubled && this.#below(oneIn) === 0;
  }

  /**
   * Returns the server's answer, or undefined if the backend's check hangs. A hung check is resumed many rounds later.
   *
   * @template {object} T
   * @param {Promise<T>} answer
   */
  async #unlessHanging(answer) {
    const resume = await Promise.race([answer.then(() => undefined), this.#checks.nextHang()]);
    if (!resume) return answer;
    // Ignore errors, because the server may be killed before the check resumes.
    this.#travelling.push({ isLate: true, go: () => (resume(), this.#unlessHanging(answer).catch(() => {})) });
    return undefined;
  }

  /**
   * @param {URL} url
   * @param {{ method?: string, headers: any, body?: any, signal: AbortSignal }} init
   */
  #fetch(url, { method, body, signal, ...init }) {
    // Answer a long poll at once, because it would hold up the simulated time.
    const [, number, path = ""] = /^\/(\d)\/v1\/(.*)$/.exec(url.pathname + url.search.replace("&live=long-poll", "")) ?? [];
    const device = /** @type {Device} */ (this.#devices[Number(number)]);
    const { authorization, ...headers } = init.headers instanceof Headers ? Object.fromEntries(init.headers) : init.headers;
    const user = this.#host.users[Number(number)];
    /** @type {Record<string, string>} */
    const secrets = { ...this.#host.tokens.secrets, ...(user && { s: user }) };
    /** Maps a device's fake token ("NUMBER STREAM") to a real one. Returns undefined if the number has expired. @param {string} token */
    const secretOf = (token = "") => (token.split(" ")[0] === `${device.token}` ? secrets[token.split(" ")[1] ?? ""] : undefined);
    const withSecrets = (/** @type {string} */ key, /** @type {any} */ value) => (key === "token" ? (secretOf(value) ?? "expired") : value);
    return new Promise((resolve, reject) => {
      const fail = () => reject(new Error("the network fails"));
      const answer = (/** @type {number} */ status, /** @type {any} */ headers, /** @type {Body} */ body) => {
        resolve({ status, ok: status < 300, body, headers: { get: (/** @type {string} */ name) => headers[name] ?? null } });
      };
      const whole = (/** @type {{ status: number, headers: object, body: Uint8Array }} */ { status, headers, body: bytes }) => {
        const body = new Body();
        [bytes, undefined].forEach((piece) => body.add(piece));
        answer(status, headers, body);
      };
      const go = async () => {
        if (device.network !== "up") return device.network === "down" ? fail() : undefined;
        const secret = secretOf(authorization?.replace("Bearer ", ""));
        if (!secret) return whole({ status: 401, headers: {}, body: Buffer.from("{}") });
        const request = { method, headers: { ...headers, authorization: `Bearer ${secret}` }, body };
        if (this.#happens(40)) return fail();
        if (path === "follow") return signal.aborted || answer(200, {}, await this.#follow(device, { ...request, body: JSON.parse(body, withSecrets) }, signal));
        // Sometimes deliver a push late: either after its sender has seen it fail, or as a duplicate.
        const isLate = path.startsWith("producers") && this.#happens(8);
        if (isLate) this.#travelling.push({ isLate, go: () => this.#unlessHanging(this.#host.ask(path, request)) });
        if (isLate && this.#happens(2)) return fail();
        const answered = await this.#unlessHanging(this.#host.ask(path, request));
        if (!answered || this.#happens(15)) fail();
        else if (this.#happens(3)) this.#travelling.push({ isLate: this.#happens(6), go: () => whole(answered) });
        else whole(answered);
      };
      if (!device.isDying) this.#travelling.push({ isLate: false, go });
    });
  }

  /**
   * @param {Device} device
   * @param {{ body: { list: { stream: string }[] } }} request
   * @param {AbortSignal} signal
   */
  async #follow(device, { body, ...request }, signal) {
    const follow = { device, body: new Body(), pieces: /** @type {(Uint8Array | Error | undefined)[]} */ ([]) };
    this.#follows.add(follow);
    // Sometimes fake the live-reader limit for the last streams. The real server would take a second to report it.
    for (const { stream } of this.#happens(5) ? body.list.splice(this.#below(body.list.length)) : []) {
      follow.pieces.push(Buffer.from(`event: stream\ndata:${JSON.stringify({ stream, status: 429, error: "too many live readers" })}\n\n`));
    }
    if (body.list.length === 0) return follow.body;
    const answer = await this.#host.begin("follow", { ...request, body: JSON.stringify(body) });
    let rest = "";
    // Forward only whole events, so that `interrupt` can insert one between them.
    answer.on("data", (piece) => {
      const events = (rest + piece).split("\n\n");
      rest = events.pop() ?? "";
      follow.pieces.push(...events.map((event) => Buffer.from(`${event}\n\n`)));
    });
    answer.on("end", () => follow.pieces.push(undefined)).on("error", (error) => follow.pieces.push(error));
    const end = () => (this.#follows.delete(follow), answer.destroy());
    if (signal.aborted) end();
    signal.addEventListener("abort", end);
    return follow.body;
  }
}

/** The WASI calls that modify or sync files. Faults are injected into these. */
const CHANGES = ["fd_pwrite", "fd_write", "fd_sync", "fd_datasync", "fd_filestat_set_size", "path_rename", "path_unlink_file"];
const EIO = 29;
const ENOSPC = 51;
/** The devices by their directories. @type {Map<string, Device>} */
const devices = new Map();
const patched = new WeakSet();

/**
 * `users` counts its open files and its running calls to the storage. A deposed worker's calls to the storage never return.
 *
 * @typedef {{ hub: import("../../src/replica/hub.js").Hub, end: () => void, done: Promise<unknown>, users: number, isDeposed: boolean }} Worker
 */

/** A browser profile: a directory, tabs, and the worker that leads them. */
export class Device {
  #package;
  #below;
  /** @type {Worker | undefined} */
  #worker;
  /** Former leaders that have not learnt that they were replaced. @type {Worker[]} */
  #deposed = [];
  /** @type {Set<Tab>} */
  #tabs = new Set();
  directory;
  /** @type {"up" | "down" | "silent"} */
  network = "up";
  token = 0;
  /** The fault to inject, after `after` more file changes. @type {{ after: number, is: "kill" | "full" } | undefined} */
  fault;
  /** Whether the worker counts as killed. Its JavaScript still runs, but all file changes fail. */
  isDying = false;
  /** Whether the worker is about to close its files, as when its tab is hidden. */
  isYielding = false;
  /** Whether the worker's tab is hidden, and whether another tab takes over as soon as it has no files open. @type {"visible" | "hidden" | "suspended"} */
  leader = "visible";
  /** The appends that each closed tab saved for retrying. @type {Set<{ appends: object[], stored: () => void, isSent?: boolean }>} */
  #kept = new Set();

  /**
   * @param {Package} modules
   * @param {string} directory
   * @param {Below} below
   */
  constructor(modules, directory, below) {
    this.#package = modules;
    this.#below = below;
    this.directory = directory;
    devices.set(directory, this);
    const { prototype } = modules.Wasi;
    if (patched.has(prototype)) return;
    patched.add(prototype);
    const real = Object.getOwnPropertyDescriptor(prototype, "imports")?.get;
    Object.defineProperty(prototype, "imports", {
      get() {
        const [imports, device] = [real?.call(this), devices.get(this.directory)];
        const calls = imports.wasi_snapshot_preview1;
        for (const name of device ? CHANGES : []) {
          const call = calls[name];
          calls[name] = (/** @type {any[]} */ ...args) => device?.errno() ?? call(...args);
        }
        return imports;
      },
    });
  }

  /** Counts one file change. Returns the errno to inject, or undefined if the change should succeed. */
  errno() {
    const { fault } = this;
    if (this.isDying) return EIO;
    if (!fault || fault.after-- > 0) return undefined;
    [this.fault, this.isDying] = [undefined, fault.is === "kill"];
    return this.isDying ? EIO : ENOSPC;
  }

  /** Creates a tab. Returns its `homeOf`, and functions to kill it, close it, and check that it is up to date with a working hub. */
  newTab() {
    const tab = new Tab(this);
    this.#tabs.add(tab);
    const home = { key: crypto.randomUUID(), connect: async () => tab };
    const kill = () => {
      this.#tabs.delete(tab);
      this.#perform("leave", [], tab.post).catch(() => {});
      tab.kill();
    };
    /**
     * Saves unanswered appends as src/kept.js does. Adds duplicates, because several tabs may send them at once.
     * @param {() => void} stored
     */
    const close = (stored) => {
      const own = tab.unsent.filter(({ call }) => call === "append" && this.#below(2)).flatMap(({ args }) => args[0]);
      this.#kept.add({ appends: [...own, ...tab.unanswered, ...(this.#below(2) ? tab.unanswered : [])], stored });
      kill();
    };
    const suspend = (/** @type {boolean} */ isSuspended) => void (tab.isSuspended = isSuspended);
    return { homeOf: async () => home, kill, close, suspend, isInformed: () => tab.inbox.length === 0 && !tab.isSuspended && !tab.isLeft && !tab.isPreparing && !this.isDying };
  }

  /** Delivers messages between the tabs and the worker, first replacing a dead worker. Returns whether there were any messages. */
  async deliver() {
    if (this.#deposed.length > 0 && this.#below(20) === 0) void this.#deposed.shift()?.hub.close();
    this.#worker?.hub.show(this.leader === "visible");
    const isDeposed = this.leader === "suspended" && this.#worker?.users === 0 && !this.isDying;
    if (isDeposed || this.isDying || this.isYielding || !this.#worker) await this.#replaceWorker(isDeposed);
    let isBusy = this.#kept.size > 0;
    for (const kept of [...this.#kept].filter(({ isSent }) => !isSent)) {
      kept.isSent = true;
      void this.ask("append", structuredClone(kept.appends)).then((/** @type {{ error?: object }[]} */ results) => {
        kept.isSent = false;
        if (!this.isDying && !results.some(({ error }) => error) && this.#kept.delete(kept)) kept.stored();
      });
    }
    for (const tab of this.#tabs) {
      if (tab.isLeft) tab.follow(true);
      const { post, isSuspended } = tab;
      this.#worker?.hub.showTab(post, !isSuspended);
      if (isSuspended) continue;
      for (const { id, call, args } of tab.unsent.splice(0)) {
        isBusy = true;
        this.#perform(call, structuredClone(args), post).then((result) => post({ id, result }), (error) => post({ id, error }));
      }
      if (this.#below(4) > 0) isBusy = tab.receive() || isBusy;
      else isBusy ||= tab.inbox.length > 0;
    }
    return isBusy;
  }

  /** Makes a call as a tab would. @param {string} call @param {any[]} args */
  ask(call, ...args) {
    return this.#perform(call, args, () => {});
  }

  async end() {
    this.isDying = true;
    this.#tabs.forEach((tab) => tab.kill());
    for (const { hub } of this.#deposed) void hub.close();
    await this.#endWorker();
    devices.delete(this.directory);
  }

  /**
   * @param {string} call
   * @param {any[]} args
   * @param {import("../../src/leader.js").Post} post
   */
  async #perform(call, args, post) {
    const worker = this.#worker;
    const performed = worker?.done.then(() => worker.hub.perform(call, args, post));
    if (worker && performed) worker.done = performed.catch(() => {});
    return performed?.then((result) => (typeof result === "function" ? result() : result));
  }

  async #endWorker() {
    await this.#worker?.done;
    await this.#worker?.hub.close();
    await tick();
    this.#worker?.end();
  }

  /** @param {boolean} isDeposed */
  async #replaceWorker(isDeposed) {
    if (isDeposed && this.#worker) this.#deposed.push(Object.assign(this.#worker, { isDeposed }));
    await (isDeposed ? this.#worker?.end() : this.#endWorker());
    const { storage, end } = await this.#package.openStorage(this.directory);
    const isFirst = !this.#worker;
    for (const kept of isDeposed ? this.#kept : []) kept.isSent = false;
    /** @type {<A extends unknown[], T>(call: (...args: A) => Promise<T>) => (...args: A) => Promise<T>} */
    const locked = (call) => (...args) => (worker.isDeposed ? new Promise(() => {}) : (worker.users++, call(...args).finally(() => worker.users--)));
    const open = locked(async (/** @type {string} */ name) => {
      const place = await storage.open(name);
      worker.users++;
      return { ...place, files: { directory: place.files.directory, close: () => place.files.close().finally(() => worker.users--) } };
    });
    const remove = locked(async (/** @type {string} */ name) => (this.errno() ? Promise.reject(new Error("the removal has failed")) : storage.remove(name)));
    const hub = new this.#package.Hub({ open, names: locked(storage.names), stamp: locked(storage.stamp), remove }, 1 + this.#below(4));
    /** @type {Worker} */
    const worker = (this.#worker = { hub, end, done: Promise.resolve(), users: 0, isDeposed: false });
    [this.isDying, this.isYielding, this.leader] = [false, false, "visible"];
    for (const tab of this.#tabs) tab.follow(isFirst || this.#below(2) === 0);
  }
}

/** Models `Tab` of src/tabs.js, which resends unanswered calls to a new leader. */
class Tab {
  /** @type {import("../../src/queue.js").Listener | undefined} */
  listener;
  /** @type {{ id: number, call: string, args: any[] }[]} */
  unsent = [];
  /** @type {any[]} */
  inbox = [];
  /** @type {Set<object>} */
  unanswered = new Set();
  /** @type {Map<number, { call: string, args: any[], resolve: (result: any) => void, reject: (error: unknown) => void }>} */
  #waiting = new Map();
  #calls = 0;
  #device;
  post = this.#newPost();
  isSuspended = false;
  /** Whether the worker was replaced while this tab was suspended. */
  isLeft = false;
  isPreparing = false;

  /** @param {Device} device */
  constructor(device) {
    this.#device = device;
  }

  /** @param {string} call @param {any[]} args */
  call(call, args) {
    const id = this.#calls++;
    if (!this.isPreparing) this.unsent.push({ id, call, args });
    return new Promise((resolve, reject) => this.#waiting.set(id, { call, args, resolve, reject }));
  }

  receive() {
    const messages = this.inbox.splice(0);
    for (const { news, id, result, error } of messages) {
      const waiting = this.#waiting.get(id);
      this.#waiting.delete(id);
      if (news) this.listener?.hear(news);
      else if (error) waiting?.reject(error);
      else waiting?.resolve(result);
    }
    return messages.length > 0;
  }

  /** Switches to a new worker, and resends unanswered calls. @param {boolean} areLastWordsHeard */
  follow(areLastWordsHeard) {
    this.isLeft = this.isSuspended;
    if (this.isLeft) return void (this.post = this.#newPost());
    if (areLastWordsHeard) this.receive();
    [this.inbox, this.unsent, this.post, this.isPreparing] = [[], [], this.#newPost(), false];
    const [{ post }, preparing] = [this, this.listener?.prepare?.()];
    this.isPreparing = true;
    if (preparing) void preparing.then(() => this.post === post && this.#resend());
    else this.#resend();
  }

  #resend() {
    const unanswered = Array.from(this.#waiting, ([id, { call, args }]) => ({ id, call, args }));
    this.isPreparing = false;
    this.listener?.rejoin();
    this.unsent.push(...unanswered);
  }

  end() {}

  kill() {
    [this.inbox, this.unsent, this.post] = [[], [], this.#newPost()];
    this.listener?.end(/** @type {any} */ (Object.assign(new Error("the tab is killed"), { kind: "Closed" })));
  }

  /** @returns {import("../../src/leader.js").Post} */
  #newPost() {
    const post = (/** @type {any} */ message) => {
      if (post === this.post && !this.#device.isDying) this.inbox.push(message.error ? message : structuredClone(message));
    };
    return post;
  }
}
