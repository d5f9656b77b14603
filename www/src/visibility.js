// What a page learns about being hidden and shown. Workers and Node.js count as visible.

/** A hidden tab closes its files after this time without use. */
export const REST_AFTER_MS = 100;

export function isHidden() {
  return globalThis.document?.visibilityState === "hidden";
}

/**
 * Calls `listener` when connections may have died or become possible: the network has changed, or the page is shown
 * again. Returns a function that stops listening.
 *
 * @param {() => void} listener
 */
export function onNetworkChange(listener) {
  const listening = new AbortController();
  const { signal } = listening;
  for (const type of ["online", "offline"]) globalThis.addEventListener?.(type, () => listener(), { signal });
  globalThis.document?.addEventListener("visibilitychange", () => isHidden() || listener(), { signal });
  return () => listening.abort();
}
