#!/usr/bin/env python3
"""Measures a server on a directory with many idle streams: its starts, its memory, and pages of lists and changes.

usage: many_streams.py PROGLOG DIRECTORY STREAMS
Fills DIRECTORY if it does not exist. Prints medians.
"""

import http.client
import json
import os
import re
import signal
import socket
import statistics
import subprocess
import sys
import time

PROGRAM, DIRECTORY, STREAMS = sys.argv[1], sys.argv[2], int(sys.argv[3])
CLIENTS, STARTS, PAGES = 64, 5, 51


class Server:
    def __init__(self):
        self.began = time.perf_counter()
        command = [PROGRAM, "serve", "--dir", DIRECTORY, "--listen", "127.0.0.1:0"]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
        self.port = int(re.search(r"127.0.0.1:(\d+)", self.process.stdout.readline())[1])
        self.connection = http.client.HTTPConnection("127.0.0.1", self.port)

    def ask(self, method, path, body=None):
        self.connection.request(method, path, body, {"Content-Type": "application/json"})
        answer = self.connection.getresponse()
        content = answer.read()
        assert answer.status < 300, content
        return json.loads(content) if content else None

    def age_ms(self):
        return (time.perf_counter() - self.began) * 1000

    def catch_up(self, cursor):
        while not (page := self.ask("GET", f"/v1/changes?since={cursor}"))["upToDate"]:
            cursor = page["cursor"]
        return page["cursor"]

    def end(self, how):
        self.process.send_signal(how)
        self.process.wait()


def name(number):
    return f"/v1/stream/docs/{number:07}"


def fill():
    server = Server()
    sockets = [socket.create_connection(("127.0.0.1", server.port)) for _ in range(CLIENTS)]
    for first in range(0, STREAMS, CLIENTS):
        batch = list(zip(sockets, range(first, STREAMS)))
        for client, number in batch:
            head = f"PUT {name(number)} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nStream-TTL: 2592000"
            client.sendall(f"{head}\r\nContent-Length: 1\r\n\r\n1".encode())
        for client, _ in batch:
            assert client.recv(4096).startswith(b"HTTP/1.1 201")
    server.end(signal.SIGTERM)


def page_ms(server, path):
    began = time.perf_counter()
    server.ask("GET", path)
    return (time.perf_counter() - began) * 1000


def run(how, figures):
    """Starts a server, measures it, and ends it after a few appends."""
    server, note = Server(), lambda key, value: figures.setdefault(key, []).append(value)
    server.ask("GET", name(STREAMS // 2))
    note("first answer, ms", server.age_ms())
    server.ask("GET", "/v1/streams?limit=100")
    note("first list, ms", server.age_ms())
    cursor = server.catch_up("now")
    note("changes up to date, ms", server.age_ms())
    status = open(f"/proc/{server.process.pid}/status").read()
    note("anonymous memory, MiB", int(re.search(r"RssAnon:\s+(\d+)", status)[1]) / 1024)
    for number in range(0, STREAMS, STREAMS // 100):
        server.ask("POST", name(number), "2")
    for _ in range(PAGES):
        note("a list of 100, ms", page_ms(server, "/v1/streams?limit=100&after=docs/0001"))
        note("100 changes, ms", page_ms(server, f"/v1/changes?since={cursor}"))
    server.end(how)


if not os.path.exists(DIRECTORY):
    fill()
for label, how in [("after a clean stop", signal.SIGTERM), ("after a kill", signal.SIGKILL)]:
    figures = {}
    run(how, {})
    for _ in range(STARTS):
        run(how, figures)
    print(f"{STREAMS} streams, {label}:", {key: round(statistics.median(it), 1) for key, it in figures.items()})
