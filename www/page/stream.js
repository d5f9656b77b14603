// Shows one stream: its settings, size, readers and records, with the actions that the token allows.

import { toBytes } from "../frame.js";
import { amendAddress } from "./address.js";
import { control, copyOf, describeIn, element, find, onSubmit, pause, replaceIfChanged, setText, visible } from "./dom.js";
import { follow } from "./follow.js";
import { RecordBrowser } from "./record_browser.js";
import { RecordDetail } from "./record_detail.js";
import { pathOf, request, requestJson, toBase64 } from "./server.js";
import { session } from "./session.js";
import { Status } from "./status.js";
import { askToClose, askToDelete, askToFork } from "./stream_dialogs.js";
import { count, expiry, nameText, offsetOf, reason, size, span, timeOf } from "./text.js";

/** @typedef {import("./follow.js").Bounds} Bounds */
/** @typedef {{ reader: string, offset: bigint, told_ms: number, lag: number }} Reader */

/** Polling interval for the stream's settings, size and readers. */
const DESCRIBED_MS = 2000;
/** The maximum number of readers shown. Those with the greatest lag are chosen. */
const READERS_MAX = 50;

export class Stream {
  root = copyOf("stream");
  name;
  #stopped = new AbortController();
  #browser;
  #detail;
  /** Undefined while the stream does not exist, or is not known yet. @type {Bounds | undefined} */
  #bounds;
  /** The headers of the answer to `HEAD`. @type {Headers | undefined} */
  #settings;
  /** @type {number | undefined} */
  #bytes;
  /** @type {{ offset: bigint, bytes: number } | null} */
  #summary = null;
  /** Aborts the polling loop in `#describe`. @type {AbortController | undefined} */
  #described;

