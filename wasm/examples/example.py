"""A log in Python, for a local disk on Linux or macOS. Needs `pip install wasmtime`, and proglog_wasi.wasm beside it.

As a program, it appends its argument to the log ./orders, and prints that log.
"""

from __future__ import annotations

import fcntl
import functools
import os
import sys
import threading
import time
import weakref
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from wasmtime import Config, Engine, FuncType, Linker, Module, Store, ValType, WasiConfig

if TYPE_CHECKING:
    from typing import Self

CONFIG = Config()
CONFIG.macos_use_mach_ports = False  # With Mach ports, wasmtime aborts in a forked child.
ENGINE = Engine(CONFIG)
MODULE = Path(__file__).absolute().with_name("proglog_wasi.wasm")
# The names of the statuses -1, -2 and so on.
KINDS = [
    "InvalidArgument",
    "OffsetOutOfRange",
    "Corrupt",
    "Poisoned",
    "Locked",
    "ReadOnly",
    "Closed",
    "TooLarge",
    "IndexFull",
    "Io",
    "OutOfMemory",
    "Conflict",
    "SequenceConflict",
    "Gap",
    "StorageFull",
]
# Field numbers of `Record` in log.proto.
VALUE, OFFSET, GAP_RECORDS = 1, 2, 12
WASI_EIO = 29

# The process that has opened a log. Wasmtime's WASI then relies on threads, which a forked child does not have.
_owner_pid: int | None = None
_logs: weakref.WeakSet[Log] = weakref.WeakSet()
# A fork waits for this mutex, so that no child inherits half a compilation, or a lock that `_logs` does not list.
_opening = threading.RLock()


class LogError(Exception):
    """A failed call. Its `kind` is one of KINDS."""

    def __init__(self, kind: str, message: str) -> None:
        super().__init__(kind, message)
        self.kind = kind

    def __str__(self) -> str:
        return ": ".join(self.args)


class Log:
    """The one writer of a log's directory, which it creates if missing. Threads can share it, but processes cannot.

    A process that is forked after any log was opened can neither use nor open one. Its `close` does nothing.
    """

    def __init__(self, directory: str | Path, record_bytes_max: int = 16 << 20) -> None:
        global _owner_pid
        with _unless_forked(_opening):
            module, path = _compile(), Path(directory).resolve()
            fd = _lock(path)
            _owner_pid = os.getpid()
            self._unlock = weakref.finalize(self, _unlock, fd)
            _logs.add(self)
        self._mutex = threading.Lock()
        self._store = Store(ENGINE)
        try:
            self._exports: Any = _link(self._store, path, fd).instantiate(self._store, module).exports(self._store)
            self._handle = self._call("open", *self._put(bytes(path)), 0, 0, 0, record_bytes_max, 0)
        except BaseException:
            self._discard()
            raise

    def append(self, value: bytes) -> int:
        """Appends a record, and returns its offset once it is on stable storage."""
        now_ms, synced, any_offset = time.time_ns() // 1_000_000, 1, -1
        with _unless_forked(self._mutex):
            buffer = self._put(value)
            offset = self._call_unchecked("append", self._handle, *buffer, now_ms, synced, any_offset)
            if buffer[1]:
                self._call("dealloc", *buffer)
            return self._check(offset)

    def read(self, offset: int) -> bytes:
        """Returns the value of a record."""
        return next(self._records("read", offset))[1]

    def scan(self, start: int | None = None) -> Iterator[tuple[int, bytes]]:
        """Yields the offset and the value of each record, from `start` or from the beginning."""
        if start is None:
            with _unless_forked(self._mutex):
                start = self._call("lowest_offset", self._handle)
        while records := list(self._records("read_batch", start, 1 << 20)):
            yield from records
            start = records[-1][0] + 1

    def close(self) -> None:
        """Closes the log, and releases its lock."""
        if _is_forked():
            return
        with self._mutex:
            try:
                if self._unlock.alive:
                    self._call("close", self._handle)
            finally:
                self._discard()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _records(self, name: str, offset: int, *arguments: int) -> Iterator[tuple[int, bytes]]:
        if not isinstance(offset, int) or not 0 <= offset < 1 << 63:
            raise LogError("InvalidArgument", f"{offset!r} is not an offset; give an integer from 0 to 2**63 - 1")
        with _unless_forked(self._mutex):
            return _decode(self._unpack(self._call(name, self._handle, offset, *arguments)))

    def _call(self, name: str, *arguments: int) -> int:
        return self._check(self._call_unchecked(name, *arguments))

    def _check(self, result: int) -> int:
        if result < 0:
            kind = KINDS[-result - 1] if -result <= len(KINDS) else "Io"
            raise LogError(kind, self._unpack(self._call("last_error")).decode())
        return result

    def _call_unchecked(self, name: str, *arguments: int) -> int:
        if not self._unlock.alive:
            raise LogError("Closed", "the log is closed; open it again")
        try:
            return self._exports[name](self._store, *arguments)
        except BaseException:
            self._discard()  # After a trap, the instance's state is unknown.
            raise

    def _put(self, value: bytes) -> tuple[int, int]:
        """Copies bytes into the module, and returns their address and length."""
        view = memoryview(value)
        address = self._call_unchecked("alloc", min(view.nbytes, 0x7FFF_FFFF)) & 0xFFFF_FFFF
        if view.nbytes and not address:
            raise LogError("OutOfMemory", f"the module has no memory for {view.nbytes} bytes")
        self._exports["memory"].write(self._store, view, address)
        return address, view.nbytes

    def _unpack(self, packed: int) -> bytearray:
        """Copies a packed result out of the module."""
        length, address = divmod(packed, 1 << 32)
        return self._exports["memory"].read(self._store, address, address + length)

    def _discard(self) -> None:
        self._store.close()
        self._unlock()


