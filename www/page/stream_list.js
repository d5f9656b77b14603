// Lists the server's streams, one page at a time, and keeps that page up to date.

import { amendAddress, hrefOf } from "./address.js";
import { control, element, find, onSubmit, pause, setText, visible } from "./dom.js";
import { requestJson } from "./server.js";
import { session } from "./session.js";
import { Status } from "./status.js";
import { askToCreate } from "./stream_dialogs.js";
import { count, counted, nameText, reason } from "./text.js";

/**
 * A stream in the server's list. The server does not know the next offset, nor whether the stream is closed, until a
 * client uses the stream.
 *
 * @typedef {{ name: string, next_offset?: bigint, is_closed?: boolean, waiting: number }} Listed
 */

const PAGE_STREAMS = 25;
/** Pause between two updates. */
const LISTED_MS = 3000;
/** The search begins this long after the last keystroke. */
const TYPED_MS = 120;

export class StreamList {
  #root;
  #body;
  #signal;
  #status;
  /** The page that is wanted: the streams with this prefix whose names sort after `after`. */
  #place = { prefix: "", after: "" };
  /** The `after` of each earlier page. @type {string[]} */
  #earlier = [];
  /** The `after` of the next page, once it is known that there is one. @type {string | undefined} */
  #next;
  #chosen = "";
  /** Ends the updates that are running. @type {AbortController | undefined} */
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
      this.#earlier = [];
      this.#turnTo({ prefix: prefix.value, after: "" });
    };
    /** @type {ReturnType<typeof setTimeout> | undefined} */
    let timer;
    prefix.addEventListener("input", () => {
      clearTimeout(timer);
      timer = setTimeout(search, TYPED_MS);
    });
    onSubmit(find(root, "form"), search);
    control(root, "next").addEventListener("click", () => {
      if (this.#next === undefined) return;
      this.#earlier.push(this.#place.after);
      this.#turnTo({ ...this.#place, after: this.#next });
    });
    // After a reload the earlier pages are not known, and this leads to the first.
    control(root, "previous").addEventListener("click", () => this.#turnTo({ ...this.#place, after: this.#earlier.pop() ?? "" }));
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
    this.#earlier = [];
    this.#turnTo(place);
  }

  focus() {
    find(this.#root, "h2").focus();
  }

  /** Returns the address of a stream, or of none, beside this page of the list. @param {string} name */
  hrefOf(name) {
    return hrefOf("streams", name, this.#place);
  }

  /**
   * Says what the user did to a stream, updates the list, and chooses a stream or none.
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
    amendAddress(place);
    this.#link();
    void this.#update();
  }

  /** Updates the list at once and then regularly. Ends the updates of earlier calls. */
  async #update() {
    this.#updates?.abort();
    const { signal } = (this.#updates = new AbortController());
    const query = Object.entries({ ...this.#place, limit: `${PAGE_STREAMS}` }).filter(([, value]) => value);
    while (!signal.aborted) {
      try {
        const answer = await requestJson(`v1/streams?${new URLSearchParams(query)}`, { signal });
        if (!signal.aborted) this.#draw(answer);
      } catch (error) {
        if (!signal.aborted) setText(find(this.#root, ".problem"), reason(error));
      }
      await pause(LISTED_MS);
      await visible();
    }
  }

  /** @param {{ streams: Listed[], next?: string, damaged?: number }} answer */
  #draw({ streams, next, damaged }) {
    // Update the rows in place, so that the focus stays, and a click works during an update.
    const rows = new Map([...this.#body.rows].map((row) => [row.dataset["name"], row]));
    for (const [name, row] of rows) if (!streams.some((it) => it.name === name)) row.remove();
    streams.forEach(({ name, next_offset, is_closed, waiting }, index) => {
      const row = rows.get(name) ?? rowOf(name);
      // The server sorts the streams by name, so rows never change places.
      if (!row.isConnected) this.#body.insertBefore(row, this.#body.rows[index] ?? null);
      setText(find(row, ".tag"), is_closed ? " closed" : "");
      setText(find(row, "td"), `${next_offset ?? "–"}`);
      setText(find(row, "td + td"), count(waiting));
    });
    this.#link();
    this.#next = next;
    const { prefix, after } = this.#place;
    const none = after ? "No more streams." : prefix ? "No name begins like this." : "No streams yet.";
    find(this.#root, "table").hidden = streams.length === 0;
    setText(find(this.#root, ".none"), streams.length === 0 ? none : "");
    find(this.#root, ".pages").hidden = !after && next === undefined;
    // A button that is `disabled` would lose the focus.
    control(this.#root, "previous").ariaDisabled = `${!after}`;
    control(this.#root, "next").ariaDisabled = `${next === undefined}`;
    setText(find(this.#root, ".problem"), damaged ? `${counted(damaged, "stream")} cannot be read; see the server’s log` : "");
  }

  #link() {
    for (const row of this.#body.rows) {
      const [name = "", link] = [row.dataset["name"], find(row, "a")];
      link.setAttribute("href", this.hrefOf(name));
      link.ariaCurrent = `${name === this.#chosen}`;
    }
  }
}

/** @param {string} name */
function rowOf(name) {
  return /** @type {HTMLTableRowElement} */ (
    element(
      "tr",
      { "data-name": name },
      element("th", { scope: "row" }, element("a", {}, nameText(name)), element("span", { class: "tag" })),
      element("td", { class: "number" }),
      element("td", { class: "number" }),
    )
  );
}
