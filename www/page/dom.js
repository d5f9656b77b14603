// Functions that create, find and update DOM elements, and that wait for visibility or a delay.

const SVG = "http://www.w3.org/2000/svg";

/** @typedef {Record<string, string | number>} Attributes */

/**
 * @param {string} name
 * @param {Attributes} attributes
 * @param {...(Node | string)} children
 * @returns {HTMLElement}
 */
export function element(name, attributes, ...children) {
  return filled(document.createElement(name), attributes, children);
}

/**
 * @param {string} name
 * @param {Attributes} attributes
 * @param {...(Node | string)} children
 * @returns {SVGElement}
 */
export function svg(name, attributes, ...children) {
  return filled(/** @type {SVGElement} */ (document.createElementNS(SVG, name)), attributes, children);
}

/**
 * Returns the first element that matches. Throws if there is none, which would be a bug in the page.
 *
 * @param {ParentNode} root
 * @param {string} selector
 * @returns {HTMLElement}
 */
export function find(root, selector) {
  const found = root.querySelector(selector);
  if (!found) throw new Error(`the page has no ${selector}`);
  return /** @type {HTMLElement} */ (found);
}

/**
 * @param {ParentNode} root
 * @param {string} name
 */
export function control(root, name) {
  return /** @type {HTMLInputElement} */ (find(root, `[name=${name}]`));
}

/** Returns a copy of the element in a template of index.html. @param {string} template */
export function copyOf(template) {
  const { content } = /** @type {HTMLTemplateElement} */ (find(document, `template#${template}`));
  return document.importNode(find(content, "*"), true);
}

/**
 * Calls `submit` when the form is submitted, and prevents the browser's own submission.
 *
 * @param {HTMLElement} form
 * @param {() => unknown} submit
 */
export function onSubmit(form, submit) {
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    submit();
  });
}

/** Sets an element's text only if it differs, which preserves the user's selection. @param {Element} of @param {string} text */
export function setText(of, text) {
  if (of.textContent !== text) of.textContent = text;
}

export async function visible() {
  while (document.hidden) {
    await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
  }
}

/**
 * Resolves like `promise`, or to undefined as soon as the page is shown again.
 *
 * @template T
 * @param {Promise<T>} promise
 * @returns {Promise<T | undefined>}
 */
export function untilShown(promise) {
  return new Promise((resolve, reject) => {
    const check = () => document.hidden || resolve(undefined);
    document.addEventListener("visibilitychange", check);
    void promise.then(resolve, reject).finally(() => document.removeEventListener("visibilitychange", check));
  });
}

/** Ends early if the page is shown again, because a suspended page's timers stand still. @param {number} ms */
export function pause(ms) {
  return untilShown(new Promise((resolve) => setTimeout(resolve, ms)));
}

/**
 * Fills a description list with pairs of a name and its value.
 *
 * @param {Element} list
 * @param {[string, Node | string][]} facts
 */
export function describeIn(list, facts) {
  replaceIfChanged(list, facts.map(([name, fact]) => element("div", {}, element("dt", {}, name), element("dd", {}, fact))));
}

/**
 * Replaces an element's children only if they differ, to preserve the selection and a screen reader's position.
 *
 * @param {Element} parent
 * @param {Element[]} children
 */
export function replaceIfChanged(parent, children) {
  const isSame = children.length === parent.children.length && children.every((it, at) => it.isEqualNode(parent.children[at] ?? null));
  if (!isSame) parent.replaceChildren(...children);
}

/**
 * @template {Element} E
 * @param {E} made
 * @param {Attributes} attributes
 * @param {(Node | string)[]} children
 * @returns {E}
 */
function filled(made, attributes, children) {
  for (const [attribute, value] of Object.entries(attributes)) made.setAttribute(attribute, `${value}`);
  made.append(...children);
  return made;
}
