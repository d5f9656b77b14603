// Runs the tests: `main.mjs quick` for `make test`, and `main.mjs slow [SEED]` for `make test-slow`. The slow run has the
// tests that are listed here, and the quick run all others.
//
// Tests that have deadlines run in the foreground, one on each core. They often wait, so compilers, linters and tests
// without deadlines use the rest of the processor time, with the lowest priority.

import { execFileSync } from "node:child_process";
import { readdirSync } from "node:fs";
import { availableParallelism } from "node:os";
import { join } from "node:path";

import { CARGO, TestProgram, commandJob, nodeJob } from "./jobs.mjs";
import { ROOT } from "./process.mjs";
import { Report } from "./report.mjs";

/** @import { Job } from "./report.mjs" */

/** The Rust test programs that only the slow run builds. */
const SLOW_PROGRAMS = ["cluster", "failing_disk", "full_disk", "mounts", "outages", "processes", "public_api", "suites"];
/** The slow run's tests in other programs: the second engine, the longest searches, and what needs groff or Python. */
const SLOW_TESTS = [
  /^(cli|http)::.*\bnative::/,
  /^proglog_server::simulator::the_server_follows_its_model$/,
  /^crash::(workloads_of_three_steps|other_seeded_workloads|the_search_finds)/,
  /^cli::serve_limits::abandoned_searches|^cli::client::a_tail_follows_through_silence/,
  /^cli::.*::(groff_has_no_warning_about_any_page|memory_does_not_grow_with_the_log)$/,
];
/** The Rust tests that may take any time. */
const WITHOUT_DEADLINES = /^(crash|fuzz|public_api)::|^proglog_server::simulator::/;

/** The files of `www/test` that only the slow run has. */
const SLOW_FILES = [
  ...["page", "page_streams", "tabs", "moments", "phone", "ship", "bench"], // long
  ...["pack", "offline", "chat", "search", "proxies", "checks", "users", "dist", "providers", "webkit"], // with other programs
];
const FIREFOX_FILES = ["package", "replica_tabs", "offline", "ship", "tabs", "order", "private"];
/** The files that have a stage of their own, or are for Firefox or `make test-long` alone. */
const OTHER_FILES = ["streams", "streams_stored", "private", "balanced", "hosts"];

/**
 * The seeded searches, whose usual seeds are fixed. The slow run repeats each with one more seed.
 *
 * @type {[tests: RegExp, seedVariable: string, size?: Record<string, string>][]}
 */
const SEARCHES = [
  [/^crash::seeded_/, "PROGLOG_CRASH_SEED"],
  [/^log::at_rest::what_opens/, "PROGLOG_REST_SEED"],
  [/^proglog_server::simulator::(the_server_follows|checks::a_refused)/, "PROGLOG_SIMULATOR_SEED", { PROGLOG_SIMULATOR_STEPS: "10000" }],
  [/^proglog_follow::model::every_line/, "PROGLOG_FOLLOW_MODEL_SEED", { PROGLOG_FOLLOW_MODEL_ROUNDS: "10" }],
  [/^subjects::garbage::/, "PROGLOG_GARBAGE_SEED", { PROGLOG_GARBAGE_ROUNDS: "10" }],
  [/^subjects::random_scripts::/, "PROGLOG_SCRIPTS_SEED", { PROGLOG_SCRIPTS_ROUNDS: "3" }],
  [/^suites::copies::a_copy_loses/, "PROGLOG_COPIES_SEED"],
  [/^suites::repair::what_is_intact/, "PROGLOG_REPAIR_SEED", { PROGLOG_REPAIR_ROUNDS: "100" }],
  [/^suites::times::scans_by_time/, "PROGLOG_TIMES_SEED", { PROGLOG_TIMES_ROUNDS: "10" }],
  [/^cli::append_files::wasm::no_line_is_lost/, "PROGLOG_FOLLOW_SEED"],
  [/^cli::(serve|journal)_kills::wasm::/, "PROGLOG_KILL_SEED"],
  [/^cluster::joined::compared::.*_on_nats$/, "PROGLOG_SERVERS_SEED", { PROGLOG_SERVERS_ROUNDS: "1" }],
  [/^cluster::joined::compared::any_server_on_postgres/, "PROGLOG_REWRITES_SEED", { PROGLOG_REWRITES_ROUNDS: "1" }],
  [/^failing_disk::(nothing_acknowledged|a_failure_in_the_background).*::ext4_wasm$/, "PROGLOG_FAILING_DISK_SEED"],
];

const FOREGROUND = { width: availableParallelism(), isNice: false };
const BACKGROUND = { width: availableParallelism(), isNice: true };
/** For jobs of cargo, which uses all cores by itself, and would only wait for the lock on its directory. */
const BACKGROUND_IN_TURN = { width: 1, isNice: true };

const [run, seedText] = process.argv.slice(2);
if ((run !== "quick" && run !== "slow") || !/^\d{0,9}$/.test(seedText ?? "")) {
  console.error("run `make test`, or `make test-slow SEED=N` with a number of at most nine digits");
  process.exit(2);
}

/** @type {{ target_directory: string, packages: { targets: { name: string, kind: string[], src_path: string }[] }[] }} */
const workspace = JSON.parse(execFileSync("cargo", ["metadata", "--format-version=1", "--no-deps"], { cwd: ROOT, encoding: "utf8" }));
const targets = workspace.packages.flatMap((it) => it.targets);
const built = join(workspace.target_directory, "debug");
process.env["PROGLOG_BIN"] = join(built, "proglog");
process.env["PROGLOG_MODULES_BIN"] = join(built, "examples/npm");

