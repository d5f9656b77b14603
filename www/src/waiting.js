// Waits that a signal or a time limit ends, and that leave no listener or timer behind.
//
// `AbortSignal.timeout` and `AbortSignal.any` would not do: Node.js 20 may garbage-collect such a signal before it
// fires, and not all browsers have them.

/**
 * Runs a task with a signal that is aborted when one of `signals` is, when `ms` have passed, or when the task is over.
 * Does not wait for the task after that, but fails with the signal's reason.
 *
 * @template T
 * @param {{ signals: (AbortSignal | undefined)[], ms?: number, keepsAlive?: boolean }} limits with `keepsAlive: false`,
 *   the timer does not keep Node.js running
 * @param {(signal: AbortSignal) => Promise<T>} task
 * @returns {Promise<T>}
 */
export async function within({ signals, ms, keepsAlive = true }, task) {
  const own = new AbortController();
  /** @type {Promise<never>} */
  const aborted = new Promise((_, reject) => own.signal.addEventListener("abort", () => reject(own.signal.reason)));
  aborted.catch(() => {});
  const abort = () => own.abort(signals.find((signal) => signal?.aborted)?.reason);
  signals.forEach((signal) => signal?.addEventListener("abort", abort));
  const timer = ms === undefined ? undefined : setTimeout(() => own.abort(new Late(`no answer within ${ms / 1000} s`)), ms);
  if (!keepsAlive) /** @type {any} */ (timer)?.unref?.();
  try {
    if (signals.some((signal) => signal?.aborted)) abort();
    return await (own.signal.aborted ? aborted : Promise.race([aborted, task(own.signal)]));
  } finally {
    clearTimeout(timer);
    signals.forEach((signal) => signal?.removeEventListener("abort", abort));
    own.abort(OVER);
  }
}

/** The reason of a signal whose time has run out. */
export class Late extends Error {}

const OVER = new Error("the task is over");
