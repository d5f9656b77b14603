// Tests the page's demo of two devices.

import assert from "node:assert/strict";

import { test } from "./in_browser.js";
import { CANCELS_LOGIN, DELETED, NATIVE, becomes, button, checkLooks, complaints, complaintsBut, context } from "./page.js";
import { logIn, makeTokens, newTab, page, region, said, server, startServer } from "./page.js";

const FIRST = ["bread ✓", "coffee", "lemons"];

test("two devices edit one list, offline and online, through a reload and in a second tab, until it is reset", async () => {
  await startServer(NATIVE);
  /** @type {string[]} */
  const writes = [];
  context.on("request", (it) => it.method() === "GET" || writes.push(it.url()));
  const first = await newTab("#/demo");
  await said(region("Phone"), "not started");
  await checkLooks("demo-before");
  assert.deepEqual([writes, await streams()], [[], []]);

  await button("Start the demo").click();
  await shows(FIRST, "live 0 pending", FIRST, "live 0 pending");
  const [name = ""] = await streams();
  const { headers } = await fetch(`${server.url}v1/stream/${name}`, { method: "HEAD" });
  assert.deepEqual([headers.get("stream-compact"), headers.get("stream-ttl")], ["key", "86400"]);

  await region("Phone").getByRole("switch").uncheck();
  await said(region("Phone"), "offline");
  await add("Phone", "<b>milk</b>");
  await region("Phone").getByLabel("coffee", { exact: true }).check();
  await add("Laptop", "apples");
  await region("Laptop").getByRole("button", { name: "Delete lemons" }).click();
  const apart = () => shows(["apples", "bread ✓", "coffee"], "live 0 pending", ["<b>milk</b> pending", "bread ✓", "coffee ✓ pending", "lemons"], "offline 2 pending");
  await apart();
  await becomes(lastRecords, ['3 Laptop apples {"done":false}', "4 Laptop lemons deleted"]);
  await checkLooks("demo");
  await page.reload();
  await apart();

  await newTab("#/demo");
  await apart();
  await region("Phone").getByRole("switch").check();
  const merged = ["<b>milk</b>", "apples", "bread ✓", "coffee ✓"];
  await shows(merged, "live 0 pending", merged, "live 0 pending");
  await becomes(lastRecords, ['5 Phone <b>milk</b> {"done":false}', '6 Phone coffee {"done":true}']);
  await becomes(() => items("Laptop", first), merged);

  await page.getByRole("link", { name }).click();
  await region(name).getByRole("cell", { name: "apples" }).waitFor();
  await page.goBack();
  await shows(merged, "live 0 pending", merged, "live 0 pending");
  assert.deepEqual(complaints, []);

  await button("Reset").click();
  await first.getByRole("button", { name: "Start the demo" }).waitFor();
  await becomes(streams, []);
  await button("Start the demo").click();
  await shows(FIRST, "live 0 pending", FIRST, "live 0 pending");
  await fetch(`${server.url}v1/stream/${await streams()}`, { method: "DELETE" });
  await said(region("This server"), "Press Reset to begin again.");
  await button("Reset").click();
  await button("Start the demo").waitFor();
  assert.deepEqual(complaintsBut(...DELETED), []);
});

test("the sample code runs, forgets deleted keys, and does not copy its state for each record", async () => {
  await startServer(NATIVE);
  await newTab("#/demo");
  const code = (await page.getByRole("group", { name: "Code" }).innerText()).replace("proglog/replica", "/src/replica.js");
  const body = `const streamUrl = "${server.url}v1/stream/list";
    const render = (items) => (document.title = [...items.keys()].join());
    ${code}
    export { reduce };`;
  await page.route("**/sample.js", (route) => route.fulfill({ body, contentType: "text/javascript" }));
  const isInPlace = await page.evaluate(async (path) => {
    const items = new Map();
    return (await import(path)).reduce(items, { key: "tea", value: {} }) === items;
  }, "/sample.js");
  assert.ok(isInPlace);
  await becomes(() => page.title(), "milk");
});

test("the demo finds a name that the token allows, or says what to do, as it does in a browser without files", async () => {
  const { args, admin, team, reader } = makeTokens();
  await startServer(args, CANCELS_LOGIN);
  await newTab("#/demo");
  await logIn(reader);
  await button("Start the demo").click();
  await said(page.getByRole("main"), "Log in with one that may");
  await button("Log out").click();
  await logIn(team);

  // Simulate an insecure context, where `navigator.storage` is undefined.
  await page.evaluate(() => Object.defineProperty(navigator, "storage", { value: undefined, configurable: true }));
  await button("Start the demo").click();
  await said(page.getByRole("main"), "over HTTPS or on localhost");
  assert.deepEqual(await streams(admin), []);

  await page.reload();
  await button("Start the demo").click();
  await shows(FIRST, "live 0 pending", FIRST, "live 0 pending");
  assert.match(`${await streams(admin)}`, /^shop\/demo\/[0-9a-f]{8}$/);
  assert.deepEqual(complaintsBut(401), []);
});

test("the demo starts on a server that cannot compact streams", async () => {
  await startServer(NATIVE);
  await context.route("**/v1/stream/**", (route) => (route.request().headers()["stream-compact"] ? route.fulfill({ status: 501, json: {} }) : route.fallback()));
  await newTab("#/demo");
  await button("Start the demo").click();
  await shows(FIRST, "live 0 pending", FIRST, "live 0 pending");
  assert.deepEqual(complaintsBut(501), []);
});

test("the demo works with the browser's own login", async () => {
  const { args, team } = makeTokens();
  await startServer(args, { httpCredentials: { username: "anyone", password: team } });
  await newTab("#/demo");
  await button("Start the demo").click();
  await shows(FIRST, "live 0 pending", FIRST, "live 0 pending");
  assert.deepEqual(complaintsBut(401), []);
});

/** Returns the names of the server's streams. @returns {Promise<string[]>} */
async function streams(token = "none") {
  const answer = await (await fetch(`${server.url}v1/streams`, { headers: { authorization: `Bearer ${token}` } })).json();
  return answer.streams.map((/** @type {{ name: string }} */ { name }) => name);
}

/**
 * @param {string} device
 * @param {string} item
 */
async function add(device, item) {
  await region(device).getByLabel("New item").fill(item);
  await region(device).getByRole("button", { name: "Add" }).click();
}

/** Waits for the items and the status of the laptop, and those of the phone. @param {(string | string[])[]} expected */
function shows(...expected) {
  const status = (/** @type {string} */ device) => region(device).locator(".link").textContent();
  return becomes(async () => [await items("Laptop"), await status("Laptop"), await items("Phone"), await status("Phone")], expected);
}

/** @param {string} device */
function items(device, tab = page) {
  return tab.locator(`.device[data-device=${device}] li`).evaluateAll((rows) =>
    rows.map((row) => `${row.querySelector("bdi")?.textContent}${row.querySelector(":checked") ? " ✓" : ""}${row.querySelector(".pending:not([hidden])") ? " pending" : ""}`));
}

function lastRecords() {
  return page.locator(".hub li").evaluateAll((rows) => rows.slice(-2).map((row) => [...row.children].map((it) => it.textContent).join(" ")));
}
