// The page's entry point. Logs in, and shows the view selected by the URL fragment.

import { currentAddress } from "./address.js";
import { element, find } from "./dom.js";
import { Login } from "./login.js";
import { session } from "./session.js";
import { nameText, reason } from "./text.js";

/** @typedef {(address: import("./address.js").Address) => void} ShowAddress */

/**
 * Adds a view to `parent`, and returns a function that navigates within the view. Aborting `signal` stops the view.
 *
 * @typedef {(parent: HTMLElement, signal: AbortSignal) => ShowAddress} OpenView
 */

/** @typedef {{ name: string, title: string, load: () => Promise<{ open: OpenView }> }} View */

/** The first view is the default for unknown addresses. @type {[View, ...View[]]} */
const VIEWS = [
  { name: "demo", title: "Demo", load: () => import("./demo.js") },
  { name: "streams", title: "Streams", load: () => import("./streams.js") },
  { name: "disk", title: "On disk", load: () => import("./disk.js") },
];

const main = find(document, "main");
/** @type {{ view: View, left: AbortController, show?: ShowAddress } | undefined} */
let shown;

function route() {
  const address = currentAddress();
  const view = VIEWS.find(({ name }) => name === address.view) ?? VIEWS[0];
  document.title = `${nameText(address.name) || view.title} · proglog`;
  for (const link of document.querySelectorAll(".masthead nav a")) {
    if (link.getAttribute("data-view") === view.name) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  if (!session.grant) leave();
  else if (shown?.view === view) shown.show?.(address);
  else void open(view);
}

function leave() {
  shown?.left.abort();
  shown = undefined;
}

/** @param {View} view */
async function open(view) {
  leave();
  const opened = (shown = /** @type {NonNullable<typeof shown>} */ ({ view, left: new AbortController() }));
  main.replaceChildren();
  try {
    const loaded = await view.load();
    if (shown !== opened) return;
    opened.show = loaded.open(main, opened.left.signal);
    opened.show(currentAddress());
  } catch (error) {
    if (shown === opened) main.replaceChildren(element("p", { class: "problem", role: "alert" }, `${reason(error)}; reload the page`));
  }
}

addEventListener("hashchange", route);
route();
void new Login(main, route).enter();
