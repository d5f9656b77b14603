// Shows one log on the page: a form to append, a form to read, and a list of records that follows the log.

import { toBytes } from "../frame.js";
import { copyOf, describeIn, element, find, pause } from "./dom.js";
import { RecordList } from "./records.js";
import { OFFSET_MAX, count, counted, duration, fromHex, offsetOf, reason, size } from "./text.js";

/**
 * The labels and operations that a panel needs for its log.
 *
 * @typedef {object} Subject
 * @property {string} title
 * @property {string} about
 * @property {(record: NewRecord) => Promise<bigint>} append
 * @property {(records: NewRecord[]) => Promise<bigint>} appendEach returns the offset of the first record
 * @property {(from: bigint, bytesMax: number, options?: { waits?: boolean }) => Promise<LogRecord[]>} readBatch
 * @property {() => Promise<Offsets>} offsets
 * @property {() => string | undefined} [whereOpen]
 * @property {(record: LogRecord) => void} onChoose
 * @property {(value: string) => void} [onDurability] only if the user can choose the durability
 * @property {(value: Uint8Array, key: Uint8Array) => string} [appendCommand] returns a shell command for the same
 *   append
 * @property {(offset: bigint) => string} [readCommand] returns a shell command for the same read
 */

/** @typedef {import("../frame.js").LogRecord} LogRecord */
/** @typedef {import("../frame.js").NewRecord} NewRecord */
/** @typedef {{ lowestOffset: bigint, nextOffset: bigint, durableOffset: bigint }} Offsets */

/** The initial value in the form, so that one click is enough to append something. */
const FIRST_VALUE = "hello world";
/** How many of the latest records are shown at first. */
const SHOWN_AT_FIRST = 100n;
const LISTED_BYTES = 64 << 10;
const SCANNED_BYTES = 1 << 20;
/** Longer shell commands are not shown. */
const COMMAND_CHARACTERS_MAX = 160;
const RETRY_MS = 1000;
/** Pause between list updates. Drawing slows appends down, so one update covers many records. */
const DRAWN_MS = 100;
/** How often the panel checks which tab has the files open. */
const WHERE_MS = 500;

export class Panel {
  #subject;
  #section;
  #append;
  #read;
  /** @type {RecordList<LogRecord>} */
  #list;
  /** Settles when the latest action is done. Actions run one after the other, so that their results appear in order. */
  #last = Promise.resolve();
  /** The message that says why the log cannot be followed. @type {string | undefined} */
  #why;
  /** Incremented by `follow` and `stop`. The loop in `#follow` exits when this number changes. */
  #following = 0;

