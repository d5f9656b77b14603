// The page's entry point. Logs in, and shows the view selected by the URL fragment.

import { currentAddress } from "./address.js";
import { element, find } from "./dom.js";
import { ignoreDoubleClicks } from "./double_clicks.js";
import { HAS_SERVER, front } from "./front.js";
import { Login } from "./login.js";
import { session } from "./session.js";
import { nameText, reason } from "./text.js";

/** @typedef {(address: import("./address.js").Address) => void} ShowAddress */

/**
 * Adds a view to `parent`, and returns a function that navigates within the view. Aborting `signal` stops the view.
 *
 * @typedef {(parent: HTMLElement, signal: AbortSignal) => ShowAddress} OpenView
 */

/** @typedef {{ name: string, title: string, style?: string, load: () => Promise<{ open: OpenView }> }} View */

/** The first view is the default for unknown addresses. @type {[View, ...View[]]} */
const VIEWS = [
  { name: "disk", title: "The log", load: () => import("./disk.js") },
  { name: "demo", title: "Offline list", style: "demo.css", load: () => import("./demo.js") },
  { name: "streams", title: "Streams", style: "streams.css", load: () => import("./streams.js") },
];

const main = find(document, "main");
/** The style sheets of the views that were opened. @type {Map<string, Promise<unknown>>} */
const styles = new Map();
/** @type {{ view: View, left: AbortController, show?: ShowAddress } | undefined} */
let shown;

function route() {
  const address = currentAddress();
  const view = VIEWS.find(({ name }) => HAS_SERVER && name === address.view) ?? VIEWS[0];
  document.title = `${nameText(address.name) || view.title} · proglog`;
  for (const link of document.querySelectorAll(".masthead nav a")) {
    if (link.getAttribute("data-view") === view.name) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  if (view !== VIEWS[0]) front.remove();
  if (HAS_SERVER && !session.grant) leave();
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
  const placeholder = view === VIEWS[0] ? front : element("p", { class: "loading" }, "Loading …");
  // Leave `front` in place, because the user may be typing in it.
  for (const child of [...main.children]) if (child !== placeholder) child.remove();
  if (!placeholder.isConnected) main.append(placeholder);
  try {
    const [loaded] = await Promise.all([view.load(), view.style && loadStyle(view.style)]);
    if (shown !== opened) return;
    if (placeholder !== front) placeholder.remove();
    opened.show = loaded.open(main, opened.left.signal);
    opened.show(currentAddress());
  } catch (error) {
    const message = `“${view.title}” could not be loaded. ${reason(error)} Reload the page.`;
    if (shown === opened) main.replaceChildren(element("p", { class: "problem", role: "alert" }, message));
  }
}

/** @param {string} href */
function loadStyle(href) {
  const loaded = styles.get(href) ?? new Promise((resolve, reject) => {
    const link = document.head.appendChild(element("link", { rel: "stylesheet", href }));
    link.onload = resolve;
    link.onerror = () => reject(new Error(`the request for ${href} failed`));
  });
  styles.set(href, loaded);
  return loaded;
}

// Go to the footer without changing the address, which selects the view.
document.querySelector('a[href="#manual"]')?.addEventListener("click", (event) => {
  event.preventDefault();
  find(document, "#manual").focus();
});
ignoreDoubleClicks();
addEventListener("hashchange", route);
route();
if (HAS_SERVER) void new Login(main, route).enter();
