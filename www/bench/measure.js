// Measures an engine. This runs in a page or in a worker.

/** @typedef {import("./engines.js").Engine} Engine */

/**
 * A workload. `bytes` is the record size, and `batch` the number of records per batch (1 means single appends).
 * `atOnce` is the number of concurrent appends, each individually durable. After `warmUps` unmeasured iterations,
 * appends are measured for `ms` milliseconds.
 *
 * @typedef {{ bytes: number, batch: number, atOnce: number, warmUps: number, ms: number }} Work
 */

/**
 * The number of durable appends or batches, and how long they took together.
 *
 * @typedef {{ times: number, ms: number }} Measured
 */

/**
 * Runs a workload. Then checks the record count and the last record, to verify that the engine stored everything.
 *
 * @param {Engine} engine
 * @param {Work} work
 * @returns {Promise<Measured>}
 */
export async function measure(engine, { bytes, batch, atOnce, warmUps, ms }) {
  const values = Array.from({ length: batch }, (_, n) => valueOf(bytes, n));
  const before = Array.from({ length: atOnce - 1 }, (_, n) => valueOf(bytes, n));
  const last = /** @type {Uint8Array} */ (values.at(-1));
  const number = new DataView(last.buffer);
  let times = 0;
  const turn = async () => {
    times += atOnce;
    // Make `last` unique in each iteration, so that the final check cannot accept an earlier record.
    number.setFloat64(0, times);
    if (batch > 1) await engine.appendBatch(values);
    else await Promise.all([...before, last].map((value) => engine.append(value)));
  };
  for (let n = 0; n < warmUps; n++) await turn();
  const began = performance.now();
  let ended = began;
  while (ended - began < ms) {
    await turn();
    ended = performance.now();
  }
  const { count, value } = await engine.last();
  if (count !== times * batch || !value || `${value}` !== `${last}`) {
    throw new Error(`${count} of ${times * batch} records are there, the last is [${value}] and was [${last}]`);
  }
  return { times: times - warmUps * atOnce, ms: ended - began };
}

/**
 * Returns a value that begins with a number and goes on with random bytes.
 *
 * @param {number} bytes
 * @param {number} number
 */
export function valueOf(bytes, number) {
  const value = crypto.getRandomValues(new Uint8Array(bytes));
  new DataView(value.buffer).setFloat64(0, number);
  return value;
}

/**
 * Appends records in batches, without measuring.
 *
 * @param {Engine} engine
 * @param {number} records
 * @param {number} bytes
 * @param {number} batch
 */
export async function fill(engine, records, bytes, batch) {
  for (let at = 0; at < records; at += batch) {
    const length = Math.min(batch, records - at);
    await engine.appendBatch(Array.from({ length }, (_, n) => valueOf(bytes, at + n)));
  }
}