  /**
   * @param {HTMLElement} parent
   * @param {Subject} subject
   */
  constructor(parent, subject) {
    this.#subject = subject;
    this.#section = copyOf("log");
    const heading = find(this.#section, "h2");
    heading.textContent = subject.title;
    heading.id = subject.title.toLowerCase().replaceAll(" ", "-");
    this.#section.setAttribute("aria-labelledby", heading.id);
    find(this.#section, ".about").textContent = subject.about;
    this.#append = /** @type {HTMLFormElement} */ (find(this.#section, "form.append"));
    this.#read = /** @type {HTMLFormElement} */ (find(this.#section, "form.read"));
    if (!subject.onDurability) find(this.#append, ".durability").remove();
    this.#input("value").value = FIRST_VALUE;
    this.#list = new RecordList(find(this.#section, ".records"), `Records: ${subject.title}`, Number(SHOWN_AT_FIRST));
    this.#listen();
    parent.append(this.#section);
    if (subject.whereOpen) setInterval(() => this.#showWhere(), WHERE_MS);
  }

  /** Shows the latest records, and new ones as they are appended. */
  follow() {
    this.#list.clear();
    this.#input("follow").checked = true;
    void this.#follow(++this.#following);
  }

  stop() {
    this.#following++;
  }

  /** Updates the offsets, which other tabs may have changed. */
  look() {
    this.#run(async () => {});
  }

  /** Marks the record whose bytes the page shows. @param {bigint | undefined} offset */
  mark(offset) {
    this.#list.mark(offset);
    if (offset !== undefined) this.#input("offset").value = `${offset}`;
  }

  /** @param {"opening" | "open" | "ended" | "failed"} state @param {string} [why] */
  showState(state, why) {
    const shown = find(this.#section, ".state");
    const where = state === "open" ? this.#subject.whereOpen?.() : undefined;
    shown.textContent = where ?? state;
    shown.dataset["state"] = state;
    if (why) this.#say(why, true);
    // The log works again: remove the message.
    else if (this.#why && find(this.#section, ".status").textContent === this.#why) this.#say("");
    this.#why = why;
  }

  /** Shows which tab has the files open. Called on a timer, because a change of leader fires no event. */
  #showWhere() {
    const shown = find(this.#section, ".state");
    const where = this.#subject.whereOpen?.();
    if (shown.dataset["state"] === "open" && where && shown.textContent !== where) shown.textContent = where;
  }

  #listen() {
    this.#append.addEventListener("submit", (event) => {
      event.preventDefault();
      this.#run(() => this.#appendValue());
    });
    this.#append.addEventListener("keydown", (event) => {
      if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) this.#append.requestSubmit();
    });
    this.#append.addEventListener("change", () => this.#subject.onDurability?.(this.#input("durability").value));
    this.#input("hundred").addEventListener("click", () => this.#run(() => this.#appendHundred()));
    this.#read.addEventListener("submit", (event) => {
      event.preventDefault();
      this.#run(() => this.#readFrom(this.#offset, true));
    });
    this.#input("scan").addEventListener("click", () => this.#run(() => this.#scan()));
    this.#input("follow").addEventListener("change", () => {
      if (this.#input("follow").checked) this.follow();
    });
    this.#list.onChoose = (record) => this.#choose(record);
    this.#list.onBeyond = (offset) => this.#run(() => this.#readFrom(offset, false));
  }

  /** @param {() => Promise<void>} action */
  #run(action) {
    this.#last = this.#last.then(async () => {
      try {
        await action();
      } catch (error) {
        this.#say(reason(error), true);
      }
      await this.#showOffsets().catch(() => {});
    });
  }

  async #appendValue() {
    const { value, key } = this.#entered();
    const offset = await this.#subject.append({ value, key });
    await this.#showOne(offset);
    this.#say(`Appended record ${offset}.`, false, this.#subject.appendCommand?.(value, key));
  }

  async #appendHundred() {
    const { value, key } = this.#entered();
    const began = performance.now();
    const first = await this.#subject.appendEach(Array.from({ length: 100 }, () => ({ value, key })));
    const ms = performance.now() - began;
    await this.#showOne(first + 99n);
    this.#say(`Appended 100 records from offset ${first} on, in ${duration(ms)}.`);
  }

  #entered() {
    const text = this.#input("value").value;
    const value = this.#input("notation").value === "hex" ? fromHex(text) : toBytes(text);
    return { value, key: toBytes(this.#input("key").value) };
  }

  /**
   * @param {bigint} offset
   * @param {boolean} says
   */
  async #readFrom(offset, says) {
    const records = await this.#subject.readBatch(offset, LISTED_BYTES);
    const [record] = records;
    if (!record) throw new RangeError(`There is no record ${offset} yet; the log ends before it`);
    // Stop following the log, so that new records do not displace the requested ones.
    this.#input("follow").checked = false;
    this.#list.show(records);
    this.#choose(record);
    this.#list.mark(record.offset);
    if (says) this.#say(`Read record ${record.offset}.`, false, this.#subject.readCommand?.(record.offset));
  }

  async #scan() {
    const { lowestOffset, nextOffset } = await this.#subject.offsets();
    const began = performance.now();
    let [records, bytes] = [0, 0];
    for (let from = lowestOffset; from < nextOffset; ) {
      const batch = await this.#subject.readBatch(from, SCANNED_BYTES);
      const last = batch.at(-1);
      if (!last) break;
      records += batch.length;
      for (const { frame } of batch) bytes += frame.length;
      from = last.offset + 1n;
    }
    const ms = performance.now() - began;
    const speed = records ? `: ${count((records * 1000) / Math.max(ms, 0.1))} a second` : "";
    this.#say(`Scanned ${counted(records, "record")}, ${size(bytes)}, in ${duration(ms)}${speed}.`);
  }

  /** @param {bigint} offset */
  async #showOne(offset) {
    const [record] = await this.#subject.readBatch(offset, 1);
    if (record) this.#choose(record);
  }

  /** @param {LogRecord} record */
  #choose(record) {
    this.#input("offset").value = `${record.offset}`;
    this.#list.mark(record.offset);
    this.#subject.onChoose(record);
  }

  /**
   * Updates the offsets and the list as the log grows, until `follow` is called again. Leaves the list as it is while
   * the user has turned following off.
   *
   * @param {number} following
   */
  async #follow(following) {
    /** @type {bigint | undefined} */
    let next;
    while (following === this.#following) {
      try {
        const { lowestOffset, nextOffset } = await this.#showOffsets();
        let isAnew = false;
        if (!this.#input("follow").checked) {
          next = nextOffset;
        } else if (next === undefined || next > nextOffset) {
          next = nextOffset - lowestOffset > SHOWN_AT_FIRST ? nextOffset - SHOWN_AT_FIRST : lowestOffset;
          isAnew = true;
        }
        // If there are records to show, the state becomes "open" only after they are shown, below.
        if (next === nextOffset) {
          if (isAnew) this.#list.clear();
          this.showState("open");
        }
        /** @type {LogRecord[]} */
        const records = await this.#subject.readBatch(next, LISTED_BYTES, { waits: true });
        if (following !== this.#following) return;
        if (this.#input("follow").checked) {
          if (isAnew) this.#list.clear();
          this.#list.add(records);
          this.#list.toEnd();
        }
        this.showState("open");
        next = (records.at(-1)?.offset ?? next - 1n) + 1n;
        await pause(DRAWN_MS);
      } catch (error) {
        if (following !== this.#following) return;
        next = undefined;
        this.showState("failed", reason(error));
        await pause(RETRY_MS);
      }
    }
  }

  get #offset() {
    const offset = offsetOf(this.#input("offset").value);
    if (offset === undefined) throw new RangeError(`An offset is a whole number from 0 to ${OFFSET_MAX}`);
    return offset;
  }

  async #showOffsets() {
    const offsets = await this.#subject.offsets();
    const { lowestOffset, nextOffset, durableOffset } = offsets;
    describeIn(find(this.#section, ".offsets"), [
      ["lowest", `${lowestOffset}`],
      ["next", `${nextOffset}`],
      ["durable", `${durableOffset}`],
    ]);
    this.#showWhere();
    return offsets;
  }

  /**
   * @param {string} message
   * @param {boolean} [isFailure]
   * @param {string} [command]
   */
  #say(message, isFailure = false, command) {
    const status = find(this.#section, ".status");
    status.classList.toggle("failed", isFailure);
    status.replaceChildren(message);
    if (command && command.length <= COMMAND_CHARACTERS_MAX) {
      status.append(" The same in a shell: ", element("code", {}, command));
    }
  }

  /**
   * @param {string} name
   * @returns {HTMLInputElement} may actually be a button or a group of radio buttons
   */
  #input(name) {
    const input = this.#append.elements.namedItem(name) ?? this.#read.elements.namedItem(name);
    return /** @type {HTMLInputElement} */ (input);
  }
}
