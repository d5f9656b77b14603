// Shows the streams of the server, its logs with names: a list of all, a form to create one, and the chosen one.

import { LENGTH_BYTES, decodeFrame, toBytes } from "../frame.js";
import { describeIn, element, find } from "./dom.js";
import { RecordList } from "./records.js";
import { ServerError } from "./server.js";
import { count, hex, reason, size, textOf, timeOf } from "./text.js";

/** @typedef {import("../frame.js").Bytes} Bytes */
/** @typedef {import("../frame.js").LogRecord} LogRecord */

/**
 * A stream in the server's list. The server does not know the next offset, nor whether the stream is closed, until a
 * client uses the stream.
 *
 * @typedef {{ name: string, content_type: string, next_offset?: number, is_closed: boolean, waiting: number }} Listed
 */

/** @typedef {{ reader: string, offset: number, told_ms: number, lag: number }} Reader */

/** Pause between two updates of the list of streams. */
const LISTED_MS = 3000;
/** How long the server may wait for a new record before it answers. The readers of a stream are updated as often. */
const WAIT_MS = 3000;
const RETRY_MS = 1000;
/** Pause between two updates of the list of records, so that many records share one. */
const DRAWN_MS = 100;
/** How many of the latest records are shown at first. */
const SHOWN_AT_FIRST = 20;
const UNKNOWN = "–";

/** The part of the page that lists the streams. */
export class Streams {
  #section;
  #create;
  #body;
  #status;
  #onChoose;
  /** @type {Listed[]} */
  #listed = [];
  /** @type {Stream | undefined} */
  #chosen;
  /** Settles when the latest update of the list is done. @type {Promise<unknown>} */
  #listing = Promise.resolve();

