// Makes the HTTP requests to a server.

import { Passing, senseless } from "./answer.js";
import { toBase64 } from "./base64.js";
import { invalid } from "./check.js";
import { hasWorkingBlobs } from "./support.js";
import { resolveUrl } from "./url.js";
import { within } from "./waiting.js";

/** @typedef {import("./answer.js").Answer} Answer */
/** @typedef {NonNullable<import("./ship.js").ShipOptions["headers"]>} OwnHeaders */

/** Timeout for the application's `headers` or `token` callback. */
const HEADERS_MS_MAX = 30_000;
const REQUEST_MS_MAX = 60_000;
/** Time limit for asking the log at `/` for a source's last record. The server may have to read its whole log. */
const SEARCH_MS_MAX = 300_000;
/** Read limit for a response body. Valid responses are much shorter. */
const ANSWER_BYTES_MAX = 64 << 10;
/** Bodies of at least this size are sent as Blobs, which Chromium passes to its network process faster than arrays. */
const BLOB_BYTES_MIN = 64 << 10;
/** Splits a stream's URL path into the server's path prefix and the stream's name. */
export const STREAM_PATH = /^(.*?\/)v1\/stream\/(.+)$/;

/** A stream on a server, or the server's log at `/`. */
export class Remote {
  url;
  #headers;
  #option;

  /**
   * @param {string | URL} url
   * @param {OwnHeaders} headers
   * @param {string} [option] the name of the caller's option that gives the headers, for messages
   */
  constructor(url, headers, option = "headers") {
    this.#headers = headers;
    this.#option = option;
    try {
      if (typeof url !== "string" && !(url instanceof URL)) throw new TypeError("neither a string nor a URL");
      this.url = resolveUrl(url);
    } catch {
      throw invalid(`${typeof url === "string" ? `"${url}"` : "the server"} is not a valid URL; give the URL of a \`proglog serve\``);
    }
    // Reject unusable URLs now, because their requests would fail on every retry.
    const { protocol, username, password } = this.url;
    if (!/^https?:$/.test(protocol)) throw invalid(`"${url}" is not an http or https URL; give the URL of a \`proglog serve\``);
    if (username || password) throw invalid("the server's URL must not contain a user name or password; give it without them");
    if (!STREAM_PATH.test(this.url.pathname) && !this.url.pathname.endsWith("/")) this.url.pathname += "/";
  }

