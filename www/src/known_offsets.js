// Tracks a log's last known offsets, and lets callers wait for a change. The base of `Tab` in tabs.js and `OwnCalls` in node.js.

/**
 * `reopenings` counts how often the leader has reopened the log after a failed write. `checksCalls` means that it
 * refuses calls that it does not know, as all leaders after 0.7.0 do.
 *
 * @typedef {import("./base.js").Offsets & { revision?: number, reopenings?: number, checksCalls?: boolean }} Offsets
 */

export class KnownOffsets {
  /** The offsets that the log last reported. @type {Offsets} */
  offsets = { lowestOffset: 0n, nextOffset: 0n, durableOffset: 0n };
  /** One entry per truncation: the log's next offset after it. `undefined` if this tab may have missed one. @type {(bigint | undefined)[]} */
  ends = [];
  /** Changes whenever records may have been removed. @type {number | undefined} */
  revision;
  /** One callback per waiting caller. Passing an error rejects the wait. @type {Set<(error?: Error) => void>} */
  watchers = new Set();

  /**
   * @param {Offsets | undefined} offsets
   * @param {boolean} [isRejoining] whether this tab may have missed notices since the last offsets
   */
  note(offsets, isRejoining) {
    if (!offsets) return;
    // A truncation that this tab has missed may show only in the revision.
    const isSameRevision = offsets.revision === this.revision;
    this.revision = offsets.revision;
    const { lowestOffset, nextOffset, durableOffset } = this.offsets;
    if (isSameRevision && offsets.nextOffset === nextOffset && offsets.durableOffset === durableOffset && offsets.lowestOffset === lowestOffset) return;
    if (isRejoining && !isSameRevision) this.ends.push(undefined);
    if (offsets.nextOffset < nextOffset) this.ends.push(offsets.nextOffset);
    this.offsets = offsets;
    this.watchers.forEach((wake) => wake());
  }

  /**
   * Waits until the offsets change, or the signal is aborted.
   *
   * @param {AbortSignal} [signal]
   * @returns {Promise<void>}
   */
  nextChange(signal) {
    return new Promise((resolve, reject) => {
      const wake = (/** @type {Error | undefined} */ error) => {
        this.watchers.delete(wake);
        signal?.removeEventListener("abort", abort);
        if (error) reject(error);
        else resolve();
      };
      const abort = () => wake(undefined);
      this.watchers.add(wake);
      signal?.addEventListener("abort", abort);
    });
  }
}
