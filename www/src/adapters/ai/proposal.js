// Decides whether the messages that a page has sent make the chat's next turn.

import { invalid } from "../../check.js";
import { checksum } from "../../digest.js";
import { isOnlyId } from "./difference.js";
import { isSame, progressOf, sortedJson, stepOf, withResults } from "./transcript.js";

/** @typedef {import("./transcript.js").Message} Message */
/** @typedef {import("./transcript.js").Transcript} Transcript */
/** @typedef {{ drops: Message[], sets: Message[] }} Change the messages that a turn removes, and those that it adds or alters */

/** @param {any[]} sent */
export function checkMessages(sent) {
  const isPart = (/** @type {any} */ it) => typeof it?.type === "string";
  const isMessage = (/** @type {any} */ it) => typeof it?.id === "string" && Array.isArray(it.parts) && it.parts.every(isPart);
  if (!sent.every(isMessage) || !["user", "assistant"].includes(sent.at(-1)?.role)) {
    throw invalid("`messages` must end with a question or an answer, and each needs `id` and `parts`; give the messages that `useChat` has sent");
  }
  // The chat would take a new question with an old id for an edit.
  if (sent.findIndex((it) => it.id === sent.at(-1).id) < sent.length - 1) {
    throw invalid("the last message has the id of an earlier one; let `generateId` return unique ids");
  }
}

/**
 * Returns the earlier turn that has taken the step after `last`, if `last` is an answer.
 *
 * @param {Transcript} chat
 * @param {Message | undefined} last
 * @param {string | undefined} version the chat's version on the page, if the page follows the chat
 */
export function takerOf(chat, last, version) {
  if (last?.role !== "assistant") return undefined;
  const step = stepOf(last);
  // Look no further than the turn that began the message, because an app may reuse its id after a regeneration.
  const turn = [...chat.turns.values()].findLast((it) => it.step === step || (!it.step && it.id === last.id));
  if (!turn?.step || turn.end?.retry === step) return undefined;
  // A page that has seen the step stop may ask for it again, but an approved tool may have run unseen.
  return turn.end && version === turn.turn && !last.parts.some(isApproved) ? undefined : turn;
}

/**
 * Returns what the turn changes, or undefined if the page has missed something.
 *
 * @param {Transcript} chat
 * @param {Message[]} sent
 * @param {string | undefined} version
 * @param {string[]} droppedIds the failed messages that the page has dropped
 * @returns {Change | undefined}
 */
export function changeOf(chat, sent, version, droppedIds) {
  const drops = chat.droppable(droppedIds, version).filter(({ id }) => !sent.some((it) => it.id === id));
  const [messages, last] = [chat.messages.filter((it) => !drops.includes(it)), /** @type {Message} */ (sent.at(-1))];
  if (last.role === "assistant") {
    const answer = messages.at(-1);
    if (chat.running || answer?.id !== last.id || answer.role !== "assistant") return undefined;
    const continued = withResults(answer, last);
    return progressOf(last) < progressOf(continued) ? undefined : { drops, sets: [continued] };
  }
  if (version !== undefined && version !== chat.version) return undefined;

  const known = sent.findLastIndex((it) => chat.message(it.id));
  const later = messages.slice(messages.findIndex((it) => it.id === sent[known]?.id) + 1);
  const hasMissed = later.some((it) => it.role === "user");
  if (known === sent.length - 1) {
    // An edit or a regeneration may drop later questions only if the page has shown them.
    if (chat.message(last.id)?.role !== "user" || (hasMissed && version === undefined)) return undefined;
    return { drops: [...drops, ...later], sets: sortedJson(last) === sortedJson(chat.message(last.id)) ? [] : [last] };
  }
  // A new question drops only what the page names. If the page sends only that question, its version says what it follows.
  if (hasMissed && (sent.length > 1 || version === undefined)) return undefined;
  const [unknown, { addedIds }] = [sent.slice(known + 1), chat];
  // The page may have an edit that failed. It must see the chat's own text before it goes on.
  const previous = sent[known];
  const isAltered = previous?.role === "user" && later.length > 0 && !isOnlyId(previous) && !isSame(previous, chat.message(previous.id));
  if (isAltered || unknown.some((it) => addedIds.has(it.id))) return undefined;
  // Tools' results that were not sent on their own, and earlier questions that have failed, come along now.
  const ofPage = new Map(sent.map((it) => [it.id, it]));
  const answered = messages.flatMap((answer) => {
    const left = answer.role === "assistant" ? withoutApproved(withResults(answer, ofPage.get(answer.id) ?? answer)) : answer;
    return progressOf(left) > progressOf(answer) ? [left] : [];
  });
  const questions = unknown.slice(unknown.findLastIndex((it) => it.role !== "user") + 1).filter((it) => it === last || !isOnlyId(it));
  return { drops, sets: [...answered, ...questions] };
}

/**
 * Without a history: returns the turns that the page's messages would erase unseen, the latest first. Only ids can tell,
 * so it returns none if the page's ids are unknown, as when the app assigns its own.
 *
 * @param {Transcript} chat
 * @param {Message[]} sent
 * @param {import("./protocol.js").Wishes} wishes
 * @param {Set<string>} goneIds
 */
export function missedTurns(chat, sent, { asked, age, count }, goneIds) {
  const turns = [...chat.turns.values()].filter(({ adds }) => adds?.length);
  const known = new Set(turns.flatMap(({ after, adds = [], id }) => [after, ...adds, ...(id ? [id] : [])]));
  const place = sent.findLast((it) => it?.role !== "user" || known.has(it.id));
  // Without a place, the page is empty, unless it has left out its earlier messages. Then the app adds those itself.
  if (!known.has(place?.id) || (!place && Number(count) > sent.length)) return [];
  const ids = new Set([...sent.map((it) => it?.id), ...goneIds]);
  const isEdit = place?.role === "user" && place === sent.at(-1);
  const missed = [];
  for (const turn of turns.reverse()) {
    const { adds: [question = ""] = [], id, end, storedMs } = turn;
    // An edit or a regeneration drops later messages on purpose. The page has those that were stored before it loaded.
    const isDropped = isEdit && (question === place.id || ((!asked || age) && storedMs !== undefined && !(Date.now() - storedMs < Number(age))));
    // With `age`, another transport of the page has asked. Unless this one edits, its ids show whether it has that turn.
    const isOwn = checksum(turn.turn) === asked && (isEdit || !age);
    if (isOwn || isDropped || (ids.has(question) && (!end?.id || ids.has(`${id}`)))) break;
    if (!end?.isFailed) missed.push(turn);
  }
  return missed;
}

/** Returns the ids by which `missedTurns` recognizes a turn. @param {Message[]} sent */
export function placeOf(sent) {
  const n = sent.findLastIndex((it) => it?.role === "user");
  return typeof sent[n]?.id === "string" ? { after: sent[n - 1]?.id, adds: [sent[n].id] } : {};
}

/** Fails the approved tools that have no result. Otherwise the SDK would refuse every later prompt. @param {Message} answer @returns {Message} */
function withoutApproved(answer) {
  const failed = { state: "output-error", errorText: "The chat went on without this tool's result. The tool may or may not have run." };
  return { ...answer, parts: answer.parts.map((/** @type {any} */ part) => (isApproved(part) ? { ...part, ...failed } : part)) };
}

/** @param {Message["parts"][number]} part */
function isApproved(part) {
  return "approval" in part && part.state === "approval-responded" && part.approval.approved;
}
