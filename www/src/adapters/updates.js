// Computations on Yjs updates, without I/O. Records use Yjs's V1 update encoding. Summaries use V2, which is smaller
// for whole documents.

import * as Y from "yjs";

import { ProglogError } from "../error.js";

/** A merged update stays below this size unless one of its parts is larger. */
const MERGED_BYTES_MAX = 256 << 10;
/** Maximum updates per call of `Y.mergeUpdates`, whose running time is quadratic in their number. */
const MERGED_AT_ONCE = 16;

/**
 * Merges consecutive updates, up to `MERGED_BYTES_MAX` per result. Preserves their order.
 *
 * @param {Uint8Array[]} updates
 * @returns {Uint8Array[]}
 */
export function merge(updates) {
  /** @type {Uint8Array[][]} */
  const groups = [];
  let bytes = 0;
  for (const update of updates) {
    const group = groups.at(-1);
    bytes += update.length;
    if (group && group.length < MERGED_AT_ONCE && bytes <= MERGED_BYTES_MAX) {
      group.push(update);
    } else {
      groups.push([update]);
      bytes = update.length;
    }
  }
  return groups.length === updates.length ? updates : merge(groups.map((group) => Y.mergeUpdates(group)));
}

/**
 * A `meta` key, set if the app made its own edits inside a transaction of {@link apply}. Its value is false if that
 * transaction applied only records with the header {@link STRAY}.
 */
export const HAS_EDITS = Symbol();
/** The header of a record that has only such edits. */
export const STRAY = { name: "yjs-stray", value: "1" };

/**
 * Applies a summary and records to a document, in one transaction. Skips records that are not valid updates.
 *
 * @param {Y.Doc} doc
 * @param {{ bytes: Uint8Array } | undefined} summary
 * @param {{ value?: any, key?: string | undefined, headers?: { name: string }[] }[]} entries
 * @param {unknown} [origin]
 * @returns {Map<object, unknown>} the error for each skipped entry, and for a skipped summary
 */
export function apply(doc, summary, entries, origin) {
  const errors = new Map();
  const attempt = (/** @type {typeof Y.readUpdate} */ read, /** @type {object} */ entry, /** @type {Uint8Array} */ update = new Uint8Array()) => {
    try {
      const decoder = { arr: update, pos: 0 };
      read(decoder, doc, origin);
      // Yjs takes any bytes that begin with two zeros for an empty update, even an update in its other encoding.
      if (decoder.pos !== update.length) throw new Error("the update ends before its record");
    } catch (error) {
      errors.set(entry, error);
    }
  };
  const applyAll = (/** @type {Y.Transaction} */ { changed, meta }) => {
    // Any changes so far are the app's own edits, made by a `beforeTransaction` listener.
    if (changed.size > 0) meta.set(HAS_EDITS, Boolean(summary) || entries.some(({ headers }) => headers?.[0]?.name !== STRAY.name));
    if (summary) attempt(Y.readUpdateV2, summary, summary.bytes);
    for (const entry of entries) if (entry.value || entry.key) attempt(Y.readUpdate, entry, entry.value);
  };
  if (summary || entries.length > 0) Y.transact(doc, applyAll, origin, false);
  return errors;
}

/**
 * Merges a summary and the records after it into a new summary.
 *
 * @param {{ bytes: Uint8Array } | undefined} summary
 * @param {{ value?: any, offset?: bigint | undefined }[]} entries
 * @param {boolean} gc whether to leave out deleted content
 * @throws {ProglogError} "Corrupt" if the summary or a record is no update
 */
export function summarize(summary, entries, gc) {
  const doc = new Y.Doc({ gc });
  const skipped = apply(doc, summary, entries);
  if (summary && skipped.has(summary)) throw new ProglogError("Corrupt", "the stream's summary is no Yjs update, and a new one would erase it; check the stream's URL");
  const entry = entries.find((it) => skipped.has(it));
  if (entry) throw new ProglogError("Corrupt", `record ${entry.offset} is no Yjs update, and a summary would erase it; check the stream's URL, or redact the record`);
  return Y.encodeStateAsUpdateV2(doc);
}

/**
 * Returns an update with the document's changes that the summary and records lack, or undefined if there are none.
 *
 * @param {Y.Doc} doc
 * @param {{ bytes: Uint8Array } | undefined} summary
 * @param {{ value?: any }[]} entries
 */
export function missing(doc, summary, entries) {
  const stored = new Y.Doc();
  apply(stored, summary, entries);
  if (Y.equalSnapshots(Y.snapshot(doc), Y.snapshot(stored))) return undefined;
  // Encode from a copy, to drop deleted content that `doc` may retain for its undo stack or snapshots.
  const copy = new Y.Doc();
  Y.applyUpdate(copy, Y.encodeStateAsUpdate(doc));
  return Y.encodeStateAsUpdate(copy, Y.encodeStateVector(stored));
}

