#!/usr/bin/env python3
"""A model of AWS S3 in memory, with a chosen speed and room for millions of objects.

usage: fake_s3.py PORT CERTIFICATE KEY

Clients set HTTPS_PROXY to the port and name no endpoint, because a Writer hashes its uploads
differently for other servers than AWS. The model ends each tunnel itself, with TLS. It checks no
signature and no checksum. Without a tunnel, it serves:

  POST /control   {"delay": SECONDS} delays each GET; {"objects": [KEY, ...], "length": BYTES} adds
                  objects that can only be listed and deleted; with {"speed": [SECONDS, BYTES_PER_SECOND]},
                  each request takes SECONDS, plus the time to move its bytes at that rate, and requests
                  do not slow each other down, as in S3
  GET  /control   the number of objects, and of requests and their bytes by method and suffix
"""

import bisect
import collections
import json
import math
import socket
import ssl
import sys
import threading
import time
import urllib.parse
import zlib
from contextlib import suppress

LISTING_LEN_MAX = 1_000


def suffix_of(key: str) -> str:
    return "." + key.rpartition(".")[2]


class Store:
    def __init__(self, tls):
        self.tls, self.lock = tls, threading.Lock()
        self.request_seconds, self.bytes_per_second = 0, math.inf
        # An object is its bytes, or only its length. `keys` is sorted, and keeps deleted keys.
        self.objects, self.keys = {}, []
        self.requests, self.counts = collections.Counter(), collections.Counter()
        self.bytes = collections.Counter()
        self.delay = 0

    def serve(self, connection):
        """Runs on a thread of its own, because the TLS of asyncio takes more CPU time from the Writer."""
        with suppress(OSError, EOFError), connection, connection.makefile("rb") as reader:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
            method, _, headers = read_head(reader)
            if method == "CONNECT":
                connection.sendall(b"HTTP/1.1 200 -\r\n\r\n")
                with self.tls.wrap_socket(connection, server_side=True) as tunnel, tunnel.makefile("rb") as decrypted:
                    while True:
                        self.serve_request(tunnel, decrypted)
            else:
                request = json.loads(read_body(reader, headers) or "{}")
                with self.lock:
                    body = self.control(request)
                respond(connection, 200, "", body)

    def serve_request(self, tunnel, reader):
        method, target, headers = read_head(reader)
        if "expect" in headers:
            tunnel.sendall(b"HTTP/1.1 100 Continue\r\n\r\n")
        start, body = time.monotonic(), read_body(reader, headers)
        path, _, query = target.partition("?")
        key = path[1:]
        delay = self.delay if method == "GET" and key else 0
        # An object appears only at the end of its upload.
        sleep_until(start + delay + self.request_seconds + len(body) / self.bytes_per_second)
        with self.lock:
            status, extra, body = self.handle(method, key, query, headers, body)
        sleep_until(time.monotonic() + len(body) / self.bytes_per_second)
        respond(tunnel, status, extra, body)

    def handle(self, method, key, query, headers, body):
        kind = f"{method} {suffix_of(key)}"
        self.requests[kind] += 1
        self.bytes[kind] += len(body)
        if not key:
            return 200, "", self.list(dict(urllib.parse.parse_qsl(query)))
        found = self.objects.get(key)
        if method == "DELETE":
            self.counts[suffix_of(key)] -= self.objects.pop(key, None) is not None
            return 204, "", b""
        if method == "PUT":
            return self.put(key, found, headers, body)
        if not isinstance(found, bytes):
            return 404, "", error("NoSuchKey")
        first, last = map(int, headers["range"].removeprefix("bytes=").split("-"))
        part = memoryview(found)[first:last + 1]
        self.bytes[kind] += len(part)
        return 206, f"ETag: {etag(found)}\r\nContent-Range: bytes {first}-{first + len(part) - 1}/{len(found)}\r\n", part

    def put(self, key, found, headers, body):
        version = None if found is None else etag(found)
        if ("if-none-match" in headers and version) or headers.get("if-match", version) != version:
            return 412, "", error("PreconditionFailed")
        if found is None:
            bisect.insort(self.keys, key)
            self.counts[suffix_of(key)] += 1
        self.objects[key] = body
        return 200, f"ETag: {etag(body)}\r\n", b""

    def list(self, query):
        prefix, rows = query.get("prefix", ""), []
        for at in range(bisect.bisect(self.keys, max(prefix, query.get("start-after", ""))), len(self.keys)):
            key = self.keys[at]
            if not key.startswith(prefix) or len(rows) == LISTING_LEN_MAX:
                break
            if (found := self.objects.get(key)) is not None:
                size = found if isinstance(found, int) else len(found)
                rows.append(f"<Contents><Key>{key}</Key><Size>{size}</Size></Contents>")
        more = str(len(rows) == LISTING_LEN_MAX).lower()
        return f"<ListBucketResult><IsTruncated>{more}</IsTruncated>{''.join(rows)}</ListBucketResult>".encode()

    def control(self, request):
        self.delay = request.get("delay", self.delay)
        if speed := request.get("speed"):
            self.request_seconds, self.bytes_per_second = speed
        if added := request.get("objects"):
            self.objects.update(dict.fromkeys(added, request["length"]))
            self.counts.update(suffix_of(key) for key in added)
            self.keys = sorted(self.objects)
        return json.dumps({"objects": self.counts, "requests": self.requests, "bytes": self.bytes}).encode()


def read_head(reader):
    """Returns the method, the target and the headers of the next request."""
    lines = []
    while (line := reader.readline()) != b"\r\n":
        if not line:
            raise EOFError
        lines.append(line.decode().rstrip())
    method, target, _ = lines[0].split()
    return method, target, {name.lower(): value for name, _, value in (it.partition(": ") for it in lines[1:])}


def read_body(reader, headers):
    length = int(headers.get("content-length", 0))
    if len(body := reader.read(length)) < length:
        raise EOFError
    return body


def respond(connection, status, extra, body):
    connection.sendall(f"HTTP/1.1 {status} -\r\nContent-Length: {len(body)}\r\n{extra}\r\n".encode() + body)


def sleep_until(due):
    if (seconds := due - time.monotonic()) > 0:
        time.sleep(seconds)


def etag(body):
    """Covers only the start of a large object, because the server shares the cores with the Writer."""
    return f'"{len(body):x}-{zlib.crc32(body[:1 << 16]):08x}"'


def error(code):
    return f"<Error><Code>{code}</Code></Error>".encode()


def main():
    port, certificate, key = sys.argv[1:]
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    store, listener = Store(tls), socket.create_server(("127.0.0.1", int(port)), backlog=4096)
    print("ready", flush=True)
    while True:
        threading.Thread(target=store.serve, args=[listener.accept()[0]], daemon=True).start()


if __name__ == "__main__":
    main()
