// What index.html provides before any script has run.

import { find } from "./dom.js";

/** The first screen of the view "The log". It is not in a template, so that it shows at once. */
export const front = find(document, ".front");
/** The server's engine. It is empty if the server does not name it, and "none" in the static demo. */
export const ENGINE = document.documentElement.dataset["engine"];
export const HAS_SERVER = ENGINE !== "none";
