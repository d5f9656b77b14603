// Calls the application's functions `token`, `rebase` and `resend` for the hub.

import { asList, summaryOf } from "./entries.js";
import { encode } from "./records.js";

/** @typedef {import("./options.js").Options} Options */

/** @param {Options["token"]} token */
export async function tokenOf(token) {
  const result = await (typeof token === "function" ? token() : token);
  if (result !== undefined && typeof result !== "string") throw new Error("it must return a string");
  return result;
}

/**
 * Runs the application callback `name`, and returns its result in the form that the hub expects.
 *
 * @param {{ name: string, args: any[], sources: string[] }} call
 * @param {Options} options
 * @param {import("./entries.js").Codec} codec
 * @param {() => string} newId
 */
export async function callBack({ name, args, sources }, { token, rebase, resend }, codec, newId) {
  if (name === "token") return tokenOf(token);
  const entries = codec.entries(args[0]);
  if (name === "resend") return asList(typeof resend === "function" ? await resend(entries) : entries).map(({ id }) => id);
  // Skip `rebase` if records were removed and it has no `missed` parameter: it would overlook conflicts with them.
  if (args[2] && Number(rebase?.length) < 3) return {};
  codec.check(args[0], true);
  const unused = new Map(entries.map((entry) => [entry.id, entry]));
  const missed = args[2] && { summary: summaryOf(args[2].summary) };
  const ofOthers = codec.entries(args[1], sources).filter(({ isMine }) => !isMine);
  const drafts = asList(await rebase?.(entries, ofOthers, missed)).map((record) => {
    const { id = newId(), timestampMs } = unused.get(record?.id) ?? {};
    unused.delete(id);
    return { ...codec.draft(record, id), timestampMs };
  });
  encode(drafts);
  return { drafts };
}
