// Runs the package's worker. A message with `stuckMs` blocks it for that many milliseconds, as if it were suspended.

import "../src/worker.js";

self.addEventListener("message", ({ data: { stuckMs = 0 } }) => {
  if (stuckMs > 0) self.postMessage({ isStuck: true });
  const until = performance.now() + stuckMs;
  while (performance.now() < until);
});
