// The picture of the browser's log: its segments, the index and store of one of them, and the way that a read takes.

import { SEGMENT_RECORDS } from "./browser.js";
import { element, find, replaceIfChanged, setText } from "./dom.js";
import { ENTRY_BYTES } from "./dump.js";
import { drawLanes } from "./lanes.js";
import { excerptText } from "./records.js";
import { count, counted, size } from "./text.js";

/** @typedef {import("../src/report.js").SegmentSummary} SegmentSummary */
/** @typedef {import("./lanes.js").Frame} Frame */

/** The parts of the picture that a read passes, in order. Each lights up `STEP_MS` after the one before. */
const WAY = [".slots .marked", ".marked .finds", ".marked .entry", ".marked .leads", ".marked .stored"];
const STEP_MS = 130;

export class Picture {
  #root;
  #segments;
  #lanes;
  #steps;
  #log;
  /** @type {bigint | undefined} */
  #chosen;
  /** The segment whose files are drawn. @type {{ base: bigint, frames: Frame[] }} */
  #shown = { base: 0n, frames: [] };
  /** The lanes without marks. They are replaced only if they change, so that an animation continues. */
  #markup = "";
  /** Settles when the latest update is done. */
  #updated = Promise.resolve();
  #isUpdateQueued = false;
  #isNewChoice = false;

  /**
   * Called with the offset of the record under the pointer, and with undefined when the pointer leaves.
   *
   * @type {(offset: bigint | undefined) => void}
   */
  onPoint = () => {};
  /**
   * Called with the offset that the user chose. With the keyboard, this can be an offset that the log does not have.
   *
   * @type {(offset: bigint) => void}
   */
  onChoose = () => {};

