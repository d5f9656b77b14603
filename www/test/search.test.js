// Runs the seeded search, a randomized fault test of the replica (search/run.js). Checks that it finds planted bugs.

import assert from "node:assert/strict";
import { cpSync, existsSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, test } from "node:test";
import { fileURLToPath, pathToFileURL } from "node:url";

import { startPostgres } from "./postgres.js";
import { Run } from "./search/run.js";
import { makeTokens } from "./search/world.js";
import { FIRST_SEED } from "./seeds.js";

const SEEDS = Number(process.env["PROGLOG_SEEDS"] ?? 5);
const POSTGRES_SEEDS = Number(process.env["PROGLOG_POSTGRES_SEEDS"] ?? 3);
const WWW = fileURLToPath(new URL("..", import.meta.url));
/** A temporary directory, on tmpfs if possible so that disk syncs cost nothing. */
const scratch = mkdtempSync(join(existsSync("/dev/shm") ? "/dev/shm" : tmpdir(), "proglog-"));
const tokens = makeTokens(join(scratch, "tokens"));

/** Each bug has a file, the text to replace, its replacement, and the failure that the search must find. */
const BUGS = /** @type {const} */ ([
  ["the append of a closing tab is stored twice", "copy.js", "distinct.filter(", "appends.filter(", /twice/],
  ["a closed replica stops sending", "base.js", "if (isSending) await", "if (false) await", /saved, but not sent/],
]);

after(() => rmSync(scratch, { recursive: true, force: true }));

test(`five devices converge on the server's records, whatever happens, with ${SEEDS} seeds`, async () => {
  const modules = await load(WWW);
  for (let seed = FIRST_SEED; seed < FIRST_SEED + SEEDS; seed++) await search(modules, seed);
});

test(`they also converge with two servers on PostgreSQL, with ${POSTGRES_SEEDS} seeds`, async (t) => {
  const [modules, postgres] = await Promise.all([load(WWW), startPostgres()]);
  t.after(postgres.stop);
  for (let seed = FIRST_SEED; seed < FIRST_SEED + POSTGRES_SEEDS; seed++) {
    await search(modules, seed, true, postgres);
    await postgres.run("psql", "--no-psqlrc", "--command", "DROP SCHEMA proglog CASCADE");
  }
});

for (const [n, [bug, file, right, wrong, failure]] of BUGS.entries()) {
  test(`it finds a planted bug: ${bug}`, async (t) => {
    const copy = join(scratch, `bug-${n}`);
    for (const name of ["src", "frame.js", "package.json"]) cpSync(join(WWW, name), join(copy, name), { recursive: true });
    symlinkSync(join(WWW, "dist"), join(copy, "dist"));
    const path = join(copy, "src/replica", file);
    const source = readFileSync(path, "utf8");
    assert.ok(source.includes(right), `${file} lacks ${right}`);
    writeFileSync(path, source.replace(right, wrong));
    const modules = await load(copy);
    // Finding a planted bug can take several seeds.
    for (let seed = FIRST_SEED; seed < FIRST_SEED + 500; seed++) {
      if (await search(modules, seed, /not sent/.test(failure.source)).catch((error) => failure.test(error.cause.message))) return t.diagnostic(`seed ${seed}`);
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
