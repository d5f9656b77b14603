// Detects a program that hangs.

import { cpus } from "node:os";

/** The limit for one test. It exceeds the tests' own waits of three minutes, whose errors say more. */
const TEST_SECONDS_MAX = Number(process.env["PROGLOG_TEST_SECONDS_MAX"] ?? 360);
if (!(TEST_SECONDS_MAX > 0)) throw new Error("PROGLOG_TEST_SECONDS_MAX must be a number of seconds, above 0");

export class Watchdog {
  #seconds = 0;

  /** @param {number} [factor] multiplies the limit for one test */
  constructor(factor = 1) {
    this.secondsMax = factor * TEST_SECONDS_MAX;
  }

  /** Notes that the program has made progress. */
  reset() {
    this.#seconds = 0;
  }

  /**
   * Starts to count, and returns the timer. Time in which the machine is suspended does not count.
   *
   * @param {boolean} isNice whether the program has the lowest priority, so that others can keep it from running
   * @param {() => void} onHang
   */
  start(isNice, onHang) {
    let before = processorTimes();
    return setInterval(() => {
      const now = processorTimes();
      this.#seconds += isNice && now.all > before.all ? (now.spare - before.spare) / (now.all - before.all) : 1;
      before = now;
      if (this.#seconds > this.secondsMax) onHang();
    }, 1000);
  }
}

/** Returns the time of all processors so far, and the part of it that programs of normal priority have left. */
function processorTimes() {
  let [all, spare] = [0, 0];
  for (const { times } of cpus()) {
    spare += times.idle + times.nice;
    all += times.idle + times.nice + times.user + times.sys;
  }
  return { all, spare };
}
