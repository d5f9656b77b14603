// The dialogs that create, fork, close and delete a stream, and redact a record.

import { control, copyOf, find, onSubmit } from "./dom.js";
import { cursorOf } from "./follow.js";
import { pathOf, request, requestJson } from "./server.js";
import { session } from "./session.js";
import { Status } from "./status.js";
import { nameText, offsetOf, reason } from "./text.js";

/** @typedef {(message: string, name: string) => void} OnDone gets a success message and the stream to select */

/**
 * @param {AbortSignal} signal closes the dialog
 * @param {OnDone} onDone
 */
export function askToCreate(signal, onDone) {
  const dialog = copyOf("create");
  // Prefill a name or prefix for which the token has the create right.
  control(dialog, "name").value = session.patterns("create").find((it) => it !== "/")?.replace(/\*$/, "") ?? "";
  ask(dialog, signal, async ({ name = "", type = "", ...settings }) => {
    const headers = { "content-type": type, ...Object.fromEntries(Object.entries(settings).filter(([, value]) => value)) };
    const { status } = await request(pathOf("stream", name), { method: "PUT", headers });
    return () => onDone(status === 201 ? `Created ${nameText(name)}.` : `${nameText(name)} exists already, with these settings.`, name);
  });
}

/**
 * @param {string} source
 * @param {AbortSignal} signal
 * @param {OnDone} onDone
 */
export function askToFork(source, signal, onDone) {
  const dialog = copyOf("fork");
  find(dialog, "h2").textContent = `Fork ${nameText(source)}`;
  control(dialog, "name").value = `${source}-fork`;
  ask(dialog, signal, async ({ name = "", offset: text = "" }) => {
    const offset = offsetOf(text);
    if (text && offset === undefined) throw new RangeError("An offset is a whole number; leave it empty for all records");
    const headers = {
      "stream-forked-from": `/${pathOf("stream", source)}`,
      ...(offset !== undefined && { "stream-fork-offset": cursorOf(offset) }),
      "if-none-match": "*",
    };
    await request(pathOf("stream", name), { method: "PUT", headers });
    return () => onDone(`Forked ${nameText(source)} into ${nameText(name)}.`, name);
  });
}

/**
 * @param {string} name
 * @param {AbortSignal} signal
 * @param {OnDone} onDone
 */
export function askToClose(name, signal, onDone) {
  const dialog = confirmation("End stream", nameText(name), "This closes the stream for good: nobody can append to it again. Its records stay readable.");
  ask(dialog, signal, async () => {
    await request(pathOf("stream", name), { method: "POST", headers: { "stream-closed": "true" } });
    return () => onDone(`Closed ${nameText(name)} for good.`, name);
  });
}

/**
 * @param {string} name
 * @param {AbortSignal} signal
 * @param {OnDone} onDone
 */
export function askToDelete(name, signal, onDone) {
  const consequence = "Its records can no longer be read, except in its forks. If the server keeps removed streams, "
    + "“proglog undelete” can restore it for a limited time.";
  ask(confirmation("Delete stream", nameText(name), consequence), signal, async () => {
    await request(pathOf("stream", name), { method: "DELETE" });
    return () => onDone(`Deleted ${nameText(name)}.`, "");
  });
}

/**
 * @param {string} name
 * @param {bigint} offset
 * @param {AbortSignal} signal
 * @param {(message: string) => void} onDone
 */
export function askToRedact(name, offset, signal, onDone) {
  const consequence = "It is erased for good from this stream, its forks and its replicas. The other records keep their offsets. "
    + "A summary that may contain the record is deleted too.";
  const dialog = confirmation("Redact", `record ${offset}`, consequence);
  let keepsState = true;
  ask(dialog, signal, async () => {
    /** @type {{ copies_left?: boolean, copies_in?: string[], summary_withdrawn?: boolean, history_gone?: boolean }} */
    const answer = await requestJson(`${pathOf("records", name)}?offset=${offset}&keep_state=${keepsState}`, { method: "DELETE" }).catch((error) => {
      if (error.status === 409) {
        keepsState = false;
        find(dialog, "[type=submit]").textContent = "Redact, and lose the summary";
        // A second press of Enter must not confirm this.
        control(dialog, "cancel").focus();
      }
      throw error;
    });
    const where = answer.copies_in?.length ? `in ${answer.copies_in.map(nameText).join(", ")}` : "in a snapshot or another stream";
    const sentences = [
      `Redacted record ${offset}.`,
      answer.summary_withdrawn && "The stream’s summary was withdrawn.",
      answer.history_gone && "The records that it replaced are gone.",
      answer.copies_left && `A copy may be left ${where}.`,
    ];
    return () => onDone(sentences.filter(Boolean).join(" "));
  });
}

/**
 * @param {string} verb
 * @param {string} object
 * @param {string} consequence
 */
function confirmation(verb, object, consequence) {
  const dialog = copyOf("confirm");
  find(dialog, "h2").textContent = `${verb} ${object}?`;
  find(dialog, ".about").textContent = consequence;
  find(dialog, "[type=submit]").textContent = verb;
  return dialog;
}

/**
 * Rewords a message of the server, which names the headers and parameters that the page sent for the user.
 *
 * @param {HTMLFormElement} form
 * @param {string} message
 */
function inTermsOf(form, message) {
  const labelOf = (/** @type {string} */ header) => form.querySelector(`[name=${header.toLowerCase()}]`)?.closest("label")?.textContent?.trim();
  return message
    .replace(/^Stream-Fork-Offset is not an offset of .*/, "The stream does not have this offset; give another, or leave it empty for all records.")
    .replace(" with keep_state=false", "")
    // Leave quoted text alone: it is a stream's name.
    .replace(/"[^"]*"|\b(stream-[a-z-]+)/gi, (text, header) => (header && labelOf(header) ? `“${labelOf(header)}”` : text));
}

/**
 * Shows a dialog until it is cancelled or its action has succeeded.
 *
 * @param {HTMLElement} root
 * @param {AbortSignal} signal
 * @param {(fields: Record<string, string>) => Promise<() => void>} action returns a callback to run after closing
 */
function ask(root, signal, action) {
  const dialog = /** @type {HTMLDialogElement} */ (root);
  const form = /** @type {HTMLFormElement} */ (find(dialog, "form"));
  const close = () => {
    dialog.close();
    dialog.remove();
    signal.removeEventListener("abort", close);
  };
  let isBusy = false;
  onSubmit(form, async () => {
    if (isBusy) return;
    isBusy = true;
    try {
      const finish = await action(/** @type {Record<string, string>} */ (Object.fromEntries(new FormData(form))));
      close();
      finish();
    } catch (error) {
      new Status(find(dialog, ".status")).say(inTermsOf(form, reason(error)), true);
    }
    isBusy = false;
  });
  signal.addEventListener("abort", close);
  dialog.addEventListener("close", close);
  control(dialog, "cancel").addEventListener("click", close);
  document.body.append(dialog);
  dialog.showModal();
}
