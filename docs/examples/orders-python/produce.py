"""Appends the lines of standard input to a stream, each exactly once.

After a failure, rerun it with the same input. It resumes at the first unwritten line.

It connects to a pusher or to a Writer with one replica, and does not follow a leader.
"""

import argparse
import itertools
import pathlib
import sys
import time

import grpc

from pyramid.v1 import types_pb2, writer_pb2, writer_pb2_grpc

# An append has at most 4,096 records and 2 MiB.
LINES_PER_APPEND = 100
# The pusher normally responds sooner. A call that times out is retried without duplicates.
TIMEOUT_SECONDS = 60


class Producer:
    """Appends to one stream. The Writer tracks how many records each producer has written."""

    def __init__(self, writer, stream, name):
        self.writer = writer
        self.stream = stream
        self.name = name
        self.id = None
        self.written = 0
        self.take_over()

    def take_over(self):
        """Fetches the number of written records and fences any appends still in flight."""
        request = writer_pb2.InitProducerRequest(
            stream=self.stream, name=self.name, resume_id=self.id
        )
        while True:
            try:
                reply = self.writer.InitProducer(request, timeout=TIMEOUT_SECONDS)
                break
            except grpc.RpcError as error:
                wait_or_exit(refusal_of(error))
        if reply.next_sequence < self.written:
            sys.exit("a recovery of the Writer has lost the last lines; rerun this program")
        self.id = reply.id
        self.instance = reply.instance
        self.written = reply.next_sequence

    def append(self, values):
        """Returns once all values are written."""
        records = types_pb2.Records(records=[types_pb2.Record(value=value) for value in values])
        end = self.written + len(values)
        while self.written < end:
            producer = types_pb2.Producer(id=self.id, instance=self.instance, sequence=self.written)
            request = writer_pb2.AppendRequest(
                stream=self.stream, records=records, producer=producer
            )
            try:
                # Open a session for this single append.
                (reply,) = self.writer.Append(iter([request]), timeout=TIMEOUT_SECONDS)
            except grpc.RpcError as error:
                refusal = refusal_of(error)
            else:
                if reply.HasField("appended"):
                    self.written = end
                    return
                refusal = reply.refused
            wait_or_exit(refusal)
            self.take_over()


def refusal_of(error):
    """Returns why a call failed. An error without a refusal is a connection failure."""
    for name, value in error.trailing_metadata() or ():
        if name == "pyramid-refusal-bin":
            return types_pb2.Refusal.FromString(value)
    return types_pb2.Refusal(retry=True, message=error.details())


def wait_or_exit(refusal):
    if not refusal.retry:
        sys.exit(f"{types_pb2.Reason.Name(refusal.reason)}: {refusal.message}")
    if refusal.leader_address:
        sys.exit(
            f"the leader is at {refusal.leader_address}, and this program does not follow it; "
            "rerun it with that --address, or use a pusher"
        )
    print("retrying:", refusal.message, file=sys.stderr)
    time.sleep(max(refusal.retry_after_ms, 1000) / 1000)


def connect(address, tls):
    """Opens a channel. The Writer requires the certificate in `tls`, but the pusher does not."""
    if not tls:
        return grpc.insecure_channel(address)
    files = [(tls / name).read_bytes() for name in ("ca.crt", "tls.key", "tls.crt")]
    return grpc.secure_channel(address, grpc.ssl_channel_credentials(*files))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("stream")
    parser.add_argument("--producer", required=True, help="producer name, unique for each input")
    parser.add_argument("--address", default="127.0.0.1:7410", help="pusher or Writer address")
    parser.add_argument("--tls", type=pathlib.Path, help="directory with a certificate")
    args = parser.parse_args()

    with connect(args.address, args.tls) as channel:
        producer = Producer(writer_pb2_grpc.WriterStub(channel), args.stream, args.producer)
        lines = (line.rstrip(b"\n") for line in sys.stdin.buffer)
        # Skip the lines that an earlier run has written.
        lines = itertools.islice(lines, producer.written, None)
        while values := list(itertools.islice(lines, LINES_PER_APPEND)):
            producer.append(values)
        print(producer.written, "lines are written")


if __name__ == "__main__":
    main()
