#!/usr/bin/env python3
"""An S3 server in memory, with a chosen speed and room for millions of objects.

usage: fake_s3.py PORT

It checks no signature. Besides the requests of a Writer, it serves:

  POST /control   {"delay": SECONDS} delays each GET; {"objects": [KEY, ...], "length": BYTES} adds
                  objects that can only be listed and deleted; with {"speed": [SECONDS, BYTES_PER_SECOND]},
                  each request takes SECONDS, plus the time to move its bytes at that rate, and requests
                  do not slow each other down, as in S3
  GET  /control   the number of objects, and of requests and their bytes by method and suffix
"""

import asyncio
import bisect
import collections
import json
import math
import sys
import time
import urllib.parse
import zlib

LISTING_LEN_MAX = 1_000
# A smaller buffer would pause the socket many times during an upload.
BUFFER_BYTES = 64 << 20


class Store:
    def __init__(self):
        self.request_seconds, self.bytes_per_second = 0, math.inf
        # An object is its bytes, or only its length. `keys` is sorted, and keeps deleted keys.
        self.objects, self.keys = {}, []
        self.requests, self.counts = collections.Counter(), collections.Counter()
        self.bytes = collections.Counter()
        self.delay = 0

    async def serve(self, reader, writer):
        try:
            while True:
                line, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
                headers = {name.lower(): value for name, _, value in (it.partition(": ") for it in lines)}
                if "expect" in headers:
                    writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
                start, (method, target, _) = time.monotonic(), line.split()
                body = await reader.readexactly(int(headers.get("content-length", 0)))
                # An object appears only at the end of its upload.
                await sleep_until(start + self.request_seconds + len(body) / self.bytes_per_second)
                status, extra, body = await self.handle(method, target, headers, body)
                await sleep_until(time.monotonic() + len(body) / self.bytes_per_second)
                writer.write(f"HTTP/1.1 {status} -\r\nContent-Length: {len(body)}\r\n{extra}\r\n".encode() + body)
        except (asyncio.IncompleteReadError, ConnectionError):
            writer.close()

    async def handle(self, method, target, headers, body):
        path, _, query = target.partition("?")
        if path == "/control":
            return 200, "", self.control(json.loads(body or "{}"))
        key = path[1:].partition("/")[2]
        kind = f"{method} {key[-4:]}"
        self.requests[kind] += 1
        self.bytes[kind] += len(body)
        if not key:
            return 200, "", self.list(dict(urllib.parse.parse_qsl(query)))
        if method == "GET" and self.delay:
            await asyncio.sleep(self.delay)
        found = self.objects.get(key)
        if method == "DELETE":
            self.counts[key[-4:]] -= self.objects.pop(key, None) is not None
            return 204, "", b""
        if method == "PUT":
            return self.put(key, found, headers, body)
        if not isinstance(found, bytes):
            return 404, "", error("NoSuchKey")
        first, last = map(int, headers["range"].removeprefix("bytes=").split("-"))
        part = found[first:last + 1]
        self.bytes[kind] += len(part)
        return 206, f"ETag: {etag(found)}\r\nContent-Range: bytes {first}-{first + len(part) - 1}/{len(found)}\r\n", part

    def put(self, key, found, headers, body):
        version = None if found is None else etag(found)
        if ("if-none-match" in headers and version) or headers.get("if-match", version) != version:
            return 412, "", error("PreconditionFailed")
        if found is None:
            bisect.insort(self.keys, key)
            self.counts[key[-4:]] += 1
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
            self.counts.update(key[-4:] for key in added)
            self.keys = sorted(self.objects)
        return json.dumps({"objects": self.counts, "requests": self.requests, "bytes": self.bytes}).encode()


async def sleep_until(due):
    if (seconds := due - time.monotonic()) > 0:
        await asyncio.sleep(seconds)


def etag(body):
    """Covers only the start of a large object, because the server shares the cores with the Writer."""
    return f'"{len(body):x}-{zlib.crc32(body[:1 << 16]):08x}"'


def error(code):
    return f"<Error><Code>{code}</Code></Error>".encode()


async def main():
    store = Store()
    server = await asyncio.start_server(store.serve, "127.0.0.1", int(sys.argv[1]), limit=BUFFER_BYTES, backlog=4096)
    print("ready", flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(main())
