// Computations on Yjs updates, without I/O. Records use Yjs's V1 update encoding. Summaries use V2, which is smaller
// for whole documents.

import * as Y from "yjs";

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

/** A `meta` key, set if the app made its own edits inside a transaction of {@link apply}. */
export const HAS_EDITS = Symbol();

/**
 * Applies a summary and records to a document, in one transaction. Skips records that are not valid updates.
 *
 * @param {Y.Doc} doc
 * @param {{ bytes: Uint8Array } | undefined} summary
 * @param {{ value?: any }[]} entries
 * @param {unknown} [origin]
 * @returns {unknown[]} an error for each skipped update
 */
export function apply(doc, summary, entries, origin) {
  /** @type {unknown[]} */
  const errors = [];
  const attempt = (/** @type {typeof Y.applyUpdate} */ read, /** @type {Uint8Array | undefined} */ update) => {
    try {
      if (update) read(doc, update, origin);
    } catch (error) {
      errors.push(error);
    }
  };
  const applyAll = (/** @type {Y.Transaction} */ { changed, meta }) => {
    // Any changes so far are the app's own edits, made by a `beforeTransaction` listener.
    if (changed.size > 0) meta.set(HAS_EDITS, true);
    attempt(Y.applyUpdateV2, summary?.bytes);
    for (const { value } of entries) attempt(Y.applyUpdate, value);
  };
  if (summary || entries.length > 0) Y.transact(doc, applyAll, origin, false);
  return errors;
}

/**
 * Merges a summary and the records after it into a new summary.
 *
 * @param {{ bytes: Uint8Array } | undefined} summary
 * @param {{ value?: any }[]} entries
 * @param {boolean} gc whether to leave out deleted content
 */
export function summarize(summary, entries, gc) {
  const doc = new Y.Doc({ gc });
  apply(doc, summary, entries);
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
  // Encode the update by hand: zero structs, then a delete set with one range per item. All numbers are LEB128.
  const numbers = [0, structs.length, ...structs.flatMap(({ id, length }) => [id.client, 1, id.clock, length])];
  const bytes = [];
  for (let number of numbers) {
    for (; number >= 128; number = Math.floor(number / 128)) bytes.push(128 + (number % 128));
    bytes.push(number);
  }
  return Uint8Array.from(bytes);
}
