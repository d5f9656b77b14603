// The server as browsers and proxies use it: behind nginx, HAProxy and Varnish, through their caches, and over HTTP/2.

import { deepEqual, equal, match, ok } from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { createServer, get, request } from "node:http";
import { connect } from "node:http2";
import { createRequire } from "node:module";
import { join } from "node:path";
import { pipeline } from "node:stream/promises";
import { text } from "node:stream/consumers";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { createServer as createVite, preview } from "vite";

import { PROGRAM, Scratch, Server } from "./program.js";
import { BARE, documented, freePort, startProxy } from "./proxy.js";
import { launch, originOf, serve } from "./site.js";

/** @typedef {import("node:test").TestContext} Context */

const JSON_TYPE = { "content-type": "application/json" };
const CACHED = ["--cache-seconds", "60"];

/**
 * @param {Context} t
 * @param {string[]} args
 */
async function startServer(t, args, scratch = new Scratch()) {
  const start = (/** @type {string | undefined} */ address) =>
    Server.start(join(scratch.path, "log"), ["--engine", "native", "--disk-reserve", "0", ...args], address);
  let server = await start(undefined);
  t.after(() => server.kill().then(() => scratch.remove()));
  const restart = async () => {
    await server.kill();
    server = await start(new URL(server.url).host);
  };
  return { url: server.url, restart };
}

/**
 * Starts a proxy, and returns the server's URL through it.
 *
 * @param {Context} t
 * @param {import("./proxy.js").Kind} kind
 * @param {string} config
 * @param {{ url: string }} server
 */
async function through(t, kind, config, server) {
  const proxy = await startProxy(kind, config, server.url);
  t.after(proxy.stop);
  return `${proxy.origin}${config.includes("/logs") ? "/logs" : ""}/`;
}

/**
 * Sends JSON in a request that must succeed.
 *
 * @param {string} method
 * @param {string} url
 * @param {unknown} [body]
 * @param {Record<string, string>} [headers]
 */
async function send(method, url, body, headers) {
  const response = await fetch(url, { method, headers: { ...JSON_TYPE, ...headers }, body: JSON.stringify(body) });
  ok(response.ok, `${method} ${url}: ${response.status}`);
  return response;
}

/**
 * Returns a function that reads events until they match a pattern, and returns the match.
 *
 * @param {Response} response
 */
function eventsOf(response) {
  const reader = /** @type {ReadableStream} */ (response.body).pipeThrough(new TextDecoderStream()).getReader();
  let received = "";
  return async (/** @type {RegExp} */ pattern) => {
    while (!pattern.test(received)) {
      const { done, value } = await reader.read();
      ok(!done, `the events ended without ${pattern}: ${received}`);
      received += value;
    }
    return /** @type {RegExpMatchArray} */ (received.match(pattern));
  };
}

/**
 * Adds a token for a user's own streams to a file, and returns its header.
 *
 * @param {string} file
 * @param {string} name
 */
function tokenOf(file, name) {
  const token = execFileSync(PROGRAM, ["token", file, name, "--admin", `${name}/*`], { encoding: "utf8" });
  return { authorization: `Bearer ${token.trim()}` };
}

/**
 * Waits until the server's first stream has a live reader.
 *
 * @param {{ url: string }} server
 */
async function untilWaiting({ url }) {
  while ((await (await fetch(`${url}v1/streams`)).json()).streams[0].waiting === 0) await sleep(10);
}

/**
 * Checks that a message passes through a proxy to every live route. Each route has two readers with identical requests.
 *
 * @param {Context} t
 * @param {(server: { url: string }) => Promise<string>} startFront starts the proxy, and returns the server's URL through it
 */
