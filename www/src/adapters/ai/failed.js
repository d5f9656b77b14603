// Tracks the messages of a page's failed last turns. They are the only ones that it can drop with `setMessages`.

/** @typedef {Pick<import("./transcript.js").Message, "id" | "role">} Named */

export class Failed {
  /** The messages' roles, by id. @type {Map<string, string>} */
  #roles = new Map();

  /** @param {(Named | undefined)[]} messages */
  add(messages) {
    for (const it of messages) if (it) this.#roles.set(it.id, it.role);
  }

  /** Forgets all messages but these. @param {Named[]} messages */
  keep(messages) {
    for (const id of this.#missing(messages)) this.#roles.delete(id);
  }

  /** Returns the ids that the page has dropped. A question stands for its answer too, which keeps the header short. @param {Named[]} shown */
  drops(shown) {
    const missing = this.#missing(shown);
    const questions = missing.filter((id) => this.#roles.get(id) === "user");
    return questions.length > 0 ? questions : missing;
  }

  /** @param {Named[]} messages */
  #missing(messages) {
    return [...this.#roles.keys()].filter((id) => !messages.some((it) => it.id === id));
  }
}
