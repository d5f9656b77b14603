// Watches a stream's bounds and removals.

import { pause, visible } from "./dom.js";
import { ServerError, request } from "./server.js";

/**
 * @typedef {object} Bounds
 * @property {bigint} lowest
 * @property {bigint} next
 * @property {boolean} isClosed
 * @property {string} version changes when records that were already read may have been removed or replaced
 */

/** Delay before reconnecting. Avoids a busy loop: responses for a closed or missing stream end at once. */
const AGAIN_MS = 1000;

/**
 * Calls `onBounds` whenever a stream's bounds change, until the signal is aborted. Reconnects after an error.
 *
 * @param {string} name
 * @param {AbortSignal} signal
 * @param {(bounds: Bounds) => void} onBounds
 * @param {(error: ServerError) => void} onError
 */
export async function follow(name, signal, onBounds, onError) {
  for (await visible(); !signal.aborted; await visible()) {
    // Disconnect while the tab is hidden, because all tabs share six HTTP/1.1 connections.
    const connection = new AbortController();
    const untilEnded = { signal: connection.signal };
    signal.addEventListener("abort", () => connection.abort(), untilEnded);
    document.addEventListener("visibilitychange", () => connection.abort(), untilEnded);
    try {
      const response = await request(`v1/follow?format=offsets&stream=${encodeURIComponent(name)}`, untilEnded);
      for await (const event of latestEvents(response)) {
        if (event.error) onError(new ServerError(event.status ?? 401, event.error));
        else onBounds(boundsOf(event));
      }
    } catch (error) {
      if (connection.signal.aborted) continue;
      onError(error instanceof ServerError ? error : new ServerError(0, "the server does not answer"));
    } finally {
      connection.abort();
    }
    await pause(AGAIN_MS);
  }
}

/** Yields the parsed JSON of the last server-sent event in each received chunk. @param {Response} response */
async function* latestEvents({ body }) {
  const reader = /** @type {NonNullable<typeof body>} */ (body).pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let read; !(read = await reader.read()).done; ) {
    const lines = (rest + read.value).split("\n");
    rest = lines.pop() ?? "";
    const data = lines.filter((line) => line.startsWith("data:")).at(-1);
    if (data) yield JSON.parse(data.slice("data:".length));
  }
}

const GROUP = 10n ** 16n;
/** A cursor's first group of digits is `life * LIFE_FACTOR + offset / GROUP`. A life is a stream's generation. */
const LIFE_FACTOR = 10_000n;

/** @param {{ streamNextOffset: string, lowestOffset: number, revision: string, streamClosed?: boolean }} event */
function boundsOf({ streamNextOffset, lowestOffset, revision, streamClosed = false }) {
  const [high = 0n, low = 0n] = streamNextOffset.split("_").map(BigInt);
  const next = (high % LIFE_FACTOR) * GROUP + low;
  const lowest = BigInt(lowestOffset);
  return { lowest: lowest < next ? lowest : next, next, isClosed: streamClosed, version: `${high / LIFE_FACTOR} ${revision}` };
}

/** Formats an offset like `Stream-Next-Offset`, with life 0, which matches any life. @param {bigint} offset */
export function cursorOf(offset) {
  return [offset / GROUP, offset % GROUP].map((group) => `${group}`.padStart(16, "0")).join("_");
}
