// The forms that append to the hosts and read from them.

import { toBytes } from "../frame.js";
import { control, find, onSubmit } from "./dom.js";
import { Status } from "./status.js";
import { OFFSET_MAX, fromHex, offsetOf } from "./text.js";

/** @typedef {import("./hosts.js").Host} Host */

export class Controls {
  #root;
  #status;
  #hosts;

  /**
   * @param {HTMLElement} root the element `controls` of index.html
   * @param {Host[]} hosts
   */
  constructor(root, hosts) {
    this.#hosts = hosts;
    this.#root = root;
    this.#status = new Status(find(root, ".status"));
    onSubmit(find(root, "form[name=append]"), () => this.#send((host) => host.append(this.#record())));
    onSubmit(find(root, "form[name=read]"), () => this.#send((host) => host.read(this.#offset())));
    control(root, "hundred").addEventListener("click", () => this.#send((host) => host.appendMany(this.#record(), 100)));
  }

  /** The name of the one host that gets the calls, or "both". */
  get target() {
    return this.#checked("target");
  }

  /** Starts a call in each selected host, or says why the input is invalid. @param {(host: Host) => void} call */
  #send(call) {
    void this.#status.tell(async () => {
      for (const host of this.#hosts) if (this.target === "both" || this.target === host.name) call(host);
      return "";
    });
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
