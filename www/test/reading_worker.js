// Runs the package's worker, and counts the bytes that it reads. A message on the channel "bytes read" takes the count.

import "../src/worker.js";

const { prototype } = FileSystemSyncAccessHandle;
const { read } = prototype;
let bytes = 0;

prototype.read = function (buffer, options) {
  const count = read.call(this, buffer, options);
  bytes += count;
  return count;
};

new BroadcastChannel("bytes read").addEventListener("message", function () {
  this.postMessage(bytes);
  bytes = 0;
});
