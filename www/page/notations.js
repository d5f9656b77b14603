// Formats a value as JSON, text or hex. Yields pieces, so that the start of a large value can be shown at once.

import { hex, textOf } from "./text.js";

const DEPTH_MAX = 40;
const TEXT_PIECE_BYTES = 4096;
const ROW_BYTES = 16;

/** @type {Record<string, (value: Uint8Array) => Iterator<string>>} */
export const NOTATIONS = { json: asJson, text: asText, hex: asHex };

/** Returns the names of the notations that can show a value, the best one first. @param {Uint8Array} value */
export function notationsOf(value) {
  const text = textOf(value);
  if (text === undefined) return ["hex", "text"];
  try {
    JSON.parse(text);
    return ["json", "text", "hex"];
  } catch {
    return ["text", "hex"];
  }
}

/** Indents valid JSON without parsing, which would round numbers and drop duplicate keys. @param {Uint8Array} value */
function* asJson(value) {
  let [depth, isInString, isEscaped, previous] = [0, false, false, ""];
  const newLine = () => `\n${"  ".repeat(Math.min(depth, DEPTH_MAX))}`;
  for (const character of new TextDecoder().decode(value)) {
    if (isInString) {
      isInString = isEscaped || character !== '"';
      isEscaped = !isEscaped && character === "\\";
      yield character;
    } else if (character.trim()) {
      const [follows, closes] = [previous === "{" || previous === "[", character === "}" || character === "]"];
      depth += Number(follows) - Number(closes);
      yield (follows !== closes || previous === "," ? newLine() : previous === ":" ? " " : "") + character;
      [isInString, previous] = [character === '"', character];
    }
  }
}

/** @param {Uint8Array} value */
function* asText(value) {
  const decoder = new TextDecoder();
  for (let at = 0; at < value.length; at += TEXT_PIECE_BYTES) {
    yield decoder.decode(value.subarray(at, at + TEXT_PIECE_BYTES), { stream: at + TEXT_PIECE_BYTES < value.length });
  }
}

/** @param {Uint8Array} value */
function* asHex(value) {
  for (let at = 0; at < value.length; at += ROW_BYTES) {
    const row = value.subarray(at, at + ROW_BYTES);
    const characters = String.fromCharCode(...row).replace(/[^ -~]/g, "·");
    yield `${at.toString(16).padStart(6, "0")}  ${hex(row).replace(/../g, "$& ").padEnd(3 * ROW_BYTES)} ${characters}\n`;
  }
}
