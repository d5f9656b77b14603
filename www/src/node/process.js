// Fits logs into their process: lets its event loop run between calls, and saves buffered records when it exits.

import timers from "node:timers";

/** How long calls may follow each other before timers, signals and I/O get a turn. */
const BUSY_MS_MAX = 10;
/** Taken now, because a test that later installs fake timers would stop all calls. */
const { setImmediate } = timers;

let yieldAtMs = 0;
/** @type {Promise<void> | undefined} */
let yielding;

/**
 * Returns a promise to await if the event loop is due for a turn. Calls do their I/O synchronously, so a loop that awaits
 * them would never leave the microtask queue. All logs of a thread share one schedule.
 */
export function yieldIfDue() {
  if (performance.now() < yieldAtMs) return undefined;
  return (yielding ??= new Promise((resolve) => {
    setImmediate(() => {
      [yielding, yieldAtMs] = [undefined, performance.now() + BUSY_MS_MAX];
      resolve();
    });
  }));
}

/** @type {Set<() => void>} */
const exitTasks = new Set();

function runExitTasks() {
  // The event loop has ended, so calls from the application's own listeners must not wait for it.
  yieldAtMs = Infinity;
  exitTasks.forEach((task) => task());
}

/**
 * Runs a task when this thread ends or calls `process.exit`. Returns a function that cancels it. All tasks share one listener.
 *
 * @param {() => void} task
 */
export function atExit(task) {
  if (exitTasks.size === 0) process.on("exit", runExitTasks);
  exitTasks.add(task);
  return () => {
    exitTasks.delete(task);
    if (exitTasks.size === 0) process.off("exit", runExitTasks);
  };
}
