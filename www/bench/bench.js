// Compares the log with IndexedDB and SQLite in the same browser, and prints tables. Run it with `npm run bench`.
//
// Options, with their defaults:
//   --rounds 3                      number of rounds
//   --ms 2000                       duration of each measurement; SQLite needs time to reach full speed
//   --records 1000,100000,1000000   sizes of the logs that are opened
//   --starts 7                      how often each log is opened or scanned
//   --scanned 200000                size of the log that is scanned
//   --firsts 7                      how often each database is created in a new profile of the browser
//   --only REGEXP                   measures only rows whose title matches; `replica` selects the replica rows, which
//                                   need the program in PROGLOG_BIN, and are measured `--starts` times
//   --directory DIR                 directory for the browser's profile; it has to be on a disk
//   --json FILE                     also writes the results to this file
//   --plot FILE                     also draws them in this SVG file

import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { cpus, loadavg, release, tmpdir, totalmem } from "node:os";
import { join } from "node:path";
import { execFileSync } from "node:child_process";
import { parseArgs } from "node:util";

import { plot } from "./plot.js";
import { measureAll, measureFirst, median } from "./rounds.js";

/** @typedef {import("./rounds.js").Row} Row */

/** Each goal has a row, a subject to compare with, and the minimum ratio of proglog's rate to that subject's. */
const GOALS = /** @type {const} */ ([
  ["append, 100 B", "floor", 0.9],
  ["append, 1 KiB", "floor", 0.9],
  ["append, 100 B, 100 at once", "indexeddb", 10],
  ["batch of 100, 100 B", "sqlite", 4],
  ["batch of 1,000, 100 B", "sqlite", 6],
  ["batch of 10,000, 100 B", "sqlite", 5],
]);
/** A scan should take at most this many times as long as reading a bare file. */
const SCAN_RATIO_MAX = 2.5;

const { values } = parseArgs({
  options: {
    rounds: { type: "string", default: "3" },
    ms: { type: "string", default: "2000" },
    records: { type: "string", default: "1000,100000,1000000" },
    starts: { type: "string", default: "7" },
    scanned: { type: "string", default: "200000" },
    firsts: { type: "string", default: "7" },
    only: { type: "string" },
    directory: { type: "string", default: tmpdir() },
    json: { type: "string" },
    plot: { type: "string" },
  },
});

const load = loadavg()[0] ?? 0;
const profile = mkdtempSync(join(values.directory, "proglog-bench-"));
try {
  const plan = {
    rounds: Number(values.rounds),
    warmUps: 10,
    ms: Number(values.ms),
    records: values.records.split(",").map(Number),
    starts: Number(values.starts),
    scanned: Number(values.scanned),
    only: values.only ? new RegExp(values.only) : undefined,
  };
  const isShown = process.stderr.isTTY;
  const tell = (/** @type {string} */ what) => isShown && process.stderr.write(`\x1b[2K\r${what}`);
  const replica = plan.only?.test("replica") === false ? undefined : await import("./replica.js");
  const synced = await replica?.measureReplica(profile, { ...replica.SIZES, rounds: plan.starts }, tell);
  const { version, rows } = synced && values.only === "replica" ? { ...synced, rows: [] } : await measureAll(profile, plan, tell);
  const first = plan.only?.test("first write") === false ? undefined : await measureFirst(profile, Number(values.firsts), tell);
  if (isShown) process.stderr.write("\x1b[2K\r");
  const machine = {
    browser: version,
    processor: `${cpus()[0]?.model}, ${cpus().length} cores, ${Math.round(totalmem() / 2 ** 30)} GiB`,
    kernel: `Linux ${release()}`,
    "file system": mountOf(profile),
    date: new Date().toISOString().slice(0, 16).replace("T", " ") + " UTC",
    "load before": load.toFixed(2),
    rounds: values.rounds,
    starts: values.starts,
  };
  console.log(Object.entries(machine).map(([name, value]) => `${name}: ${value}`).join("\n"));
  printGoals(rows);
  const started = rows.filter(({ title }) => title.startsWith("start"));
  print(rows.filter(({ unit }) => unit === "a second"));
  print(started);
  printGrowth(started);
  printScan(rows.find(({ title }) => title.startsWith("scan")));
  if (first) {
    print([first.row]);
    const sizes = Object.entries(first.gzippedBytes).map(([subject, bytes]) => `${subject} ${whole(bytes / 1000)}`);
    console.log(`\nKB loaded for it, minified and gzipped: ${sizes.join(", ")}`);
  }
  if (replica && synced) printReplica(synced, await replica.addedBytes());
  if (values.json) writeFileSync(values.json, JSON.stringify({ machine, rows, first, replica: synced?.rows, quota: synced?.quota }, null, 1) + "\n");
  if (values.plot) writeFileSync(values.plot, plot(first ? [...rows, first.row] : rows));
} finally {
  rmSync(profile, { recursive: true, force: true, maxRetries: 20, retryDelay: 100 });
}

