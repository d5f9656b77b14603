// Export, import and deletion take a log's files from the core's table.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { existsSync, readFileSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { after, test } from "node:test";

import { STATE_FILES } from "../dist/state_files.js";
import { Log } from "../src/node.js";
import { PROGRAM, Scratch } from "./program.js";
import { archive, filesOf, unhex } from "./vectors.js";

const scratch = new Scratch();
after(() => scratch.remove());

/** Creates a log with three segments and a consumer, and returns it open. @param {string} name */
async function newLog(name) {
  const log = await Log.open(join(scratch.path, name), { indexBytesMax: 24 });
  for (const value of ["zero", "one", "two", "three", "four"]) await log.append(value);
  await (await log.consumer("uploader")).close();
  return log;
}

/** @param {string} name @param {Blob} given @param {string} file */
async function assertRefused(name, given, file) {
  const directory = join(scratch.path, name);
  await assert.rejects(Log.import(directory, given), (/** @type {any} */ error) => error.kind === "Corrupt" && error.message.includes(file));
  assert.ok(!existsSync(directory));
}

test("each state file is exported and deleted, and is not imported if it is damaged", async () => {
  assert.ok(STATE_FILES.includes("proglog.consumers"));
  for (const file of STATE_FILES) {
    const [log, directory] = [await newLog(file), join(scratch.path, file)];
    // The marker of the format must have this length.
    writeFileSync(join(directory, file), new Uint8Array(20));
    const exported = await log.export();
    await log.close();
    assert.ok(file in (await filesOf(exported)), file);
    await assertRefused(`${file} copy`, exported, file);
    await Log.delete(directory);
    assert.ok(!existsSync(directory), file);
  }
});

test("a snapshot that has lost a file is not imported", async () => {
  await (await newLog("source")).close();
  const snapshot = join(scratch.path, "snapshot");
  execFileSync(PROGRAM, ["snapshot", join(scratch.path, "source"), snapshot]);
  const without = (/** @type {string} */ lost) =>
    archive(readdirSync(snapshot).filter((it) => it !== lost).map((it) => [it, new Uint8Array(readFileSync(join(snapshot, it)))]));
  for (const lost of ["proglog.consumers", "0.store", "4.store", "streams.manifest"]) await assertRefused("partial", without(lost), lost);
  const whole = await Log.import(join(scratch.path, "whole"), without(""));
  assert.deepEqual((await whole.consumers()).map((it) => it.name), ["uploader"]);
  await whole.close();
  rmSync(snapshot, { recursive: true });
});

test("an import reports a damaged record", async () => {
  const log = await newLog("records");
  const files = Object.entries(await filesOf(await log.export()));
  await log.close();
  // Turns "one" into "ond".
  const damaged = archive(files.map(([name, digits]) => [name, unhex(digits.replace("6f6e65", "6f6e64"))]));
  const copy = await Log.import(join(scratch.path, "records copy"), damaged);
  const damage = (await copy.recoveryReport()).segments.flatMap((it) => it.damage);
  await copy.close();
  assert.deepEqual(damage.map((it) => it.first), [1n]);
});
