// Checks and converts the URL and the options with which a replica is opened.

import { checkNumber, checkOptions, invalid } from "../check.js";
import { digest } from "../digest.js";
import { resolveUrl } from "../url.js";

/** @template [T=any] @typedef {import("./entries.js").Entry<T>} Entry */
/** @template [T=any] @typedef {import("./entries.js").NewEntry<T>} NewEntry */
/** @typedef {{ summary: import("./entries.js").Summary | undefined }} Missed passed to `rebase` if records were removed; has their summary, if any */

/**
 * @template [T=any]
 * @typedef {object} Options
 * @property {string | (() => string | undefined | Promise<string | undefined>) | undefined} [token] a token, or a
 *   function that returns one. The function is called again when the server rejects the token
 * @property {string} [user] each user gets separate replicas and a separate connection. Without it, a replica
 *   belongs to the user of its first token, and refuses the tokens of others
 * @property {string} [type] the stream's content type. Values are JSON by default, strings with "text/…", else `Uint8Array`s
 * @property {boolean | { compact?: boolean | "key", retainBytes?: number, retainSeconds?: number, ttlSeconds?: number }} [create]
 *   creates the stream if this device has never seen it, or if the server has lost it
 * @property {boolean} [revive] whether `create` also creates a stream that was deleted on purpose. False also keeps it from
 *   creating one that has expired
 * @property {boolean} [online] false opens the replica disconnected
 * @property {(pending: Entry<T>[], confirmed: Entry<T>[], missed: Missed | undefined) => NewEntry<T>[] | Promise<NewEntry<T>[]>} [rebase]
 *   resolves conflicts when other writers appended first. Gets their records as `confirmed`, and returns replacements
 *   for `pending`. If any of their records were removed, `pending` is set aside unless the function declares `missed`
 * @property {boolean | ((lost: Entry<T>[]) => Entry<T>[] | Promise<Entry<T>[]>)} [resend] which of this device's records are
 *   sent again if the server has lost them; none by default
 * @property {string} [directory] Node.js only, and required there: where the replicas are stored
 * @property {boolean} [memory] falls back to this tab's memory if the browser cannot store files. This option and the
 *   following ones are for browsers only
 * @property {boolean} [persist] see the options of a log
 * @property {string | URL} [wasmUrl]
 * @property {string | URL} [workerUrl] the URL of a module with `proglog/replica/worker`
 * @property {() => any} [worker]
 */

/**
 * A connection to a hub. In a browser, this is a `Tab` from ../tabs.js.
 *
 * @typedef {object} Connection
 * @property {(call: string, args: any[]) => Promise<any>} call
 * @property {(reason?: import("../error.js").ProglogError) => void} end
 * @property {import("../base.js").Role} [role]
 * @property {import("../queue.js").Listener | undefined} [listener]
 */

/**
 * Identifies a hub, and says how to connect to it.
 *
 * @typedef {object} Home
 * @property {string} key unique per hub
 * @property {() => Promise<Connection>} connect
 * @property {boolean} [isExclusive] whether an open hub locks out other processes and keeps this process alive
 * @property {boolean} [isInMemory]
 * @property {Home} [fallback] is used if this one is unsupported
 */

/** The options that say where a user's replicas are. */
export const HOME_OPTIONS = ["user", "directory", "memory", "persist", "wasmUrl", "workerUrl", "worker"];
const OPTIONS = ["token", "type", "create", "revive", "online", "rebase", "resend", ...HOME_OPTIONS];
const LIMITS = { retainBytes: "stream-retain-bytes", retainSeconds: "stream-retain-seconds", ttlSeconds: "stream-ttl" };

/** Names an internal method of a replica. It is registered, because the adapters are bundled separately. */
export const NEW_TOKEN = Symbol.for("proglog.newToken");

/** Ends the name of a kept prefix in the catalogue. */
export const FEED = ".feed";
/** Is between the server and the name in a stream's URL. */
export const STREAMS = "/v1/stream/";

