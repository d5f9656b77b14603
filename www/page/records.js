// A list of records. The user chooses one with the pointer or the arrow keys.

import { copyOf, element, find } from "./dom.js";
import { count, hex, size, textOf } from "./text.js";

/**
 * The record fields that the list needs. The key and value may be truncated to `EXCERPT_BYTES + 1` bytes.
 *
 * @typedef {object} Excerpt
 * @property {bigint} offset
 * @property {number | undefined} timestampMs
 * @property {Uint8Array | undefined} key
 * @property {Uint8Array | undefined} value undefined if the record is damaged
 * @property {{ length: number }} frame
 */

/** Text is truncated to this many bytes for display. */
export const EXCERPT_BYTES = 200;
/** Binary data is truncated to this many bytes for display. */
const HEX_BYTES_MAX = 16;
/** Sizes of at least this many bytes are rounded to fit the column. */
const COUNTED_BYTES_MAX = 100_000;

/** @template {Excerpt} R */
export class RecordList {
  #scrolled;
  #body;
  #none;
  #rowsMax;
  /** @type {R[]} */
  #records = [];
  /** @type {bigint | undefined} */
  #chosen;

  /** Called with the record that the user chose. @type {(record: R) => void} */
  onChoose = () => {};
  /**
   * Called with the adjacent offset when an arrow key moves past the first or last row.
   *
   * @type {(offset: bigint) => void}
   */
  onBeyond = () => {};

  /**
   * @param {HTMLElement} root
   * @param {string} caption
   * @param {number} rowsMax
   */
  constructor(root, caption, rowsMax) {
    root.prepend(copyOf("records"));
    this.#rowsMax = rowsMax;
    this.#scrolled = root;
    this.#body = find(root, "tbody");
    this.#none = find(root, ".none");
    find(root, "caption").textContent = caption;
    this.#body.addEventListener("click", ({ target }) => {
      const row = target instanceof Element ? target.closest("tr") : null;
      const record = row && this.#records[[...this.#body.children].indexOf(row)];
      if (record) this.#choose(record);
    });
    this.#body.addEventListener("keydown", (event) => this.#press(event));
  }

  get first() {
    return this.#records[0];
  }

  get last() {
    return this.#records.at(-1);
  }

  get length() {
    return this.#records.length;
  }

  /** The first record that is not scrolled out of sight. */
  get top() {
    const rowHeight = this.#body.offsetHeight / this.#records.length;
    return this.#records[Math.round(this.#scrolled.scrollTop / rowHeight)];
  }

  clear() {
    this.show([]);
  }

  /** Replaces all records in the list. @param {R[]} records */
  show(records) {
    this.#change(() => {
      this.#records = records.slice(0, this.#rowsMax);
      this.#body.replaceChildren(...this.#records.map(rowOf));
    });
    this.#scrolled.scrollTop = 0;
  }

  /** Adds records at the end. Removes the first ones if there are too many. @param {R[]} records */
  add(records) {
    const added = records.slice(-this.#rowsMax);
    this.#keepInPlace(this.#body.lastElementChild, () => {
      this.#records.push(...added);
      this.#body.append(...added.map(rowOf));
      for (; this.#records.length > this.#rowsMax; this.#records.shift()) this.#body.firstElementChild?.remove();
    });
  }

  /** Removes the records below an offset. @param {bigint} offset */
  removeBelow(offset) {
    this.#keepInPlace(this.#body.lastElementChild, () => {
      for (; this.first && this.first.offset < offset; this.#records.shift()) this.#body.firstElementChild?.remove();
    });
  }

  /** Adds records at the beginning. Removes the last ones if there are too many. @param {R[]} records */
  addBefore(records) {
    this.#keepInPlace(this.#body.firstElementChild, () => {
      this.#records.unshift(...records);
      this.#body.prepend(...records.map(rowOf));
      for (; this.#records.length > this.#rowsMax; this.#records.pop()) this.#body.lastElementChild?.remove();
    });
  }

  /**
   * Runs `change`, then scrolls so that `row` stays at the same place on screen.
   *
   * @param {Element | null} row
   * @param {() => void} change
   */
  #keepInPlace(row, change) {
    const top = row?.getBoundingClientRect().top ?? 0;
    this.#change(change);
    if (row?.isConnected) this.#scrolled.scrollTop += row.getBoundingClientRect().top - top;
  }

  /** Changes the rows. The focus stays in the list, even if its row is removed. @param {() => void} change */
  #change(change) {
    const hadFocus = this.#scrolled.contains(document.activeElement);
    change();
    this.#none.hidden = this.#records.length > 0;
    const stop = this.#mark() ?? this.#scrolled;
    if (hadFocus && !this.#body.contains(document.activeElement)) stop.focus({ preventScroll: true });
  }

  toEnd() {
    this.#scrolled.scrollTop = this.#scrolled.scrollHeight;
  }

  /** Marks the record with this offset as the chosen one, if it is in the list. @param {bigint | undefined} offset */
  mark(offset) {
    this.#chosen = offset;
    this.#mark();
  }

  /** @param {R} record */
  #choose(record) {
    this.#chosen = record.offset;
    this.#mark()?.focus();
    this.onChoose(record);
  }

  /** Marks the chosen row. Returns the button of that row, or of the last row if none is chosen. */
  #mark() {
    const chosen = this.#records.findIndex(({ offset }) => offset === this.#chosen);
    [...this.#body.children].forEach((row, index) => row.classList.toggle("chosen", index === chosen));
    const buttons = [...this.#body.querySelectorAll("button")];
    const stop = buttons.at(chosen);
    // Only one row is in the tab order, so that the Tab key does not stop at every row.
    buttons.forEach((button, index) => {
      button.tabIndex = button === stop ? 0 : -1;
      button.setAttribute("aria-pressed", `${index === chosen}`);
    });
    return stop;
  }

  /** @param {KeyboardEvent} event */
  #press(event) {
    const rows = [...this.#body.querySelectorAll("button")];
    const at = rows.indexOf(/** @type {HTMLButtonElement} */ (event.target));
    if (at < 0 || event.altKey || event.ctrlKey || event.metaKey) return;
    const page = 8;
    const to = {
      ArrowUp: at - 1,
      ArrowDown: at + 1,
      PageUp: Math.max(at - page, 0),
      PageDown: Math.min(at + page, rows.length - 1),
      Home: 0,
      End: rows.length - 1,
    }[event.key];
    if (to === undefined) return;
    event.preventDefault();
    const record = this.#records[to];
    if (record) this.#choose(record);
    else if (to < 0 && this.first && this.first.offset > 0n) this.onBeyond(this.first.offset - 1n);
    else if (to > 0 && this.last) this.onBeyond(this.last.offset + 1n);
  }
}

