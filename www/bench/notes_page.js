// The page's side of notes.js. Dexie gets the notes by the same two routes, but has no sync logic.

import { Dexie } from "dexie";

import { eventReader } from "../src/events.js";
import { Device } from "../src/replica.js";

/** @typedef {{ download: () => Promise<unknown>, read: () => Promise<string[]>, close: () => unknown }} Subject */

/** @type {Record<string, (server: string, prefix: string) => Promise<Subject>>} */
const SUBJECTS = {
  async proglog(server, prefix) {
    const device = await Device.open({ keep: `${server}v1/stream/${prefix}`, workerUrl: "/worker.js", wasmUrl: "/proglog.wasm" });
    const read = async () => {
      const texts = [];
      for await (const { entries } of (await device.documents()).documents) texts.push(entries[0]?.value);
      return texts;
    };
    return { download: () => device.settled(), read, close: () => device.close() };
  },

  async dexie(server, prefix) {
    const db = new Dexie("notes", { chromeTransactionDurability: "strict" });
    db.version(1).stores({ notes: "stream" });
    await db.open();
    const download = async () => {
      for (let page; !page?.upToDate; ) {
        page = await (await fetch(`${server}v1/changes?prefix=${prefix}${page ? `&since=${page.cursor}` : ""}`)).json();
        const [list, notes] = [page.changes.map((/** @type {any} */ { stream }) => ({ stream, offset: "-1" })), /** @type {object[]} */ ([])];
        if (list.length === 0) continue;
        const answer = await fetch(`${server}v1/follow`, { method: "POST", body: JSON.stringify({ list, once: true }) });
        eventReader(({ stream, messages }) => notes.push({ stream, messages }))(new Uint8Array(await answer.arrayBuffer()));
        await db.table("notes").bulkPut(notes);
      }
    };
    return { download, read: async () => (await db.table("notes").toArray()).map(({ messages }) => messages[0]), close: () => db.close() };
  },
};

/** @param {{ subject: string, task: "download" | "read", server: string, count: number }} work */
export async function measure({ subject, task, server, count }) {
  let flushes = 0;
  const channel = Object.assign(new BroadcastChannel("flushes"), { onmessage: () => flushes++ });
  const startMs = performance.now();
  const opened = /** @type {Subject} */ (await SUBJECTS[subject]?.(server, `${count}/`));
  const openedMs = performance.now();
  const texts = await opened[task]();
  const endMs = performance.now();
  if (Array.isArray(texts) && new Set(texts).size !== count) throw new Error(`${subject} has ${texts.length} of ${count} notes`);
  await opened.close();
  const [{ usage = 0 }, files] = [await navigator.storage.estimate(), await filesIn(await navigator.storage.getDirectory())];
  channel.close();
  return { ms: endMs - openedMs, withOpeningMs: endMs - startMs, flushes, files, megabytes: usage / 1e6 };
}

/** @param {any} directory @returns {Promise<number>} */
async function filesIn(directory) {
  let count = 0;
  for await (const entry of directory.values()) count += entry.kind === "file" ? 1 : await filesIn(entry);
  return count;
}
