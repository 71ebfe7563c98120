"""A gRPC client of the pusher. The cases also use it to fill streams and to check them."""

import sys
from collections.abc import Iterable, Sequence
from typing import Any

import grpc
from table import ROOT

from .checks import expect
from .shapes import BATCH_RECORDS_MAX, Record, Streams, batches

# gRPC compiles the files that it finds in the module path.
sys.path.append(str(ROOT / "dataplane/protocol/proto"))
types, writer, push, local = (grpc.protos(f"pyramid/v1/{name}.proto") for name in ("types", "writer", "push", "local"))

OPTIONS = [("grpc.max_receive_message_length", -1), ("grpc.enable_http_proxy", 0)]
TIMEOUT_SECONDS = 300


def append_requests(streams: Streams, records_max: int = BATCH_RECORDS_MAX) -> list[bytes]:
    def encode(stream: str, records: Sequence[Record]) -> bytes:
        request = writer.AppendRequest(stream=stream)
        add = request.records.records.add
        for key, value in records:
            add(key=key, value=value)
        return request.SerializeToString()

    return [encode(*it) for it in batches(streams, records_max)]


def from_batches(record_batches: Iterable[Any]) -> list[Record]:
    return [(record.key, record.value) for batch in record_batches for record in batch.records]


def from_read(responses: Iterable[bytes]) -> list[Record]:
    return from_batches(batch for it in responses for batch in writer.ReadResponse.FromString(it).batches.batches)


class GrpcClient:
    """Sends and returns encoded messages, so that a case can encode and decode them outside its timer."""

    def __init__(self, address: str) -> None:
        self.channel = grpc.insecure_channel(address, OPTIONS)
        grpc.channel_ready_future(self.channel).result(TIMEOUT_SECONDS)

    def close(self) -> None:
        self.channel.close()

    def append(self, requests: Iterable[bytes]) -> Iterable[bytes]:
        """Pipelines the requests in one call."""
        for response in self.channel.stream_stream("/pyramid.v1.Local/Append")(iter(requests), timeout=TIMEOUT_SECONDS):
            expect(writer.AppendResponse.FromString(response).refused.message, "", "the refusal of an append")
            yield response

    def read(self, stream: str) -> list[bytes]:
        request = writer.ReadRequest(stream=stream, offset=0).SerializeToString()
        return list(self.channel.unary_stream("/pyramid.v1.Local/Read")(request, timeout=TIMEOUT_SECONDS))

    def follow(self, stream: str, count: int) -> Iterable[bytes]:
        """Starts a read that waits for this number of records."""
        request = writer.ReadRequest(stream=stream, offset=0, follow=True, max_records=count).SerializeToString()
        return self.channel.unary_stream("/pyramid.v1.Local/Read")(request, timeout=TIMEOUT_SECONDS)

    def info(self, stream: str) -> Any:
        request = writer.GetStreamRequest(stream=stream).SerializeToString()
        return types.StreamInfo.FromString(self.channel.unary_unary("/pyramid.v1.Local/GetStream")(request, timeout=TIMEOUT_SECONDS))

    def wait_applied(self, info: Any) -> None:
        """Waits for the end that `info` shows."""
        end = types.Position(stream_id=info.stream_id, epoch=info.epoch, offset=info.next_offset)
        request = local.WaitAppliedRequest(stream=info.name, position=end).SerializeToString()
        self.channel.unary_unary("/pyramid.v1.Local/WaitApplied")(request, timeout=TIMEOUT_SECONDS)
