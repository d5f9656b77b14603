// The time limits of an answer's writer and readers.

import { within } from "../../waiting.js";

export const TIMEOUT_SECONDS = 30;

/** Derives all limits from `timeoutSeconds`, so that writer and readers agree. @param {number} timeoutSeconds */
export function timingOf(timeoutSeconds) {
  const timeoutMs = timeoutSeconds * 1000;
  // Stay below the 15 s between the server's keep-alive comments, or an idle connection would never time out.
  const requestMs = Math.min(timeoutMs / 3, 10_000);
  return { timeoutMs, requestMs, heartbeatMs: requestMs / 5, retryMs: requestMs / 10, outageMs: timeoutMs * 10 };
}

/**
 * Waits for some time, or until the signal is aborted.
 *
 * @param {number | undefined} ms
 * @param {AbortSignal} [signal]
 */
export async function pause(ms, signal) {
  await within({ signals: [signal], ms }, () => new Promise(() => {})).catch(() => {});
}

/** Returns whether a request with this status may succeed later. @param {number} status */
export function isTemporary(status) {
  return status === 408 || status === 429 || (status >= 500 && status !== 501 && status !== 507);
}
