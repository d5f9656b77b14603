// The cases for what an editor needs: reverse scans, a safe undo and `await using`. editing.test.js runs them in Node.js and in browsers.

/** @typedef {import("../src/index.js").Log} Log */
/** @typedef {(options?: import("../src/index.js").Options) => Promise<[Log, Log]>} Open gives the same log twice, in two tabs if there are tabs */

/** @param {unknown} actual @param {unknown} expected @param {unknown} [what] */
function same(actual, expected, what = "") {
  if (`${actual}` !== `${expected}`) throw new Error(`${actual} is not ${expected} ${what}`);
}

/** @param {Promise<unknown>} call */
const kindOf = (call) => call.then(() => "done", (error) => error.kind);

/** Returns the offsets that are left, and then the kind of an error. @param {AsyncIterable<{ offset: bigint }>} records */
export async function offsetsOf(records) {
  const offsets = [];
  try {
    for await (const { offset } of records) offsets.push(offset);
  } catch (error) {
    offsets.push(/** @type {{ kind: string }} */ (error).kind);
  }
  return offsets;
}

/** @param {number} count */
const values = (count) => Array.from({ length: count }, (_, n) => `${n}`);

/** @type {Record<string, (open: Open) => Promise<void>>} */
export const CASES = {
  async "a reverse scan yields the records of a forward scan, whatever their sizes, segments and gaps"(open) {
    const [log, other] = await open({ indexBytesMax: 150 * 12, durability: "buffered" });
    for (let n = 0; n < 20; n++) {
      const sizeOf = (/** @type {number} */ at) => (n % 7 === 3 && at % 9 === 0 ? 200_000 : 1 + at);
      await other.appendBatch(values(40).map((key, at) => ({ key: n > 8 && n < 16 ? "same" : `${n} ${key}`, value: "x".repeat(sizeOf(at)) })));
    }
    await other.compact();
    await other.redact(799);
    for (const range of [{}, { from: 130 }, { to: 500 }, { from: 370, to: 380 }, { from: 5, to: 6 }, { from: 7, to: 7 }, { to: 9000 }]) {
      const forward = await offsetsOf(other.scan(range));
      for (const limit of [Infinity, 0, 20]) {
        const what = JSON.stringify({ range, limit });
        same(await offsetsOf(log.scan({ ...range, limit, reverse: true })), forward.toReversed().slice(0, limit), what);
        same(await offsetsOf(log.scan({ ...range, limit })), forward.slice(0, limit), what);
      }
    }
  },

  async "a reverse scan never yields a removed record, nor mixes old records with new ones"(open) {
    const [log] = await open({ indexBytesMax: 2 * 12 });
    same(await offsetsOf(log.scan({ reverse: true })), []);
    for (const value of values(10)) await log.append(value);
    /** @param {import("../src/base.js").ScanOptions} range @param {() => Promise<unknown>} change */
    const restAfter = async (range, change) => {
      const records = log.scan({ ...range, reverse: true });
      await records.next();
      await change();
      return offsetsOf(records);
    };
    same(await restAfter({ from: 6 }, () => log.redact(8)), [7, 6]);
    same(await restAfter({ from: 0 }, () => log.truncateBefore(2)), [7, 6, 5, 4, 3, 2, "OffsetOutOfRange"]);
    same(await restAfter({}, () => log.truncateBefore(4)), [7, 6, 5, 4]);
    same(await restAfter({}, () => log.truncateAfter(6)), [6, 5, 4]);
    same(await restAfter({}, () => log.truncateAfter(4).then(() => log.appendBatch(["new", "new"]))), ["OffsetOutOfRange"]);
  },

  async "an undo fails if another tab has appended"(open) {
    const [log, other] = await open();
    await log.append("title");
    const mine = await log.append("mine");
    await other.append("another tab's");
    const error = await log.truncateAfter(mine - 1n, { expectedNextOffset: mine + 1n }).catch((it) => it);
    same([error.kind, error.conflict.expected, error.conflict.nextOffset, log.nextOffset], ["Conflict", 2, 3, 3]);
    await other.truncateAfter(mine, { expectedNextOffset: 3 });
    await log.truncateAfter(mine - 1n, { expectedNextOffset: 2 });
    same(await offsetsOf(other.scan({ reverse: true })), [0]);
  },

  async "an undo spares a record that has just replaced its own"(open) {
    const [log, other] = await open();
    await log.appendBatch(["title", "mine"]);
    const replaced = Promise.all([other.truncateAfter(0), other.append("another tab's")]);
    await Promise.allSettled([replaced, log.truncateAfter(0, { expectedNextOffset: 2 })]);
    same(new TextDecoder().decode((await other.read(1))?.value), "another tab's");
  },

  async "an undo can be the first call after opening"(open) {
    const logs = await open();
    await logs[0].appendBatch(["title", "mine"]);
    for (const log of logs) await log.close();
    const [log] = await open();
    await log.truncateAfter(0, { expectedNextOffset: 2 });
    same(await offsetsOf(log.scan()), [0]);
  },

  async "a subscription reports a truncation before it finds its log closed"(open) {
    const [log] = await open();
    await log.appendBatch(values(2));
    /** @type {bigint[]} */
    const cuts = [];
    const records = log.subscribe({ onTruncate: (next) => cuts.push(next) });
    await records.next();
    await records.next();
    await log.truncateAfter(0);
    await log.close();
    same([await kindOf(records.next()), cuts], ["Closed", [1]]);
  },

  async "a reverse scan from beyond the end fails"(open) {
    const [log] = await open();
    await log.append("title");
    same(await offsetsOf(log.scan({ from: 2, reverse: true })), ["OffsetOutOfRange"]);
  },

  async "an unknown or invalid option is an error, and changes nothing"(open) {
    const [log] = /** @type {any[]} */ (await open());
    await log.appendBatch(values(3));
    const condition = { expectedNextOffset: 1 };
    const calls = [log.truncateAfter(0, { expected: 1 }), log.truncateAfter(0, { expectedNextOffset: -1 }), log.truncateAfter(0, 3)];
    calls.push(log.reset(condition), log.redact(0, condition), log.truncateBefore(3, condition), log.export({ gzip: true }));
    calls.push(...[{ reverse: "yes" }, { reverse: 0 }, { limit: -1 }, { limit: 1.5 }, { limit: null }, { desc: true }].map((it) => log.scan(it).next()));
    same(await Promise.all(calls.map(kindOf)), calls.map(() => "InvalidArgument"));
    same(await offsetsOf(log.scan()), [0, 1, 2]);
  },

  async "a log and a consumer can be disposed of"(open) {
    const [log] = /** @type {any[]} */ (await open());
    const dispose = Symbol.asyncDispose ?? Symbol.for("Symbol.asyncDispose");
    await (await log.consumer("c"))[dispose]();
    await log.consumer("c");
    await log[dispose]();
    same(await kindOf(log.append("late")), "Closed");
  },
};

/**
 * @param {{ Log: { open: (name: string, options?: object) => Promise<any> } }} proglog
 * @param {string} title
 * @param {string} name
 * @param {boolean} hasTabs whether the case's first log is a follower
 */
export async function runCase({ Log }, title, name, hasTabs) {
  /** @type {Log[]} */
  const logs = [];
  try {
    await CASES[title]?.(async (options) => {
      const leader = await Log.open(name, options);
      logs.push(hasTabs ? await Log.open(name, options) : leader, leader);
      return /** @type {[Log, Log]} */ (logs.slice(-2));
    });
  } finally {
    for (const log of logs) await log.close();
  }
}
