// Runs the example "A stream for every user" of docs/security/tokens.md in Chromium, behind nginx.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";

import { PROGRAM, Scratch, Server } from "./program.js";
import { startProxy } from "./proxy.js";
import { launch } from "./site.js";

const MANUAL = readFileSync(new URL("../../docs/security/tokens.md", import.meta.url), "utf8");
const NGINX = MANUAL.split("```nginx\n")[1]?.split("```")[0] ?? assert.fail("the manual has no nginx block");
const BACKEND = readFileSync(new URL("../examples/users/backend.mjs", import.meta.url), "utf8");
const WORDS = "Each of these words arrives once, whatever happens on its way.".split(" ");

/**
 * Returns a text with some passages replaced.
 *
 * @param {string} text
 * @param {Record<string, string>} changes
 */
function edited(text, changes) {
  for (const [old, changed] of Object.entries(changes)) {
    assert.ok(text.includes(old), old);
    text = text.replace(old, changed);
  }
  return text;
}

test("a user's page gets each piece once, across a reload, a token's expiry and a killed server", async (t) => {
  assert.ok(BACKEND.slice(BACKEND.indexOf("import ")).trimEnd().split("\n").length < 60);
  const scratch = new Scratch();
  const [logs, tokens, file] = [join(scratch.path, "logs"), join(scratch.path, "tokens"), join(scratch.path, "backend.mjs")];
  const rights = ["--create", "--append", "--read"].flatMap((it) => [it, "user/*"]);
  const secret = execFileSync(PROGRAM, ["token", tokens, "backend", ...rights], { encoding: "utf8" }).trim();
  const admin = execFileSync(PROGRAM, ["token", tokens, "ops", "--admin", "*"], { encoding: "utf8" }).trim();
  const args = ["--tokens", tokens, "--disk-reserve", "1M"];
  let server = await Server.start(logs, args);
  t.after(() => server.kill().then(() => scratch.remove()));
  const address = new URL(server.url).host;

  // Patch the backend to wait for a line on standard input before each word, so that the test sets the pace.
  const code = edited(BACKEND, {
    "127.0.0.1:8080": address,
    'listen(3000, "127.0.0.1")': 'listen(0, "127.0.0.1", function () { console.log(this.address().port); })',
    "ttl_seconds: 600": "ttl_seconds: 2",
    "sleep(1000)": "lines.next()",
  });
  const lines = 'import { createInterface } from "node:readline";\nconst lines = createInterface(process.stdin)[Symbol.asyncIterator]();';
  writeFileSync(file, `${lines}\n${code}`);
  const env = { ...process.env, PROGLOG_TOKEN: secret };
  const backend = spawn(process.execPath, [file], { env, stdio: ["pipe", "pipe", "inherit"] });
  t.after(() => backend.kill());
  const port = String((await once(backend.stdout, "data"))[0]).trim();
  const nginx = await startProxy("nginx", edited(NGINX, { ":3000": `:${port}` }), server.url);
  t.after(() => nginx.stop());
  const browser = await launch();
  t.after(() => browser.close());

  const logIn = async (/** @type {string} */ user) => {
    const page = await (await browser.newContext()).newPage();
    page.setDefaultTimeout(60_000);
    await page.goto(`${nginx.origin}/login/${user}`);
    return page;
  };
  const alice = await logIn("alice");
  let count = 0;
  const release = (/** @type {number} */ words) => {
    count += words;
    backend.stdin.write("\n".repeat(words));
  };
  const seesAll = async () => {
    const expected = `${WORDS.slice(0, count).join(" ")} `;
    await alice.waitForFunction((it) => (document.querySelector("#answer")?.textContent?.length ?? 0) >= it, expected.length);
    assert.equal(await alice.textContent("#answer"), expected);
  };
  await alice.click("button");
  release(2);
  await seesAll();

  release(1);
  await alice.reload();
  await seesAll();

  // The page requests a new token only after its event stream has ended. By then the old token has expired.
  const url = (await alice.waitForRequest(/live=sse/)).url();
  await alice.waitForRequest(/\/token$/);
  release(2);
  const expired = await fetch(url);
  assert.deepEqual([expired.status, (await expired.json()).kind], [401, "token_expired"]);
  await seesAll();

  release(2);
  await server.kill();
  release(2);
  server = await Server.start(logs, args, address);
  await seesAll();
  release(WORDS.length - count);
  await seesAll();

  // Send `Origin` without `Sec-Fetch-Site`, as a browser does over plain HTTP to a host other than localhost.
  const stream = "/logs/v1/stream/user/alice/answers";
  const change = async (/** @type {string} */ method, /** @type {string} */ path, more = {}, body = "") => {
    const headers = { authorization: `Bearer ${admin}`, origin: nginx.origin, "content-type": "application/json", ...more };
    const answer = await fetch(`${nginx.origin}${path}`, { method, headers, body });
    assert.ok(answer.ok, await answer.text());
  };
  await change("DELETE", stream);
  await change("PUT", stream, {}, '["again"]');
  await alice.waitForFunction(() => document.querySelector("#answer")?.textContent === "again");
  await change("PUT", `${stream}-fork`, { "stream-forked-from": stream });

  const bob = await logIn("bob");
  const statuses = await bob.evaluate(async () => {
    for (;;) {
      const { token } = await (await fetch("/token", { method: "POST" })).json();
      const status = async (/** @type {string} */ user) =>
        (await fetch(`/logs/v1/stream/user/${user}/answers?access_token=${token}`)).status;
      const found = [await status("bob"), await status("alice")];
      // Retry on 401, because on a busy machine the token may expire before it is used.
      if (!found.includes(401)) return found;
    }
  });
  assert.deepEqual(statuses, [200, 403]);
  assert.equal(await bob.textContent("#answer"), "");
});
