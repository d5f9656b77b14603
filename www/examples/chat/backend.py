"""The chat's backend in Python 3.11, for the same page. The repository's docs/apps/ai.md says how to run it, and what it lacks."""

import asyncio, hashlib, itertools, json, logging, os, re, time, uuid, zlib

import httpx
from fastapi import BackgroundTasks, Body, FastAPI, Header, Response

URL = "http://127.0.0.1:8080"
TIMEOUT_SECONDS = 30
CLOSED = {"stream-closed": "true"}
EXPIRING = {"stream-ttl": "3600"}
OUTDATED = "This chat has changed in another tab or on another device. Check its latest messages, and send yours again."
CACHED_CHATS_MAX = 100
cache = {}  # each recent chat's revision, records and offset, oldest first
app = FastAPI()
http = httpx.AsyncClient(headers={"authorization": f"Bearer {os.environ['PROGLOG_TOKEN']}"}, timeout=10, trust_env=False)


async def model(messages):  # placeholder for your model
    for number in range(1, 61):
        await asyncio.sleep(0.3)
        if number == 3 and "fail" in str(messages[-1]["parts"]):
            raise RuntimeError("the model has failed, as asked")
        yield f"{number} "


async def proglog(method, route, body=None, headers=None, allowed=(), seconds=TIMEOUT_SECONDS):
    async with asyncio.timeout(seconds):
        while True:
            try:
                response = await http.request(method, f"{URL}/v1/{route}", json=body, headers=headers)
                if response.status_code not in (408, 429, 500, 502, 503, 504):
                    return response if response.status_code in allowed else response.raise_for_status()
            except httpx.TransportError as error:
                logging.warning("proglog cannot be reached: %r", error)
            await asyncio.sleep(1)


async def read(stream, offset="-1"):  # returns the messages, and the offset after them, which is None if the stream or offset is gone
    messages = []
    while (response := await proglog("GET", f"stream/{stream}?offset={offset}", allowed=[404, 409, 410])).is_success:
        messages, offset = messages + response.json(), response.headers["stream-next-offset"]
        if "stream-up-to-date" in response.headers:
            return messages, offset
    return [], None


async def read_cached(stream):  # like read, but fetches only the new records, unless some were removed
    removals = (await proglog("GET", f"removals/{stream}", allowed=[404])).json()
    revision = removals.get("revision"), removals.get("lowestOffset")
    known, records, offset = cache.get(stream, (None, [], None))
    more, offset = await read(stream, offset) if offset and known == revision else ([], None)
    records, offset = (records + more, offset) if offset else await read(stream)
    cache.pop(stream, None)
    cache[stream] = revision, records, offset
    if len(cache) > CACHED_CHATS_MAX:
        del cache[next(iter(cache))]
    return records, offset


def wish(accept, name, form=r"[\w-]{16,40}"):  # the page says in Accept what it shows and drops, and what it calls a new turn
    return (found := re.search(rf"; {name}=({form})[;,]", accept, re.ASCII)) and found[1]


def checksum(text):
    return format(zlib.crc32(text.encode(errors="replace")), "08x")


def shared_count(messages, accept):  # returns how many of the first messages the page has, by its hashes of ever fewer
    count, *hashes = (wish(accept, "has", r"\d{1,9}-[\w-]+") or "0").split("-")
    each = [checksum(json.dumps(message, sort_keys=True, separators=(",", ":"), ensure_ascii=False)) for message in messages]
    counts = [int(count) - omitted for omitted in (0, 1, 2, 4, 8, 16, 32, 128, 512)]
    return next((n for n, theirs in zip(counts, hashes, strict=False) if checksum("".join(each[:n])) == theirs), 0)


class Chat:
    def __init__(self, user, chat):  # the name is a hash, so that no id reaches another user's chat
        self.user, self.prefix = user, "answers/" + hashlib.sha256(json.dumps([user, chat]).encode()).hexdigest()

    async def read(self):
        records, self.offset = await read_cached(f"{self.prefix}/chat")
        self.messages, self.turns, self.running = {}, {}, None
        for record in records:
            if record["type"] == "turn":
                self.turns[record["turn"]], self.running = record, record["turn"]
                for dropped in record["drops"]:
                    del self.messages[dropped]
            elif record["type"] == "end":
                self.running = None
            else:
                self.messages[record["message"]["id"]] = record["message"]
        self.version = next(reversed(self.turns), "a-chat-without-turns")
        return self

    async def append(self, records):  # appends only if nobody else has since the last read: this is the chat's only lock
        method, condition = ("POST", {"if-match": self.offset}) if self.offset else ("PUT", {"if-none-match": "*"})
        await proglog(method, f"stream/{self.prefix}/chat", records, condition, allowed=[412])
        await self.read()

    async def end(self, turn, pieces):
        ids = [piece["messageId"] for piece in pieces if piece["type"] == "start"]
        parts = [{"type": "text", "text": "".join(piece.get("delta", "") for piece in pieces)}]
        end = {"type": "end", "turn": turn, "ms": round(time.time() * 1000)} | ({"id": ids[0]} if ids else {})
        while self.running == turn:
            await self.append([end] + [{"type": "message", "message": {"id": id, "role": "assistant", "parts": parts}} for id in ids])

    async def stop(self):  # works whether the answer's backend runs or has died
        turn = self.running
        await proglog("POST", f"stream/{self.prefix}/{turn}", {"type": "abort"}, CLOSED, allowed=[404, 409])
        await self.end(turn, (await read(f"{self.prefix}/{turn}"))[0])

    def dropped_by(self, sent, version, failed):  # returns the ids that the page's turn removes, or None if the page has missed something
        ids, known = list(self.messages), [message["id"] for message in sent if message["id"] in self.messages]
        later = ids[ids.index(known[-1]) + 1 :] if known else ids
        has_missed = any(self.messages[id]["role"] == "user" and not (version and id in failed) for id in later)
        is_edit = sent[-1]["id"] in self.messages
        if version not in (None, self.version) or (has_missed and not (is_edit and version)):
            return None
        return later if is_edit else list(itertools.dropwhile(lambda id: id not in failed, later))

    async def grant(self, stream):
        response = await proglog("POST", "tokens", {"user": self.user, "read": [f"{self.prefix}/*"], "ttl_seconds": 600})
        return {"url": f"{URL}/v1/stream/{self.prefix}/{stream}", "token": response.json()["token"], "timeoutSeconds": TIMEOUT_SECONDS}


