// Leaves out the messages that the other side has: when a page loads its chat again, and when it sends a turn.

import { isToolUIPart } from "ai";

import { checksum } from "../../digest.js";
import { isSame, progressOf, sortedJson, withResults } from "./transcript.js";

/** @typedef {import("./transcript.js").Message} Message */

/** How many of the last messages each hash omits. More hashes would exceed the 128 bytes of `Accept` that need no CORS preflight. */
const OMITTED = [0, 1, 2, 4, 8, 16, 32, 128, 512];
/** The parts of a message that is sent only for its id. The SDK's validation refuses a question without parts. @type {Message["parts"]} */
const NO_PARTS = [{ type: "text", text: "" }];

/**
 * Returns `COUNT-HASH-HASH…`, with hashes of the first `count` messages and of ever fewer. An offset would not do,
 * because an app's history can change without a record.
 *
 * @param {Message[]} messages
 */
export function fingerprintOf(messages, count = messages.length) {
  const each = messages.slice(0, count).map((it) => checksum(sortedJson(it)));
  return [count, ...OMITTED.filter((it) => it < count).map((it) => checksum(each.slice(0, count - it).join("")))].join("-");
}

/** Returns how many of the first messages a page is known to have. @param {Message[]} messages @param {string} fingerprint the page's */
export function sharedCount(messages, fingerprint) {
  const [count, ...theirs] = fingerprint.split("-");
  const [, ...own] = fingerprintOf(messages, Number(count)).split("-");
  const omitted = OMITTED[own.findIndex((hash, n) => hash === theirs[n])];
  return omitted === undefined ? 0 : Number(count) - omitted;
}

/**
 * Returns what proposal.js needs of a page's messages: the last one, the questions and tools' results that the backend
 * lacks, and the ids that they follow.
 *
 * @param {Message[]} messages
 * @param {import("./transcript.js").Transcript} chat
 * @param {WeakSet<Message>} accepted messages that the backend has got, although `chat` may lack them yet
 */
export function onlyNew(messages, chat, accepted) {
  const earlier = messages.slice(0, -1);
  const isKnown = (/** @type {Message} */ it) => accepted.has(it) || isSame(it, chat.message(it.id));
  const first = earlier.findLastIndex((it) => it.role === "user" && isKnown(it));
  const needed = earlier.flatMap((message, n) => {
    const [{ id, role, parts }, stored] = [message, chat.message(message.id)];
    if (role === "user" && n > first) return [message];
    const hasResults = stored ? progressOf(withResults(stored, message)) > progressOf(stored) : !accepted.has(message) && parts.some(isToolUIPart);
    // The backend must see a repeated id, or it would take the question for an edit.
    return hasResults || n >= first || id === messages.at(-1)?.id ? [{ id, role, parts: hasResults ? parts.filter(isToolUIPart) : NO_PARTS }] : [];
  });
  return [...needed, ...messages.slice(-1)];
}

/** @param {Message} message */
export function isOnlyId(message) {
  return isSame(message, { ...message, parts: NO_PARTS });
}
