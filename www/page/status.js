// Shows the result of a user action. Polling errors go to a separate `.problem` element, so that they do not overwrite
// the result.

import { reason } from "./text.js";

export class Status {
  #line;

  /** @param {HTMLElement} line */
  constructor(line) {
    this.#line = line;
  }

  /**
   * @param {string} message
   * @param {boolean} [isFailure]
   */
  say(message, isFailure = false) {
    this.#line.classList.toggle("failed", isFailure);
    this.#line.textContent = message;
  }

  /** Runs an action, and shows the message that it returns or its error. @param {() => Promise<string>} action */
  async tell(action) {
    try {
      this.say(await action());
    } catch (error) {
      this.say(reason(error), true);
    }
  }
}
