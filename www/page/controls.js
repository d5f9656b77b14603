// The forms that append to the hosts and read from them.

import { toBytes } from "../frame.js";
import { control, find, onSubmit } from "./dom.js";
import { Status } from "./status.js";
import { OFFSET_MAX, fromHex, offsetOf, reason } from "./text.js";

/** @typedef {import("./hosts.js").Host} Host */
/** @typedef {import("./hosts.js").OnFailure} OnFailure */

const PLACES = { browser: "In this browser", server: "On the server" };

export class Controls {
  #root;
  /** The status line of each control, with the failures of its latest call. @type {Map<Status, Map<Host, string>>} */
  #failures = new Map();
  #hosts;

  /**
   * @param {HTMLElement} root the element `controls` of index.html
   * @param {Host[]} hosts
   */
  constructor(root, hosts) {
    this.#hosts = hosts;
    this.#root = root;
    const [append, read] = [find(root, "form[name=append]"), find(root, "form[name=read]")];
    onSubmit(append, this.#sender(append, (host, onFailure) => host.append(this.#record(), onFailure)));
    onSubmit(read, this.#sender(read, (host, onFailure) => host.read(this.#offset(), onFailure)));
    const appendMany = this.#sender(find(root, "details"), (host, onFailure) => host.appendMany(this.#record(), 100, onFailure));
    control(root, "hundred").addEventListener("click", appendMany);
  }

  /** Removes the messages of earlier calls. */
  clear() {
    for (const [status, failures] of this.#failures) {
      failures.clear();
      status.say("");
    }
  }

  /** The name of the one host that gets the calls, or "both". */
  get target() {
    return this.#checked("target");
  }

  /**
   * Returns a function that starts a call in each selected host. Invalid input and failures appear beside the control.
   *
   * @param {HTMLElement} parent has the control and its status line
   * @param {(host: Host, onFailure: OnFailure) => void} call
   */
  #sender(parent, call) {
    const status = new Status(find(parent, ".status"));
    return () => {
      this.clear();
      /** @type {Map<Host, string>} */
      const failures = new Map();
      this.#failures.set(status, failures);
      const hosts = this.#hosts.filter(({ name }) => this.target === "both" || this.target === name);
      try {
        for (const host of hosts) {
          call(host, (message) => {
            if (this.#failures.get(status) !== failures) return;
            failures.set(host, message);
            const summary = summaryOf(hosts, failures);
            status.say(summary, summary !== "");
          });
        }
      } catch (error) {
        status.say(reason(error), true);
      }
    };
  }

  #record() {
    const text = control(this.#root, "value").value;
    const value = this.#checked("notation") === "hex" ? fromHex(text) : toBytes(text);
    return { value, key: toBytes(control(this.#root, "key").value) };
  }

  /** Returns undefined for an empty field, which means the last record. */
  #offset() {
    const text = control(this.#root, "offset").value;
    const offset = offsetOf(text);
    if (offset === undefined && text.trim()) throw new RangeError(`An offset is a whole number from 0 to ${OFFSET_MAX}`);
    return offset;
  }

  /** @param {string} name of a group of radio buttons */
  #checked(name) {
    return find(this.#root, `[name=${name}]:checked`).getAttribute("value");
  }
}

/**
 * Returns the hosts' common failure, or else each failure with its host.
 *
 * @param {Host[]} hosts
 * @param {Map<Host, string>} failures
 */
function summaryOf(hosts, failures) {
  const messages = hosts.map((host) => failures.get(host) ?? "");
  if (new Set(messages).size === 1) return messages[0] ?? "";
  return hosts.flatMap(({ name }, n) => (messages[n] ? `${PLACES[name]}: ${messages[n]}` : [])).join(" ");
}
