// Collects the results of a test run, and prints them.

const SLOWEST_COUNT = 5;
/** How many lines of a failure's output are repeated at the end of the run. */
const REPEATED_LINES_MAX = 40;
const SEED_SETTING = process.env["PROGLOG_SEED"] ? `PROGLOG_SEED=${process.env["PROGLOG_SEED"]} ` : "";

/**
 * @typedef {object} Test
 * @property {string} name
 * @property {"passed" | "failed" | "skipped"} outcome
 * @property {number} ms
 * @property {string} [reason] why it was skipped
 *
 * @typedef {object} Result what one job has found
 * @property {string} name
 * @property {Test[]} tests
 * @property {string[]} output
 * @property {string | undefined} failure how its program has failed
 * @property {(test?: string) => string} command returns the command that repeats the job, or one of its tests
 *
 * @typedef {(isNice: boolean) => Promise<Result>} Job
 */

export class Report {
  #began = performance.now();
  #counts = { passed: 0, failed: 0, skipped: 0 };
  /** @type {string[]} */
  #stages = [];
  /** @type {string[]} */
  #skips = [];
  /** @type {string[]} */
  #failures = [];

  /**
   * Runs jobs in their order, several at once. Returns whether all have succeeded.
   *
   * @param {string} title
   * @param {Job[]} jobs
   * @param {{ width: number, isNice: boolean }} lane
   */
  async stage(title, jobs, { width, isNice }) {
    if (jobs.length === 0) return true;
    console.log(`==> ${title}`);
    const began = performance.now();
    const waiting = [...jobs];
    /** @type {Test[]} */
    const tests = [];
    let isGood = true;
    const work = async () => {
      for (let job; (job = waiting.shift()); ) {
        const started = performance.now();
        const result = await job(isNice);
        tests.push(...result.tests.map((test) => ({ ...test, name: `${result.name}: ${test.name}` })));
        if (!this.#add(result, performance.now() - started)) isGood = false;
      }
    };
    await Promise.all(Array.from({ length: width }, work));
    const slowest = tests.sort((a, b) => b.ms - a.ms).slice(0, SLOWEST_COUNT);
    this.#stages.push(
      `${seconds(performance.now() - began)}  ${title}${isNice ? " (in the background)" : ""}`,
      ...slowest.filter(({ ms }) => ms >= 1000).map(({ name, ms }) => `        ${seconds(ms)}  ${name}`),
    );
    return isGood;
  }

  /**
   * Counts and prints a job's result. Returns whether the job has succeeded.
   *
   * @param {Result} result
   * @param {number} ms
   */
  #add({ name, tests, output, failure, command }, ms) {
    for (const { outcome } of tests) this.#counts[outcome]++;
    const skipped = tests.filter((it) => it.outcome === "skipped");
    for (const test of skipped) this.#skips.push(`${name}: ${test.name}: ${test.reason}`);
    const failed = tests.filter((it) => it.outcome === "failed");
    const isGood = !failure && failed.length === 0;
    console.log(`${isGood ? "ok    " : "FAILED"} ${seconds(ms)}  ${name}${tests.length > 0 ? ` (${tests.length})` : ""}`);
    if (output.length > 0 && (!isGood || tests.length === 0 || skipped.length > 0)) console.log(output.join("\n"));
    if (isGood) return true;
    // A compiler, a linter or a program that has crashed counts as one failure.
    if (failed.length === 0) this.#counts.failed++;
    const commands = failed.length > 0 ? failed.map((it) => command(it.name)) : [command()];
    const title = `FAILED ${name}: ${failed.map((it) => it.name).join(", ") || failure}`;
    this.#failures.push(title, ...output.slice(-REPEATED_LINES_MAX), "To repeat it:", ...[...new Set(commands)].map((it) => `    ${SEED_SETTING}${it}`), "");
    return false;
  }

  /** Prints the times, the skipped tests, the failures and the totals. Returns whether the run has succeeded. */
  end() {
    const { passed, failed, skipped } = this.#counts;
    const total = `${seconds(performance.now() - this.#began)}  in all`;
    console.log(["", "==> Stages, with their slowest tests", ...this.#stages, total, ""].join("\n"));
    if (skipped > 0) console.log(["==> Skipped", ...this.#skips, ""].join("\n"));
    if (failed > 0) console.log(["==> Failures", ...this.#failures].join("\n"));
    console.log(`${passed} passed, ${failed} failed, ${skipped} skipped`);
    return failed === 0 && passed > 0;
  }
}

/** @param {number} ms */
function seconds(ms) {
  return `${(ms / 1000).toFixed(1).padStart(6)} s`;
}
