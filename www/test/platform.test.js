// Tests the program for another system. tests/platforms/run sets PROGLOG_BIN to a script that starts it in its emulator, and
// OTHER_PROGRAM to a program for this machine.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { setMaxListeners } from "node:events";
import { cpSync, mkdirSync, readFileSync, readdirSync, renameSync, rmSync, statSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { after, test } from "node:test";

import { PROGRAM, Scratch, Server } from "./program.js";
import { passSuiteAlone } from "./protocol.js";

const OTHER = process.env["OTHER_PROGRAM"] ?? assert.fail("run `make test-platforms`");
/** Windows reserves some of these, and ignores case and final dots. Wine 8 cannot resolve a path of over 260 characters. */
const NAMES = ["chat", "Chat", "con", "nul", "aux.txt", "com1", "dot.", "a/b:c", "é"];

const scratch = new Scratch();
process.chdir(scratch.path);
const requests = new AbortController();
setMaxListeners(0, requests.signal);
after(() => requests.abort());
after(() => scratch.remove());

test("the README's commands print what it says", async (t) => {
  const server = await serve(t, "readme");
  const readme = readFileSync(new URL("../../README.md", import.meta.url), "utf8");
  const commands = [...readme.matchAll(/^\$ (.*)\n((?:[^$`].*\n)*)/gm)];
  assert.ok(commands.length >= 7);
  const timeless = (/** @type {string} */ text) => text.replace(/\d{13}/, "").trim();
  for (const [, command = "", expected = ""] of commands) {
    assert.equal(timeless(shell(command.replace("localhost:8080", new URL(server.url).host))), timeless(expected), command);
  }
  assert.equal(await server.interrupt(), 0);
});

test("the protocol's suite passes", (t) => passSuiteAlone(t, [], new Scratch()));

test("the server knows how much space its disk has", async (t) => {
  const server = await serve(t, "full", ["--disk-reserve", "1000000G"]);
  await assert.rejects(ask(server, "PUT stream/a", 1), /507/);
});

test("a cursor outlasts a restart, but not a copy that reuses the original's inodes", async (t) => {
  let cursor = "";
  const isReset = async () => {
    const server = await serve(t, "copied");
    await ask(server, "PUT stream/a");
    const page = await ask(server, `GET changes${cursor && `?since=${cursor}`}`);
    cursor = encodeURIComponent(page.cursor);
    assert.equal(await server.interrupt(), 0);
    return page.reset;
  };
  await isReset();
  assert.equal(await isReset(), false);
  // ext4 gives a new file the lowest free inode, so create files until one has that of the deleted seal.
  const seal = "copied/expired.json";
  const [content, { ino }] = [readFileSync(seal), statSync(seal)];
  rmSync(seal);
  writeFileSync(seal, content);
  for (let n = 0; statSync(seal).ino !== ino; n++) {
    if (n === 1000) return t.skip("this file system does not reuse inodes");
    renameSync(seal, `filler-${n}`);
    writeFileSync(seal, content);
  }
  assert.equal(await isReset(), true);
});

for (const engine of ["wasm", "native"]) {
  const options = ["--engine", engine];

  test(`${engine}: the same changes give the same bytes as on this machine`, () => {
    const record = (/** @type {number} */ n) => ({ offset: n, timestamp_ms: 1000 + n, key: btoa(`${n % 150}`), value: btoa("x".repeat(n * 7)) });
    writeFileSync("records", Array.from({ length: 200 }, (_, n) => `${JSON.stringify(record(n))}\n`).join(""));
    const [there, here] = [PROGRAM, OTHER].map((program, n) => {
      const log = `bytes-${engine}-${n}`;
      const changes = [`import ${log} records --segment-bytes-max 9K`, `redact ${log} 90`, `compact ${log}`, `truncate ${log} --after 190`];
      for (const change of changes) shell(`'${program}' ${change} --engine ${engine}`);
      return readdirSync(log).filter((name) => name !== "proglog.lock").map((name) => [name, readFileSync(join(log, name), "hex")]);
    });
    assert.deepEqual(there, here);
  });

  test(`${engine}: kills lose no acknowledged append, also if the directory then moves to another system`, async (t) => {
    const counts = NAMES.map(() => 0);
    mkdirSync(`killed-${engine}-0`);
    for (const [round, program] of [PROGRAM, PROGRAM, OTHER, PROGRAM, PROGRAM].entries()) {
      const server = await serve(t, `killed-${engine}-${round}`, options, program);
      for (const [n, name] of NAMES.entries()) {
        if (round === 0) await ask(server, `PUT stream/${name}`);
        const found = await ask(server, `GET stream/${name}`);
        assert.deepEqual(found, [...Array(Math.max(found.length, counts[n] ?? 0)).keys()], `${name} in round ${round}`);
        counts[n] = found.length;
      }
      let left = 300;
      const append = async (/** @type {string} */ name, /** @type {number} */ n) => {
        while (--left > 0) {
          const count = counts[n] ?? 0;
          await ask(server, `POST stream/${name}`, count);
          counts[n] = Math.max(counts[n] ?? 0, count + 1);
        }
      };
      // The other appends are then under way. Wine can keep a killed program's sockets open, so they may never end.
      await Promise.race(NAMES.map(append));
      await server.kill();
      cpSync(`killed-${engine}-${round}`, `killed-${engine}-${round + 1}`, { recursive: true });
    }
    shell(`proglog checkpoint killed-${engine}-5 && proglog verify killed-${engine}-5`);
  });

  test(`${engine}: streams are forked, redacted, cut, deleted, backed up and restored`, async (t) => {
    const data = `life-${engine}`;
    let server = await serve(t, data, options);
    for (const name of NAMES) {
      await ask(server, `PUT stream/${name}`, ["first", "secret", "third"]);
      const live = await fetch(`${server.url}v1/stream/${name}?offset=-1&live=sse`);
      await ask(server, `PUT stream/${name}.fork`, undefined, { "stream-forked-from": encodeURI(`/v1/stream/${name}`) });
      await ask(server, `POST stream/${name}.fork`, ["own", "cut"]);
      await ask(server, `DELETE records/${name}?offset=1`);
      await ask(server, `DELETE records/${name}.fork?after=3`);
      await live.body?.cancel();
    }
    assert.equal(shell(`grep -rl secret ${data} || true`), "");
    const check = async () => {
      for (const name of NAMES) {
        assert.deepEqual(await ask(server, `GET stream/${name}`), ["first", "third"], name);
        assert.deepEqual(await ask(server, `GET stream/${name}.fork`), ["first", "third", "own"], name);
      }
    };
    await check();
    shell(`proglog snapshot ${data} ${data}-copy && proglog verify ${data}-copy`);
    for (const name of NAMES.flatMap((name) => [`${name}.fork`, name])) {
      await ask(server, `DELETE stream/${name}`);
      await assert.rejects(ask(server, `GET stream/${name}`), /404/);
    }
    shell(`proglog undelete ${server.url}v1/stream/con && proglog delete --removed ${server.url}v1/stream/nul`);
    assert.deepEqual(await ask(server, "GET stream/con"), ["first", "third"]);
    assert.equal(await server.interrupt(), 0);

    shell(`proglog restore ${data}-copy --dir ${data} --stream nul && proglog restore ${data}-copy --dir ${data}`);
    shell(`proglog snapshot ${data} - > ${data}.tar && proglog restore - --dir ${data} < ${data}.tar`);
    const stream = [data, "streams", "con"].join(PROGRAM.includes("windows") ? "\\" : "/");
    shell(`proglog delete '${stream}.fork' && proglog undelete '${stream}.fork' && proglog tail '${stream}'`);
    for (const program of [PROGRAM, OTHER, PROGRAM]) {
      server = await serve(t, data, options, program);
      await check();
      assert.equal(await server.interrupt(), 0);
      shell(`'${program}' verify ${data}`);
    }
  });
}

/**
 * @param {import("node:test").TestContext} t
 * @param {string} directory
 * @param {string[]} options
 */
async function serve(t, directory, options = [], program = PROGRAM) {
  const server = await Server.start(directory, options, undefined, undefined, program);
  t.after(() => server.kill());
  return server;
}

/**
 * Returns the answer's JSON, or throws its status.
 *
 * @param {Server} server
 * @param {string} request a method, and a path below `/v1/`
 * @param {unknown} [json]
 */
async function ask(server, request, json, headers = {}) {
  const [method = "", path] = request.split(" ");
  const init = { method, body: JSON.stringify(json), headers: { "content-type": "application/json", ...headers }, signal: requests.signal };
  const response = await fetch(`${server.url}v1/${path}`, init);
  const text = await response.text();
  assert.ok(response.ok, `${request}: ${response.status} ${text}`);
  return text && JSON.parse(text);
}

/** @param {string} command */
function shell(command) {
  const env = { ...process.env, PATH: `${dirname(PROGRAM)}:${process.env["PATH"]}` };
  return execFileSync("sh", ["-c", command], { env, encoding: "utf8", stdio: ["ignore", "pipe", "pipe"] });
}
