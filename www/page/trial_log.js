// The temporary log of "Append latency" and "Pull the plug". In the demo log, their records would fill hundreds of
// segments, and the times would be those of creating segments.

import { Log } from "proglog";
import { startWorker } from "./browser.js";

const NAME = "page-trial";
const SEGMENT_BYTES_MAX = 1 << 20;

/**
 * Opens the log for one trial, and deletes it afterwards. Only one trial runs at a time in all tabs, so this tab's
 * worker has the files.
 *
 * @template T
 * @param {(log: Log, kill: () => void) => Promise<T>} trial `kill` ends the worker, even in the middle of a write. The
 *   log then starts another
 * @returns {Promise<T>}
 */
export async function withTrialLog(trial) {
  if (!isSecureContext) throw new Error("this test needs a page on HTTPS or localhost");
  return navigator.locks.request(NAME, { ifAvailable: true }, async (lock) => {
    if (!lock) throw new Error("another test is running, perhaps in another tab; try again when it has ended");
    /** After a slow start, the worker in use may not be the latest. @type {Worker[]} */
    const workers = [];
    const worker = () => {
      const started = startWorker();
      workers.push(started);
      return started;
    };
    const log = await Log.open(NAME, { segmentBytesMax: SEGMENT_BYTES_MAX, worker });
    try {
      return await trial(log, () => workers.splice(0).forEach((it) => it.terminate()));
    } finally {
      // A failure here must not hide the result. The next trial deletes what is left.
      await log.close().catch(() => {});
      await Log.delete(NAME, { worker }).catch(() => {});
    }
  });
}