  /**
   * @param {string} name
   * @param {import("./stream_list.js").StreamList} list
   */
  constructor(name, list) {
    const { root } = this;
    const { signal } = this.#stopped;
    this.name = name;
    find(root, "h2").textContent = nameText(name);
    this.#detail = new RecordDetail(find(root, ".detail"), name, signal);
    this.#browser = new RecordBrowser(find(root, ".browser"), name, signal, (offset) => {
      amendAddress({ record: `${offset}` });
      this.#detail.show(offset);
    });
    /** @type {import("./stream_dialogs.js").OnDone} */
    const onDone = (message, shown) => {
      // Move the focus, because the action may have removed the focused button.
      this.focus();
      list.changed(message, shown);
    };
    for (const [action, ask] of Object.entries({ fork: askToFork, close: askToClose, delete: askToDelete })) {
      control(root, action).addEventListener("click", () => ask(name, signal, onDone));
    }
    const back = find(root, ".back");
    back.addEventListener("click", () => back.setAttribute("href", list.hrefOf("")));
    this.#listenToAppends(/** @type {HTMLFormElement} */ (find(root, "form.message")));
    void follow(name, signal, (bounds) => this.#update(bounds), (error) => this.#fail(error));
  }

  /** @param {URLSearchParams} query */
  show(query) {
    const offset = offsetOf(query.get("record") ?? "");
    this.#browser.show(offset, { key: query.get("key") ?? "", text: query.get("text") ?? "" });
    this.#detail.show(offset);
  }

  focus() {
    find(this.root, "h2").focus();
  }

  stop() {
    this.#stopped.abort();
    this.#described?.abort();
  }

  /** @param {Bounds | undefined} bounds */
  #update(bounds) {
    const isAnother = bounds?.version !== this.#bounds?.version;
    this.#bounds = bounds;
    const { root, name } = this;
    const mayAppend = bounds?.isClosed === false && session.allows("append", name);
    find(root, ".content").hidden = !bounds;
    find(root, "form.message").hidden = !mayAppend;
    control(root, "close").hidden = !mayAppend;
    control(root, "fork").hidden = !bounds || session.patterns("create").length === 0;
    control(root, "delete").hidden = !bounds || !session.allows("admin", name);
    if (bounds) setText(find(root, ".problem"), "");
    this.#drawFacts();
    this.#browser.update(bounds);
    this.#detail.update(bounds);
    if (isAnother) void this.#describe();
  }

  /** @param {import("./server.js").ServerError} error */
  #fail(error) {
    const isGone = error.status === 404 || error.status === 410;
    if (isGone || error.status === 403) this.#update(undefined);
    setText(find(this.root, ".problem"), isGone ? "There is no such stream. It may have been deleted, or have expired." : reason(error));
  }

  /** Fetches the summary once, and polls the settings, size and readers. Stops any earlier polling loop. */
  async #describe() {
    this.#described?.abort();
    const { signal } = (this.#described = new AbortController());
    /** @type {{ summary: { offset: bigint, bytes: number } | null } | undefined} */
    let removals;
    while (this.#bounds && !signal.aborted) {
      try {
        /** @type {{ segments: { store_bytes: number }[], readers: Reader[], readers_error?: string }} */
        const { segments, readers, readers_error } = await requestJson(pathOf("info", this.name), { signal });
        const settings = (await request(pathOf("stream", this.name), { method: "HEAD", signal })).headers;
        removals ??= await requestJson(pathOf("removals", this.name), { signal });
        if (signal.aborted) return;
        this.#settings = settings;
        this.#summary = removals?.summary ?? null;
        this.#bytes = segments.reduce((bytes, segment) => bytes + segment.store_bytes, 0);
        this.#drawFacts();
        this.#drawReaders(readers, readers_error);
      } catch (error) {
        if (!signal.aborted) this.#drawReaders([], reason(error));
      }
      await pause(DESCRIBED_MS);
      await visible();
    }
  }

  #drawFacts() {
    if (!this.#bounds) return;
    const { lowest, next, isClosed } = this.#bounds;
    const setting = (/** @type {string} */ name) => this.#settings?.get(name) ?? "";
    const [ttl, bytes, seconds] = [setting("stream-ttl"), setting("stream-retain-bytes"), setting("stream-retain-seconds")];
    const kept = [setting("stream-compact") && "each key’s latest", bytes && size(Number(bytes)), seconds && span(Number(seconds))];
    const known = (/** @type {string} */ fact) => (this.#settings ? fact : "…");
    describeIn(find(this.root, ".facts"), [
      ["lowest", `${lowest}`],
      ["next", `${next}`],
      ["size", known(size(this.#bytes ?? 0))],
      ["state", isClosed ? "closed" : "open"],
      ["type", known(setting("content-type"))],
      ["keeps", known(kept.filter(Boolean).join(", ") || "everything")],
      ["expires", known(expiry(Number(ttl), setting("stream-expires-at")))],
    ]);
    control(this.root, "message").placeholder = /^application\/json/i.test(setting("content-type")) ? '{"hello": "world"}' : "";
    this.#drawSummary(lowest);
  }

  /** @param {bigint} lowest */
  #drawSummary(lowest) {
    const [note, summary] = [find(this.root, ".summarized"), this.#summary];
    note.hidden = !summary;
    if (!summary) return;
    const fate = lowest < summary.offset ? "are also in" : "were replaced by";
    setText(note, `The records below ${summary.offset} ${fate} a summary of ${size(summary.bytes)}.`);
  }

  /**
   * @param {Reader[]} readers
   * @param {string | undefined} problem
   */
  #drawReaders(readers, problem) {
    const rows = readers.sort((a, b) => b.lag - a.lag).slice(0, READERS_MAX).map(({ reader, offset, lag, told_ms }) =>
      element(
        "tr",
        {},
        element("th", { scope: "row" }, nameText(reader)),
        element("td", { class: "number" }, `${offset}`),
        element("td", { class: "number" }, count(lag)),
        element("td", { class: "time" }, timeOf(told_ms).replace(/\.\d+/, "")),
      ),
    );
    replaceIfChanged(find(this.root, ".readers tbody"), rows);
    find(this.root, ".readers table").hidden = rows.length === 0;
    const more = readers.length > rows.length ? `And ${count(readers.length - rows.length)} with no greater lag.` : "";
    setText(find(this.root, ".readers .none"), problem ?? (rows.length ? more : "None. A reader that stores its position appears here, with its lag."));
  }

  /** @param {HTMLFormElement} form */
  #listenToAppends(form) {
    const status = new Status(find(form, ".status"));
    onSubmit(form, () =>
      status.tell(async () => {
        const [value, key] = ["message", "key"].map((name) => toBase64(toBytes(control(form, name).value)));
        if (!value && !key) throw new RangeError("Type a message, or a key alone for a tombstone");
        const body = JSON.stringify({ value, key: key || undefined });
        const { offset } = await requestJson(pathOf("records", this.name), { method: "POST", body });
        return `Appended record ${offset}.`;
      }),
    );
    form.addEventListener("keydown", (event) => {
      if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) form.requestSubmit();
    });
  }
}
