"""Tests the class of wasm/examples/example.py. hosts.test.js runs this in an empty directory."""

import os
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import patch

from example import Log, LogError


class LogTest(unittest.TestCase):
    def fails(self, kind, function, *arguments):
        with self.assertRaises(LogError) as caught:
            function(*arguments)
        self.assertEqual(caught.exception.kind, kind, caught.exception)
        return str(caught.exception)

    def test_records_up_to_the_limit_are_kept(self):
        values = [b"", os.urandom(3 << 20), os.urandom((16 << 20) - 100), b"last"]
        with Log("sizes") as log:
            self.assertIn(str(16 << 20), self.fails("TooLarge", log.append, bytes((16 << 20) + 1)))
            self.assertEqual([log.append(value) for value in values], [0, 1, 2, 3])
        with Log("sizes") as log:
            self.assertTrue(list(log.scan()) == list(enumerate(values)))
            self.assertTrue([log.read(offset) for offset in range(4)] == values)
            self.assertEqual(list(log.scan(3)), [(3, b"last")])

    def test_bad_arguments_leave_the_log_usable(self):
        with Log("arguments") as log:
            self.fails("OffsetOutOfRange", log.read, 0)
            for offset in (-1, 1 << 64, 0.5):
                self.fails("InvalidArgument", log.read, offset)
            for value in ("text", 5):
                self.assertRaises(TypeError, log.append, value)
            self.assertEqual(log.append(b"first"), 0)

    def test_the_lock_lasts_until_the_log_is_closed_or_dropped(self):
        with Log("locked") as log:
            self.fails("Locked", Log, "locked")
        self.fails("Closed", log.append, b"late")
        log.close()
        Log("locked").append(b"dropped")
        self.assertEqual(Log("locked").read(0), b"dropped")

    def test_a_stream_and_an_unfinished_copy_are_refused(self):
        for name, file in (("stream", "stream.json"), ("copy", "proglog.unfinished")):
            os.mkdir(name)
            Path(name, file).touch()
            self.fails("InvalidArgument", Log, name)
            self.assertEqual(os.listdir(name), [file])

    def test_a_failed_sync_of_the_directory_is_reported(self):
        # The first sync is that of the parent.
        with patch("example._sync", side_effect=[None] + [OSError()] * 10):
            self.fails("Io", lambda: Log("failing").append(b"unsynced"))
        Log("failing").close()

    def test_threads_share_a_log(self):
        values = [b"%d" % n for n in range(200)]
        with Log("threads") as log, ThreadPoolExecutor(4) as threads:
            offsets = list(threads.map(log.append, values))
            self.assertEqual(list(log.scan()), sorted(zip(offsets, values, strict=True)))


unittest.main()
