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
 * @param {(signal: AbortSignal, renew: () => void) => Promise<T>} task `renew` makes the time begin again
 * @returns {Promise<T>}
 */
export async function within({ signals, ms, keepsAlive = true }, task) {
  const own = new AbortController();
  /** @type {Promise<never>} */
  const aborted = new Promise((_, reject) => own.signal.addEventListener("abort", () => reject(own.signal.reason)));
  aborted.catch(() => {});
  const abort = () => own.abort(signals.find((signal) => signal?.aborted)?.reason);
  signals.forEach((signal) => signal?.addEventListener("abort", abort));
  /** @type {any} */
  let timer;
  const renew = () => {
    clearTimeout(timer);
    if (ms === undefined || own.signal.aborted) return;
    timer = setTimeout(() => own.abort(new Late(`no answer within ${ms / 1000} s`)), ms);
    if (!keepsAlive) timer.unref?.();
  };
  renew();
  try {
    if (signals.some((signal) => signal?.aborted)) abort();
    return await (own.signal.aborted ? aborted : Promise.race([aborted, task(own.signal, renew)]));
  } finally {
    clearTimeout(timer);
    signals.forEach((signal) => signal?.removeEventListener("abort", abort));
    own.abort(OVER);
  }
}

/** Returns whether the time of a wait ran out. @param {Promise<unknown>} wait */
export async function isLate(wait) {
  try {
    await wait;
    return false;
  } catch (error) {
    if (error instanceof Late) return true;
    throw error;
  }
}

/**
 * Performs the steps of a state machine, and resumes it with the result or error of each. Never resumes it after the
 * signal is aborted.
 *
 * @template Step
 * @param {Generator<Step, void, any>} steps
 * @param {(step: Step) => Promise<unknown>} perform
 * @param {AbortSignal} ended
 */
export async function drive(steps, perform, ended) {
  for (let step = steps.next(); !step.done && !ended.aborted; ) {
    const [outcome] = await Promise.allSettled([perform(step.value)]);
    if (ended.aborted) return;
    step = outcome.status === "fulfilled" ? steps.next(outcome.value) : steps.throw(outcome.reason);
  }
}

/** Varies a pause, so that not all pages come back to a restarted server at once. @param {number} ms */
export function varied(ms) {
  return ms * (0.5 + Math.random() / 2);
}

/** The reason of a signal whose time has run out. */
export class Late extends Error {}

const OVER = new Error("the task is over");
