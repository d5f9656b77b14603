// Waiting functions that end on a signal or a timeout, and clean up their listeners and timers.
//
// `AbortSignal.timeout` and `AbortSignal.any` would not do: their timers cannot be renewed, and not all browsers have them.

/**
 * Runs `task` until one of `signals` aborts or `ms` have passed. In either case, rejects at once with the abort reason.
 * The signal passed to `task` is aborted then, and also when the task finishes.
 *
 * @template T
 * @param {{ signals: (AbortSignal | undefined)[], ms?: number | undefined, keepsAlive?: boolean }} limits with `keepsAlive: false`,
 *   the timer does not keep Node.js running
 * @param {(signal: AbortSignal, renew: () => void) => Promise<T>} task `renew` restarts the timeout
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

/**
 * Waits for some time, or until the signal is aborted.
 *
 * @param {number | undefined} ms
 * @param {AbortSignal} [signal]
 */
export async function pause(ms, signal) {
  await within({ signals: [signal], ms }, () => new Promise(() => {})).catch(() => {});
}

/** Awaits a promise from `within`, and returns whether it timed out. @param {Promise<unknown>} wait */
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
 * @param {<T>(resume: () => T) => T | Promise<T>} [prepare] wraps each call of `resume`, and may delay it. If it fails
 *   before calling `resume`, its error is thrown into the state machine
 */
export async function drive(steps, perform, ended, prepare = (resume) => resume()) {
  /** Resumes the machine, and begins its next step synchronously. @param {PromiseSettledResult<unknown>} outcome */
  const resume = (outcome) => {
    const step = ended.aborted ? undefined : outcome.status === "fulfilled" ? steps.next(outcome.value) : steps.throw(outcome.reason);
    return step && !step.done && !ended.aborted ? { performed: Promise.allSettled([perform(step.value)]) } : undefined;
  };
  for (let running = resume({ status: "fulfilled", value: undefined }); running; ) {
    const [outcome] = await running.performed;
    if (ended.aborted) return;
    let isResumed = false;
    try {
      running = await prepare(() => ((isResumed = true), resume(outcome)));
    } catch (reason) {
      if (isResumed) throw reason;
      running = resume({ status: "rejected", reason });
    }
  }
}

/** Limits how many tasks run at a time. */
export class Slots {
  #free;
  /** @type {Set<() => void>} */
  #waiting = new Set();

  /** @param {number} count */
  constructor(count) {
    this.#free = count;
  }

  /**
   * Waits for a free slot, then runs `task`. Throws instead if the signal is aborted by then.
   *
   * @template T
   * @param {AbortSignal} signal
   * @param {() => Promise<T>} task
   */
  async run(signal, task) {
    if (this.#free-- <= 0) await new Promise((/** @type {(value: void) => void} */ begin) => this.#waiting.add(begin));
    try {
      signal.throwIfAborted();
      return await task();
    } finally {
      const [next] = this.#waiting;
      this.#free++;
      if (next && this.#waiting.delete(next)) next();
    }
  }
}

/** Adds jitter to a delay, so that pages do not all reconnect to a restarted server at once. @param {number} ms */
export function varied(ms) {
  return ms * (0.5 + Math.random() / 2);
}

/** The abort reason for a timeout. */
export class Late extends Error {}

const OVER = new Error("the task is over");
