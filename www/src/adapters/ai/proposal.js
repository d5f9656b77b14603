// Decides whether the messages that a page has sent make the chat's next turn.

import { invalid } from "../../check.js";
import { progressOf, stepOf, withResults } from "./transcript.js";

/** @typedef {import("./transcript.js").Message} Message */
/** @typedef {import("./transcript.js").Transcript} Transcript */
/** @typedef {{ drops: Message[], sets: Message[] }} Change the messages that a turn removes, and those that it adds or alters */

/** @param {any[]} sent */
export function checkMessages(sent) {
  const isMessage = (/** @type {any} */ it) => typeof it?.id === "string" && Array.isArray(it.parts) && it.parts.every((/** @type {any} */ part) => typeof part?.type === "string");
  if (!sent.every(isMessage) || !["user", "assistant"].includes(sent.at(-1)?.role)) {
    throw invalid("`messages` must end with a question or an answer, and each needs `id` and `parts`; give the messages that `useChat` has sent");
  }
}

/**
 * Returns the earlier turn that has taken the step after `last`, if `last` is an answer.
 *
 * @param {Transcript} chat
 * @param {Message | undefined} last
 */
export function takerOf(chat, last) {
  if (last?.role !== "assistant") return undefined;
  const step = stepOf(last);
  // Look no further than the turn that began the message, because an app may reuse its id after a regeneration.
  const turn = [...chat.turns.values()].findLast((it) => it.step === step || (!it.step && it.id === last.id));
  return turn?.step && turn.end?.retry !== step ? turn : undefined;
}

/**
 * Returns what the turn changes, or undefined if the page has missed something.
 *
 * @param {Transcript} chat
 * @param {Message[]} sent
 * @param {string | undefined} version the chat's version on the page, if the page follows the chat
 * @returns {Change | undefined}
 */
export function changeOf(chat, sent, version) {
  const [{ messages }, last] = [chat, /** @type {Message} */ (sent.at(-1))];
  if (last.role === "assistant") {
    const answer = messages.at(-1);
    if (chat.running || answer?.id !== last.id || answer.role !== "assistant") return undefined;
    const continued = withResults(answer, last);
    return progressOf(last) < progressOf(continued) ? undefined : { drops: [], sets: [continued] };
  }
  if (version !== undefined && version !== chat.version) return undefined;

  const known = sent.findLastIndex((it) => chat.message(it.id));
  const later = messages.slice(messages.findIndex((it) => it.id === sent[known]?.id) + 1);
  const hasMissed = later.some((it) => it.role === "user");
  if (known === sent.length - 1) {
    // An edit or a regeneration may drop later questions only if the page has shown them.
    if (chat.message(last.id)?.role !== "user" || (hasMissed && version === undefined)) return undefined;
    return { drops: later, sets: JSON.stringify(last) === JSON.stringify(chat.message(last.id)) ? [] : [last] };
  }
  // A new question drops nothing. If the page sends only that question, its version says what it follows.
  if (hasMissed && (sent.length > 1 || version === undefined)) return undefined;
  const gone = new Set([...chat.turns.values()].flatMap(({ id, adds = [] }) => [id, ...adds]));
  const unknown = sent.slice(known + 1);
  if (unknown.some((it) => gone.has(it.id))) return undefined;
  // Earlier questions may have failed, and come along now.
  return { drops: [], sets: unknown.slice(unknown.findLastIndex((it) => it.role !== "user") + 1) };
}