  /**
   * @param {HTMLElement} root the section `picture` of index.html
   * @param {import("./browser.js").BrowserLog} log
   */
  constructor(root, log) {
    this.#log = log;
    this.#root = root;
    this.#segments = find(root, ".segments [role=group]");
    this.#lanes = find(root, ".lanes");
    this.#steps = Array.from(root.querySelectorAll(".steps span"), (line) => ({ line, general: line.textContent ?? "" }));
    new ResizeObserver(() => {
      this.#scrollToShown();
      this.#drawLanes();
    }).observe(this.#lanes);
    this.#segments.addEventListener("scroll", () => this.#drawLanes());
    this.#lanes.addEventListener("pointerover", ({ target }) => this.#point(offsetOf(target)));
    this.#lanes.addEventListener("pointerleave", () => this.#point(undefined));
    this.#lanes.addEventListener("click", ({ target }) => {
      const offset = offsetOf(target);
      if (offset !== undefined) this.onChoose(offset);
    });
    for (const part of [this.#segments, this.#lanes]) part.addEventListener("keydown", (event) => this.#press(event));
    this.#segments.addEventListener("click", ({ target }) => {
      const button = target instanceof Element ? target.closest("button") : null;
      if (button?.value) this.onChoose(offsetOf(target) ?? BigInt(button.value));
    });
  }

  /**
   * Highlights the way to a record. Without an offset, shows the last segment.
   *
   * @param {bigint | undefined} offset
   */
  async show(offset) {
    this.#chosen = offset;
    this.#isNewChoice = true;
    await this.update();
  }

  /** Draws the files as they are now. All calls during one update share the next. */
  update() {
    if (!this.#isUpdateQueued) this.#updated = this.#updated.then(() => this.#draw());
    this.#isUpdateQueued = true;
    return this.#updated;
  }

  async #draw() {
    const isNewChoice = this.#isNewChoice;
    this.#isUpdateQueued = this.#isNewChoice = false;
    const chosen = this.#chosen ?? -1n;
    try {
      const segments = await this.#log.segments();
      const segment = segments.find(({ base, next }) => chosen >= base && chosen < next) ?? segments.at(-1);
      if (!segment) return;
      const frames = await this.#framesOf(segment, chosen);
      const isOther = segment.base !== this.#shown.base;
      this.#shown = { base: segment.base, frames };
      this.#drawSegments(segments);
      if (isOther || isNewChoice) this.#scrollToShown();
      this.#lanes.setAttribute("aria-valuemin", `${segment.base}`);
      this.#lanes.setAttribute("aria-valuemax", `${frames.length ? segment.next - 1n : segment.base}`);
      this.#drawLanes();
      if (isNewChoice) this.#animate();
    } catch {
      // The log was closed or the record removed meanwhile. Either change triggers another update.
    }
  }

  /**
   * Returns a segment's frames. Reads their positions from the index, or calls `locate` for records that are not
   * indexed yet. Of the larger segments that earlier versions of the page wrote, returns only those around `chosen`.
   *
   * @param {SegmentSummary} segment
   * @param {bigint} chosen
   * @returns {Promise<Frame[]>}
   */
  async #framesOf({ base, next }, chosen) {
    const records = Number(next - base);
    if (records === 0) return [];
    const from = Math.max(Math.min(Number(chosen - base) - 1, records - SEGMENT_RECORDS), 0);
    const index = await this.#log.readFile(`${base}.index`, from * ENTRY_BYTES, SEGMENT_RECORDS * ENTRY_BYTES);
    const view = new DataView(index.buffer, index.byteOffset, index.byteLength);
    const frames = Array.from({ length: Math.min(records, SEGMENT_RECORDS) }, async (_, n) => {
      const offset = base + BigInt(from + n);
      const record = await this.#log.read(offset);
      if (!record) return [];
      const isIndexed = (n + 1) * ENTRY_BYTES <= index.length && view.getUint32(n * ENTRY_BYTES) === from + n;
      const position = isIndexed ? view.getBigUint64(n * ENTRY_BYTES + 4) : (await this.#log.locate(offset)).position;
      return [{ offset, position: Number(position), bytes: record.frame.length, isIndexed, excerpt: excerptText(record.value) }];
    });
    return (await Promise.all(frames)).flat();
  }

  /** @param {SegmentSummary[]} segments */
  #drawSegments(segments) {
    const hadFocus = this.#segments.contains(document.activeElement);
    const buttons = segments.map((segment, n) => {
      const isShown = segment.base === this.#shown.base;
      // Only one segment is in the tab order. The arrow keys reach the others.
      return element("button", { type: "button", value: `${segment.base}`, "aria-pressed": `${isShown}`, tabindex: isShown ? 0 : -1 },
        element("b", {}, `Segment ${segment.base}`), " ",
        element("small", {}, `${n === segments.length - 1 ? "active" : "sealed"} · ${size(segment.storeBytes)}`),
        element("span", { class: "slots" }, ...slotsOf(segment, this.#chosen)));
    });
    replaceIfChanged(this.#segments, buttons);
    if (hadFocus) find(this.#segments, "[aria-pressed=true]").focus({ preventScroll: true });
    const records = segments.reduce((sum, { base, next }) => sum + next - base, 0n);
    setText(find(this.#root, ".total"), `${counted(records, "record")} in ${counted(segments.length, "segment")}`);
  }

  /** Scrolls only the row of segments: `scrollIntoView` would also move the page. */
  #scrollToShown() {
    const row = this.#segments.getBoundingClientRect();
    const { left, right } = this.#segments.querySelector("[aria-pressed=true]")?.getBoundingClientRect() ?? row;
    this.#segments.scrollLeft += Math.min(left - row.left, 0) + Math.max(right - row.right, 0);
  }

  #drawLanes() {
    const { left, width } = this.#lanes.getBoundingClientRect();
    const slots = this.#segments.querySelector("[aria-pressed=true] .slots");
    if (width === 0 || !slots) return;
    const drawn = drawLanes(this.#shown.base, this.#shown.frames, width, (offset) => {
      const slot = (slots.querySelector(`[data-offset="${offset}"]`) ?? slots).getBoundingClientRect();
      return Math.max(Math.min(slot.left + slot.width / 2 - left, width - 1), 1);
    });
    if (drawn.outerHTML !== this.#markup) this.#lanes.replaceChildren(drawn);
    this.#markup = drawn.outerHTML;
    this.#mark(this.#chosen);
  }

  #animate() {
    if (matchMedia("(prefers-reduced-motion: reduce)").matches) return;
    WAY.forEach((part, n) => {
      this.#root.querySelector(part)?.animate({ opacity: [0.15, 1] }, { delay: n * STEP_MS, duration: 2 * STEP_MS, fill: "backwards" });
    });
  }

  /** @param {bigint | undefined} offset */
  #point(offset) {
    this.#mark(offset ?? this.#chosen);
    this.onPoint(offset);
  }

  /** @param {bigint | undefined} offset */
  #mark(offset) {
    const { base, frames } = this.#shown;
    const frame = frames.find((frame) => frame.offset === offset);
    for (const part of this.#root.querySelectorAll("[data-offset]")) part.classList.toggle("marked", offsetOf(part) === offset);
    const steps = frame && [
      `Offset ${offset} is in the segment that begins at ${base}.`,
      `Entry ${offset} − ${base} = ${frame.offset - base} points to byte ${count(frame.position)}.`,
      `The record is there, in a frame of ${counted(frame.bytes, "byte")}.`,
    ];
    this.#steps.forEach(({ line, general }, n) => setText(line, steps?.[n] ?? general));
    this.#lanes.setAttribute("aria-valuenow", `${frame?.offset ?? base}`);
    this.#lanes.setAttribute("aria-valuetext", frame ? `record ${offset}, ${frame.bytes} bytes at position ${frame.position}` : "no record chosen");
  }

  /** @param {KeyboardEvent} event */
  #press(event) {
    if (event.altKey || event.ctrlKey || event.metaKey) return;
    const at = this.#chosen ?? this.#shown.base;
    const drawn = (/** @type {string} */ name) => BigInt(this.#lanes.getAttribute(name) ?? at);
    const to = {
      ArrowLeft: at - 1n,
      ArrowDown: at - 1n,
      ArrowRight: at + 1n,
      ArrowUp: at + 1n,
      PageUp: at + 16n,
      PageDown: at - 16n,
      Home: drawn("aria-valuemin"),
      End: drawn("aria-valuemax"),
    }[event.key];
    if (to === undefined) return;
    event.preventDefault();
    this.onChoose(to);
  }
}

/**
 * Returns a box for each record that fits into a segment, or one box with the range of a larger segment.
 *
 * @param {SegmentSummary} segment
 * @param {bigint | undefined} chosen
 */
function slotsOf({ base, next }, chosen) {
  if (next - base > SEGMENT_RECORDS) return [element("span", {}, `${base}–${next - 1n}`)];
  return Array.from({ length: SEGMENT_RECORDS }, (_, n) => {
    const offset = base + BigInt(n);
    return offset < next ? element("span", { "data-offset": `${offset}`, class: offset === chosen ? "marked" : "" }, `${offset}`) : element("span", {});
  });
}

/** @param {EventTarget | null} target */
function offsetOf(target) {
  const offset = target instanceof Element ? target.closest("[data-offset]")?.getAttribute("data-offset") : undefined;
  return offset ? BigInt(offset) : undefined;
}
