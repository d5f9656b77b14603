// Settings of ESLint for the whole repository. `npm run lint` runs it in the root, to which the paths are relative.

import { readFileSync } from "node:fs";

import js from "@eslint/js";
import globals from "globals";

const unlinted = readFileSync(new URL("../.ci/unlinted.txt", import.meta.url), "utf8").match(/^[^#\s]+/gm) ?? [];
const unseeded = { object: "Math", property: "random", message: "Use `seeded(FIRST_SEED)`, so that each run is the same." };

export default [
  { ignores: ["**/target", "**/dist", "data", "demo", ...unlinted] },
  js.configs.recommended,
  {
    // One file can have code for both, such as a test that runs functions in a page.
    languageOptions: { globals: { ...globals.browser, ...globals.nodeBuiltin } },
    rules: { eqeqeq: ["error", "smart"], "no-var": "error", "prefer-const": ["error", { destructuring: "all" }] },
  },
  { files: ["www/test/**", "tests/**"], rules: { "no-restricted-properties": ["error", unseeded] } },
];
