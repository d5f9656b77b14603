// Runs the tests: `main.mjs quick` for `make test`, and `main.mjs slow [GROUP]` for `make test-slow`.
//
// Tests that have deadlines run in the foreground, one on each core. They often wait, so compilers, linters and tests
// without deadlines use the rest of the processor time, with the lowest priority.

import { execFileSync, spawnSync } from "node:child_process";
import { readdirSync } from "node:fs";
import { availableParallelism } from "node:os";
import { join } from "node:path";

import { GROUPS, OTHER_FILES, hasTest } from "./groups.mjs";
import { CARGO, TestProgram, commandJob, nodeJob } from "./jobs.mjs";
import { ROOT } from "./process.mjs";
import { Report } from "./report.mjs";

/** @import { Job } from "./report.mjs" */

/** The Rust tests that may take any time. */
const WITHOUT_DEADLINES = /^(crash|fuzz|public_api)::|^proglog_server::simulator::/;

const FOREGROUND = { width: availableParallelism(), isNice: false };
const ALONE = { width: 1, isNice: false };
const BACKGROUND = { width: availableParallelism(), isNice: true };
/** For jobs of cargo, which uses all cores by itself, and would only wait for the lock on its directory. */
const BACKGROUND_IN_TURN = { width: 1, isNice: true };

const [run, groupName, ...rest] = process.argv.slice(2);
const groups = Object.entries(GROUPS).flatMap(([name, group]) => (name === (groupName ?? name) ? [group] : []));
if ((run !== "quick" && run !== "slow") || groups.length === 0 || rest.length > 0) {
  console.error(`run \`make test\`, \`make test-slow\`, or \`make test-slow GROUP=NAME\` with one of: ${Object.keys(GROUPS).join(", ")}`);
  process.exit(2);
}
const tools = new Set(["curl", ...(run === "quick" ? ["chromium", "ps"] : listed("tools"))]);
if (spawnSync(join(ROOT, ".ci/setup"), [...tools], { stdio: "inherit" }).status !== 0) process.exit(1);
console.log(`==> The random tests begin with the seed ${process.env["PROGLOG_SEED"] ?? 0}`);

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
  const others = ["streams", ...OTHER_FILES, ...listed("files"), ...listed("afterChecks"), ...listed("protocol")];
  await runBoth({
    programs: (name) => !listed("programs").includes(name),
    isChosen: (test) => !isListed(test),
    node: names.filter((name) => !others.includes(name)).map((name) => nodeJob(name)),
    more: (programs) => searchJobs(programs, /simulator::the_server_follows_its_model$/, { PROGLOG_SIMULATOR_STEPS: "10000" }),
    checks: [make("clippy"), make("types"), commandJob(["cargo", "test", ...CARGO, "--no-fail-fast", "--doc"])],
    last: [nodeJob("streams")],
  });
}

async function runSlow() {
  const programs = [...listed("programs"), ...groups.flatMap((it) => Object.keys(it.tests ?? {}))];
  await runBoth({
    programs: (name) => programs.includes(name),
    isChosen: isListed,
    node: [...listed("firefox").map((name) => nodeJob(name, { BROWSER: "firefox" })), ...listed("files").map((name) => nodeJob(name))],
    more: () => [],
    checks: [...listed("checks").map(make), ...listed("afterChecks").map((name) => nodeJob(name))],
    last: [...listed("protocol").map((name) => nodeJob(name)), ...listed("alone").map(make)],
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
 * @param {Job[]} plan.last tests with short deadlines, which run in turn after all else
 */
async function runBoth({ programs: isBuilt, isChosen, node, more, checks, last }) {
  const tests = targets.filter(({ kind, name }) => kind[0] === "test" && isBuilt(name)).map(({ name }) => `--test=${name}`);
  // The tests run the examples of the manual.
  const examples = targets.filter((it) => /(core|host)\/examples\//.test(it.src_path)).map(({ name }) => `--example=${name}`);
  /** @type {TestProgram[]} */
  const programs = [];
  const builds = [TestProgram.build(["--lib", "--bins", "--example=fuzz", ...tests], programs), commandJob(["cargo", "build", ...CARGO, ...examples])];
  const hasBuilt = report.stage("Building the Rust tests", tests.length > 0 ? builds : [], BACKGROUND_IN_TURN);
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
  };
  await Promise.all([foreground(), background()]);
  // The protocol's suite has deadlines of half a second, which a disk misses while it writes what was compiled.
  execFileSync("sync");
  await report.stage("Tests with short deadlines, alone", last, ALONE);
}

/** Returns the entries of the chosen groups. @param {Exclude<keyof import("./groups.mjs").Group, "tests">} key */
function listed(key) {
  return groups.flatMap((group) => group[key] ?? []);
}

/** @param {string} test */
function isListed(test) {
  return groups.some((group) => hasTest(group, test));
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

/** @param {string} words the target and its settings */
function make(words) {
  return commandJob(["make", "--no-print-directory", ...words.split(" ")]);
}
