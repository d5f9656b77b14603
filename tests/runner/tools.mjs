// Installs the programs that the tests need.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { join } from "node:path";

import { ROOT } from "./process.mjs";

export const NO_BROWSER_ADVICE = "The browser tests were skipped. To run them, install Chromium or Chrome, or set CHROMIUM to its path, and repeat `make test`.";

/** Installs missing tools, and returns whether all are there. @param {string[]} tools their names in `.ci/setup` */
export async function setUp(tools) {
  const [code] = await once(spawn(join(ROOT, ".ci/setup"), [...new Set(tools)], { stdio: "inherit" }), "exit");
  return code === 0;
}

/** Finds or installs Chromium. Its tests may be skipped, except in CI or if the user has named a browser. */
export async function setUpBrowser() {
  if (await setUp(["chromium"])) return "ready";
  const isCi = !["", "0", "false"].includes(process.env["CI"] ?? "");
  if (isCi || process.env["CHROMIUM"]) return "failed";
  console.log("==> Continuing without a browser");
  return "skipped";
}