  /**
   * @param {HTMLElement} section
   * @param {(stream: string, record: LogRecord) => void} onChoose called with the record that the user chose, and the
   *   name of its stream
   */
  constructor(section, onChoose) {
    this.#section = section;
    this.#create = /** @type {HTMLFormElement} */ (find(section, "form.create"));
    this.#body = /** @type {HTMLTableSectionElement} */ (find(section, ".listed tbody"));
    this.#status = new Status(find(section, ".status"));
    this.#onChoose = onChoose;
    this.#create.addEventListener("submit", (event) => {
      event.preventDefault();
      void this.#status.tell(() => this.#createStream());
    });
    this.#body.addEventListener("change", ({ target }) => this.#choose(/** @type {HTMLInputElement} */ (target).value));
    void this.#follow();
  }

  /** Marks no record as the one whose bytes the page shows. */
  unmark() {
    this.#chosen?.unmark();
  }

  /** Updates the list for as long as the page is open. */
  async #follow() {
    for (;;) {
      await visible();
      await this.#status.watch(() => this.#list());
      await pause(LISTED_MS);
    }
  }

  /** Updates the list. Updates take turns, so that the caller finds in it what it did before the call. */
  #list() {
    const updated = this.#listing.then(() => this.#update());
    this.#listing = updated.catch(() => {});
    return updated;
  }

  async #update() {
    /** @type {{ streams: Listed[] }} */
    const { streams } = await (await request("streams")).json();
    this.#listed = streams;
    this.#show();
    const chosen = this.#chosen;
    if (!chosen || streams.some((stream) => chosen.is(stream))) return;
    this.#choose(undefined);
    this.#status.say(`The log ${shown(chosen.name)} was removed.`);
  }

  /** Updates the rows in place, so that the focus stays, and a click works during an update. */
  #show() {
    const rows = new Map([...this.#body.rows].map((row) => [radioIn(row).value, row]));
    const names = new Set(this.#listed.map(({ name }) => name));
    for (const [name, row] of rows) if (!names.has(name)) row.remove();
    this.#listed.forEach((stream, index) => {
      const row = rows.get(stream.name) ?? rowOf(stream.name);
      // The server sorts the streams by name, so rows never change places.
      if (!row.isConnected) this.#body.insertBefore(row, this.#body.rows[index] ?? null);
      const isKnown = stream.next_offset !== undefined;
      const facts = [
        breakable(stream.content_type),
        [isKnown ? `${stream.next_offset}` : UNKNOWN],
        [isKnown ? (stream.is_closed ? "yes" : "no") : UNKNOWN],
        [count(stream.waiting)],
      ];
      facts.forEach((fact, at) => row.cells[at + 1]?.replaceChildren(...fact));
    });
    find(this.#section, ".listed").hidden = this.#listed.length === 0;
    find(this.#section, ".empty").hidden = this.#listed.length > 0;
    this.#showHint();
  }

  #showHint() {
    find(this.#section, ".hint").hidden = this.#listed.length === 0 || this.#chosen !== undefined;
  }

  /** @param {string | undefined} name */
  #choose(name) {
    this.#chosen?.close();
    const stream = this.#listed.find((stream) => stream.name === name);
    this.#chosen = stream && new Stream(stream, (record) => this.#onChoose(shown(stream.name), record));
    find(this.#section, ".chosen-log").replaceChildren(...(this.#chosen ? [this.#chosen.root] : []));
    this.#showHint();
  }

  async #createStream() {
    const input = /** @type {HTMLInputElement} */ (this.#create.elements.namedItem("name"));
    const type = /** @type {RadioNodeList} */ (this.#create.elements.namedItem("type"));
    const name = input.value;
    const { status } = await request(pathOf("stream", name), { method: "PUT", headers: { "content-type": type.value } });
    input.value = "";
    await this.#list();
    const row = [...this.#body.rows].find((row) => radioIn(row).value === name);
    if (row) radioIn(row).click();
    return status === 201 ? `Created the log ${shown(name)}.` : `There is a log ${shown(name)} of this type already.`;
  }
}

/** The part of the page that shows the chosen stream. Follows it until it is closed. */
class Stream {
  #listed;
  #list;
  #records;
  #status;
  #closed = new AbortController();

  /**
   * @param {Listed} listed
   * @param {(record: LogRecord) => void} onChoose
   */
  constructor(listed, onChoose) {
    this.#listed = listed;
    this.root = copyOf("stream", ".stream");
    find(this.root, "h3").textContent = shown(listed.name);
    this.#records = copyOf("log", ".records");
    find(this.root, "form").after(this.#records);
    this.#list = new RecordList(this.#records, `Records: ${shown(listed.name)}`);
    this.#list.onChoose = onChoose;
    this.#status = new Status(find(this.root, ".status"));
    this.#listen();
    void this.#follow();
  }

  get name() {
    return this.#listed.name;
  }

  /** Returns whether a stream in the list is this one, and not a later one with its name. @param {Listed} listed */
  is({ name, content_type }) {
    return name === this.name && content_type === this.#listed.content_type;
  }

  close() {
    this.#closed.abort();
  }

  unmark() {
    this.#list.mark(undefined);
  }

  #listen() {
    const form = /** @type {HTMLFormElement} */ (find(this.root, "form"));
    const message = /** @type {HTMLTextAreaElement} */ (form.elements.namedItem("message"));
    // One click is enough to append something.
    message.value = this.#listed.content_type.startsWith("application/json") ? '{"hello": "world"}' : "hello world";
    form.addEventListener("submit", (event) => {
      event.preventDefault();
      void this.#status.tell(async () => {
        await request(pathOf("stream", this.name), {
          method: "POST",
          headers: { "content-type": this.#listed.content_type },
          body: new Blob([message.value]),
        });
        return "Appended.";
      });
    });
    form.addEventListener("keydown", (event) => {
      if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) form.requestSubmit();
    });
  }

  async #follow() {
    const { signal } = this.#closed;
    /** @type {bigint | undefined} */
    let next;
    while (!signal.aborted) {
      await visible();
      const isFollowed = await this.#status.watch(async () => {
        const start = next === undefined ? `last=${SHOWN_AT_FIRST}` : `from=${next}&wait_ms=${WAIT_MS}`;
        const began = performance.now();
        const read = await readRecords(this.name, start, signal);
        await this.#showInfo();
        if (signal.aborted) return;
        this.#add(read.records, next === undefined);
        // If the stream is closed the server does not wait, so the page does.
        if (next === read.next) await pause(WAIT_MS - (performance.now() - began));
        next = read.next;
      }, signal);
      // After a failure begin again: the log may have been cut.
      if (!isFollowed) next = undefined;
      await pause(isFollowed ? DRAWN_MS : RETRY_MS);
    }
  }

  /**
   * @param {LogRecord[]} records
   * @param {boolean} isAnew whether to remove the records that are in the list
   */
  #add(records, isAnew) {
    const { scrollTop, clientHeight, scrollHeight } = this.#records;
    const isAtEnd = scrollTop + clientHeight >= scrollHeight - 1;
    if (isAnew) this.#list.show(records);
    else this.#list.add(records);
    // Leave the list where it is if the user has scrolled up.
    if (isAnew || isAtEnd) this.#list.toEnd();
  }

  async #showInfo() {
    /** @type {{ lowest_offset: number, next_offset: number, segments: { store_bytes: number }[], readers: Reader[] }} */
    const info = await (await request(pathOf("info", this.name), { signal: this.#closed.signal })).json();
    describeIn(find(this.root, ".offsets"), [
      ["lowest", `${info.lowest_offset}`],
      ["next", `${info.next_offset}`],
      ["size", size(info.segments.reduce((bytes, segment) => bytes + segment.store_bytes, 0))],
    ]);
    find(this.root, ".readers").hidden = info.readers.length === 0;
    find(this.root, ".unread").hidden = info.readers.length > 0;
    find(this.root, ".readers tbody").replaceChildren(
      ...info.readers.map(({ reader, offset, lag, told_ms }) =>
        element(
          "tr",
          {},
          element("th", { scope: "row" }, shown(reader)),
          element("td", { class: "number" }, `${offset}`),
          element("td", { class: "number" }, count(lag)),
          element("td", { class: "time" }, timeOf(told_ms)),
        ),
      ),
    );
  }
}

/** The line that says what an action did, or why the page cannot show the server's present state. */
class Status {
  #line;
  /** The message that says why the present state cannot be shown. @type {string | undefined} */
  #why;

  /** @param {HTMLElement} line */
  constructor(line) {
    this.#line = line;
  }

  /**
   * @param {string} message
   * @param {boolean} [isFailure]
   */
  say(message, isFailure = false) {
    this.#line.classList.toggle("failed", isFailure);
    this.#line.textContent = message;
  }

  /** Runs an action of the user, and says what it returns or why it failed. @param {() => Promise<string>} action */
  async tell(action) {
    try {
      this.say(await action());
    } catch (error) {
      this.say(reason(error), true);
    }
  }

  /**
   * Runs a function that shows the server's present state. Says why it failed, until a later call succeeds.
   *
   * @param {() => Promise<void>} show
   * @param {AbortSignal} [signal] ends the function; this is no failure
   * @returns {Promise<boolean>} whether it succeeded
   */
  async watch(show, signal) {
    try {
      await show();
      if (this.#why && this.#line.textContent === this.#why) this.say("");
      this.#why = undefined;
      return true;
    } catch (error) {
      if (signal?.aborted) return false;
      // A failure that lasts is said once, so that it does not replace the result of an action again and again.
      if (this.#why !== reason(error)) this.say(reason(error), true);
      this.#why = reason(error);
      return false;
    }
  }
}

/**
 * Reads records of a stream, and returns them with the offset after them.
 *
 * @param {string} name
 * @param {string} start the parameters that say where to begin
 * @param {AbortSignal} signal
 */
async function readRecords(name, start, signal) {
  const response = await request(`${pathOf("records", name)}?${start}`, { signal });
  const bytes = /** @type {Bytes} */ (new Uint8Array(await response.arrayBuffer()));
  // Only an answer without records has this header.
  let next = BigInt(response.headers.get("next-offset") ?? 0);
  const records = [];
  for (let at = 0; at < bytes.length; ) {
    const end = at + LENGTH_BYTES + Number(new DataView(bytes.buffer).getBigUint64(at));
    const record = decodeFrame(bytes.subarray(at, end));
    // The last frame may be a gap, so gaps count for the next offset.
    if (!record.isGap) records.push(record);
    next = record.offset + 1n;
    at = end;
  }
  return { records, next };
}

/**
 * Sends a request to the server's API.
 *
 * @param {string} path
 * @param {RequestInit} [options]
 * @returns {Promise<Response>}
 * @throws {ServerError}
 */
async function request(path, options) {
  const response = await fetch(`v1/${path}`, { cache: "no-store", ...options }).catch(() => {
    throw new ServerError(0, "the server does not answer");
  });
  if (response.ok) return response;
  // An answer that comes from a proxy may be something other than JSON.
  const { error } = await response.json().catch(() => ({}));
  throw new ServerError(response.status, error ?? "the server gives no reason");
}

/**
 * Returns the path of a stream in the server's API.
 *
 * @param {"stream" | "records" | "info"} route
 * @param {string} name
 * @throws {RangeError} if a browser cannot request the path
 */
function pathOf(route, name) {
  const parts = name.split("/");
  // Browsers resolve these parts, and the request would be for another stream.
  if (parts.some((part) => part === "." || part === "..")) {
    throw new RangeError("Between slashes, a name cannot be only “.” or “..” in a browser; choose another name");
  }
  return `${route}/${parts.map(encodeURIComponent).join("/")}`;
}

/** Returns a name as text, or as hex digits if it has control characters. @param {string} name */
function shown(name) {
  const bytes = toBytes(name);
  return textOf(bytes) ?? hex(bytes);
}

/** Returns text that may also be broken after each slash. @param {string} text */
function breakable(text) {
  return text.split("/").flatMap((part, at) => (at === 0 ? [part] : ["/", element("wbr", {}), part]));
}

/** @param {string} name */
function rowOf(name) {
  const radio = element("input", { type: "radio", name: "stream", value: name });
  return /** @type {HTMLTableRowElement} */ (
    element(
      "tr",
      {},
      element("th", { scope: "row" }, element("label", {}, radio, element("span", {}, ...breakable(shown(name))))),
      element("td", {}),
      element("td", { class: "number" }),
      element("td", {}),
      element("td", { class: "number" }),
    )
  );
}

/** @param {HTMLTableRowElement} row */
function radioIn(row) {
  return /** @type {HTMLInputElement} */ (find(row, "input"));
}

/**
 * Returns a copy of an element in a template of index.html.
 *
 * @param {string} template
 * @param {string} selector
 */
function copyOf(template, selector) {
  const { content } = /** @type {HTMLTemplateElement} */ (document.getElementById(template));
  return /** @type {HTMLElement} */ (document.importNode(find(content, selector), true));
}

/** Waits until the page is visible. */
async function visible() {
  while (document.hidden) {
    await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
  }
}

/** @param {number} ms */
function pause(ms) {
  return new Promise((resolve) => setTimeout(resolve, ms));
}