async function reachesLiveReaders(t, startFront, hasTokens = false) {
  const scratch = new Scratch();
  const file = join(scratch.path, "tokens");
  const headers = hasTokens ? tokenOf(file, "ann") : {};
  const server = await startServer(t, hasTokens ? ["--tokens", file] : CACHED, scratch);
  const url = `${await startFront(server)}v1/`;
  await send("PUT", `${url}stream/ann/a`, undefined, headers);
  const events = ["stream/ann/a?offset=now&live=sse", "follow?stream=ann/a", "follow"];
  const polls = ["offset=now", "last=0", "since=1h", "reader=r"].map((it) => `stream/ann/a?${it}&live=long-poll`);
  const paths = [...events, ...polls, "records/ann/a?from=0&wait_ms=5000"];
  const read = async (/** @type {string} */ path) => {
    const body = path === "follow" ? { list: [{ stream: "ann/a", offset: "now" }] } : undefined;
    const ask = () => send(body ? "POST" : "GET", url + path, body, headers);
    if (!events.includes(path)) {
      // A long poll must succeed on the first try. Retry only `wait_ms` requests, which may time out under load.
      let text = "";
      do text = await (await ask()).text();
      while (!text && !polls.includes(path));
      return match(text, /news/, path);
    }
    const response = await ask();
    equal(response.headers.get("cache-control"), `${hasTokens ? "private, " : ""}no-cache, no-transform`);
    equal(response.headers.get("content-encoding"), null);
    await eventsOf(response)(/"news"/);
  };
  const append = async () => {
    const list = async () => (await send("GET", `${server.url}v1/streams`, undefined, headers)).json();
    while ((await list()).streams[0].waiting < 2 * paths.length) await sleep(10);
    await send("POST", `${url}stream/ann/a`, ["news"], headers);
  };
  await Promise.all([...paths.map(read), ...paths.map(read), append()]);
}

// Run separately from the test with a thousand readers, which could delay an append until the long polls time out.
describe("live routes", { concurrency: 3, timeout: 180_000 }, () => {
  for (const [kind, page] of /** @type {const} */ ([["nginx", "operate/proxies"], ["nginx", "security/tokens"], ["nginx", "apps/offline"], ["haproxy", "operate/proxies"], ["haproxy", "operate/scaling"], ["varnish", "operate/proxies"]])) {
    const config = documented(kind, page)
      .replace(/listen 443.*?\.key;/s, "listen 80;")
      .replace(/^.*:3000.*$/m, "")
      .replace(/server a 10\..*/s, "server a 127.0.0.1:8080\n");
    test(`each live route works behind the ${kind} of ${page}.md`, (t) => reachesLiveReaders(t, (server) => through(t, kind, config, server)));
  }

  for (const hasTokens of [false, true]) {
    test(`each live route works behind Express's compression, ${hasTokens ? "with" : "without"} tokens`, (t) =>
      reachesLiveReaders(t, async (server) => {
        const compress = createRequire(import.meta.url)("compression")();
        const front = createServer((message, response) => compress(message, response, () => {
          const { method, headers, url: path } = message;
          const passed = request(server.url, { method, headers, path }, (answer) => {
            response.writeHead(answer.statusCode ?? 502, answer.headers);
            pipeline(answer, response).catch(() => answer.destroy());
          });
          message.pipe(passed).on("error", () => response.destroy());
        })).listen(0, "127.0.0.1");
        t.after(() => front.close().closeAllConnections());
        await once(front, "listening");
        return `${originOf(front)}/`;
      }, hasTokens));
  }

  for (const isPreview of [false, true]) {
    test(`each live route works behind vite ${isPreview ? "preview" : "dev"}`, (t) =>
      reachesLiveReaders(t, async (server) => {
        const root = new Scratch();
        const options = { host: "127.0.0.1", port: await freePort(), proxy: { "/v1/": { target: server.url } } };
        const config = { root: root.path, logLevel: /** @type {const} */ ("silent"), server: options, preview: options };
        const vite = await (isPreview ? preview(config) : (await createVite(config)).listen());
        t.after(() => vite.close().then(() => root.remove()));
        return vite.resolvedUrls?.local[0] ?? "";
      }));
  }
});

