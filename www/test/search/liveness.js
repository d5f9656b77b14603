// Checks in the seeded search that no replica shows "live" while its records are stuck, or its network is dead.

import assert from "node:assert/strict";

/** @typedef {import("./run.js").Page} Page */

/** The limits that docs/replicas.md gives. */
const STUCK_MS_MAX = 5000;
const DEAD_MS_MAX = 20_000;
const CLOSED_PAUSE_MS_MAX = 60_000;

export class Liveness {
  /** `sinceMs` is the last time that the replica was not live, had nothing pending, or made progress. */
  #watched = /** @type {{ replica: import("../../src/replica/base.js").ReplicaBase, page: Page, stream: string, sinceMs: number }[]} */ ([]);
  /** When each device last had a network. @type {number[]} */
  #upMs = [];

  /**
   * @param {import("../../src/replica/base.js").ReplicaBase} replica
   * @param {Page} page
   * @param {string} stream
   */
  add(replica, page, stream) {
    const watched = { replica, page, stream, sinceMs: performance.now() };
    let before = replica.status;
    replica.onStatus((status) => {
      if (before.state !== "live" || before.pending === 0 || status.pending < before.pending) watched.sinceMs = performance.now();
      before = status;
    });
    this.#watched.push(watched);
  }

  /**
   * @param {Set<Page>} pages the open ones
   * @param {import("./world.js").Device[]} devices
   * @param {Set<string>} closed the streams that a replica may have found closed
   */
  check(pages, devices, closed) {
    const nowMs = performance.now();
    for (const [n, { network }] of devices.entries()) if (network === "up" || !this.#upMs[n]) this.#upMs[n] = nowMs;
    for (const { replica, page, stream, sinceMs } of this.#watched) {
      const { state, pending } = replica.status;
      if (state !== "live" || !pages.has(page) || !page.isInformed()) continue;
      assert.ok(pending === 0 || nowMs - sinceMs <= STUCK_MS_MAX, `${stream} is live on device ${page.device}, but its records are stuck`);
      const deadMsMax = DEAD_MS_MAX + (closed.has(stream) ? CLOSED_PAUSE_MS_MAX : 0);
      assert.ok(nowMs - Number(this.#upMs[page.device]) <= deadMsMax, `${stream} is live on device ${page.device}, but its network is dead`);
    }
  }
}
