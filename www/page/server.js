// Sends requests to the server of this page, and reads and appends to its log at `/`.

import { decodeFrames } from "../frame.js";
import { escaped } from "./address.js";
import { untilShown } from "./dom.js";
import { session } from "./session.js";

/** @typedef {import("../frame.js").LogRecord} LogRecord */

/** Relative to the page, because a proxy may mount the server under a path prefix. */
export const SERVER_URL = new URL(".", location.href).href;
/** The long-poll timeout. A waiting request can delay the server's shutdown by this long. */
const WAIT_MS = 2000;

/** A failed request. `status` is the HTTP status, or 0 if there was no response. */
export class ServerError extends Error {
  /**
   * @param {number} status
   * @param {string} message
   * @param {Headers} [headers] the response headers
   */
  constructor(status, message, headers) {
    super(message);
    this.name = "ServerError";
    this.status = status;
    this.headers = headers;
  }
}

/**
 * Sends a request with the session's token, and returns the response. Throws unless the status is 2xx.
 *
 * @param {string} path
 * @param {RequestInit & { headers?: Record<string, string> }} [options]
 * @returns {Promise<Response>}
 * @throws {ServerError}
 */
export async function request(path, options = {}) {
  const { token } = session;
  const made = new Request(SERVER_URL + path, { cache: "no-store", ...options, headers: { ...session.headers, ...options.headers } });
  const answered = fetch(made).catch(() => {
    throw new ServerError(0, "the server does not answer");
  });
  // Repeat an unanswered read when the page is shown again: its connection may have died silently.
  const response = await (["GET", "HEAD"].includes(made.method) ? untilShown(answered) : answered);
  if (!response) return request(path, options);
  if (response.ok) return response;
  // An answer that comes from a proxy may be something other than JSON.
  const { error = `the request failed with the HTTP status ${response.status}` } = (await response.json().catch(() => undefined)) ?? {};
  const isCurrent = token === session.token && !options.signal?.aborted;
  if (response.status === 401 && isCurrent) session.onRefused(token === undefined ? "" : error);
  throw new ServerError(response.status, error, response.headers);
}

/**
 * Sends a request, and returns the JSON of its answer. Offsets in it are bigints.
 *
 * @param {Parameters<typeof request>} what
 * @returns {Promise<any>}
 * @throws {ServerError}
 */
export async function requestJson(...what) {
  const response = await request(...what);
  const text = await response.text();
  try {
    return JSON.parse(text, toBigint);
  } catch {
    throw new ServerError(response.status, "the server's answer is not JSON; check that this is a `proglog serve`");
  }
}

/**
 * Returns the path of a stream in the server's API.
 *
 * @param {"stream" | "records" | "info" | "removals"} route
 * @param {string} name
 * @throws {RangeError} if a browser cannot request the path
 */
export function pathOf(route, name) {
  // Reject "." and ".." segments: the browser would resolve them and request another stream.
  if (name.split("/").some((part) => part === "." || part === "..")) {
    throw new RangeError("Between slashes, a name cannot be only “.” or “..” in a browser; choose another name");
  }
  return `v1/${route}/${escaped(name)}`;
}

/** The server's log at `/`. */
export class Server {
  /**
   * Appends a record, and returns its offset once the server has made it durable. The server sets the timestamp.
   *
   * @param {Uint8Array} value
   * @param {Uint8Array} [key] an empty key means none
   * @returns {Promise<bigint>}
   * @throws {ServerError}
   */
  async append(value, key = new Uint8Array()) {
    const { offset } = await requestJson("", { method: "POST", body: appendBody(value, key) });
    return offset;
  }

  /**
   * Returns the value of one record.
   *
   * @param {bigint} offset
   * @throws {ServerError}
   */
  async read(offset) {
    const { record } = await requestJson(`?offset=${offset}`);
    return Uint8Array.from(atob(record.value ?? ""), (character) => character.charCodeAt(0));
  }

  /**
   * Reads about `bytesMax` bytes of records starting at `from`, but at least one record. Returns an empty array at the
   * end of the log. With `waits`, first waits up to `WAIT_MS` for a new record.
   *
   * @param {bigint} from
   * @param {number} bytesMax
   * @param {{ waits?: boolean }} [options]
   * @returns {Promise<LogRecord[]>}
   * @throws {ServerError}
   */
  async readBatch(from, bytesMax, { waits = false } = {}) {
    const wait = waits ? `&wait_ms=${WAIT_MS}` : "";
    const response = await request(`records?from=${from}&bytes_max=${bytesMax}${wait}`);
    return decodeFrames(new Uint8Array(await response.arrayBuffer()));
  }

  /**
   * Returns the lowest offset, the offset that the next record will get, and the offset below which all records are on
   * stable storage.
   *
   * @returns {Promise<{ lowestOffset: bigint, nextOffset: bigint, durableOffset: bigint }>}
   * @throws {ServerError}
   */
  async offsets() {
    const health = await requestJson("healthz");
    return {
      lowestOffset: health.lowest_offset,
      nextOffset: health.next_offset,
      durableOffset: health.durable_offset,
    };
  }
}

/**
 * Returns the body of an append request: JSON, with bytes in base64.
 *
 * @param {Uint8Array} value
 * @param {Uint8Array} key
 */
export function appendBody(value, key) {
  const record = { value: toBase64(value), ...(key.length && { key: toBase64(key) }) };
  return JSON.stringify({ record });
}

/**
 * A `JSON.parse` reviver that converts offsets to bigints. Uses the source text if the browser provides it, because
 * parsed numbers above 2^53 are rounded.
 *
 * @param {string} name
 * @param {any} value
 * @param {{ source?: string }} [text]
 */
function toBigint(name, value, text) {
  return /^((.+_)?offset|first_since)$/.test(name) ? BigInt(text?.source ?? value) : value;
}

/** @param {Uint8Array} bytes */
export function toBase64(bytes) {
  let characters = "";
  // Convert in parts, because the number of arguments of a call is limited.
  for (let at = 0; at < bytes.length; at += 0x8000) {
    characters += String.fromCharCode(...bytes.subarray(at, at + 0x8000));
  }
  return btoa(characters);
}
