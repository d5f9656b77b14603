// Fetches the page's permissions from the server, and asks the user for a token if the server requires one.

import { control, copyOf, element, find, onSubmit, pause } from "./dom.js";
import { ServerError, request, requestJson } from "./server.js";
import { session } from "./session.js";
import { Status } from "./status.js";
import { nameText, reason } from "./text.js";

const RETRY_MS = 1000;
/** If the server has not answered after this long, the browser is probably asking for a login. */
const UNASKED_MS = 300;

export class Login {
  #parent;
  #onChange;
  #holder = find(document, ".holder");
  /** The login form's status line. Undefined while no form is shown. @type {Status | undefined} */
  #status;
  /** Ends the latest attempt to log in. @type {AbortController | undefined} */
  #entering;

  /**
   * @param {HTMLElement} parent where the form appears
   * @param {() => void} onChange called when `session.grant` has changed
   */
  constructor(parent, onChange) {
    this.#parent = parent;
    this.#onChange = onChange;
    session.onRefused = (why) => this.#ask(why);
    find(this.#holder, "button").addEventListener("click", () => this.#ask(""));
  }

  /** Logs in with the session's token. If a required token is missing, the browser shows its HTTP login prompt. */
  async enter() {
    this.#entering?.abort();
    const { signal } = (this.#entering = new AbortController());
    // To show the form behind the browser's prompt, send a request without credentials. Its 401 opens the form.
    const probe = () => request("v1/token", { credentials: "omit", signal }).catch(() => {});
    if (session.token === undefined) setTimeout(probe, UNASKED_MS);
    while (!signal.aborted) {
      try {
        return this.#accept(await requestJson("v1/token", { signal }));
      } catch (error) {
        const status = error instanceof ServerError ? error.status : 0;
        if (status === 401 || signal.aborted) return;
        if (this.#status) this.#status.say(reason(error), true);
        else this.#parent.replaceChildren(element("p", { class: "problem", role: "alert" }, reason(error)));
        await pause(RETRY_MS);
      }
    }
  }

  /** @param {import("./session.js").Grant} grant */
  #accept(grant) {
    this.#entering?.abort();
    session.grant = grant;
    this.#status = undefined;
    this.#holder.hidden = grant.name === undefined;
    find(this.#holder, "span").textContent = grant.name ? `Logged in as ${nameText(grant.name)}` : "Logged in";
    // Offer "Log out" only for a pasted token, because a page cannot clear the browser's HTTP credentials.
    find(this.#holder, "button").textContent = session.token === undefined ? "Use another token" : "Log out";
    this.#onChange();
  }

  /** Forgets the token, and shows the form. @param {string} why */
  #ask(why) {
    session.logOut();
    this.#holder.hidden = true;
    this.#onChange();
    this.#status ??= this.#showForm();
    if (why) this.#status.say(why, true);
  }

  #showForm() {
    const root = copyOf("login");
    const [input, status] = [control(root, "token"), new Status(find(root, ".status"))];
    const enter = (/** @type {string | undefined} */ token) => {
      status.say("");
      session.token = token;
      void this.enter();
    };
    onSubmit(find(root, "form"), () => {
      const token = input.value.trim().replace(/^bearer\s+/i, "");
      if (/^[!-~]+$/.test(token)) enter(token);
      else status.say("A token has only ASCII characters and no spaces; paste it again", true);
    });
    // When the user types a token, abort the request that may be keeping the browser's login prompt open.
    input.addEventListener("input", () => this.#entering?.abort());
    control(root, "browser").addEventListener("click", () => enter(undefined));
    this.#parent.replaceChildren(root);
    input.focus();
    return status;
  }
}
