"""Runs the component that its argument names, and lets component.js call it: one line of JSON for each call."""

import fcntl
import json
import os
import sys

from wasmtime import Store, WasiConfig
from wasmtime.component import Component, Linker, Record, ResourceAny, Variant


def lock(_store, directory):
    fd = os.open(directory, os.O_RDONLY)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return fd
    except BlockingIOError:
        os.close(fd)


store, wasi = Store(), WasiConfig()
wasi.preopen_dir(".", ".")
store.set_wasi(wasi)
linker = Linker(store.engine)
linker.add_wasip2()
with linker.root() as imports:
    imports.add_func("lock", lock)
    imports.add_func("unlock", lambda _store, fd: os.close(fd))
instance = linker.instantiate(store, Component.from_file(store.engine, sys.argv[1]))
interface = instance.get_export_index(store, "proglog:log/logs@0.1.0")
logs = []
print("ready", flush=True)


def from_json(fields):
    if "hex" in fields:
        return bytes.fromhex(fields["hex"])
    if "number" in fields:
        return int(fields["number"])
    if "log" in fields:
        return logs[fields["log"]]
    record = Record()
    record.__dict__ = fields
    return record


def to_json(value):
    if isinstance(value, bytes):
        return {"hex": value.hex()}
    if isinstance(value, int):
        return {"number": str(value)}
    if isinstance(value, list):
        return [to_json(it) for it in value]
    if isinstance(value, Record):
        return {name: to_json(it) for name, it in vars(value).items()}
    if isinstance(value, ResourceAny):
        return logs.append(value) or {"log": len(logs) - 1}
    return value


for line in sys.stdin:
    name, *arguments = json.loads(line, object_hook=from_json)
    result = instance.get_func(store, instance.get_export_index(store, name, interface))(store, *arguments)
    if isinstance(result, Variant):  # Only errors are variants.
        answer = {"kind": result.tag, "message": getattr(result.payload, "message", result.payload)}
    else:
        answer = {"result": to_json(result)}
    print(json.dumps(answer), flush=True)
