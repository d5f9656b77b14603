// Makes random calls on a log without awaiting them, and compares their results with a model that performs them one
// after the other. Runs in Node.js and in browsers.

/** @typedef {import("../src/base.js").LogBase} Log */
/** @typedef {{ value: string, isRedacted?: boolean }} Held */

/**
 * Returns a seeded random generator. Each call returns an integer from 0 to `end - 1`.
 *
 * @param {number} seed
 */
export function seeded(seed) {
  let state = Math.imul(seed + 1, 0x9e3779b1);
  return (/** @type {number} */ end) => {
    state = (state + 0x6d2b79f5) | 0;
    let mixed = Math.imul(state ^ (state >>> 15), state | 1);
    mixed ^= mixed + Math.imul(mixed ^ (mixed >>> 7), mixed | 61);
    return ((mixed ^ (mixed >>> 14)) >>> 0) % end;
  };
}

/** @param {{ value: Uint8Array } | undefined} record */
const text = (record) => record && new TextDecoder().decode(record.value);

/**
 * Runs random calls, then closes the log. Returns the calls up to the first wrong result, or none if all are right.
 *
 * @param {Log} log an empty log
 * @param {number} seed
 * @param {number} steps
 */
export async function unawaitedCalls(log, seed, steps) {
  const below = seeded(seed);
  /** @type {Held[]} */
  const held = [];
  /** @type {{ what: string, expected: unknown, result: Promise<unknown> }[]} */
  const made = [];
  /** @type {(what: string, expected: unknown, result: Promise<unknown>) => void} */
  const expect = (what, expected, result) => void made.push({ what, expected, result: result.catch((error) => error.kind ?? `${error}`) });
  const left = (from = 0) => held.slice(from).flatMap(({ value, isRedacted }) => (isRedacted ? [] : [value]));
  /** @type {((at: number, value: string) => void)[]} */
  const calls = [
    (_, value) => expect("append", held.push({ value }) - 1, log.append(value)),
    (_, value) => expect("append buffered", held.push({ value }) - 1, log.append(value, { durability: "buffered" })),
    (_, value) => {
      const values = [`${value}a`, `${value}b`];
      expect("appendBatch", values.map((value) => held.push({ value }) - 1), log.appendBatch(values));
    },
    (at, value) => {
      const end = held.length - (at % 2 && 1);
      const offset = end === held.length ? held.push({ value }) - 1 : "Conflict";
      expect(`append at ${end}`, offset, log.append(value, { expectedNextOffset: BigInt(end) }));
    },
    (at) => expect(`read ${at}`, held[at]?.isRedacted ? "Gap" : held[at]?.value, log.read(BigInt(at)).then(text)),
    () => expect("read at the end", undefined, log.read(BigInt(held.length))),
    (at) => expect(`readBatch ${at}`, left(at)[0], log.readBatch(BigInt(at)).then(([first]) => text(first))),
    () => expect("scan", left()[0], log.scan().next().then(({ value }) => text(value ?? undefined))),
    () => expect("segments", held.length, log.segments().then((all) => all.at(-1)?.next)),
    () => expect("sync", undefined, log.sync()),
    (at, value) => {
      const isAtEnd = at % 2 === 0;
      const first = log.subscribe(isAtEnd ? { from: "end" } : {}).next();
      expect("append", held.push({ value }) - 1, log.append(value));
      expect("subscribe", isAtEnd ? value : left()[0], first.then(({ value }) => text(value ?? undefined)));
      // The subscription reads the record later, when notified. Wait for that read, or a call could remove the record.
      waitsFor = first.catch(() => {});
    },
    (at) => {
      if (!held[at] || held[at].isRedacted) return;
      held.length = at + 1;
      expect(`truncateAfter ${at}`, undefined, log.truncateAfter(BigInt(at)));
    },
    (at) => {
      const record = held[at];
      if (!record) return;
      expect(`redact ${at}`, record.isRedacted ? "Gap" : false, log.redact(BigInt(at)));
      record.isRedacted = true;
    },
    (at) => {
      if (at % 2) return;
      held.length = 0;
      expect("reset", undefined, log.reset());
    },
  ];
  /** @type {Promise<unknown> | undefined} */
  let waitsFor;
  for (let step = 0; step < steps; step++) {
    calls[below(3) === 0 ? below(3) : below(calls.length)]?.(Math.max(held.length - below(5), 0), `${step}`);
    // Vary the timing, so that earlier calls may be queued, running or just answered.
    if (waitsFor) await waitsFor;
    else if (below(4) === 0) for (let turns = below(8); turns > 0; turns--) await undefined;
    else if (below(12) === 0) await made.at(-1 - below(4))?.result;
    waitsFor = undefined;
  }
  expect("close", undefined, log.close());
  expect("append", "Closed", log.append("late"));
  expect("read", "Closed", log.read(0n));
  const results = await Promise.all(made.map(({ result }) => result));
  const wrong = made.findIndex(({ expected }, n) => `${expected}` !== `${results[n]}`);
  return made.slice(0, wrong + 1).map(({ what, expected }, n) => `seed ${seed}, ${what}: ${results[n]}, expected ${expected}`);
}

/**
 * Makes a call during a continuous flow of appends. Returns how many later appends finished before the call did.
 *
 * @param {Log} log
 * @param {"sync" | "close" | "verify" | "reset"} call
 */
export async function overtakers(log, call) {
  let [answered, isDone] = [0, false];
  const append = async () => {
    for (; !isDone && answered < 100; answered++) await log.appendBatch(["x", "y"]);
  };
  const earlier = log.append("earlier");
  await undefined;
  const done = log[call]().then(() => (isDone = true) && answered);
  const appending = Promise.allSettled([append(), earlier.then(append), earlier.then(() => undefined).then(append)]);
  return (await Promise.all([done, appending]))[0];
}
