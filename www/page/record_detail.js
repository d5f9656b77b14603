// Shows one record of a stream in full.

import { hrefOf } from "./address.js";
import { control, describeIn, find } from "./dom.js";
import { NOTATIONS, notationsOf } from "./notations.js";
import { readRecord } from "./record_search.js";
import { session } from "./session.js";
import { Status } from "./status.js";
import { askToRedact } from "./stream_dialogs.js";
import { hex, nameText, reason, size, textOf, timeOf } from "./text.js";

/** @typedef {import("../frame.js").LogRecord} LogRecord */
/** @typedef {import("./follow.js").Bounds} Bounds */

/** How many characters of a value are shown at first, and added by each click on the button `more`. */
const SHOWN_CHARACTERS = 100_000;
/** Keys and headers are truncated to this many bytes for display. */
const FACT_BYTES_MAX = 10_000;

export class RecordDetail {
  #root;
  #name;
  #signal;
  #status;
  #download;
  /** @type {Bounds | undefined} */
  #bounds;
  /** @type {bigint | undefined} */
  #offset;
  /** @type {LogRecord | undefined} */
  #record;
  /** The rest of the value's text. @type {Iterator<string> | undefined} */
  #pieces;
  /** The notation that the user chose last. */
  #preferred = "";
  /** The result of the user's last redaction. @type {{ offset: bigint, message: string } | undefined} */
  #redacted;
  /** @type {AbortController | undefined} */
  #reading;

  /**
   * @param {HTMLElement} root
   * @param {string} name
   * @param {AbortSignal} signal
   */
  constructor(root, name, signal) {
    this.#root = root;
    this.#name = name;
    this.#signal = signal;
    this.#status = new Status(find(root, ".status"));
    this.#download = /** @type {HTMLAnchorElement} */ (find(root, ".download"));
    signal.addEventListener("abort", () => this.show(undefined));
    find(root, "fieldset").addEventListener("change", ({ target }) => {
      this.#preferred = /** @type {HTMLInputElement} */ (target).value;
      this.#drawValue(this.#preferred);
    });
    control(root, "more").addEventListener("click", () => this.#drawMore());
    control(root, "redact").addEventListener("click", () => this.#record && this.#redact(this.#record.offset));
  }

  /** @param {bigint | undefined} offset */
  show(offset) {
    this.#offset = offset;
    void this.#read();
  }

  /** Reads the record again if it may have been removed or appended. @param {Bounds | undefined} bounds */
  update(bounds) {
    const [had, version] = [this.#isInBounds(), this.#bounds?.version];
    this.#bounds = bounds;
    if (had !== this.#isInBounds() || version !== bounds?.version) void this.#read();
  }

  #isInBounds() {
    const [bounds, offset] = [this.#bounds, this.#offset];
    return bounds !== undefined && offset !== undefined && offset >= bounds.lowest && offset < bounds.next;
  }

  async #read() {
    this.#reading?.abort();
    const { signal } = (this.#reading = new AbortController());
    const [bounds, offset] = [this.#bounds, this.#offset];
    if (!bounds || offset === undefined) return this.#draw(undefined, undefined, "");
    if (!this.#isInBounds()) {
      return this.#draw(offset, undefined, offset < bounds.lowest ? `Record ${offset} was removed.` : `There is no record ${offset} yet.`);
    }
    try {
      const record = await readRecord(this.#name, offset, signal);
      if (!signal.aborted) this.#draw(offset, record, "");
    } catch (error) {
      if (!signal.aborted) this.#draw(offset, undefined, this.#redacted?.offset === offset ? this.#redacted.message : reason(error));
    }
  }

  /**
   * @param {bigint | undefined} offset
   * @param {LogRecord | undefined} record
   * @param {string} message
   */
  #draw(offset, record, message) {
    const root = this.#root;
    this.#record = record;
    root.hidden = offset === undefined;
    find(root, "h3").textContent = `Record ${offset}`;
    this.#status.say(message);
    find(root, ".whole").hidden = find(root, ".actions").hidden = !record;
    URL.revokeObjectURL(this.#download.href);
    describeIn(find(root, "dl"), record ? factsOf(record) : []);
    if (!record) return this.#drawValue("");

    find(root, ".link").setAttribute("href", hrefOf("streams", this.#name, { record: `${offset}` }));
    find(root, ".of-frame").setAttribute("href", hrefOf("disk", this.#name, { record: `${offset}` }));
    // Use a binary content type, so that the browser never renders the value as HTML.
    this.#download.href = URL.createObjectURL(new Blob([record.value], { type: "application/octet-stream" }));
    this.#download.download = `record-${offset}`;
    control(root, "redact").hidden = !session.allows("admin", this.#name);
    const notations = notationsOf(record.value);
    const notation = notations.includes(this.#preferred) ? this.#preferred : (notations[0] ?? "");
    for (const radio of find(root, "fieldset").querySelectorAll("input")) {
      radio.disabled = !notations.includes(radio.value);
      radio.checked = radio.value === notation;
    }
    this.#drawValue(notation);
  }

  /** @param {string} notation */
  #drawValue(notation) {
    const shown = find(this.#root, "pre");
    shown.replaceChildren();
    shown.dataset["notation"] = notation;
    this.#pieces = this.#record && NOTATIONS[notation]?.(this.#record.value);
    this.#drawMore();
  }

  #drawMore() {
    let text = "";
    while (this.#pieces && text.length < SHOWN_CHARACTERS) {
      const piece = this.#pieces.next();
      if (piece.done) this.#pieces = undefined;
      else text += piece.value;
    }
    find(this.#root, "pre").append(text);
    control(this.#root, "more").hidden = !this.#pieces;
  }

  /** @param {bigint} offset */
  #redact(offset) {
    askToRedact(this.#name, offset, this.#signal, (message) => {
      this.#redacted = { offset, message };
      find(this.#root, "h3").focus();
      void this.#read();
    });
  }
}

/**
 * @param {LogRecord} record
 * @returns {[string, string][]}
 */
function factsOf({ timestampMs, appendedMs, key, value, headers, producer }) {
  const user = headers.find(({ name }) => name === ":user");
  /** @type {[string, string | undefined][]} */
  const facts = [
    ["time", timestampMs === undefined ? undefined : timeOf(timestampMs)],
    ["appended", appendedMs === undefined || appendedMs === timestampMs ? undefined : timeOf(appendedMs)],
    ["user", user && factText(user.value)],
    ["key", key && factText(key)],
    ["value", size(value.length)],
    ["producer", producer && `${factText(producer.id)}, sequence ${producer.sequence}`],
    ...headers.filter((header) => header !== user).map(({ name, value }) => /** @type {[string, string]} */ ([`header ${nameText(name)}`, factText(value)])),
  ];
  return /** @type {[string, string][]} */ (facts.filter(([, fact]) => fact !== undefined));
}

/** @param {Uint8Array} bytes */
function factText(bytes) {
  const [shown, isCut] = [bytes.subarray(0, FACT_BYTES_MAX), bytes.length > FACT_BYTES_MAX];
  return (textOf(shown, isCut) ?? hex(shown)) + (isCut ? "…" : "");
}
