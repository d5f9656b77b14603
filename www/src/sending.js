// Sends whole batches to a server, for a log (pushing.js) and for a replica (replica/syncing.js). Sends large ones in
// parts, adapts the size of requests, and narrows a refusal down to one batch. Like its callers it does no I/O: it
// yields each request.

import { Passing, isLoss, numberIn, refusesRecords } from "./answer.js";

/** @typedef {import("./answer.js").Answer} Answer */

/**
 * A request that sends a source's frames. Without `body`, it asks for the source's last record.
 *
 * @typedef {object} Request
 * @property {Uint8Array} id
 * @property {Uint8Array} [body]
 * @property {{ id: Uint8Array, sequence: bigint | number, offset: bigint | number } | undefined} [after] the newest receipt
 * @property {string | undefined} [cursor] the server appends only if the stream ends at this cursor
 * @property {{ last: bigint | number, position: number, bytes: number }} [part] set for multipart uploads: the body's
 *   byte position within `bytes` bytes of frames
 */

/** @typedef {{ frames: Uint8Array, batches: number, last: bigint | number }} Batches `last` is the last sequence */

/**
 * @template T
 * @typedef {Generator<{ do: "request", request: Request }, T, any>} Requests
 */

/** The default for `batchBytes`, and the initial size limit of a request unless `batchBytes` is higher. */
export const REQUEST_BYTES = 512 << 10;
/** The minimum request size after a 413. The server accepts no smaller part. */
const REQUEST_BYTES_MIN = 1 << 10;
/** Maximum attempts per part. Behind a load balancer, it may take retries to reach the server with the other parts. */
const PART_ATTEMPTS_MAX = 32;
/** The request size is halved after each unanswered request, but not below this size. */
const UNANSWERED_BYTES_MIN = 16 << 10;
const RETRY_MS_MIN = 250;
const RETRY_MS_MAX = 30_000;

/** Returns how long to pause after a failure. @param {number} failures the number of consecutive earlier failures */
export function retryMs(failures) {
  return Math.min(RETRY_MS_MIN * 2 ** failures, RETRY_MS_MAX);
}

export class Sending {
  #batchBytes;
  /** `batchBytes`, or less while searching for the batch that the server refused. */
  #narrowedBytes;
  /** The size of requests, and the limit to which it grows back after a failure. */
  #requestBytes;
  #requestBytesMax;

  /** @param {number} batchBytes */
  constructor(batchBytes) {
    this.#batchBytes = this.#narrowedBytes = batchBytes;
    this.#requestBytes = this.#requestBytesMax = Math.max(batchBytes, REQUEST_BYTES);
  }

  /** The size limit for the next group of batches. A single batch may exceed it. */
  get bytesMax() {
    return Math.min(this.#narrowedBytes, this.#requestBytes);
  }

  /** Restores the full size after the search for a refused batch. */
  widen() {
    this.#narrowedBytes = this.#batchBytes;
  }

  /**
   * @param {Request} request without its body
   * @param {Batches} batches
   * @returns {Requests<Answer | undefined>} undefined if the caller must retry with the reduced `bytesMax`. A refusal
   *   of records is returned only once it is narrowed down to a single batch
   */
  *send(request, { frames, batches, last }) {
    const answer = yield* this.#transmit(request, frames, last);
    if (answer?.status === 200) this.#requestBytes = Math.min(2 * this.#requestBytes, this.#requestBytesMax);
    if (!answer || isLoss(answer) || !refusesRecords(answer) || batches === 1) return answer;
    // Halve the size to isolate the refused batch, so that the records before it still arrive.
    this.#narrowedBytes = Math.max(Math.min(this.#narrowedBytes, frames.length) >> 1, 1);
    return undefined;
  }

  /**
   * Sends frames, in parts if they are too large for one request.
   *
   * @param {Request} request
   * @param {Uint8Array} frames
   * @param {Batches["last"]} last
   * @returns {Requests<Answer | undefined>} undefined if smaller requests have to be tried
   */
  *#transmit(request, frames, last) {
    const [bytes, partBytes] = [frames.length, this.#requestBytes];
    if (bytes <= partBytes) return this.#unlessTooLarge(yield* this.#post({ ...request, body: frames }), bytes);
    for (let position = 0, attempts = 1; ; attempts++) {
      const body = frames.subarray(position, position + partBytes);
      const answer = yield* this.#post({ ...request, body, part: { last, position, bytes } });
      if (answer.status !== 202) return position === 0 ? this.#unlessTooLarge(answer, partBytes) : answer;
      // Continue from the server's position, because it may already have later parts from a failed attempt.
      const received = Number(numberIn(answer, "received"));
      if (received > position && received < bytes) [position, attempts] = [received, 0];
      else if (attempts === PART_ATTEMPTS_MAX || !/"joined"\s*:\s*true/.test(answer.text)) throw new Passing("the server has dropped the first parts of a large batch");
    }
  }

  /**
   * @param {Answer} answer
   * @param {number} bytes the size of the request
   */
  #unlessTooLarge(answer, bytes) {
    if (answer.status !== 413 || answer.waitMs !== undefined || bytes <= REQUEST_BYTES_MIN) return answer;
    this.#requestBytes = this.#requestBytesMax = Math.max(bytes >> 1, REQUEST_BYTES_MIN);
    return undefined;
  }

  /**
   * Makes a request, and shrinks later ones if it gets no answer. The network may be too slow for this size, or a proxy
   * may have sent a 413 that the browser hides.
   *
   * @param {Request & { body: Uint8Array }} request
   * @returns {Requests<Answer>}
   */
  *#post(request) {
    let isAnswered = false;
    try {
      /** @type {Answer} */
      const answer = yield { do: "request", request };
      isAnswered = answer.status !== 408;
      return answer;
    } finally {
      const half = request.body.length >> 1;
      if (!isAnswered && half >= UNANSWERED_BYTES_MIN) this.#requestBytes = Math.min(half, this.#requestBytes);
    }
  }
}
