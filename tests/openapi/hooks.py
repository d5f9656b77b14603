"""Tells schemathesis how to make the requests that JSON schemas cannot describe."""

import base64
import json
from datetime import datetime

import schemathesis
from hypothesis import strategies as st


def lines(values: list[bytes]) -> bytes:
    """Records as lines of JSON."""
    records = [{"value": base64.b64encode(value).decode()} for value in values]
    return b"".join(json.dumps(record).encode() + b"\n" for record in records)


schemathesis.openapi.media_type("application/x-ndjson", st.lists(st.binary()).map(lines))
# Only a log can produce valid frames, so send an empty body, which is zero frames.
schemathesis.openapi.media_type("application/octet-stream", st.just(b""))
schemathesis.openapi.format("date-time", st.datetimes(datetime(1970, 1, 1)).map(lambda it: f"{it.isoformat()}Z"))

# These parameters need a value from an earlier response, depend on another parameter, or have a syntax of their own.
UNTESTED_HEADERS = {"If-Match", "If-None-Match", "Last-Event-ID"}
UNTESTED_BY_OPERATION = {
    "appendRecords": {"copied", "skip_to"},
    "createStream": {
        "Stream-Expires-At",
        "Stream-Fork-Offset",
        "Stream-Fork-Sub-Offset",
        "Stream-Forked-From",
        "Stream-Tombstone-Seconds",
    },
    "getInfo": {"locate", "producer", "since"},
    "readStream": {"last", "live", "reader", "since"},
}


@schemathesis.hook
def before_load_schema(context: schemathesis.HookContext, raw_schema: dict) -> None:
    """Hides the parameters for which a schema cannot tell valid values from invalid ones."""
    shared = raw_schema["components"]["parameters"]
    for methods in raw_schema["paths"].values():
        for operation in methods.values():
            name = operation["operationId"].removesuffix("AtRoot")
            hidden = UNTESTED_HEADERS | UNTESTED_BY_OPERATION.get(name, set())
            parameters = [shared[it["$ref"].split("/")[-1]] if "$ref" in it else it for it in operation["parameters"]]
            operation["parameters"] = [it for it in parameters if it["name"] not in hidden]


def has_whole_float(value: object) -> bool:
    """Whether a JSON value has a number such as 1.0, at any depth."""
    if isinstance(value, dict):
        return any(map(has_whole_float, value.values()))
    if isinstance(value, list):
        return any(map(has_whole_float, value))
    return isinstance(value, float) and value.is_integer()


@schemathesis.hook
def filter_case(context: schemathesis.HookContext, case: schemathesis.Case) -> bool:
    """Drops what the server refuses, and no schema can forbid: an integer written as 1.0, or a stream listed twice."""
    if has_whole_float(case.body):
        return False
    items = case.body.get("list") if isinstance(case.body, dict) else None
    names = [repr(it.get("stream")) for it in items if isinstance(it, dict)] if isinstance(items, list) else []
    return len(set(names)) == len(names)


@schemathesis.hook
def before_call(context: schemathesis.HookContext, case: schemathesis.Case, kwargs: dict) -> None:
    """Makes the headers of a valid append acceptable: the producer headers come together, and text is UTF-8."""
    headers = case.headers
    if not headers or case.meta is None or case.meta.generation.mode.is_negative:
        return
    if any(name in headers for name in ("Producer-Id", "Producer-Epoch", "Producer-Seq")):
        # Use a new producer, because a known one must begin a higher epoch with the sequence number 0.
        headers["Producer-Id"] = case.id
        headers.setdefault("Producer-Epoch", "0")
        headers.setdefault("Producer-Seq", "0")
    if "Stream-Seq" in headers:
        headers["Stream-Seq"] = headers["Stream-Seq"].encode().hex()[:64]
