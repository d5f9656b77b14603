// Converts between the application's values and a replica's records.

import { isBytes } from "../../frame.js";
import { checkOptions, invalid } from "../check.js";
import { ProglogError } from "../error.js";
import { toJson } from "../json.js";
import { NO_BYTES, RESERVED, recordsIn, textOf, valuesOf } from "./records.js";

/**
 * A record as the application gets it.
 *
 * @template [T=any]
 * @typedef {object} Entry
 * @property {string} id the same on all devices, and unchanged when the record is confirmed
 * @property {T | undefined} value undefined if the record deletes its key
 * @property {string | undefined} key
 * @property {import("../../frame.js").Header[]} headers
 * @property {number | undefined} timestampMs when it was appended on its device, in milliseconds since 1970
 * @property {bigint | undefined} offset in the stream; undefined while it is pending
 * @property {boolean} isPending
 * @property {boolean} isMine whether this device has appended it
 * @property {string} [user] the author, with `proglog serve --authors`. Unset if pending or appended by a backend
 */

/**
 * A record to append. One with a key and no value deletes the key.
 *
 * @template [T=any]
 * @typedef {object} NewEntry
 * @property {T | undefined} [value]
 * @property {string | undefined} [key]
 * @property {{ name: string, value: Uint8Array | string }[] | undefined} [headers]
 */

/** @typedef {{ offset: bigint, bytes: import("../../frame.js").Bytes }} Summary the state of all records below the offset */

/** The allowed fields. Includes those of an {@link Entry}, so that an entry can be appended again. */
const FIELDS = ["value", "key", "headers", "id", "timestampMs", "offset", "isPending", "isMine", "user", "reason"];

/** Encodes and decodes values according to the stream's content type. */
export class Codec {
  #kind;
  /** The error for the first confirmed record skipped as invalid JSON. @type {ProglogError | undefined} */
  error;

  /** @param {string} type */
  constructor(type) {
    this.#kind = valuesOf(type);
  }

  /**
   * @param {NewEntry} entry
   * @param {string} id
   * @returns {import("./records.js").Draft}
   */
  draft(entry, id) {
    checkOptions(entry, "a record", FIELDS);
    const { value, key, headers = [] } = entry;
    const kind = this.#kind;
    if (key !== undefined && (typeof key !== "string" || !key)) throw invalid("a key must be a string that is not empty");
    if (!Array.isArray(headers)) throw invalid("the headers must be an array like [{ name, value }]");
    if (headers.some(({ name }) => RESERVED.test(name))) throw invalid("a header has a reserved name; give another");
    const encoded = kind === "JSON" ? toJson(value) : value;
    const isValid = (kind === "a Uint8Array" ? isBytes(encoded) : typeof encoded === "string") && encoded.length > 0;
    if (!isValid && (value !== undefined || !key)) {
      const isOfOtherType = kind !== "JSON" && value !== undefined && typeof value !== "string" && !isBytes(value);
      const advice = isOfOtherType ? 'to store JSON, use a stream of the type "application/json"' : "to delete a key, call `delete`";
      throw invalid(`a value must be ${kind}, and not empty; ${advice}`);
    }
    // A draft may be posted to the worker, which fails for the Proxies of a framework's state.
    const plainHeaders = Array.from(headers, ({ name, value }) => ({ name, value }));
    return { id, key, headers: plainHeaders, value: isValid ? encoded : NO_BYTES };
  }

  /**
   * Decodes frames. Skips gaps, and records whose value is invalid for the content type.
   *
   * @param {import("./records.js").Bytes} frames
   * @param {string[]} [sources] the server's names for this device; omit to decode the records as pending
   * @param {Entry[]} [entries] the list to add to
   * @param {number[]} [offsets] gets the offset of each entry
   */
  entries(frames, sources, entries = [], offsets) {
    const kind = this.#kind;
    for (const { id, value: bytes, key, headers, timestampMs, offset, source, user } of recordsIn(frames)) {
      let value;
      try {
        if (bytes.length > 0) value = kind === "a Uint8Array" ? bytes : kind === "JSON" ? JSON.parse(textOf(bytes)) : textOf(bytes);
        else if (!key) continue;
      } catch {
        if (sources) this.error ??= new ProglogError("Corrupt", `record ${offset} is not JSON; check type`);
        continue;
      }
      const isMine = !sources || sources.includes(source);
      /** @type {Entry} */
      const entry = { id: id || `${offset}`, value, key, headers, timestampMs, offset: sources && BigInt(offset), isPending: !sources, isMine };
      if (user) entry.user = user;
      entries.push(entry);
      offsets?.push(offset);
    }
    return entries;
  }

  /**
   * Throws if `entries` would skip or garble a record. Call it before the records are replaced.
   *
   * @param {import("./records.js").Bytes} frames
   * @param {boolean} [isPending]
   */
  check(frames, isPending) {
    const [kind, decoder] = [this.#kind, new TextDecoder("utf-8", { fatal: true, ignoreBOM: true })];
    for (const { value, offset } of kind === "a Uint8Array" ? [] : recordsIn(frames)) {
      try {
        const text = decoder.decode(value);
        if (text && kind === "JSON") JSON.parse(text);
      } catch {
        throw new ProglogError("Corrupt", `${isPending ? "a pending record" : `record ${offset}`} is not ${kind}, and would be lost; check type`);
      }
    }
  }
}

/** @param {{ offset: number, bytes: Summary["bytes"] } | undefined} sent @returns {Summary | undefined} */
export function summaryOf(sent) {
  return sent && { offset: BigInt(sent.offset), bytes: sent.bytes };
}

/** @param {unknown} records @returns {any[]} */
export function asList(records) {
  if (!Array.isArray(records)) throw invalid("the records must be in an array");
  return records;
}