const report = new Report();
// An example makes cargo choose the features of the tests, so that no dependency is compiled twice.
const program = commandJob(["cargo", "build", ...CARGO, "--bin=proglog", "--example=npm"]);
if (await report.stage("Building the program (some minutes at first)", [program], FOREGROUND)) {
  await (run === "quick" ? runQuick() : runSlow());
}
process.exitCode = report.end() ? 0 : 1;

async function runQuick() {
  const names = readdirSync(join(ROOT, "www/test")).flatMap((file) => /^(.*)\.test\.js$/.exec(file)?.slice(1) ?? []);
  const files = names.filter((name) => !SLOW_FILES.includes(name) && !OTHER_FILES.includes(name));
  await runBoth({
    programs: (name) => !SLOW_PROGRAMS.includes(name),
    isChosen: (test) => !isSlow(test),
    node: files.map((name) => nodeJob(name)),
    more: (programs) => searchJobs(programs, /simulator::the_server_follows_its_model$/, { PROGLOG_SIMULATOR_STEPS: "10000" }),
    checks: [make("clippy"), make("types"), commandJob(["cargo", "test", ...CARGO, "--no-fail-fast", "--doc"])],
    protocol: "streams",
  });
}

async function runSlow() {
  const seed = seedText ?? seedOfCommit();
  console.log(`==> The seeded searches also get the seed ${seed}; to repeat them: make test-slow SEED=${seed}`);
  await runBoth({
    programs: () => true,
    isChosen: isSlow,
    node: [
      ...FIREFOX_FILES.map((name) => nodeJob(name, { BROWSER: "firefox" })),
      ...SLOW_FILES.map((name) => nodeJob(name)),
      nodeJob("pushing", { PROGLOG_SEED: seed }),
      nodeJob("order", { PROGLOG_SEED: seed, PROGLOG_SEEDS: "3" }),
      nodeJob("search", { PROGLOG_SEED: seed, PROGLOG_SEEDS: "1", PROGLOG_POSTGRES_SEEDS: "1", PROGLOG_PLANTED: "0" }),
    ],
    more: (programs) => SEARCHES.flatMap(([tests, variable, size]) => searchJobs(programs, tests, { [variable]: seed, ...size })),
    checks: [...["doc", "lint", "check-benchmarks", "instructions PROFILE=dev", "host-examples"].map(make), nodeJob("hosts")],
    protocol: "streams_stored",
  });
}

/**
 * Runs the foreground and the background.
 *
 * @param {object} plan
 * @param {(name: string) => boolean} plan.programs chooses the Rust test programs to build
 * @param {(test: string) => boolean} plan.isChosen chooses among their tests
 * @param {Job[]} plan.node
 * @param {(programs: TestProgram[]) => Job[]} plan.more Rust tests with other settings
 * @param {Job[]} plan.checks
 * @param {string} plan.protocol the file that runs the protocol's suite
 */
async function runBoth({ programs: isBuilt, isChosen, node, more, checks, protocol }) {
  const tests = targets.filter(({ kind, name }) => kind[0] === "test" && isBuilt(name)).map(({ name }) => `--test=${name}`);
  // The tests run the examples of the manual.
  const examples = targets.filter((it) => /(core|host)\/examples\//.test(it.src_path)).map(({ name }) => `--example=${name}`);
  /** @type {TestProgram[]} */
  const programs = [];
  const builds = [TestProgram.build(["--lib", "--bins", "--example=fuzz", ...tests], programs), commandJob(["cargo", "build", ...CARGO, ...examples])];
  const hasBuilt = report.stage("Building the Rust tests", builds, BACKGROUND_IN_TURN);
  const hasPackage = report.stage("Building the npm package", [commandJob(["npm", "--prefix=www", "--silent", "run", "build"])], FOREGROUND);
  const rust = (/** @type {boolean} */ hasDeadlines) =>
    programs.flatMap((program) => program.jobs((test) => isChosen(test) && WITHOUT_DEADLINES.test(test) !== hasDeadlines));

  const background = async () => {
    if (!(await hasBuilt) || !(await hasPackage)) return;
    await Promise.all([
      report.stage("Rust tests without deadlines", rust(false), BACKGROUND),
      report.stage("Linters and other checks", checks, BACKGROUND_IN_TURN),
    ]);
  };
  const foreground = async () => {
    if (await hasPackage) await report.stage("Tests in Node.js and in browsers", node, FOREGROUND);
    if (await hasBuilt) await report.stage("Rust tests", [...rust(true), ...more(programs)], FOREGROUND);
    // This suite has deadlines of half a second, which a disk misses while it writes the test programs.
    execFileSync("sync");
    await report.stage("The suite of the protocol Durable Streams", [nodeJob(protocol)], FOREGROUND);
  };
  await Promise.all([foreground(), background()]);
}

/** @param {string} test */
function isSlow(test) {
  return SLOW_PROGRAMS.includes(test.split("::")[0] ?? "") || SLOW_TESTS.some((it) => it.test(test));
}

/**
 * @param {TestProgram[]} programs
 * @param {RegExp} tests
 * @param {Record<string, string>} env
 */
function searchJobs(programs, tests, env) {
  const jobs = programs.flatMap((program) => program.jobs((test) => tests.test(test), env));
  if (jobs.length === 0) throw new Error(`no test matches ${tests}; correct tests/runner/main.mjs`);
  return jobs;
}

/** Returns a number from the commit's hash, or a random one outside a clone. */
function seedOfCommit() {
  try {
    return `${parseInt(execFileSync("git", ["rev-parse", "HEAD"], { cwd: ROOT, encoding: "utf8", stdio: "pipe" }).slice(0, 7), 16)}`;
  } catch {
    return `${Math.floor(Math.random() * 2 ** 28)}`;
  }
}

/** @param {string} words the target and its settings */
function make(words) {
  return commandJob(["make", "--no-print-directory", ...words.split(" ")]);
}
