// Counts the calls of the wasm module's exports, and makes the calls to count. Runs in browsers and in Node.js.

/** @typedef {Record<string, number>} Counts */

const COUNTED = /^(append|read|sync)/;

/**
 * Wraps the exports of every module that this thread instantiates from now on.
 *
 * @returns {() => Counts} returns the number of calls of each export since it was last asked
 */
export function countCalls() {
  /** @type {Counts} */
  let counts = {};
  const { prototype } = WebAssembly.Instance;
  const original = Object.getOwnPropertyDescriptor(prototype, "exports");
  Object.defineProperty(prototype, "exports", {
    get() {
      const exports = { ...original?.get?.call(this) };
      for (const name of Object.keys(exports).filter((name) => COUNTED.test(name))) {
        const call = exports[name];
        exports[name] = (/** @type {unknown[]} */ ...args) => {
          counts[name] = (counts[name] ?? 0) + 1;
          return call(...args);
        };
      }
      return exports;
    },
  });
  return () => {
    const taken = counts;
    counts = {};
    return taken;
  };
}

/**
 * Appends to a log and reads from it in various ways. Returns the exports that each way called.
 *
 * @param {import("../src/base.js").LogBase} log
 * @param {() => Counts | Promise<Counts>} takeCounts
 */
export async function exercise(log, takeCounts) {
  const count = async (/** @type {Promise<unknown>} */ done) => {
    await done;
    return takeCounts();
  };
  await takeCounts();
  return {
    value: await count(log.append("paid")),
    empty: await count(log.append("")),
    large: await count(log.append(new Uint8Array(100_000))),
    options: await count(log.append("paid", { durability: "buffered", expectedNextOffset: log.nextOffset })),
    concurrent: await count(Promise.all(["a", "b", "c"].map((value) => log.append(value)))),
    key: await count(log.append("paid", { key: "k" })),
    headers: await count(log.append("paid", { headers: [{ name: "h", value: "1" }] })),
    producer: await count(log.append("paid", { producer: { id: "p", sequence: log.nextOffset } })),
    timestamp: await count(log.append("paid", { timestampMs: 1000 })),
    batch: await count(log.appendBatch(["a", "b"])),
    read: await count(log.read(0n)),
    range: await count(log.readBatch(0n)),
  };
}
