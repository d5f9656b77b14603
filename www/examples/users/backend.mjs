// A stream for every user, followed with EventSource. The repository's docs/security/tokens.md says how to run it.

import { randomUUID } from "node:crypto";
import { createServer } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";

const page = `<!doctype html><meta charset="utf-8"><p id="answer"></p>
<button onclick="fetch('/ask', { method: 'POST' })">Ask</button>
<script type="module">
  for (let offset = "-1"; ; await new Promise((resolve) => setTimeout(resolve, 500))) {
    const grant = await fetch("/token", { method: "POST" }).then((it) => it.json()).catch(() => null);
    if (!grant) continue;
    const url = "/logs/v1/stream/" + grant.stream + "?" + new URLSearchParams({ offset, access_token: grant.token });
    const source = new EventSource(url + "&live=sse"), answer = document.querySelector("#answer");
    source.addEventListener("data", ({ data, lastEventId }) => {
      answer.append(...JSON.parse(data));
      offset = lastEventId;
    });
    await new Promise((resolve) => (source.onerror = resolve)); // the token has ended, or the connection
    const isRefused = source.readyState === EventSource.CLOSED; // EventSource does not say why, so fetch asks
    source.close();
    const status = isRefused && (await fetch(url).catch(() => null))?.status;
    if (status === 409 || status === 410) (offset = "-1"), answer.replaceChildren(); // the offset is gone: begin again
  }
</script>`;

async function proglog(method, path, json, more) { // repeats a request until the server has taken it
  const headers = { authorization: `Bearer ${process.env.PROGLOG_TOKEN}`, "content-type": "application/json", ...more };
  for (; ; await sleep(500)) {
    const answer = await fetch(`http://127.0.0.1:8080/v1/${path}`, { method, headers, body: JSON.stringify(json) }).catch(() => null);
    if (answer?.ok) return answer.json().catch(() => null);
    if (answer && answer.status < 500 && answer.status !== 429) throw new Error(await answer.text());
  }
}

async function think(stream) {
  const producer = { "producer-id": randomUUID(), "producer-epoch": 0 }; // a repeated request is appended once
  for (const [seq, word] of "Each of these words arrives once, whatever happens on its way.".split(" ").entries()) {
    await sleep(1000);
    await proglog("POST", `stream/${stream}`, [`${word} `], { ...producer, "producer-seq": seq });
  }
}

const sessions = new Map();
async function handle({ method, url, headers }, response) {
  const name = url.match(/^\/login\/(\w{1,50})$/)?.[1]; // a real login checks a password here
  const session = name ? randomUUID() : headers.cookie?.match(/session=([\w-]+)/)?.[1];
  if (name) sessions.set(session, name);
  const user = sessions.get(session), stream = `user/${user}/answers`;
  if (!user) return response.writeHead(401).end("open /login/NAME");
  if (name) {
    await proglog("PUT", `stream/${stream}`);
    return response.writeHead(303, { location: "/", "set-cookie": `session=${session}; Path=/; HttpOnly; SameSite=Lax` }).end();
  }
  if (method !== "POST") return response.writeHead(200, { "content-type": "text/html" }).end(page);
  if (url === "/ask") return response.end(), think(stream);
  const { token } = await proglog("POST", "tokens", { user, read: [`user/${user}/*`], ttl_seconds: 600 });
  response.end(JSON.stringify({ token, stream }));
}
createServer((...call) => handle(...call).catch((error) => (console.error(error), call[1].destroy()))).listen(3000, "127.0.0.1");
