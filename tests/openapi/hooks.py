"""Tells schemathesis how to make the bodies that JSON schemas cannot describe."""

import base64
import json

import schemathesis
from hypothesis import strategies as st


def lines(values: list[bytes]) -> bytes:
    """Records as lines of JSON."""
    records = [{"value": base64.b64encode(value).decode()} for value in values]
    return b"".join(json.dumps(record).encode() + b"\n" for record in records)


schemathesis.openapi.media_type("application/x-ndjson", st.lists(st.binary()).map(lines))
# Only a log can produce valid frames, so send an empty body, which is zero frames.
schemathesis.openapi.media_type("application/octet-stream", st.just(b""))
