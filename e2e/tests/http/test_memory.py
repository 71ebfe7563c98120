"""Runs a pusher in a cgroup with the default memory limit of its container, as if on 64 cores. This requires root."""

import asyncio
import collections
import itertools
import json
import os
import resource
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import harness

LIMIT_BYTES = 128 << 20
CORES = 64
PORT = 7420
HEADERS = b" HTTP/1.1\r\nHost: localhost\r\nPyramid-Version: 1\r\n"
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])
BACKLOGS = [f"backlog-{number}" for number in range(8)]
# The pusher cannot compress these bytes, so they keep their size in every buffer.
NOISE = os.urandom(1_000_000)


def post(size, sent=None):
    head = b"POST /v1/streams/load/records" + HEADERS + b"Content-Length: %d\r\n\r\n" % size
    return head + NOISE[: size if sent is None else sent]


def stalled_grpc_append():
    """Returns an HTTP/2 connection whose Append call stops after 48 KiB of a message of 2 MiB."""
    def frame(kind, flags, payload):
        return len(payload).to_bytes(3) + bytes([kind, flags, 0, 0, 0, 1]) + payload

    fields = {b":method": b"POST", b":scheme": b"http", b":authority": b"localhost",
              b":path": b"/pyramid.v1.Local/Append", b"content-type": b"application/grpc"}
    block = b"".join(bytes([0, len(name)]) + name + bytes([len(value)]) + value for name, value in fields.items())
    return HTTP2_PREFACE + frame(1, 4, block) + frame(0, 0, (2 << 20).to_bytes(5)) + frame(0, 0, bytes(16_000)) * 3


class Memory(harness.TestCase):
    def create_cgroup(self):
        root = Path("/sys/fs/cgroup")
        is_v2 = (root / "cgroup.controllers").exists()
        group = (root if is_v2 else root / "memory") / f"pyramid-{self.directory.name}"
        group.mkdir()
        self.addCleanup(group.rmdir)
        (group / ("memory.max" if is_v2 else "memory.limit_in_bytes")).write_text(str(LIMIT_BYTES))
        swap = group / ("memory.swap.max" if is_v2 else "memory.swappiness")
        if swap.exists():
            swap.write_text("0")
        return group

    def build_many_cores(self):
        """Returns the library for `LD_PRELOAD`."""
        library = self.directory / "many_cores.so"
        source = Path(__file__).resolve().parents[2] / "src/many_cores.c"
        subprocess.run(["cc", "-shared", "-fPIC", f"-DCORES={CORES}", source, "-o", library], check=True)
        return library

    def start_stalled_application(self):
        """Serves a handler that answers position checks, and never finishes a push with records."""
        self.pushes, finished = [], threading.Event()
        pushes, positions = self.pushes, {}

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self):
                push = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                if push["records"]:
                    pushes.append(push["stream"])
                    finished.wait()
                    return
                stored = positions.get(push["cursor"])
                if stored == push["base"]:
                    positions.update(push["positions"])
                self.send_response_only(200 if stored == push["base"] else 409)
                self.end_headers()
                self.wfile.write(json.dumps({"position": push["next"] if stored == push["base"] else stored}).encode())

        server = self.enterContext(ThreadingHTTPServer(("127.0.0.1", 8081), Handler))
        threading.Thread(target=server.serve_forever).start()
        self.addCleanup(server.shutdown)
        self.addCleanup(finished.set)

    def test_pusher_stays_within_its_limit(self):
        _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
        self.start_dev()
        for stream in ["load", *BACKLOGS]:
            self.pyramid("stream", "create", stream)
        # Zeros arrive compressed and grow most in JSON. Noise fills the connection to the Writer.
        for stream, content in zip(BACKLOGS * 8, itertools.cycle([bytes(len(NOISE)), NOISE])):
            self.api.post(f"/streams/{stream}/records", content=content).raise_for_status()
        self.pyramid("sub", "apply", "s", "--attach=pusher", *(f"--stream={stream}" for stream in BACKLOGS))
        self.start_stalled_application()
        self.pusher = self.start(
            "sh", "-c", 'echo 0 >"$0" && exec "$@"', self.create_cgroup() / "cgroup.procs",
            "env", f"LD_PRELOAD={self.build_many_cores()}",
            "pyramid-pusher", "--writer=127.0.0.1:7400", "--tls=.pyramid/tls/pusher", "--pod-name=pod",
            "--subscriptions=s=http://127.0.0.1:8081/", f"--store-dir={self.directory}/.pyramid/objects",
            f"--local-listen=127.0.0.1:{PORT}", "--ops-listen=127.0.0.1:0", stdout=subprocess.PIPE)
        self.assertTrue(self.pusher.stdout.readline(), self.logged())
        self.assertIn("many_cores.so", Path(f"/proc/{self.pusher.pid}/maps").read_text())
        self.assertLess(len(os.listdir(f"/proc/{self.pusher.pid}/task")), CORES)
        self.until("a push stalls", lambda: self.pushes)
        try:
            written = asyncio.run(asyncio.wait_for(self.load(), harness.DEADLINE_SECONDS))
        finally:
            self.assertIsNone(self.pusher.poll(), "the kernel has killed the pusher")
        self.assertEqual(self.api.get("/streams/load").json()["next_offset"], written)

    async def load(self):
        """Leaves all its connections open, and returns the number of acknowledged appends."""
        connections, statuses = [], collections.Counter()

        async def send(request):
            reader, writer = await asyncio.open_connection("127.0.0.1", PORT)
            connections.append(writer)
            writer.write(request)
            return reader

        async def append(request):
            head = await (await send(request)).readuntil(b"\r\n\r\n")
            status = int(head.split()[1])
            # A slow machine can make an upload stall.
            self.assertTrue(status == 200 or status in (408, 429) and b"retry-after" in head, head)
            statuses[status] += 1
            return status

        for stream in BACKLOGS * 2:
            await send(b"GET /v1/streams/%s/records?follow=true" % stream.encode() + HEADERS + b"\r\n")
        for _ in range(100):
            await append(post(300_000))
        await asyncio.gather(*(append(post(50_000)) for _ in range(1000)))
        await asyncio.gather(*(append(post(500_000)) for _ in range(200)))
        half_header = b"GET /" + HEADERS + b"X: " + b"x" * 19_000
        for request in [b"", half_header, post(4 << 20, 50_000), post(60_000, 50_000), HTTP2_PREFACE, stalled_grpc_append()]:
            for _ in range(500):
                await send(request)
        while await append(post(1)) != 200:
            await asyncio.sleep(1)
        for connection in connections:
            connection.transport.abort()
        return statuses[200]
