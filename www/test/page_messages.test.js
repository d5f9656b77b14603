// Tests that what the page says is true, in the user's terms, and readable without a mouse.

import assert from "node:assert/strict";

import { test } from "./in_browser.js";
import { CANCELS_LOGIN, NATIVE, becomes, button, card, checkLooks, logIn, makeTokens, newTab, page, region, said, server, startServer } from "./page.js";

test("the arrow keys stop at the ends of the log, without an error", async () => {
  await startServer(NATIVE);
  await newTab("");
  const log = card("browser");
  await button("Append to both").click({ clickCount: 6 });
  await said(log, "Record 5 ");
  await button("Remove the oldest segment").click();
  await becomes(() => log.locator("tbody button").allTextContents(), ["4", "5"]);
  await log.getByRole("button", { name: "5", exact: true }).click();
  await log.locator(".log .status").evaluate((it) => new MutationObserver(() => (document.title += it.className)).observe(it, { attributes: true }));
  for (const key of ["ArrowDown", "Home", "ArrowUp"]) await page.keyboard.press(key);
  // The list's actions run in order.
  await log.getByRole("button", { name: "Scan all" }).click();
  await said(log, "Scanned 2 records");
  assert.doesNotMatch(await page.title(), /failed/);
});

test("shipping continues in other views, and says why it stops", async () => {
  const { args, admin } = makeTokens();
  await startServer(args, CANCELS_LOGIN);
  await newTab("");
  await logIn(admin);
  const copy = region("Copy the log");
  const ship = async () => {
    await card("browser").getByText("files open in this tab").waitFor();
    await button("Ship to the server").click();
    await said(copy, "gets new ones");
  };
  await ship();
  await copy.getByRole("link").click();
  await button("Delete stream").waitFor();
  await page.goBack();
  await button("Append to both").click();
  await said(copy, "The server has all 1 record");

  await page.reload();
  await said(copy, "Shipping stopped when the page was left or reloaded.");
  await ship();
  await copy.getByRole("link").click();
  await button("Delete stream").click();
  await page.getByRole("dialog").getByRole("button", { name: "Delete stream" }).click();
  await said(region("Streams"), "Deleted");
  await page.getByRole("link", { name: "The log" }).click();
  await said(copy, "because the stream was deleted or ended");

  await ship();
  await copy.getByRole("link").click();
  await button("Log out").click();
  await logIn(admin);
  await page.getByRole("link", { name: "The log" }).click();
  await said(copy, "because you were logged out");
});

test("the console's errors name what the user typed and follow the stream, and its filter ignores case", async () => {
  await startServer(NATIVE);
  await fetch(`${server.url}v1/stream/fruit`, { method: "PUT", headers: { "content-type": "text/plain" } });
  const append = (/** @type {string} */ value, key = "k") => fetch(`${server.url}v1/records/fruit`, {
    method: "POST",
    body: JSON.stringify({ value: Buffer.from(value).toString("base64"), key: btoa(key) }),
  });
  await newTab("#/streams/fruit");
  const status = () => page.locator(".browser > .status").textContent();
  await page.getByLabel("Offset or time").fill("abc");
  await button("Go").click();
  await said(region("fruit"), /^“abc” is not an offset or a time\. Type /);
  await page.getByLabel("Offset or time").fill("1");
  await button("Go").click();
  await becomes(status, "The stream has no records.");
  await append("Apple");
  await becomes(status, "There is no record at 1; the offsets are 0 to 0.");
  await append("ÄPFEL", "Basket");
  await becomes(status, "");

  for (const [key = "", text = "", value] of [["", "apple", "Apple"], ["", "äpf", "ÄPFEL"], ["K", "", "Apple"], ["basket", "", "ÄPFEL"]]) {
    await page.getByLabel("Key is").fill(key);
    await page.getByLabel("Value contains").fill(text);
    await button("Filter").click();
    await becomes(() => page.locator(".records td:nth-child(4)").allTextContents(), [value ?? ""]);
  }

  const dialog = page.getByRole("dialog");
  await button("Fork").click();
  await dialog.getByLabel("below this offset").fill("99");
  await page.keyboard.press("Enter");
  await said(dialog, /^The stream does not have this offset;/);
  await button("Cancel").click();
  await button("New stream").click();
  await dialog.getByLabel("Name").fill("new");
  await dialog.getByLabel("Retain bytes").fill("1e3");
  await page.keyboard.press("Enter");
  await said(dialog, /^“Retain bytes” is invalid;/);
});

test("the trials explain their terms in text, the chart shows one run, and headings fit a narrow screen", async () => {
  await startServer(NATIVE, { viewport: { width: 320, height: 640 } });
  await newTab("");
  await button("Append to both").click({ clickCount: 9 });
  const latency = region("Append latency");
  for (const text of ["Survives a crash of this page", "Lost if this page crashes", "called a torn tail"]) await page.getByText(text).waitFor();
  for (const durability of ["buffered", "synced", "written"]) {
    await latency.getByLabel(durability).check();
    await button("Append 200, one by one").click();
    await becomes(() => latency.locator(`.chart .point.${durability}`).count(), 200);
    const { points, median } = await latency.locator(".chart").evaluate((chart) => ({
      points: Array.from(chart.querySelectorAll(".point"), (it) => Number(it.getAttribute("cy") ?? it.getAttribute("y1"))),
      median: Number(chart.querySelector(".p50")?.getAttribute("y1")),
    }));
    assert.deepEqual([points.length, median], [200, points.sort((a, b) => b - a)[99]]);
  }
  await button("Append 200, one by one").and(page.locator(":enabled")).waitFor();

  const [heading, total] = [await page.locator(".picture h3").boundingBox(), await page.getByText("9 records in 3 segments").boundingBox()];
  assert.ok(heading && total && heading.y + heading.height <= total.y);
  await checkLooks("trials");
});
