// Tests the page's view "Streams", and logging in.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";

import { CANCELS_LOGIN, DELETED, NATIVE, becomes, button, checkLooks, complaints, complaintsBut, context, directory, focused } from "./page.js";
import { logIn, makeTokens, newTab, page, region, said, serve, server, startServer, tabTo } from "./page.js";
import { PROGRAM } from "./program.js";

test("a stream is created, appended to, followed, redacted, forked, closed and deleted", async () => {
  await startServer(NATIVE);
  await newTab("#/streams");
  await said(region("Streams"), "No streams yet.");
  await button("New stream").click();
  await dialog().getByLabel("Name").fill("shop/orders");
  await dialog().getByLabel("Retain bytes").fill("5000000");
  await dialog().getByLabel("Expire if idle").fill("7200");
  await dialog().getByText("To change them later, use proglog configure").waitFor();
  await checkLooks("create");
  await button("Create").click();
  await said(region("Streams"), "Created shop/orders.");
  const orders = region("shop/orders");
  await becomes(async () => (await facts()).slice(3), ["open", "application/json", "5.0 MB", "if idle for 2 hours"]);
  execFileSync(PROGRAM, ["configure", `${server.ownUrl}v1/stream/shop/orders`, "--ttl", "3h"]);
  await becomes(async () => (await facts()).at(-1), "if idle for 3 hours");

  await orders.getByLabel("Message").fill('{"card": "visa"}');
  await orders.getByLabel("Key, optional").fill("order-7");
  await button("Append").click();
  await said(orders, "Appended record 0.");
  await send("POST", "stream/shop/orders", '[{"order": 8}, {"order": 9}]');
  await becomes(values, ['{"card": "visa"}', '{"order": 8}', '{"order": 9}']);
  await becomes(async () => (await facts()).slice(0, 2), ["0", "3"]);
  await send("PUT", "readers/billing/shop/orders", '{"offset": 1}');
  await orders.getByRole("row", { name: /^billing 1 2 / }).waitFor();

  await orders.getByRole("cell", { name: "order-7" }).click();
  await becomes(value, '{\n  "card": "visa"\n}');
  await checkLooks("stream", async () => {
    const look = (/** @type {string} */ name) => button(name).evaluate((it) => [getComputedStyle(it).color, getComputedStyle(it).borderColor]);
    for (const name of ["Redact", "End stream", "Delete stream"]) await becomes(() => look(name), await look("Go"));
    const top = (/** @type {string} */ name) => button(name).evaluate((it) => it.getBoundingClientRect().top);
    assert.ok((await top("Delete stream")) > (await top("Append")));
  });
  const keys = orders.getByRole("columnheader", { name: "Key" });
  assert.ok(await keys.isVisible());
  await confirm("Redact");
  await said(region("Record 0"), "Redacted record 0.");
  await becomes(values, ['{"order": 8}', '{"order": 9}']);
  assert.doesNotMatch(await page.content(), /visa/);
  assert.ok(await keys.isHidden());

  await button("Fork").click();
  await dialog().getByLabel("below this offset").fill("2");
  await dialog().getByRole("button", { name: "Fork" }).click();
  await region("shop/orders-fork").waitFor();
  await becomes(values, ['{"order": 8}']);
  await confirm("End stream");
  await region("Streams").getByRole("row", { name: /^shop\/orders-fork closed/ }).waitFor();
  await button("Append").waitFor({ state: "hidden" });
  assert.equal((await send("HEAD", "stream/shop/orders-fork")).headers.get("stream-closed"), "true");

  await button("Delete stream").click();
  await button("Cancel").click();
  await send("HEAD", "stream/shop/orders-fork");
  assert.deepEqual(complaints, []);
  await confirm("Delete stream");
  await said(region("Streams"), "Deleted shop/orders-fork.");
  await becomes(names, ["shop/", "shop/orders"]);
  await region("The server").waitFor();
  assert.deepEqual(complaintsBut(...DELETED), []);
});

