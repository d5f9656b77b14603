// A replica's worker whose long timers never fire, so that no timeout can replace a dead connection.

import "../../src/replica/worker.js";

const TIMER_MS_MAX = 10_000;

const start = setTimeout;
Object.assign(globalThis, {
  setTimeout: (/** @type {() => void} */ run, ms = 0, /** @type {[]} */ ...args) => start(ms > TIMER_MS_MAX ? () => {} : run, ms, ...args),
});
