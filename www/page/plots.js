// Samples the server's metrics, and plots the last minutes.

import { describeIn, element, find, pause, setText, svg } from "./dom.js";
import { request } from "./server.js";
import { session } from "./session.js";
import { Stored } from "./stored.js";
import { count, duration, reason, size, span } from "./text.js";

/** @typedef {{ ms: number, metrics: Record<string, number> }} Sample the metrics without labels, by their names after `proglog_` */

/**
 * @typedef {object} Plot
 * @property {string} title
 * @property {(now: (name: string) => number, grown: (name: string) => number, seconds: number) => number} value gets the
 *   metrics, and their growth in the seconds since the sample before. Returns NaN if there is no value
 * @property {(value: number) => string} format
 * @property {string} none what it means if no sample has a value
 */

const SAMPLED_MS = 2000;
const KEPT_MS = 5 * 60_000;
/** The plots cover the shortest of these times that has all samples. */
const SHOWN_SECONDS = [30, 60, 120, KEPT_MS / 1000];
/** The line has a gap where samples are further apart than this. */
const APART_MS_MAX = 70_000;
const [WIDTH, HEIGHT] = [300, 100];

/** @type {Plot[]} */
const PLOTS = [
  {
    title: "Appends",
    value: (_, grown, seconds) => grown("appended_records_total") / seconds,
    format: (rate) => `${rate > 0 && rate < 10 ? rate.toFixed(1) : count(rate)} records/s`,
    none: "…",
  },
  { title: "Mean append latency", value: (_, grown) => (1000 * grown("append_seconds_sum")) / grown("append_seconds_count"), format: duration, none: "no appends" },
  { title: "Memory", value: (now) => now("resident_bytes") || NaN, format: size, none: "not reported" },
  { title: "Free disk space", value: (now) => now("disk_free_bytes") || NaN, format: size, none: "not reported" },
];

/** @type {Stored<Sample[]>} */
const stored = new Stored("sessionStorage", "samples");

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
  let samples = stored.get() ?? [];
  for (; !signal.aborted; await pause(SAMPLED_MS)) {
    try {
      const text = await (await request("metrics", { signal })).text();
      const metrics = Object.fromEntries([...text.matchAll(/^proglog_(\w+) (\S+)$/gm)].map(([, name, value]) => [name, Number(value)]));
      const ms = Date.now();
      samples = [...samples.filter((it) => it.ms > ms - KEPT_MS && it.ms < ms), { ms, metrics }];
      stored.set(samples);
      find(root, ".plots").replaceChildren(...PLOTS.map((plot) => figureOf(plot, samples, ms)));
      describeIn(find(root, ".facts"), [
        ["connections", count(metrics.connections)],
        ["open streams", count(metrics.open_streams)],
        ["waiting readers", count(metrics.waiting_readers)],
        ["journal", size(metrics.journal_bytes)],
        ["failed requests", count(metrics.failed_requests_total)],
        ["damage found", count(metrics.damage_found_total)],
      ]);
      setText(find(root, ".problem"), "");
    } catch (error) {
      setText(find(root, ".problem"), reason(error));
    }
  }
}

/**
 * @param {Plot} plot
 * @param {Sample[]} samples
 * @param {number} nowMs
 */
function figureOf({ title, value, format, none }, samples, nowMs) {
  const seconds = SHOWN_SECONDS.find((it) => samples.every(({ ms }) => nowMs - ms <= 1000 * it)) ?? 1;
  const points = samples.map(({ ms, metrics }, at) => {
    const before = samples[at - 1];
    const isJoined = before !== undefined && ms - before.ms < APART_MS_MAX;
    const now = (/** @type {string} */ name) => metrics[name] ?? NaN;
    const grown = (/** @type {string} */ name) => {
      const growth = isJoined ? now(name) - (before.metrics[name] ?? NaN) : NaN;
      // A counter falls when the server starts again.
      return growth >= 0 ? growth : NaN;
    };
    return { x: WIDTH * (1 - (nowMs - ms) / 1000 / seconds), y: value(now, grown, (ms - (before?.ms ?? 0)) / 1000), isJoined };
  });
  const values = points.map(({ y }) => y).filter(Number.isFinite);
  const [latest, highest] = [values.at(-1), Math.max(...values, 0)];
  const line = points.map(({ x, y, isJoined }, at) => {
    if (!Number.isFinite(y)) return "";
    const place = `${x.toFixed(1)} ${(HEIGHT * (1 - y / (highest || 1))).toFixed(1)}`;
    // A line of no length is drawn as a dot.
    return isJoined && Number.isFinite(points[at - 1]?.y) ? `L${place}` : `M${place}h0`;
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
