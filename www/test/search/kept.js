// In the seeded search, some devices keep all notes. Other users change a few of those, which no tab ever opens.

import { decodeFrames } from "../../frame.js";
import { STREAMS } from "./world.js";

/** @typedef {import("./run.js").Page} Page */

const KEPT = STREAMS.filter((name) => name.startsWith("notes/"));
const FOREIGN = KEPT.filter((name) => name.includes("foreign"));

export class Kept {
  #below;
  #host;
  #count = 0;

  /** @param {import("./world.js").Below} below @param {import("./world.js").Host} host */
  constructor(below, host) {
    this.#below = below;
    this.#host = host;
  }

  /** Changes a foreign note, and says how. */
  async change() {
    const [stream, lot, headers] = [FOREIGN[this.#below(FOREIGN.length)], this.#below(8), { "content-type": "application/json" }];
    const removal = [`stream/${stream}`, `records/${stream}?offset=0`, `records/${stream}?after=0`][lot];
    if (removal) return `DELETE ${removal}: ${(await this.#host.ask(removal, { method: "DELETE" })).status}`;
    await this.#host.ask(`stream/${stream}`, { method: "PUT", headers });
    const closing = lot === 3 ? { "stream-closed": "true" } : {};
    const { status } = await this.#host.ask(`stream/${stream}`, { method: "POST", headers: { ...headers, ...closing }, body: `${this.#count++}` });
    return `POST ${stream}${lot === 3 ? ", closing" : ""}: ${status}`;
  }

  /**
   * Returns a failure message unless a page's device has the server's notes.
   *
   * @param {Page} page
   * @param {(stream: string) => Promise<{ frames: Uint8Array[] } | undefined>} stored
   */
  async lack({ device, opened }, stored) {
    if (!opened?.status.isUpToDate) return `device ${device} keeps its notes behind: ${JSON.stringify(opened?.status)} ${opened?.status.error?.message}`;
    const valuesOf = (/** @type {Uint8Array[]} */ frames) => decodeFrames(new Uint8Array(Buffer.concat(frames))).map(({ value }) => `${Buffer.from(value)}`).join();
    let count = 0;
    for (const stream of KEPT) {
      const { status, body } = await this.#host.ask(`records/${stream}?from=0`);
      count += Number(status < 300);
      const [theirs, own] = [valuesOf(status < 300 ? [body] : []), valuesOf((await stored(stream))?.frames ?? [])];
      if (own !== theirs) return `device ${device} keeps ${own} of ${stream}, not ${theirs}`;
    }
    return Number(opened.status.kept) < count ? `device ${device} keeps ${opened.status.kept} notes, not ${count}` : undefined;
  }
}
