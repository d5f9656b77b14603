// The top of the view "The log": one form that appends and reads in both hosts, and each host's results and bytes.

import { toBytes } from "../frame.js";
import { control, element, find } from "./dom.js";
import { Status } from "./status.js";
import { OFFSET_MAX, counted, hex, offsetOf, size, textOf } from "./text.js";

/** @typedef {Pick<import("./panel.js").Subject, "append" | "readBatch" | "offsets">} Log */

/** Longer fields are truncated for display. */
const FIELD_BYTES_MAX = 64;

/**
 * Enables the forms until `signal` is aborted.
 *
 * @param {HTMLElement} root the element `front` of index.html
 * @param {Record<"browser" | "server", () => Promise<Log>>} logs each waits until its log is open
 * @param {AbortSignal} signal
 */
export function showHosts(root, logs, signal) {
  const hosts = Object.entries(logs).map(([name, log]) => new Host(find(root, `[data-host=${name}]`), log, signal));
  for (const call of /** @type {const} */ (["append", "read"])) {
    const form = find(root, `form[name=${call}]`);
    const submit = (/** @type {Event} */ event) => {
      event.preventDefault();
      for (const host of hosts) host[call](control(form, "argument").value);
    };
    form.addEventListener("submit", submit, { signal });
    find(form, "button").removeAttribute("disabled");
  }
}

class Host {
  #root;
  #log;
  /** Settles when the latest call is done. Calls run in order, and do not wait for the other host. */
  #last = Promise.resolve();

  /**
   * @param {HTMLElement} root
   * @param {() => Promise<Log>} log
   * @param {AbortSignal} signal
   */
  constructor(root, log, signal) {
    this.#root = root;
    this.#log = log;
    // Forget the results, because the next login may lack the right to read them.
    const empty = root.cloneNode(true);
    signal.addEventListener("abort", () => root.replaceWith(empty));
    this.read("");
  }

  /** Appends a record, and reads it back. @param {string} text */
  append(text) {
    this.#run(async (log) => {
      const value = toBytes(text);
      const offset = await log.append({ value });
      this.#showCall("append", literal(value), `offset ${offset}`);
      return this.#read(log, offset);
    });
  }

  /** @param {string} text an offset, or empty for the last record */
  read(text) {
    this.#run(async (log) => {
      if (text.trim() === "") {
        const { lowestOffset, nextOffset } = await log.offsets();
        return nextOffset > lowestOffset ? this.#read(log, nextOffset - 1n) : "No records yet. Append one to see its bytes.";
      }
      const offset = offsetOf(text);
      if (offset === undefined) throw new RangeError(`An offset is a whole number from 0 to ${OFFSET_MAX}`);
      return this.#read(log, offset);
    });
  }

  /** @param {(log: Log) => Promise<string>} call returns the new status */
  #run(call) {
    const status = new Status(find(this.#root, ".status"));
    this.#last = this.#last.then(() => status.tell(() => this.#log().then(call)));
  }

  /**
   * @param {Log} log
   * @param {bigint} offset
   */
  async #read(log, offset) {
    const [record] = await log.readBatch(offset, 1);
    if (record?.offset !== offset) throw new RangeError(`This log has no record ${offset}`);
    this.#showCall("read", `${offset}`, literal(record.value));
    const rows = record.parts.map(({ field, start, end }) => {
      const digits = hex(record.frame.subarray(start, Math.min(end, start + FIELD_BYTES_MAX))).replace(/..(?!$)/g, "$& ");
      const shown = element("span", {}, end - start > FIELD_BYTES_MAX ? `${digits} …` : digits);
      return element("div", { "data-field": field }, element("dt", {}, field), element("dd", {}, shown));
    });
    find(this.#root, "dl").replaceChildren(...rows);
    return `Record ${offset} is a frame of ${counted(record.frame.length, "byte")}:`;
  }

  /**
   * @param {string} name
   * @param {string} argument
   * @param {string} result
   */
  #showCall(name, argument, result) {
    const call = element("span", {}, element("b", {}, name), `(${argument})`);
    find(this.#root, `[data-call=${name}]`).replaceChildren(call, " → ", element("samp", {}, result));
  }
}

/** Returns a value as quoted text, or its size if it is binary. @param {Uint8Array} value */
function literal(value) {
  const isCut = value.length > FIELD_BYTES_MAX;
  const text = textOf(value.subarray(0, FIELD_BYTES_MAX), isCut);
  return text === undefined ? size(value.length) : JSON.stringify(isCut ? `${text}…` : text);
}
