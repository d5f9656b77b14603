// The lower part of a host's card: the log's offsets, and a list of records that follows the log.

import { control, describeIn, element, find, pause, setText } from "./dom.js";
import { RecordList } from "./records.js";
import { count, counted, duration, reason, size } from "./text.js";

/**
 * The labels and operations that a panel needs for its log.
 *
 * @typedef {object} Subject
 * @property {string} title
 * @property {(from: bigint, bytesMax: number, options?: { waits?: boolean }) => Promise<LogRecord[]>} readBatch
 * @property {() => Promise<Offsets>} offsets
 * @property {() => string | undefined} [whereOpen]
 * @property {(record: LogRecord) => void} onChoose
 * @property {(offsets: Offsets) => void} [onChange] called whenever the followed log may have changed
 */

/** @typedef {import("../frame.js").LogRecord} LogRecord */
/** @typedef {{ lowestOffset: bigint, nextOffset: bigint, durableOffset: bigint }} Offsets */

/** How many of the latest records are shown at first. */
const SHOWN_AT_FIRST = 100n;
const LISTED_BYTES = 64 << 10;
const SCANNED_BYTES = 1 << 20;
/** Longer shell commands are not shown. */
const COMMAND_CHARACTERS_MAX = 160;
const RETRY_MS = 1000;
/** Pause between list updates. Drawing slows appends down, so one update covers many records. */
const DRAWN_MS = 100;

export class Panel {
  #subject;
  #section;
  #state;
  /** @type {RecordList<LogRecord>} */
  #list;
  /** Settles when the latest action is done. Actions run one after the other, so that their results appear in order. */
  #last = Promise.resolve();
  /** The message that says why the log cannot be followed. @type {string | undefined} */
  #why;
  /** Incremented by `follow` and `stop`. The loop in `#follow` exits when this number changes. */
  #following = 0;
  /** The lowest and the next offset that are shown. */
  #range = "";

  /**
   * @param {HTMLElement} card
   * @param {Subject} subject
   */
  constructor(card, subject) {
    this.#subject = subject;
    this.#section = find(card, ".log");
    this.#state = find(card, ".state");
    this.#list = new RecordList(find(this.#section, ".records"), `Records: ${subject.title}`, Number(SHOWN_AT_FIRST));
    this.#listen();
  }

  /** Shows the latest records, and new ones as they are appended. */
  follow() {
    this.#list.clear();
    this.#input("follow").checked = true;
    void this.#follow(++this.#following);
  }

  /** Stops following the log, and removes all that is shown of it. */
  stop() {
    this.#following++;
    this.#list.clear();
    for (const part of [".offsets", ".none"]) find(this.#section, part).replaceChildren();
    this.#say("");
    this.showState("opening");
  }

  /** Lists the records from `offset` on, unless the list has that record or is about to get it. @param {bigint} offset */
  reveal(offset) {
    this.#run(async () => {
      // A list that follows the log may lag behind it, so its present rows do not count.
      const { nextOffset } = await this.#subject.offsets();
      const { first, last } = this.#list;
      const isListed = this.#input("follow").checked
        ? offset >= nextOffset - SHOWN_AT_FIRST
        : first && last && offset >= first.offset && offset <= last.offset;
      if (!isListed) await this.#listFrom(offset);
    });
  }

  /** Shows a shell command that does the same as the user's latest call. @param {string} command */
  showCommand(command) {
    const isShort = command !== "" && command.length <= COMMAND_CHARACTERS_MAX;
    this.#say(isShort ? "The last call, in a shell: " : "");
    if (isShort) find(this.#section, ".status").append(element("code", {}, command));
  }

  /** Marks the record whose bytes the page shows. @param {bigint | undefined} offset */
  mark(offset) {
    this.#list.mark(offset);
  }

  /** @param {"opening" | "open" | "failed"} state @param {string} [why] */
  showState(state, why) {
    const where = state === "open" ? this.#subject.whereOpen?.() : undefined;
    this.#state.textContent = where ?? state;
    this.#state.dataset["state"] = state;
    if (why) this.#say(why, true);
    // The log works again: remove the message.
    else if (this.#why && find(this.#section, ".status").textContent === this.#why) this.#say("");
    this.#why = why;
  }

  #listen() {
    this.#input("scan").addEventListener("click", () => this.#run(() => this.#scan()));
    this.#input("follow").addEventListener("change", () => {
      if (this.#input("follow").checked) this.follow();
    });
    this.#list.onChoose = (record) => this.#choose(record);
    this.#list.onBeyond = (offset) => this.#run(async () => {
      const { lowestOffset, nextOffset } = await this.#subject.offsets();
      if (offset >= lowestOffset && offset < nextOffset) this.#choose(await this.#listFrom(offset));
    });
  }

  /** @param {() => Promise<void>} action */
  #run(action) {
    this.#last = this.#last.then(async () => {
      const failure = await action().catch(reason);
      await this.#showOffsets().catch(() => {});
      if (failure) this.#say(failure, true);
    });
  }

  /** Lists the records from `offset` on, and returns the first. @param {bigint} offset */
  async #listFrom(offset) {
    const records = await this.#subject.readBatch(offset, LISTED_BYTES);
    const [record] = records;
    if (!record) throw new RangeError(`The log had no record ${offset}`);
    // Stop following the log, so that new records do not displace the requested ones.
    this.#input("follow").checked = false;
    this.#list.show(records);
    return record;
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

  /** @param {LogRecord} record */
  #choose(record) {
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
        const offsets = await this.#showOffsets();
        if (following !== this.#following) return;
        const { lowestOffset, nextOffset } = offsets;
        this.#subject.onChange?.(offsets);
        let isAnew = false;
        if (!this.#input("follow").checked) {
          next = nextOffset;
        } else if (next === undefined || next < lowestOffset || next > nextOffset) {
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

  async #showOffsets() {
    const following = this.#following;
    const offsets = await this.#subject.offsets();
    if (following !== this.#following) return offsets;
    const { lowestOffset, nextOffset, durableOffset } = offsets;
    // A failed action's message may describe the log as it was.
    const range = `${lowestOffset} ${nextOffset}`;
    if (range !== this.#range && !this.#why && this.#section.querySelector(".status.failed")) this.#say("");
    this.#range = range;
    const hint = this.#input("follow").checked ? "" : "Follow the end to list the latest records.";
    setText(find(this.#section, ".none"), nextOffset === lowestOffset ? "No records." : hint);
    describeIn(find(this.#section, ".offsets"), [
      ["lowest", `${lowestOffset}`],
      ["next", `${nextOffset}`],
      ["durable", `${durableOffset}`],
    ]);
    this.#list.removeBelow(lowestOffset);
    return offsets;
  }

  /**
   * @param {string} message
   * @param {boolean} [isFailure]
   */
  #say(message, isFailure = false) {
    const status = find(this.#section, ".status");
    status.classList.toggle("failed", isFailure);
    status.replaceChildren(message);
  }

  /** @param {string} name */
  #input(name) {
    return control(this.#section, name);
  }
}
