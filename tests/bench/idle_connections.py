#!/usr/bin/env python3
"""Prints the memory that a server keeps for each idle connection. Needs Linux, openssl, and the feature grpc.

Usage: tests/bench/idle_connections.py PROGRAM [CONNECTIONS]
"""

import re, socket, ssl, struct, subprocess, sys, tempfile, time

PROGRAM, CONNECTIONS = sys.argv[1], int(sys.argv[2]) if sys.argv[2:] else 400
LARGE = b"x" * 200_000
APPEND, READ = "/v1/stream/a?durability=written", "/v1/stream/b?offset="
DATA, HEADERS, SETTINGS, WINDOW_UPDATE, END, END_HEADERS, FRAME_BYTES = 0, 1, 4, 8, 1, 4, 16384


def http1(client, method, path, body=b"", headers=""):
    head = f"{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: text/plain\r\n{headers}"
    client.write(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)
    client.flush()
    answer = b"".join(iter(client.readline, b"\r\n"))
    assert answer.startswith(b"HTTP/1.1 2"), answer
    length = re.search(rb"content-length: (\d+)", answer)
    client.read(int(length[1]) if length else 0)


def http2(client, method, path, body=b"", kind="text/plain", ends=True, awaited_bytes=sys.maxsize):
    """Sends the connection's only request, and reads its answer to the end, or `awaited_bytes` of it."""

    def send(frame, flags, stream, payload):
        client.write(struct.pack(">IBBI", len(payload), frame, flags, stream)[1:] + payload)

    def receive():
        client.flush()
        length, frame, flags, _ = struct.unpack(">IBBI", b"\0" + client.read(9))
        return frame, flags, client.read(length)

    client.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
    send(SETTINGS, 0, 0, struct.pack(">HI", 4, 1 << 24))
    send(WINDOW_UPDATE, 0, 0, struct.pack(">I", 1 << 24))
    while receive()[0] != WINDOW_UPDATE:
        pass
    send(SETTINGS, END, 0, b"")
    fields = {":method": method, ":scheme": "http", ":authority": "localhost", ":path": path, "content-type": kind}
    head = "".join(f"\0{chr(len(name))}{name}{chr(len(value))}{value}" for name, value in fields.items())
    send(HEADERS, END_HEADERS | (not body), 1, head.encode())
    for at in range(0, len(body), FRAME_BYTES):
        send(DATA, ends and at + FRAME_BYTES >= len(body), 1, body[at : at + FRAME_BYTES])
    while awaited_bytes > 0:
        frame, flags, payload = receive()
        if frame in (DATA, HEADERS) and flags & END:
            return
        awaited_bytes -= len(payload) * (frame == DATA)


def grpc(client, method, message, **how):
    http2(client, "POST", "/log.v1.Log/" + method, struct.pack(">BI", 0, len(message)) + message, "application/grpc", **how)


def field(value):
    """Returns protobuf's field 1 with a value whose length takes three bytes."""
    return bytes([10, len(value) % 128 + 128, len(value) // 128 % 128 + 128, len(value) >> 14]) + value


def upload(client):
    http1(client, "POST", APPEND, LARGE)


ROWS = {
    "HTTP/1.1, upload": upload,
    "HTTP/1.1, headers": lambda it: http1(it, "GET", READ + "now", headers=f"Cookie: {LARGE.decode()}\r\n"),
    "HTTP/1.1, response": lambda it: http1(it, "GET", READ + "-1"),
    "HTTP/1.1, upload, then events": lambda it: (upload(it), http1(it, "GET", READ + "now&live=sse")),
    "TLS, HTTP/1.1, upload": upload,
    "HTTP/2, upload": lambda it: http2(it, "POST", APPEND, LARGE),
    "HTTP/2, response": lambda it: http2(it, "GET", READ + "-1"),
    "TLS, HTTP/2, upload": lambda it: http2(it, "POST", APPEND, LARGE),
    "gRPC, open ProduceStream": lambda it: grpc(it, "ProduceStream", field(field(LARGE)), ends=False, awaited_bytes=1),
    "gRPC, open ConsumeStream": lambda it: grpc(it, "ConsumeStream", b"", awaited_bytes=len(LARGE)),
}


def measure(use, directory, has_tls):
    """Returns the KiB for each of the second half of the connections. The first half warms the allocator up."""
    certificate, key = directory + "/certificate", directory + "/key"
    make = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost".split()
    subprocess.run([*make, "-out", certificate, "-keyout", key], capture_output=True, check=True)
    tls = ssl.create_default_context(cafile=certificate)
    flags = "--engine native --listen 127.0.0.1:0 --disk-reserve 0".split()
    flags += ["--tls-cert", certificate, "--tls-key", key] * has_tls
    server = subprocess.Popen([PROGRAM, "serve", "--dir", directory + "/log", *flags], stdout=subprocess.PIPE)
    try:
        port = int(re.search(rb"127.0.0.1:(\d+)", server.stdout.readline())[1])

        def connect():
            client = socket.create_connection(("127.0.0.1", port), timeout=30)
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return (tls.wrap_socket(client, server_hostname="localhost") if has_tls else client).makefile("rwb")

        http1(connect(), "PUT", "/v1/stream/a", headers="Stream-Retain-Bytes: 1000000\r\n")
        http1(connect(), "PUT", "/v1/stream/b", LARGE)
        grpc(connect(), "Produce", field(field(LARGE)))
        clients, used_kib = [], []
        for _ in range(2):
            for _ in range(CONNECTIONS):
                clients.append(connect())
                use(clients[-1])
            time.sleep(2)
            used_kib.append(int(re.search(r"RssAnon:\s+(\d+)", open(f"/proc/{server.pid}/status").read())[1]))
        return (used_kib[1] - used_kib[0]) / CONNECTIONS
    finally:
        server.kill()
        server.wait()


for name, use in ROWS.items():
    with tempfile.TemporaryDirectory() as directory:
        print(f"{name}: {measure(use, directory, name.startswith('TLS')):.0f} KiB", flush=True)
