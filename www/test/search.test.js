// Runs the seeded search, a randomized fault test of the replica (search/run.js). Checks that it finds planted bugs.
//
// With PROGLOG_EARLIER_SEEDS=N, which `make test-long` sets, a tab of version 0.4.0 manages a device's storage at times. It comes from
// Git's history, unless PROGLOG_EARLIER_PACKAGE names a package's directory.

import assert from "node:assert/strict";
import { cpSync, existsSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, test } from "node:test";
import { fileURLToPath, pathToFileURL } from "node:url";

import { extractEarlier } from "./earlier.js";
import { startPostgres } from "./postgres.js";
import { Run } from "./search/run.js";
import { makeTokens } from "./search/world.js";
import { FIRST_SEED } from "./seeds.js";

const SEEDS = Number(process.env["PROGLOG_SEEDS"] ?? 5);
const POSTGRES_SEEDS = Number(process.env["PROGLOG_POSTGRES_SEEDS"] ?? 3);
/** How many of `BUGS` to plant. `make test-planted` plants all of them. */
const PLANTED = Number(process.env["PROGLOG_PLANTED"] ?? 2);
/** With these seeds, the hub of a released package takes turns with the current one. */
const EARLIER_SEEDS = Number(process.env["PROGLOG_EARLIER_SEEDS"] ?? 0);
const WWW = fileURLToPath(new URL("..", import.meta.url));
/** A temporary directory, on tmpfs if possible so that disk syncs cost nothing. */
const scratch = mkdtempSync(join(existsSync("/dev/shm") ? "/dev/shm" : tmpdir(), "proglog-"));
const tokens = makeTokens(join(scratch, "tokens"));

/** Each bug has a file, the text to replace, its replacement, and the failure that the search must find. */
const BUGS = /** @type {const} */ ([
  ["the append of a closing tab is stored twice", "copy.js", "distinct.filter(", "appends.filter(", /twice/],
  ["a closed replica stops sending", "base.js", "if (isSending) await", "if (false) await", /saved, but not sent/],
  ["a kept note with another revision counts as current", "keeper.js", "if (!revision || own !== revision) return false;", "if (!revision || !own) return false;", /keeps .* of notes/],
  ["the shared log keeps a redacted record", "downloads.js", "erases: Boolean(removals)", "erases: false", /removed from the notes/],
  ["a note with its own files stays in the shared log", "sharing.js", "this.#log.drop(name);", "", /removed from the notes|indexed .* of notes/],
  ["an append is repeated for a new leader", "copy.js", "distinct.filter((append) => !this.has(append))", "distinct", /twice/],
  ["a stream that the server has lost is not created again", "syncing.js", "const isLost = wasSeen &&", "const isLost = false &&", /saved, but not sent|counts \d+ pending/],
  ["a replica stays live while its records are stuck", "online.js", "(error || this.#push.isOver)", "error", /its records are stuck/],
  ["a replica stays live on a dead connection", "connection.js", "SILENT_MS_MAX = 19_000", "SILENT_MS_MAX = 90_000", /its network is dead/],
  ["a push ignores what its device has seen", "syncing.js", "...this.#receipt(last), cursor }", "...this.#receipt(last) }", /twice|has not seen/],
  ["the outbox keeps confirmed records", "copy.js", "this.#outbox.remove(", "void (", /is redacted, and in/],
  ["lost records are dropped", "loss.js", "if (!resent.has(one.id)) one.reason", "if (false) one.reason", /lost without a report/],
  ["pending records stay on top of a summary that has them", "copy.js", "if (passed) this.#pass(passed);", "", /shown twice/],
  ["a record stops pending when its push is answered", "syncing.js", "this.#last = this.#lastIn(answer);", "copy.settle((this.#last = this.#lastIn(answer))); yield REPORT;", /flickers/],
  ["a refusal also sets the next records aside", "syncing.js", "copy.refuse(shipment.records.length,", "copy.refuse(shipment.records.length + 1,", /another record's reason/],
]);

after(() => rmSync(scratch, { recursive: true, force: true }));

test(`five devices converge on the server's records, whatever happens, with ${SEEDS} seeds`, async () => {
  const modules = await load(WWW);
  for (let seed = FIRST_SEED; seed < FIRST_SEED + SEEDS; seed++) await search(modules, seed);
});

if (EARLIER_SEEDS > 0) {
  test(`they also converge if a released version leads at times, with ${EARLIER_SEEDS} seeds`, async () => {
    const earlier = await load(process.env["PROGLOG_EARLIER_PACKAGE"] ?? extractEarlier(join(scratch, "earlier")));
    const modules = { ...(await load(WWW)), EarlierHub: earlier.Hub };
    for (let seed = FIRST_SEED; seed < FIRST_SEED + EARLIER_SEEDS; seed++) await search(modules, seed);
  });
}

test(`they also converge with two servers on PostgreSQL, with ${POSTGRES_SEEDS} seeds`, async (t) => {
  const [modules, postgres] = await Promise.all([load(WWW), startPostgres()]);
  t.after(postgres.stop);
  for (let seed = FIRST_SEED; seed < FIRST_SEED + POSTGRES_SEEDS; seed++) {
    await search(modules, seed, true, postgres);
    await postgres.run("psql", "--no-psqlrc", "--command", "DROP SCHEMA proglog CASCADE");
  }
});

test("each bug can be planted", () => {
  for (const [, file, right] of BUGS) assert.ok(readFileSync(join(WWW, "src/replica", file), "utf8").includes(right), right);
});

for (const [n, [bug, file, right, wrong, failure]] of BUGS.slice(0, PLANTED).entries()) {
  test(`it finds a planted bug: ${bug}`, async (t) => {
    const copy = join(scratch, `bug-${n}`);
    for (const name of ["src", "frame.js", "package.json"]) cpSync(join(WWW, name), join(copy, name), { recursive: true });
    symlinkSync(join(WWW, "dist"), join(copy, "dist"));
    const path = join(copy, "src/replica", file);
    writeFileSync(path, readFileSync(path, "utf8").replace(right, wrong));
    const modules = await load(copy);
    // Finding a planted bug can take several seeds.
    for (let seed = FIRST_SEED; seed < FIRST_SEED + 500; seed++) {
      if (await search(modules, seed, /not sent|notes/.test(failure.source)).catch((error) => failure.test(error.cause.message))) return t.diagnostic(`seed ${seed}`);
    }
    assert.fail("no seed finds it");
  });
}

/**
 * @param {string} www
 * @returns {Promise<import("./search/world.js").Package>}
 */
async function load(www) {
  const files = ["replica/base.js", "replica/device.js", "replica/hub.js", "node/hub.js", "node/wasi.js"];
  return Object.assign({}, ...(await Promise.all(files.map((file) => import(`${pathToFileURL(join(www, "src", file))}`)))));
}

/**
 * @param {import("./search/world.js").Package} modules
 * @param {number} seed
 * @param {boolean} [hasNotes]
 * @param {import("./postgres.js").Postgres} [postgres]
 */
async function search(modules, seed, hasNotes = true, postgres) {
  const directory = mkdtempSync(join(scratch, "run-"));
  const run = Object.assign(new Run(modules, directory, tokens, seed, postgres), { hasNotes });
  try {
    await run.run();
  } catch (cause) {
    throw new Error(`PROGLOG_SEED=${seed} PROGLOG_SEEDS=1: ${cause}\n${run.story.join("\n")}`, { cause });
  } finally {
    rmSync(directory, { recursive: true, force: true });
  }
}
