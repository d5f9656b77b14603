/**
 * The kind of an error. Callers can react differently to each kind.
 *
 * - `InvalidArgument`, `ReadOnly`: the call is not allowed.
 * - `OffsetOutOfRange`: the offset is outside the log, or a reader has missed a truncation or removed records.
 * - `Gap`: the record was redacted, compacted or lost, buffered records were lost, or `syncTo` has missed records.
 * - `Corrupt`: a record, an archive or the log's list of files is damaged.
 * - `NotFound`: there is no such log, and `create` is `false`.
 * - `Conflict`, `SequenceConflict`: an append was refused; see `error.conflict`.
 * - `TooLarge`, `IndexFull`, `OutOfMemory`, `StorageFull`: a limit of size, memory or storage was reached.
 * - `Io`: file access failed, or the worker or its wasm module could not be loaded.
 * - `Poisoned`: an earlier write failed, so the log must be reopened.
 * - `Locked`: the log is open elsewhere, or the consumer's name is in use.
 * - `Closed`: the log or the consumer was closed, or the site's data was deleted.
 * - `Unsupported`: the environment cannot store or lock files.
 * - `Unavailable`: the server or the leader tab does not respond, or that tab runs an older version and must be reloaded.
 * - `Refused`: the server rejects the records permanently.
 *
 * @typedef {"InvalidArgument" | "OffsetOutOfRange" | "Corrupt" | "Poisoned" | "Locked" | "ReadOnly" | "Closed"
 *   | "TooLarge" | "IndexFull" | "Io" | "OutOfMemory" | "Conflict" | "SequenceConflict" | "Gap" | "StorageFull"
 *   | "Unsupported" | "Unavailable" | "Refused" | "NotFound"} Kind
 */

/**
 * Why an append was refused: the next offset was not the expected one, or the producer's last record already has this
 * sequence or a higher one.
 *
 * @typedef {{ expected: bigint, nextOffset: bigint } | { lastSequence: bigint, lastOffset: bigint }} Conflict
 */

/** After one of these errors, a log takes no appends until it is opened again. @type {Kind[]} */
export const NOT_WRITTEN = ["Poisoned", "StorageFull", "Io"];

/** Matches the snake_case option names in the Rust core's error messages. */
const CORE_OPTION = /\b((segment|index|record|memory)_bytes_max|initial_offset|tombstones_kept_ms)\b/g;

/** Matches how the module, the JavaScript engines and Node.js report a lack of memory. None of them has a code for it. */
const NO_MEMORY = /(^|: )out of memory($|[:;.])|^array buffer allocation failed|^failed to allocate memory|could not allocate memory|^ENOMEM:/i;
export const MEMORY_ADVICE = "use smaller batches, remove old records, or close other logs, and try again";

/** Thrown when a call fails. Code should check `kind`; the message is for people, and says what to do. */
export class ProglogError extends Error {
  /**
   * @param {Kind} kind
   * @param {string} message
   * @param {Conflict} [conflict]
   */
  constructor(kind, message, conflict) {
    super(message.replace(CORE_OPTION, camelCase));
    this.name = "ProglogError";
    this.kind = kind;
    /** Set for the kinds "Conflict" and "SequenceConflict". */
    this.conflict = conflict;
  }
}

/**
 * An error serialized for `postMessage`, which would turn a ProglogError into a plain `Error`.
 *
 * @typedef {{ kind: Kind, message: string, conflict?: Conflict | undefined }} SentError
 */

/**
 * @param {unknown} error
 * @returns {SentError}
 */
export function sendError(error) {
  const { kind, message, conflict } = /** @type {{ kind?: Kind, message?: string, conflict?: unknown }} */ (error ?? {});
  /** @type {SentError} */
  const sent = { kind: kind ?? "Io", message: message ?? `${error}` };
  if (sent.kind === "Io" && isOutOfMemory(error)) return { kind: "OutOfMemory", message: `${sent.message}; ${MEMORY_ADVICE}` };
  if (error instanceof Error && error.name === "RuntimeError") return sendError(trapped(sent.message));
  if (error instanceof Error && error.name === "SecurityError") {
    const advice = "allow cookies and site data for it, or open it in its own tab instead of a frame; a replica can use the option `memory`";
    return { kind: "Unsupported", message: `the browser blocks this page's storage (${message}); ${advice}` };
  }
  if (Array.isArray(conflict)) {
    const [first, second] = conflict;
    sent.conflict =
      kind === "Conflict" ? { expected: first, nextOffset: second } : { lastSequence: first, lastOffset: second };
  } else if (conflict) {
    sent.conflict = /** @type {Conflict} */ (conflict);
  }
  return sent;
}

/** @param {SentError} sent */
export function receiveError({ kind, message, conflict }) {
  return new ProglogError(kind, message, conflict);
}

/** @param {unknown} error */
export function toProglogError(error) {
  return receiveError(sendError(error));
}

/** Returns whether an error of the module or of the engine reports a lack of memory. @param {unknown} error */
export function isOutOfMemory(error) {
  return NO_MEMORY.test(/** @type {Error | undefined} */ (error)?.message ?? `${error}`);
}

/** Returns the error to report if the module could not start for lack of memory. @param {unknown} error */
export function instanceOutOfMemory(error) {
  if (!isOutOfMemory(error)) return undefined;
  return new ProglogError("OutOfMemory", "there is no memory for another wasm instance, and each open log needs one; close logs that you do not need, and try again");
}

/** @type {((error: ProglogError) => void) | undefined} */
let trapListener;

/** Sets the function that is told of each trap of the wasm module in this thread. @param {(error: ProglogError) => void} listener */
export function onTrap(listener) {
  trapListener = listener;
}

/** Returns the error for a trap of the wasm module, and tells the listener. @param {string} cause */
export function trapped(cause) {
  const error = new ProglogError("Poisoned", `the wasm module failed, which is a bug in proglog: ${cause}; open the log again`);
  trapListener?.(error);
  return error;
}

/** The file that marks a log with compressed segments, or a newer format; see core/FORMAT.md. */
export const FORMAT_FILE = "proglog.format";
/** Its size for compressed segments. Every newer format has another. */
export const COMPRESSED_FORMAT_BYTES = 20;

/** Returns the error for a log that has an unknown {@link FORMAT_FILE}. It has the same kind as the core's. @param {string} log */
export function newerFormat(log) {
  return new ProglogError("Io", `${log} has a newer format, as its file ${FORMAT_FILE} shows; upgrade proglog`);
}

/** Converts a name from snake_case to camelCase. @param {string} name */
export function camelCase(name) {
  return name.replace(/_(.)/g, (_, letter) => letter.toUpperCase());
}

/** Returns the error for a call that the leader does not know. @param {string} call */
export function unknownCall(call) {
  return new ProglogError("Unavailable", `the tab that has the log runs an older version of proglog, so "${call}" was not done; reload all tabs of this site`);
}

/** Returns the error for a tab that cannot share a log with another version. */
export function tooOld() {
  return new ProglogError("Unavailable", "a tab has a version of proglog before 0.7.0, which is too old to share storage; reload all tabs of this site");
}
