// Lists the server's streams, one page at a time, and keeps that page up to date.

import { amendAddress, hrefOf } from "./address.js";
import { refreshOnChanges } from "./changes.js";
import { control, element, find, onSubmit, replaceIfChanged, setText } from "./dom.js";
import { requestJson } from "./server.js";
import { session } from "./session.js";
import { Status } from "./status.js";
import { askToCreate } from "./stream_dialogs.js";
import { drawRows } from "./stream_rows.js";
import { counted, nameText, reason } from "./text.js";

/** @typedef {{ streams: import("./stream_rows.js").Listed[], groups?: string[], next?: string, damaged?: number }} Page */

const PAGE_ROWS = 25;
/** The search begins this long after the last keystroke. */
const TYPED_MS = 120;

export class StreamList {
  #root;
  #body;
  #signal;
  #status;
  /** The requested page: the streams whose names start with `prefix` and sort after `after`. */
  #place = { prefix: "", after: "" };
  /** Maps the address of each visited page to the `after` of its previous page. @type {Map<string, string>} */
  #earlier = new Map();
  /** The `after` of the next page. Undefined while loading, and on the last page. @type {string | undefined} */
  #next;
  #chosen = "";
  /** Aborts the loop in `#update`. @type {AbortController | undefined} */
  #updates;

  /**
   * @param {HTMLElement} root
   * @param {AbortSignal} signal
   */
  constructor(root, signal) {
    this.#root = root;
    this.#body = /** @type {HTMLTableSectionElement} */ (find(root, "tbody"));
    this.#signal = signal;
    this.#status = new Status(find(root, ".status"));
    signal.addEventListener("abort", () => this.#updates?.abort());

    const prefix = control(root, "prefix");
    const search = () => {
      if (signal.aborted || prefix.value === this.#place.prefix) return;
      this.#turnTo({ prefix: prefix.value, after: "" });
    };
    /** @type {ReturnType<typeof setTimeout> | undefined} */
    let timer;
    prefix.addEventListener("input", () => {
      clearTimeout(timer);
      timer = setTimeout(search, TYPED_MS);
    });
    onSubmit(find(root, "form"), search);
    const flipTo = (after = "") => {
      this.#turnTo({ ...this.#place, after });
      find(root, "h2").scrollIntoView({ block: "nearest" });
    };
    control(root, "next").addEventListener("click", () => {
      if (this.#next === undefined) return;
      const { after } = this.#place;
      flipTo(this.#next);
      this.#earlier.set(this.hrefOf(""), after);
    });
    // After a reload the earlier pages are unknown, so "previous" goes to the first page.
    control(root, "previous").addEventListener("click", () => flipTo(this.#earlier.get(this.hrefOf(""))));
    control(root, "create").hidden = session.patterns("create").length === 0;
    control(root, "create").addEventListener("click", () => askToCreate(signal, (message, name) => this.changed(message, name)));
  }

  /**
   * @param {URLSearchParams} query
   * @param {string} chosen the name of the chosen stream
   */
  show(query, chosen) {
    const place = { prefix: query.get("prefix") ?? "", after: query.get("after") ?? "" };
    this.#chosen = chosen;
    this.#link();
    if (this.#updates && place.prefix === this.#place.prefix && place.after === this.#place.after) return;
    control(this.#root, "prefix").value = place.prefix;
    // Move the focus, because the focused link is about to be removed.
    if (this.#root.contains(document.activeElement)) this.focus();
    this.#turnTo(place);
  }

  focus() {
    find(this.#root, "h2").focus();
  }

  /** Returns the address that selects a stream (or none) and keeps the current page of the list. @param {string} name */
  hrefOf(name) {
    return hrefOf("streams", name, this.#place);
  }

  /**
   * Shows `message` in the status line, refreshes the list, and selects the stream `name` (none if `name` is empty).
   *
   * @param {string} message
   * @param {string} name
   */
  changed(message, name) {
    if (this.#signal.aborted) return;
    this.#status.say(message);
    void this.#update();
    location.hash = this.hrefOf(name);
  }

  /** @param {{ prefix: string, after: string }} place */
  #turnTo(place) {
    this.#place = place;
    this.#next = undefined;
    this.#status.say("");
    amendAddress(place);
    this.#link();
    void this.#update();
  }

  /** Refreshes the list now and after each change. Stops any earlier loop. */
  async #update() {
    this.#updates?.abort();
    const { signal } = (this.#updates = new AbortController());
    await refreshOnChanges(this.#place.prefix, signal, async () => {
      try {
        const answer = await readPage(this.#place, signal);
        if (!signal.aborted) this.#draw(answer);
        return true;
      } catch (error) {
        if (!signal.aborted) setText(find(this.#root, ".problem"), reason(error));
        return false;
      }
    });
  }

  /** @param {Page} page */
  #draw({ streams, groups = [], next, damaged }) {
    const { prefix, after } = this.#place;
    replaceIfChanged(find(this.#root, ".path"), linksUpFrom(prefix));
    drawRows(this.#body, prefix, groups, streams);
    this.#link();
    this.#next = next;
    const isEmpty = this.#body.rows.length === 0;
    const none = after ? "No more streams." : prefix ? "No name begins like this. Names are case-sensitive." : "No streams yet.";
    find(this.#root, "table").hidden = isEmpty;
    setText(find(this.#root, ".none"), isEmpty ? none : "");
    find(this.#root, ".pages").hidden = !after && next === undefined;
    // Use `aria-disabled`, because a `disabled` button would lose the focus.
    control(this.#root, "previous").ariaDisabled = `${!after}`;
    control(this.#root, "next").ariaDisabled = `${next === undefined}`;
    setText(find(this.#root, ".problem"), damaged ? `${counted(damaged, "stream")} cannot be read; see the server’s log` : "");
  }

  #link() {
    for (const link of this.#body.querySelectorAll("[data-stream]")) {
      const name = link.getAttribute("data-stream") ?? "";
      link.setAttribute("href", this.hrefOf(name));
      link.ariaCurrent = `${name === this.#chosen}`;
    }
  }
}

/**
 * Fetches one page of streams. If the matches need several pages, groups their names up to the next slash.
 *
 * @param {{ prefix: string, after: string }} place
 * @param {AbortSignal} signal
 * @returns {Promise<Page>}
 */
async function readPage(place, signal) {
  const list = (parameters = {}) => requestJson(`v1/streams?${new URLSearchParams({ ...place, limit: `${PAGE_ROWS}`, ...parameters })}`, { signal });
  const fits = !place.after && (await list()).next === undefined;
  return list({ details: "true", ...(!fits && { delimiter: "/" }) });
}

/** Returns breadcrumb links: to the whole list, and to each path segment of `prefix`. @param {string} prefix */
function linksUpFrom(prefix) {
  const parts = prefix ? ["", ...(prefix.match(/[^/]*\//g) ?? [])] : [];
  return parts.map((part, at) => element("a", { href: hrefOf("streams", "", { prefix: parts.slice(0, at + 1).join("") }) }, nameText(part) || "All streams"));
}
