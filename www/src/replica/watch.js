// Computes the state that `watch` renders: the confirmed entries, then the pending ones, then this replica's appends
// that are not durable yet.

import { isBytes } from "../../frame.js";
import { invalid } from "../check.js";
import { attempt } from "./status.js";

/** @typedef {import("./entries.js").Entry} Entry */

/** In a burst of appends, this many are rendered one by one. The rest are rendered together. */
const RENDERED_SINGLY_MAX = 64;

/** @template S */
export class Watch {
  /** The error that stopped rendering. @type {import("../error.js").ProglogError | undefined} */
  error;
  #reduce;
  #initial;
  #render;
  #fromSummary;
  #copy;
  /** Three states: after the confirmed entries, after the pending entries, and the one last rendered. */
  #confirmed;
  #stored;
  #shown;
  /** How many entries are pending; undefined before the first change. @type {number | undefined} */
  #count;
  /** Appended entries that the subscription has not delivered yet, by id and in order. @type {Map<string, Entry>} */
  #unsaved = new Map();
  /** The unsaved entries that are not yet in `#shown`. Undefined if `#shown` must be recomputed. @type {Entry[] | undefined} */
  #unshown = [];
  #burst = 0;

  /**
   * @param {(state: S, entry: Entry) => S} reduce
   * @param {S} initial
   * @param {(state: S) => void} render
   * @param {{ fromSummary?: (bytes: import("../../frame.js").Bytes) => S, copy?: (state: S) => S }} options
   */
  constructor(reduce, initial, render, { fromSummary, copy }) {
    // Call the callbacks without `this`: built-ins such as `structuredClone` throw if `this` is another object.
    this.#reduce = reduce.bind(undefined);
    this.#initial = this.#confirmed = this.#stored = this.#shown = initial;
    this.#render = render.bind(undefined);
    this.#fromSummary = (/** @type {import("../../frame.js").Bytes} */ bytes) => (fromSummary ?? noSummary)(bytes);
    this.#copy = copy?.bind(undefined);
  }

  /**
   * Applies a change from the subscription, and renders the new state.
   *
   * @param {import("./base.js").Change} change
   * @param {(id: string) => boolean} isStored whether an unanswered append is stored, and so may be in the summary
   */
  hear({ reset, summary, confirmed, added, pending }, isStored) {
    for (const entries of this.#unsaved.size > 0 ? [confirmed, added] : []) for (const { id } of entries) this.#unsaved.delete(id);
    for (const id of reset ? this.#unsaved.keys() : []) if (isStored(id)) this.#unsaved.delete(id);
    this.#unshown = undefined;
    try {
      if (reset) [this.#confirmed, this.error] = [summary ? this.#fromSummary(summary.bytes) : this.#copied(this.#initial), undefined];
    } catch (error) {
      this.error = invalid(`\`watch\` cannot read the stream's summary: ${/** @type {Error | undefined} */ (error)?.message ?? error}`);
      throw error;
    }
    if (this.error) return;
    for (const entry of confirmed) attempt(() => (this.#confirmed = this.#reduce(this.#confirmed, entry)));
    const isOnTop = !reset && confirmed.length === 0 && pending.length === Number(this.#count) + added.length;
    this.#stored = isOnTop ? this.#onTop(this.#stored, added) : this.#onTop(this.#confirmed, pending);
    this.#count = pending.length;
    this.#show();
  }

  /** Shows an append before it is durable. @param {Entry[]} entries */
  add(entries) {
    for (const entry of entries) {
      this.#unsaved.set(entry.id, entry);
      this.#unshown?.push(entry);
    }
    this.#showSoon();
    if (this.#burst <= RENDERED_SINGLY_MAX) attempt(() => this.#show());
  }

  /** Removes a finished append from the unsaved entries, unless the subscription has already delivered it. @param {string[]} ids */
  drop(ids) {
    if (ids.filter((id) => this.#unsaved.delete(id)).length === 0) return;
    this.#unshown = undefined;
    this.#showSoon();
  }

  stop() {
    this.#render = () => {};
  }

  #showSoon() {
    if (this.#burst++ > 0) return;
    queueMicrotask(() => {
      this.#burst = 0;
      if (this.#unshown?.length !== 0) attempt(() => this.#show());
    });
  }

  #show() {
    if (this.#count === undefined || this.error) return;
    const [below, entries] = this.#unshown ? [this.#shown, this.#unshown] : [this.#stored, [...this.#unsaved.values()]];
    [this.#shown, this.#unshown] = [entries.length > 0 ? this.#onTop(below, entries) : below, []];
    this.#render(this.#shown);
  }

  /**
   * Applies unconfirmed entries on top of a state. They will be reduced again later, so a mutating reducer gets copies:
   * it might store an entry's value in its state and then modify it.
   *
   * @param {S} below the starting state, which is not modified
   * @param {Entry[]} entries
   */
  #onTop(below, entries) {
    let state = this.#copied(below);
    for (const entry of entries) {
      const { value } = entry;
      const own = this.#copy ? { ...entry, value: isBytes(value) ? value.slice() : structuredClone(value), headers: [...entry.headers] } : entry;
      attempt(() => (state = this.#reduce(state, own)));
    }
    return state;
  }

  /** @param {S} state */
  #copied(state) {
    return this.#copy ? this.#copy(state) : state;
  }
}

/** @returns {never} */
function noSummary() {
  throw invalid("give `watch` the option `fromSummary`");
}
