#!/usr/bin/env python3
"""Measures `proglog append --follow` beside rsyslog's imfile, on Linux. `make bench-files` runs it.

Each shipper starts on a backlog of lines, and the time ends when its destination has them all. Then all shippers of
the last round stay idle, and their processor time is read from /proc. proglog has its default options, so it syncs
each batch. rsyslog gets large batches and buffers, and does not sync; its server is a second rsyslog, over TCP.
"""

import argparse
import glob
import resource
import shutil
import socket
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

LINE_BYTES = 100
TIMEOUT_SECONDS = 120
RSYSLOG = """
global(workDirectory="{work}")
main_queue(queue.size="200000" queue.dequeueBatchSize="8192")
template(name="line" type="string" string="%rawmsg%\\n")
"""
TO_FILE = 'action(type="omfile" file="{work}/out" template="line" ioBufferSize="1m")\n'


def write_files(directory, files, lines):
    directory.mkdir()
    for file in range(files):
        text = (f"GET /{file}/{line} ".ljust(LINE_BYTES - 1, "x") + "\n" for line in range(lines // files))
        (directory / f"host{file}.log").write_text("".join(text))


def wait_until(is_done, what):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not is_done():
        if time.monotonic() > deadline:
            raise SystemExit(f"timed out waiting for {what}")
        time.sleep(0.005)


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Run:
    """One shipper with its destination. `seconds` is the time that the backlog took."""

    def __init__(self, work, port):
        work.mkdir()
        self.work, self.port, self.processes = work, port, []

    def start(self, *command, **options):
        self.processes.append(subprocess.Popen([str(word) for word in command], **options))
        return self.processes[-1]

    def proglog(self, program, pattern, lines, has_server):
        log = self.work / "log"
        if has_server:
            self.start(program, "serve", "--dir", log, "--listen", f"127.0.0.1:{self.port}",
                       stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            wait_until(lambda: is_listening(self.port), "the server")
            log = f"http://127.0.0.1:{self.port}/v1/stream/files"
        began = time.monotonic()
        shipper = self.start(program, "append", log, pattern, "--follow", "--acks",
                             stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        if not any(int(offset) == lines - 1 for offset in shipper.stdout):
            raise SystemExit("proglog ended early")
        self.seconds = time.monotonic() - began

    def start_rsyslog(self, name, config):
        file = self.work / f"{name}.conf"
        file.write_text((RSYSLOG + config).replace("{work}", str(self.work)))
        program = shutil.which("rsyslogd") or "/usr/sbin/rsyslogd"
        self.start(program, "-n", "-f", file, "-i", self.work / f"{name}.pid")

    def rsyslog(self, _, pattern, lines, has_server):
        action = TO_FILE
        if has_server:
            listen = f'module(load="imptcp")\ninput(type="imptcp" address="127.0.0.1" port="{self.port}")\n'
            self.start_rsyslog("server", listen + 'if $inputname == "imptcp" then ' + TO_FILE)
            wait_until(lambda: is_listening(self.port), "the server")
            action = f'action(type="omfwd" target="127.0.0.1" port="{self.port}" protocol="tcp" template="line")\n'
        began, out = time.monotonic(), self.work / "out"
        read = f'module(load="imfile")\ninput(type="imfile" file="{pattern}" tag="file")\n'
        self.start_rsyslog("shipper", read + 'if $inputname == "imfile" then ' + action)
        wait_until(lambda: out.exists() and out.stat().st_size >= lines * LINE_BYTES, "rsyslog")
        self.seconds = time.monotonic() - began

    def shipper_ns(self):
        threads = glob.glob(f"/proc/{self.processes[-1].pid}/task/*/schedstat")
        return sum(int(Path(thread).read_text().split()[0]) for thread in threads)

    def end(self):
        for process in reversed(self.processes):
            process.kill()
            process.wait()
        self.processes = []
        shutil.rmtree(self.work, ignore_errors=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("proglog", type=Path)
    parser.add_argument("--lines", type=int, default=500_000, help="a multiple of 1,000")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--idle-seconds", type=float, default=8)
    parser.add_argument("--port", type=int, default=18400, help="the first of eight")
    options = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    rows = [(files, has_server) for files in (1, 1000) for has_server in (False, True)]
    subjects = [(row, shipper) for row in rows for shipper in (Run.proglog, Run.rsyslog)]
    runs, rates = {}, {subject: [] for subject in subjects}
    with tempfile.TemporaryDirectory() as root:
        root = Path(root)
        try:
            for files in (1, 1000):
                write_files(root / str(files), files, options.lines)
            (root / "runs").mkdir()
            for _ in range(options.rounds):
                for number, subject in enumerate(subjects):
                    (files, has_server), shipper = subject
                    if subject in runs:
                        runs[subject].end()
                    run = runs[subject] = Run(root / "runs" / str(number), options.port + number)
                    shipper(run, options.proglog, root / str(files) / "*.log", options.lines, has_server)
                    rates[subject].append(options.lines / run.seconds)
                    # Delete the output, so that its write-back does not slow down the next shipper.
                    (run.work / "out").unlink(missing_ok=True)
            time.sleep(4)
            before = {subject: run.shipper_ns() for subject, run in runs.items()}
            time.sleep(options.idle_seconds)
            idle = {subject: run.shipper_ns() - before[subject] for subject, run in runs.items()}
        finally:
            for run in runs.values():
                run.end()
    print("| files | to | proglog, lines/s | rsyslog, lines/s | proglog idle, µs/s | rsyslog idle, µs/s |")
    print("|--:|---|--:|--:|--:|--:|")
    for row in rows:
        both = [(row, Run.proglog), (row, Run.rsyslog)]
        cells = [f"{round(statistics.median(rates[it]), -3):,.0f}" for it in both]
        cells += [f"{idle[it] / 1000 / options.idle_seconds:,.0f}" for it in both]
        print(f"| {row[0]:,} | {'a server' if row[1] else 'a directory'} | {' | '.join(cells)} |")


main()