test("the console names the server's conditions", async () => {
  await startServer([...NATIVE, "--disk-reserve", "1000000G"]);
  await newTab("#/streams");
  await region("The server").getByText(/See the server’s log for disk_full/).waitFor();
});

test("a record's author is shown as text", async () => {
  await startServer(NATIVE);
  await send("PUT", "stream/a");
  await send("POST", "records/a?copied=true", JSON.stringify({ value: btoa("1"), headers: [{ name: ":user", value: btoa("<b>ada") }] }));
  await newTab("#/streams/a?record=0");
  await region("Record 0").locator("dl", { hasText: /(?<!:)user\s*<b>ada/ }).waitFor();
});

test("a summary and a tombstone are called by their names", async () => {
  await startServer(NATIVE);
  await send("PUT", "stream/a", "[0, 1]");
  await send("POST", "records/a", JSON.stringify({ key: btoa("milk"), value: "" }));
  await newTab("#/streams/a");
  await becomes(values, ["0", "1", "deleted"]);
  const { revision } = await (await fetch(`${server.url}v1/removals/a`)).json();
  const offset = (await send("HEAD", "stream/a")).headers.get("stream-next-offset");
  await send("PUT", `summary/a?offset=${offset}&revision=${revision}`, "x".repeat(20));
  await region("a").getByText(/^The records below 3 were replaced by a summary of 20.B\.$/).waitFor();
  await region("a").getByText("No records from offset 3 on.").waitFor();
  await checkLooks("summary");
});

test("records that are removed while their answer is on its way are not shown", async () => {
  await startServer(NATIVE);
  await send("PUT", "stream/a", "[0, 1, 2]");
  await newTab("#/streams");
  await page.route(/v1\/records\/a/, async (route) => {
    const response = await route.fetch();
    await send("DELETE", "records/a?before=3");
    await becomes(async () => (await facts())[0], "3");
    await route.fulfill({ response });
  }, { times: 1 });
  await page.goto(`${server.url}#/streams/a`);
  await region("a").getByText("No records from offset 3 on.").waitFor();
});

test("the shown records follow what others do to their stream, and refusals are said in the server's words", async () => {
  await startServer(NATIVE);
  await send("PUT", "stream/a", "[0, 1, 2, 3]");
  await newTab("#/streams/a?record=1");
  await becomes(value, "1");
  await send("DELETE", "records/a?offset=1");
  await said(region("Record 1"), "Record 1 was removed.");
  await becomes(values, ["0", "2", "3"]);
  await send("DELETE", "records/a?after=2");
  await send("POST", "stream/a", "[30, 40]");
  await becomes(values, ["0", "2", "30", "40"]);

  await page.getByLabel("Message").fill("{");
  await button("Append").click();
  await said(region("a"), /^[A-Z].*JSON.*\.$/);
  await button("New stream").click();
  await dialog().getByLabel("text/plain").check();
  for (const [name, message] of /** @type {const} */ ([["a", /^A stream of this name exists/], ["b/../a", /choose another name\.$/]])) {
    await dialog().getByLabel("Name").fill(name);
    await button("Create").click();
    await said(dialog(), message);
  }
  await page.keyboard.press("Escape");

  await send("DELETE", "stream/a");
  await said(region("a"), "There is no such stream.");
  await send("PUT", "stream/a", '["another", "life"]');
  await becomes(values, ['"another"', '"life"']);
  await becomes(value, '"life"');
  assert.deepEqual(complaintsBut(409, ...DELETED), []);
});

