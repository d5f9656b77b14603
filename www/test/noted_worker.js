// Runs in a page.

/** A worker that says when a tab puts it to use. Until then it is a spare, which may have started after the one in use. */
export class NotedWorker extends Worker {
  #onUse;

  /** @param {string} url @param {(worker: Worker) => void} onUse */
  constructor(url, onUse) {
    super(url, { type: "module" });
    this.#onUse = onUse;
  }

  /** @override @param {any} message @param {any} [transfer] */
  postMessage(message, transfer) {
    if (message.call === "open") this.#onUse(this);
    super.postMessage(message, transfer);
  }
}
