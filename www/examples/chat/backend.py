"""The chat's backend in Python 3.11, for the same page. The repository's docs/ai.md says how to run it."""

import asyncio, hashlib, itertools, json, logging, os, uuid

import httpx
from fastapi import BackgroundTasks, Body, FastAPI, Header, Response

URL = "http://127.0.0.1:8080"
TIMEOUT_SECONDS = 30
CLOSED = {"stream-closed": "true"}
app = FastAPI()
http = httpx.AsyncClient(headers={"authorization": f"Bearer {os.environ['PROGLOG_TOKEN']}"}, timeout=10, trust_env=False)
histories = {}  # placeholder for your database; the X-User header is a placeholder for your login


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


def producer(name, sequence):  # with these headers, a repeated request is appended once
    return {"producer-id": name, "producer-epoch": "0", "producer-seq": str(sequence)}


def list_of(user, chat):  # the stream that lists a chat's answers; a hash, so that no id reaches another user's chat
    return "answers/" + hashlib.sha256(json.dumps([user, chat]).encode()).hexdigest()


async def latest(answers, count):
    response = await proglog("GET", f"stream/{answers}?last={count}", allowed=[404])
    return response.json() if response.is_success else []


async def abort(answers):
    for answer in answers:
        await proglog("POST", f"stream/{answer}", {"type": "abort"}, CLOSED, allowed=[404, 409])


async def grant(user, chat, answer):
    response = await proglog("POST", "tokens", {"user": user, "read": [f"{list_of(user, chat)}/*"], "ttl_seconds": 600})
    return {"url": f"{URL}/v1/stream/{answer}", "token": response.json()["token"], "timeoutSeconds": TIMEOUT_SECONDS}


async def generate(messages, put):
    message_id, text = str(uuid.uuid4()), ""
    put({"type": "start", "messageId": message_id})
    put({"type": "text-start", "id": "text"})
    try:
        async for delta in model(messages):
            text += delta
            put({"type": "text-delta", "id": "text", "delta": delta})
        put({"type": "text-end", "id": "text"})
    except Exception:
        logging.exception("the answer has failed")
        put({"type": "error", "errorText": "An error occurred."})
    finally:
        messages.append({"id": message_id, "role": "assistant", "parts": [{"type": "text", "text": text}]})
        put({"type": "done"})


async def write(answer, messages):
    queue = asyncio.Queue()
    generating = asyncio.create_task(generate(messages, queue.put_nowait))
    try:
        for sequence in itertools.count():
            try:
                async with asyncio.timeout(TIMEOUT_SECONDS / 15):
                    batch = [await queue.get()] + [queue.get_nowait() for _ in range(min(queue.qsize(), 1000))]
            except TimeoutError:
                batch = [{"type": "alive"}]
            headers = producer("writer", sequence) | (CLOSED if batch[-1]["type"] == "done" else {})
            response = await proglog("POST", f"stream/{answer}", batch, headers, allowed=[409], seconds=10 * TIMEOUT_SECONDS)
            if response.is_error or "stream-closed" in headers:  # stopped, or finished
                break
    finally:
        generating.cancel()  # aborts the model's request


@app.post("/api/chat")
async def ask(tasks: BackgroundTasks, chat: str = Body(alias="id"), messages: list[dict] = Body(), x_user: str = Header()):
    answers = list_of(x_user, chat)
    answer, histories[answers] = f"{answers}/{uuid.uuid4()}", messages
    granted = await grant(x_user, chat, answer)
    await proglog("PUT", f"stream/{answer}", [], {"stream-ttl": "3600"})
    await proglog("PUT", f"stream/{answers}", [], {"stream-ttl": "90000"}, allowed=[409])
    await proglog("POST", f"stream/{answers}", answer, producer(answer, 0))
    recent = await latest(answers, 100)
    await abort(recent[: recent.index(answer)][-1:])  # the chat's previous answer
    tasks.add_task(write, answer, messages)
    return granted


@app.get("/api/chat/{chat}/stream")
async def resume(chat: str, response: Response, x_user: str = Header()):
    response.headers["cache-control"] = "no-store"
    for answer in await latest(list_of(x_user, chat), 1):
        if (await proglog("HEAD", f"stream/{answer}", allowed=[404])).is_success:
            return await grant(x_user, chat, answer)
    response.status_code = 204


@app.delete("/api/chat/{chat}/stream", status_code=204)
async def stop(chat: str, x_user: str = Header()):
    await abort(await latest(list_of(x_user, chat), 1))


@app.get("/api/chat/{chat}")
async def history(chat: str, x_user: str = Header()):
    return histories.get(list_of(x_user, chat), [])
