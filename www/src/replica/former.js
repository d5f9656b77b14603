// Rescues the pending records of a replica that versions up to 0.6.0 have named after another URL, because they ignored
// the page's `<base href>`.

import { encode, recordsIn } from "./records.js";

/** @typedef {import("./records.js").Stored} Stored */

/**
 * Moves the pending records of the former replica, and removes it. If its URL has worked, the records belong to that
 * stream, and are sent there instead.
 *
 * @param {import("./client.js").Client} client
 * @param {import("./hub.js").Target} former
 * @param {(entries: import("./records.js").Bytes, id: string) => Promise<unknown>} append appends a batch to the new replica
 * @param {() => Promise<void>} drain sends the former replica's records to its own URL
 */
export async function rescuePending(client, former, append, drain) {
  const call = (/** @type {string} */ name, /** @type {unknown[]} */ ...args) => client.connection.call(name, args);
  const refused = await call("refused", former).catch((error) => (error.kind === "Closed" ? undefined : Promise.reject(error)));
  if (!refused) return;
  const wish = { id: client.newId(), view: { next: 0, sent: 0 } };
  /** @type {Stored[]} */
  const pending = [];
  const move = async () => {
    // A prefix starts a series of ids of its own, in which the hub drops what another tab has moved already.
    const drafts = pending.splice(0).map((record) => ({ ...record, id: `m${former.name.slice(0, 8)}${record.id}` }));
    let start = 0;
    await Promise.all(drafts.map(({ id, remaining }, n) => remaining > 0 || append(encode(drafts.slice(start, (start = n + 1))), id)));
  };
  try {
    const changes = await new Promise((resolve, reject) => {
      const attach = () => void call("attach", former, wish).catch(reject);
      const hear = (/** @type {any} */ { changes }) => {
        for (const record of changes ? recordsIn(changes.added) : []) pending.push(record);
        resolve(changes);
      };
      client.listeners.set(wish.id, { hear, rejoin: attach, fail: reject, end: reject });
      attach();
    });
    // Another tab has just removed it.
    if (!changes) return;
    if (changes.sources.length + changes.view.next + refused.length > 0) {
      console.warn(`proglog: a relative URL now follows <base href>, and no longer means ${former.url}; give that URL to keep using its replica`);
      if (pending.length > 0) await drain();
      return;
    }
    await move();
    await call("remove", former.name);
    // A tab of an earlier version may have appended meanwhile.
    await move();
  } finally {
    client.listeners.delete(wish.id);
    call("detach", former, wish.id).catch(() => {});
  }
}
