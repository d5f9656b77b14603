// Tells the user what an action did. Failures of regular updates go to a line of the class `problem` instead, so that
// neither replaces the other.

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

  /** Runs an action, and says what it returns or why it failed. @param {() => Promise<string>} action */
  async tell(action) {
    try {
      this.say(await action());
    } catch (error) {
      this.say(reason(error), true);
    }
  }
}
