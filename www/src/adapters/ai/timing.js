// The time limits of an answer's writer and readers.

export const TIMEOUT_SECONDS = 30;

/** Derives all limits from `timeoutSeconds`, so that writer and readers agree. @param {number} timeoutSeconds */
export function timingOf(timeoutSeconds) {
  const timeoutMs = timeoutSeconds * 1000;
  // Stay below the 15 s between the server's keep-alive comments, or an idle connection would never time out.
  const requestMs = Math.min(timeoutMs / 3, 10_000);
  return { timeoutMs, requestMs, heartbeatMs: requestMs / 5, retryMs: requestMs / 10, outageMs: timeoutMs * 10 };
}
