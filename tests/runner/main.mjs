// Runs the tests: `main.mjs quick [--optional]` for `make test`, `main.mjs slow [GROUP]` for `make test-slow`, and `main.mjs long`
// for `make test-long`.
//
// Tests that have deadlines run in the foreground, about one on each core. They often wait, so compilers, linters and tests
// without deadlines use the rest of the CPU time, with the lowest priority.

import { execFileSync } from "node:child_process";
import { readdirSync } from "node:fs";
import { availableParallelism } from "node:os";
import { join } from "node:path";

import { GROUPS, OTHER_FILES, SHORT_SEARCHES, hasTest, shortenedTests } from "./groups.mjs";
import { TestProgram, commandJob, nodeJob } from "./jobs.mjs";
import { LONG_NODE, LONG_RUST, variablesOf } from "./long.mjs";
import { ROOT } from "./process.mjs";
import { Report } from "./report.mjs";
import { NO_BROWSER_ADVICE, setUp, setUpBrowser } from "./tools.mjs";

/** @import { Job } from "./report.mjs" */
/** @typedef {{ name: string, kind: string[], src_path: string }} Target a target of cargo */

/** The Rust tests that may take any time. */
const WITHOUT_DEADLINES = /^(crash|fuzz|public_api)::|^proglog_server::simulator::/;

const FOREGROUND = { width: availableParallelism(), isNice: false };
/** For `make test`, whose tests wait half of the time, and leave little work for the background. */
const FOREGROUND_WIDE = { width: availableParallelism() + 1, isNice: false };
const ALONE = { width: 1, isNice: false };
const BACKGROUND = { width: availableParallelism(), isNice: true };
/** For jobs of cargo, which uses all cores by itself, and would only wait for the lock on its directory. */
const BACKGROUND_IN_TURN = { width: 1, isNice: true };

const RUNS = { quick: runQuick, slow: runSlow, long: runLong };

const [run, groupName, ...rest] = process.argv.slice(2).filter((it) => it !== "--optional");
const groups = Object.entries(GROUPS).flatMap(([name, group]) => (name === (groupName ?? name) ? [group] : []));
if ((run !== "quick" && run !== "slow" && run !== "long") || groups.length === 0 || rest.length > 0) {
  console.error(`run \`make test\`, \`make test-long\`, \`make test-slow\`, or \`make test-slow GROUP=NAME\` with one of: ${Object.keys(GROUPS).join(", ")}`);
  process.exit(2);
}

/** Whether to use the build of `make run`, which has neither the optional features nor debug assertions. */
const sharesBuild = run === "quick" && !process.argv.includes("--optional");
/** The options of all builds. With the same packages and features each time, cargo compiles each crate once. */
const CARGO = sharesBuild ? ["--profile", "local", "--features", "proglog-host/external-tests"] : ["--workspace", "--features", "external-tests"];

console.log(`==> The random tests begin with the seed ${process.env["PROGLOG_SEED"] ?? 0}`);

/** @type {{ target_directory: string, workspace_root: string, packages: { targets: Target[] }[] }} */
const workspace = JSON.parse(execFileSync("cargo", ["metadata", "--format-version=1", "--no-deps"], { cwd: ROOT, encoding: "utf8" }));
const built = join(workspace.target_directory, sharesBuild ? "local" : "debug");
process.env["PROGLOG_BIN"] = join(built, "proglog");
process.env["PROGLOG_MODULES_BIN"] = join(built, "examples/npm");

// Missing tools are installed while cargo compiles.
const toolsInstalled = installTools();
const report = new Report();
await Promise.all([RUNS[run](), toolsInstalled]);
process.exitCode = report.end() ? 0 : 1;
if (process.env["PROGLOG_TEST_NO_BROWSER"]) console.log(NO_BROWSER_ADVICE);

/** Ends the run at once if a tool cannot be installed. `.ci/setup` has then said what to do. */
async function installTools() {
  // npm comes first, which leaves some time to object to apt-get.
  if (run === "quick") await setUp(["announce", "curl", "ps", "chromium"]);
  if (!(await setUp(["npm", "curl", ...(run === "quick" ? ["ps"] : listed("tools"))]))) process.exit(1);
  const browser = run === "quick" ? await setUpBrowser() : "ready";
  if (browser === "failed") process.exit(1);
  process.env["PROGLOG_TEST_NO_BROWSER"] = browser === "skipped" ? "no browser was found" : "";
}

