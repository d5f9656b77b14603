// Appends and reads one record in each host, and names the call that did it. An export of the module is named only if
// it ran. Otherwise the page shows the HTTP request.

import { ENGINE } from "./front.js";
import { size, textOf } from "./text.js";

/** @typedef {import("../frame.js").LogRecord} LogRecord */
/** @typedef {{ value: Uint8Array, key: Uint8Array }} Entered a record from the form; an empty key means none */
/** @typedef {[name: string, argument: string]} Call */

/**
 * @typedef {object} Calls
 * @property {(record: Entered) => Promise<{ call: Call, offset: bigint }>} append
 * @property {(records: Entered[]) => Promise<bigint[]>} appendEach appends concurrently
 * @property {(offset: bigint) => Promise<{ call: Call, value: Uint8Array, record: LogRecord }>} read
 * @property {() => Promise<import("./panel.js").Offsets>} offsets
 */

/** A read found no record. Both hosts report that in the same words. */
export class NoRecord extends Error {
  /**
   * @param {string} message
   * @param {bigint} [untilOffset] the message is true until a record with this offset is appended
   */
  constructor(message, untilOffset) {
    super(message);
    this.untilOffset = untilOffset;
  }
}

/** Longer values are truncated for display. */
const LITERAL_BYTES_MAX = 64;
/** For a record of this size or more, the page cannot tell which export the server calls. */
const LARGE_RECORD_BYTES = 16_384;

/**
 * @param {import("./browser.js").BrowserLog} log
 * @returns {Calls}
 */
export function browserCalls(log) {
  return {
    async append(record) {
      const offset = await log.append(record);
      // The package adds a producer if it may have to repeat the append. Only the stored record shows that.
      const stored = await log.read(offset).catch(() => undefined);
      const exported = stored && (stored.producer || record.key.length ? "append_batch" : "append");
      return { call: [exported ?? "log.append", `(${literal(record.value)})`], offset };
    },
    appendEach: (records) => Promise.all(records.map((record) => log.append(record))),
    async read(offset) {
      const record = await log.read(offset).catch((error) => {
        if (error.kind === "Gap") throw noRecord(offset, true);
        // The largest offset is an invalid argument.
        if (error.kind !== "OffsetOutOfRange" && error.kind !== "InvalidArgument") throw error;
      });
      if (!record) throw noRecord(offset, offset < (await log.offsets()).lowestOffset);
      return { call: ["read", `(${offset})`], value: record.value, record };
    },
    offsets: () => log.offsets(),
  };
}

/**
 * @param {import("./server.js").Server} server
 * @returns {Calls}
 */
export function serverCalls(server) {
  const hasModule = ENGINE === "wasm";
  return {
    async append({ value, key }) {
      const offset = await server.append(value, key);
      if (!hasModule || value.length + key.length >= LARGE_RECORD_BYTES) return { call: ["POST", ` / ${literal(value)}`], offset };
      return { call: [key.length ? "append_batch" : "append", `(${literal(value)})`], offset };
    },
    appendEach: (records) => Promise.all(records.map(({ value, key }) => server.append(value, key))),
    async read(offset) {
      const value = await server.read(offset).catch(async (error) => {
        if (error.status !== 404 && error.status !== 410) throw error;
        throw noRecord(offset, error.status === 410 || offset < (await server.offsets()).lowestOffset);
      });
      // That response is JSON, so the frame's bytes need a second request.
      const [record] = await server.readBatch(offset, 1);
      if (record?.offset !== offset) throw noRecord(offset, true);
      return { call: hasModule ? ["read", `(${offset})`] : ["GET", ` /?offset=${offset}`], value, record };
    },
    offsets: () => server.offsets(),
  };
}

/**
 * @param {bigint} offset
 * @param {boolean} isRemoved
 */
function noRecord(offset, isRemoved) {
  return isRemoved ? new NoRecord(`Record ${offset} was removed.`) : new NoRecord(`There is no record ${offset} yet.`, offset);
}

/** Returns a value as quoted text, or its size if it is binary. @param {Uint8Array} value */
export function literal(value) {
  const isCut = value.length > LITERAL_BYTES_MAX;
  const text = textOf(value.subarray(0, LITERAL_BYTES_MAX), isCut);
  return text === undefined ? size(value.length) : JSON.stringify(isCut ? `${text}…` : text);
}
