// Shows how long appends took: a chart of the latest run, and a table with the latest run of each durability.

import { element, find, svg } from "./dom.js";
import { Status } from "./status.js";
import { count, duration } from "./text.js";

/** @typedef {import("../src/index.js").Durability} Durability */

const DURABILITIES = /** @type {const} */ (["synced", "written", "buffered"]);
const MEASURED = 200;
const VALUE_BYTES = 100;
/** Delay before a redraw. Drawing slows appends down, so one redraw covers many appends. */
const DRAWN_MS = 250;
const DEFAULT_RANGE_MS = /** @type {const} */ ([0.1, 10]);

const HEIGHT = 150;
const LABEL_HEIGHT = 13;
const MARGIN = { left: 44, right: 32, top: 8, bottom: 8 };

export class Latency {
  #section;
  #chart;
  #status;
  /** The milliseconds that each append took. @type {Record<Durability, number[]>} */
  #runs = { synced: [], written: [], buffered: [] };
  /** The durability of the run in the chart. @type {Durability} */
  #charted = "synced";
  #isDue = false;

  /**
   * @param {HTMLElement} section
   * @param {typeof import("./trial_log.js").withTrialLog} withLog
   */
  constructor(section, withLog) {
    this.#section = section;
    this.#chart = find(section, ".chart");
    this.#status = new Status(find(section, ".status"));
    const button = /** @type {HTMLButtonElement} */ (find(section, "[name=measure]"));
    button.addEventListener("click", () => this.#measure(button, withLog));
    new ResizeObserver(() => this.#drawSoon()).observe(this.#chart);
    this.#draw();
  }

  /**
   * @param {Durability} durability
   * @param {number} ms
   */
  add(durability, ms) {
    this.#runs[durability].push(ms);
    this.#charted = durability;
    this.#drawSoon();
  }

  /**
   * @param {HTMLButtonElement} button
   * @param {typeof import("./trial_log.js").withTrialLog} withLog
   */
  async #measure(button, withLog) {
    button.disabled = true;
    this.#status.say("Appending …");
    await this.#status.tell(async () => {
      const value = crypto.getRandomValues(new Uint8Array(VALUE_BYTES));
      const durability = /** @type {Durability} */ (find(this.#section, ":checked").getAttribute("value"));
      const ms = await withLog(async (log) => {
        this.#runs[durability] = [];
        const began = performance.now();
        for (let n = 0; n < MEASURED; n++) {
          const called = performance.now();
          await log.append(value, { durability });
          this.add(durability, performance.now() - called);
        }
        return performance.now() - began;
      });
      const speed = count((MEASURED * 1000) / ms);
      return `${MEASURED} records of ${VALUE_BYTES} bytes in ${duration(ms)}: ${speed} a second.`;
    });
    button.disabled = false;
    button.focus();
  }

  #drawSoon() {
    if (this.#isDue) return;
    this.#isDue = true;
    setTimeout(() => {
      this.#isDue = false;
      this.#draw();
    }, DRAWN_MS);
  }

  #draw() {
    const figures = DURABILITIES.map((durability) => {
      const sorted = [...this.#runs[durability]].sort((a, b) => a - b);
      return { durability, taken: sorted.length, p50: at(sorted, 0.5), p99: at(sorted, 0.99) };
    }).filter(({ taken }) => taken > 0);
    this.#chart.hidden = find(this.#section, ".figures").hidden = figures.length === 0;
    find(this.#section, ".figures tbody").replaceChildren(
      ...figures.map(({ durability, taken, p50, p99 }) =>
        element("tr", {},
          element("th", { scope: "row" }, mark(durability), durability),
          ...[count(taken), duration(p50), duration(p99)]
            .map((figure) => element("td", {}, figure)))),
    );
    this.#chart.replaceChildren(this.#points(figures.find(({ durability }) => durability === this.#charted)));
  }

  /** @param {{ p50: number, p99: number } | undefined} percentiles */
  #points(percentiles) {
    const width = Math.max(this.#chart.clientWidth, 200);
    const taken = this.#runs[this.#charted];
    const min = decade(Math.min(...taken, DEFAULT_RANGE_MS[0]), Math.floor);
    const max = decade(Math.max(...taken, DEFAULT_RANGE_MS[1]), Math.ceil);
    const inner = { width: width - MARGIN.left - MARGIN.right, height: HEIGHT - MARGIN.top - MARGIN.bottom };
    const y = (/** @type {number} */ ms) =>
      MARGIN.top + inner.height * (1 - Math.log(Math.max(ms, min) / min) / Math.log(max / min));
    const x = (/** @type {number} */ n) => MARGIN.left + (inner.width * (n + 0.5)) / MEASURED;
    const lines = [];
    for (let ms = min; ms <= max * 1.001; ms *= 10) {
      lines.push(
        svg("line", { class: "grid", x1: MARGIN.left, x2: width - MARGIN.right, y1: y(ms), y2: y(ms) }),
        svg("text", { x: MARGIN.left - 8, y: y(ms) + 4, "text-anchor": "end" }, ms < 1 ? `${+ms.toPrecision(1)}` : `${count(ms)}${ms === 1 ? " ms" : ""}`),
      );
    }
    let lowest = Infinity;
    for (const name of /** @type {const} */ (["p50", "p99"])) {
      const ms = percentiles?.[name];
      if (ms === undefined) continue;
      // The line of p99 is above that of p50. Leave room for its label at the top, and keep the two labels apart.
      const highest = MARGIN.top + (name === "p50" ? LABEL_HEIGHT : 0);
      lowest = Math.min(Math.max(y(ms), highest), lowest - LABEL_HEIGHT);
      lines.push(
        svg("line", { class: name, x1: MARGIN.left, x2: width - MARGIN.right, y1: y(ms), y2: y(ms) }),
        svg("text", { x: width, y: lowest + 4, "text-anchor": "end" }, name),
      );
    }
    const told = `The last ${taken.length} ${this.#charted} appends, in milliseconds on a logarithmic scale; the table has the figures`;
    return svg("svg", { width, height: HEIGHT, viewBox: `0 0 ${width} ${HEIGHT}`, role: "img", "aria-label": told },
      ...lines,
      ...taken.map((ms, n) => point(this.#charted, x(n), y(ms))));
  }
}

/** Returns the symbol that a durability has in the chart. @param {Durability} durability */
function mark(durability) {
  return svg("svg", { width: 12, height: 10, viewBox: "0 0 12 10", "aria-hidden": "true" }, point(durability, 4, 5));
}

/**
 * @param {Durability} durability
 * @param {number} x
 * @param {number} y
 */
function point(durability, x, y) {
  return durability === "buffered"
    ? svg("line", { class: "point buffered", x1: x - 2.5, x2: x + 2.5, y1: y, y2: y })
    : svg("circle", { class: `point ${durability}`, cx: x, cy: y, r: 2 });
}

/**
 * @param {number} ms
 * @param {(power: number) => number} round
 */
function decade(ms, round) {
  return 10 ** round(Math.log10(Math.max(ms, 0.01)));
}

/**
 * Returns the nearest-rank percentile. `part` is a fraction from 0 to 1.
 *
 * @param {number[]} sorted
 * @param {number} part
 */
function at(sorted, part) {
  return sorted[Math.max(Math.ceil(sorted.length * part) - 1, 0)] ?? NaN;
}
