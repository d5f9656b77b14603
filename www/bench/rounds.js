// Runs the measurements in a real Chromium. Each round measures every subject once, in a different order, so that the
// subjects can be compared within a round.

import { mkdtempSync, readFileSync, statfsSync } from "node:fs";
import { dirname, extname, join } from "node:path";
import { fileURLToPath } from "node:url";
import { gzipSync } from "node:zlib";

import { transformSync } from "esbuild";

import { Site, serve } from "../test/site.js";
import { FIRST } from "./first.js";

/** @typedef {import("./measure.js").Measured} Measured */

/**
 * What to measure. Appends are measured in `rounds` rounds; see `Work` in measure.js for `warmUps` and `ms`. `records`
 * lists log sizes, and a log of each size is opened `starts` times. A log of `scanned` records is scanned as often.
 * `only` filters measurements by title.
 *
 * @typedef {object} Plan
 * @property {number} rounds
 * @property {number} warmUps
 * @property {number} ms
 * @property {number[]} records
 * @property {number} starts
 * @property {number} scanned
 * @property {RegExp | undefined} [only]
 */

/**
 * The results of one measurement: for each subject one number per round. These are appends or batches a second, or
 * milliseconds.
 *
 * @typedef {{ title: string, unit: "a second" | "ms", subjects: Record<string, number[]> }} Row
 */

export const WORK = [
  { title: "append, 100 B", bytes: 100, batch: 1, atOnce: 1 },
  { title: "append, 1 KiB", bytes: 1024, batch: 1, atOnce: 1 },
  { title: "append, 100 B, 100 at once", bytes: 100, batch: 1, atOnce: 100 },
  { title: "batch of 100, 100 B", bytes: 100, batch: 100, atOnce: 1 },
  { title: "batch of 1,000, 100 B", bytes: 100, batch: 1000, atOnce: 1 },
  { title: "batch of 10,000, 100 B", bytes: 100, batch: 10_000, atOnce: 1 },
];
export const APPENDERS = [
  "proglog",
  "indexeddb",
  "sqlite",
  "floor",
  "indexed floor",
  "proglog in the worker",
  "sqlite in the worker",
  "floor in the worker",
];
export const STARTERS = ["proglog", "indexeddb", "sqlite"];
export const SCANNERS = ["proglog", "indexeddb", "floor"];

const WWW = join(dirname(fileURLToPath(import.meta.url)), "..");
/** The type that `statfs` reports for a tmpfs. */
const TMPFS = 0x01021994;

/**
 * @param {string} profile a directory for the browser's profile; it has to be on a disk, because nothing in memory is
 *   durable
 * @param {Plan} plan
 * @param {(what: string) => void} [tell]
 */
export async function measureAll(profile, { rounds, warmUps, ms, records, starts, scanned, only }, tell = () => {}) {
  if (statfsSync(profile).type === TMPFS) throw new Error(`${profile} is in memory; give a directory on a disk`);
  const site = await Site.startPlain(profile, await serve());
  try {
    const version = site.version;
    // Measure opening first, before the append measurements write gigabytes to the profile.
    const sizes = records.filter((size) => !only || only.test(startTitle(size)));
    const started = await measureStarts(site, sizes, starts, tell);
    const scans = !only || only.test(scanTitle(scanned)) ? [await measureScans(site, scanned, starts, tell)] : [];
    const wanted = WORK.filter(({ title }) => !only || only.test(title));
    const appended = wanted.map(({ title }) => newRow(title, "a second", APPENDERS));
    const page = await newPage(site);
    for (let round = 0; round < rounds; round++) {
      for (const [n, { bytes, batch, atOnce }] of wanted.entries()) {
        for (const subject of rotated(APPENDERS, round)) {
          tell(`round ${round + 1}: ${appended[n]?.title}, ${subject}`);
          const { times, ms: took } = await page.evaluate(
            ([subject, work]) => globalThis.shared["append"](subject, work),
            /** @type {const} */ ([subject, { bytes, batch, atOnce, warmUps, ms }]),
          );
          appended[n]?.subjects[subject]?.push((times * 1000) / took);
        }
      }
    }
    await page.close();
    return { version, rows: [...appended, ...started, ...scans] };
  } finally {
    await site.stop();
  }
}

/**
 * Measures the time until the first record is durable, each time in a new profile of the browser.
 *
 * @param {string} directory
 * @param {number} rounds
 * @param {(what: string) => void} tell
 * @returns {Promise<{ row: Row, gzippedBytes: Record<string, number> }>} `gzippedBytes` is the size of each subject's
 *   code, minified and gzipped
 */
