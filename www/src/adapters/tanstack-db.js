// The entry `proglog/tanstack-db`: a TanStack DB collection whose rows are the latest records of a replica's keys.
//
// The collection's synced state includes pending records, applied after the confirmed ones. A mutation thus counts as
// persisted once it is durable on the device. TanStack DB can then drop its optimistic state, which would not survive a
// reload and would delay other writers' changes.

import { ProglogError } from "../error.js";

/** @typedef {import("proglog/replica").Replica} Replica */
/** @typedef {import("proglog/replica").Entry} Entry */
/** @typedef {import("proglog/replica").Change} Change */

/**
 * @typedef {{ acceptMutations: (transaction: { mutations: import("@tanstack/db").PendingMutation<any>[] }) => Promise<void> }} Utils
 *   `acceptMutations` stores this collection's mutations of a manual transaction, all or none
 */

/**
 * @template {object} Row
 * @typedef {object} Source
 * @property {Replica | Promise<Replica>} replica a replica of a JSON stream, ideally one that compacts itself by key
 * @property {(json: any) => Row} [parse] converts a record's value to a row, for example to parse date strings
 * @property {(error: ProglogError, entry: Entry) => void} [onError] gets each record that is left out because it is not a valid row. By
 *   default the error goes to the console
 */

/**
 * @template {object} Row
 * @template {string | number} Key
 * @template {import("@tanstack/db").StandardSchema<any>} Schema
 * @typedef {Source<Row> & Omit<import("@tanstack/db").BaseCollectionConfig<Row, Key, Schema>, "onInsert" | "onUpdate" | "onDelete" | "utils" | "syncMode">} Options
 */

/**
 * @template {import("@tanstack/db").StandardSchema<any>} Schema
 * @template {string | number} [Key=string | number]
 * @overload
 * @param {Options<import("@tanstack/db").InferSchemaOutput<Schema>, Key, Schema> & { schema: Schema }} options
 * @returns {import("@tanstack/db").CollectionConfig<import("@tanstack/db").InferSchemaOutput<Schema>, Key, Schema, Utils> & { schema: Schema, utils: Utils }}
 */
/**
 * @template {object} Row
 * @template {string | number} [Key=string | number]
 * @overload
 * @param {Options<Row, Key, never> & { schema?: never }} options
 * @returns {import("@tanstack/db").CollectionConfig<Row, Key, never, Utils> & { schema?: never, utils: Utils }}
 */
/**
 * Returns the options for `createCollection`.
 *
 * @param {Options<any, any, any>} options
 * @returns {import("@tanstack/db").CollectionConfig<any, any, any, Utils>}
 */
export function proglogCollectionOptions({ replica, parse = (json) => json, onError = (error) => console.error(error), ...config }) {
  if (!replica) throw new ProglogError("InvalidArgument", "the option `replica` is missing; give it the result of Replica.open");
  const id = config.id ?? crypto.randomUUID();

  /** @type {Utils["acceptMutations"]} */
  const acceptMutations = async ({ mutations }) => {
    const own = mutations.filter(({ collection }) => collection.id === id);
    if (own.length === 0) return;
    const records = own.map(({ type, key, modified, collection }) => {
      // Record keys are strings, so 1 and "1" would collide. An empty key counts as absent.
      const twin = typeof key === "number" ? `${key}` : `${Number(key)}` === key ? Number(key) : undefined;
      if (key === "" || (twin !== undefined && collection.has(twin))) {
        throw new ProglogError("InvalidArgument", `invalid key ${JSON.stringify(key)}: keys must differ as texts, and not be empty`);
      }
      return { key: `${key}`, value: type === "delete" ? undefined : withoutMark(withoutVirtualFields(modified, id)) };
    });
    await (await replica).appendBatch(records);
    // Wait for the synced rows to load, because TanStack DB drops the optimistic state when this function returns.
    await own[0]?.collection.preload();
  };
  const persist = (/** @type {{ transaction: Parameters<typeof acceptMutations>[0] }} */ { transaction }) => acceptMutations(transaction);

  /** @type {import("@tanstack/db").SyncConfig<any, any>["sync"]} */
  const sync = ({ begin, write, commit, markReady, markError }) => {
    const rows = new Rows(config.getKey, parse, onError);
    let isReady = false;
    let hasSummary = false;
    const onChange = (/** @type {Change} */ change) => {
      if (change.reset) hasSummary = change.summary !== undefined;
      if (change.summary) {
        isReady = false;
        return markError(new ProglogError("Unsupported", "a collection cannot read the stream's summary; use a stream that compacts itself by key"));
      }
      // The records after a summary are only some of the rows.
      if (hasSummary) return;
      const messages = rows.apply(change);
      if (messages.length > 0) {
        begin();
        for (const message of messages) write(message);
        void commit();
      }
      if (!isReady) markReady();
      isReady = true;
    };
    let isStopped = false;
    let stop = () => {};
    Promise.resolve(replica).then((opened) => void (isStopped || (stop = opened.subscribe(onChange)))).catch(markError);
    return () => {
      isStopped = true;
      stop();
    };
  };

  return { ...config, id, sync: { sync, rowUpdateMode: "full" }, onInsert: persist, onUpdate: persist, onDelete: persist, utils: { acceptMutations } };
}