/** @param {string} url of a stream */
export function serverOf(url) {
  return url.slice(0, url.indexOf(STREAMS));
}

/** Returns a stream's name. @param {string} url */
export function streamOf(url) {
  return decodeURIComponent(url.slice(url.indexOf(STREAMS) + STREAMS.length));
}

/** Hashes a text into a file name that does not reveal it. @param {string} text */
export async function nameOf(text) {
  return (await digest(text)).slice(0, 32);
}

/** @param {string | URL} given @param {boolean} [isPrefix] */
export async function targetOf(given, isPrefix = false) {
  const target = await storedTargetOf(given, isPrefix);
  // A request would resolve a decoded `..`, and reach another stream. A prefix's last part may be incomplete.
  const hasDotSegment = /\/\.\.?\//.test(isPrefix ? target.url : `${target.url}/`);
  if (hasDotSegment) throw invalid("a part of the stream's name is `.` or `..`; give another name");
  return target;
}

/**
 * Like `targetOf`, but allows `.` and `..` in the name, because versions up to 0.5.0 have stored such replicas.
 *
 * @param {string | URL} given
 * @param {boolean} [isPrefix]
 */
export async function storedTargetOf(given, isPrefix = false) {
  let url = "";
  try {
    const { origin, pathname, username } = resolveUrl(given);
    // Normalize the percent-encoding, so that all spellings of a stream's URL map to one replica.
    if (!username) url = origin + decodeURIComponent(pathname).split("/").map(encodeURIComponent).join("/");
  } catch {
    // `url` stays empty, and is rejected below.
  }
  if (isPrefix) {
    if (!/^https?:.*\/v1\/stream\//.test(url) || url.endsWith("*")) throw invalid("`keep` must be the beginning of the streams' URLs, like https://logs.example/v1/stream/notes/");
    return { url, name: (await nameOf(url)) + FEED };
  }
  if (!/^https?:.*\/v1\/stream\/./.test(url)) throw invalid("the URL is not that of a stream; give one like https://logs.example/v1/stream/NAME");
  return { url, name: await nameOf(url) };
}

/**
 * Returns the replica that a URL meant up to version 0.6.0, which ignored `<base href>`, if that is another one. Call it
 * before awaiting anything, because the page's URL may change.
 *
 * @param {string | URL} given
 */
export async function formerTargetOf(given) {
  try {
    const former = new URL(given, globalThis.location?.href);
    if (former.href === resolveUrl(given).href) return undefined;
    const [target, current] = await Promise.all([storedTargetOf(former), storedTargetOf(given)]);
    return target.name === current.name ? undefined : target;
  } catch {
    // The URL was refused then, or is now.
    return undefined;
  }
}

/** @param {object} options */
export function checkReplicaOptions(options) {
  checkOptions(options, "a replica", OPTIONS);
  const types = { token: "string function", user: "string", type: "string", create: "boolean object", revive: "boolean", online: "boolean", memory: "boolean", rebase: "function", resend: "boolean function" };
  for (const [name, allowed] of Object.entries(types)) {
    const given = /** @type {any} */ (options)[name];
    if (given !== undefined && !allowed.includes(typeof given)) throw invalid(`${name} must be of the type ${allowed.replace(" ", " or ")}`);
  }
}

/**
 * Returns the headers that create a stream.
 *
 * @param {string} type
 * @param {any} create
 */
export function creationOf(type, create) {
  /** @type {Record<string, string>} */
  const headers = { "content-type": type };
  if (create !== true) checkOptions(create, "create", ["compact", ...Object.keys(LIMITS)]);
  if (![undefined, false, true, "key"].includes(create.compact)) throw invalid("compact must be true or false");
  if (create.compact) headers["stream-compact"] = "key";
  for (const [option, header] of Object.entries(LIMITS)) {
    if (create[option] === undefined) continue;
    checkNumber(create[option], option);
    headers[header] = `${create[option]}`;
  }
  return headers;
}
