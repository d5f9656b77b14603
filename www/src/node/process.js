// Fits logs into their process: lets its event loop run between calls, and saves buffered records when it exits.

import { access } from "node:fs";

/** How long calls may follow each other before timers, signals and I/O get a turn. */
const BUSY_MS_MAX = 10;

/** The time of the first call since the event loop last had a turn. @type {number | undefined} */
let busySinceMs;
/** @type {Promise<void> | undefined} */
let yielding;
let isExiting = false;

/**
 * Returns a promise to await if the event loop is due for a turn. Calls do their I/O synchronously, so a loop that awaits
 * them would never leave the microtask queue. All logs of a thread share one schedule.
 */
export function yieldIfDue() {
  // At exit, the event loop has ended.
  if (isExiting) return undefined;
  if (busySinceMs === undefined) {
    busySinceMs = performance.now();
    setImmediate(() => (busySinceMs = undefined));
  }
  if (performance.now() - busySinceMs < BUSY_MS_MAX) return undefined;
  // Wait for I/O, because a test's fake timers would never fire.
  return (yielding ??= new Promise((resolve) => {
    access(".", () => {
      yielding = busySinceMs = undefined;
      resolve();
    });
  }));
}

/** @type {Set<() => void>} */
const exitTasks = new Set();

function runExitTasks() {
  isExiting = true;
  exitTasks.forEach((task) => task());
}

/** Runs the exit tasks again if they have run, because the application's own listeners may still make calls. */
export function repeatExitTasks() {
  if (isExiting) runExitTasks();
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
