// Installs the programs that the tests need.

import { spawnSync } from "node:child_process";
import { join } from "node:path";

import { ROOT } from "./process.mjs";

export const NO_BROWSER_ADVICE = "The browser tests were skipped. To run them, install Chromium or Chrome, or set CHROMIUM to its path, and repeat `make test`.";

/** Installs missing tools, and returns whether all are there. @param {string[]} tools their names in `.ci/setup` */
export function setUp(tools) {
  return spawnSync(join(ROOT, ".ci/setup"), [...new Set(tools)], { stdio: "inherit" }).status === 0;
}

/** Finds or installs Chromium. Its tests may be skipped, except in CI or if the user has named a browser. */
export function setUpBrowser() {
  if (setUp(["chromium"])) return "ready";
  const isCi = !["", "0", "false"].includes(process.env["CI"] ?? "");
  if (isCi || process.env["CHROMIUM"]) return "failed";
  console.log("==> Continuing without a browser");
  return "skipped";
}
