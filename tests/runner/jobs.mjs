// The kinds of job: a command, tests of Rust, and a file of tests for Node.js.

import { dirname, join } from "node:path";

import { ROOT, execute, shown } from "./process.mjs";
import { Watchdog } from "./watchdog.mjs";

/** @import { Job, Test } from "./report.mjs" */

/** A compiler, a linter or a search in the background may be silent for this many times as long as a test may take. */
const SILENCE_FACTOR = 3;
/** A long build reports its progress after this many crates. */
const CRATES_PER_LINE = 50;

/**
 * A command that is judged by its exit code. Tests in cargo's format are counted.
 *
 * @param {string[]} command
 * @param {Record<string, string>} [env]
 * @returns {Job}
 */
export function commandJob(command, env = {}) {
  return async (isNice) => {
    const { tests, output, read } = libtestReader();
    let crates = 0;
    const watchdog = new Watchdog(SILENCE_FACTOR);
    const failure = await execute(command, { env, isNice, watchdog }, (line) => {
      watchdog.reset();
      if (/^\s+Compiling /.test(line) && ++crates % CRATES_PER_LINE === 0) console.log(`    ${crates} crates so far`);
      if (!/^\s+(Compiling|Checking|Documenting|Download\w+|Finished|Blocking) /.test(line)) read(line);
    });
    // These tests run side by side, so the time between two results says nothing.
    return { name: shown(command), tests: tests.map((it) => ({ ...it, ms: 0 })), output, failure, command: () => shown(command, env) };
  };
}

/** A program of Rust tests that cargo has built. */
export class TestProgram {
  /** @type {string[]} */
  tests = [];

  /**
   * @param {{ executable: string, manifest_path: string, target: { name: string, kind: string[] } }} artifact
   * @param {string[]} [selection] the options with which cargo has selected the packages and their features
   */
  constructor({ executable, manifest_path, target: { name, kind } }, selection = []) {
    this.selection = selection;
    this.executable = executable;
    this.directory = dirname(manifest_path);
    this.name = name;
    /** The option with which cargo selects it. */
    this.option = kind[0] === "lib" ? "--lib" : `--${kind[0]}=${name}`;
  }

  /**
   * Returns a job that builds these targets, and adds their test programs to `programs`.
   *
   * @param {string[]} selection cargo's options for the packages and their features
   * @param {string[]} targets cargo's options for the targets
   * @param {TestProgram[]} programs
   * @returns {Job}
   */
  static build(selection, targets, programs) {
    const command = ["cargo", "test", ...selection, "--no-run", ...targets];
    return async (isNice) => {
      /** @type {string[]} */
      const output = [];
      let failure = await execute([...command, "--quiet", "--message-format=json-render-diagnostics"], { isNice }, (line) => {
        const message = line.startsWith('{"reason"') ? JSON.parse(line) : void output.push(line);
        if (message?.executable && message.profile.test) programs.push(new TestProgram(message, selection));
      });
      for (const program of programs) {
        failure ??= await execute([program.executable, "--list", "--format=terse"], { cwd: program.directory, watchdog: new Watchdog() }, (line) => {
          if (line.endsWith(": test")) program.tests.push(line.slice(0, -": test".length));
        });
      }
      const empty = programs.filter((it) => it.option.startsWith("--test=") && it.tests.length === 0);
      /** @type {Test[]} */
      const tests = empty.map(({ name }) => ({ name, outcome: "skipped", ms: 0, reason: "it has no test for this system" }));
      programs.sort((a, b) => a.name.localeCompare(b.name));
      return { name: "cargo test --no-run", tests, output, failure, command: () => shown(command) };
    };
  }

