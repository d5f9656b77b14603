// Names the temporary streams that the page creates: for the offline list, and for shipping.

import { session } from "./session.js";
import { hex } from "./text.js";

/** Such a stream expires after this long without use. */
export const TTL_SECONDS = 86_400;
const NO_RIGHTS =
  "This token may not create, append to and read a stream for the demo. Log in with one that may; " +
  "the command “proglog token FILE demo --admin 'demo/*'” makes one.";

/**
 * Returns a random name of a stream that the token may create, append to and read. Throws if it allows none.
 *
 * @param {string} start what precedes the random part
 */
export function newStreamName(start) {
  const last = start + hex(crypto.getRandomValues(new Uint8Array(4)));
  const rights = /** @type {const} */ (["create", "append", "read"]);
  const prefixes = rights.flatMap((right) => session.patterns(right)).filter((it) => it.endsWith("*")).map((it) => it.slice(0, -1));
  const name = ["", ...prefixes].map((prefix) => prefix + last).find((it) => rights.every((right) => session.allows(right, it)));
  if (!name) throw new Error(NO_RIGHTS);
  return name;
}