test("names are grouped, searched and paged through, stay text, and a reload keeps the place", async () => {
  await startServer(NATIVE);
  const users = Array.from({ length: 60 }, (_, n) => `user/${100 + n}`);
  const odd = "<b>bold</b>/a?b#c%41 +";
  await Promise.all([...users, odd, "bell\u0007"].map((name) => send("PUT", `stream/${encodeURIComponent(name)}`, '"<i>x</i>"')));
  await newTab("#/streams");
  await becomes(names, ["<b>bold</", "62656c6c07", "user/"]);
  await page.getByRole("link", { name: "user/" }).click();
  await becomes(names, users.slice(0, 25));
  assert.equal(await focused(), "Streams");
  await page.getByRole("link", { name: "All streams" }).click();
  await page.getByRole("link", { name: "<b>bold</" }).click();
  await becomes(() => page.locator(".listed a").allTextContents(), ["b>/", "a?b#c%41 +"]);
  await page.getByRole("link", { name: odd }).click();
  await region(odd).getByRole("cell", { name: '"<i>x</i>"' }).waitFor();
  assert.equal(await focused(), odd);

  await page.getByLabel("Name begins with").fill("user/");
  await becomes(names, users.slice(0, 25));
  for (const [name, from] of /** @type {const} */ ([["Next page", 25], ["Next page", 50], ["Previous page", 25]])) {
    await button(name).click();
    await becomes(names, users.slice(from, from + 25));
    assert.ok(await page.locator(".listed").evaluate((it) => it.getBoundingClientRect().top >= 0));
  }
  await button("Next page").click();
  await becomes(names, users.slice(50, 75));
  await page.getByRole("link", { name: "All streams" }).click();
  await page.getByRole("link", { name: "<b>bold</" }).waitFor();
  await page.goBack();
  await becomes(names, users.slice(50, 75));
  await button("Previous page").click();
  await becomes(names, users.slice(25, 50));
  await page.reload();
  await becomes(names, users.slice(25, 50));
  await region(odd).getByRole("cell", { name: '"<i>x</i>"' }).waitFor();
  await page.getByLabel("Name begins with").fill("nobody");
  await said(region("Streams"), "No name begins like this.");
  await page.getByLabel("Name begins with").fill("user/10");
  await becomes(names, users.slice(0, 10));

  await page.getByRole("link", { name: "Back to the list" }).click();
  await region("The server").waitFor();
  await becomes(names, users.slice(0, 10));
  assert.deepEqual(complaints, []);
});

test("the list has each stream's size, last write and expiry, also after a restart", async () => {
  await startServer(NATIVE);
  const hourMs = 3_600_000;
  await send("PUT", "stream/audit");
  await send("POST", "records/audit?copied=true", JSON.stringify({ value: btoa(`"${"x".repeat(50_000)}"`), appended_ms: Date.now() - 3 * hourMs }));
  await send("PUT", "stream/chat/1", undefined, { "stream-ttl": "7200" });
  await send("PUT", "stream/chat/2", undefined, { "stream-expires-at": new Date(Date.now() + 72 * hourMs).toISOString() });
  await server.stop();
  await serve(NATIVE);
  // This tab is a live reader.
  await newTab("#/streams/chat/1");
  await newTab("#/streams");
  const cells = () => page.locator(".listed tbody tr").evaluateAll((rows) => rows.map((row) => [...row.children].map((it) => it.textContent)));
  await becomes(cells, [
    ["audit", "50.0 KB", "3 hours ago", "never", "1", "0"],
    ["chat/", "", "", "", "", ""],
    ["1", "0 B", "–", "if idle for 2 hours", "0", "1"],
    ["2", "0 B", "–", "in 3 days", "0", "0"],
  ]);
  await checkLooks("streams");
  assert.deepEqual(complaints, []);
});