  /**
   * Returns one job for each module of the chosen tests. Its tests run in turn in one process, and can share a database.
   *
   * @param {(path: string) => boolean} isChosen gets `PROGRAM::TEST`
   * @param {Record<string, string>} [env]
   * @returns {Job[]}
   */
  jobs(isChosen, env = {}) {
    /** @type {Map<string, string[]>} */
    const modules = new Map();
    for (const test of this.tests.filter((it) => isChosen(`${this.name}::${it}`))) {
      const name = this.option !== "--lib" && test.includes("::") ? `${this.name}::${test.split("::")[0]}` : this.name;
      modules.set(name, [...(modules.get(name) ?? []), test]);
    }
    return [...modules].map(([name, chosen]) => async (isNice) => {
      const watchdog = new Watchdog(isNice ? SILENCE_FACTOR : 1);
      const { tests, output, read } = libtestReader(() => watchdog.reset());
      const how = { cwd: this.directory, env, isNice, watchdog };
      // Name the tests to leave out, because libtest-mimic takes only one name to run.
      const others = this.tests.filter((it) => !chosen.includes(it)).map((it) => `--skip=${it}`);
      const failure = await execute([this.executable, "--test-threads=1", "--color=never", "--exact", ...others], how, read);
      const untold = chosen.filter((test) => !tests.some((it) => it.name === test));
      const lastTold = chosen.findLastIndex((test) => !untold.includes(test));
      const [unfinished = untold[0], ...left] = chosen.slice(lastTold + 1);
      const [, passed, ignored] = output.flatMap((line) => /^test result: ok\. (\d+) passed; 0 failed; (\d+) ignored/.exec(line) ?? []).slice(-3);
      if (!failure && Number(passed) + Number(ignored) === chosen.length) {
        // A child process has written into the line of these results.
        for (const name of untold) tests.push({ name, outcome: "passed", ms: 0 });
      } else if (unfinished) {
        // Blame a crash or a hang on the test after the last result. The tests after it have not run.
        output.push(`The program ${failure ?? "ended"} in ${unfinished}.`);
        tests.push({ name: unfinished, outcome: "failed", ms: 0 });
        for (const name of left) tests.push({ name, outcome: "skipped", ms: 0, reason: "an earlier test has ended the program" });
      }
      const command = (/** @type {string=} */ test) =>
        shown(["cargo", "test", ...this.selection, this.option, ...(test ? ["--", "--exact", test] : [])], env);
      return { name, tests, output, failure, command };
    });
  }
}

/**
 * Returns a function that reads the lines of a Rust test program, and what it has found in them.
 *
 * @param {() => void} [onResult]
 */
function libtestReader(onResult) {
  /** @type {Test[]} */
  const tests = [];
  /** @type {string[]} */
  const output = [];
  let [last, name, isOver] = [performance.now(), "", false];
  /** @type {Map<string, string>} */
  const skips = new Map();
  const read = (/** @type {string} */ line) => {
    // `proglog_harness::skip` writes to standard error, so its line can arrive before or after the test's result.
    const [, skipped, reason = ""] = /^SKIPPED (\S+): (.*)/.exec(line) ?? [];
    if (skipped) skips.set(skipped, reason);
    // What follows the results is the output of the failed tests.
    if (line === "failures:" || /^running \d+ test/.test(line)) isOver = line === "failures:";
    // A test's child processes can write between its name and its result.
    const [, named, rest = line] = /^test (.+?)(?: - should panic)? +\.\.\. (.*)/.exec(line) ?? [];
    if (named && !isOver) name = named;
    const [, word, why = "see its output above"] = /^(ok|FAILED|ignored)(?:, (.*))?$/.exec(rest) ?? [];
    if (name && word) {
      const outcome = word === "ok" ? "passed" : word === "FAILED" ? "failed" : "skipped";
      tests.push({ name, outcome, ms: performance.now() - last, reason: why });
      [last, name] = [performance.now(), ""];
      onResult?.();
    }
    if (word !== "ok") output.push(line);
    for (const test of tests) {
      if (test.outcome === "passed" && skips.has(test.name)) Object.assign(test, { outcome: "skipped", reason: skips.get(test.name) });
    }
  };
  return { tests, output, read };
}

/**
 * A file of `www/test`.
 *
 * @param {string} name without `.test.js`
 * @param {Record<string, string>} [env]
 * @returns {Job}
 */
export function nodeJob(name, env = {}) {
  const file = join("www/test", `${name}.test.js`);
  return async (isNice) => {
    /** @type {Test[]} */
    const tests = [];
    /** @type {string[]} */
    const output = [];
    const command = [process.execPath, "--test", `--test-reporter=${join(ROOT, "tests/runner/reporter.mjs")}`, join(ROOT, "tests/runner/entry.mjs")];
    const variables = { BROWSER: "chromium", PROGLOG_TEST_FILE: join(ROOT, file), ...env };
    /** The tests and suites that have begun and not ended. @type {Set<string>} */
    const running = new Set();
    const watchdog = new Watchdog();
    const failure = await execute(command, { cwd: join(ROOT, "www"), env: variables, isNice, watchdog }, (line) => {
      if (!/^{"(begun|ended|outcome)"/.test(line)) return void output.push(line);
      const event = JSON.parse(line);
      if (event.begun) running.add(event.begun);
      else if (event.ended) running.delete(event.ended);
      else tests.push(event);
      watchdog.reset();
    });
    if (failure && running.size > 0) {
      const unfinished = [...running].join(": ");
      output.push(`The program ${failure} in ${unfinished}.`);
      tests.push({ name: unfinished, outcome: "failed", ms: 0 });
    }
    return {
      name: `www/${name}${env["BROWSER"] ? ` in ${env["BROWSER"]}` : ""}`,
      tests,
      output,
      failure: failure ?? (tests.length === 0 ? "has run no test" : undefined),
      command: () => shown(["node", "--test", file], { PROGLOG_BIN: process.env["PROGLOG_BIN"] ?? "", ...env }),
    };
  };
}
