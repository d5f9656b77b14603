// Runs the package's worker, and counts the bytes that it reads. A message on the channel "bytes read" takes the count.

import "../src/worker.js";

const { prototype } = /** @type {any} */ (globalThis).FileSystemSyncAccessHandle;
const { read } = prototype;
let bytes = 0;

prototype.read = function (/** @type {unknown[]} */ ...args) {
  const count = read.apply(this, args);
  bytes += count;
  return count;
};

new BroadcastChannel("bytes read").addEventListener("message", function () {
  this.postMessage(bytes);
  bytes = 0;
});
