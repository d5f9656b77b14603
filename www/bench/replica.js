// Compares the replica with plain requests, @durable-streams/client, y-websocket and y-indexeddb, in one Chromium. The
// servers run on this machine. Each measurement has a new page.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, readFileSync } from "node:fs";
import { connect, createServer } from "node:net";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { gzipSync } from "node:zlib";

import { build } from "esbuild";

import { Server } from "../test/program.js";
import { freePort } from "../test/proxy.js";
import { Site, originOf, serve } from "../test/site.js";

/** @typedef {import("playwright-core").Page} Page */
/** @typedef {{ rounds: number, backlog: number, records: number, edits: number, keystrokes: number, replicas: number, open: number }} Plan */
/** @typedef {{ title: string, peer: string, ratioMax?: number, ours: number[], theirs: number[] }} Row times in ms */

/** @type {Omit<Plan, "rounds">} */
export const SIZES = { backlog: 10_000, records: 100_000, edits: 30, keystrokes: 250_000, replicas: 1000, open: 200 };

/** The round trip between a device and its server, for edits. */
const ROUND_TRIP_MS = 50;

const WWW = fileURLToPath(new URL("..", import.meta.url));

/**
 * @param {string} directory for the browser's profile and the server's logs; it has to be on a disk
 * @param {Plan} plan
 * @param {(what: string) => void} [tell]
 * @returns {Promise<{ version: string, rows: Row[], quota: { title: string, bytes: number } }>}
 */
export async function measureReplica(directory, plan, tell = () => {}) {
  /** @type {(() => unknown)[]} */
  const stops = [];
  try {
    const files = join(directory, "replica-site");
    mkdirSync(files);
    await build({ entryPoints: [join(WWW, "bench/replica_page.js")], outdir: files, bundle: true, minify: true, format: "esm", tsconfigRaw: {} });
    const web = await serve(files);
    const site = await Site.startPlain(join(directory, "replica-profile"), web);
    stops.push(() => site.stop());
    const server = await Server.start(join(directory, "replica-logs"), ["--allow-origin", originOf(web), "--disk-reserve", "1M"]);
    stops.push(() => server.kill());
    const port = await freePort();
    const program = join(WWW, "node_modules/@y/websocket-server/src/server.js");
    const sockets = spawn(process.execPath, [program], { env: { HOST: "127.0.0.1", PORT: `${port}` }, stdio: ["ignore", "pipe", "inherit"] });
    stops.push(() => sockets.kill());
    await once(sockets.stdout, "data");
    const [farServer, farSockets] = [await startDelay(Number(new URL(server.url).port), stops), await startDelay(port, stops)];

    /** @type {(page: Page) => Call} */
    const callIn = (page) => (name, stream, count, subject = "") => {
      const url = `${name === "edit" ? `http://${farServer}/` : server.url}v1/stream/${stream}`;
      const [path, work] = ["/replica_page.js", { url, socketUrl: `ws://${farSockets}`, name: stream, count }];
      tell(`${name} ${stream} ${subject}`);
      return page.evaluate(async ({ path, name, work, subject }) => (await import(path))[name](work, subject), { path, name, work, subject });
    };
    /** @type {Call} */
    const call = async (...args) => {
      const page = await site.newEmptyPage();
      return callIn(page)(...args).finally(() => page.close());
    };
    const rows = await measureRows(call, plan);
    const title = `${plan.replicas.toLocaleString("en")} replicas with 2 KB each, ${plan.open} of them open`;
    const quota = { title, bytes: await call("fillDevice", "notes", plan.replicas, `${plan.open}`) };
    const [ours, theirs] = [await measureSwitch(site, callIn, plan.open, plan.rounds), await measureSwitch(site, callIn, 1, plan.rounds)];
    rows.push({ title: `the first append after a switch of tabs, ${plan.open} replicas open`, peer: "one replica open", ratioMax: 3, ours, theirs });
    return { version: site.version, rows, quota };
  } finally {
    for (const stop of stops) await stop();
  }
}

/**
 * Starts a relay to a local port that delays all bytes by half of `ROUND_TRIP_MS` in each direction. Returns its address.
 *
 * @param {number} port
 * @param {(() => unknown)[]} stops
 */
async function startDelay(port, stops) {
  const later = (/** @type {() => unknown} */ action) => setTimeout(action, ROUND_TRIP_MS / 2);
  const relay = createServer({ noDelay: true }, (near) => {
    const far = connect({ host: "127.0.0.1", port, noDelay: true });
    for (const [from, to] of /** @type {const} */ ([[near, far], [far, near]])) {
      from.on("data", (bytes) => later(() => to.write(bytes)));
      from.on("close", () => later(() => to.end())).on("error", () => {});
    }
  });
  stops.push(() => relay.close());
  await once(relay.listen(0, "127.0.0.1"), "listening");
  return new URL(originOf(relay)).host;
}

