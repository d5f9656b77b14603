// An infinitely scrolling list of a stream's records. It holds one range of offsets, which moves as the user scrolls.

import { amendAddress } from "./address.js";
import { control, find, onSubmit, pause, setText } from "./dom.js";
import { RecordSearch, STEP_RECORDS } from "./record_search.js";
import { RecordList } from "./records.js";
import { pathOf, requestJson } from "./server.js";
import { Status } from "./status.js";
import { nameText, offsetOf, reason } from "./text.js";

/** @typedef {import("./follow.js").Bounds} Bounds */
/** @typedef {import("./record_search.js").Filter} Filter */

const ROWS_MAX = 3 * STEP_RECORDS;
const VISIBLE_ROWS = 12;
const RETRY_MS = 1000;
/** Pause between list updates while following the stream's end, so that one update covers many records. */
const DRAWN_MS = 100;
const PLACE_ADVICE = "Type an offset such as 42, an age such as 1h, or a time such as 2026-12-31T23:59:59Z.";

export class RecordBrowser {
  #root;
  #name;
  #signal;
  #onChoose;
  #scrolled;
  /** @type {RecordList<import("./records.js").Excerpt>} */
  #list;
  #follows;
  #slider;
  #status;
  /** The target of the latest jump, while the stream has no record there. @type {{ place: string, offset: bigint } | undefined} */
  #missed;
  /** @type {Bounds | undefined} */
  #bounds;
  /** @type {Filter} */
  #filter = { key: "", text: "" };
  /** The list has all matches from `#from` (inclusive) to `#to` (exclusive). */
  #from = 0n;
  #to = 0n;
  /** The offset last passed to `#begin`. Undefined means the stream's end. @type {bigint | undefined} */
  #start;
  /** Ends the loop that fills the list. @type {AbortController | undefined} */
  #filling;
  /** Wakes the loop in `#fill`. */
  #wake = () => {};
  /** The list's `scrollTop` after the last automatic scroll to the end. */
  #endTop = 0;

