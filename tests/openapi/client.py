"""Creates, appends and reads with the client that openapi-python-client has generated. The argument is the URL."""

import sys

from generated import Client
from generated.api.default import append_to_stream, create_stream, read_stream

stream = {"name": "clients/python", "client": Client(sys.argv[1])}
assert create_stream.sync_detailed(**stream, body=[{"order": 1}]).status_code == 201
first = read_stream.sync_detailed(**stream)
assert first.parsed == [{"order": 1}], first
assert append_to_stream.sync_detailed(**stream, body=[{"order": 2}, "paid"]).status_code == 204
assert read_stream.sync(**stream, offset=first.headers["Stream-Next-Offset"]) == [{"order": 2}, "paid"]
