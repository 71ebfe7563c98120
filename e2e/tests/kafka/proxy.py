"""A proxy that shows what a Kafka client really sends, and injects a fault at a chosen batch."""

import re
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
    """Parses a Produce request of version 3 to 9, with its length."""
    data = BytesIO(request)

    def read(layout):
        return struct.unpack(f">{layout}", data.read(struct.calcsize(f">{layout}")))

    def length(layout):
        if not is_flexible:
            return max(0, *read(layout))
        value = shift = 0
        while (byte := read("B")[0]) & 0x80:
            value |= (byte & 0x7F) << shift
            shift += 7
        return max(0, (value | byte << shift) - 1)

    is_flexible = read("6xh4x")[0] >= 9
    data.read(max(0, *read("h")))  # client_id
    if is_flexible:
        assert read("B") == (0,), "the header has tagged fields"
    data.read(length("h"))  # transactional_id
    [acks] = read("h4x")
    length("i")  # topics
    data.read(length("h"))  # name
    length("i")  # partitions
    read("4x")  # index
    length("i")  # records
    magic, attributes, *producer_and_count = read("16xb4xh20xqhii")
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
        # If set, this replaces the offset of each acknowledged batch.
        self.offset = None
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
            if frame[4:8] in produce_ids and self.offset is not None:
                # Two fields of -1 follow the offset.
                frame = re.sub(rb"(?s).{8}(?=\xff{16})", lambda _: self.offset.to_bytes(8, signed=True), frame, count=1)
            # Clients connect to the advertised address.
            return frame.replace(HOST.encode() + self.server_port.to_bytes(4), HOST.encode() + self.port.to_bytes(4))

        Thread(target=forward, args=(client, server, request), daemon=True).start()
        Thread(target=forward, args=(server, client, response), daemon=True).start()