test("the list waits for changes in one visible tab, and a busy server causes one refresh a second", async () => {
  await startServer(NATIVE);
  const isWait = (/** @type {import("playwright-core").Request} */ it) => it.url().includes("live=long-poll");
  await context.clock.install();
  const [first] = await Promise.all([newTab("#/streams"), context.waitForEvent("request", isWait)]);
  // Stop the page's timers, so that only the test decides when time passes.
  await context.clock.pauseAt(Date.now() + 3_600_000);
  let refreshes = 0;
  first.on("request", (it) => (refreshes += Number(it.url().includes("details=true"))));
  await Promise.all([first.waitForRequest(isWait), send("PUT", "stream/a")]);
  assert.deepEqual(await names(), ["a"]);
  await Promise.all([first.waitForResponse((it) => isWait(it.request())), send("PUT", "stream/b")]);
  for (let n = 0; n < 20; n++) await send("POST", "stream/b", "1");
  assert.deepEqual(await names(), ["a"]);
  await Promise.all([first.waitForRequest(isWait), context.clock.runFor(1000)]);
  assert.deepEqual(await names(), ["a", "b"]);
  assert.equal(refreshes, 2);

  await context.clock.resume();
  await Promise.all([first.waitForEvent("requestfailed", isWait), first.evaluate(hide, true)]);
  await send("DELETE", "stream/a");
  await Promise.all([first.waitForRequest(isWait), first.evaluate(hide, false)]);
  await becomes(names, ["b"]);

  // Seven long polls would leave the last tab without a connection.
  await Promise.all([first.waitForEvent("requestfailed", isWait), newTab("#/streams")]);
  for (let n = 0; n < 5; n++) await newTab("#/streams");
  await send("PUT", "stream/c");
  await becomes(names, ["b", "c"]);
  await first.getByRole("link", { name: "c", exact: true }).waitFor();
  assert.deepEqual(complaints, []);
});

