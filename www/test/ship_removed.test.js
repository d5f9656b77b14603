// Tests what `syncTo` reports about records that were removed before it had sent them.

import assert from "node:assert/strict";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { after, before, test } from "node:test";

import { digest } from "../src/digest.js";
import { Log } from "../src/node.js";
import { SOURCE_FILES } from "../src/sources.js";
import { Scratch, Server } from "./program.js";

const scratch = new Scratch();
/** @type {Server} */
let server;
before(async () => void (server = await Server.start(join(scratch.path, "server"))));
after(() => server.stop().then(() => scratch.remove()));

/** A log with one record in each segment, and its stream. */
class Outbox {
  /** @param {string} name */
  static async open(name) {
    const url = `${server.url}v1/stream/${name}`;
    assert.ok((await fetch(url, { method: "PUT" })).ok);
    return new Outbox(await Log.open(join(scratch.path, name), { segmentBytesMax: 100 }), url);
  }

  /** @param {Log} log @param {string} url */
  constructor(log, url) {
    this.log = log;
    this.url = url;
  }

  /** @param {number} count */
  async append(count) {
    for (let n = 0; n < count; n++) await this.log.append("x".repeat(100), { key: "key" });
  }

  /** @param {() => Promise<void>} [whileClosed] */
  async reload(whileClosed) {
    await this.log.close();
    await whileClosed?.();
    this.log = await Log.open(this.log.name, { segmentBytesMax: 100 });
  }

  /** Ships until all is sent or an attempt fails. Returns the offsets that a "Gap" names. @param {import("../src/node.js").ShipOptions} [options] */
  async ship(options) {
    const stop = new AbortController();
    /** @param {import("../src/node.js").Progress} progress */
    const onProgress = ({ shippedOffset, error }) => (error ? error.kind !== "Gap" : shippedOffset === this.log.nextOffset) && stop.abort();
    return this.log.syncTo(this.url, { signal: stop.signal, onProgress, ...options }).catch((error) => {
      assert.equal(error.kind, "Gap", error.message);
      return /\d+ to \d+/.exec(error.message)?.[0];
    });
  }
}

/** @type {Record<string, [gap: string | undefined, steps: (outbox: Outbox) => Promise<unknown>]>} */
const CASES = {
  "removed while shipping was stopped": ["3 to 4", async (it) => [await it.ship(), await it.append(4), await it.log.truncateBefore(5)]],
  "removed before the server was ever reached": ["0 to 1", async (it) => [await it.ship({ headers: () => Promise.reject(new Error("offline")) }), await it.log.truncateBefore(2)]],
  "removed from a new source": ["2 to 3", async (it) => [await it.ship(), await it.log.truncateAfter(1), await it.append(3), await it.log.truncateBefore(4)]],
  "removed after a reset": ["0 to 1", async (it) => [await it.ship(), await it.log.reset(), await it.append(3), await it.log.truncateBefore(2)]],
  "removed from several sources at once": ["3 to 7", async (it) => {
    await it.ship();
    for (let n = 0; n < 3; n++) [await it.append(3), await it.log.truncateAfter(it.log.nextOffset - 2n)];
    await it.log.truncateBefore(8);
  }],
  "removed with their whole source": ["3 to 5", async (it) => {
    await it.ship();
    await it.append(3);
    await it.log.truncateAfter(4);
    await it.append(3);
    await it.log.truncateBefore(6);
    await it.log.truncateAfter(6);
  }],
  "removed after version 0.7.0 has shipped": ["3 to 4", async (it) => {
    await it.ship();
    await it.reload(() => removeCursors(it.log.name));
    await it.append(4);
    await it.log.truncateBefore(5);
  }],
  "removed before the first syncTo": [undefined, (it) => it.log.truncateBefore(2)],
  "removed after they were sent": [undefined, async (it) => [await it.ship(), await it.append(1), await it.log.truncateBefore(3)]],
  "removed by retain": [undefined, async (it) => [await it.ship({ retain: true }), await it.append(3), await it.ship({ retain: true })]],
  truncated: [undefined, async (it) => [await it.ship(), await it.append(3), await it.log.truncateAfter(3), await it.log.reset(), await it.append(1)]],
  compacted: [undefined, async (it) => [await it.ship(), await it.append(4), await it.log.compact()]],
  "redacted, passed, and then removed": [undefined, async (it) => {
    await it.ship();
    await it.append(1);
    await it.log.redact(3);
    await it.ship();
    await it.append(1);
    await it.log.truncateBefore(4);
  }],
};

/** @param {string} directory */
async function removeCursors(directory) {
  for (const path of SOURCE_FILES.map((name) => join(directory, name)).filter((it) => existsSync(it))) {
    const json = JSON.stringify({ ...JSON.parse(readFileSync(path, "utf8").slice(64)), cursors: undefined });
    writeFileSync(path, (await digest(json)) + json);
  }
}

for (const [n, [name, [gap, steps]]] of Object.entries(CASES).entries()) {
  test(`records that were ${name} are ${gap ? "reported once" : "not reported"}`, async () => {
    const outbox = await Outbox.open(`log-${n}`);
    await outbox.append(3);
    await steps(outbox);
    for (const expected of [gap, undefined]) {
      await outbox.reload();
      assert.equal(await outbox.ship(), expected);
    }
    await outbox.log.close();
  });
}

test("a batch is sent although its last record was removed, whatever follows it", async () => {
  /** @type {((log: Log) => Promise<unknown>)[]} */
  const removals = [(log) => log.redact(2), (log) => log.truncateAfter(1)];
  for (const [n, remove] of removals.entries()) {
    for (const later of ["", "four"]) {
      const outbox = await Outbox.open(`batch-${n}${later}`);
      await outbox.ship();
      await outbox.log.appendBatch(["one", "two", "three"]);
      await remove(outbox.log);
      if (later) await outbox.log.append(later);
      assert.equal(await outbox.ship({ batchBytes: 1 }), undefined);
      assert.equal(await (await fetch(outbox.url)).text(), `onetwo${later}`, `${remove}`);
      await outbox.log.close();
    }
  }
});
