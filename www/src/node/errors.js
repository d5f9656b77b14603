// Converts the errors of Node.js, and names the causes that their messages leave out.

import { ProglogError, isOutOfMemory, toProglogError } from "../error.js";
import { codeOf } from "./system.js";

/** The cause of an error and what to do, by its code. @type {Record<string, string>} */
export const CAUSES = {
  EDQUOT: "the user's disk quota is used up",
  EMFILE: "the process has too many open files; close logs that you do not need, or raise the limit with `ulimit -n`",
  ENFILE: "the system has too many open files; end other programs, or raise the system's limit",
  ESTALE: "the directory was moved or replaced while the log was open; close the log, and open it where it is now",
};

/**
 * Converts an error of Node.js to a ProglogError.
 *
 * @param {unknown} error
 */
export function typed(error) {
  if (isOutOfMemory(error)) return toProglogError(error);
  if (error instanceof ProglogError || !(error instanceof Error && "code" in error)) return error;
  const code = codeOf(error);
  const message = code in CAUSES ? `${error.message}: ${CAUSES[code]}` : error.message;
  return new ProglogError(code === "ENOSPC" || code === "EDQUOT" ? "StorageFull" : "Io", message);
}
