// Tests that a double click, a double tap and a held Enter key act once, and that deliberate repetition still works.

import assert from "node:assert/strict";

import { test } from "./in_browser.js";
import { NATIVE, becomes, button, card, complaints, context, focused, newTab, page, region, said, server, startServer } from "./page.js";

/** @typedef {import("playwright-core").Locator} Locator */

/** The time of the latest touch event. */
let tappedSeconds = 0;

/** @type {Record<string, (control: Locator) => Promise<void>>} */
const GESTURES = {
  "a double click": (control) => control.dblclick(),
  "a double tap": doubleTap,
  async "a held Enter key"(control) {
    await control.click({ trial: true });
    await control.focus();
    for (let n = 0; n < 4; n++) await page.keyboard.down("Enter");
    await page.keyboard.up("Enter");
  },
};

for (const [name, repeat] of Object.entries(GESTURES)) {
  test(`${name} acts once in the demo and the console`, async () => {
    await startServer(NATIVE, { hasTouch: true });
    await newTab("");
    await repeat(button("Append to both"));
    // Appends run in order, so this one's offset shows how many came before it.
    await page.getByLabel("Value to append").fill("next");
    await page.keyboard.press("Enter");
    await card("browser").getByText('append("next") → offset 1').waitFor();

    await repeat(button("Ship to the server"));
    await said(region("Copy the log"), "The server has all 2 records");
    await repeat(button("Stop shipping"));
    await said(region("Copy the log"), "Stopped.");

    await repeat(button("Delete this browser’s log"));
    await button("Press again to delete every record").press("Enter");
    await said(region("Browser storage"), "Deleted.");

    await page.getByRole("link", { name: "Streams" }).click();
    await repeat(button("New stream"));
    assert.equal(await focused(), "Name");
    await page.keyboard.type("notes\n");
    await page.getByLabel("Message").fill("1");
    let appends = 0;
    page.on("request", (it) => (appends += Number(it.method() === "POST")));
    await repeat(button("Append"));
    await said(region("notes"), "Appended record 0.");
    await repeat(button("Delete stream"));
    await button("Cancel").click();
    assert.deepEqual([appends, (await fetch(`${server.url}v1/stream/notes`)).status, complaints], [1, 200, []]);
  });
}

test("a double click does not reach what appears under the pointer, or flip a switch back", async () => {
  await startServer(NATIVE);
  await newTab("#/demo");
  const laptop = region("Laptop");
  await button("Start the demo").hover({ position: { x: 20, y: 20 } });
  await click(1);
  await said(laptop, "live 0 pending");
  await button("Reset").hover();
  await click(2);
  await laptop.getByRole("switch").dblclick();
  await said(laptop, "offline");
  await laptop.getByRole("button", { name: "Delete bread" }).hover();
  await click(1);
  await laptop.getByText("bread").waitFor({ state: "detached" });
  await click(2);
  await laptop.getByText("lemons").dblclick();
  await said(laptop, "2 pending");
  assert.deepEqual([await laptop.locator("bdi").allTextContents(), await laptop.getByLabel("lemons", { exact: true }).isChecked()], [["coffee", "lemons"], true]);
});

test("steppers count quick clicks, a double click selects a word, and a held Enter key adds lines", async () => {
  await startServer(NATIVE);
  await newTab("");
  await button("Append to both").click({ clickCount: 5 });
  // Chromium on Linux and Windows stops counting at 3.
  for (const count of [1, 2, 3, 3]) await click(count);
  const value = page.getByLabel("Value to append");
  await value.dblclick({ position: { x: 20, y: 15 } });
  await page.keyboard.type("my\n");
  await card("browser").getByText('append("my world") → offset 9').waitFor();

  await fetch(`${server.url}v1/stream/long`, { method: "PUT", headers: { "content-type": "text/plain" }, body: "long ".repeat(70_000) });
  await page.goto(`${server.url}#/streams/long?record=0`);
  const shown = async () => Math.floor(((await page.locator(".detail pre").textContent()) ?? "").length / 100_000);
  await button("Show more").dblclick();
  await becomes(shown, 3);
  await GESTURES["a held Enter key"]?.(page.getByLabel("Message"));
  assert.equal(await page.getByLabel("Message").inputValue(), "\n\n\n\n");
});

/** Clicks where the pointer is. @param {number} clickCount the click's position in its series */
async function click(clickCount) {
  await page.mouse.down({ clickCount });
  await page.mouse.up({ clickCount });
}

/** The events have their own times, so that a slow machine does not separate the taps. @param {Locator} control */
async function doubleTap(control) {
  await control.click({ trial: true });
  const { x, y } = (await control.boundingBox()) ?? assert.fail();
  const session = await context.newCDPSession(page);
  tappedSeconds = Math.max(tappedSeconds + 1, Date.now() / 1000);
  for (const type of /** @type {const} */ (["touchStart", "touchEnd", "touchStart", "touchEnd"])) {
    const touchPoints = type === "touchStart" ? [{ x: x + 20, y: y + 15 }] : [];
    await session.send("Input.dispatchTouchEvent", { type, touchPoints, timestamp: (tappedSeconds += 0.06) });
  }
}
