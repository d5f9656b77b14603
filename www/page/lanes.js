// Draws one segment's index above its store, with an arrow from each index entry to its frame.

import { SEGMENT_RECORDS } from "./browser.js";
import { svg } from "./dom.js";
import { count } from "./text.js";

/**
 * A record that is drawn. `isIndexed` tells whether the index file has its entry yet.
 *
 * @typedef {{ offset: bigint, position: number, bytes: number, isIndexed: boolean, excerpt: string }} Frame
 */

// In pixels. style.css reserves the height, and aligns the three steps with these rows.
const HEIGHT = 176;
const INDEX_Y = 32;
const STORE_Y = 110;
const BOX_HEIGHT = 44;
const CHARACTER_WIDTH = 6.7;
/** The share of the store's width that does not depend on the frames' sizes, so that small frames stay readable. */
const FIXED_SHARE = 0.7;

/**
 * @param {bigint} base the segment's first offset
 * @param {Frame[]} frames at most `SEGMENT_RECORDS`
 * @param {number} width
 * @param {(offset: bigint) => number} sourceX returns where a record is in the row of segments above the drawing
 */
export function drawLanes(base, frames, width, sourceX) {
  const left = `${base}.index`.length * CHARACTER_WIDTH + 8;
  const slot = (width - left) / SEGMENT_RECORDS;
  const isWide = slot > 16 * CHARACTER_WIDTH;
  const entry = slot < 7 * CHARACTER_WIDTH + 8 ? "" : "entry ";
  const meanBytes = frames.reduce((sum, { bytes }) => sum + bytes, 0) / frames.length;
  const drawn = svg("svg", { width, height: HEIGHT, viewBox: `0 0 ${width} ${HEIGHT}`, "aria-hidden": "true" });
  for (const [file, y] of Object.entries({ index: INDEX_Y, store: STORE_Y })) {
    drawn.append(svg("text", { class: "file", x: 0, y: y + BOX_HEIGHT / 2 + 4 }, `${base}.${file}`));
    const free = SEGMENT_RECORDS - frames.length;
    if (free) drawn.append(box("free", width - free * slot, y, free * slot, frames.length ? [] : ["empty"]));
  }
  let x = left;
  frames.forEach(({ offset, position, bytes, isIndexed, excerpt }, n) => {
    const frameWidth = slot * (FIXED_SHARE + ((1 - FIXED_SHARE) * bytes) / meanBytes);
    const middle = left + (n + 0.5) * slot;
    drawn.append(svg("g", { class: isIndexed ? "record" : "record lags", "data-offset": `${offset}` },
      arrow("finds", sourceX(offset), 0, middle, INDEX_Y),
      box("entry", left + n * slot, INDEX_Y, slot, [`${entry}${offset - base}`, `${isWide ? "byte" : "at"} ${count(position)}`]),
      arrow("leads", middle, INDEX_Y + BOX_HEIGHT, x + 7, STORE_Y),
      box("stored", x, STORE_Y, frameWidth, [`${isWide ? "offset " : "#"}${offset}`, excerpt]),
      svg("text", { x: x + 2, y: HEIGHT - 6 }, count(position))));
    x += frameWidth;
  });
  const last = frames.at(-1);
  if (last) drawn.append(svg("text", { x: x - 2, y: HEIGHT - 6, "text-anchor": "end" }, count(last.position + last.bytes)));
  return drawn;
}

/**
 * @param {string} kind
 * @param {number} x
 * @param {number} y
 * @param {number} width
 * @param {string[]} lines truncated to fit
 */
function box(kind, x, y, width, lines) {
  const room = Math.max(Math.floor((width - 8) / CHARACTER_WIDTH), 1);
  const texts = lines.map((line, n) => {
    const place = { x: x + width / 2, y: y + BOX_HEIGHT / 2 + 4 + 16 * (n - (lines.length - 1) / 2), "text-anchor": "middle" };
    // Many characters outside the European alphabets are twice as wide.
    const [characters, fits] = [[...line], /[\u1100-\uffff]/.test(line) ? Math.ceil(room / 2) : room];
    return svg("text", place, characters.length > fits ? `${characters.slice(0, fits - 1).join("")}…` : line);
  });
  return svg("g", { class: kind }, svg("rect", { x: x + 1.5, y, width: Math.max(width - 3, 1), height: BOX_HEIGHT, rx: 5 }), ...texts);
}

/**
 * @param {string} kind
 * @param {number} fromX
 * @param {number} fromY
 * @param {number} toX
 * @param {number} toY
 */
function arrow(kind, fromX, fromY, toX, toY) {
  const y = (fromY + toY) / 2 - 2;
  const bend = Math.max(Math.min((toX - fromX) / 2, 6), -6);
  const line = `M${fromX},${fromY} V${y - 6} q0,6 ${bend},6 H${toX - bend} q${bend},0 ${bend},6 V${toY - 2}`;
  return svg("path", { class: kind, d: `${line} m-4,-5 l4,5 l4,-5` });
}