/** Calls a function of replica_page.js. @typedef {(name: string, stream: string, count: number, subject?: string) => Promise<any>} Call */

/**
 * Opens the first `count` replicas that `fillDevice` created, in each of two tabs. Returns the append latency after
 * each tab switch.
 *
 * @param {Site} site
 * @param {(page: Page) => Call} callIn
 * @param {number} count
 * @param {number} rounds
 */
async function measureSwitch(site, callIn, count, rounds) {
  const [pages, times] = [/** @type {Page[]} */ ([]), /** @type {number[]} */ ([])];
  for (const n of [0, 1]) await callIn((pages[n] = await site.newEmptyPage()))("openNotes", "notes", count);
  for (let round = 0; round < rounds; round++) {
    const page = /** @type {Page} */ (pages[round % 2]);
    await sleep(1000);
    await page.bringToFront();
    times.push(await callIn(page)("appendWhenLeading", "notes", count));
  }
  for (const page of pages) await page.close();
  return times;
}

/** @param {Call} call @param {Plan} plan */
async function measureRows(call, { rounds, backlog, records, edits, keystrokes }) {
  await call("post", "full", records);
  const letters = await call("makeDocument", "large", keystrokes);
  const count = (/** @type {number} */ number) => number.toLocaleString("en");
  /** `ours` returns one duration for each of `titles`. `ratioMax` applies only to the first title. */
  const comparisons = [
    {
      titles: [`a backlog of ${count(backlog)} records reaches the server`, "… and is confirmed on the device"],
      peer: "large requests",
      ratioMax: 2,
      ours: (/** @type {number} */ round) => call("backlog", `backlog-${round}`, backlog),
      theirs: (/** @type {number} */ round) => call("post", `posted-${round}`, backlog),
    },
    {
      titles: [`a new device stores ${count(records)} records`, "… and has read them"],
      peer: "@durable-streams/client",
      ratioMax: 2,
      ours: () => call("newReplica", "full", records),
      theirs: () => call("newClient", "full", records),
    },
    {
      titles: [`an edit shows on another device, with a round trip of ${ROUND_TRIP_MS} ms`],
      peer: "y-websocket",
      ratioMax: 2,
      ours: (/** @type {number} */ round) => call("edit", `edit-${round}`, edits, "proglog"),
      theirs: (/** @type {number} */ round) => call("edit", `edit-${round}`, edits, "peer"),
    },
    {
      titles: [`a document of ${count(keystrokes)} keystrokes opens offline`],
      peer: "y-indexeddb",
      ratioMax: 1.2,
      ours: () => call("openDocument", "large", letters, "proglog"),
      theirs: () => call("openDocument", "large", letters, "peer"),
    },
  ];
  /** @type {Row[]} */
  const rows = [];
  for (const { titles, peer, ratioMax, ...subjects } of comparisons) {
    const times = { ours: /** @type {any[]} */ ([]), theirs: /** @type {any[]} */ ([]) };
    for (let round = 0; round < rounds; round++) {
      const order = /** @type {("ours" | "theirs")[]} */ (round % 2 ? ["theirs", "ours"] : ["ours", "theirs"]);
      for (const subject of order) times[subject].push(await subjects[subject](round));
    }
    for (const [n, title] of titles.entries()) {
      rows.push({ title, peer, ...(n === 0 && { ratioMax }), ours: times.ours.map((ms) => [ms].flat()[n]), theirs: times.theirs });
    }
  }
  return rows;
}

/**
 * Returns the code size that the replica adds to the log (page and worker together), and that each adapter adds to the
 * replica. Sizes are in bytes, minified and gzipped, without peer dependencies.
 */
export async function addedBytes() {
  const { peerDependencies } = JSON.parse(readFileSync(join(WWW, "package.json"), "utf8"));
  const sizeOf = async (/** @type {string[]} */ ...entries) => {
    const contents = entries.map((entry) => `export * from "proglog${entry}";`).join("");
    const options = { conditions: ["production"], external: Object.keys(peerDependencies), tsconfigRaw: {} };
    const { outputFiles } = await build({ stdin: { contents, resolveDir: WWW }, bundle: true, minify: true, format: "esm", write: false, ...options });
    return gzipSync(outputFiles[0]?.contents ?? "", { level: 9 }).length;
  };
  const page = await sizeOf("/replica");
  /** @type {Record<string, number>} */
  const added = { replica: page + (await sizeOf("/replica/worker")) - (await sizeOf("")) - (await sizeOf("/worker")) };
  for (const name of ["yjs", "tanstack-db", "react"]) added[name] = (await sizeOf("/replica", `/${name}`)) - page;
  return added;
}
