// Runs a task in one tab at a time. A visible tab takes it over from a hidden one, which may be suspended.

import { holderOf, newId } from "./scope.js";
import { isHidden } from "./visibility.js";
import { pause, within } from "./waiting.js";

const CHECKED_MS = 1000;

/**
 * Resolves when `run` has ended, or another tab has taken over. The caller must then stop `run`.
 *
 * @param {string} lock
 * @param {AbortSignal} signal
 * @param {() => Promise<void>} run
 */
export function alone(lock, signal, run) {
  return within({ signals: [signal] }, async (ended) => {
    const hidden = `${lock}:hidden:`;
    let isRunning = false;
    const evictHidden = async () => {
      for (; !isRunning && !ended.aborted; await pause(CHECKED_MS, ended)) {
        const isOfHidden = !isHidden() && (await holderOf(lock)).some((other) => other.startsWith(hidden));
        if (isOfHidden && !isRunning) await navigator.locks.request(lock, { steal: true }, () => {});
      }
    };
    holdWhileHidden(hidden + newId(), ended);
    const ran = navigator.locks.request(lock, { signal: ended }, () => ((isRunning = true), run()));
    void evictHidden();
    await ran.catch((error) => error?.name === "AbortError" || Promise.reject(error));
  });
}

/** @param {string} lock @param {AbortSignal} ended */
function holdWhileHidden(lock, ended) {
  let shown = new AbortController();
  const update = () => {
    shown.abort();
    const { signal } = (shown = new AbortController());
    if (isHidden() && !ended.aborted) void navigator.locks.request(lock, () => pause(undefined, signal));
  };
  globalThis.document?.addEventListener("visibilitychange", update, { signal: ended });
  ended.addEventListener("abort", update);
  update();
}