async function runQuick() {
  /** @type {Plan["rust"]} */
  const rust = (programs, isInLane) =>
    programs.flatMap((program) => [
      ...program.jobs((test) => isInLane(test) && !isListed(test)),
      ...program.jobs((test) => isInLane(test) && shortenedTests(program).includes(test), SHORT_SEARCHES),
    ]);
  const isQuick = (/** @type {string} */ name) => !listed("programs").includes(name);

  // The core's tests need neither wasmtime nor the server, so they run while those are compiled.
  const coreNames = targetNames("test", "core").filter(isQuick);
  /** @type {TestProgram[]} */
  const core = [];
  const builds = [TestProgram.build(CARGO, coreNames.map((name) => `--test=${name}`), core), buildExamples("core")];
  if (!(await report.stage("Building the core's tests", builds, ALONE))) return;
  const coreJobs = rust(core, () => true);
  const [, hasProgram] = await Promise.all([report.stage("The core's tests", coreJobs, FOREGROUND), buildProgram(BACKGROUND_IN_TURN)]);
  if (!hasProgram) return;

  const names = readdirSync(join(ROOT, "www/test")).flatMap((file) => /^(.*)\.test\.js$/.exec(file)?.slice(1) ?? []);
  const others = ["streams", ...OTHER_FILES, ...listed("files"), ...listed("afterChecks"), ...listed("protocol")];
  await runBoth({
    programs: (name) => isQuick(name) && !coreNames.includes(name),
    rust,
    node: names.filter((name) => !others.includes(name)).map((name) => nodeJob(name)),
    checks: doctestJobs(listed("doctests").map((directory) => `--skip=${directory}`)),
    last: [nodeJob("streams")],
  });
}

async function runSlow() {
  if (!(await buildProgram(FOREGROUND))) return;
  const programs = [...listed("programs"), ...groups.flatMap((it) => Object.keys({ ...it.tests, ...it.shortened }))];
  await runBoth({
    programs: (name) => programs.includes(name),
    rust: (built, isInLane) => built.flatMap((program) => program.jobs((test) => isInLane(test) && isListed(test))),
    node: [
      ...listed("firefox").map((name) => nodeJob(name, { BROWSER: "firefox" })),
      ...listed("served").map(make),
      ...listed("files").map((name) => nodeJob(name)),
    ],
    checks: [...doctestJobs(listed("doctests")), ...listed("checks").map(make), ...listed("afterChecks").map((name) => nodeJob(name))],
    last: [...listed("protocol").map((name) => nodeJob(name)), ...listed("alone").map(make)],
  });
}

async function runLong() {
  if (!(await buildProgram(FOREGROUND))) return;
  await runBoth({
    programs: () => true,
    rust: (built, isInLane) =>
      LONG_RUST.flatMap(([pattern, lengths]) =>
        built.flatMap((program) => program.jobs((test) => isInLane(test) && pattern.test(test), variablesOf(lengths))),
      ),
    required: LONG_RUST.map(([pattern]) => pattern),
    node: [
      nodeJob("package", { BROWSER: "firefox", ...variablesOf({ KILL_ROUNDS: 100 }) }),
      ...LONG_NODE.map(([name, lengths]) => nodeJob(name, variablesOf(lengths))),
    ],
    checks: [commandJob(["make", "--no-print-directory", "shuttle"], variablesOf({ SHUTTLE_ROUNDS: 50 }))],
    last: [...["streams", "streams_stored", "balanced"].map((name) => nodeJob(name)), make("openapi")],
  });
}

/**
 * @typedef {object} Plan
 * @property {(name: string) => boolean} programs chooses the Rust test programs to build
 * @property {(programs: TestProgram[], isInLane: (test: string) => boolean) => Job[]} rust chooses among the programs' tests
 *   for the foreground or the background
 * @property {RegExp[]} [required] patterns that must each match a Rust test, so that a renamed one is not left out silently
 * @property {Job[]} node
 * @property {Job[]} checks
 * @property {Job[]} last tests with short deadlines, which run in turn after all else
 */

