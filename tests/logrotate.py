#!/usr/bin/env python3
"""Runs the real logrotate with each of its naming and copying options while `proglog append` follows the file, to a
directory and to a server. The follower is killed at random, and stays away for up to three rotations.

Every line must be in the log once and in order. Only where a row of OPTIONS hides parts may a note say instead that
lines are missing. Needs logrotate and faketime.
"""

import argparse
import os
import random
import shutil
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROTATIONS = 7
# Each row has logrotate's options, and whether the follower can find all parts.
OPTIONS = [(options, True) for options in [
    "create", "nocreate", "copy", "copytruncate", "renamecopy", "start 0", "start 5", "compress", "compress; delaycompress",
    "copytruncate; compress", "renamecopy; compress", "renamecopy; compress; delaycompress", "renamecopy; dateext",
    "renamecopy; extension .log", "renamecopy; olddir old", "olddir old", "olddir old; compress; dateext", "extension .log",
    "extension .log; compress", "addextension .log", "dateext", "dateext; compress", "dateext; copytruncate",
    "dateext; extension .log", "dateext; dateyesterday", "dateext; datehourago; dateformat -%Y%m%d%H",
    "dateext; dateformat .%Y-%m-%d-%H%M%S", "dateext; dateformat -%s", "dateext; dateformat _%d.%m.%Y",
    "dateext; dateformat -%Y-%V", "compress; compresscmd /usr/bin/xz; compressext .xz",
]] + [(options, False) for options in [
    "addextension .old", "addextension .old; copytruncate", "dateext; dateformat -day-%Y%m%d", "dateext; dateformat -%m%d",
    "dateext; dateformat -%m%d; extension .log; copytruncate", "dateext; dateformat -%d",
    "dateext; dateformat -day-%Y%m%d; renamecopy", "compress; compressext .packed",
    "compress; compresscmd /bin/bzip2; compressext .bz2", "olddir ../far", "olddir ../far; copytruncate",
    "olddir old/deep", "rotate 0", "rotate 1", "rotate 1; dateext; shred",
]]


class Run:
    """One file with its writer, its logrotate and its follower."""

    def __init__(self, program, work, options, log):
        self.program, self.work, self.log, self.file = program, work, log or work / "log", work / "logs/app.log"
        self.written, self.follower, self.exit = [], None, 0
        for directory in ["logs/old/deep", "far"]:
            (work / directory).mkdir(parents=True)
        self.notes = open(work / "notes", "a")
        lines = ["rotate 20", "create", *options.split("; "), "postrotate", "sleep 0.3", "endscript"]
        (work / "config").write_text(f"{self.file} {{\n" + "\n".join(lines) + "\n}\n")

    def write(self, lines):
        new = [f"line {len(self.written) + at} " + "x" * 30 for at in range(lines)]
        with open(self.file, "a") as file:
            file.write("".join(line + "\n" for line in new))
        self.written += new

    def append(self, mode):
        command = [self.program, "append", "--engine", "native", self.log, self.file, mode]
        return subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=self.notes)

    def kill(self):
        if self.follower:
            self.follower.kill()
            self.follower.wait()
        self.follower = None

    def rotate(self, week):
        logrotate = shutil.which("logrotate") or "/usr/sbin/logrotate"
        command = ["faketime", f"2030-01-01 + {week} weeks", logrotate, "--force", "--state", self.work / "state"]
        return subprocess.Popen([*command, self.work / "config"], env={**os.environ, "NO_FAKE_STAT": "1"})

    def run(self, chance):
        self.write(3)
        assert self.append("--resume").wait() == 0
        away = 0
        for week in range(ROTATIONS):
            self.write(chance.choice([1, 20, 2000]))
            time.sleep(chance.choice([0.05, 0.3, 1.2]))
            rotation = self.rotate(week)
            time.sleep(chance.random() * 0.3)
            if self.follower and chance.random() < 0.6:
                self.kill()
                away = chance.randrange(4)
            elif not self.follower and away <= 0:
                self.follower = self.append("--follow")
            assert rotation.wait() == 0
            away -= 1
            self.write(1)
        self.kill()
        self.exit = self.append("--resume").wait()

    def verdict(self, finds_all):
        tail = [self.program, "tail", "--engine", "native", self.log, "--from", "0"]
        got = subprocess.run(tail, capture_output=True, text=True, check=True).stdout.splitlines()
        notes, kept = (self.work / "notes").read_text(), set(got)
        if got == self.written and (self.exit == 0 or not finds_all):
            return True, "once, with a note" if "missing" in notes else "once"
        if not finds_all and got == [line for line in self.written if line in kept] and "missing" in notes:
            return True, "missing, with a note"
        return False, f"WRONG: {len(got)} lines, {len(kept)} distinct, of {len(self.written)}\n{notes}"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program")
    parser.add_argument("--seed", type=int, default=os.environ.get("PROGLOG_SEED", "0"))
    parser.add_argument("--only", default="", help="run only the rows with this text")
    arguments = parser.parse_args()
    print(f"seed {arguments.seed}")
    with tempfile.TemporaryDirectory() as root:
        serve = [arguments.program, "serve", "--engine", "native", "--dir", f"{root}/data", "--listen", "127.0.0.1:0"]
        server = subprocess.Popen([*serve, "--disk-reserve", "0"], stdout=subprocess.PIPE, text=True)
        url = next(word for word in server.stdout.readline().split() if word.startswith("http://"))

        def check(job):
            row, to_server = job
            name = f"{row}-{to_server}"
            run = Run(arguments.program, Path(root, name), OPTIONS[row][0], to_server and f"{url}/v1/stream/{name}")
            try:
                run.run(random.Random(f"{arguments.seed} {name}"))
            finally:
                run.kill()
            holds, verdict = run.verdict(OPTIONS[row][1])
            print(f"{OPTIONS[row][0]:55} {'server' if to_server else 'directory':10} {verdict}\n", end="", flush=True)
            return holds

        rows = [row for row, (options, _) in enumerate(OPTIONS) if arguments.only in options]
        try:
            with ThreadPoolExecutor(16) as pool:
                results = list(pool.map(check, [(row, to_server) for row in rows for to_server in [False, True]]))
        finally:
            server.terminate()
            server.wait()
    print(f"{sum(results)} of {len(results)} hold")
    raise SystemExit(not all(results))


if __name__ == "__main__":
    main()