export async function measureFirst(directory, rounds, tell = () => {}) {
  const row = newRow("first write", "ms", FIRST);
  /** @type {Record<string, number>} */
  const gzippedBytes = {};
  for (let round = 0; round < rounds; round++) {
    for (const subject of rotated(FIRST, round)) {
      tell(`round ${round + 1}: ${row.title}, ${subject}`);
      const server = await serve();
      /** @type {Set<string>} */
      const loaded = new Set();
      server.on("request", ({ url = "/" }) => loaded.add(url));
      const site = await Site.startPlain(mkdtempSync(join(directory, "first-")), server);
      try {
        const page = await site.newEmptyPage();
        const ms = await page.evaluate(async (subject) => {
          const load = (/** @type {string} */ path) => import(path);
          const { first } = await load("/bench/first.js");
          return first(subject);
        }, subject);
        row.subjects[subject]?.push(ms);
      } finally {
        await site.stop();
      }
      const files = [...loaded].filter((path) => /\.(m?js|wasm)$/.test(path) && !path.startsWith("/bench/"));
      gzippedBytes[subject] = files.reduce((sum, path) => sum + gzippedBytesOf(path), 0);
    }
  }
  return { row, gzippedBytes };
}

/** @param {string} path relative to www/ */
function gzippedBytesOf(path) {
  const bytes = readFileSync(join(WWW, path));
  const published = extname(path) === ".wasm" ? bytes : transformSync(bytes, { minify: true, format: "esm" }).code;
  return gzipSync(published, { level: 9 }).length;
}

/**
 * Measures how long logs take to open. Creates the logs of all sizes first, then opens them in turn, so that other load
 * on the machine affects all of them.
 *
 * @param {Site} site
 * @param {number[]} sizes in records
 * @param {number} rounds
 * @param {(what: string) => void} tell
 */
async function measureStarts(site, sizes, rounds, tell) {
  const subjects = sizes.flatMap((size, n) => STARTERS.map((subject) => ({ subject, size, n })));
  const rows = sizes.map((size) => newRow(startTitle(size), "ms", STARTERS));
  for (const { subject, size } of subjects) {
    tell(`making ${size} records, ${subject}`);
    await once(site, subject, "make", size);
    // Open the database once without measuring, to warm the page cache.
    await once(site, subject, "start", size);
  }
  for (let round = 0; round < rounds; round++) {
    for (const { subject, size, n } of rotated(subjects, round)) {
      tell(`round ${round + 1}: ${rows[n]?.title}, ${subject}`);
      rows[n]?.subjects[subject]?.push(await once(site, subject, "start", size));
    }
  }
  for (const { subject, size } of subjects) await once(site, subject, "remove", size);
  return rows;
}

/** @param {number} records number of records in the log */
function startTitle(records) {
  return `start, ${records.toLocaleString("en")} records`;
}

/**
 * Measures how long a scan takes, each time in a new page, as at the start of an application.
 *
 * @param {Site} site
 * @param {number} records
 * @param {number} rounds
 * @param {(what: string) => void} tell
 */
async function measureScans(site, records, rounds, tell) {
  const row = newRow(scanTitle(records), "ms", SCANNERS);
  for (const subject of SCANNERS) {
    tell(`making ${records} records, ${subject}`);
    await once(site, subject, "make", records);
  }
  for (let round = 0; round < rounds; round++) {
    for (const subject of rotated(SCANNERS, round)) {
      tell(`round ${round + 1}: ${row.title}, ${subject}`);
      row.subjects[subject]?.push(await once(site, subject, "scan", records));
    }
  }
  for (const subject of SCANNERS) await once(site, subject, "remove", records);
  return row;
}

/** @param {number} records number of records in the log */
function scanTitle(records) {
  return `scan, ${records.toLocaleString("en")} records`;
}

/**
 * Calls a function of page.js in a page of its own.
 *
 * @param {Site} site
 * @param {string} subject
 * @param {"make" | "start" | "scan" | "remove"} call
 * @param {number} records
 * @returns {Promise<any>}
 */
async function once(site, subject, call, records) {
  const page = await newPage(site);
  try {
    return await page.evaluate(
      ([call, subject, records]) => globalThis.shared[call](subject, records),
      /** @type {const} */ ([call, subject, records]),
    );
  } finally {
    await page.close();
  }
}

/** @param {Site} site */
async function newPage(site) {
  const page = await site.newPage();
  await page.evaluate(async () => {
    const load = (/** @type {string} */ path) => import(path);
    Object.assign(globalThis, { shared: await load("/bench/page.js") });
  });
  return page;
}

/** @param {number[]} numbers */
export function median(numbers) {
  const sorted = [...numbers].sort((a, b) => a - b);
  return sorted[sorted.length >> 1] ?? NaN;
}

/**
 * @param {string} title
 * @param {Row["unit"]} unit
 * @param {string[]} subjects
 * @returns {Row}
 */
function newRow(title, unit, subjects) {
  return { title, unit, subjects: Object.fromEntries(subjects.map((subject) => [subject, []])) };
}

/**
 * @template T
 * @param {T[]} items
 * @param {number} by
 */
function rotated(items, by) {
  const at = by % items.length;
  return [...items.slice(at), ...items.slice(0, at)];
}
