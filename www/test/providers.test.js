// Tests the manual's options for identity providers, and what clients see when tokens expire or keys change.

import { deepEqual, equal, fail, match, ok } from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { readFileSync, writeFileSync } from "node:fs";
import { request } from "node:http";
import { join } from "node:path";
import { after, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { stream } from "@durable-streams/client";

import { PROVIDERS, newKey, serveKeys, tokenOfSecret } from "./issuer.js";
import { PROGRAM, Scratch, Server, startNats } from "./program.js";

/** @typedef {import("node:test").TestContext} Context */

const MANUAL = readFileSync(new URL("../../docs/security/providers.md", import.meta.url), "utf8");
const [RSA, CURVE, EDWARDS] = [newKey("rsa=", "RS256"), newKey("curve"), newKey("edwards", "EdDSA")];
const ANN = { iss: "id", aud: "logs", sub: "ann" };
const FOR_ANN = ["--jwt-issuer", "id", "--jwt-audience", "logs", "--jwt-admin", "*"];

const scratch = new Scratch();
after(() => scratch.remove());
let servers = 0;

/** Returns the key URL's path and the server options from a provider's row in the manual. @param {string} name */
function documented(name) {
  const row = MANUAL.split("\n").find((it) => it.startsWith(`| ${name} |`)) ?? fail(name);
  const [keys = "", issuer = "", audience = "", ...teams] = row.split("`").filter((_, n) => n % 2 === 1);
  const rules = ["user/{sub}/*", ...teams].flatMap((it) => ["--jwt-create", it]);
  return { path: new URL(keys).pathname, args: ["--jwt-issuer", issuer, "--jwt-audience", audience, ...rules] };
}

/** @param {Context} t @param {string[]} args */
async function start(t, args) {
  const server = await (args.includes("--join")
    ? Server.start("shop", ["--engine", "nats", ...args])
    : Server.start(join(scratch.path, `${servers++}`), ["--engine", "native", "--disk-reserve", "0", ...args]));
  t.after(() => server.kill());
  /** @param {string} token @param {unknown} [json] */
  const ask = async (token, method = "GET", path = "token", json) => {
    const headers = { authorization: `Bearer ${token}`, "content-type": "application/json" };
    const response = await fetch(`${server.url}v1/${path}`, { method, headers, body: JSON.stringify(json) });
    return { status: response.status, headers: response.headers, body: JSON.parse((await response.text()) || "null") };
  };
  return { url: server.url, ask };
}

/**
 * Calls `attempt` with a near expiry time. Retries with a longer one, since a token may expire unused under load.
 *
 * @param {(exp: number, untilExpired: () => Promise<void>) => Promise<void>} attempt
 */
async function withNearExpiry(attempt) {
  for (let ms = 500; ; ms += 500) {
    const expiryMs = Date.now() + ms;
    try {
      return await attempt(expiryMs / 1000, () => sleep(Math.max(0, expiryMs + 10 - Date.now())));
    } catch (error) {
      if (ms >= 4000) throw error;
    }
  }
}

describe("identity providers", { concurrency: 4, timeout: 180_000 }, () => {
  for (const [name, { path, key, header, claims, variants = [], teams }] of Object.entries(PROVIDERS)) {
    test(`the manual's options work for ${name}`, async (t) => {
      const [signer, options] = [[CURVE, EDWARDS].find((it) => it.jwk.alg === key?.["alg"]) ?? RSA, documented(name)];
      const origin = await serveKeys(t, path, () => [{ ...signer.jwk, ...key }]);
      const { ask } = await start(t, ["--jwks", origin + options.path, ...options.args]);
      const token = (changes = {}) => signer.token({ ...claims, ...changes }, header);
      const prefixes = [`user/${claims["sub"]}`, ...teams];
      for (const variant of [{}, ...variants]) {
        const { body } = await ask(token(variant));
        deepEqual([body.error, body.unmet_rules, body.create], [undefined, undefined, prefixes.map((it) => `${it}/*`)]);
      }
      for (const prefix of prefixes) equal((await ask(token(), "PUT", `stream/${prefix}/notes`)).status, 201, prefix);
      equal((await ask(token(), "PUT", "stream/team/other/notes")).status, 403);
      for (const [refused, option] of /** @type {const} */ ([
        [token({ iss: "other" }), /--jwt-issuer/],
        [token({ aud: "other" }), /--jwt-audience/],
        [token({ aud: undefined, azp: "other", client_id: "other" }), /--jwt-audience/],
        [token({ aud: undefined, azp: undefined, client_id: undefined }), /--jwt-audience/],
        [token({ sts: "pending" }), /finish signing in/],
        ["opaque", /--jwt-audience/],
        [tokenOfSecret("s".repeat(40), claims), /--jwt-secret-file/],
      ])) {
        const { status, body } = await ask(refused);
        equal(status, 401, body.error);
        match(body.error, option);
      }
    });
  }

  test("the manual's options work for Supabase's legacy secret, and give its anonymous users no team", async (t) => {
    const [file, secret] = [join(scratch.path, "secret"), "s+/=".repeat(22)];
    writeFileSync(file, secret);
    const { ask } = await start(t, ["--jwt-secret-file", file, ...documented("Supabase").args]);
    const create = (/** @type {string} */ name, more = {}) => ask(tokenOfSecret(secret, { ...PROVIDERS["Supabase"]?.claims, ...more }), "PUT", `stream/${name}`);
    equal((await create("team/red/a")).status, 201);
    match((await create("team/red/b", { is_anonymous: true })).body.error, /`is_anonymous` is not false/);
    equal((await create("user/guest/a", { is_anonymous: true, sub: "guest" })).status, 201);
  });

  test("a rule that gives no right says why", async (t) => {
    const keys = await serveKeys(t, "/", () => [CURVE.jwk]);
    const rules = ["--jwt-create", "a/{groups}/*,b/{orgs}/*", "--jwt-admin", "c/{team}"];
    const { ask } = await start(t, ["--jwks", keys, "--jwt-issuer", "id", "--jwt-audience", "other", "--jwt-audience", "logs", ...rules]);
    const token = CURVE.token({ ...ANN, groups: ["/red"], orgs: { red: {} } });
    /** @type {{ right: string, rule: string, reason: string }[]} */
    const unmet = (await ask(token)).body.unmet_rules;
    deepEqual(unmet.map((it) => `${it.right} ${it.rule}`), ["create a/{groups}/*", "create b/{orgs}/*", "admin c/{team}"]);
    match(unmet.map((it) => it.reason).join(), /\{\/groups\}.*\{orgs\.\*\}.*`team` is missing/);
    for (const [n, name] of ["a/red/x", "b/red/x", "c/red"].entries()) {
      for (const { status, body } of [await ask(token, "PUT", `stream/${name}`), await ask(token, "POST", "tokens", { create: [name] })]) {
        deepEqual([status, unmet.filter((it) => body.error.includes(it.reason))], [403, [unmet[n]]]);
      }
    }
  });

  test("a joined server takes another's short-lived tokens at once, also of a new key or line", async (t) => {
    const [file, keys, nats] = [join(scratch.path, "tokens"), [RSA.jwk], await startNats(scratch.path)];
    t.after(() => nats.stop());
    writeFileSync(file, "");
    const args = ["--join", ...nats.args, "--tokens", file, "--jwks", await serveKeys(t, "/", () => keys), ...FOR_ANN];
    const [one, other] = [await start(t, args), await start(t, args)];
    const exchange = async (/** @type {string} */ maker) => {
      const { token } = (await one.ask(maker, "POST", "tokens", { read: ["a"] })).body;
      equal((await other.ask(token)).status, 200);
    };
    await exchange(RSA.token(ANN));
    keys.push(CURVE.jwk);
    await exchange(CURVE.token(ANN));
    await exchange(execFileSync(PROGRAM, ["token", file, "new", "--read", "*"], { encoding: "utf8" }).trim());
  });

  for (const live of /** @type {const} */ (["long-poll", "sse"])) {
    test(`the protocol's client outlives its token with ${live}`, async (t) => {
      const { url, ask } = await start(t, ["--jwks", await serveKeys(t, "/", () => [CURVE.jwk]), ...FOR_ANN]);
      await withNearExpiry(async (exp, untilExpired) => {
        const [path, lasting] = [`stream/${exp}`, CURVE.token(ANN)];
        await ask(lasting, "PUT", path, [1]);
        const authorization = () => `Bearer ${Date.now() < exp * 1000 ? CURVE.token({ ...ANN, exp }) : lasting}`;
        const read = async () => {
          const response = await stream({ url: `${url}v1/${path}`, live, headers: { authorization } });
          const all = [];
          response.closed.catch(() => {});
          for await (const message of response.jsonStream()) if (all.push(message) === 2) break;
          return all;
        };
        const append = async () => {
          while ((await ask(lasting, "GET", `streams?prefix=${exp}`)).body.streams[0].waiting === 0) await sleep(10);
          const hasWaited = Date.now() < exp * 1000;
          await untilExpired();
          await ask(lasting, "POST", path, [2]);
          return hasWaited;
        };
        deepEqual(await Promise.all([read(), append()]), [[1, 2], true]);
      });
    });
  }

  test("a token that expires while its key is fetched, or its body is sent, gets no 401", async (t) => {
    let keys = Promise.resolve([RSA.jwk]);
    const { url, ask } = await start(t, ["--jwks", await serveKeys(t, "/", () => keys), ...FOR_ANN]);
    const lasting = RSA.token(ANN);
    await ask(lasting, "PUT", "stream/a", [1]);
    await withNearExpiry(async (exp, untilExpired) => {
      const key = newKey(`${exp}`);
      keys = untilExpired().then(() => [RSA.jwk, key.jwk]);
      const headers = { authorization: `Bearer ${RSA.token({ ...ANN, exp })}` };
      const exchange = request(`${url}v1/tokens`, { method: "POST", headers });
      exchange.write('{"read":');
      const get = (/** @type {string} */ path) => ask(key.token({ ...ANN, exp }), "GET", path);
      const [read, poll, records, [exchanged]] = await Promise.all([
        get("stream/a?offset=-1"),
        get("stream/a?offset=-1&live=long-poll"),
        get("records/a?from=0&wait_ms=5000"),
        once(exchange, "response"),
        keys.then(() => exchange.end('["a"]}')),
      ]);
      deepEqual([read.body, poll.status, exchanged.resume().statusCode], [[1], 204, 503]);
      deepEqual([records.status, records.body, records.headers.get("next-offset")], [200, null, "0"]);
      ok(!poll.headers.has("stream-up-to-date"));
      deepEqual((await ask(lasting, "GET", `stream/a?offset=${poll.headers.get("stream-next-offset")}`)).body, [1]);
    });
  });
});
