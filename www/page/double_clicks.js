// Makes a double click, a double tap or a held Enter key act once, on every control of the page.
//
// The rule is about the gesture, not the control, because the second click may land on a control that the first one
// has changed or revealed. Two attributes make exceptions for a button that also got the first click:
//
// - `data-repeats="always"`: every click counts. For steppers that change no data, such as "Next page".
// - `data-repeats="in-series"`: a double click counts once, but three or more quick clicks all count.

/** Browsers count a mouse's clicks by the user's settings, but not all count taps. These limits define a double tap. */
const DOUBLE_TAP_MS = 400;
const DOUBLE_TAP_PIXELS = 30;

export function ignoreDoubleClicks() {
  /** The latest press, if it was a finger's or a pen's. @type {PointerEvent | undefined} */
  let tap;
  let taps = 0;
  let latestCount = 0;
  /** The control that got the first click of the current series. @type {HTMLElement | null} */
  let first = null;
  /** Returns a click's position in its series, from 1. A click by the keyboard or a script has 0. @param {MouseEvent} event */
  const countOf = ({ detail }) => (tap && detail ? taps : detail);

  addEventListener("pointerdown", (event) => {
    const isRepeated = tap && event.timeStamp - tap.timeStamp < DOUBLE_TAP_MS
      && Math.hypot(event.clientX - tap.clientX, event.clientY - tap.clientY) < DOUBLE_TAP_PIXELS;
    taps = isRepeated ? taps + 1 : 1;
    tap = event.pointerType === "mouse" ? undefined : event;
  }, true);

  addEventListener("mousedown", (event) => {
    if (countOf(event) <= 1) first = controlOf(event);
    // Leave the focus where the first click put it, such as in a dialog. Other double clicks still select a word.
    else if (first) event.preventDefault();
  }, true);

  addEventListener("click", (event) => {
    const [count, previousCount] = [countOf(event), latestCount];
    latestCount = count;
    const repeats = controlOf(event) === first ? first?.dataset["repeats"] : undefined;
    if (count <= 1 || repeats === "always") return;
    if (!repeats || count === 2) ignore(event);
    // Make up for the second click, which was not a double click after all. Some systems stop counting at 3.
    else if (previousCount === 2) first?.click();
  }, true);

  addEventListener("keydown", (event) => {
    const isNewLine = event.target instanceof HTMLTextAreaElement && !event.ctrlKey && !event.metaKey;
    if (event.repeat && event.key === "Enter" && !isNewLine) ignore(event);
  }, true);
}

/**
 * @param {Event} event
 * @returns {HTMLElement | null}
 */
function controlOf({ target }) {
  return target instanceof Element ? target.closest("button, a, summary") : null;
}

/** @param {Event} event */
function ignore(event) {
  event.preventDefault();
  event.stopImmediatePropagation();
}