/**
 * Returns an update that deletes everything that `update` inserts.
 *
 * @param {Uint8Array | undefined} update
 * @returns {Uint8Array | undefined} undefined if the bytes are not a valid update
 */
export function erasure(update) {
  let structs;
  try {
    structs = Y.decodeUpdate(/** @type {Uint8Array} */ (update)).structs.filter((struct) => struct instanceof Y.Item);
  } catch {
    return undefined;
  }
  return deletion(structs.map(({ id, length }) => [id.client, id.clock, length]));
}

/**
 * Returns an update that deletes everything that an earlier summary has, and that the summary and records lack. It spares
 * the nested types in which the document has other content.
 *
 * @param {Y.Doc} doc
 * @param {{ bytes: Uint8Array }} earlier
 * @param {{ bytes: Uint8Array } | undefined} summary
 * @param {{ value?: any }[]} entries
 */
export function erasureOfLost(doc, earlier, summary, entries) {
  const [ends, starts] = [new Map(), new Map()];
  for (const { id, length } of structsOf(earlier, [])) ends.set(id.client, id.clock + length);
  /** @type {number[][]} */
  const lost = [];
  const loseUpTo = (/** @type {number} */ client, /** @type {number} */ clock) => {
    const [start, end] = [starts.get(client) ?? 0, Math.min(clock, ends.get(client) ?? 0)];
    if (start < end) lost.push([client, start, end - start]);
  };
  for (const { id, length } of structsOf(summary, entries)) {
    loseUpTo(id.client, id.clock);
    starts.set(id.client, id.clock + length);
  }
  for (const client of ends.keys()) loseUpTo(client, Infinity);
  return deletion(withoutAncestors(doc, lost));
}

/**
 * Returns the ranges without the nested types that contain anything outside them, because deleting a type deletes its content.
 *
 * @param {Y.Doc} doc
 * @param {number[][]} ranges the client, first clock and length of each, in order for each client
 */
function withoutAncestors(doc, ranges) {
  /** @type {Map<number, number[][]>} */
  const byClient = new Map();
  for (const range of ranges) if (!byClient.get(range[0] ?? 0)?.push(range)) byClient.set(range[0] ?? 0, [range]);
  const parentOf = (/** @type {Y.Item} */ item) => /** @type {Y.AbstractType<any>} */ (item.parent)._item;
  /** @type {Set<Y.Item>} */
  const ancestors = new Set();
  for (const item of [...doc.store.clients.values()].flat()) {
    const { client, clock } = item.id;
    const isLost = byClient.get(client)?.some(([, start = 0, length = 0]) => start <= clock && clock + item.length <= start + length);
    if (isLost || item.deleted || !(item instanceof Y.Item)) continue;
    for (let parent = parentOf(item); parent && !ancestors.has(parent); parent = parentOf(parent)) ancestors.add(parent);
  }
  return ranges.flatMap(([client = 0, start = 0, length = 0]) => {
    const spared = (doc.store.clients.get(client) ?? []).filter((it) => it instanceof Y.Item && ancestors.has(it)).map(({ id }) => id.clock);
    const bounds = [start - 1, ...spared.filter((clock) => start <= clock && clock < start + length), start + length];
    return bounds.slice(1).flatMap((end, n) => {
      const first = Number(bounds[n]) + 1;
      return first < end ? [[client, first, end - first]] : [];
    });
  });
}

/**
 * Returns the structs of a summary and records, in order for each client. Includes those that wait for a missing update.
 *
 * @param {{ bytes: Uint8Array } | undefined} summary
 * @param {{ value?: any }[]} entries
 */
function structsOf(summary, entries) {
  const doc = new Y.Doc();
  apply(doc, summary, entries);
  return Y.decodeUpdate(Y.encodeStateAsUpdate(doc)).structs.filter((struct) => !(struct instanceof Y.Skip));
}

/** Returns an update that deletes ranges. @param {number[][]} ranges the client, first clock and length of each */
function deletion(ranges) {
  // Encode the update by hand: zero structs, then a delete set with one entry per range. All numbers are LEB128.
  const numbers = [0, ranges.length, ...ranges.flatMap(([client = 0, ...range]) => [client, 1, ...range])];
  const bytes = [];
  for (let number of numbers) {
    for (; number >= 128; number = Math.floor(number / 128)) bytes.push(128 + (number % 128));
    bytes.push(number);
  }
  return Uint8Array.from(bytes);
}
