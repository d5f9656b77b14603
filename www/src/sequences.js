// Recognises appends that cannot be duplicates. The module's own check reads the log after each opening, and a hidden
// tab opens its log for each append.

/** @typedef {import("./appended.js").AppendCall} AppendCall */

const PRODUCERS_MAX = 1024;

/** The last sequence of each producer that has appended through this leader. Valid only while nobody else writes the log. */
export class Sequences {
  /** In the order of the producers' last appends. @type {Map<string, bigint | undefined>} */
  #last = new Map();

  /** Returns true only if the log has none of the call's sequences, and no later one. @param {AppendCall} call */
  isNew({ producer, isNumberedByTab, sentAt }) {
    if (!producer) return false;
    const key = `${producer.id}`;
    if (!this.#last.has(key)) return isNumberedByTab === true && sentAt === undefined;
    const last = this.#last.get(key);
    return last !== undefined && producer.sequence > last;
  }

  /** Notes a call whose records were just added to the log. @param {AppendCall} call */
  noteAppended({ producer, lastSequence }) {
    if (!producer) return;
    const key = `${producer.id}`;
    this.#last.delete(key);
    this.#last.set(key, lastSequence);
    const [oldest = ""] = this.#last.keys();
    if (this.#last.size > PRODUCERS_MAX) this.#last.delete(oldest);
  }

  /** Notes a call that has failed. Its records may be in the log all the same. @param {AppendCall} call */
  noteFailed({ producer }) {
    if (producer) this.#last.delete(`${producer.id}`);
  }
}
