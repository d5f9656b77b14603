// Compares a log that compresses its segments with a plain twin, in a page or in Node.js.

/** @typedef {import("../src/index.js").Log} Log */

/**
 * Does the same seeded operations on two logs. Returns the first difference, if any, and the space that each takes.
 *
 * @param {typeof import("../src/index.js")} proglog
 * @param {string} name begins the names of both logs, which end in `-plain` and `-small`
 * @param {number} seed
 */
export async function runTwins({ Log }, name, seed) {
  const below = (/** @type {number} */ n) => (seed = (Math.imul(seed, 1103515245) + 12345) >>> 0, (seed >>> 8) % n);
  /** @type {number[]} */
  let bytes = [];
  for (let round = 0; round < 5; round++) {
    const open = (/** @type {boolean} */ compress) =>
      Log.open(`${name}-${compress ? "small" : "plain"}`, { segmentBytesMax: 100_000, compress });
    const logs = [await open(false), await open(true)];
    bytes = await Promise.all(logs.map((log) => log.diskBytes()));
    for (let step = 0; step < 30; step++) {
      const numbers = [below(100), below(1 << 20), below(1 << 20), round * 30 + step];
      const [plain, small] = await Promise.all(logs.map((log) => operate(log, numbers).then(show, (error) => `${error.kind}`)));
      if (plain !== small) return { difference: `${numbers}: ${small?.slice(0, 300)}, not ${plain?.slice(0, 300)}`, bytes };
    }
    for (const log of logs) await log.close();
  }
  return { difference: "", bytes };
}

/**
 * @param {Log} log
 * @param {number[]} numbers
 * @returns {Promise<unknown>}
 */
async function operate(log, [kind = 0, a = 0, b = 0, step = 0]) {
  const offset = log.lowestOffset + (BigInt(a) % (log.nextOffset - log.lowestOffset + 1n));
  if (kind < 50) {
    const record = (/** @type {number} */ n) => ({
      value: `INFO request ${a + n} was served from the cache; `.repeat(b % 50 === 0 ? 1500 : 1 + (b % 9)),
      key: a % 3 === 0 ? `key ${n % 5}` : "",
      timestampMs: 1000 + step,
      appendedMs: 1000 + step,
    });
    return log.appendBatch(Array.from({ length: b % 50 === 0 ? 2 : 1 + (a % 90) }, (_, n) => record(n)));
  }
  if (kind < 65) return log.read(offset);
  if (kind < 72) {
    const found = [];
    for await (const record of log.scan()) found.push([record.offset, record.checksum]);
    return found;
  }
  if (kind < 78) return log.offsetSince(new Date(1000 + (b % (step + 1))));
  if (kind < 85) return log.redact(offset);
  if (kind < 89) return log.compact({ nowMs: 5000 });
  if (kind < 93) return log.truncateAfter(log.nextOffset - BigInt(b % 200) > offset ? log.nextOffset - BigInt(b % 200) : offset);
  return (await log.verify()).segments.map(({ base, next, records, damage, gaps }) => [base, next, records, damage, gaps]);
}

/** @param {unknown} result */
function show(result) {
  return JSON.stringify(result, (_, it) => (typeof it === "bigint" || it instanceof Uint8Array ? `${it}` : it)) ?? "";
}
