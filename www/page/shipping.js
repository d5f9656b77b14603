// Ships the log to a stream on the server as it grows, and downloads it as a file.

import { hrefOf } from "./address.js";
import { TTL_SECONDS, newStreamName } from "./demo_streams.js";
import { describeIn, element, find } from "./dom.js";
import { SERVER_URL, pathOf, request } from "./server.js";
import { session } from "./session.js";
import { Status } from "./status.js";
import { Stored } from "./stored.js";
import { count, counted, duration, nameText, reason, size } from "./text.js";

/** @typedef {import("./browser.js").BrowserLog} BrowserLog */
/** @typedef {import("../src/ship.js").Progress} Progress */

/**
 * One run of shipping. `caughtUpMs` is the time until the server first had all records.
 *
 * @typedef {{ stopped: AbortController, beganMs: number, caughtUpMs?: number, progress?: Progress }} Run
 */

/**
 * The stream to which all tabs ship, and the name of the token that created it. With another token, the server would
 * store each record again.
 *
 * @type {Stored<{ stream: string, holder: string }>}
 */
const stored = new Stored("localStorage", "shipping");
/** Set while this tab ships, so that it can tell after a reload. @type {Stored<true>} */
const wasShipping = new Stored("sessionStorage", "shipping");

/** Replaces the package's messages, whose advice is for programmers. @type {Record<string, string>} */
const FAILURES = {
  Refused: "Shipping stopped, because the server refused the records. If the stream was deleted or ended, ship again to begin a new one.",
  Gap: "Shipping stopped, because the server lacks records that this log no longer has. Ship again to send the rest.",
};

export class Shipping {
  #log;
  #button;
  #bar;
  #status;
  #report;
  /** Set while the log is being shipped. @type {Run | undefined} */
  #run;
  /** The stream of the latest run. */
  #stream = "";

  /**
   * @param {HTMLElement} section
   * @param {BrowserLog} log
   */
  constructor(section, log) {
    this.#log = log;
    this.#button = find(section, "[name=ship]");
    this.#bar = /** @type {HTMLProgressElement} */ (find(section, "progress"));
    this.#status = new Status(find(section, ".ship .status"));
    this.#report = find(section, ".report");
    this.#button.addEventListener("click", () => (this.#run ? this.stop("Stopped.") : this.#ship()));
    session.addEventListener("logout", () => this.stop("Shipping stopped, because you were logged out. Ship again to continue."));
    if (wasShipping.get()) this.#status.say("Shipping stopped when the page was left or reloaded. Ship again to continue.");
    wasShipping.set(undefined);
    const downloaded = new Status(find(section, ".download .status"));
    find(section, "[name=download]").addEventListener("click", () => downloaded.tell(() => this.#download()));
  }

  /** @param {string} message tells the user why */
  stop(message) {
    this.#run?.stopped.abort(message);
  }

  /** Stops if the stream was deleted or ended. Otherwise only the next record would reveal that. */
  async checkStream() {
    const run = this.#run;
    if (run?.progress && !(await takesRecords(this.#stream, run.stopped.signal).catch(() => true))) {
      run.stopped.abort("Shipping stopped, because the stream was deleted or ended. Ship again to begin a new one.");
    }
  }

  /** Makes the next run use a new stream, because the log is a new one. */
  forget() {
    stored.set(undefined);
    this.#stream = "";
    this.#describe();
  }

  /** Compares the latest progress with the log as it is now. Call it whenever either changes. */
  async update() {
    const offsets = await this.#log.offsets().catch(() => undefined);
    const run = this.#run;
    if (!offsets || !run?.progress) return;
    const { shippedOffset, error } = run.progress;
    const all = Number(offsets.nextOffset - offsets.lowestOffset);
    const shipped = Math.min(Math.max(Number(shippedOffset - offsets.lowestOffset), 0), all);
    if (shipped === all && !error) run.caughtUpMs ??= performance.now() - run.beganMs;
    this.#bar.value = all > 0 ? shipped / all : 1;
    this.#describe(["Waiting", counted(all - shipped, "record")], ["Caught up after", run.caughtUpMs === undefined ? "…" : duration(run.caughtUpMs)]);
    if (error) this.#status.say(`${reason(error)} Trying again.`, true);
    else if (all === 0) this.#status.say("The log has no records. The server gets new ones as they are appended.");
    else if (shipped === all) this.#status.say(`The server has all ${counted(all, "record")}, and gets new ones as they are appended.`);
    else this.#status.say(`The server has ${count(shipped)} of ${counted(all, "record")}.`);
  }

  async #ship() {
    /** @type {Run} */
    const run = (this.#run = { stopped: new AbortController(), beganMs: performance.now() });
    const { signal } = run.stopped;
    const starts = this.#button.textContent;
    this.#button.textContent = "Stop shipping";
    this.#bar.hidden = false;
    this.#bar.removeAttribute("value");
    this.#status.say("");
    const onProgress = (/** @type {Progress} */ progress) => {
      run.progress = progress;
      void this.update();
    };
    wasShipping.set(true);
    try {
      this.#stream = await openStream(signal);
      await this.#log.syncTo(SERVER_URL + pathOf("stream", this.#stream), { signal, headers: () => session.headers, onProgress });
      this.#status.say("Shipping stopped, because the log was closed.");
    } catch (error) {
      if (!signal.aborted) this.#status.say(FAILURES[/** @type {{ kind?: string }} */ (error).kind ?? ""] ?? reason(error), true);
    }
    if (signal.aborted) this.#status.say(signal.reason);
    wasShipping.set(undefined);
    this.#run = undefined;
    this.#describe();
    this.#bar.hidden = true;
    this.#button.textContent = starts;
  }

  /** @param {[string, string][]} facts */
  #describe(...facts) {
    const link = element("a", { href: hrefOf("streams", this.#stream) }, nameText(this.#stream));
    describeIn(this.#report, this.#stream ? [["Stream", link], ...facts] : []);
  }

  async #download() {
    const archive = await this.#log.export();
    const link = document.createElement("a");
    const url = URL.createObjectURL(archive);
    link.href = url;
    link.download = `${this.#log.name}.tar`;
    link.click();
    // Revoke the URL after a delay, to give the download time to start.
    setTimeout(() => URL.revokeObjectURL(url), 60_000);
    return `Exported ${link.download}, ${size(archive.size)}.`;
  }
}

/** Returns the stream of earlier runs if it still takes records, or else creates one. @param {AbortSignal} signal */
async function openStream(signal) {
  const [earlier, holder] = [stored.get(), session.grant?.name ?? ""];
  if (earlier?.holder === holder && (await takesRecords(earlier.stream, signal))) return earlier.stream;
  const stream = newStreamName("demo/shipped-");
  const headers = { "content-type": "application/octet-stream", "stream-ttl": `${TTL_SECONDS}` };
  await request(pathOf("stream", stream), { method: "PUT", headers, signal });
  stored.set({ stream, holder });
  return stream;
}

/**
 * @param {string} stream
 * @param {AbortSignal} signal
 */
async function takesRecords(stream, signal) {
  const response = await request(pathOf("stream", stream), { method: "HEAD", signal }).catch((error) => {
    if (![403, 404, 410].includes(error.status)) throw error;
  });
  return response?.headers.has("stream-closed") === false;
}
