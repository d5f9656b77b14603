"""Tests the class of wasm/examples/example.py under `fork`. hosts.test.js runs this in an empty directory."""

import ctypes
import fcntl
import functools
import gc
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
import traceback
import unittest
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

import example
from example import Log, LogError

TIMEOUT_SECONDS = 60
# Forks as a server written in C may, without calling the functions of `os.register_at_fork`.
fork_without_hooks = ctypes.PyDLL(None).fork


def in_new_process(test):
    """Runs a test in an interpreter that has never opened a log, and kills the children that it leaves behind."""

    @functools.wraps(test)
    def run(self):
        os.mkdir(test.__name__)
        code = f"from {Path(__file__).stem} import ForkTest as T; T.{test.__name__}.__wrapped__(T())"
        command = [sys.executable, "-B", "-c", f"import sys; sys.path.append({str(Path(__file__).parent)!r}); {code}"]
        with open(f"{test.__name__}.stderr", "w+") as stderr:
            process = subprocess.Popen(command, cwd=test.__name__, stderr=stderr, start_new_session=True)
            try:
                process.wait(TIMEOUT_SECONDS)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
            output = Path(stderr.name).read_text()
        self.assertEqual(process.returncode, 0, output)
        self.assertNotIn("Exception ignored", output)

    return run


def write(name):
    with Log(name) as log:
        return log.read(log.append(b"paid"))


def is_locked(name):
    fd = os.open(name, os.O_RDONLY)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(fd)
    return False


def files_of(name):
    return {path: (path.stat().st_mtime_ns, path.read_bytes()) for path in Path(name).iterdir()}


def start_idle_child(fork=os.fork):
    reader, writer = os.pipe()
    if not fork():
        os.write(writer, b"!")
        time.sleep(TIMEOUT_SECONDS)
        os._exit(0)
    os.read(reader, 1)


class ForkTest(unittest.TestCase):
    def in_child(self, function, fork=os.fork, status=0):
        """Calls a function in a child, which then exits in the ordinary way, through `with` blocks and finalizers."""
        if not (pid := fork()):
            try:
                function()
            except Exception:  # noqa: BLE001
                traceback.print_exc()
                os._exit(1)
            sys.exit()
        self.assertEqual(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), status)

    def is_refused(self, function, *arguments):
        with self.assertRaisesRegex(LogError, "^InvalidArgument: .*fork before .*spawn"):
            function(*arguments)

    def use_inherited(self, log):
        self.is_refused(log.append, b"child")
        self.is_refused(log.read, 0)
        self.is_refused(list, log.scan())
        self.is_refused(list, log.scan(0))
        self.is_refused(Log, "orders")
        log.close()

    @in_new_process
    def test_a_child_forked_before_any_use_opens_a_log(self):
        with multiprocessing.get_context("fork").Pool(2) as pool:
            self.assertEqual(write("parent"), b"paid")
            self.assertEqual(pool.map(write, ["first", "second"]), [b"paid", b"paid"])

    @in_new_process
    def test_a_child_forked_after_a_refused_open_opens_a_log(self):
        os.mkdir("taken")
        fcntl.flock(os.open("taken", os.O_RDONLY), fcntl.LOCK_EX)
        self.assertRaisesRegex(LogError, "^Locked", Log, "taken")
        self.assertRaises(FileNotFoundError, Log, "missing/orders")
        self.in_child(lambda: self.in_child(lambda: write("grandchild")))
        self.in_child(lambda: write("child"))

    @in_new_process
    def test_a_worker_forked_after_use_is_refused_and_a_spawned_one_works(self):
        write("parent")
        with multiprocessing.get_context("fork").Pool(1) as pool:
            self.is_refused(pool.apply, write, ["worker"])
        self.in_child(lambda: self.in_child(lambda: self.is_refused(Log, "worker")))
        self.assertFalse(Path("worker").exists())
        with multiprocessing.get_context("spawn").Pool(1) as pool:
            self.assertEqual(pool.apply(write, ["worker"]), b"paid")

    @in_new_process
    def test_a_child_leaves_the_files_and_the_lock_alone(self):
        logs = [Log("orders")]
        for fork in (os.fork, fork_without_hooks):
            for act in (lambda: self.use_inherited(logs[0]), lambda: (logs.clear(), gc.collect()), lambda: None):
                logs[0].append(b"parent")
                before = files_of("orders")
                self.in_child(act, fork)
                self.assertTrue(files_of("orders") == before)
                self.assertTrue(is_locked("orders"))
        logs[0].close()
        self.assertEqual(list(Log("orders").scan()), list(enumerate([b"parent"] * 6)))

    @in_new_process
    def test_a_child_closes_no_descriptor_twice(self):
        def reuse_descriptors():
            descriptors = [os.open(os.devnull, os.O_RDONLY) for _ in range(20)]
            logs.pop().close()
            gc.collect()
            self.in_child(lambda: [os.fstat(fd) for fd in descriptors])

        logs = [Log("orders")]
        self.in_child(reuse_descriptors)

    @in_new_process
    def test_closing_or_dropping_a_log_unlocks_it_while_children_live(self):
        closed, dropped = Log("closed"), Log("dropped")
        start_idle_child(fork_without_hooks)
        with multiprocessing.get_context("fork").Pool(1) as pool:
            closed.append(bytes(pool.map(abs, [1, 2])))
            self.assertTrue(is_locked("closed") and is_locked("dropped"))
            closed.close()
            del dropped
            self.assertFalse(is_locked("closed") or is_locked("dropped"))

    @in_new_process
    def test_the_lock_ends_with_the_parent_while_children_live(self):
        def parent(fork, end):
            log = Log("orders")
            log.append(b"parent")
            start_idle_child(fork)
            end()

        self.in_child(lambda: parent(fork_without_hooks, sys.exit))
        self.assertFalse(is_locked("orders"))
        self.in_child(lambda: parent(os.fork, lambda: os.kill(os.getpid(), signal.SIGKILL)), status=-signal.SIGKILL)
        self.assertEqual(list(Log("orders").scan()), [(0, b"parent"), (1, b"parent")])

    @in_new_process
    def test_a_fork_while_another_thread_appends(self):
        def append():
            while not stop.is_set():
                offsets.append(log.append(b"parent"))

        stop, offsets = threading.Event(), []
        with Log("orders") as log, Log("idle"):
            with log._mutex:
                self.in_child(lambda: self.use_inherited(log))
            thread = threading.Thread(target=append, daemon=True)
            thread.start()
            for _ in range(20):
                self.in_child(lambda: self.use_inherited(log))
            stop.set()
            thread.join()
        self.assertEqual(list(Log("orders").scan()), [(offset, b"parent") for offset in offsets])

    @in_new_process
    def test_a_fork_while_another_thread_opens_a_log(self):
        def lock_slowly(path, lock=example._lock):
            fd = lock(path)
            locked.set()
            time.sleep(0.5)
            return fd

        def parent():
            with patch("example._lock", lock_slowly):
                threading.Thread(target=lambda: logs.append(Log("orders"))).start()
                locked.wait()
                start_idle_child()
                os.kill(os.getpid(), signal.SIGKILL)

        locked, logs = threading.Event(), []
        self.in_child(parent, status=-signal.SIGKILL)
        self.assertFalse(is_locked("orders"))

    @in_new_process
    def test_a_fork_while_another_thread_compiles(self):
        thread = threading.Thread(target=self.assertRaises, args=(FileNotFoundError, Log, "missing/orders"))
        thread.start()
        time.sleep(0.1)
        self.in_child(lambda: write("child"))
        thread.join()


if __name__ == "__main__":
    unittest.main()
