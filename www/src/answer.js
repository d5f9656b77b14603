// Interprets a server's answers to the requests that send it records.

import { ProglogError } from "./error.js";

/**
 * @typedef {object} Answer
 * @property {number} status
 * @property {string} text
 * @property {number | undefined} [waitMs] how long the header `Retry-After` asks to wait
 * @property {string | null} [etag]
 * @property {string | null} [type] the content type
 * @property {boolean} [isOfSearch] whether the request searched the log at `/` for a source
 * @property {boolean} [canRenew] whether a retry can get a fresh token
 */

/** @typedef {{ sequence: bigint, offset: bigint }} Last a source's last record on the server, and its offset there */

const NUMBER_MAX = 2n ** 63n - 1n;
/** The HTTP statuses of temporary refusals: request timeout, too early, too many requests. */
const LATER = [408, 425, 429];

/** A temporary failure. The request can be retried. */
export class Passing extends Error {
  /** The delay that the server requested with `Retry-After`. */
  waitMs = 0;
  /** Whether this tab's `headers` option caused the failure, so that another tab may succeed. */
  isOfCaller = false;
}

/** Returns whether a request with this status may succeed later. @param {number} status */
export function isTemporary(status) {
  return status === 408 || status === 429 || (status >= 500 && status !== 501 && status !== 507);
}

/**
 * Throws unless the status means success.
 *
 * @param {Answer} answer
 * @param {string} [advice] is added to the message of a refusal
 * @throws {Passing | ProglogError} "Refused" if the same request would be refused again
 */
export function checkStatus({ status, text, waitMs, canRenew = false }, advice = "") {
  if (status < 300) return;
  const message = `the server answers with ${status}: ${text.trim().slice(0, 1000)}`;
  const isOfCaller = status === 401;
  if (isOfCaller ? canRenew : status >= 500 || LATER.includes(status) || waitMs !== undefined) {
    throw Object.assign(new Passing(message), { waitMs: waitMs ?? 0, isOfCaller });
  }
  const renew = "; call syncTo with a valid token, or give `headers` as a function that fetches one";
  throw new ProglogError("Refused", `${message}; no more records are sent${isOfCaller ? renew : advice}`);
}

/**
 * Returns whether the server has lost the record named by the request's receipt.
 *
 * @param {Answer} answer
 */
export function isLoss({ status, text }) {
  return status === 409 && /"kind"\s*:\s*"producer_gap"/.test(text);
}

/**
 * Returns whether the server permanently rejects some of the request's records, as opposed to all appends.
 *
 * @param {Answer} answer
 */
export function refusesRecords({ status, text, waitMs }) {
  return [400, 409, 413].includes(status) && waitMs === undefined && !/"kind"\s*:\s*"closed"/.test(text);
}

/**
 * Parses the source's last record from an answer. Returns undefined if the server has no record of that source.
 *
 * @param {Answer} answer
 * @returns {Last | undefined}
 */
export function lastIn(answer) {
  if (answer.isOfSearch && answer.status === 404) return undefined;
  checkStatus(answer);
  const sequence = numberIn(answer, "sequence");
  if (sequence !== undefined) return { sequence, offset: numberIn(answer, "offset") ?? 0n };
  if (!answer.text.includes('"sequence"') && numberIn(answer, "known") === 0n) return undefined;
  throw senseless("does not say which record it has");
}

/**
 * Returns the JSON field `key` as a bigint. Avoids `JSON.parse`, which rounds numbers above 2^53.
 *
 * @param {Answer} answer
 * @param {string} key
 */
export function numberIn({ text }, key) {
  const digits = new RegExp(`"${key}"\\s*:\\s*(\\d{1,19})\\s*[,}]`).exec(text)?.[1];
  return digits !== undefined && BigInt(digits) <= NUMBER_MAX ? BigInt(digits) : undefined;
}

/** @param {string} what */
export function senseless(what) {
  return new Passing(`the server's answer ${what}; check that the URL is that of a \`proglog serve\`, and that no proxy changes its answers`);
}