test("a page that is shown again is current without waiting for a timer or for its dead connections", async () => {
  await startServer(NATIVE);
  await send("PUT", "stream/a", "[0]");
  await context.clock.install();
  // Wait for the list's long poll. If an earlier request of the list died, it would never ask for changes again.
  await Promise.all([newTab("#/streams/a"), context.waitForEvent("request", (it) => it.url().includes("live=long-poll"))]);
  await becomes(values, ["0"]);
  let isDead = true;
  await page.route(/\/v1\/(?!follow)/, (route) => (isDead ? undefined : route.continue()));
  await Promise.all([page.waitForRequest(/\/v1\/records\//), page.waitForRequest(/\/v1\/changes/), send("POST", "stream/a", "1")]);
  await page.evaluate(hide, true);
  await context.clock.pauseAt(Date.now() + 3_600_000);
  await send("POST", "stream/a", "2");
  await send("PUT", "stream/b");
  isDead = false;
  await page.evaluate(hide, false);
  await becomes(names, ["a", "b"]);
  await becomes(async () => (await facts())[1], "3");
  await becomes(async () => (await values()).slice(0, 2), ["0", "1"]);
  // Only the pause between two updates of the rows remains.
  await context.clock.runFor(100);
  await becomes(values, ["0", "1", "2"]);
});

test("the list polls if the server has no feed of changes", async () => {
  await startServer(NATIVE);
  let asked = 0;
  await context.route(/v1\/changes/, (route) => (asked++, route.fulfill({ status: 501, json: { error: "NATS", kind: "unsupported" } })));
  await newTab("#/streams");
  await said(region("Streams"), "No streams yet.");
  await send("PUT", "stream/a");
  await becomes(names, ["a"]);
  assert.deepEqual([asked, complaintsBut(501)], [1, []]);
});

test("the plots show appends from before the page was opened", async () => {
  await startServer(NATIVE);
  await send("PUT", "stream/a");
  const sampled = async () => (await (await fetch(`${server.url}v1/metrics`)).json()).at(-1)?.appended_records;
  await becomes(sampled, 0);
  await send("POST", "stream/a", JSON.stringify(Array(100).fill(0)));
  await becomes(sampled, 100);
  await newTab("#/streams");
  await page.getByText(/^highest [\d.]+ records\/s$/).waitFor();
  const figure = (/** @type {RegExp} */ title) => page.getByRole("figure", { name: title }).locator("b").innerText();
  await becomes(async () => /\d m?s$/.test(await figure(/latency/)), true);
  if (process.platform === "linux") assert.match(await figure(/^Memory/), /^[\d.]+ [MG]B$/);
  assert.match(await figure(/^Free disk/), /^[\d.,]+ [MGT]B$/);
  assert.match((await page.locator(".plots .line").first().getAttribute("d")) ?? "", /^M[\d.]+ [\d.]+h0/);
  assert.deepEqual(complaints, []);
});

test("a long stream is scrolled, jumped through, filtered and followed, with few rows on the page", async () => {
  await startServer(NATIVE);
  const [count, firstMs] = [20_000, Date.parse("2020-01-01T00:00:00Z")];
  const recordOf = (/** @type {number} */ n) => ({ value: btoa(`{"n":${n}}`), key: btoa(`key-${n % 5000}`), timestamp_ms: firstMs + 1000 * n, appended_ms: firstMs + 1000 * n });
  const append = (/** @type {number} */ from, /** @type {number} */ length) =>
    send("POST", "records/long?copied=true", Array.from({ length }, (_, n) => JSON.stringify(recordOf(from + n))).join("\n"));
  await send("PUT", "stream/long");
  await append(0, count);
  await newTab("#/streams/long");
  const [list, follows] = [page.locator(".records"), page.getByLabel("Follow the end")];
  await becomes(async () => (await offsets()).at(-1), count - 1);

  /** Scrolls until the list reaches `offset`. Checks at each step that the listed offsets are consecutive. */
  const scrollTo = (/** @type {number} */ offset, /** @type {number} */ top) =>
    becomes(async () => {
      await list.evaluate((list, top) => (list.scrollTop = top), top);
      const shown = await offsets();
      assert.ok(shown.length <= 300 && shown.every((it, at) => it === (shown[0] ?? 0) + at), `${shown}`);
      return top === 0 ? (shown[0] ?? count) <= offset : (shown.at(-1) ?? 0) >= offset;
    }, true);
  await scrollTo(count - 700, 0);
  assert.equal(await follows.isChecked(), false);
  await scrollTo(count - 1, 1e6);

  for (const [place, offset] of /** @type {const} */ ([["12345", 12_345], ["2020-01-01T01:00:00Z", 3600], ["2020-01-01 00:00:07.000 UTC", 7]])) {
    await page.getByLabel("Offset or time").fill(place);
    await button("Go").click();
    await becomes(value, `{\n  "n": ${offset}\n}`);
    await becomes(topOffset, offset);
  }
  // The rows above the chosen one come with a second request.
  await becomes(async () => (await offsets()).includes(6), true);
  await tabTo("7");
  await page.keyboard.press("ArrowUp");
  await region("Record 6").waitFor();
  await page.reload();
  await becomes(value, '{\n  "n": 6\n}');
  await becomes(topOffset, 6);
  await page.getByLabel("Offset or time").fill("20000");
  await button("Go").click();
  await said(region("long"), "the offsets are 0 to 19999");
  await page.getByLabel("Position in the stream").fill("10000");
  await becomes(topOffset, 10_000);

  await page.getByLabel("Key is").fill("key-42");
  await button("Filter").click();
  await page.getByText("Searched the offsets 0 to 19999.").waitFor();
  assert.deepEqual(await offsets(), [42, 5042, 10_042, 15_042]);
  await append(count, 1000);
  await becomes(offsets, [42, 5042, 10_042, 15_042, 20_042]);
  await page.getByLabel("Value contains").fill("50");
  await button("Filter").click();
  await page.getByText("Searched the offsets 0 to 20999.").waitFor();
  assert.deepEqual(await offsets(), [5042, 15_042]);
  await page.getByLabel("Key is").fill("");
  await page.getByLabel("Value contains").fill("");
  await becomes(async () => (await offsets()).slice(-2), [20_998, 20_999]);
  await append(count + 1000, 1000);
  await becomes(async () => (await offsets()).at(-1), 21_999);
  await scrollTo(21_500, 0);
  await follows.check();
  await becomes(async () => (await offsets()).at(-1), 21_999);
  assert.deepEqual(complaints, []);
});

test("a value is shown whole as JSON, text or hex, is downloaded, and has a link; a damaged record costs only its row", async () => {
  await startServer(NATIVE);
  const json = '{"id":18446744073709551615, "empty":{},"list":[[],"a,\\"b\\\\",{"c":"Grüße"}]}';
  const long = `${"long ".repeat(30_000)}end`;
  await send("PUT", "stream/v", undefined, { "content-type": "application/octet-stream" });
  for (const body of [json, Uint8Array.of(0xff, 0, 0x41), long, "to be damaged", "last"]) {
    await send("POST", "stream/v", body, { "content-type": "application/octet-stream" });
  }
  await newTab("#/streams/v?record=0");
  await becomes(value, '{\n  "id": 18446744073709551615,\n  "empty": {},\n  "list": [\n    [],\n    "a,\\"b\\\\",\n    {\n      "c": "Grüße"\n    }\n  ]\n}');
  await region("Record 0").getByLabel("text").check();
  assert.equal(await value(), json);
  await region("Record 0").getByLabel("JSON").check();
  await button("1").click();
  await becomes(async () => (await value())?.replace(/ +/g, " "), "000000 ff 00 41 ··A\n");
  const [download] = await Promise.all([page.waitForEvent("download"), page.getByRole("link", { name: "Download the value" }).click()]);
  assert.deepEqual([...readFileSync(await download.path())], [0xff, 0, 0x41]);
  await button("2").click();
  await button("Show more").click();
  assert.equal(await value(), long);
  await button("Show more").waitFor({ state: "hidden" });

  const link = (await page.getByRole("link", { name: "Link to this record" }).getAttribute("href")) ?? "";
  await page.getByRole("link", { name: "Bytes on disk" }).click();
  await region("On disk").getByText("v, record 2:").waitFor();
  assert.deepEqual(complaints, []);

  const store = join(directory, "streams/v/0.store");
  await page.close();
  await server.stop();
  const bytes = readFileSync(store);
  bytes.write("X", bytes.indexOf("to be damaged"));
  writeFileSync(store, bytes);
  await serve(NATIVE);
  await newTab(link);
  await region("Record 2").getByText("150 KB").waitFor();
  await becomes(async () => (await values()).slice(3), ["damaged", "last"]);
  assert.deepEqual(complaintsBut(500), []);
});

test("a pasted token opens what it allows until it ends", async () => {
  const { args, admin, reader } = makeTokens();
  await startServer(args, CANCELS_LOGIN);
  const asAdmin = { authorization: `Bearer ${admin}` };
  for (const name of ["shop/sales", "secret"]) await send("PUT", `stream/${name}`, "[1]", asAdmin);
  await newTab("#/streams/shop/sales?record=0");
  await logIn("wröng");
  await said(region("Log in"), "only ASCII");
  await logIn("wrong");
  await said(region("Log in"), "does not know the token");
  await checkLooks("login");

  await logIn(reader);
  await page.getByText("Logged in as reader").waitFor();
  await page.reload();
  await becomes(value, "1");
  await becomes(names, ["shop/", "shop/sales"]);
  for (const name of ["New stream", "Fork", "End stream", "Delete stream", "Redact", "Append"]) assert.equal(await button(name).count(), 0, name);
  await page.getByRole("link", { name: "The log", exact: true }).click();
  await said(region("Native code on the server"), "may not read the log at /");
  await button("Log out").click();
  assert.deepEqual(await page.evaluate((token) => Object.values(sessionStorage).filter((it) => it.includes(token)), reader), []);

  await logIn(admin);
  await button("Append to both").click();
  await said(region("Native code on the server"), "Record 0 ");
  await page.getByRole("link", { name: "Streams" }).click();
  await becomes(names, ["secret", "shop/", "shop/sales"]);
  // Revoke the token.
  const file = args.at(-1) ?? "";
  writeFileSync(file, readFileSync(file, "utf8").split("\n").filter((line) => line.includes("reader")).join("\n"));
  // An unknown token makes the server reload the tokens file immediately.
  await fetch(`${server.url}v1/token`, { headers: { authorization: "Bearer unknown" } });
  await said(region("Log in"), "get a new token");
  assert.doesNotMatch(await page.innerText("body"), /secret/);
  assert.deepEqual(complaintsBut(401), []);
});

test("a redaction asks again before it deletes the only copy of a state", async () => {
  await startServer(NATIVE);
  await send("PUT", "stream/doc", "[1]");
  for (const query of ["offset=0_1", "offset=0_2&history=keep"]) {
    const { revision } = await (await fetch(`${server.url}v1/removals/doc`)).json();
    await send("PUT", `summary/doc?${query}&revision=${revision}`, "state");
    await send("POST", "stream/doc", "[2]");
  }
  await newTab("#/streams/doc?record=1");
  await button("Redact").click();
  await dialog().getByRole("button", { name: "Redact" }).click();
  assert.doesNotMatch(await dialog().getByText("the only copy").innerText(), /keep_state/);
  await send("GET", "summary/doc");
  await dialog().getByRole("button", { name: "Redact, and lose the summary" }).click();
  await said(region("Record 1"), "Redacted record 1.");
  assert.equal((await fetch(`${server.url}v1/summary/doc`)).status, 404);
  assert.deepEqual(complaintsBut(409, 404, 410), []);
});

test("the browser's own login works, also with a token for some streams", async () => {
  const { args, team } = makeTokens();
  await startServer(args, { httpCredentials: { username: "anyone", password: team } });
  await newTab("#/streams");
  await page.getByText("Logged in as team").waitFor();
  await button("New stream").waitFor();
  await tabTo("New stream");
  await page.keyboard.press("Enter");
  await page.keyboard.press("End");
  await page.keyboard.type("sales\n");
  await region("shop/sales").getByText("No records.").waitFor();
  await tabTo("Message");
  await page.keyboard.type('"typed"');
  await page.keyboard.press("Control+Enter");
  await becomes(values, ['"typed"']);
  assert.deepEqual(complaintsBut(401), []);
});

/**
 * Sends a request that must succeed.
 *
 * @param {string} method
 * @param {string} path below /v1/
 * @param {string | Uint8Array<ArrayBuffer>} [body]
 * @param {Record<string, string>} [headers]
 */
async function send(method, path, body, headers) {
  const response = await fetch(`${server.url}v1/${path}`, { method, body: body ?? null, headers: { "content-type": "application/json", ...headers } });
  assert.ok(response.ok, `${method} ${path}: ${await response.text()}`);
  return response;
}

/** Runs in a page. @param {boolean} value */
function hide(value) {
  Object.defineProperty(document, "hidden", { value, configurable: true });
  document.dispatchEvent(new Event("visibilitychange"));
}

function dialog() {
  return page.getByRole("dialog");
}

/** Presses a button, and the one of the same name in its dialog. @param {string} name */
async function confirm(name) {
  await button(name).click();
  await dialog().getByRole("button", { name }).click();
  await dialog().waitFor({ state: "detached" });
}

function names() {
  return page.locator(".listed a").evaluateAll((links) => links.map((it) => it.ariaLabel));
}

function facts() {
  return page.locator(".stream .facts dd").allTextContents();
}

function values() {
  return page.locator(".records td:nth-child(4)").allTextContents();
}

async function offsets() {
  return (await page.locator(".records td:first-child").allTextContents()).map(Number);
}

/** Returns the offset of the first row that is visible below the heading of the list. */
function topOffset() {
  return page.locator(".records").evaluate((list) => {
    const { bottom } = /** @type {Element} */ (list.querySelector("th")).getBoundingClientRect();
    const cells = [...list.querySelectorAll("td:first-child")];
    return Number(cells.find((cell) => cell.getBoundingClientRect().bottom > bottom + 10)?.textContent);
  });
}

/** Returns the value of the chosen record, as it is shown. */
function value() {
  return page.locator(".detail pre").textContent();
}

test("the list tells apart names that differ in white space, and shows a leap second", async () => {
  await startServer(NATIVE);
  const headers = { "Stream-Expires-At": "2999-06-30T23:59:60Z" };
  for (const name of ["a%0Ab", "a%20%20b", "a%20b"]) await send("PUT", `stream/${name}`, "1", headers);
  await newTab("#/streams");
  await becomes(() => page.locator(".listed a").allInnerTexts(), ["a%0Ab", "a%20%20b", "a b"]);
  assert.match(await page.locator(".listed td.expiry").first().innerText(), /^in \d/);
});
