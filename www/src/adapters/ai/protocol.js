// Defines the headers and responses that proglog adds to the SDK's requests between a page and its backend.
//
// The page uses parameters of `Accept`, because that header needs no CORS preflight, and survives any
// `prepareSendMessagesRequest`. A request without them gets the responses that released pages expect.

import { DefaultChatTransport } from "ai";

import { invalid } from "../../check.js";
import { checksum } from "../../digest.js";
import { ProglogError } from "../../error.js";

/**
 * @typedef {object} Wishes
 * @property {string | undefined} [turn] the id that the page gives a new turn, or that of the turn to stop
 * @property {string | undefined} [unanswered] with a stop: a turn whose request has failed for the page, but may still begin
 * @property {string | undefined} [version] the version of the chat that the page shows
 * @property {string | undefined} [asked] from a page that does not follow the chat: the checksum of its own last turn
 * @property {string | undefined} [age] from such a page whose transport has not asked yet: how many milliseconds ago it began to load
 * @property {string | undefined} [count] from such a page: how many messages it has, even if it sends fewer
 * @property {string | undefined} [follow] asks for the whole chat, and for where to follow it
 * @property {string | undefined} [has] the fingerprint of the messages that the page has loaded; see difference.js
 * @property {string | undefined} [drops] the failed messages that the page has dropped; see {@link dropsOf}
 */

/**
 * The backend's permission to read a chat's streams.
 *
 * @typedef {object} Grant
 * @property {string} url the stream to read; empty if the server is down
 * @property {string} token
 * @property {number} timeoutSeconds
 * @property {number | undefined} [storedMsAgo] how long the answer has been in the chat's history
 */

/** @typedef {{ headers: Headers | Record<string, unknown> }} Incoming a `Request`, or Node's `IncomingMessage` */

const DROP_CHARS = 6;
const DROPS_MAX = 200;

/** The body of the response with status 409. Users see it. */
export const OUTDATED = "This chat has changed in another tab or on another device. Check its latest messages, and send yours again.";

/** Follows `OUTDATED` if the backend cannot tell an outdated empty tab from a page that sends only its last message. */
export const ONLY_LAST = " If the page sends only its last message, give `write` the option `request`, or all of the chat's messages.";

/** The body of the response with status 413. */
export const TOO_LARGE = "This message is too large. Send a shorter one, or smaller files.";

/** @param {string} type @param {Wishes} wishes */
export function acceptOf(type, wishes) {
  const parameters = Object.entries(wishes).filter(([, value]) => value).map(([name, value]) => `; ${name}=${value}`);
  return `${type}${parameters.join("")}, */*`;
}

/** @param {Incoming | undefined} request @returns {Wishes} */
export function wishesOf(request) {
  if (request === undefined) return {};
  const headers = /** @type {any} */ (request?.headers);
  if (!headers) throw invalid("`request` has no headers; give the route's Request, which in Hono is `c.req.raw`");
  const accept = `${typeof headers.get === "function" ? headers.get("accept") : headers.accept}`;
  const find = (/** @type {RegExp} */ parameter) => parameter.exec(accept)?.[1];
  // A turn's id becomes a stream's name, so it must be longer than the names of the chat's other streams.
  const turn = find(/; ?turn=([\w-]{16,40})[;,]/);
  const unanswered = find(/; ?unanswered=([\w-]{16,40})[;,]/);
  const [asked, age, count] = [find(/; ?asked=([\w-]+)/), find(/; ?age=(\d+)/), find(/; ?count=(\d+)/)];
  return { turn, unanswered, asked, age, count, version: find(/; ?version=([\w-]+)/), follow: find(/; ?follow=(1)/), has: find(/; ?has=(\d{1,9}-[\w-]+)/), drops: find(/; ?drops=(\w+)/) };
}

/**
 * Joins short hashes of ids. Of too many, it keeps the first and the last: a long list comes from questions that never arrived.
 *
 * @param {string[]} ids
 */
export function dropsOf(ids) {
  return ids.filter((_, n) => Math.min(n, ids.length - 1 - n) < DROPS_MAX / 2).map((id) => checksum(id).slice(0, DROP_CHARS)).join("");
}

/** Returns the ids of the messages that `drops` names. @param {string | undefined} drops @param {{ id: string }[]} messages */
export function idsIn(drops, messages) {
  const hashes = new Set(drops?.match(new RegExp(`.{${DROP_CHARS}}`, "g")));
  return drops ? messages.map(({ id }) => id).filter((id) => hashes.has(dropsOf([id]))) : [];
}

const UPGRADE = "the package `ai` in version 7.0.138 or a later 7; run `npm install ai@7`";
let hasWarned = false;

/** The SDK does not export its version, so this looks for the property that came with 7.0.138, and with a late 6. */
function isSdkCurrent() {
  return "resumeStreamIsReplay" in new DefaultChatTransport();
}

/** Warns once of an older SDK. Programs for version 0.3.0 may have one, so it is no error. @param {boolean} [isSeven] */
export function warnOfOldSdk(isSeven = true) {
  if (hasWarned || (isSeven && isSdkCurrent())) return;
  hasWarned = true;
  console.warn(`proglog/ai works fully only with ${UPGRADE}`);
}

/** @param {string} feature @param {boolean} [isSeven] */
export function requireCurrentSdk(feature, isSeven = true) {
  if (!isSeven || !isSdkCurrent()) throw oldSdkError(feature);
}

/** @param {string} feature */
export function oldSdkError(feature) {
  return new ProglogError("Unsupported", `${feature} needs ${UPGRADE}`);
}
