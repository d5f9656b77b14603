// Downloads notes of 2 KB into a device and into Dexie, in one Chromium, and reads them all in a new page without a
// network. Needs the program in PROGLOG_BIN.
//
//     node bench/notes.js [--notes 2000,20000] [--rounds 5] [--directory DIR]

import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { cpSync, mkdtempSync, rmSync } from "node:fs";
import { connect, createServer } from "node:net";
import { loadavg, tmpdir } from "node:os";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { parseArgs } from "node:util";

import { build } from "esbuild";

import { Server } from "../test/program.js";
import { Site, originOf, serve } from "../test/site.js";
import { median } from "./rounds.js";

const WWW = fileURLToPath(new URL("..", import.meta.url));
const COUNTING_WORKER = `import "./src/replica/worker.js";
  const [channel, { flush }] = [new BroadcastChannel("flushes"), FileSystemSyncAccessHandle.prototype];
  FileSystemSyncAccessHandle.prototype.flush = function () { channel.postMessage(0); flush.call(this); };`;

const { values } = parseArgs({
  options: { notes: { type: "string", default: "2000,20000" }, rounds: { type: "string", default: "5" }, directory: { type: "string", default: tmpdir() } },
});
const directory = mkdtempSync(join(values.directory, "proglog-bench-"));
const bundled = /** @type {const} */ ({ bundle: true, minify: true, format: "esm", tsconfigRaw: {} });
await build({ ...bundled, entryPoints: [join(WWW, "bench/notes_page.js")], outfile: join(directory, "page.js") });
await build({ ...bundled, stdin: { contents: COUNTING_WORKER, resolveDir: WWW }, outfile: join(directory, "worker.js") });
cpSync(join(WWW, "dist/proglog_bg.wasm"), join(directory, "proglog.wasm"));
const site = await Site.startPlain(join(directory, "profile"), await serve(directory));
const server = await Server.start(join(directory, "logs"), ["--allow-origin", site.origin, "--disk-reserve", "1M"]);
let [requests, isOffline] = [0, false];
/** Counts the requests, with their preflights. */
const relay = createServer({ noDelay: true }, (near) => {
  const far = connect({ host: "127.0.0.1", port: Number(new URL(server.url).port), noDelay: true });
  near.on("data", (bytes) => (isOffline ? near.destroy() : (requests += `${bytes}`.split(" HTTP/1.1\r\n").length - 1)));
  for (const socket of [near, far]) socket.on("error", () => {}).on("close", () => (near.destroy(), far.destroy()));
  near.pipe(far).pipe(near);
});
await once(relay.listen(0, "127.0.0.1"), "listening");

try {
  console.log("| notes | | requests | flushes | files | quota, MB | open and download, ms | read all, ms | open and read all, ms |\n|-:|-|-:|-:|-:|-:|-:|-:|-:|");
  for (const count of values.notes.split(",").map(Number)) {
    await fill(count);
    /** @type {[string, number[][]][]} */
    const subjects = [["proglog", []], ["dexie", []]];
    // Warm the server up, so that neither subject pays for that.
    await measure("dexie", count);
    for (let round = 0; round < Number(values.rounds); round++) {
      for (const [subject, rows] of round % 2 ? [...subjects].reverse() : subjects) rows.push(await measure(subject, count));
    }
    for (const [subject, rows] of subjects) {
      const medians = rows[0]?.map((_, n) => median(rows.map((row) => Number(row[n]))).toLocaleString("en", { maximumFractionDigits: n === 3 ? 1 : 0 }));
      console.log(`| ${count.toLocaleString("en")} | ${subject} | ${medians?.join(" | ")} |`);
    }
  }
  console.log(`\nMedians of ${values.rounds} rounds in ${site.version}; load ${loadavg()[0]}. Flushes and files are those of OPFS.`);
} finally {
  relay.close();
  await Promise.all([site.stop(), server.kill()]);
  rmSync(directory, { recursive: true, force: true, maxRetries: 20, retryDelay: 100 });
}

/** Creates the notes. Their text is random, because IndexedDB would compress a repetitive one. @param {number} count */
async function fill(count) {
  let next = 0;
  await Promise.all(Array.from({ length: 16 }, async () => {
    while (next < count) {
      const [headers, body] = [{ "content-type": "application/json" }, JSON.stringify(randomBytes(1500).toString("base64"))];
      const answer = await fetch(`${server.url}v1/stream/${count}/${next++}`, { method: "PUT", headers, body });
      if (!answer.ok) throw new Error(await answer.text());
    }
  }));
}

/** Returns one row of the table. @param {string} subject @param {number} count */
async function measure(subject, count) {
  const run = async (/** @type {string} */ task) => {
    const [page, work] = [await site.newEmptyPage(), { path: "/page.js", subject, task, server: `${originOf(relay)}/`, count }];
    [requests, isOffline] = [0, task === "read"];
    const result = await page.evaluate(async (work) => (await import(work.path)).measure(work), work);
    if (isOffline) await (await site.session(page)).send("Storage.clearDataForOrigin", { origin: site.origin, storageTypes: "all" });
    await page.close();
    return { ...result, requests };
  };
  const [download, read] = [await run("download"), await run("read")];
  return [download.requests, download.flushes, download.files, download.megabytes, download.withOpeningMs, read.ms, read.withOpeningMs];
}
