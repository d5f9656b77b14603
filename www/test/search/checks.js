// The `--check` backend of the seeded search. It hangs, fails, and refuses some records always and others at random.

import assert from "node:assert/strict";

/** @typedef {import("./run.js").Value} Value */

export class Checks {
  #below;
  /** The records that the backend has accepted at least once. @type {Set<string>} */
  #accepted = new Set();
  /** The reason of each record that a replica has ever reported as refused by the backend. @type {Map<string, string>} */
  #reported = new Map();
  /** Called when a check hangs, with the function that resumes it. @type {(resume: () => void) => void} */
  #onHang = () => {};
  isTroubled = true;

  /** @param {import("./world.js").Below} below */
  constructor(below) {
    this.#below = below;
  }

  /** @type {import("../backend.js").Judge} */
  judge = async ({ action, batches }, response) => {
    if (action !== "append") return { verdicts: [{ ok: true }] };
    if (this.isTroubled && this.#below(6) === 0) await new Promise((resolve) => this.#onHang(() => resolve(undefined)));
    if (this.isTroubled && this.#below(12) === 0) return this.#below(2) ? response.writeHead(500).end() : response.destroy();
    const verdicts = batches.map((batch) => {
      const values = batch.map(({ value }) => /** @type {Value} */ (JSON.parse(atob(value))));
      const ok = values.every(({ refusal }) => !refusal || (refusal === "sometimes" && this.#below(2) === 0));
      if (ok) values.forEach(({ name }) => this.#accepted.add(name));
      return { ok, reason: `unwanted: ${values.map(({ name }) => name)}` };
    });
    return { verdicts };
  };

  /** Resolves when the next check hangs, with the function that lets it go on. @returns {Promise<() => void>} */
  nextHang() {
    return new Promise((resolve) => (this.#onHang = resolve));
  }

  /**
   * Collects refusals during the run, because a replica withdraws a report if the record arrives after all.
   *
   * @param {{ value: Value | undefined, reason: Error }[]} refused
   */
  note(refused) {
    for (const { value, reason } of refused) if (value && reason.message.startsWith("unwanted")) this.#reported.set(value.name, reason.message);
  }

  /** @param {string[]} stored @param {boolean} hasOneHistory false if the server may have lost data */
  check(stored, hasOneHistory) {
    assert.deepEqual(stored.filter((name) => !this.#accepted.has(name)), [], "a record is stored without a verdict");
    for (const [name, reason] of hasOneHistory ? this.#reported : []) {
      assert.ok(!stored.includes(name), `${name} is stored, and reported as refused`);
      assert.ok(reason.includes(name), `${name} is refused for another record's reason: ${reason}`);
    }
  }
}
