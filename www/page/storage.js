// Shows the browser's storage quota, with buttons to request persistent storage and to delete the log.

import { describeIn, find } from "./dom.js";
import { Status } from "./status.js";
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
   * @param {{ onDelete: () => void, onReopened: (isDeleted: boolean) => void }} hooks `onDelete` runs before the deletion. `onReopened`
   *   runs once the log is open again, even if the deletion failed
   */
  constructor(section, log, { onDelete, onReopened }) {
    this.#section = section;
    this.#status = new Status(find(section, ".status"));
    find(section, "[name=persist]").addEventListener("click", async () => {
      const granted = await navigator.storage?.persist?.();
      this.#status.say(granted ? "The browser will keep the log until you delete it." : "The browser refused. It decides by how much this site is used.");
      await this.show();
    });
    const button = find(section, "[name=delete]");
    const asks = button.textContent;
    /** Runs while the button waits for a confirmation. @type {ReturnType<typeof setTimeout> | undefined} */
    let timer;
    const stopAsking = () => {
      clearTimeout(timer);
      timer = undefined;
      button.textContent = asks;
    };
    button.addEventListener("click", async () => {
      if (timer === undefined) {
        button.textContent = "Press again to delete every record";
        timer = setTimeout(stopAsking, CONFIRM_MS);
        return;
      }
      stopAsking();
      let isDeleted = false;
      onDelete();
      try {
        await log.delete();
        isDeleted = true;
        this.#status.say("Deleted. A new log began at offset 0.");
      } catch (error) {
        const isShared = /** @type {{ kind?: string }} */ (error).kind === "Locked";
        this.#status.say(isShared ? "The log was not deleted, because another tab had it open. Close the other tabs, and try again." : reason(error), true);
      }
      onReopened(isDeleted);
      await this.show();
    });
  }

  /** Shows how much storage is used and free now. */
  async show() {
    const { storage } = navigator;
    const { usage, quota } = (await storage?.estimate?.().catch(() => undefined)) ?? {};
    const persisted = (await storage?.persisted?.().catch(() => false)) ?? false;
    /** @type {HTMLButtonElement} */ (find(this.#section, "[name=persist]")).hidden = persisted;
    describeIn(find(this.#section, ".storage"), [
      ["Persisted", persisted ? "yes, until you delete it" : "no, the browser may delete it when the disk is full"],
      ["Used by this site", usage === undefined ? "unknown" : size(usage)],
      ["Free", quota ? size(Math.max(quota - (usage ?? 0), 0)) : "unknown"],
    ]);
  }
}
