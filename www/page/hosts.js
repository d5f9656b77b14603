// A host's card on the first screen: its latest append and read, and the bytes of the record.

import { literal } from "./calls.js";
import { element, find } from "./dom.js";
import { front } from "./front.js";
import { Status } from "./status.js";
import { counted, hex } from "./text.js";

/** @typedef {import("../frame.js").LogRecord} LogRecord */
/** @typedef {import("./calls.js").Calls} Calls */
/** @typedef {import("./calls.js").Entered} Entered */

/** Longer fields are truncated for display. */
const FIELD_BYTES_MAX = 64;

export class Host {
  #root;
  #empty;
  #calls;
  /** Settles when the latest call is done. Calls run in order, and do not wait for the other host. */
  #last = Promise.resolve();

  name;
  /** Called with each record that the user has appended or read. @type {(record: LogRecord, action: "append" | "read") => void} */
  onRecord = () => {};
  /** Called when the user reads an offset, before the result is known. @type {(offset: bigint) => void} */
  onRead = () => {};

  /**
   * @param {"browser" | "server"} name
   * @param {() => Promise<Calls>} calls waits until the log is open
   */
  constructor(name, calls) {
    this.name = name;
    this.#root = find(front, `[data-host=${name}]`);
    this.#empty = /** @type {HTMLElement} */ (this.#root.cloneNode(true));
    this.#calls = calls;
  }

  /** Removes all results. Those of unfinished calls will not be shown either. */
  clear() {
    const empty = /** @type {HTMLElement} */ (this.#empty.cloneNode(true));
    this.#root.replaceWith(empty);
    this.#root = empty;
  }

  /** Shows the log's last record, without calling `onRecord`. */
  showLast() {
    this.#run(undefined, lastOffset);
  }

  /** Shows a record, without calling `onRecord`. @param {Promise<bigint | undefined>} offset */
  show(offset) {
    this.#run(undefined, () => offset);
  }

  /** Stops showing the record if the log now begins after it. @param {bigint} lowestOffset */
  removeBelow(lowestOffset) {
    this.#last = this.#last.then(() => {
      const card = this.#root;
      const shown = card.dataset["shown"];
      if (shown === undefined || BigInt(shown) >= lowestOffset) return;
      delete card.dataset["shown"];
      for (const part of ["[data-call=read]", "dl"]) find(card, part).replaceChildren(...find(this.#empty, part).cloneNode(true).childNodes);
      // Keep the error of a later call.
      if (!card.querySelector(".status.failed")) new Status(find(card, ".status")).say(`Record ${shown} was removed with its segment.`);
    });
  }

  /** Appends a record, and reads it back. @param {Entered} record */
  append(record) {
    this.#run("append", async (calls, card) => {
      const { call, offset } = await calls.append(record).catch(showFailure(card, "append"));
      showCall(card, "append", call, `offset ${offset}`);
      return offset;
    });
  }

  /**
   * Appends a record several times, and reads the last one back.
   *
   * @param {Entered} record
   * @param {number} times
   */
  appendMany(record, times) {
    this.#run("append", async (calls, card) => {
      const offsets = await calls.appendEach(Array(times).fill(record)).catch(showFailure(card, "append"));
      const last = offsets.reduce((a, b) => (a > b ? a : b));
      showCall(card, "append", ["", counted(times, "record")], `up to offset ${last}`);
      return last;
    });
  }

  /** @param {bigint | undefined} offset undefined for the last record */
  read(offset) {
    this.#run("read", async (calls) => offset ?? lastOffset(calls));
  }

  /**
   * @param {"append" | "read" | undefined} action
   * @param {(calls: Calls, card: HTMLElement) => Promise<bigint | undefined>} begin returns the offset to read and show
   */
  #run(action, begin) {
    const card = this.#root;
    const run = async () => {
      const calls = await this.#calls();
      const offset = await begin(calls, card);
      if (offset === undefined && action) throw new RangeError("This log has no records; append one first");
      if (offset === undefined) return "Append or read a record to see its bytes.";
      if (action === "read") this.onRead(offset);
      const { call, value, record } = await calls.read(offset).catch(showFailure(card, "read"));
      showCall(card, "read", call, literal(value));
      find(card, "dl").replaceChildren(...fieldsOf(record));
      card.dataset["shown"] = `${offset}`;
      if (action && card === this.#root) this.onRecord(record, action);
      return `Record ${offset} is a frame of ${counted(record.frame.length, "byte")}:`;
    };
    this.#last = this.#last.then(() => new Status(find(card, ".status")).tell(run));
  }
}

/** @param {Calls} calls */
async function lastOffset(calls) {
  const { lowestOffset, nextOffset } = await calls.offsets();
  return nextOffset > lowestOffset ? nextOffset - 1n : undefined;
}

/**
 * @param {HTMLElement} card
 * @param {"append" | "read"} line
 * @param {import("./calls.js").Call} call
 * @param {string} result
 */
function showCall(card, line, [name, argument], result) {
  const call = element("span", {}, element("b", {}, name), argument);
  find(card, `[data-call=${line}]`).replaceChildren(call, " → ", element("samp", {}, result));
}

/**
 * Returns an error handler that removes the previous call from the card, and throws the error again.
 *
 * @param {HTMLElement} card
 * @param {"append" | "read"} line
 * @returns {(error: unknown) => never}
 */
function showFailure(card, line) {
  return (error) => {
    find(card, `[data-call=${line}]`).replaceChildren(element("i", {}, `Could not ${line}`));
    throw error;
  };
}

/** @param {LogRecord} record */
function fieldsOf({ parts, frame }) {
  return parts.map(({ field, start, end }) => {
    const digits = hex(frame.subarray(start, Math.min(end, start + FIELD_BYTES_MAX))).replace(/..(?!$)/g, "$& ");
    const shown = element("span", {}, end - start > FIELD_BYTES_MAX ? `${digits} …` : digits);
    return element("div", { "data-field": field }, element("dt", {}, field), element("dd", {}, shown));
  });
}
