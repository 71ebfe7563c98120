"""A proxy that shows what a Kafka client really sends, and injects a fault at a chosen batch."""

import socket
import struct
from contextlib import suppress
from io import BytesIO
from threading import Thread
from typing import NamedTuple

HOST = "127.0.0.1"
PRODUCE = 0
COMPRESSIONS = ["none", "gzip", "snappy", "lz4", "zstd"]


class Batch(NamedTuple):
    acks: int
    compression: str
    producer_id: int
    epoch: int
    sequence: int
    records: int


def first_batch(request):
    """Parses a Produce request of version 3 to 8, with its length."""
    data = BytesIO(request)

    def read(layout):
        return struct.unpack(f">{layout}", data.read(struct.calcsize(f">{layout}")))

    def skip_string():
        data.read(max(0, *read("h")))

    read("12x")
    skip_string()  # client_id
    skip_string()  # transactional_id
    [acks] = read("h8x")
    skip_string()  # topic
    magic, attributes, *producer_and_count = read("28xb4xh20xqhii")
    assert magic == 2, f"record format {magic}"
    return Batch(acks, COMPRESSIONS[attributes & 7], *producer_and_count)


def forward(source, target, convert):
    """Copies frames until a side closes, or `convert` returns None."""
    with source, source.makefile("rb") as frames:
        with suppress(OSError):
            while (length := frames.read(4)) and (frame := convert(length + frames.read(int.from_bytes(length)))):
                target.sendall(frame)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


class Proxy:
    def __init__(self, server_port):
        self.server_port = server_port
        self.listener = socket.create_server((HOST, 0))
        self.port = self.listener.getsockname()[1]
        self.address = f"{HOST}:{self.port}"
        self.batches = []
        # Each function is called once: that of "request" before the next batch is forwarded, and that
        # of "response" in place of the next acknowledgement, whose connection then closes.
        self.faults = {}
        Thread(target=self.accept, daemon=True).start()

    def close(self):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()

    def accept(self):
        with suppress(OSError):
            while True:
                client, _ = self.listener.accept()
                try:
                    self.serve(client, socket.create_connection((HOST, self.server_port)))
                except ConnectionError:
                    client.close()

    def serve(self, client, server):
        produce_ids = set()

        def request(frame):
            if int.from_bytes(frame[4:6]) == PRODUCE:
                produce_ids.add(frame[8:12])
                self.batches.append(first_batch(frame))
                if fault := self.faults.pop("request", None):
                    fault()
            return frame

        def response(frame):
            if frame[4:8] in produce_ids and (fault := self.faults.pop("response", None)):
                fault()
                return None
            # Clients connect to the advertised address.
            return frame.replace(HOST.encode() + self.server_port.to_bytes(4), HOST.encode() + self.port.to_bytes(4))

        Thread(target=forward, args=(client, server, request), daemon=True).start()
        Thread(target=forward, args=(server, client, response), daemon=True).start()