  /**
   * @param {import("./sending.js").Request} request
   * @param {AbortSignal} ended
   * @param {Headers} [prepared] the result of `ownHeaders`. With it, the request begins at once
   * @returns {Promise<Answer>}
   * @throws {Passing} if there is no whole answer in time
   */
  async ask({ id, body, after, part, cursor }, ended, prepared) {
    const [, server, stream] = STREAM_PATH.exec(this.url.pathname) ?? [];
    const isOfSearch = !stream && !body;
    const url = new URL(this.url.origin);
    const path = `producers/${base64url(id)}`;
    url.pathname = stream ? `${server}v1/${path}/${stream}` : `${this.url.pathname}${path}${isOfSearch ? "" : "/records"}`;
    if (isOfSearch) url.searchParams.set("search", "log");
    // Send `after` and `part` in the content type, because each distinct URL would need its own CORS preflight.
    const type = ["application/octet-stream"];
    if (after) type.push(`after=${base64url(after.id)}.${after.sequence}.${after.offset}`);
    if (part) type.push(`part=${part.last}.${part.position}.${part.bytes}`);
    const headers = prepared ?? (await this.ownHeaders(ended));
    if (!isOfSearch) headers.set("content-type", type.join("; "));
    if (cursor) headers.set("if-match", cursor);
    const request = { method: isOfSearch ? "GET" : "POST", headers, body: /** @type {BodyInit} */ (body ?? null) };
    const answer = await this.#fetch(url, request, isOfSearch ? SEARCH_MS_MAX : REQUEST_MS_MAX, ended);
    return { ...answer, isOfSearch, canRenew: typeof this.#headers === "function" };
  }

  /**
   * Sends a request to a `/v1/` route on this stream's server.
   *
   * @param {string} route the path and query after `/v1/`
   * @param {{ method?: string, body?: any, headers?: Record<string, string> }} request
   * @param {number | undefined} ms time limit for the answer to begin, and for each piece of it
   * @param {AbortSignal} ended
   * @param {(piece: Uint8Array) => unknown} take gets the body of a successful answer, and an empty piece as soon as that begins
   */
  async request(route, request, ms, ended, take) {
    const url = new URL(this.url.origin + this.url.pathname.replace(STREAM_PATH, "$1v1/") + route);
    const headers = { ...request.headers, ...Object.fromEntries(await this.ownHeaders(ended)) };
    return this.#fetch(url, { ...request, headers }, ms, ended, take);
  }

  /** @param {AbortSignal} ended */
  async ownHeaders(ended) {
    const own = this.#headers;
    let headers;
    try {
      headers = typeof own === "function" ? await within({ signals: [ended], ms: HEADERS_MS_MAX }, async () => own()) : own;
    } catch (error) {
      throw ofCaller(`the function \`${this.#option}\` has failed: ${/** @type {Error | undefined} */ (error)?.message ?? String(error)}`);
    }
    try {
      return new Headers(headers instanceof Headers ? headers : { ...headers });
    } catch {
      // Discard the original error, whose message would reveal the token.
      throw ofCaller(`\`${this.#option}\` has a name or a value that HTTP does not allow; check the token for line breaks`);
    }
  }

  /**
   * @param {URL} url
   * @param {RequestInit} request
   * @param {number | undefined} ms time limit for the whole answer, or for each piece that `take` gets
   * @param {AbortSignal} ended
   * @param {(piece: Uint8Array) => unknown} [take]
   * @returns {Promise<Answer>}
   */
  async #fetch(url, request, ms, ended, take) {
    /** @type {Response | undefined} */
    let response;
    try {
      return await within({ signals: [ended], ms }, async (signal, renew) => {
        // Omit credentials when sending a token, or the browser would prompt for a password once the token expires.
        const credentials = this.#option === "token" && new Headers(request.headers).has("authorization") ? "omit" : "same-origin";
        // Use "no-store" only for cacheable methods, because it makes Chromium repeat the CORS preflight every time.
        const cache = ["GET", "HEAD"].includes(request.method ?? "GET") ? "no-store" : "default";
        const { body = null } = request;
        const isLarge = body instanceof Uint8Array && body.length >= BLOB_BYTES_MIN;
        const sent = isLarge && hasWorkingBlobs() ? new Blob([/** @type {BlobPart} */ (body)]) : body;
        response = await fetch(url, { ...request, body: sent, credentials, cache, redirect: "manual", signal });
        if (take && response.ok) {
          const reader = response.body?.getReader();
          await take(new Uint8Array());
          for (let piece; (piece = (await reader?.read())?.value) && !signal.aborted; renew()) await take(piece);
          return { status: response.status, text: "", etag: response.headers.get("etag"), type: response.headers.get("content-type") };
        }
        // Do not follow redirects: a POST could become a GET or reach another host. Captive portals also redirect.
        const isRedirect = response.type === "opaqueredirect" || (response.status >= 300 && response.status < 400);
        const { text, isWhole } = await startOf(response);
        if (isRedirect) throw new Passing("the server redirects; give the URL that it redirects to");
        if (response.ok && !isWhole) throw senseless(`has more than ${ANSWER_BYTES_MAX} bytes`);
        return { status: response.status, text, waitMs: msOf(response.headers.get("retry-after")) };
      });
    } catch (error) {
      if (error instanceof Passing) throw error;
      const { message } = /** @type {Error} */ (error);
      if (response) throw new Passing(`the server's answer was cut off: ${message}`);
      throw new Passing(`${this.url.href} cannot be reached: ${message}; check that the server runs and allows this site (--allow-origin), and that this site's content security policy allows the server`);
    }
  }
}

/** @param {string} message */
function ofCaller(message) {
  return Object.assign(new Passing(message), { isOfCaller: true });
}

/**
 * Reads the text of an answer, up to `ANSWER_BYTES_MAX`.
 *
 * @param {Response} response
 */
async function startOf(response) {
  const decoder = new TextDecoder();
  let text = "";
  let bytes = 0;
  const reader = response.body?.getReader();
  for (;;) {
    const { value } = (await reader?.read()) ?? {};
    if (!value) return { text: text + decoder.decode(), isWhole: true };
    bytes += value.length;
    if (bytes > ANSWER_BYTES_MAX) break;
    text += decoder.decode(value, { stream: true });
  }
  reader?.cancel().catch(() => {});
  return { text, isWhole: false };
}

/**
 * Converts a `Retry-After` header (seconds or a date) to a delay in milliseconds, capped at an hour.
 *
 * @param {string | null} retryAfter
 */
export function msOf(retryAfter) {
  if (!retryAfter) return undefined;
  const ms = /^\d+$/.test(retryAfter) ? Number(retryAfter) * 1000 : Date.parse(retryAfter) - Date.now();
  return Math.min(Math.max(ms || 0, 0), 3_600_000);
}

/** @param {Uint8Array} bytes */
function base64url(bytes) {
  return toBase64(bytes).replace(/\+/g, "-").replace(/\//g, "_").replace(/=+$/, "");
}
