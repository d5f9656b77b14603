// The demo's middle panel, which lists the stream's latest records on the server.

import { decodeFrames } from "../frame.js";
import { hrefOf } from "./address.js";
import { element, find, pause, setText } from "./dom.js";
import { follow } from "./follow.js";
import { excerptText } from "./records.js";
import { pathOf, request } from "./server.js";
import { nameText, reason } from "./text.js";

const SHOWN_RECORDS = 50;
const RETRY_MS = 1000;

export class DemoRecords {
  #root;
  #list;
  /** The device that appended each of the latest records. @type {Map<string, string>} */
  #authors = new Map();

  /** @param {HTMLElement} root */
  constructor(root) {
    this.#root = root;
    this.#list = find(root, "ol");
  }

  /**
   * Shows a stream until the signal is aborted.
   *
   * @param {string} name
   * @param {AbortSignal} signal
   */
  follow(name, signal) {
    const [link, problem, none] = [find(this.#root, "a"), find(this.#root, ".problem"), find(this.#root, ".none")];
    link.textContent = nameText(name);
    link.setAttribute("href", hrefOf("streams", name));
    [link.hidden, none.hidden] = [false, true];
    signal.addEventListener("abort", () => {
      [link.hidden, none.hidden] = [true, false];
      problem.textContent = "";
      this.#authors.clear();
      this.#list.replaceChildren();
    });

    let [isStale, isReading] = [false, false];
    const read = async () => {
      isStale = true;
      if (isReading) return;
      isReading = true;
      while (isStale && !signal.aborted) {
        isStale = false;
        try {
          const frames = await (await request(`${pathOf("records", name)}?last=${SHOWN_RECORDS}`, { signal })).arrayBuffer();
          signal.throwIfAborted();
          this.#draw(decodeFrames(new Uint8Array(frames)));
          setText(problem, "");
        } catch (error) {
          if (signal.aborted) return;
          // `follow` already reports a missing stream.
          if (isGone(error)) continue;
          setText(problem, reason(error));
          isStale = true;
          await pause(RETRY_MS);
        }
      }
      isReading = false;
    };
    void follow(name, signal, read, (error) => {
      if (isGone(error)) this.#list.replaceChildren();
      setText(problem, isGone(error) ? "The stream has expired, was deleted, or is another token’s. Press Reset to begin again." : reason(error));
    });
  }

  /**
   * @param {string} device
   * @param {bigint[]} offsets
   */
  credit(device, offsets) {
    for (const offset of offsets.slice(-SHOWN_RECORDS)) this.#authors.set(`${offset}`, device);
    this.#drawAuthors();
  }

  /** Reuses existing rows, so that only new ones are highlighted. @param {import("../frame.js").LogRecord[]} records */
  #draw(records) {
    const rows = new Map([...this.#list.querySelectorAll("li")].map((row) => [row.dataset["checksum"], row]));
    for (const [checksum, row] of rows) if (!records.some((it) => `${it.checksum}` === checksum)) row.remove();
    records.forEach(({ checksum, offset, key, value }, at) => {
      if (rows.has(`${checksum}`)) return;
      const row = element(
        "li",
        { "data-checksum": `${checksum}`, "data-offset": `${offset}` },
        element("span", { class: "offset" }, `${offset}`),
        element("span", { class: "author" }),
        element("b", {}, key ? excerptText(key) : ""),
        value.length ? element("span", {}, excerptText(value)) : element("i", {}, "deleted"),
      );
      this.#list.insertBefore(row, this.#list.children[at] ?? null);
    });
    this.#drawAuthors();
    this.#list.scrollTop = this.#list.scrollHeight;
  }

  #drawAuthors() {
    for (const row of this.#list.querySelectorAll("li")) {
      const device = this.#authors.get(row.dataset["offset"] ?? "") ?? "";
      row.dataset["device"] = device;
      setText(find(row, ".author"), device);
    }
  }
}

/** @param {unknown} error */
function isGone(error) {
  return [403, 404, 410].includes(/** @type {{ status: number }} */ (error).status);
}