/** @param {Row[]} rows */
function printGoals(rows) {
  const lines = GOALS.flatMap(([title, other, factor]) => {
    const subjects = rows.find((row) => row.title === title)?.subjects;
    if (!subjects) return [];
    const ratios = ratiosTo(subjects, other);
    const met = median(ratios) >= factor ? "yes" : "**no**";
    return `| ${title} | ≥ ${factor} × ${other} | ${whole(median(subjects["proglog"] ?? []))} | ${ratio(ratios)} | ${met} |`;
  });
  if (lines.length === 0) return;
  console.log(["\n| workload | goal | a second | ratio, median (min–max) | met |", "|-|-|-:|-|-|", ...lines].join("\n"));
}

/**
 * @param {Awaited<ReturnType<typeof import("./replica.js").measureReplica>>} measured
 * @param {Record<string, number>} addedBytes
 */
function printReplica({ rows, quota }, addedBytes) {
  console.log("\n| milliseconds | proglog | peer | | ratio, median (min–max) | goal | met |\n|-|-:|-:|-|-|-|-|");
  for (const { title, peer, ratioMax, ours, theirs } of rows) {
    const ratios = ours.map((ms, round) => ms / (theirs[round] ?? NaN));
    const goal = ratioMax ? `≤ ${ratioMax} | ${median(ratios) <= ratioMax ? "yes" : "**no**"}` : "|";
    console.log(`| ${title} | ${whole(median(ours))} | ${whole(median(theirs))} | ${peer} | ${ratio(ratios)} | ${goal} |`);
  }
  console.log(`\nMB of quota for ${quota.title} (the goal is at most 100): ${whole(quota.bytes / 1e6)}`);
  const sizes = Object.entries(addedBytes).map(([entry, bytes]) => `proglog/${entry} ${whole(bytes / 1000)}`);
  console.log(`\nKB added, minified and gzipped (the replica's goal is at most 10): ${sizes.join(", ")}`);
}

/**
 * Returns, for each round, proglog's result divided by the result of the subject `other`.
 *
 * @param {Row["subjects"]} subjects
 * @param {string} other
 */
function ratiosTo(subjects, other) {
  return (subjects["proglog"] ?? []).map((ours, round) => ours / (subjects[other]?.[round] ?? NaN));
}

/** @param {Row[]} rows */
function print(rows) {
  const [first] = rows;
  if (!first) return;
  const subjects = Object.keys(first.subjects);
  console.log(`\n| ${first.unit} | ${subjects.join(" | ")} |\n|-|${subjects.map(() => "-:|").join("")}`);
  for (const { title, subjects: measured } of rows) {
    const cells = subjects.map((subject) => {
      const ratios = ratiosTo(measured, subject);
      const beside = subject === "proglog" ? "" : `; ${ratio(first.unit === "ms" ? ratios.map((r) => 1 / r) : ratios)}`;
      return `${whole(median(measured[subject] ?? []))}${beside}`;
    });
    console.log(`| ${title} | ${cells.join(" | ")} |`);
  }
  const what = first.unit === "ms" ? "how many times as long as proglog" : "how many times as many proglog does";
  console.log(`\nMedians; after the semicolon ${what}: median, and least to most of a round.`);
}

/** @param {Row | undefined} row */
function printScan(row) {
  if (!row) return;
  print([row]);
  console.log(`\nThe scan takes ${ratio(ratiosTo(row.subjects, "floor"))} times as long as the floor's; the goal is at most ${SCAN_RATIO_MAX}.`);
}

/** Prints how much longer the largest log takes to open than the smallest. @param {Row[]} rows */
function printGrowth(rows) {
  const [first, last] = [rows[0], rows.at(-1)];
  if (!first || !last || first === last) return;
  const grown = Object.keys(first.subjects).map((subject) => {
    const ratios = (last.subjects[subject] ?? []).map((ms, round) => ms / (first.subjects[subject]?.[round] ?? NaN));
    return `${subject} ${ratio(ratios)}`;
  });
  console.log(`\n${last.title}, beside ${first.title}, of a round: ${grown.join(", ")}`);
}

/** @param {number[]} ratios */
function ratio(ratios) {
  const [least, most] = [Math.min(...ratios), Math.max(...ratios)];
  return `${median(ratios).toFixed(2)} (${least.toFixed(2)}–${most.toFixed(2)})`;
}

/** @param {number} number */
function whole(number) {
  return number < 100 ? number.toFixed(1) : Math.round(number).toLocaleString("en");
}

/** @param {string} path */
function mountOf(path) {
  const fields = execFileSync("df", ["--output=fstype,source", path], { encoding: "utf8" }).trim().split("\n")[1];
  return fields?.trim().split(/\s+/).join(" on ") ?? "";
}