  /**
   * @param {HTMLElement} root
   * @param {string} name
   * @param {AbortSignal} signal
   * @param {(offset: bigint) => void} onChoose
   */
  constructor(root, name, signal, onChoose) {
    this.#root = root;
    this.#name = name;
    this.#signal = signal;
    this.#onChoose = onChoose;
    this.#scrolled = find(root, ".records");
    this.#list = new RecordList(this.#scrolled, `Records of ${nameText(name)}`, ROWS_MAX);
    this.#follows = control(root, "follow");
    this.#slider = control(root, "position");
    this.#status = new Status(find(root, ".status"));
    signal.addEventListener("abort", () => this.#filling?.abort());
    this.#listen();
  }

  /**
   * @param {bigint | undefined} offset the record to show and mark, or undefined to follow the end
   * @param {Filter} filter
   */
  show(offset, filter) {
    this.#filter = filter;
    control(this.#root, "key").value = filter.key;
    control(this.#root, "text").value = filter.text;
    this.#list.mark(offset);
    this.#begin(offset);
  }

  /** @param {Bounds | undefined} bounds undefined if the stream does not exist */
  update(bounds) {
    const isValid = bounds && bounds.version === this.#bounds?.version && bounds.lowest <= this.#from && bounds.next >= this.#to;
    this.#bounds = bounds;
    if (bounds) {
      // Size the list from the bounds, so that the layout does not shift while rows load.
      this.#scrolled.style.setProperty("--offset-width", `${Math.max(`${bounds.next}`.length, 5) + 3}ch`);
      this.#scrolled.style.setProperty("--rows", `${Math.min(Number(bounds.next - bounds.lowest) + 2, VISIBLE_ROWS)}`);
    }
    this.#drawMissed();
    if (isValid) this.#wake();
    else this.#begin(this.#follows.checked ? undefined : (this.#list.top?.offset ?? this.#start));
  }

  #listen() {
    this.#list.onChoose = ({ offset }) => this.#onChoose(offset);
    this.#scrolled.addEventListener("scroll", () => {
      const { scrollTop, scrollHeight, clientHeight } = this.#scrolled;
      if (scrollTop < Math.min(this.#endTop, scrollHeight - clientHeight) - 2) this.#follows.checked = false;
      this.#wake();
    });
    this.#follows.addEventListener("change", () => this.#follows.checked && this.#begin(undefined));
    this.#slider.addEventListener("input", () => this.#begin((this.#bounds?.lowest ?? 0n) + BigInt(this.#slider.valueAsNumber)));
    onSubmit(find(this.#root, ".jump"), () => this.#jump(control(this.#root, "place").value.trim()));
    const form = find(this.#root, ".filter");
    const filter = () => {
      this.#filter = { key: control(form, "key").value, text: control(form, "text").value };
      amendAddress(this.#filter);
      this.#begin(undefined);
    };
    onSubmit(form, filter);
    // Clearing a field ends its search at once.
    form.addEventListener("input", ({ target }) => {
      const { name, value } = /** @type {HTMLInputElement} */ (target);
      if (value === "" && this.#filter[/** @type {keyof Filter} */ (name)]) filter();
    });
  }

  /** @param {string} place an offset, a time, or a duration before now */
  async #jump(place) {
    this.#missed = undefined;
    this.#status.say("");
    const offset = offsetOf(place) ?? (await this.#firstSince(place));
    if (offset === undefined) return;
    this.#missed = { place, offset };
    this.#drawMissed();
    if (this.#missed) return;
    this.#list.mark(offset);
    this.#begin(offset);
    this.#onChoose(offset);
  }

  /**
   * Returns the offset of the first record since a time, or reports the failure.
   *
   * @param {string} time
   * @returns {Promise<bigint | undefined>}
   */
  async #firstSince(time) {
    // Also accept times in the page's display format, by converting them to ISO 8601.
    const since = encodeURIComponent(time.replace(" UTC", "Z").replace(/^(\d+-\d+-\d+) /, "$1T"));
    const info = await requestJson(`${pathOf("info", this.#name)}?since=${since}`, { signal: this.#signal }).catch((error) => {
      this.#status.say(error.status === 400 ? `“${time}” is not an offset or a time. ${PLACE_ADVICE}` : reason(error), true);
    });
    return info?.first_since;
  }

  /** Says why the latest jump failed, in terms of the stream as it is now. */
  #drawMissed() {
    if (!this.#missed) return;
    const { place, offset } = this.#missed;
    const { lowest = 0n, next = 0n } = this.#bounds ?? {};
    if (offset >= lowest && offset < next) {
      this.#missed = undefined;
      this.#status.say("");
    } else {
      this.#status.say(lowest === next ? "The stream has no records." : `There is no record at ${place}; the offsets are ${lowest} to ${next - 1n}.`, true);
    }
  }

  /** Empties the list, and fills it again around an offset. @param {bigint | undefined} start undefined for the end */
  #begin(start) {
    this.#filling?.abort();
    this.#start = start;
    this.#follows.checked = start === undefined;
    this.#endTop = 0;
    this.#list.clear();
    if (!this.#bounds || this.#signal.aborted) return;
    const { lowest, next } = this.#bounds;
    this.#from = this.#to = start === undefined || start > next ? next : start < lowest ? lowest : start;
    void this.#fill((this.#filling = new AbortController()).signal);
  }

  /** @param {AbortSignal} signal */
  async #fill(signal) {
    const search = new RecordSearch(this.#name, this.#filter, signal);
    const problem = find(this.#root, ".problem");
    while (!signal.aborted) {
      const [wantsLater, wantsEarlier] = [this.#wantsLater(), this.#wantsEarlier()];
      this.#drawPosition(search.isFiltered, wantsLater || wantsEarlier);
      try {
        if (wantsLater) await this.#addLater(search, signal);
        if (wantsEarlier && this.#wantsEarlier()) await this.#addEarlier(search, signal);
        setText(problem, "");
        if (!wantsLater && !wantsEarlier) await new Promise((resolve) => (this.#wake = () => resolve(undefined)));
        else if (!wantsEarlier && this.#follows.checked) await pause(DRAWN_MS);
      } catch (error) {
        if (signal.aborted) return;
        setText(problem, reason(error));
        await pause(RETRY_MS);
      }
    }
  }

  #wantsLater() {
    const { scrollTop, scrollHeight, clientHeight } = this.#scrolled;
    const isNear = scrollHeight - scrollTop < 2 * clientHeight;
    return this.#to < (this.#bounds?.next ?? 0n) && (isNear || this.#follows.checked);
  }

  #wantsEarlier() {
    return this.#from > (this.#bounds?.lowest ?? this.#from) && this.#scrolled.scrollTop < this.#scrolled.clientHeight;
  }

  /**
   * @param {RecordSearch} search
   * @param {AbortSignal} signal
   */
  async #addLater(search, signal) {
    const { next } = /** @type {Bounds} */ (this.#bounds);
    // When following far behind the end, jump to the latest records: earlier rows would be evicted at once.
    const skips = this.#follows.checked && !search.isFiltered && next - this.#to > STEP_RECORDS;
    const { found, reached } = await (skips ? search.backward(next, this.#to) : search.forward(this.#to, next));
    signal.throwIfAborted();
    if (skips && !this.#follows.checked) return;
    if (skips && reached > this.#to) {
      this.#list.show(found);
      this.#from = reached;
    } else {
      const isFull = this.#list.length + found.length > ROWS_MAX;
      this.#list.add(found);
      if (isFull) this.#from = this.#list.first?.offset ?? reached;
    }
    this.#to = skips ? next : reached;
    this.#keepAtEnd();
  }

  /**
   * @param {RecordSearch} search
   * @param {AbortSignal} signal
   */
  async #addEarlier(search, signal) {
    const { found, reached } = await search.backward(this.#from, /** @type {Bounds} */ (this.#bounds).lowest);
    signal.throwIfAborted();
    // Discard the result if some of its records were removed during the request. `#fill` then reads again.
    if (reached < (this.#bounds?.lowest ?? 0n)) return;
    const isFull = this.#list.length + found.length > ROWS_MAX;
    this.#list.addBefore(found);
    if (isFull) this.#to = (this.#list.last?.offset ?? reached) + 1n;
    this.#from = reached;
    this.#keepAtEnd();
  }

  #keepAtEnd() {
    if (!this.#follows.checked) return;
    this.#list.toEnd();
    this.#endTop = this.#scrolled.scrollTop;
  }

  /**
   * @param {boolean} isFiltered
   * @param {boolean} isBusy
   */
  #drawPosition(isFiltered, isBusy) {
    const { lowest, next } = /** @type {Bounds} */ (this.#bounds);
    const top = this.#follows.checked ? next : (this.#list.top?.offset ?? this.#from);
    this.#slider.max = `${next > lowest ? next - lowest - 1n : 0n}`;
    if (!this.#slider.matches(":active, :focus-visible")) this.#slider.value = `${top - lowest}`;
    this.#slider.ariaValueText = `offset ${lowest + BigInt(this.#slider.valueAsNumber)}`;
    const searched = isFiltered && this.#from < this.#to ? `Searched the offsets ${this.#from} to ${this.#to - 1n}${isBusy ? " …" : "."}` : "";
    setText(find(this.#root, ".progress"), searched);
    const none = lowest > 0n ? `No records from offset ${lowest} on.` : "No records.";
    setText(find(this.#scrolled, ".none"), isBusy ? "Reading …" : isFiltered ? "No record matches." : none);
  }
}
