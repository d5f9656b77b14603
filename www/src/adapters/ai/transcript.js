// Derives a chat's messages from the records of its stream. The backend and the page both do so.
//
// Only `message` records have text, so redacting them leaves the chat's order intact.

import { isToolUIPart } from "ai";

/** @typedef {import("ai").UIMessage} Message */

/**
 * Begins a turn: a question, an edit, a regeneration, or a step that continues the last answer.
 *
 * @typedef {object} TurnRecord
 * @property {"turn"} type
 * @property {string} turn its id, which also names the stream of its pieces
 * @property {string} [writer] tells a backend whether this record is its own
 * @property {string | undefined} [after] the id of the chat's last message before the turn
 * @property {string[]} [drops] the ids of the messages that the turn removes
 * @property {string[]} [adds] the ids of the messages that it adds
 * @property {string | undefined} [id] the id of the message that it continues
 * @property {string | undefined} [step] what it continues from; see {@link stepOf}
 */
/** @typedef {{ type: "message", message: Message, from?: number, isPartial?: boolean }} MessageRecord omits the first `from` parts, which have not changed */
/**
 * Ends a turn. `id` is the answer's. `retry` is the step that may follow, even if it is the turn's own because that has added nothing.
 *
 * @typedef {{ type: "end", turn: string, id?: string | undefined, retry?: string | undefined, isFailed?: boolean, ms: number }} EndRecord
 */
/** @typedef {{ type: "stored", turn: string, ms: number, isLate?: boolean }} StoredRecord the app's own history has the turn. A late one may differ from the stream's */
/** @typedef {{ type: "remove", id: string, version: string, isGone?: boolean }} RemoveRecord unless `isGone`, a `message` record may follow with a replacement */
/** @typedef {TurnRecord | MessageRecord | EndRecord | StoredRecord | RemoveRecord} ChatRecord */
/** @typedef {TurnRecord & { end?: EndRecord, storedMs?: number }} Turn */

export class Transcript {
  /** The messages in order, by id. A removed message keeps its place. @type {Map<string, Message | undefined>} */
  #places = new Map();
  /** @type {Map<string, Turn>} */
  turns = new Map();
  /** @type {Turn | undefined} */
  lastTurn;
  /** Changes with each turn and each removal. */
  version = "";
  /** The ids of the questions and answers of the last turns, as far back as all have failed. @type {Set<string>} */
  failedIds = new Set();

