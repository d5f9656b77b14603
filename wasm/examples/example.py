"""Appends its argument to the log ./orders, and prints that log. Needs `pip install wasmtime`."""
import fcntl, os, sys
from wasmtime import Store, WasiConfig
from wasmtime.component import Component, Linker, Variant

def lock(_store, directory):  # the lock that all programs of proglog take
    fd = os.open(directory, os.O_RDONLY)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return fd
    except BlockingIOError:
        os.close(fd)

store, wasi = Store(), WasiConfig()
wasi.preopen_dir(".", ".")  # the component reaches only this directory, under the same path as this program
store.set_wasi(wasi)
linker = Linker(store.engine)
linker.add_wasip2()
with linker.root() as imports:
    imports.add_func("lock", lock)
    imports.add_func("unlock", lambda _store, fd: os.close(fd))
file = os.path.join(os.path.dirname(__file__), "proglog_component.wasm")
instance = linker.instantiate(store, Component.from_file(store.engine, file))
logs = instance.get_export_index(store, "proglog:log/logs@0.1.0")

def call(name, *arguments):
    result = instance.get_func(store, instance.get_export_index(store, name, logs))(store, *arguments)
    if isinstance(result, Variant):  # only errors are variants
        raise OSError(result.tag, getattr(result.payload, "message", result.payload))
    return result

log = call("[static]log.open", "orders", None)
call("[method]log.append", log, sys.argv[1].encode())  # on stable storage when it returns
start = call("[method]log.offsets", log).lowest
while (page := call("[method]log.scan", log, start, 1 << 20)).records:
    for record in page.records:
        print(record.offset, record.value.decode(errors="replace"))
    start = page.next
call("[method]log.close", log)
