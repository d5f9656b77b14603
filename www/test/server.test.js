// Tests `startServer` and the command of npm scripts, with the program on the PATH. project.js tests them as installed.

import assert from "node:assert/strict";
import { spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdirSync, mkdtempSync, readdirSync, symlinkSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { join, resolve } from "node:path";
import { after, afterEach, test } from "node:test";
import { fileURLToPath } from "node:url";

import { startServer } from "../src/node/server.js";
import { allEnded, printed, processesWith } from "./processes.js";
import { PROGRAM, Scratch } from "./program.js";
import { freePort } from "./proxy.js";

const WWW = fileURLToPath(new URL("..", import.meta.url));
const COMMAND = join(WWW, "src/node/server/command.js");

const scratch = new Scratch();
const TMPDIR = join(scratch.path, "tmp");
mkdirSync(TMPDIR);
symlinkSync(resolve(PROGRAM), join(scratch.path, "proglog"));
const PATH = `${scratch.path}:${process.env["PATH"]}`;
Object.assign(process.env, { TMPDIR, PATH });

afterEach(async () => {
  process.env["PATH"] = PATH;
  await allEnded(scratch.path);
  assert.deepEqual(readdirSync(TMPDIR), []);
});

after(() => scratch.remove());

/** Returns a directory with a shell script called `proglog`. @param {string} script */
function standIn(script) {
  const directory = mkdtempSync(join(scratch.path, "bin-"));
  writeFileSync(join(directory, "proglog"), `#!/bin/sh\n${script}\n`, { mode: 0o755 });
  return directory;
}

/** @param {{ url: string }} server */
const create = async ({ url }) => (await fetch(`${url}/v1/stream/list`, { method: "PUT" })).status;

test("the caller's variables do not reach the server, and its arguments do", async (t) => {
  const variables = { PROGLOG_TOKENS: "missing", PROGLOG_ENGINE: "unknown", NODE_OPTIONS: "--require ./missing" };
  Object.assign(process.env, variables);
  t.after(() => Object.keys(variables).forEach((name) => delete process.env[name]));
  const origin = "http://localhost:5173";
  const server = await startServer({ args: ["--allow-origin", origin, "--log-format", "json"] });
  const { headers } = await fetch(`${server.url}/v1/stream/list`, { method: "PUT", headers: { origin } });
  await server.close();
  assert.equal(headers.get("access-control-allow-origin"), origin);
});

test("a failed start gives its reason", async () => {
  for (const options of [null, "data", { dir: "data" }, { directory: "" }, { port: "80" }, { port: 65_536 }, { args: "--join" }, { args: [1] }]) {
    await assert.rejects(startServer(/** @type {any} */ (options)), { kind: "InvalidArgument" });
  }
  await assert.rejects(startServer({ args: ["--no-such-option"] }), { kind: "InvalidArgument", message: /--no-such-option/ });
  const server = await startServer();
  await assert.rejects(startServer({ port: Number(new URL(server.url).port) }).finally(server.close), { kind: "Io", message: /could not listen/ });
  process.env["PATH"] = TMPDIR;
  await assert.rejects(startServer(), { kind: "Unsupported", message: /--save-optional \.\/proglog-/ });
});

test("a server replaces this process's earlier one with the same directory or port", async () => {
  const [directory, port] = [join(scratch.path, "replaced"), await freePort()];
  const first = await startServer({ directory });
  const statuses = [await create(first)];
  const [, third] = await Promise.all([startServer({ directory }), startServer({ directory: `${directory}/`, port })]);
  await first.close();
  statuses.push(await create(third));
  const fourth = await startServer({ port });
  statuses.push(await create(fourth));
  await fourth.close();
  assert.deepEqual(statuses, [201, 200, 201]);
  assert.ok(existsSync(directory));
});

test("a directory's next server keeps the URL, also after a failed start, unless the port is taken", async (t) => {
  const directory = join(scratch.path, "restarted");
  // Choose the first port in place of the system, which could give its own choice to another test between two starts.
  const replacePort = `for word; do shift; [ "$word" = 127.0.0.1:0 ] && word=127.0.0.1:${await freePort()}; set -- "$@" "$word"; done`;
  process.env["PATH"] = `${standIn(`${replacePort}; exec proglog "$@"`)}:${PATH}`;
  const first = await startServer({ directory });
  process.env["PATH"] = PATH;
  await assert.rejects(startServer({ directory, args: ["--no-such-option"] }), { kind: "InvalidArgument" });
  const second = await startServer({ directory });
  await second.close();
  assert.equal(second.url, first.url);

  const other = createServer().listen(Number(new URL(first.url).port), "127.0.0.1");
  t.after(() => other.close());
  await once(other, "listening");
  const third = await startServer({ directory });
  assert.equal(await create(third).finally(third.close), 201);
});

test("a locked directory is tried again, but not for ever", async (t) => {
  const holder = await startServer();
  // Time passes only with the attempts.
  const attempts = mkdtempSync(join(scratch.path, "attempts-"));
  t.mock.method(performance, "now", () => 6000 * readdirSync(attempts).length);
  process.env["PATH"] = `${standIn(`: >'${attempts}'/$$; exec proglog "$@"`)}:${PATH}`;
  await assert.rejects(startServer({ directory: holder.directory }).finally(holder.close), { kind: "Locked", message: /a different `directory`/ });
  assert.equal(readdirSync(attempts).length, 2);
});

test("a kill of the parent's process group leaves nothing", async () => {
  const script = 'console.log(await (await import("proglog/server")).startServer()); process.stdin.resume();';
  const parent = spawn(process.execPath, ["--input-type=module", "--eval", script], { cwd: WWW, detached: true });
  await printed(parent, /http:/);
  process.kill(-Number(parent.pid), "SIGKILL");
});

test("a kill of the supervisor ends the server, and close() reports it", async () => {
  const server = await startServer({ directory: join(scratch.path, "unsupervised") });
  process.kill(processesWith(`supervisor.js ${scratch.path}`)[0] ?? assert.fail(), "SIGKILL");
  await assert.rejects(server.close(), { kind: "Io", message: /SIGKILL/ });
});

test("close() stops gracefully if the directory stays, and reports a stop that fails", async () => {
  const script = "trap 'exit 9' TERM; echo ' at http://127.0.0.1:0 with the wasm engine'; while sleep 0.1; do :; done";
  process.env["PATH"] = `${standIn(script)}:${PATH}`;
  const server = await startServer({ directory: join(scratch.path, "failing") });
  await assert.rejects(server.close(), { kind: "Io", message: /ended with 9/ });
});

test("the command passes on arguments, input, variables and the program's end, and does not run itself for ever", () => {
  const wrapper = standIn(`exec '${process.execPath}' '${COMMAND}' "$@"`);
  const run = (/** @type {string} */ PATH) =>
    spawnSync(process.execPath, [COMMAND, "a 'b'"], { env: { PATH, PROGLOG_TOKEN: "token" }, input: "input\n", encoding: "utf8" });
  const { status, stdout } = run(`${wrapper}:${standIn('read line; echo "$1,$line,$PROGLOG_TOKEN"; exit 7')}`);
  assert.deepEqual([status, stdout], [7, "a 'b',input,token\n"]);
  assert.equal(run(standIn("kill $$")).signal, "SIGTERM");
  const global = mkdtempSync(join(scratch.path, "global-"));
  symlinkSync(COMMAND, join(global, "proglog"));
  const missing = run(`${global}:${wrapper}:${wrapper}`);
  assert.equal(missing.status, 127);
  assert.match(missing.stderr, /^proglog: the program proglog is not installed.*\n$/);
});

/** Prints each signal that it gets. */
const LISTENER = `for (const name of ["SIGHUP", "SIGINT", "SIGTERM"]) process.on(name, () => console.log(name));
console.log("ready");
setInterval(() => {}, 1000);`;

/** Starts the command in a process group of its own, and waits until it has passed on a SIGHUP. */
async function startCommand() {
  const env = { PATH: standIn(`exec '${process.execPath}' --eval '${LISTENER}' "$0"`) };
  const command = spawn(process.execPath, [COMMAND], { env, detached: true });
  await printed(command, /ready/);
  command.kill("SIGHUP");
  await printed(command, /SIGHUP/);
  return command;
}

for (const [first, second] of /** @type {const} */ ([["SIGINT", "SIGTERM"], ["SIGTERM", "SIGINT"]])) {
  test(`the command passes on ${first} and ${second}, but not what its process group has got`, async () => {
    for (const isForGroup of [false, true]) {
      const command = await startCommand();
      const pid = Number(command.pid);
      let output = "";
      command.stdout.on("data", (text) => (output += text));
      // Hold the command back, or the system could merge a repeated signal with the original.
      if (isForGroup) command.kill("SIGSTOP");
      process.kill(isForGroup ? -pid : pid, first);
      await printed(command, new RegExp(first));
      command.kill("SIGCONT");
      for (const signal of /** @type {const} */ ([second, "SIGHUP"])) {
        command.kill(signal);
        await printed(command, new RegExp(signal));
      }
      process.kill(-pid, "SIGKILL");
      assert.equal(output, `${first}\n${second}\nSIGHUP\n`);
    }
  });
}

test("a kill of the command ends the program", async () => {
  const command = await startCommand();
  command.kill("SIGKILL");
  await once(command, "close");
});
