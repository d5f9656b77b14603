// The entry `proglog/changes`: a backend handles each record below a prefix once, and keeps its progress in its own database.

import { Client } from "./changes/client.js";
import { Follower } from "./changes/follower.js";
import { checkOptions, checkSignal, invalid } from "./check.js";

/** @typedef {import("../frame.js").Bytes} Bytes */
/** @template T @typedef {T | PromiseLike<T>} Awaitable */

/**
 * @typedef {object} StreamRecord
 * @property {bigint} offset
 * @property {string | undefined} key
 * @property {import("../frame.js").Header[]} headers
 * @property {number | undefined} timestampMs
 * @property {string | undefined} user the author, with `proglog serve --authors`
 * @property {Bytes} bytes the value; empty if the record deletes its key
 * @property {() => string} text decodes the value as UTF-8
 * @property {() => any} json parses the value; returns undefined if the record deletes its key
 */

/**
 * The next part of one stream.
 *
 * @typedef {object} Batch
 * @property {string} stream
 * @property {Bytes | undefined} summary the state of a stream's first records, if they were replaced by a summary. It comes
 *   only in a stream's first batch, and without records
 * @property {StreamRecord[]} records in order; may be empty
 * @property {boolean} isClosed whether the stream is closed, and ends with this batch
 * @property {string} bookmark opaque text with the stream's offset and revision after this batch
 */

/**
 * The backend's database. Its functions are called one at a time.
 *
 * @typedef {object} Store
 * @property {(batch: Batch) => unknown} apply handles a batch and saves its `bookmark`, in one transaction
 * @property {(stream: string) => unknown} drop deletes a stream's data and bookmark, in one transaction. If the stream still
 *   exists, `apply` then gets it from its beginning
 * @property {(stream: string) => Awaitable<string | null | undefined>} bookmark returns a stream's saved bookmark, if any
 * @property {() => Awaitable<Iterable<string> | AsyncIterable<string>>} streams returns the names of all streams with a bookmark
 * @property {(cursor: string) => unknown} saveCursor
 * @property {() => Awaitable<string | null | undefined>} cursor returns the saved cursor, if any
 */

/**
 * @typedef {object} Options
 * @property {string} prefix the beginning of the streams' names; "" for all streams
 * @property {Store} store
 * @property {string | (() => Awaitable<string | undefined>) | undefined} [token] a token with the right `read`, or a function
 *   that returns one. The function is called again when the server rejects the token
 * @property {boolean} [live] false returns once the store is up to date; true by default
 * @property {AbortSignal | undefined} [signal] makes the call return, after the store's running function
 * @property {(error: import("./error.js").ProglogError, stream: string | undefined) => void} [onError] gets "Unavailable" for
 *   a failure that is retried, and "Corrupt" for a record or stream that is skipped; `console.error` by default
 * @property {typeof globalThis.fetch} [fetch]
 */

const STORE_FUNCTIONS = /** @type {const} */ (["apply", "drop", "bookmark", "streams", "saveCursor", "cursor"]);

/**
 * Gives `store` each record of the streams below a prefix once, in each stream's order. Continues where an earlier call
 * ended, also after a crash. Run only one call at a time for a store.
 *
 * @example
 * await followChanges("https://logs.example", { prefix: "notes/", token, store, signal });
 *
 * @param {string | URL} url the server's
 * @param {Options} options
 * @returns {Promise<void>}
 * @throws the error of a function of `store`; a ProglogError "InvalidArgument", "Refused", or "Unsupported" on NATS
 */
export async function followChanges(url, options) {
  checkOptions(options, "followChanges", ["prefix", "store", "token", "live", "signal", "onError", "fetch"]);
  const { prefix, store, token, live = true, signal, onError = (error) => console.error(error), fetch = globalThis.fetch } = options;
  checkSignal(signal);
  if (typeof prefix !== "string") throw invalid('prefix must be a string; give "" for all streams');
  if (prefix.endsWith("/*")) throw invalid("a prefix is no pattern; leave out the *");
  const missing = STORE_FUNCTIONS.filter((name) => typeof store?.[name] !== "function");
  if (missing.length > 0) throw invalid(`the store lacks these functions: ${missing.join(", ")}`);
  const follower = new Follower(new Client(url, token, fetch, signal), prefix, store, onError, signal);
  await follower.run(live).catch((error) => {
    if (!signal?.aborted || error !== signal.reason) throw error;
  });
}
