"""Runs the component's example, and then lets component.js make more calls through it: one line of JSON each."""
import json, runpy, sys
from wasmtime.component import Record, ResourceAny

# The example prints its log, and ends with a closed one.
sys.argv.pop(0)
call, logs = runpy.run_path(sys.argv[0])["call"], []
print("ready", flush=True)

def from_json(fields):
    if "hex" in fields: return bytes.fromhex(fields["hex"])
    if "number" in fields: return int(fields["number"])
    if "log" in fields: return logs[fields["log"]]
    record = Record()
    record.__dict__ = fields
    return record

def to_json(value):
    if isinstance(value, bytes): return {"hex": value.hex()}
    if isinstance(value, int): return {"number": str(value)}
    if isinstance(value, list): return [to_json(it) for it in value]
    if isinstance(value, Record): return {name: to_json(it) for name, it in vars(value).items()}
    if isinstance(value, ResourceAny): return logs.append(value) or {"log": len(logs) - 1}
    return value

for line in sys.stdin:
    try:
        answer = {"result": to_json(call(*json.loads(line, object_hook=from_json)))}
    except OSError as error:
        answer = {"kind": error.args[0], "message": error.args[1]}
    print(json.dumps(answer), flush=True)
