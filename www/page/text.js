// Converts bytes, numbers and errors to text for people, and hex digits to bytes.

/** `describe` truncates text to this many characters. */
const CHARACTERS_MAX = 100_000;

/**
 * @param {Uint8Array} bytes
 * @returns {string} two digits for each byte
 */
export function hex(bytes) {
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/**
 * Parses hex digits. Ignores white space between them.
 *
 * @param {string} text
 * @returns {Uint8Array}
 * @throws {SyntaxError}
 */
export function fromHex(text) {
  const digits = text.replace(/\s+/g, "");
  const bad = digits.match(/[^0-9a-f]/i);
  if (bad) throw new SyntaxError(`“${bad[0]}” is not a hex digit; write bytes like 00 ff 7a`);
  if (digits.length % 2) throw new SyntaxError("The last byte has only one digit; write two hex digits for each byte");
  return Uint8Array.from(digits.match(/../g) ?? [], (pair) => parseInt(pair, 16));
}

export const OFFSET_MAX = 2n ** 64n - 1n;

/** Parses an offset. Returns undefined if the text is not a valid offset. @param {string} text */
export function offsetOf(text) {
  return /^\s*\d+\s*$/.test(text) && BigInt(text) <= OFFSET_MAX ? BigInt(text) : undefined;
}

/**
 * Decodes UTF-8. Returns undefined if it is invalid, or has control characters other than line ends and tabs.
 *
 * @param {Uint8Array} bytes
 * @param {boolean} [isCut] whether `bytes` may end in the middle of a character
 * @returns {string | undefined}
 */
export function textOf(bytes, isCut = false) {
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes, { stream: isCut });
    return /[\p{Cc}]/u.test(text.replace(/[\n\r\t]/g, "")) ? undefined : text;
  } catch {
    return undefined;
  }
}

/** Matches white space that a page would collapse, and characters that reorder text. */
const UNSEEN = /[\n\r\t\p{Bidi_Control}]|^ | $| {2,}/gu;

/**
 * Returns a name as text, with `UNSEEN` percent-encoded. Returns hex digits if it has other control characters.
 *
 * @param {string} name
 */
export function nameText(name) {
  const bytes = new TextEncoder().encode(name);
  return textOf(bytes)?.replace(UNSEEN, encodeURIComponent) ?? hex(bytes);
}

/**
 * Returns the size and the content of `bytes`, formatted for display.
 *
 * @param {Uint8Array} bytes
 * @returns {{ size: string, content: string }}
 */
export function describe(bytes) {
  const size = `${bytes.length} ${bytes.length === 1 ? "byte" : "bytes"}`;
  if (bytes.length === 0) return { size, content: "nothing" };
  const text = textOf(bytes);
  if (text === undefined) return { size, content: "not text" };
  const isCut = text.length > CHARACTERS_MAX;
  return { size, content: isCut ? `${text.slice(0, CHARACTERS_MAX)}…` : text };
}

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });

/**
 * Formats a whole number with thousands separators.
 *
 * @param {number | bigint} number
 */
export function count(number) {
  return whole.format(number);
}

/**
 * Returns a number with its noun, such as "1 record" or "2 records".
 *
 * @param {number | bigint} number
 * @param {string} noun
 */
export function counted(number, noun) {
  return `${count(number)} ${noun}${Number(number) === 1 ? "" : "s"}`;
}

const UNITS = ["KB", "MB", "GB", "TB"];

/**
 * Formats a size. Sizes below 10,000 bytes are exact, larger ones rounded.
 *
 * @param {number} bytes
 */
export function size(bytes) {
  if (bytes < 10_000) return `${count(bytes)} B`;
  let unit = -1;
  for (; bytes >= 1000 && unit < UNITS.length - 1; unit++) bytes /= 1000;
  return `${bytes < 100 ? bytes.toFixed(1) : count(bytes)} ${UNITS[unit]}`;
}

/**
 * Formats a duration. The shorter it is, the more decimals it has.
 *
 * @param {number} ms
 */
export function duration(ms) {
  if (ms >= 10_000) return `${(ms / 1000).toFixed(1)} s`;
  return `${ms < 10 ? ms.toFixed(2) : ms < 100 ? ms.toFixed(1) : count(ms)} ms`;
}

const SPANS = /** @type {const} */ ([[86_400, "day"], [3600, "hour"], [60, "minute"]]);

/** Formats a number of seconds in the largest unit that divides it. @param {number} seconds */
export function span(seconds) {
  const [unit, noun] = SPANS.find(([unit]) => seconds >= unit && seconds % unit === 0) ?? [1, "second"];
  return counted(seconds / unit, noun);
}

/** Formats a time roughly, such as "3 hours ago" or "in 2 days". @param {number} ms since 1970 */
export function fromNow(ms) {
  const seconds = (ms - Date.now()) / 1000;
  const [unit, noun] = SPANS.find(([unit]) => Math.abs(seconds) >= unit) ?? [1, "second"];
  const distance = counted(Math.round(Math.abs(seconds) / unit), noun);
  // Treat a few seconds either way as "now", because the server's clock may be ahead of the browser's.
  if (Math.abs(seconds) < 5) return "now";
  return seconds < 0 ? `${distance} ago` : `in ${distance}`;
}

/**
 * Formats a stream's expiry: its idle timeout, its fixed expiry time, or "never".
 *
 * @param {number | undefined} ttlSeconds
 * @param {string | undefined} time
 */
export function expiry(ttlSeconds, time) {
  return ttlSeconds ? `if idle for ${span(ttlSeconds)}` : time || "never";
}

/** @param {number} ms */
export function timeOf(ms) {
  const date = new Date(ms);
  // A timestamp can be any u64, which may be out of range for a `Date`.
  if (Number.isNaN(date.getTime())) return `${ms} ms`;
  return date.toISOString().replace("T", " ").replace("Z", " UTC");
}

/** Returns an error's message as a sentence, without its kind or HTTP status. @param {unknown} error */
export function reason(error) {
  const { message = `${error}` } = /** @type {{ message?: string }} */ (error ?? {});
  // The package quotes a server's response. Keep only the explanation in it.
  const plain = message.replace(/^the server answers with \d+: (?:\{"error":"((?:[^"\\]|\\.)*)".*\}|(?=[a-z]))/, (_, quoted = "") => quoted.replace(/\\(["\\])/g, "$1"));
  // Capitalize only an ordinary word, and not a name such as `stream-ttl`.
  return plain.trim().replace(/^[a-z](?=[a-z]*[ ,])/, (letter) => letter.toUpperCase()).replace(/[^.!?]$/, "$&.");
}
