// Shows the browser's storage quota, with buttons to request persistent storage and to delete the log.

import { describeIn, find } from "./dom.js";
import { reason, size } from "./text.js";

/** @typedef {import("./browser.js").BrowserLog} BrowserLog */

/** Time limit for confirming a deletion. */
const CONFIRM_MS = 5000;

export class Storage {
  #section;
  #status;

  /**
   * @param {HTMLElement} section
   * @param {BrowserLog} log
   * @param {{ onDelete: () => void, onReopened: () => void }} hooks `onDelete` runs before the deletion. `onReopened`
   *   runs once the log is open again, even if the deletion failed
   */
  constructor(section, log, { onDelete, onReopened }) {
    this.#section = section;
    this.#status = find(section, ".kept");
    find(section, "[name=persist]").addEventListener("click", async () => {
      const granted = await navigator.storage?.persist?.();
      this.#say(granted ? "The browser will keep the log until you delete it." : "The browser refused. It decides by how much this site is used.");
      await this.show();
    });
    const button = find(section, "[name=delete]");
    const asks = button.textContent;
    let until = 0;
    button.addEventListener("click", async () => {
      if (performance.now() > until) {
        until = performance.now() + CONFIRM_MS;
        button.textContent = "Press again to delete every record";
        setTimeout(() => (button.textContent = asks), CONFIRM_MS);
        return;
      }
      until = 0;
      button.textContent = asks;
      onDelete();
      try {
        await log.delete();
        this.#say("Deleted. The log is empty and starts again at offset 0.");
      } catch (error) {
        this.#say(reason(error), true);
      }
      onReopened();
      await this.show();
    });
  }

  /** Shows how much storage is used and free now. */
  async show() {
    const { storage } = navigator;
    const { usage = 0, quota = 0 } = (await storage?.estimate?.()) ?? {};
    const persisted = (await storage?.persisted?.()) ?? false;
    /** @type {HTMLButtonElement} */ (find(this.#section, "[name=persist]")).hidden = persisted;
    describeIn(find(this.#section, ".storage"), [
      ["Persisted", persisted ? "yes, until you delete it" : "no, the browser may delete it when the disk is full"],
      ["Used", size(usage)],
      ["Free", quota ? size(Math.max(quota - usage, 0)) : "unknown"],
    ]);
  }

  /**
   * @param {string} message
   * @param {boolean} [isFailure]
   */
  #say(message, isFailure = false) {
    this.#status.classList.toggle("failed", isFailure);
    this.#status.textContent = message;
  }
}
