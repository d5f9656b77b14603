// Draws the rows of the stream list. A group represents all names that share a prefix ending in a slash.

import { hrefOf } from "./address.js";
import { element, find, setText } from "./dom.js";
import { count, expiry, fromNow, nameText, size, timeOf } from "./text.js";

/**
 * A stream in the server's list. Its offset and its size are missing if the server cannot read its records.
 *
 * @typedef {object} Listed
 * @property {string} name
 * @property {number} waiting
 * @property {bigint} [next_offset]
 * @property {boolean} [is_closed]
 * @property {number} [bytes]
 * @property {number} [appended_ms]
 * @property {number} [ttl_seconds]
 * @property {string} [expires_at]
 */

/** @typedef {{ name: string, parent: string, stream?: Listed }} Row a stream or group in the group `parent` */

/**
 * Shows groups and streams in the order of their names. A stream that is in a group gets that group as its heading.
 *
 * @param {HTMLTableSectionElement} body
 * @param {string} prefix the common prefix of all names
 * @param {string[]} groups the collapsed groups, whose streams are not listed
 * @param {Listed[]} streams
 */
export function drawRows(body, prefix, groups, streams) {
  const parent = prefix.slice(0, prefix.lastIndexOf("/") + 1);
  const groupOf = (/** @type {string} */ name) => name.slice(0, name.indexOf("/", prefix.length) + 1);
  const headings = new Set([...groups, ...streams.map(({ name }) => groupOf(name)).filter(Boolean)]);
  /** @type {Row[]} */
  const rows = [
    ...[...headings].map((name) => ({ name, parent })),
    ...streams.map((stream) => ({ name: stream.name, parent: groupOf(stream.name) || parent, stream })),
  ];
  rows.sort((a, b) => Number(a.name > b.name) - Number(a.name < b.name));

  // Update the rows in place, so that the focus stays, and a click works during an update.
  const drawn = new Map([...body.rows].map((it) => [it.dataset["key"], it]));
  for (const [key, line] of drawn) if (!rows.some((it) => keyOf(it) === key)) line.remove();
  rows.forEach((row, index) => {
    const line = drawn.get(keyOf(row)) ?? body.insertBefore(lineOf(row), body.rows[index] ?? null);
    line.classList.toggle("member", row.parent !== parent);
    setText(find(line, "a"), nameText(row.name.slice(row.parent.length) || row.name));
    if (row.stream) fill(line, row.stream);
    else setText(find(line, ".tag"), groups.includes(row.name) ? " …" : "");
  });
}

/** @param {Row} row */
function keyOf({ name, stream }) {
  return `${stream ? "stream" : "group"} ${name}`;
}

/** @param {Row} row */
function lineOf(row) {
  const { name, stream } = row;
  const target = stream ? { "data-stream": name } : { href: hrefOf("streams", "", { prefix: name }) };
  const link = element("a", { ...target, "aria-label": nameText(name) });
  return element(
    "tr",
    { "data-key": keyOf(row), class: stream ? "" : "group" },
    element("th", { scope: "row" }, link, element("span", { class: "tag" })),
    ...["size", "written", "expiry", "next", "waiting"].map((column) => element("td", { class: column })),
  );
}

/**
 * @param {HTMLElement} line
 * @param {Listed} stream
 */
function fill(line, { is_closed, bytes, appended_ms, ttl_seconds, expires_at, next_offset, waiting }) {
  setText(find(line, ".tag"), is_closed ? " closed" : "");
  setText(find(line, ".size"), bytes === undefined ? "–" : size(bytes));
  setText(find(line, ".written"), appended_ms ? fromNow(appended_ms) : "–");
  // `Date` cannot parse a leap second.
  setText(find(line, ".expiry"), expiry(ttl_seconds, expires_at && fromNow(Date.parse(expires_at.replace(":60", ":59")))));
  setText(find(line, ".next"), `${next_offset ?? "–"}`);
  setText(find(line, ".waiting"), count(waiting));
  line.title = [appended_ms && `Last write: ${timeOf(appended_ms)}`, expires_at && `Expires: ${expires_at}`].filter(Boolean).join("\n");
}
