// The cases for consumers. consumers.test.js runs them in Node.js, and in a browser's leader and follower.

/** @typedef {import("../src/index.js").Log} Log */
/** @typedef {import("../src/index.js").Consumer} Consumer */

/**
 * `log` has the records "a" to "f", two in each segment. `other` is the same log, in another tab if there is one.
 * `restart` closes both, and opens them again.
 *
 * @typedef {{ proglog: typeof import("../src/index.js"), name: string, log: Log, other: Log, restart: () => Promise<void> }} Setup
 */

const OPTIONS = { indexBytesMax: 2 * 12 };

/** @param {unknown} actual @param {unknown} expected */
function same(actual, expected) {
  const [a, b] = [actual, expected].map((it) => JSON.stringify(it, (_, value) => (typeof value === "bigint" ? `${value}n` : value)));
  if (a !== b) throw new Error(`${a} is not ${b}`);
}

/** @param {{ value: Uint8Array } | undefined | void} record */
const textOf = (record) => (record ? new TextDecoder().decode(record.value) : "end");
/** @param {() => unknown} call */
const kindOf = (call) => (async () => call())().then(() => "done", (error) => error.kind ?? `${error}`);

/** Reads `count` times. Returns each value, "end", or the error's kind and where it continues. @param {Consumer} consumer @param {number} count */
export async function read(consumer, count) {
  const seen = [];
  while (seen.length < count) seen.push(await consumer.tryNext().then(textOf, ({ kind }) => `${kind}@${consumer.offset}`));
  return seen.join(" ");
}

/** Opens a consumer, reads, and commits. @param {Log} log @param {number} count */
async function consume(log, count, name = "c") {
  const consumer = await log.consumer(name);
  await read(consumer, count);
  await consumer.commit();
  return consumer;
}

/** Replaces the records from `offset` on, so that the log is longer than before. @param {Log} log @param {number} offset */
async function replace(log, offset) {
  await (offset === 0 ? log.reset() : log.truncateAfter(offset - 1));
  for (const value of "ABCDEFG".slice(offset)) await log.append(value);
}

