// What a page learns about being hidden and shown. Workers and Node.js count as visible.

/** A hidden tab closes its files after this time without use. */
export const REST_AFTER_MS = 100;

export function isHidden() {
  return globalThis.document?.visibilityState === "hidden";
}

/** The events after which connections may have died, or have become possible. */
export const [NETWORK, SHOWN] = [["online", "offline"], ["visibilitychange"]];

/**
 * Calls `listener` for these events, but not for the page being hidden. Returns a function that stops listening.
 *
 * @param {string[]} types
 * @param {() => void} listener
 */
export function listen(types, listener) {
  const listening = new AbortController();
  for (const type of types) {
    const isShown = SHOWN.includes(type);
    (isShown ? globalThis.document : globalThis)?.addEventListener?.(type, () => (isShown && isHidden()) || listener(), { signal: listening.signal });
  }
  return () => listening.abort();
}