async def generate(chat, turn, queue):
    pieces = []

    def put(piece):
        pieces.append(piece)
        queue.put_nowait(piece)

    put({"type": "start", "messageId": str(uuid.uuid4())})
    put({"type": "text-start", "id": "text"})
    try:
        async for delta in model(list(chat.messages.values())):
            put({"type": "text-delta", "id": "text", "delta": delta})
        put({"type": "text-end", "id": "text"})
    except Exception:
        logging.exception("the answer has failed")
        put({"type": "error", "errorText": "An error occurred."})
    await chat.end(turn, pieces)


async def write(chat, turn):
    queue = asyncio.Queue()
    generating = asyncio.create_task(generate(chat, turn, queue))
    generating.add_done_callback(lambda _: queue.put_nowait({"type": "done"}))
    try:
        await proglog("POST", f"stream/{chat.prefix}/new", {"type": "changed"}, allowed=[404])
        for sequence in itertools.count():
            try:
                async with asyncio.timeout(TIMEOUT_SECONDS / 15):
                    batch = [await queue.get()] + [queue.get_nowait() for _ in range(min(queue.qsize(), 1000))]
            except TimeoutError:
                batch = [{"type": "alive"}]
            headers = {"producer-id": "writer", "producer-epoch": "0", "producer-seq": str(sequence)}  # a repeated request is appended once
            headers |= CLOSED if batch[-1]["type"] == "done" else {}
            response = await proglog("POST", f"stream/{chat.prefix}/{turn}", batch, headers, allowed=[409], seconds=10 * TIMEOUT_SECONDS)
            if response.is_error or "stream-closed" in headers:  # stopped, or finished
                break
    finally:
        generating.cancel()  # aborts the model's request


# In all routes, the header X-User is a placeholder for your login.
@app.post("/api/chat")
async def ask(tasks: BackgroundTasks, id: str = Body(), messages: list[dict] = Body(min_length=1), x_user: str = Header(), accept: str = Header("")):
    chat, question = await Chat(x_user, id).read(), messages[-1]
    turn, writer = wish(accept, "turn") or str(uuid.uuid4()), str(uuid.uuid4())
    await proglog("PUT", f"stream/{chat.prefix}/{turn}", [], EXPIRING, allowed=[409])
    granted = await chat.grant(turn)
    hashes = re.findall(".{6}", wish(accept, "drops", r"\w+") or "")
    while turn not in chat.turns:
        failed = [id for id in chat.messages if checksum(id)[:6] in hashes]
        drops = chat.dropped_by(messages, wish(accept, "version"), failed)
        if drops is None or {question["role"], chat.messages.get(question["id"], question)["role"]} != {"user"}:
            return Response(OUTDATED, 409)
        if chat.running:
            await chat.stop()
            continue
        record = {"type": "turn", "turn": turn, "writer": writer, "drops": drops, "adds": [question["id"]]}
        after = {"after": next(reversed(chat.messages))} if chat.messages else {}
        await chat.append([record | after, {"type": "message", "message": question}])
    if chat.turns[turn]["writer"] == writer:  # otherwise this request was repeated, and joins its answer
        tasks.add_task(write, chat, turn)
    return granted


@app.get("/api/chat/{id}/stream")
async def follow(id: str, response: Response, x_user: str = Header(), accept: str = Header("")):
    response.headers["cache-control"] = "no-store"
    chat = await Chat(x_user, id).read()
    if not chat.offset:  # until the chat has a turn, the page follows a stream that expires
        new = await proglog("PUT", f"stream/{chat.prefix}/new", [], EXPIRING)
        await chat.read()
    stream, offset = ("chat", chat.offset) if chat.offset else ("new", new.headers["stream-next-offset"])
    running = {"running": chat.running} if chat.running else {}
    messages = list(chat.messages.values())
    shared = shared_count(messages, accept)
    return await chat.grant(stream) | running | {"offset": offset, "from": shared, "messages": messages[shared:], "version": chat.version}


@app.delete("/api/chat/{id}/stream", status_code=204)
async def stop(id: str, x_user: str = Header(), accept: str = Header("")):
    chat = await Chat(x_user, id).read()
    if chat.running and wish(accept, "turn") in (None, chat.running):
        await chat.stop()
