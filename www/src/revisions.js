// Numbers the removals that one leader has made, and remembers which of them were truncations.

export class Revisions {
  /** Random, so that another leader's revisions are not taken for these. */
  #first = Math.floor(Math.random() * 2 ** 52);
  /** `end` is the log's next offset after the truncation. @type {{ revision: number, end: bigint }[]} */
  #truncations = [];
  /** Changes whenever records may have been removed. */
  current = this.#first;

  /** @param {bigint} [end] the log's next offset, if records may have been removed from its end */
  advance(end) {
    this.current++;
    if (end === undefined) return;
    // An earlier truncation to a higher offset no longer matters to any reader.
    while ((this.#truncations.at(-1)?.end ?? -1n) >= end) this.#truncations.pop();
    this.#truncations.push({ revision: this.current, end });
  }

  /**
   * Returns `offset`, or the lowest truncation below it since `revision`. Returns undefined if that revision is another
   * leader's.
   *
   * @param {number | undefined} revision
   * @param {bigint} offset
   */
  intactTo(revision, offset) {
    if (revision === undefined || revision < this.#first || revision > this.current) return undefined;
    const end = this.#truncations.find((it) => it.revision > revision)?.end ?? offset;
    return end < offset ? end : offset;
  }
}
