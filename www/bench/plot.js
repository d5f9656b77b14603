// Draws the results as one SVG picture, in colours that are readable on light and on dark pages.

import { median } from "./rounds.js";

/** @typedef {import("./rounds.js").Row} Row */

const COLUMNS = 2;
const PANEL_WIDTH = 410;
const LABEL_WIDTH = 150;
const BAR_WIDTH_MAX = 190;
const STEP = 18;

const STYLE = [
  "text{font:12px system-ui,sans-serif;fill:#24292f}.title{font-weight:600;font-size:13px}",
  ".floor{fill:#8c959f}.peer{fill:#57a0c8}.proglog{fill:#d9773a}",
  "@media (prefers-color-scheme:dark){text{fill:#d8dee6}}",
].join("");

/** Returns a picture with a panel for each row, and in it a bar for the median of each subject. @param {Row[]} rows */
export function plot(rows) {
  const panels = [];
  let top = 0;
  for (let first = 0; first < rows.length; first += COLUMNS) {
    const beside = rows.slice(first, first + COLUMNS);
    panels.push(...beside.map((row, n) => `<g transform="translate(${n * PANEL_WIDTH} ${top})">\n${panel(row)}\n</g>`));
    top += STEP * (2 + Math.max(...beside.map(({ subjects }) => Object.keys(subjects).length)));
  }
  const width = COLUMNS * PANEL_WIDTH;
  const svg = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 ${width} ${top}" width="${width}" height="${top}" role="img">`;
  return [svg, `<style>${STYLE}</style>`, ...panels, "</svg>\n"].join("\n");
}

/** @param {Row} row */
function panel({ title, unit, subjects }) {
  const most = Math.max(...Object.values(subjects).map(median));
  const bars = Object.entries(subjects).map(([subject, numbers], n) => {
    const kind = subject.match(/proglog|floor/)?.[0] ?? "peer";
    const number = median(numbers);
    const width = Math.max(1, Math.round((BAR_WIDTH_MAX * number) / most));
    const y = STEP * (n + 2);
    return [
      `<text x="${LABEL_WIDTH - 6}" y="${y}" text-anchor="end">${subject}</text>`,
      `<rect class="${kind}" x="${LABEL_WIDTH}" y="${y - 10}" width="${width}" height="12"/>`,
      `<text x="${LABEL_WIDTH + width + 6}" y="${y}">${number.toLocaleString("en", { maximumSignificantDigits: 3 })}</text>`,
    ].join("");
  });
  return [`<text class="title" x="8" y="${STEP - 2}">${title}: ${unit}</text>`, ...bars].join("\n");
}
