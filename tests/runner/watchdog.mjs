// Detects a program that hangs.

/** The limit for one test. It exceeds the tests' own waits of three minutes, whose errors say more. */
const TEST_SECONDS_MAX = Number(process.env["PROGLOG_TEST_SECONDS_MAX"] ?? 360);
if (!(TEST_SECONDS_MAX > 0)) throw new Error("PROGLOG_TEST_SECONDS_MAX must be a number of seconds, above 0");

/** The number of watched programs of normal priority. They can keep the others from running. */
let foregroundCount = 0;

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
   * Starts to count, and returns the function that stops it. Time in which the machine is suspended does not count.
   *
   * @param {boolean} isNice whether the program has the lowest priority
   * @param {() => void} onHang
   */
  start(isNice, onHang) {
    if (!isNice) foregroundCount++;
    const timer = setInterval(() => {
      if (isNice && foregroundCount > 0) return;
      if (++this.#seconds > this.secondsMax) onHang();
    }, 1000);
    return () => {
      if (!isNice) foregroundCount--;
      clearInterval(timer);
    };
  }
}