describe("proxies", { concurrency: true, timeout: 180_000 }, () => {
  for (const kind of /** @type {const} */ (["nginx", "haproxy", "varnish"])) {
    for (const [name, config] of Object.entries({ "its defaults": BARE[kind], "the manual's settings": documented(kind) })) {
      test(`streams work behind ${kind} with ${name}`, async (t) => {
        const server = await startServer(t, []);
        const url = await through(t, kind, config, server);
        const stream = `${url}v1/stream/a`;
        const created = await send("PUT", stream, ["first"]);
        equal(created.headers.get("location"), stream);
        await send("PUT", `${url}v1/stream/fork`, undefined, { "stream-forked-from": new URL(stream).pathname });

        const poll = fetch(`${stream}?live=long-poll&offset=${created.headers.get("stream-next-offset")}`);
        await untilWaiting(server);
        const one = eventsOf(await fetch(`${stream}?offset=-1&live=sse`));
        const many = eventsOf(await send("POST", `${url}v1/follow`, { streams: { a: "-1", fork: "now" } }));
        const [, id = ""] = await one(/"first".\nid: (.+)\n/);
        await many(/"first"/);
        await send("POST", stream, ["second"]);
        await Promise.all([one(/"second"/), many(/"second"/)]);
        deepEqual(await (await poll).json(), ["second"]);

        const long = "x".repeat(5000);
        await send("POST", stream, [long], { "stream-closed": "true" });
        const [, last = ""] = await one(/"streamClosed":true}\nid: (.+)\n/);
        const resume = (/** @type {string} */ id) => fetch(`${stream}?offset=-1&live=sse`, { headers: { "last-event-id": id } });
        match(await (await resume(id)).text(), /^event: data\ndata:\["second",/);
        equal((await resume(last)).status, 204);

        const read = await fetch(`${stream}?offset=-1`);
        equal(read.headers.get("content-encoding"), "gzip");
        deepEqual(await read.json(), ["first", "second", long]);
        const again = await fetch(`${stream}?offset=-1`, { headers: { "if-none-match": read.headers.get("etag") ?? "" } });
        // Accept 200 from a caching proxy: on a cache miss it may fetch and send the full response.
        ok(again.status === 304 || (config.includes("proxy_cache") && again.ok), `${again.status}`);
        if (config === BARE[kind]) return;

        if (kind === "nginx") {
          const coding = async (/** @type {string} */ path) => (await send("HEAD", url + path)).headers.get("content-encoding");
          deepEqual(await Promise.all(["main.js", "dist/proglog_bg.wasm", "v1/stream/a?offset=-1&live=sse"].map(coding)), ["gzip", "gzip", null]);
        }

        await send("PUT", `${url}v1/stream/large`, Array(3).fill("x".repeat(600_000)));
        match((await send("HEAD", `${url}v1/stream/large`)).headers.get("stream-next-offset") ?? "", /_0+3$/);
      });
    }
  }

  for (const [kind, readers] of /** @type {const} */ ([["nginx", 1000], ["varnish", 100]])) {
    test(`${readers} long polls collapse in the cache of ${kind}`, async (t) => {
      const server = await startServer(t, CACHED);
      const stream = `${await through(t, kind, documented(kind), server)}v1/stream/a`;
      const end = (await send("PUT", stream)).headers.get("stream-next-offset");
      const counts = async () => {
        const metrics = await (await fetch(`${server.url}metrics`)).text();
        return Number(metrics.match(/^proglog_request_seconds_count (\d+)/m)?.[1]);
      };
      const polls = Array.from({ length: readers }, () => get(`${stream}?cursor=1&live=long-poll&offset=${end}`, { agent: false }));
      const bodies = Promise.all(polls.map(async (it) => text((await once(it, "response"))[0])));
      await Promise.all(polls.map((it) => once(it, "finish")));
      await untilWaiting(server);
      const before = await counts();
      await send("POST", stream, ["news"]);
      deepEqual(new Set(await bodies), new Set(['["news"]']));
      // Subtract the append and the first request for metrics.
      const reached = (await counts()) - before - 2;
      t.diagnostic(`${reached} of ${readers} long polls reached the server`);
      equal(reached, 1);
    });
  }

  // Remove the cache bypass for authorized requests, so that nginx relies on the server's headers alone.
  const trusting = documented("nginx").replace("$http_authorization", "");
  for (const [kind, config] of /** @type {const} */ ([["nginx", trusting], ["varnish", documented("varnish")]])) {
    test(`a second user gets nothing of a guarded stream from the cache of ${kind}`, async (t) => {
      const scratch = new Scratch();
      const file = join(scratch.path, "tokens");
      const [ann, bob] = ["ann", "bob"].map((name) => tokenOf(file, name));
      const server = await startServer(t, [...CACHED, "--tokens", file], scratch);
      const stream = `${await through(t, kind, config, server)}v1/stream/ann/a`;
      await send("PUT", stream, ["secret"], ann);
      for (const url of [`${stream}?offset=-1`, `${stream}?offset=-1&live=long-poll`]) {
        const own = await send("GET", url, undefined, ann);
        deepEqual(await own.json(), ["secret"]);
        equal(own.headers.get("cache-control"), "private, max-age=60");
        match(own.headers.get("vary") ?? "", /authorization/);
        equal((await fetch(url, { headers: { ...bob } })).status, 403);
        equal((await fetch(url)).status, 401);
      }
    });
  }

  test("one HTTP/2 connection follows many streams and appends", async (t) => {
    const server = await startServer(t, []);
    const session = connect(server.url).on("error", () => {});
    t.after(() => session.destroy());
    const path = "/v1/stream/a";
    await send("PUT", new URL(path, server.url).href);
    const readers = Array.from({ length: 200 }, () => session.request({ ":path": `${path}?offset=-1&live=sse` }));
    await Promise.all(readers.map((it) => once(it, "response")));
    const message = JSON.stringify("x".repeat(20_000));
    const received = Promise.all(readers.map(text));
    const append = session.request({ ":path": path, ":method": "POST", "stream-closed": "true", ...JSON_TYPE }).end(message);
    equal((await once(append, "response"))[0][":status"], 204);
    ok((await received).every((it) => it.includes(`data:[${message}]\n`)));
  });

  test("a tenant's HTTP/2 connections leave room for others", async (t) => {
    const scratch = new Scratch();
    const file = join(scratch.path, "tokens");
    const [ann, bob] = ["ann", "bob"].map((name) => tokenOf(file, name));
    const server = await startServer(t, ["--tokens", file, "--descriptors-max", "128"], scratch);
    await send("PUT", `${server.url}v1/stream/ann/a`, undefined, ann);
    const statuses = new Set();
    // Exceed the server's limit of 64 connections.
    for (let n = 0; n < 80; n++) {
      const session = connect(server.url).on("error", () => {});
      t.after(() => session.destroy());
      const request = session.request({ ":path": "/v1/stream/ann/a?offset=-1&live=sse", ...ann }).on("error", () => {});
      statuses.add((await once(request.resume(), "response"))[0][":status"]);
    }
    deepEqual(statuses, new Set([200, 429]));
    await send("PUT", `${server.url}v1/stream/bob/a`, undefined, bob);
  });

  test("in Chromium", async (t) => {
    const [browser, site] = await Promise.all([launch(), serve()]);
    t.after(() => browser.close().then(() => site.close()));
    const server = await startServer(t, ["--allow-origin", originOf(site)]);

    await t.test("EventSource gets each message once across a kill, and stops after the closure", async () => {
      const [page, stream] = [await browser.newPage(), `${server.url}v1/stream/a`];
      await send("PUT", stream, [1, 2]);
      await page.goto(originOf(site));
      await page.evaluate((url) => {
        const one = Object.assign(new EventSource(`${url}v1/stream/a?offset=-1&live=sse`), { got: /** @type {number[]} */ ([]) });
        const many = Object.assign(new EventSource(`${url}v1/follow?stream=missing&stream=a`), { got: /** @type {number[]} */ ([]) });
        one.addEventListener("data", ({ data }) => one.got.push(...JSON.parse(data)));
        many.addEventListener("stream", ({ data }) => many.got.push(...(JSON.parse(data).messages ?? [])));
        Object.assign(globalThis, { sources: [one, many] });
      }, server.url);
      await page.waitForFunction("sources.every((it) => it.got.length === 2)", undefined, { timeout: 0 });
      await server.restart();
      await send("POST", stream, 3, { "stream-closed": "true" });
      await page.waitForFunction("sources.every((it) => it.readyState === EventSource.CLOSED)", undefined, { timeout: 0 });
      deepEqual(await page.evaluate("sources.map((it) => it.got)"), [[1, 2, 3], [1, 2, 3]]);
    });

    await t.test("the server's page works below a path", async (t) => {
      const [page, url] = [await browser.newPage(), await through(t, "nginx", documented("nginx"), server)];
      /** @type {string[]} */
      const outside = [];
      page.context().on("request", (it) => it.url().startsWith(url) || outside.push(it.url()));
      page.setDefaultTimeout(0);
      await page.goto(url);
      await page.getByRole("button", { name: "Append to both" }).click();
      await page.getByText("is a frame of").nth(1).waitFor();
      await page.getByRole("link", { name: "Offline list" }).click();
      await page.getByRole("button", { name: "Start the demo" }).click();
      await page.getByRole("region", { name: "Phone" }).getByText("live", { exact: true }).waitFor();
      await page.getByRole("link", { name: "Streams" }).click();
      await page.getByRole("button", { name: "New stream" }).click();
      await page.getByLabel("Name", { exact: true }).fill("below");
      await page.getByRole("button", { name: "Create" }).click();
      await page.getByRole("button", { name: "Fork" }).click();
      await page.getByRole("dialog").getByRole("button", { name: "Fork" }).click();
      await page.getByRole("region", { name: "below-fork" }).getByText("No records.").waitFor();
      await page.getByRole("link", { name: "The log" }).click();
      await page.getByLabel("Value to append").fill("hello");
      const appended = page.waitForResponse((it) => it.request().method() === "POST" && it.url() === url);
      await page.getByRole("button", { name: "Append to both" }).click();
      equal((await appended).status(), 200);
      deepEqual(outside, []);
    });
  });
});

