#!/usr/bin/env python3
"""Measures `proglog snapshot` of a server with many small streams, beside `cp -a` and `sync`. `make bench-snapshot` runs it.

The server is stopped, so that both copy the same files. They take turns, and each begins after a sync. No copy is removed
before the end, because some file systems create files slowly after many were deleted. TMPDIR chooses the disk.
"""

import argparse
import http.client
import os
import re
import statistics
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

CLIENTS = 16


def create_streams(program, data, streams):
    command = [program, "serve", "--dir", data, "--engine", "native", "--listen", "127.0.0.1:0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            address = re.search(r"127\.0\.0\.1:\d+", server.stdout.readline())[0]

            def create(first):
                connection = http.client.HTTPConnection(address)
                for stream in range(first, streams, CLIENTS):
                    body = b'["Hello", "Hello! How can I help?"]'
                    connection.request("PUT", f"/v1/stream/chat{stream}", body, {"Content-Type": "application/json"})
                    answer = connection.getresponse()
                    assert (answer.read(), answer.status)[1] == 201, answer.status

            with ThreadPoolExecutor(CLIENTS) as pool:
                list(pool.map(create, range(CLIENTS)))
        finally:
            server.terminate()
    subprocess.run([program, "checkpoint", data], check=True, stdout=subprocess.DEVNULL)


def seconds(*commands):
    os.sync()
    began = time.monotonic()
    for command in commands:
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return time.monotonic() - began


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program")
    parser.add_argument("--streams", type=int, default=20_000)
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as work:
        data, ratios = f"{work}/data", []
        create_streams(args.program, data, args.streams)
        for number in range(args.rounds):
            plain = seconds(["cp", "-a", data, f"{work}/cp{number}"], ["sync"])
            snapshot = seconds([args.program, "snapshot", data, f"{work}/snapshot{number}"])
            assert len(os.listdir(f"{work}/snapshot{number}/streams")) == args.streams
            ratios.append(snapshot / plain)
            print(f"cp -a and sync: {plain:.2f} s; snapshot: {snapshot:.2f} s", flush=True)
        print(f"{args.streams} streams: snapshot takes {statistics.median(ratios):.2f} times as long (median)")


main()
