// Plots the last minutes of the server's metrics.

import { describeIn, element, find, pause, setText, svg, visible } from "./dom.js";
import { request, requestJson } from "./server.js";
import { session } from "./session.js";
import { count, duration, reason, size, span } from "./text.js";

/** @typedef {{ age_ms: number } & Record<string, number>} Sample an element of the answer to `GET /v1/metrics` */

/**
 * @typedef {object} Plot
 * @property {string} title
 * @property {(now: (name: string) => number, grown: (name: string) => number, seconds: number) => number} value
 *   computes a point, or NaN. `now` returns a metric, and `grown` its increase in the `seconds` since the last sample
 * @property {(value: number) => string} format
 * @property {string} none the text shown if no sample has a value
 */

const UPDATED_MS = 2000;
/** The plots use the shortest of these windows that fits all samples, or else the longest. */
const SHOWN_SECONDS = [10, 30, 60, 120, 300];
const [WIDTH, HEIGHT] = [300, 100];

/** @type {Plot[]} */
const PLOTS = [
  {
    title: "Appends",
    value: (_, grown, seconds) => grown("appended_records") / seconds,
    format: (rate) => `${rate > 0 && rate < 10 ? rate.toFixed(1) : count(rate)} records/s`,
    none: "…",
  },
  { title: "Mean append latency", value: (_, grown) => grown("append_us") / 1000 / grown("appends"), format: duration, none: "no appends" },
  { title: "Memory", value: (now) => now("resident_bytes") || NaN, format: size, none: "not reported" },
  { title: "Free disk space", value: (now) => now("disk_free_bytes") || NaN, format: size, none: "not reported" },
];

/**
 * Updates the plots until the signal is aborted.
 *
 * @param {HTMLElement} root
 * @param {AbortSignal} signal
 */
export async function showMetrics(root, signal) {
  if (session.grant?.is_user && !session.allows("read", "/")) {
    setText(find(root, ".about"), "A user’s token needs the right to read the log at / for the server’s metrics.");
    return;
  }
  for (; !signal.aborted; await pause(UPDATED_MS).then(visible)) {
    try {
      const samples = await requestJson("v1/metrics", { signal });
      find(root, ".plots").replaceChildren(...PLOTS.map((plot) => figureOf(plot, samples)));
      const text = await (await request("metrics", { signal })).text();
      const metrics = Object.fromEntries([...text.matchAll(/^proglog_(\w+) (\S+)$/gm)].map(([, name, value]) => [name, Number(value)]));
      describeIn(find(root, ".facts"), [
        ["connections", count(metrics.connections)],
        ["known streams", count(metrics.streams)],
        ["open streams", count(metrics.open_streams)],
        ["live readers", count(metrics.waiting_readers)],
        ["journal", size(metrics.journal_bytes)],
        ["failed requests", count(metrics.failed_requests_total)],
        ["damage found", count(metrics.damage_found_total)],
      ]);
      const conditions = [...text.matchAll(/^proglog_condition\{name="(\w+)"\} 1$/gm)].map(([, name]) => name).sort().join(", ");
      setText(find(root, ".conditions"), conditions && `See the server’s log for ${conditions}.`);
      setText(find(root, ".facts + .problem"), "");
    } catch (error) {
      setText(find(root, ".facts + .problem"), reason(error));
    }
  }
}

/**
 * @param {Plot} plot
 * @param {Sample[]} samples
 */
function figureOf({ title, value, format, none }, samples) {
  const seconds = SHOWN_SECONDS.find((it) => samples.every(({ age_ms }) => age_ms <= 1000 * it)) ?? Math.max(...SHOWN_SECONDS);
  const points = samples.map((sample, at) => {
    const now = (/** @type {string} */ name) => sample[name] ?? NaN;
    const grown = (/** @type {string} */ name) => now(name) - (samples[at - 1]?.[name] ?? NaN);
    return { x: WIDTH * (1 - sample.age_ms / 1000 / seconds), y: value(now, grown, -grown("age_ms") / 1000) };
  }).filter(({ x }) => x >= 0);
  const values = points.map(({ y }) => y).filter(Number.isFinite);
  const [latest, highest] = [values.at(-1), Math.max(...values, 0)];
  const line = points.map(({ x, y }, at) => {
    if (!Number.isFinite(y)) return "";
    const place = `${x.toFixed(1)} ${(HEIGHT * (1 - y / (highest || 1))).toFixed(1)}`;
    // Draw an isolated sample as a zero-length line, which renders as a dot.
    return Number.isFinite(points[at - 1]?.y) ? `L${place}` : `M${place}h0`;
  });
  return element(
    "figure",
    {},
    element("figcaption", {}, `${title} `, element("b", {}, latest === undefined ? none : format(latest))),
    element("p", { class: "scale" }, highest ? `highest ${format(highest)}` : ""),
    svg(
      "svg",
      { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" },
      svg("path", { class: "grid", d: `M0 0H${WIDTH}M0 ${HEIGHT / 2}H${WIDTH}M0 ${HEIGHT}H${WIDTH}` }),
      svg("path", { class: "line", d: line.join("") }),
    ),
    element("p", { class: "scale", "aria-hidden": "true" }, element("span", {}, `${span(seconds)} ago`), element("span", {}, "now")),
  );
}
