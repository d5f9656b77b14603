// Waits for changes of the streams below a prefix.
//
// All tabs share six HTTP/1.1 connections, so only one visible tab waits in a long poll. The others poll.

import { pause, visible } from "./dom.js";
import { ServerError, requestJson } from "./server.js";

/** The least time between two refreshes, however many streams change. */
const REFRESHED_MS_MIN = 1000;
/** Polling interval without a long poll. */
const POLLED_MS = 3000;
/** How long a tab's claim to the long poll lasts. The server ends a long poll after 20 seconds. */
const CLAIMED_MS = 25_000;

/** Carries the claims. Web Locks would need HTTPS, where HTTP/2 lifts the limit anyway. */
const tabs = new BroadcastChannel("proglog-changes");
let claimedUntilMs = 0;
tabs.addEventListener("message", () => (claimedUntilMs = performance.now() + CLAIMED_MS));
let isSupported = true;

/**
 * Calls `refresh` now, after changes, and after each long poll, because the feed omits readers and the passing of time.
 *
 * @param {string} prefix
 * @param {AbortSignal} signal
 * @param {() => Promise<boolean>} refresh returns whether it has succeeded
 */
export async function refreshOnChanges(prefix, signal, refresh) {
  for (; !signal.aborted; await visible()) {
    // Take a new cursor before each refresh: no change is missed, and no backlog is paged through.
    const since = mayWait() && (await ask({ prefix, since: "now" }, signal))?.cursor;
    const isCurrent = await refresh();
    const [soonest, polled] = [pause(REFRESHED_MS_MIN), pause(POLLED_MS)];
    await (!isCurrent || (since && (await waitForChange(prefix, since, signal))) ? soonest : polled);
  }
}

function mayWait() {
  return isSupported && performance.now() >= claimedUntilMs;
}

/**
 * Returns whether a long poll was answered.
 *
 * @param {string} prefix
 * @param {string} since
 * @param {AbortSignal} signal
 */
async function waitForChange(prefix, since, signal) {
  if (signal.aborted || document.hidden || !mayWait()) return false;
  const connection = new AbortController();
  const [end, untilEnded] = [() => connection.abort(), { signal: connection.signal }];
  signal.addEventListener("abort", end, untilEnded);
  document.addEventListener("visibilitychange", end, untilEnded);
  tabs.addEventListener("message", end, untilEnded);
  tabs.postMessage("claim");
  return (await ask({ prefix, since, limit: "1", live: "long-poll" }, connection.signal).finally(end)) !== undefined;
}

/**
 * Returns a page of changes, or undefined after a failure.
 *
 * @param {Record<string, string>} query
 * @param {AbortSignal} signal
 * @returns {Promise<{ cursor: string } | undefined>}
 */
async function ask(query, signal) {
  return requestJson(`v1/changes?${new URLSearchParams(query)}`, { signal }).catch((error) => {
    if (error instanceof ServerError && error.status === 501) isSupported = false;
  });
}
