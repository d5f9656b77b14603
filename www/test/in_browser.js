// `test` and its hooks for tests that need a browser. If there is no browser, `make test` skips these tests.
// `after` from `node:test` runs in any case, to remove temporary files.

import * as node from "node:test";

/** `make test` sets this variable if it can neither find nor install a browser. */
const skip = process.env["PROGLOG_TEST_NO_BROWSER"];
const skipTest = /** @type {typeof node.test} */ ((/** @type {string} */ name) => node.test(name, { skip }, () => {}));
const skipHook = () => {};

export const test = skip ? skipTest : node.test;
export const before = skip ? skipHook : node.before;
export const beforeEach = skip ? skipHook : node.beforeEach;
export const afterEach = skip ? skipHook : node.afterEach;