/** @param {Excerpt} record */
function rowOf({ offset, timestampMs, key, value, frame }) {
  // A timestamp can be any u64, which may be out of range for a `Date`.
  const [date, time] = (new Date(timestampMs ?? NaN).toJSON() ?? "").split(/[TZ]/);
  return element(
    "tr",
    {},
    element("td", { class: "number" }, element("button", { type: "button" }, `${offset}`)),
    element("td", { class: "time" }, element("span", { class: "date" }, `${date} `), time ?? ""),
    element("td", { class: "text" }, key ? excerptText(key) : ""),
    element("td", { class: "text" }, value?.length ? excerptText(value) : element("i", {}, !value ? "damaged" : key?.length ? "deleted" : "empty")),
    element("td", { class: "number" }, frame.length < COUNTED_BYTES_MAX ? count(frame.length) : size(frame.length)),
  );
}

/** Returns the first bytes as text, or as hex digits if they are not text. @param {Uint8Array} bytes */
export function excerptText(bytes) {
  const isCut = bytes.length > EXCERPT_BYTES;
  const text = textOf(bytes.subarray(0, EXCERPT_BYTES), isCut);
  if (text !== undefined) return isCut ? `${text}…` : text;
  const digits = hex(bytes.subarray(0, HEX_BYTES_MAX)).replace(/..(?=.)/g, "$& ");
  return bytes.length > HEX_BYTES_MAX ? `${digits} …` : digits;
}