test("the manual's balancer sends requests to each server in turn, even while their checks wait for an election", async (t) => {
  let config = documented("haproxy", "operate/scaling");
  const checked = [];
  for (const name of ["a", "b", "c"]) {
    const server = createServer(({ url }, response) => {
      if (url === "/readyz") setTimeout(() => response.end(() => server.emit("checked")), 2000).unref();
      else response.end(name);
    }).listen(0, "127.0.0.1");
    t.after(() => server.close().closeAllConnections());
    checked.push(once(server, "checked", { signal: AbortSignal.timeout(60_000) }));
    await once(server, "listening");
    const { port } = /** @type {import("node:net").AddressInfo} */ (server.address());
    config = config.replace(/10\.0\.0\.\d+:8080/, `127.0.0.1:${port}`);
  }
  const url = await through(t, "haproxy", config, { url: "http://127.0.0.1:8080" });
  await Promise.all(checked);
  // Retry: on a loaded machine, a failed health check may mark the server as down until the next check.
  for (let attempt = 0; ; attempt++) {
    const answers = [];
    while (answers.length < 3) answers.push(await (await send("POST", `${url}v1/stream/s`)).text());
    if (answers.sort().join("") === "abc") break;
    ok(attempt < 60, answers.join());
    await sleep(1000);
  }
});