def _is_forked() -> bool:
    return _owner_pid not in (None, os.getpid())


def _unless_forked(mutex: AbstractContextManager[bool]) -> AbstractContextManager[bool]:
    """Refuses a child before it waits for a mutex, which one of its parent's threads may have held at the fork."""
    if _is_forked():
        advice = 'fork before you open any log, or use multiprocessing.get_context("spawn")'
        raise LogError("InvalidArgument", f"wasmtime cannot run in a process forked after a log was opened; {advice}")
    return mutex


def _after_fork_in_child() -> None:
    """Closes the inherited descriptors, which would keep the logs locked if the parent were killed."""
    _opening.release()
    for log in _logs:
        log._unlock()


os.register_at_fork(before=_opening.acquire, after_in_parent=_opening.release, after_in_child=_after_fork_in_child)


@functools.cache
def _compile() -> Module:
    return Module(ENGINE, MODULE.read_bytes())


def _lock(path: Path) -> int:
    """Creates a directory durably, and returns a descriptor with the lock that all programs of proglog take."""
    if (path / "proglog.unfinished").exists():
        raise LogError("InvalidArgument", f"{path} is an unfinished copy; wait for the command that writes it")
    if (path / "stream.json").exists() or (path.parent / ".journal").exists():
        raise LogError("InvalidArgument", f"{path} is a stream of a server; append through the server")
    path.mkdir(exist_ok=True)
    parent = os.open(path.parent, os.O_RDONLY)
    try:
        _sync(parent)
    finally:
        os.close(parent)
    fd = os.open(path, os.O_RDONLY)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(fd)
        raise LogError("Locked", f"another writer has {path} open; close that one first") from None
    return fd


def _unlock(fd: int) -> None:
    if not _is_forked():
        fcntl.flock(fd, fcntl.LOCK_UN)  # Closing is not enough while a child still has a copy of the descriptor.
    os.close(fd)


def _sync(fd: int) -> None:
    if sys.platform == "darwin":
        fcntl.fcntl(fd, fcntl.F_FULLFSYNC)  # There, fsync leaves the data in the drive's cache.
    else:
        os.fsync(fd)


def _link(store: Store, path: Path, fd: int) -> Linker:
    """Lets the module reach only this directory, and sync it, which wasmtime would refuse. Files get `fd_datasync`."""

    def fd_sync(_: int) -> int:
        try:
            _sync(fd)
        except OSError:
            return WASI_EIO
        return 0

    wasi = WasiConfig()
    wasi.preopen_dir(str(path), str(path))
    store.set_wasi(wasi)
    linker = Linker(ENGINE)
    linker.define_wasi()
    linker.allow_shadowing = True
    linker.define_func("wasi_snapshot_preview1", "fd_sync", FuncType([ValType.i32()], [ValType.i32()]), fd_sync)
    return linker


def _decode(frames: bytearray) -> Iterator[tuple[int, bytes]]:
    """Yields the records among frames that the module has checked: eight bytes of length, then protobuf fields."""
    at = 0
    while at < len(frames):
        at, end = at + 8, at + 8 + int.from_bytes(frames[at : at + 8], "big")
        fields: dict[int, Any] = {OFFSET: 0, VALUE: b""}
        while at < end:
            tag, at = _varint(frames, at)
            number, wire_type = divmod(tag, 8)
            if wire_type == 0:
                fields[number], at = _varint(frames, at)
            else:
                length, at = _varint(frames, at) if wire_type == 2 else (8 if wire_type == 1 else 4, at)
                fields[number], at = frames[at : at + length], at + length
        if GAP_RECORDS not in fields:
            yield fields[OFFSET], bytes(fields[VALUE])


def _varint(data: bytearray, at: int) -> tuple[int, int]:
    """Returns a number, and the position after it."""
    number = shift = 0
    while data[at] & 0x80:
        number, shift, at = number | (data[at] & 0x7F) << shift, shift + 7, at + 1
    return number | data[at] << shift, at + 1


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(f"usage: {sys.argv[0]} VALUE")
    try:
        with Log("orders") as log:
            log.append(os.fsencode(sys.argv[1]))
            for offset, value in log.scan():
                print(offset, value.decode(errors="replace"))
    except (LogError, OSError) as error:
        sys.exit(str(error))
