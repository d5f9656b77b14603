// Tests `--authors` and `--check`: every write route (on one server and on two), replicas, and the command line.

import assert from "node:assert/strict";
import { execFile, execFileSync } from "node:child_process";
import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { after, before, beforeEach, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

import { Replica } from "../src/node/replica.js";
import { Backend, accept } from "./backend.js";
import { startPostgres } from "./postgres.js";
import { PROGRAM, Scratch, Server, startNats } from "./program.js";

/** @typedef {import("./backend.js").Judge} Judge */
/** @typedef {[line: string, body?: string | Uint8Array<ArrayBuffer>, headers?: object]} Request */

const scratch = new Scratch();
const file = join(scratch.path, "tokens");
const backendToken = execFileSync(PROGRAM, ["token", file, "backend", "--admin", "*"], { encoding: "utf8" }).trim();
const COMMON = ["--tokens", file, "--disk-reserve", "1M"];
const ADA = 'Ada "ü" <b>\n';
const REASON = 'not "yours" <b>\r\nü';
const FORGED = { headers: [{ name: ":user", value: btoa("bob") }] };
/** @type {Judge} */
const refuse = ({ batches }) => ({ verdicts: batches.map(() => ({ ok: false, reason: REASON })) });
/** @type {Judge} */
const refuseNegatives = ({ batches }) => ({ verdicts: batches.map((batch) => ({ ok: batch.every(({ value }) => +atob(value) >= 0), reason: REASON })) });
/** @type {Judge} */
const fail = (_, response) => response.writeHead(500).end();

const backend = await Backend.start(scratch.path);
/** The running servers, used round-robin. @type {Server[]} */
let servers = [];
let [turn, streams] = [0, 0];
/** Tokens of one user, without and with the right `admin`. */
let [ada, adaAdmin] = ["", ""];

after(() => (backend.stop(), scratch.remove()));

/** Each entry is [route, `action` sent to the backend, number of records that get an author, request builder]. */
const WRITES = /** @type {[string, string, number, (stream: string) => Request | Promise<Request>][]} */ ([
  ["post /v1/stream", "append", 3, (s) => [`POST stream/${s}`, "[1,2,3]"]],
  ["post /v1/stream", "append", 3, (s) => [`POST stream/${s}`, "[1,2,3]", { "stream-seq": "a" }]],
  ["post /v1/stream", "append", 2, (s) => [`POST stream/${s}`, "1\n2", { "content-type": "application/x-ndjson" }]],
  ["post /v1/stream", "close", 2, (s) => [`POST stream/${s}`, "[1,2]", { "stream-closed": true }]],
  ["post /v1/stream", "close", 1, (s) => [`POST stream/${s}`, "", { "stream-closed": true }]],
  ["put /v1/stream", "create", 3, (s) => [`PUT stream/${s}-new`, "[1,2,3]", { "stream-closed": true }]],
  ["put /v1/stream", "fork", 1, (s) => [`PUT stream/${s}-new`, "1", { "stream-forked-from": `/v1/stream/${s}` }]],
  ["post /v1/records", "append", 2, (s) => [`POST records/${s}`, line(1, { user: "bob" }) + line("", { key: btoa("k") })]],
  ["post /v1/records", "import", 0, (s) => [`POST records/${s}?copied=true`, line(1)]],
  ["post /v1/records", "import", 0, (s) => [`POST records/${s}?skip_to=9`]],
  ["post /v1/producers/{id}", "append", 2, async (s) => [`POST producers/${btoa(`${1e5 + streams}`)}/${s}`, await frames([1, 2])]],
  ["post /v1/effects", "import", 0, (s) => [`POST effects/${s}`, '[{"offset":2,"summary":"eQ=="}]']],
  ["put /v1/summary", "summary", 0, summaryOf],
  ["delete /v1/summary", "withdraw", 0, (s) => [`DELETE summary/${s}`]],
]);
/** The routes that add no record to a stream, close none, and store no summary. */
const OTHERS = /^(get|head) |^post \/(producers|$)|\/v1\/(tokens|follow|readers|positions|compact|settings|removed)|^delete \/v1\/(stream|records)/;

/** One request builder for each producer API. The request appends `n`, and is valid even if `n - 1` was refused. */
const SENDERS = /** @type {((stream: string, n: number) => Request | Promise<Request>)[]} */ ([
  (s, n) => [`POST stream/${s}`, `${n}`, { "producer-id": "p", "producer-epoch": n, "producer-seq": 0 }],
  (s, n) => [`POST records/${s}`, line(n, { producer: { id: "cA==", sequence: n } })],
  async (s, n) => [`POST producers/cA/${s}`, await frames([n], n)],
]);

for (const [engine, startStore] of Object.entries({ local: undefined, nats: startNats, postgres: startPostgres })) {
  describe(startStore ? `two servers on ${engine}` : "one server", () => {
    /** @type {{ args: string[], stop: () => unknown } | undefined} */
    let store;
    const start = () => (store ? restart("shop", ["--engine", engine, "--join", ...store.args], 2) : restart(join(scratch.path, "one"), []));
    before(async () => {
      store = await startStore?.(scratch.path);
      await start();
    });
    beforeEach(() => void (backend.judge = accept));
    after(async () => (await stop(), store?.stop()));

    test("no route writes without a verdict, and each gives all its records the author", async () => {
      const { paths } = await (await fetch(`${servers[0]?.url}openapi.json`)).json();
      const routes = Object.keys(paths).flatMap((path) => Object.keys(paths[path]).map((method) => `${method} ${path.replace("/{name}", "")}`));
      assert.deepEqual(new Set(routes.filter((route) => !OTHERS.test(route))), new Set(WRITES.map(([route]) => route)));
      for (const [route, action, count, requestTo] of WRITES) {
        const stream = await create("0");
        await ok(backendToken, ...(await summaryOf(stream)));
        await ok(backendToken, `POST stream/${stream}`, "0");
        const contents = async () => [await read(stream), await read(`${stream}-new`), (await ok(ada, `GET removals/${stream}`)).text];
        const unchanged = await contents();
        for (const [judge, expected] of /** @type {const} */ ([[fail, [503, "unavailable", undefined]], [refuse, [400, "invalid_argument", REASON]]])) {
          backend.judge = judge;
          const { status, text } = await send(adaAdmin, ...(await requestTo(stream)));
          assert.deepEqual([status, JSON.parse(text).kind, JSON.parse(text).reason], expected, route);
          assert.deepEqual(await contents(), unchanged, route);
        }
        backend.judge = accept;
        await ok(adaAdmin, ...(await requestTo(stream)));
        assert.notDeepEqual(await contents(), unchanged, route);
        const question = backend.questions.at(-1) ?? assert.fail();
        assert.deepEqual([question.action, question.user], [action, ADA]);
        const added = (await read(question.stream)).filter(({ value }) => atob(value) !== "0");
        if (count > 0) assert.deepEqual(added.map(({ user }) => user), Array(count).fill(ADA), route);
      }
    });

    test("positions of followed files are stored only with a verdict", async () => {
      const route = `POST positions/${await create()}`;
      const body = JSON.stringify({ files: [{ id: "f#0123456789ab", origin: "here" }] });
      const stored = async () => JSON.parse((await ok(ada, route, '{"origins":["here"]}')).text).files.length;
      backend.judge = refuse;
      assert.equal((await send(ada, route, body)).status, 400);
      backend.judge = accept;
      assert.equal(await stored(), 0);
      await ok(ada, route, body);
      assert.equal(await stored(), 1);
    });

    test("a backend that refuses empty batches, or fails on them, does not stop a file collector", async () => {
      /** @type {Judge} */
      const needsRecords = ({ batches }) => ({ verdicts: batches.map((batch) => ({ ok: batch.length > 0 })) });
      /** @type {Judge} */
      const failsWithout = (question, response) => (question.batches[0]?.length ? accept : fail)(question, response);
      for (const judge of [needsRecords, failsWithout]) {
        backend.judge = accept;
        const [stream, lines] = [await create(), join(scratch.path, `lines-${streams}`)];
        backend.judge = judge;
        for (const text of ["", "1\n", "1\n2\n", "1\n2\n"]) {
          writeFileSync(lines, text);
          await run(ada, ["append", `${servers[0]?.url}v1/stream/${stream}`, lines, "--resume", "--origin", "here"]);
        }
        assert.deepEqual((await read(stream)).map(({ value }) => atob(value)), ["1", "2"]);
        const { files } = JSON.parse((await ok(ada, `POST positions/${stream}`, '{"origins":["here"]}')).text);
        assert.deepEqual(files.map((/** @type {{ path: string }} */ { path }) => path), [lines]);
      }
    });

    test("no user can forge or omit an author, and forks and imports keep theirs", async () => {
      const [stream, forged] = [await create(), await frames([1], 0, FORGED)];
      const fork = { "stream-forked-from": `/v1/stream/plain/${streams}` };
      for (const [status, ...request] of /** @type {[number, ...Request][]} */ ([
        [400, `POST records/${stream}`, line(1, FORGED)],
        [400, `POST producers/cA/${stream}`, forged],
        [400, "POST ../", `{"record":${line(1, FORGED)}}`],
        [400, "POST ../producers/cA/records", forged],
        [403, `POST records/${stream}?copied=true`, line(1, FORGED)],
        [403, `PUT stream/${stream}-new`, "", fork],
      ])) assert.equal((await send(ada, ...request)).status, status, request[0]);
      const nameless = await tokenFor({ append: ["*"] });
      for (const sender of SENDERS) assert.equal((await send(nameless, ...(await sender(stream, 0)))).status, 403);

      await ok(backendToken, `POST records/${stream}?copied=true`, line(0, FORGED));
      const offset = (await ok(backendToken, `POST stream/${stream}`, "1")).headers.get("stream-next-offset");
      await ok(ada, `POST stream/${stream}`, "[2,3,4]");
      await ok(backendToken, `PUT stream/${stream}-new`, "5", { "stream-forked-from": `/v1/stream/${stream}`, "stream-fork-offset": offset, "stream-fork-sub-offset": 2 });
      assert.deepEqual((await read(`${stream}-new`)).map(({ user }) => user), ["bob", undefined, ADA, ADA, undefined]);
    });

    test("of two attempts the first verdict is final, also after a removal and a kill", async () => {
      /** @type {[Request, Request, Request][]} */
      const attempts = [];
      const stream = await create();
      for (const sender of SENDERS) {
        const [stored, refused] = [await sender(stream, 0), await sender(stream, 1)];
        for (const [request, first, second, statuses] of /** @type {const} */ ([[stored, accept, refuse, /^20/], [refused, refuse, accept, /^400/]])) {
          const held = hold();
          const late = send(ada, ...request);
          await until(() => held.length === 1);
          backend.judge = first;
          assert.match(`${(await send(ada, ...request)).status}`, statuses);
          held[0]?.(second);
          assert.match(`${(await late).status}`, statuses);
        }
        attempts.push([stored, refused, await sender(stream, 2)]);
      }
      assert.deepEqual(await valuesOf(stream), [0, 0, 0]);
      await ok(backendToken, `DELETE records/${stream}?before=3`);
      await start();
      for (const [stored, refused, next] of attempts) {
        for (backend.judge of [fail, refuse, accept]) {
          await ok(ada, ...stored);
          await ok(ada, `PUT stream/${stream}`);
          assert.equal(JSON.parse((await send(ada, ...refused)).text).reason, REASON);
        }
        await ok(ada, ...next);
      }
      assert.deepEqual(await valuesOf(stream), [2, 2, 2]);
    });

    test("attempts with opposite verdicts at the same moment get the same answer", async () => {
      const [stream, stored] = [await create(), /** @type {number[]} */ ([])];
      for (let n = 0; n < 30; n++) {
        const [held, request] = [hold(), (await SENDERS[n % 3]?.(stream, n)) ?? assert.fail()];
        const answers = [send(ada, ...request), send(ada, ...request)];
        await until(() => held.length === 2);
        held[0]?.(refuse);
        if (n > 5) await sleep(n / 2);
        held[1]?.(accept);
        const statuses = (await Promise.all(answers)).map(({ status }) => status);
        assert.match(`${statuses}`, /^(400,400|20.,20.)$/);
        if (statuses[0] !== 400) stored.push(n);
      }
      assert.deepEqual(await valuesOf(stream), stored);
    });

    test("a push ends at its refused batch, and stored batches do not count in a verdict", async () => {
      const stream = await create();
      backend.judge = refuseNegatives;
      assert.equal((await send(ada, `POST producers/cA/${stream}`, await frames([0, 1, -2, 3]))).status, 400);
      assert.deepEqual(await valuesOf(stream), [0, 1]);
      await ok(ada, `POST producers/cA/${stream}`, await frames([3], 3));
      backend.judge = (question, response) => (question.batches.length > 1 ? refuse : accept)(question, response);
      await ok(ada, `POST producers/cA/${stream}`, await frames([3, 4], 3));
      assert.deepEqual(await valuesOf(stream), [0, 1, 3, 4]);
    });

    test("a verdict with an end gives the last seat to one of many", async () => {
      const stream = await create("0");
      backend.judge = async () => {
        const { text, headers } = await ok(backendToken, `GET stream/${stream}`);
        return { verdicts: [{ ok: JSON.parse(text).length < 2 }], end: headers.get("stream-next-offset") };
      };
      const answers = await Promise.all([1, 2, 3, 4].map((n) => send(ada, `POST stream/${stream}`, `${n}`)));
      assert.deepEqual(answers.map(({ status }) => status).sort(), [204, 400, 400, 400]);
      backend.judge = () => ({ verdicts: [{ ok: true }], end: 0 });
      assert.equal((await send(ada, `POST stream/${stream}`, "5")).status, 503);
    });
  });
}

describe("backends and clients", () => {
  const start = (/** @type {string[]} */ ...more) => restart(join(scratch.path, "small"), ["--engine", "native", "--memory-max", "16M", ...more]);
  before(() => start());
  beforeEach(() => void (backend.judge = accept));
  after(stop);

  test("the backend gets values, keys and headers, and anything but a clear verdict is 503", async () => {
    const [stream, fields, yes] = [await create(), { key: btoa("k"), headers: [{ name: "h", value: btoa("v") }], timestamp_ms: 7 }, { ok: true }];
    for (const request of /** @type {Request[]} */ ([[`POST records/${stream}`, line(1, fields)], [`POST producers/cA/${stream}`, await frames([1], 0, fields)]])) {
      await ok(ada, ...request);
      assert.deepEqual(backend.questions.at(-1), { stream, user: ADA, action: "append", batches: [[{ value: btoa("1"), ...fields }]] });
    }
    const verdicts = [[], [yes, yes], [true], [{}], [{ ok: "true" }], [{ ok: true, reason: "x".repeat(1e5) }]].map((verdicts) => ({ verdicts }));
    const answers = [undefined, true, {}, ...verdicts, { verdicts: [yes], ends: 2 }, { verdicts: [yes], end: "now" }];
    /** @type {Judge[]} */
    const others = [(_, it) => it.destroy(), (_, it) => ((backend.judge = accept), it.writeHead(307, { location: backend.url }).end())];
    for (backend.judge of [...answers.map((json) => () => json), ...others]) assert.equal((await send(ada, `POST stream/${stream}`, "2")).status, 503);
    assert.deepEqual(await valuesOf(stream), [1, 1]);
  });

  test("a refusal counts whatever its reason is", async () => {
    const stream = await create();
    for (const reason of ["milk 😀".slice(0, 6), { item: "milk" }]) {
      backend.judge = () => ({ verdicts: [{ ok: false, reason }] });
      const { status, text } = await send(ada, `POST stream/${stream}`, "1");
      assert.deepEqual([status, JSON.parse(text).reason], [400, JSON.stringify(reason)]);
    }
  });

  test("requests that wait for a backend leave memory for other streams", async () => {
    // Each append with this body needs the whole memory budget for large appends.
    const [stream, other, body] = [await create(), await create("", "plain"), JSON.stringify("x".repeat(900_000))];
    // Retry, because on a loaded machine the held check may time out before the other append finishes.
    for (let attempt = 0, status = 0; status !== 204; assert.ok(++attempt < 6, "the other stream waits for the check")) {
      const [held, waiting] = [hold(), send(ada, `POST stream/${stream}`, body)];
      await until(() => held.length === 1);
      await ok(ada, `POST stream/${other}`, body);
      held[0]?.(accept);
      ({ status } = await waiting);
    }
    assert.equal((await read(other))[0].headers, undefined);
  });

  test("a batch with authors is recognized as a whole after a kill", async () => {
    const [stream, batch] = [await create(), [0, 1, 2].map((sequence) => line(sequence, { producer: { id: "cA==", sequence } })).join("")];
    const { text } = await ok(ada, `POST records/${stream}`, batch);
    await start();
    assert.equal((await ok(ada, `POST records/${stream}`, batch)).text, text);
  });

  test("a replica waits for the backend, sets refused batches aside with the reason, and shows authors", async (t) => {
    const stream = await create("0");
    const replica = await Replica.open(`${servers[0]?.url}v1/stream/${stream}`, { directory: join(scratch.path, "device"), token: ada });
    t.after(() => replica.close());
    backend.judge = fail;
    const values = Array.from({ length: 200 }, (_, n) => (n % 50 === 7 ? -n : n));
    await Promise.all([replica.appendBatch([{ value: 1 }, { value: -1 }]), ...values.map((value) => replica.append(value))]);
    await until(() => /503/.test(`${replica.status.error?.message}`) && replica.status.pending === 202);
    // Like many frameworks, this backend limits the size of a request.
    backend.judge = (question, response) => (question.batches.length > 60 ? fail : refuseNegatives)(question, response);
    await replica.settled();
    const refused = (await replica.refused()).map(({ value, reason }) => [value, reason.kind, reason.message]);
    assert.deepEqual(refused, [1, -1, -7, -57, -107, -157].map((value) => [value, "Refused", REASON]));
    /** @type {import("../src/replica.js").Entry[]} */
    const entries = await new Promise((resolve) => replica.subscribe(({ confirmed }) => resolve(confirmed)));
    assert.deepEqual(entries.map(({ value, user }) => [value, user]), [[0, undefined], ...values.filter((n) => n >= 0).map((n) => [n, ADA])]);
    await replica.appendBatch(entries.slice(-1));
  });

  test("the command line shows authors and reasons, and its copies keep authors", async () => {
    const [url, exported] = [`${servers[0]?.url}v1/stream/${await create("0")}`, join(scratch.path, "export")];
    await run(ada, ["append", url], "1\n");
    backend.judge = refuse;
    await assert.rejects(run(ada, ["append", url], "2\n"), /refuses this: not "yours" <b>[^\r]*$/);
    writeFileSync(exported, await run(ada, ["export", url]));
    for (const how of ["--append", "--renumber"]) {
      const copy = `${servers[0]?.url}v1/stream/${await create()}`;
      await run(backendToken, ["import", copy, how], readFileSync(exported, "utf8"));
      assert.equal(await run(ada, ["tail", copy, "--users"]), `-  0\n${JSON.stringify(ADA)}  1\n`);
    }
    assert.equal(JSON.parse(await run(ada, ["tail", url, "-n", "1", "--json"])).user, ADA);
    backend.judge = accept;
    await ok(ada, `POST records/${url.split("v1/stream/")[1]}`, line(3, { headers: [{ name: "\u009b", value: "" }] }));
    assert.match(await run(ada, ["tail", url, "-n", "1", "--json"]), /"name":"\\u009b"/);
  });

  test("options that would check nothing are refused", async () => {
    const check = (/** @type {string} */ rule, secret = backend.secretFile) => [...COMMON, "--check", rule, "--check-secret-file", secret];
    for (const [args, message] of /** @type {const} */ ([
      [["--authors", "a/*"], /give --tokens/],
      [[...COMMON, "--authors", "user/{sub}/*"], /no pattern/],
      [[...COMMON, "--check", `a=${backend.url}`], /--check-secret-file/],
      [check(backend.url), /give PATTERN=URL/],
      [check(`/=${backend.url}`), /no pattern/],
      [check("a=127.0.0.1"), /give http:/],
      [check("a=http://127.0.0.1:99999"), /give http:/],
      [check(`a=${backend.url},a=${backend.url}`), /two checks/],
      [check(`a=${backend.url}`, file), /in base64/],
    ])) await assert.rejects(run("", ["serve", "--dir", join(scratch.path, "none"), "--listen", "127.0.0.1:0", ...args]), message);
  });

  test("the narrowest pattern counts, and a backend with TLS needs a trusted certificate", async (t) => {
    const directory = join(scratch.path, "tls");
    mkdirSync(directory);
    const request = "req -x509 -newkey ed25519 -nodes -keyout key -out cert -subj /CN=backend -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:false";
    execFileSync("openssl", request.split(" "), { cwd: directory, stdio: "ignore" });
    // Starting this backend replaces the secrets, so the first backend now rejects all requests.
    const secure = await Backend.start(scratch.path, { key: readFileSync(join(directory, "key")), cert: readFileSync(join(directory, "cert")) });
    t.after(() => secure.stop());
    for (const status of [503, 201]) {
      await start("--check", `shared/secure/*=${secure.url}`, "--check", `*=${backend.url}`);
      assert.equal((await send(ada, "PUT stream/shared/secure/a")).status, status);
      process.env["SSL_CERT_FILE"] = join(directory, "cert");
    }
  });
});

/** Kills the servers, and starts others. @param {string} directory @param {string[]} args */
async function restart(directory, args, count = 1) {
  await stop();
  servers = await Promise.all(Array.from({ length: count }, () => Server.start(directory, [...COMMON, ...backend.options("shared/*"), ...args], undefined, "ignore")));
  ada = await tokenFor({ user: ADA, read: ["*"], append: ["*"], create: ["*"] });
  adaAdmin = await tokenFor({ user: ADA, admin: ["*"] });
}

function stop() {
  return Promise.all(servers.splice(0).map((server) => server.kill()));
}

/** @param {string} token @param {Request} request */
async function send(token, ...[line, body, more]) {
  const [method = "", path] = line.split(" ");
  const headers = { authorization: `Bearer ${token}`, "content-type": "application/json", ...more };
  const answer = await fetch(`${servers[turn++ % servers.length]?.url}v1/${path}`, { method, headers, body: body || null });
  const bytes = new Uint8Array(await answer.arrayBuffer());
  return { status: answer.status, headers: answer.headers, bytes, text: `${Buffer.from(bytes)}` };
}

/** @param {string} token @param {Request} request */
async function ok(token, ...request) {
  const answer = await send(token, ...request);
  assert.ok(answer.status < 300, `${request[0]}: ${answer.text}`);
  return answer;
}

/** @param {object} rights @returns {Promise<string>} */
async function tokenFor(rights) {
  return JSON.parse((await ok(backendToken, "POST tokens", JSON.stringify(rights))).text).token;
}

async function create(body = "", prefix = "shared") {
  const stream = `${prefix}/${++streams}`;
  await ok(backendToken, `PUT stream/${stream}`, body);
  return stream;
}

/** Returns the records of a stream, or the error. @param {string} stream */
async function read(stream) {
  const { text } = await send(backendToken, `GET records/${stream}?last=1000`, "", { accept: "application/x-ndjson" });
  return text.split("\n").filter(Boolean).map((line) => JSON.parse(line));
}

/** @param {string} stream */
async function valuesOf(stream) {
  return JSON.parse((await ok(backendToken, `GET stream/${stream}`)).text);
}

/** @param {unknown} value @param {object} [fields] */
function line(value, fields) {
  return `${JSON.stringify({ value: btoa(`${value}`), ...fields })}\n`;
}

/** Returns frames, one batch per value, numbered from `first`. @param {number[]} values @param {object} [fields] */
async function frames(values, first = 0, fields) {
  const stream = await create(JSON.stringify(Array(first).fill(0)), "plain");
  for (const value of values) await ok(backendToken, `POST records/${stream}?copied=true`, line(value, fields));
  return (await ok(backendToken, `GET records/${stream}?from=${first}`)).bytes;
}

/** @param {string} stream @returns {Promise<Request>} */
async function summaryOf(stream) {
  const { revision } = JSON.parse((await ok(ada, `GET removals/${stream}`)).text);
  const offset = (await ok(ada, `HEAD stream/${stream}`)).headers.get("stream-next-offset");
  return [`PUT summary/${stream}?offset=${offset}&revision=${revision}&history=keep`, "x"];
}

/** Makes the backend hang. Returns a list that gains one function per check request; call it to send the answer. */
function hold() {
  /** @type {((judge: Judge) => void)[]} */
  const held = [];
  backend.judge = (...asked) => new Promise((resolve) => held.push((judge) => resolve(judge(...asked))));
  return held;
}

/** @param {() => boolean} holds */
async function until(holds) {
  for (const end = Date.now() + 120_000; !holds(); await sleep(2)) assert.ok(Date.now() < end, `${holds}`);
}

/** Runs the program, and returns its output. @param {string} token @param {string[]} args */
async function run(token, args, input = "") {
  const running = promisify(execFile)(PROGRAM, args, { env: { ...process.env, PROGLOG_TOKEN: token } });
  running.child.stdin?.on("error", () => {}).end(input);
  return (await running).stdout;
}