/** @type {Record<string, (setup: Setup) => Promise<void>>} */
export const CASES = {
  async "a consumer continues after its last commit"(it) {
    const consumer = await consume(it.log, 3);
    same(await read(consumer, 1), "d");
    await it.log.consumer("idle");
    await it.restart();
    const listed = (await it.other.consumers()).sort((a, b) => a.name.localeCompare(b.name));
    same(listed, [{ name: "c", offset: 3n, lag: 3n }, { name: "idle", offset: 0n, lag: 6n }]);
    const again = await it.log.consumer("c");
    same([again.offset, await read(again, 4)], [3n, "d e f end"]);
    await it.other.append("g", { durability: "buffered" });
    same(await read(again, 2), "g end");
    await again.commit();
    same(it.log.durableOffset, 7n);
  },

  async "calls that are not awaited keep their order"({ log }) {
    const consumer = await log.consumer("c");
    same((await Promise.all([consumer.tryNext(), consumer.tryNext(), consumer.commit()])).slice(0, 2).map(textOf), ["a", "b"]);
    same((await log.consumers())[0]?.offset, 0n);
    await read(consumer, 1);
    const [, , , again] = await Promise.all([consumer.commit(), consumer.tryNext(), consumer.close(), log.consumer("c")]);
    same(await read(again, 1), "d");
  },

  async "a loop waits, can be left, and ends with the signal or the consumer"({ log, other }) {
    const until = new AbortController();
    const consumer = await log.consumer("c", { signal: until.signal });
    let seen = "";
    for await (const record of consumer) if ((seen += textOf(record)) === "abc") break;
    for await (const record of consumer) {
      seen += textOf(record);
      if (record.offset === 5n) void other.append("g");
      if (record.offset === 6n) until.abort();
    }
    await consumer.commit();
    same([seen, (await log.consumers())[0]?.lag], ["abcdefg", 0n]);
    await consumer.close();
    const again = await log.consumer("c");
    const loop = again[Symbol.asyncIterator]();
    const sought = loop.next();
    await log.sync();
    again.seek(6);
    same(textOf((await sought).value), "g");
    const waiting = loop.next();
    await again.close();
    same((await waiting).done, true);
    const failed = kindOf(async () => (await log.consumer("c"))[Symbol.asyncIterator]().next());
    await log.consumers();
    await log.close();
    same(await failed, "Closed");
  },

  async "a truncation while away is reported in each run until a commit"(it) {
    await (await consume(it.log, 5)).close();
    await replace(it.other, 2);
    await it.restart();
    // This commit precedes the report, so it must not erase the truncation.
    await (await consume(it.log, 0)).close();
    const first = await it.log.consumer("c");
    same(await read(first, 3), "OffsetOutOfRange@2 C D");
    await first.close();
    /** @type {bigint[]} */
    const told = [];
    /** @type {Consumer} */
    const second = await it.log.consumer("c", { onTruncate: (offset) => (told.push(offset), second.commit()) });
    same([await read(second, 2), told], ["C D", [2n]]);
    await it.restart();
    same(await read(await it.log.consumer("c"), 1), "C");
  },

  async "a live truncation is reported once, at its offset"({ log, other }) {
    const consumer = await consume(log, 1);
    same(await read(consumer, 2), "b c");
    await replace(other, 3);
    await log.sync();
    same(await read(consumer, 2), "D E");
    await replace(other, 2);
    same(await read(consumer, 3), "OffsetOutOfRange@2 C D");
    await consumer.commit();
    await replace(other, 0);
    same(await read(consumer, 2), "OffsetOutOfRange@0 A");
  },

  async "a waiting loop is told of a truncation"({ log, other }) {
    await (await consume(log, 6)).close();
    const consumer = await log.consumer("c", { onTruncate: (offset) => other.append(`from ${offset}`) });
    const waiting = consumer[Symbol.asyncIterator]().next();
    await other.truncateAfter(3);
    same(textOf((await waiting).value), "from 4");
  },

  async "a commit keeps a truncation of uncommitted records for the next read or run"(it) {
    for (const name of ["stays", "leaves"]) await (await consume(it.log, 1, name)).close();
    const [stays, leaves] = [await it.log.consumer("stays"), await it.log.consumer("leaves")];
    for (const consumer of [stays, leaves]) await read(consumer, 4);
    await replace(it.other, 3);
    await Promise.all([stays.commit(), stays.commit(), leaves.commit()]);
    same(await read(stays, 3), "OffsetOutOfRange@3 D E");
    await stays.commit();
    await it.restart();
    same(await read(await it.log.consumer("stays"), 1), "F");
    same(await read(await it.log.consumer("leaves"), 2), "OffsetOutOfRange@3 D");
  },

  async "a truncation is reported even if the last record has returned unchanged"({ log, other }) {
    const append = (/** @type {string[]} */ ...values) => other.appendBatch(values.map((value) => ({ value, timestampMs: 0 })));
    await other.reset();
    await append("old", "same");
    const consumer = await log.consumer("c");
    await read(consumer, 2);
    await other.reset();
    await append("new", "same");
    await consumer.commit();
    same(await read(consumer, 2), "OffsetOutOfRange@0 new");
  },

  async "seeking moves a consumer, and hides no truncation"({ log, other }) {
    const consumer = await log.consumer("c");
    consumer.seek(4);
    await consumer.commit();
    same([(await log.consumers())[0]?.offset, await read(consumer, 1)], [4n, "e"]);
    await replace(other, 4);
    consumer.seek(1n);
    await consumer.commit();
    same(await read(consumer, 2), "OffsetOutOfRange@1 b");
    // It has not passed this truncation.
    await replace(other, 3);
    await log.sync();
    consumer.seek(5);
    same(await read(consumer, 1), "F");
    consumer.seek(99);
    same([await kindOf(() => consumer.commit()), await read(consumer, 1)], ["OffsetOutOfRange", "OffsetOutOfRange@99"]);
  },

  async "gaps are passed in silence, and new records in their place are read"({ log, other }) {
    const consumer = await log.consumer("c");
    same(await read(consumer, 3), "a b c");
    for (const offset of [2, 3, 5]) await other.redact(offset);
    await consumer.commit();
    same([await read(consumer, 2), consumer.offset], ["e end", 6n]);
    await replace(other, 5);
    await consumer.commit();
    same(await read(consumer, 2), "F G");
  },

  async "records that retention removed are reported in each run until a commit"(it) {
    const consumer = await consume(it.log, 1);
    await it.other.truncateBefore(4);
    await consumer.commit();
    same(await read(consumer, 2), "OffsetOutOfRange@4 e");
    await it.restart();
    await (await consume(it.log, 1)).close();
    same(await read(await it.log.consumer("c"), 1), "e");
    same(await read(await it.log.consumer("new"), 1), "e");
  },

  async "a queue keeps what any consumer has not committed"({ log, other }) {
    const lowest = (limits = {}) => other.enforceRetention({ removeConsumed: true, ...limits }).then(() => other.lowestOffset);
    same(await lowest(), 0n);
    const [fast, slow] = [await consume(log, 6, "fast"), await consume(log, 3, "slow")];
    await read(slow, 2);
    same(await lowest(), 2n);
    await slow.close();
    await log.removeConsumer("slow");
    same(await lowest(), 6n);
    for (const value of "ghijk") await other.append(value);
    same(await read(fast, 1), "g");
    same(await lowest({ bytesMax: 1 }), 10n);
    await log.sync();
    same(await read(fast, 3), "OffsetOutOfRange@10 k end");
  },

  async "an export carries the consumers"({ proglog, name, log }) {
    await consume(log, 3);
    const copy = await proglog.Log.import(`${name} copy`, await log.export());
    same(await read(await copy.consumer("c"), 1), "d");
    await copy.close();
    await proglog.Log.delete(`${name} copy`);
    const empty = await proglog.Log.open(`${name} copy`);
    same(await empty.consumers().finally(() => empty.close()), []);
  },

  async "a name is in use once at a time"({ log, other }) {
    const name = 'ä,"lag":1';
    const consumer = await log.consumer(name);
    same([await kindOf(() => other.consumer(name)), await kindOf(() => other.removeConsumer(name))], ["Locked", "Locked"]);
    await (Symbol.asyncDispose ? consumer[Symbol.asyncDispose]() : consumer.close());
    for (const call of [() => consumer.tryNext(), () => consumer.commit(), () => consumer.seek(0)]) same(await kindOf(call), "Closed");
    same((await other.consumers())[0]?.name, name);
    same([await other.removeConsumer(name), await other.removeConsumer(name)], [true, false]);
    const again = await log.consumer(name);
    await again.tryNext();
    await log.close();
    same([await kindOf(() => again.tryNext()), await kindOf(() => log.consumer("late"))], ["Closed", "Closed"]);
    await again.close();
    if (other !== log) await other.consumer(name);
  },

  async "a position shows whether its record is still there"({ proglog, log, other }) {
    const [second = "", , fourth = "", , sixth = ""] = (await Promise.all([1, 2, 3, 4, 5].map((n) => log.read(n)))).map((it) => it && proglog.positionAfter(it));
    const frame = (await log.read(1))?.frame ?? [];
    same(second, `2-${Array.from(frame.slice(-8), (byte) => byte.toString(16).padStart(2, "0")).join("")}`);
    const first = (/** @type {string} */ from) => log.subscribe({ from }).next().then(({ value }) => textOf(value), ({ kind }) => kind);
    same(await first(fourth), "e");
    await other.truncateAfter(2);
    same(await first(sixth), "OffsetOutOfRange");
    await replace(other, 3);
    await other.redact(1);
    same(await first(second), "Gap");
    await other.truncateBefore(2);
    /** @type {bigint[]} */
    const told = [];
    const onTruncate = (/** @type {bigint} */ offset) => told.push(offset);
    same(textOf((await log.subscribe({ from: fourth, onTruncate }).next()).value), "c");
    same([await kindOf(() => log.subscribe({ from: second, onTruncate }).next()), told], ["OffsetOutOfRange", [2n]]);
  },

  async "bad input is refused"(it) {
    const [log, proglog, consumer] = /** @type {any[]} */ ([it.log, it.proglog, await it.log.consumer("c")]);
    const calls = [
      // The name that is given twice must not stay locked.
      ...[undefined, 7, "", "a\n", "a\n", "\ud800", "x".repeat(256), "proglog.outbox"].map((name) => () => log.consumer(name)),
      ...[null, { from: 0 }, { signal: 1 }, { onTruncate: 1 }].map((options) => () => log.consumer("d", options)),
      ...[-1, 0.5, "1", 2n ** 63n].map((offset) => () => consumer.seek(offset)),
      ...["", "1", "1-ab", `0-${"0".repeat(16)}`, `${2n ** 63n}-${"0".repeat(16)}`].map((from) => () => log.subscribe({ from }).next()),
      ...[undefined, {}, { offset: 1n }].map((record) => () => proglog.positionAfter(record)),
      () => log.removeConsumer(7),
      () => log.enforceRetention({ removeConsumed: 1 }),
    ];
    for (const [n, call] of calls.entries()) same([n, await kindOf(call)], [n, "InvalidArgument"]);
    same((await log.consumers()).length, 1);
  },
};

/**
 * @param {Setup["proglog"]} proglog
 * @param {string} title one of `CASES`
 * @param {string} name of a new log
 * @param {boolean} isFollower whether the consumers are in another tab than the log's files
 */
export async function runCase(proglog, title, name, isFollower) {
  const open = async () => {
    const other = await proglog.Log.open(name, OPTIONS);
    return { other, log: isFollower ? await proglog.Log.open(name, OPTIONS) : other };
  };
  const close = () => setup.log.close().then(() => setup.other.close());
  /** @type {Setup} */
  const setup = { proglog, name, ...(await open()), restart: async () => void Object.assign(setup, await close().then(open)) };
  for (const value of "abcdef") await setup.log.append(value);
  await CASES[title]?.(setup).finally(close);
}
