// Keeps the records of recently used chats in a backend's memory, so that a request reads only the new ones.

const CHARS_MAX = 32 << 20;
/** Approximate overhead per stream. */
const STREAM_CHARS = 1000;

export class ChatCache {
  /**
   * By stream, least recently used first. The records are JSON, because an app may change the messages that it gets.
   *
   * @type {Map<string, { json: string, next: string, revision: string | undefined }>}
   */
  #streams = new Map();
  #chars = 0;

  /**
   * Returns all records of a stream, or undefined if it is missing.
   *
   * @param {import("./server.js").Server} server
   * @param {string} stream
   * @returns {Promise<{ messages: any[], next: string } | undefined>}
   */
  async read(server, stream) {
    const cached = this.#streams.get(stream);
    const [more, removals] = cached ? await Promise.all([server.read(stream, cached.next), server.request("GET", `removals/${stream}`, { allowed: [403, 404] })]) : [];
    const { revision, lowestOffset, gaps } = JSON.parse(removals?.ok ? removals.text : "{}");
    // The server refuses the offset after a cut, a restore or a deletion, but not after a redaction.
    const isValid = cached && more && revision && (revision === cached.revision || (lowestOffset === 0 && gaps.length === 0));
    const found = isValid ? { ...more, messages: JSON.parse(cached.json).concat(more.messages) } : await server.read(stream, "-1");
    this.forget(stream);
    const json = JSON.stringify(found?.messages);
    if (!found || json.length > CHARS_MAX) return found;
    this.#streams.set(stream, { json, next: found.next, revision });
    this.#chars += STREAM_CHARS + json.length;
    for (const oldest of this.#streams.keys()) {
      if (this.#chars <= CHARS_MAX) break;
      this.forget(oldest);
    }
    return found;
  }

  /** @param {string} stream */
  forget(stream) {
    const cached = this.#streams.get(stream);
    if (cached) this.#chars -= STREAM_CHARS + cached.json.length;
    this.#streams.delete(stream);
  }
}
