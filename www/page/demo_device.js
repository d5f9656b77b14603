// One device of the demo: a shopping list with its own replica. A record's key is an item's text, and its value says
// whether the item is done.

import { Replica } from "../src/replica.js";
import { control, copyOf, element, find, onSubmit, setText } from "./dom.js";
import { SERVER_URL, pathOf } from "./server.js";
import { session } from "./session.js";
import { Status } from "./status.js";
import { count, reason } from "./text.js";

/** @typedef {Map<string, { done: boolean, isPending: boolean }>} Items */

/** The list with which the demo begins. @type {Items} */
const FIRST_ITEMS = new Map(Object.entries({ bread: true, coffee: false, lemons: false }).map(([key, done]) => [key, { done, isPending: false }]));

export class Device {
  root = copyOf("device");
  name;
  #status = new Status(find(this.root, ".status"));
  #switch = control(this.root, "network");
  /** @type {Replica | undefined} */
  #replica;
  /** Functions that unsubscribe from the replica. @type {(() => void)[]} */
  #stops = [];
  /** @type {Items} */
  #items = new Map();

  /** Called when the user has flipped the switch for the network. @type {(isOnline: boolean) => void} */
  onSwitch = () => {};
  /** Called with the offsets that the server has given this device's records. @type {(offsets: bigint[]) => void} */
  onConfirmed = () => {};

  /** @param {string} name */
  constructor(name) {
    const { root } = this;
    this.name = name;
    root.dataset["device"] = root.ariaLabel = find(root, "h3").textContent = name;
    this.#switch.addEventListener("change", () => this.onSwitch(this.#switch.checked));
    const input = control(root, "item");
    onSubmit(find(root, "form"), () => {
      const key = input.value.trim();
      input.value = "";
      if (key) void this.#write((list) => list.append({ done: false }, { key }));
    });
    this.#showClosed();
  }

  /** Opens the device's replica of a stream, without a network. @param {string} stream */
  async open(stream) {
    this.#draw(new Map());
    setText(find(this.root, ".state"), "opening");
    const replica = await Replica.open(urlOf(stream), { user: this.#user, online: false, token: session.token });
    this.#replica = replica;
    this.#stops = [
      replica.watch(reduce, /** @type {Items} */ (new Map()), (items) => this.#draw(items), { copy: (items) => new Map(items) }),
      replica.subscribe(({ confirmed }) => this.onConfirmed(confirmed.flatMap(({ isMine, offset }) => (isMine && offset !== undefined ? [offset] : [])))),
      replica.onStatus(() => this.#drawStatus()),
    ];
  }

  async addFirstItems() {
    await this.#replica?.appendBatch([...FIRST_ITEMS].map(([key, { done }]) => ({ key, value: { done } })));
  }

  /** Connects or disconnects the replica, and enables editing. @param {boolean} isOnline */
  run(isOnline) {
    if (!this.#replica) return;
    this.#switch.checked = isOnline;
    if (isOnline) this.#replica.connect();
    else this.#replica.disconnect();
    find(this.root, "fieldset").removeAttribute("disabled");
    this.#drawStatus();
  }

  async close() {
    const replica = this.#replica;
    this.#replica = undefined;
    for (const stop of this.#stops.splice(0)) stop();
    this.#showClosed();
    await replica?.close();
  }

  /** Removes the device's replica of a stream from the browser. @param {string} stream */
  async remove(stream) {
    await Replica.remove(urlOf(stream), { user: this.#user });
  }

  /** Gives each device its own user, so that the devices share neither files nor a connection. */
  get #user() {
    return `demo ${this.name}`;
  }

  /** @param {(list: Replica) => Promise<unknown>} change */
  async #write(change) {
    try {
      if (this.#replica) await change(this.#replica);
      this.#status.say("");
    } catch (error) {
      this.#status.say(reason(error), true);
      // Redraw the list, to revert a checkbox whose change failed.
      find(this.root, "ul").replaceChildren();
      this.#draw(this.#items);
    }
  }

  #showClosed() {
    find(this.root, "fieldset").setAttribute("disabled", "");
    this.#switch.checked = true;
    this.#status.say("");
    this.#draw(FIRST_ITEMS);
    this.#drawStatus();
  }

  #drawStatus() {
    const { state, pending = 0, error } = this.#replica?.status ?? {};
    this.root.dataset["state"] = state ?? "closed";
    setText(find(this.root, ".state"), state ? state.replace("-", " ") : "not started");
    setText(find(this.root, ".outbox"), state ? `${count(pending)} pending` : "");
    find(this.root, ".outbox").classList.toggle("pending", pending > 0);
    setText(find(this.root, ".problem"), error && this.#switch.checked && state !== "live" ? reason(error) : "");
  }

  /** Updates the rows in place, so that the focus stays. @param {Items} items */
  #draw(items) {
    this.#items = items;
    const list = find(this.root, "ul");
    const rows = new Map([...list.querySelectorAll("li")].map((row) => [row.dataset["key"] ?? "", row]));
    for (const [key, row] of rows) {
      if (items.has(key)) continue;
      if (row.contains(document.activeElement)) list.focus();
      row.remove();
    }
    // Sort by text, because a compaction changes the order in which keys first appear.
    [...items].sort(([a], [b]) => a.localeCompare(b) || (a < b ? -1 : 1)).forEach(([key, { done, isPending }], at) => {
      const row = rows.get(key) ?? list.insertBefore(this.#rowOf(key), list.children[at] ?? null);
      // Do not reset a checkbox that was just ticked while its record is still being saved.
      if (row.dataset["done"] !== `${done}`) control(row, "done").checked = done;
      row.dataset["done"] = `${done}`;
      find(row, ".pending").hidden = !isPending;
    });
  }

  /** @param {string} key */
  #rowOf(key) {
    const box = /** @type {HTMLInputElement} */ (element("input", { type: "checkbox", name: "done" }));
    const remove = element("button", { type: "button", "aria-label": `Delete ${key}` }, "×");
    box.addEventListener("change", () => this.#write((list) => list.append({ done: box.checked }, { key })));
    remove.addEventListener("click", () => this.#write((list) => list.delete(key)));
    const label = element("label", {}, box, element("bdi", {}, key));
    return element("li", { "data-key": key }, label, element("span", { class: "pending" }, "pending"), remove);
  }
}

/**
 * @param {Items} items
 * @param {{ key?: string | undefined, value?: any, isPending: boolean }} entry may have any value
 * @returns {Items}
 */
function reduce(items, { key, value, isPending }) {
  if (key !== undefined && value === undefined) items.delete(key);
  else if (key !== undefined) items.set(key, { done: value?.done === true, isPending });
  return items;
}

/** @param {string} stream */
function urlOf(stream) {
  return SERVER_URL + pathOf("stream", stream);
}
