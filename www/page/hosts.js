// The upper part of a host's card: its latest append and read.

import { NoRecord, literal } from "./calls.js";
import { element, find } from "./dom.js";
import { front } from "./front.js";
import { Status } from "./status.js";
import { counted, reason } from "./text.js";

/** @typedef {import("../frame.js").LogRecord} LogRecord */
/** @typedef {import("./calls.js").Calls} Calls */
/** @typedef {import("./calls.js").Entered} Entered */
/** @typedef {(message: string) => void} OnFailure is called again, with "", when the message is no longer true */

const NO_RECORD_SHOWN = "Append or read a record to see its bytes.";

export class Host {
  #root;
  #empty;
  #calls;
  /** Settles when the latest call is done. Calls run in order, and do not wait for the other host. */
  #last = Promise.resolve();
  /** Set if the latest call found no record. @type {{ error: NoRecord, onFailure: OnFailure } | undefined} */
  #missing;

  name;
  /** Called with each record that the user has appended or read. @type {(record: LogRecord, action: "append" | "read") => void} */
  onRecord = () => {};
  /** Called when a call has failed. @type {(error: unknown) => void} */
  onError = () => {};

  /**
   * @param {"browser" | "server"} name
   * @param {() => Promise<Calls>} calls waits until the log is open
   */
  constructor(name, calls) {
    this.name = name;
    this.#root = find(front, `[data-host=${name}] .latest`);
    this.#empty = /** @type {HTMLElement} */ (this.#root.cloneNode(true));
    this.#calls = calls;
  }

  /** Removes all results. Those of unfinished calls will not be shown either. */
  clear() {
    const empty = /** @type {HTMLElement} */ (this.#empty.cloneNode(true));
    this.#root.replaceWith(empty);
    this.#root = empty;
    this.#forgetMissing();
  }

  /** Shows the log's last record, without calling `onRecord`. */
  showLast() {
    this.#run(undefined, lastOffset);
  }

  /** Shows a record, without calling `onRecord`. @param {Promise<bigint | undefined>} offset */
  show(offset) {
    this.#run(undefined, () => offset);
  }

  /** Removes the results that a change of the log has outdated. @param {import("./panel.js").Offsets} offsets */
  update({ lowestOffset, nextOffset }) {
    this.#last = this.#last.then(() => {
      const card = this.#root;
      const status = new Status(find(card, ".status"));
      if (nextOffset > (this.#missing?.error.untilOffset ?? nextOffset)) {
        this.#forgetMissing();
        status.say(NO_RECORD_SHOWN);
      }
      const shown = card.dataset["shown"];
      if (shown === undefined || BigInt(shown) >= lowestOffset) return;
      delete card.dataset["shown"];
      find(card, "[data-call=read]").replaceWith(find(this.#empty, "[data-call=read]").cloneNode(true));
      // Keep the error of a later call.
      if (!card.querySelector(".status.failed")) status.say(`Record ${shown} was removed.`);
    });
  }

  /**
   * Appends a record, and reads it back.
   *
   * @param {Entered} record
   * @param {OnFailure} onFailure
   */
  append(record, onFailure) {
    this.#run("append", async (calls, card) => {
      const { call, offset } = await calls.append(record).catch(showFailure(card, "append"));
      showCall(card, "append", call, `offset ${offset}`);
      return offset;
    }, onFailure);
  }

  /**
   * Appends a record several times, and reads the last one back.
   *
   * @param {Entered} record
   * @param {number} times
   * @param {OnFailure} onFailure
   */
  appendMany(record, times, onFailure) {
    this.#run("append", async (calls, card) => {
      const offsets = await calls.appendEach(Array(times).fill(record)).catch(showFailure(card, "append"));
      const last = offsets.reduce((a, b) => (a > b ? a : b));
      showCall(card, "append", ["", counted(times, "record")], `up to offset ${last}`);
      return last;
    }, onFailure);
  }

  /**
   * @param {bigint | undefined} offset undefined for the last record
   * @param {OnFailure} onFailure
   */
  read(offset, onFailure) {
    this.#run("read", async (calls) => {
      if (offset !== undefined) return offset;
      const { lowestOffset, nextOffset } = await calls.offsets();
      if (nextOffset === lowestOffset) throw new NoRecord("The log has no records. Append one first.", nextOffset);
      return nextOffset - 1n;
    }, onFailure);
  }

  /**
   * @param {"append" | "read" | undefined} action
   * @param {(calls: Calls, card: HTMLElement) => Promise<bigint | undefined>} begin returns the offset to read and show
   * @param {OnFailure} [onFailure]
   */
  #run(action, begin, onFailure = () => {}) {
    const card = this.#root;
    const status = new Status(find(card, ".status"));
    const run = async () => {
      this.#forgetMissing();
      const calls = await this.#calls();
      const offset = await begin(calls, card);
      if (offset === undefined) return status.say(NO_RECORD_SHOWN);
      const { call, value, record } = await calls.read(offset).catch(showFailure(card, "read"));
      showCall(card, "read", call, literal(value));
      card.dataset["shown"] = `${offset}`;
      if (action && card === this.#root) this.onRecord(record, action);
      status.say(`Record ${offset} is a frame of ${counted(record.frame.length, "byte")}.`);
    };
    this.#last = this.#last.then(run).catch((error) => {
      if (card !== this.#root) return;
      if (error instanceof NoRecord) this.#missing = { error, onFailure };
      status.say(reason(error), true);
      onFailure(reason(error));
      this.onError(error);
    });
  }

  #forgetMissing() {
    this.#missing?.onFailure("");
    this.#missing = undefined;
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
