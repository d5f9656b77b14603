// Calls the application's functions `token`, `rebase` and `resend` for the hub.

import { asList, summaryOf } from "./entries.js";
import { encode } from "./records.js";
import { PATIENCE_MS } from "./tokens.js";

/** @typedef {import("./options.js").Options} Options */

/** The running call of each `token` function. @type {WeakMap<object, { result: Promise<string | undefined>, startMs: number }>} */
const running = new WeakMap();

/** @param {Options["token"]} token */
export async function tokenOf(token) {
  const result = (await (typeof token === "function" ? shareCall(token) : token)) ?? undefined;
  if (result !== undefined && typeof result !== "string") throw new Error("it must return a string");
  return result;
}

/** Calls a function, unless a recent call is still running. @param {() => string | undefined | Promise<string | undefined>} token */
function shareCall(token) {
  const [last, startMs] = [running.get(token), performance.now()];
  if (last && startMs - last.startMs < PATIENCE_MS) return last.result;
  const result = Promise.resolve(token()).finally(() => running.delete(token));
  running.set(token, { result, startMs });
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
