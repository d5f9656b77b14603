"""Tells schemathesis how to make the bodies that JSON schemas cannot describe."""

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


@schemathesis.hook
def filter_case(context: schemathesis.HookContext, case: schemathesis.Case) -> bool:
    """Drops what the server refuses, and no schema can forbid: an integer written as 1.0, or a stream listed twice."""
    body = case.body if isinstance(case.body, dict) else {}
    if any(isinstance(it, float) and it.is_integer() for it in body.values()):
        return False
    items = body.get("list")
    names = [repr(it.get("stream")) for it in items if isinstance(it, dict)] if isinstance(items, list) else []
    return len(set(names)) == len(names)