/** Runs the foreground and the background. @param {Plan} plan */
async function runBoth({ programs: isBuilt, rust, required = [], node, checks, last }) {
  const tests = targetNames("test").filter(isBuilt).map((name) => `--test=${name}`);
  /** @type {TestProgram[]} */
  const programs = [];
  const builds = [TestProgram.build(CARGO, ["--lib", "--bins", "--example=fuzz", ...tests], programs), buildExamples("core", "host")];
  const hasBuilt = report.stage("Building the Rust tests", tests.length > 0 ? builds : [], BACKGROUND_IN_TURN);
  // The compressed sizes depend on the version of zlib, so only `make test-slow` checks them.
  const packageJob = commandJob([process.execPath, "www/build.js", ...(run === "quick" ? [] : ["--check-size"])]);
  const hasPackage = toolsInstalled.then(() => report.stage("Building the npm package", [packageJob], FOREGROUND));
  const rustJobs = (/** @type {boolean} */ hasDeadlines) => rust(programs, (test) => WITHOUT_DEADLINES.test(test) !== hasDeadlines);

  const background = async () => {
    if (!(await hasBuilt)) return;
    const paths = programs.flatMap(({ name, tests }) => tests.map((test) => `${name}::${test}`));
    const stale = required.find((pattern) => !paths.some((path) => pattern.test(path)));
    if (stale) throw new Error(`no test matches ${stale}; correct tests/runner/long.mjs`);
    await Promise.all([
      // These need no tool, so they do not wait for the installation.
      report.stage("Rust tests without deadlines", rustJobs(false), BACKGROUND),
      hasPackage.then((isReady) => isReady && report.stage("Other checks", checks, BACKGROUND_IN_TURN)),
    ]);
  };
  const foreground = async () => {
    const lane = run === "quick" ? FOREGROUND_WIDE : FOREGROUND;
    if (await hasPackage) await report.stage("Tests in Node.js and in browsers", node, lane);
    if (await hasBuilt) await report.stage("Rust tests", rustJobs(true), lane);
  };
  await Promise.all([foreground(), background()]);
  // The protocol's suite has deadlines of half a second, which a disk misses while it writes what was compiled.
  execFileSync("sync");
  await report.stage("Tests with short deadlines, alone", last, ALONE);
}

/** @param {typeof FOREGROUND} lane */
function buildProgram(lane) {
  // An example makes cargo choose the features of the tests, so that no dependency is compiled twice.
  const build = commandJob(["cargo", "build", ...CARGO, "--bin=proglog", "--example=npm"]);
  return report.stage("Building the program (some minutes at first)", [build], lane);
}

/** Returns a job that builds the manual's examples, which the tests run. @param {string[]} directories */
function buildExamples(...directories) {
  const names = directories.flatMap((it) => targetNames("example", `${it}/examples`));
  return commandJob(["cargo", "build", ...CARGO, ...names.map((name) => `--example=${name}`)]);
}

/** Returns the job that runs the doctests, or no job without a filter. @param {string[]} filters libtest's arguments */
function doctestJobs(filters) {
  return filters.length > 0 ? [commandJob(["cargo", "test", ...CARGO, "--no-fail-fast", "--doc", "--", ...filters])] : [];
}

/**
 * Returns the names of cargo's targets of one kind below a directory.
 *
 * @param {"test" | "example"} kind
 */
function targetNames(kind, directory = "") {
  const prefix = join(workspace.workspace_root, directory);
  const targets = workspace.packages.flatMap((it) => it.targets);
  return targets.filter((it) => it.kind[0] === kind && it.src_path.startsWith(prefix)).map(({ name }) => name);
}

/** Returns the entries of the chosen groups. @param {Exclude<keyof import("./groups.mjs").Group, "tests" | "shortened">} key */
function listed(key) {
  return groups.flatMap((group) => group[key] ?? []);
}

/** @param {string} test */
function isListed(test) {
  return groups.some((group) => hasTest(group, test));
}

/** @param {string} words the target and its settings */
function make(words) {
  return commandJob(["make", "--no-print-directory", ...words.split(" ")]);
}
