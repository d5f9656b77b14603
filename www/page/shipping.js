// Ships the log to the server as it grows, and downloads it as a file.

import { describeIn, find } from "./dom.js";
import { session } from "./session.js";
import { counted, duration, reason, size } from "./text.js";

/** @typedef {import("./browser.js").BrowserLog} BrowserLog */
/** @typedef {import("../src/ship.js").Progress} Progress */

export class Shipping {
  #section;
  #log;
  #button;
  #progress;
  /** Set while the log is being shipped. @type {AbortController | undefined} */
  #shipping;
  #began = 0;
  /** Time from the start of shipping until the server first caught up. @type {number | undefined} */
  #caughtUpMs;

  /**
   * @param {HTMLElement} section
   * @param {BrowserLog} log
   * @param {string} url the server's URL
   */
  constructor(section, log, url) {
    this.#section = section;
    this.#log = log;
    this.#button = find(section, "[name=ship]");
    this.#progress = /** @type {HTMLProgressElement} */ (find(section, "progress"));
    this.#button.addEventListener("click", () => {
      if (this.#shipping) this.#shipping.abort();
      else void this.#ship(url);
    });
    find(section, "[name=download]").addEventListener("click", () => this.#download());
  }

  stop() {
    this.#shipping?.abort();
  }

  /** @param {string} url */
  async #ship(url) {
    const shipping = new AbortController();
    const starts = this.#button.textContent;
    this.#shipping = shipping;
    this.#button.textContent = "Stop shipping";
    this.#progress.hidden = false;
    this.#progress.removeAttribute("value");
    this.#began = performance.now();
    this.#caughtUpMs = undefined;
    /** @type {bigint | undefined} */
    let first;
    const onProgress = (/** @type {Progress} */ progress) => {
      if (shipping.signal.aborted) return;
      first ??= progress.shippedOffset;
      void this.#tell(progress, first);
    };
    try {
      await this.#log.syncTo(url, { signal: shipping.signal, headers: () => session.headers, onProgress });
      this.#say("Stopped. The server keeps what it has, and shipping can continue from there.");
    } catch (error) {
      this.#say(reason(error), true);
    }
    this.#shipping = undefined;
    this.#progress.hidden = true;
    this.#button.textContent = starts;
  }

  /**
   * @param {Progress} progress
   * @param {bigint} first the offset at which this run of shipping started
   */
  async #tell({ shippedOffset, error }, first) {
    // Get the current offsets, because records may have been appended since the progress report.
    const { lowestOffset, nextOffset } = await this.#log.offsets();
    const all = nextOffset - lowestOffset;
    if (shippedOffset >= nextOffset) this.#caughtUpMs ??= performance.now() - this.#began;
    this.#progress.value = all > 0n ? Number(shippedOffset - lowestOffset) / Number(all) : 1;
    describeIn(find(this.#section, ".report"), [
      ["Shipped now", counted(shippedOffset - first, "record")],
      ["Shipped before", counted(first - lowestOffset, "record")],
      ["Caught up after", this.#caughtUpMs === undefined ? "…" : duration(this.#caughtUpMs)],
    ]);
    if (error) this.#say(`${reason(error)}. Trying again.`, true);
    else if (shippedOffset >= nextOffset) this.#say(`The server has all ${counted(all, "record")}, and gets new ones as they are appended.`);
    else this.#say(`The server has all records below offset ${shippedOffset}.`);
  }

  async #download() {
    try {
      const archive = await this.#log.export();
      const link = document.createElement("a");
      const url = URL.createObjectURL(archive);
      link.href = url;
      link.download = `${this.#log.name}.tar`;
      link.click();
      // Revoke the URL after a delay, to give the download time to start.
      setTimeout(() => URL.revokeObjectURL(url), 60_000);
      this.#say(`${this.#log.name}.tar, ${size(archive.size)}. Unpack it into a directory and open that with \`proglog serve --dir\`.`);
    } catch (error) {
      this.#say(reason(error), true);
    }
  }

  /**
   * @param {string} message
   * @param {boolean} [isFailure]
   */
  #say(message, isFailure = false) {
    const status = find(this.#section, ".status");
    status.classList.toggle("failed", isFailure);
    status.textContent = message;
  }
}
