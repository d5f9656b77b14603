// An *image* is a replica's contents as one value. The shared log stores images, and `Device.documents` gets them.
// Encoded, it is a line of JSON, followed by the summary, the confirmed frames and the pending frames.

import { toBytes } from "../../frame.js";
import { NO_BYTES, join, textOf } from "./records.js";

/** @typedef {import("./records.js").Bytes} Bytes */

/**
 * @typedef {object} Image
 * @property {string} url
 * @property {Partial<import("./copy.js").State> & { error?: import("../error.js").SentError }} state `error` is why it could not be read
 * @property {number} next the offset after the confirmed frames
 * @property {Bytes} frames
 * @property {Bytes} pending is empty in the shared log
 */

const NEWLINE = 10;

/** @param {Image} image */
export function encodeImage({ url, state, next, frames, pending }) {
  const parts = [state.summary?.bytes ?? NO_BYTES, frames, pending];
  const summary = state.summary && { id: state.summary.id, offset: state.summary.offset };
  const aside = state.aside?.map(({ id, reason }) => ({ id, reason }));
  return join([toBytes(`${JSON.stringify([url, { ...state, summary, aside }, next, ...parts.map(({ length }) => length)])}\n`), ...parts]);
}

/** Decodes consecutive images. @param {Bytes} bytes @returns {Generator<Image, void>} */
export function* imagesIn(bytes) {
  for (let at = 0; at < bytes.length; ) {
    const [url, state, next, summaryBytes, framesBytes, pendingBytes] = JSON.parse(textOf(bytes, at, (at = bytes.indexOf(NEWLINE, at) + 1)));
    if (state.summary) state.summary.bytes = bytes.slice(at, (at += summaryBytes));
    const frames = bytes.subarray(at, (at += framesBytes));
    const pending = pendingBytes > 0 ? bytes.subarray(at, (at += pendingBytes)) : NO_BYTES;
    for (const report of state.aside ?? []) report.bytes = NO_BYTES;
    yield { url, state, next, frames, pending };
  }
}
