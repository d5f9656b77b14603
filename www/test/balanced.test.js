// Runs the Durable Streams conformance suite on three servers that share a three-node NATS cluster, behind the manual's
// round-robin load balancer. It is part of `make test-long`, because it meets the deadlines only on an idle machine.

import { ok } from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Scratch, spawnNats } from "./program.js";
import { passSuiteBalanced } from "./protocol.js";
import { freePort } from "./proxy.js";

const THREE = [0, 1, 2];

test("three servers behind HAProxy follow the protocol", async (t) => {
  const scratch = new Scratch();
  await passSuiteBalanced(t, ["--engine", "nats", "--join", ...(await startCluster(t, scratch))], scratch);
});

/**
 * Starts three NATS nodes, and returns the options that `proglog` needs for them.
 *
 * @param {import("node:test").TestContext} t
 * @param {Scratch} scratch
 */
async function startCluster(t, scratch) {
  const addresses = () => Promise.all(THREE.map(async () => `127.0.0.1:${await freePort()}`));
  const [clients, monitors, routes] = await Promise.all([addresses(), addresses(), addresses()]);
  for (const n of THREE) {
    const config = `server_name: n${n}, listen: "${clients[n]}", http: "${monitors[n]}", log_file: n${n}.log
      jetstream { store_dir: n${n}, sync_interval: always }
      cluster { name: logs, listen: "${routes[n]}", routes: ${JSON.stringify(routes.map((it) => `nats://${it}`))} }`;
    writeFileSync(join(scratch.path, `n${n}.conf`), config);
    const node = spawnNats(scratch.path, `n${n}.conf`);
    t.after(() => node.kill("SIGKILL"));
  }
  const urls = monitors.map((it) => `http://${it}`);
  for (const url of urls) {
    const deadline = Date.now() + 120_000;
    while (!(await fetch(`${url}/healthz`).then((it) => it.ok, () => false))) {
      ok(Date.now() < deadline, `${url} is not healthy`);
      await sleep(100);
    }
  }
  return ["--nats-url", clients.join(), "--nats-monitor", urls.join()];
}