/** Converts a replica's changes into row changes. All maps are keyed by the record's key. */
class Rows {
  #getKey;
  #parse;
  #onError;
  /** Identifies the invalid records already passed to `onError`. @type {Set<string>} */
  #reported = new Set();
  /** @type {Map<string, Entry>} */
  #confirmed = new Map();
  /** @type {Map<string, Entry>} */
  #pending = new Map();
  /** The record and collection key of each current row. @type {Map<string, { entry: Entry, key: unknown }>} */
  #shown = new Map();

  /**
   * @param {(row: any) => unknown} getKey
   * @param {(json: any) => object} parse
   * @param {(error: ProglogError, entry: Entry) => void} onError
   */
  constructor(getKey, parse, onError) {
    this.#onError = onError;
    this.#getKey = getKey;
    this.#parse = parse;
  }

  /** @param {Change} change */
  apply({ reset, confirmed, pending }) {
    const touched = new Set(reset ? this.#shown.keys() : this.#pending.keys());
    if (reset) this.#confirmed.clear();
    this.#pending.clear();
    for (const entry of [...confirmed, ...pending]) {
      if (entry.key === undefined) this.#report(entry, "it has no key; give it the row's key, for example with POST /v1/records");
    }
    for (const entry of confirmed) {
      if (entry.key === undefined) continue;
      touched.add(entry.key);
      if (entry.value === undefined) this.#confirmed.delete(entry.key);
      else this.#confirmed.set(entry.key, entry);
    }
    for (const entry of pending) {
      if (entry.key === undefined) continue;
      touched.add(entry.key);
      this.#pending.set(entry.key, entry);
    }
    return [...touched].flatMap((name) => this.#show(name));
  }

  /**
   * Returns the messages that bring one row up to date.
   *
   * @param {string} name
   * @returns {import("@tanstack/db").ChangeMessageOrDeleteKeyMessage<any, any>[]}
   */
  #show(name) {
    const entry = this.#pending.get(name) ?? this.#confirmed.get(name);
    const shown = this.#shown.get(name);
    if (isSameRecord(entry, shown?.entry)) return [];
    const row = entry && this.#rowOf(entry);
    if (entry && row) this.#shown.set(name, { entry, key: row.key });
    else this.#shown.delete(name);
    if (row && shown?.key === row.key) return [{ type: "update", value: row.value }];
    return [
      ...(shown ? [/** @type {const} */ ({ type: "delete", key: shown.key })] : []),
      ...(row ? [/** @type {const} */ ({ type: "insert", value: row.value })] : []),
    ];
  }

  /**
   * Returns a record's row, or undefined for a tombstone or an invalid row. Any writer can append an invalid row, so it
   * is reported without stopping the collection.
   *
   * @param {Entry} entry
   */
  #rowOf(entry) {
    if (entry.value === undefined) return undefined;
    try {
      const value = this.#parse(entry.value);
      const key = this.#getKey(value);
      const isRow = typeof value === "object" && (typeof key === "string" || typeof key === "number") && `${key}` === entry.key;
      if (!isRow) return this.#report(entry, "its value is no row with that key; check `getKey`, and what has appended it");
      // TanStack DB derives `$hasPendingWrites` from `$synced`.
      return { key, value: entry.isPending ? { ...value, $synced: false } : withoutMark(value) };
    } catch (error) {
      return this.#report(entry, `\`parse\` or \`getKey\` has failed: ${/** @type {Error | undefined} */ (error)?.message ?? error}`);
    }
  }

  /**
   * @param {Entry} entry
   * @param {string} reason
   * @returns {undefined}
   */
  #report(entry, reason) {
    const identity = JSON.stringify([entry.id, entry.key, entry.timestampMs, reason]);
    if (this.#reported.has(identity)) return;
    this.#reported.add(identity);
    const which = entry.key === undefined ? entry.id : `of the key ${JSON.stringify(entry.key)}`;
    // Defer `onError`, so that an exception in it does not stop the collection.
    queueMicrotask(() => this.#onError(new ProglogError("InvalidArgument", `the collection leaves out the record ${which}: ${reason}`), entry));
  }
}

/**
 * Recognises the records that a reset repeats, as after each compaction. Equal ids are not enough: the id of a backend's
 * record is its offset, which a replaced stream uses again.
 *
 * @param {Entry | undefined} entry
 * @param {Entry | undefined} shown
 */
function isSameRecord(entry, shown) {
  if (entry === shown) return true;
  if (!entry || !shown) return false;
  if (entry.id !== shown.id || entry.isPending !== shown.isPending || entry.timestampMs !== shown.timestampMs) return false;
  try {
    return JSON.stringify(entry.value) === JSON.stringify(shown.value);
  } catch {
    // `parse` has changed the value in place, for example by adding a bigint.
    return false;
  }
}

/**
 * Removes the fields that TanStack DB adds to a row that is read. A copy of such a row has them too.
 *
 * @param {any} row
 * @param {string} collectionId
 */
function withoutVirtualFields(row, collectionId) {
  const { $collectionId, $hasPendingWrites, $key, $origin, ...own } = row;
  return $collectionId === collectionId && $origin !== undefined ? own : row;
}

/** Returns a row without `$synced`, which marks pending rows. @param {any} row */
function withoutMark(row) {
  const { $synced, ...own } = row;
  return $synced === undefined ? row : own;
}