  get messages() {
    return [...this.#places.values()].filter((it) => it !== undefined);
  }

  /** Makes the ids unique, because some setups of the SDK store every answer with an empty id. */
  set messages(messages) {
    this.#places = new Map();
    for (const [n, message] of messages.entries()) {
      const unique = this.#places.has(message.id) ? { ...message, id: `${message.id}~${n}` } : message;
      this.#places.set(unique.id, unique);
    }
  }

  get running() {
    return this.lastTurn?.end ? undefined : this.lastTurn;
  }

  /** The ids of all messages that the turns have added, also those that are gone again. */
  get addedIds() {
    return new Set([...this.turns.values()].flatMap(({ id, adds = [] }) => (id === undefined ? adds : [...adds, id])));
  }

  /** @param {string} id */
  message(id) {
    return this.#places.get(id);
  }

  /** The last question, and what follows it. */
  get lastExchange() {
    const { messages } = this;
    return messages.slice(Math.max(messages.findLastIndex((it) => it.role === "user"), 0));
  }

  /**
   * Returns those of the named messages that a page may drop, and their answers. That includes the last turn if the page
   * knows it, because some failures leave no record, such as a backend's death.
   *
   * @param {string[]} ids
   * @param {string | undefined} version the chat's version on the page, if the page follows the chat
   */
  droppable(ids, version) {
    const last = this.lastExchange;
    const knowsLast = version ? version === this.version : (this.lastTurn?.adds?.includes(`${last[0]?.id}`) ?? true);
    let isDropped = false;
    return this.messages.filter((it) => {
      const isNamed = ids.includes(it.id) && (this.failedIds.has(it.id) || (knowsLast && last.includes(it)));
      return (isDropped = isNamed || (isDropped && it.role === "assistant"));
    });
  }

  /** Applies a record. The messages may already reflect it, as an app's history can. @param {ChatRecord} record */
  apply(record) {
    const turn = "turn" in record ? this.turns.get(record.turn) : undefined;
    if (record.type === "turn") {
      this.turns.set(record.turn, (this.lastTurn = { ...record }));
      this.version = record.turn;
      for (const id of record.drops ?? []) this.#places.delete(id);
      for (const id of record.adds ?? []) this.#places.set(id, this.message(id));
      // A question that is tried again has not failed yet.
      if (this.failedIds.size > 0 && !record.adds?.length) for (const { id } of this.lastExchange) this.failedIds.delete(id);
    } else if (record.type === "end" && turn) {
      [turn.end, turn.id] = [record, record.id ?? turn.id];
      if (!record.isFailed) this.failedIds.clear();
      else for (const id of [...(turn.adds ?? []), this.lastExchange[0]?.id, turn.id]) if (id) this.failedIds.add(id);
      if (record.id !== undefined) this.#places.set(record.id, this.message(record.id));
    } else if (record.type === "stored" && turn) {
      turn.storedMs = record.ms;
    } else if (record.type === "remove") {
      this.version = record.version;
      if (this.#places.has(record.id)) this.#places.set(record.id, undefined);
    } else if (record.type === "message" && this.#places.has(record.message.id)) {
      const old = this.message(record.message.id);
      const message = { ...record.message, parts: [...(old?.parts.slice(0, record.from ?? 0) ?? []), ...record.message.parts] };
      // After a long outage, the app's history can have the whole of an answer whose stream has only a part.
      if (!(record.isPartial && old && progressOf(old) >= progressOf(message))) this.#places.set(message.id, message);
    }
  }

  /** Returns the record that sets a message. It omits unchanged parts, so that many steps do not store them many times. @param {Message} message @returns {MessageRecord} */
  recordOf(message) {
    const old = this.message(message.id)?.parts ?? [];
    const changed = message.parts.findIndex((part, n) => JSON.stringify(part) !== JSON.stringify(old[n]));
    const from = changed < 0 ? message.parts.length : changed;
    return { type: "message", message: { ...message, parts: message.parts.slice(from) }, from };
  }
}

/** @param {Message} message @param {Message | undefined} other */
export function isSame(message, other) {
  return sortedJson(message.parts) === sortedJson(other?.parts);
}

/** Returns JSON for comparing messages. Its keys are sorted, because a database may reorder them. @param {unknown} root */
export function sortedJson(root) {
  return JSON.stringify(root, (_, value) => {
    if (!value || typeof value !== "object" || Array.isArray(value)) return value;
    return Object.fromEntries(Object.entries(value).sort(([a], [b]) => (a < b ? -1 : 1)));
  });
}

/** Returns a number that grows as an answer gets parts, and as its tools get approvals and results. @param {Message} message */
export function progressOf({ parts }) {
  let progress = 0;
  for (const part of parts) {
    // A page may lack the last `step-start`, because the SDK shows it only with the next part.
    if (part.type !== "step-start") progress += !isToolUIPart(part) ? 1 : part.state.startsWith("output-") ? 3 : part.state === "approval-responded" ? 2 : 1;
  }
  return progress;
}

/** Names the step that follows an answer. All tabs get the same name, whatever results and approvals they give. @param {Message} message */
export function stepOf(message) {
  return JSON.stringify([message.id, progressOf(message), message.parts.findLast(isToolUIPart)?.toolCallId]);
}

/**
 * Adds the results and approvals that a page has for the waiting tools of an answer. Takes nothing else from the page.
 *
 * @param {Message} answer
 * @param {Message} ofPage
 * @returns {Message}
 */
export function withResults(answer, ofPage) {
  const given = new Map(ofPage.parts.filter(isToolUIPart).map((part) => [part.toolCallId, /** @type {any} */ (part)]));
  const parts = answer.parts.map((/** @type {any} */ part) => {
    const { state, output, errorText, approval } = (isToolUIPart(part) && given.get(part.toolCallId)) || {};
    if (part.state === "approval-requested" && typeof approval?.approved === "boolean") {
      part = { ...part, state: "approval-responded", approval: { ...part.approval, approved: approval.approved, reason: approval.reason } };
    }
    const isWaiting = part.state === "input-available" || (part.state === "approval-responded" && part.approval.approved);
    return isWaiting && ["output-available", "output-error"].includes(state) ? { ...part, state, output, errorText } : part;
  });
  return { ...answer, parts };
}
