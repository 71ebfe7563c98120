"""The applications that receive records. They keep each request as it is, and decode it only for the check."""

import json
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import grpc
import psycopg

from .checks import TIMEOUT_SECONDS, expect
from .dev import HttpClient
from .protocol import OPTIONS, from_batches, push
from .shapes import STREAM, Record, Streams, from_json, from_json_lines

Response = tuple[int, bytes]


def count_records(body: bytes) -> int:
    """The quotes inside a value are escaped, so they cannot match."""
    return body.count(b'"time_ms":')


class Handler:
    """Collects the requests that it has accepted. After `hold`, those with records wait for `release`."""

    def __init__(self) -> None:
        self.requests: list[Any] = []
        self.count = 0
        self.positions: dict[str, Any] = {}
        self.changed, self.is_open = threading.Condition(), threading.Event()
        self.has_seen_records = False
        self.is_open.set()

    def serve(self) -> AbstractContextManager[str]:
        """Yields the target for `--subscribe`."""
        raise NotImplementedError

    def decode(self, request: Any) -> tuple[str, list[Record]]:
        raise NotImplementedError

    def hold(self) -> None:
        self.is_open.clear()

    def release(self) -> None:
        self.is_open.set()

    def admit(self, count: int) -> None:
        if count:
            self.has_seen_records = True
            self.is_open.wait()

    def accept(self, request: Any, count: int) -> None:
        with self.changed:
            self.requests.append(request)
            self.count += count
            self.changed.notify_all()

    def wait_for(self, count: int) -> None:
        with self.changed:
            if not self.changed.wait_for(lambda: self.count >= count, TIMEOUT_SECONDS):
                raise RuntimeError(f"the handler has only {self.count} of {count} records")

    def forget(self) -> None:
        with self.changed:
            self.requests, self.count = [], 0

    def check(self, streams: Streams, is_sharded: bool = False) -> None:
        """Fails unless each record has arrived once and in order. Shards keep only the order of each key."""
        def ordered(records: Sequence[Record]) -> Sequence[Record]:
            return sorted(records, key=lambda it: it[0]) if is_sharded else records

        received: Streams = defaultdict(list)
        for stream, records in map(self.decode, self.requests):
            received[stream] += records
        for stream in {*streams, *received}:
            expect(ordered(received[stream]), ordered(streams.get(stream, [])), f"the delivered records of {stream}")


class GrpcHandler(Handler):
    """Keeps its positions in memory."""

    @contextmanager
    def serve(self) -> Iterator[str]:
        method = grpc.unary_unary_rpc_method_handler(self.handle, push.PushRequest.FromString, push.PushResponse.SerializeToString)
        service = grpc.method_handlers_generic_handler("pyramid.v1.Consumer", {"Push": method})
        server = grpc.server(ThreadPoolExecutor(80), [service], options=OPTIONS)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            yield f"127.0.0.1:{port}"
        finally:
            self.release()
            server.stop(None)

    def handle(self, request: Any, _context: object) -> Any:
        self.admit(count := sum(it.record_count for it in request.batches))
        with self.changed:
            stored = self.positions.get(request.cursor)
            if stored != (request.base if request.HasField("base") else None):
                return push.PushResponse(wrong_offset=push.WrongOffset(stored=stored))
            self.positions.update(request.positions)
            self.accept(request, count)
        return push.PushResponse(accepted=push.Accepted(next=request.next))

    def decode(self, request: Any) -> tuple[str, list[Record]]:
        return request.stream, from_batches(request.batches)


class HttpHandler(Handler):
    """Keeps its positions in memory. It rejects the first record whose offset meets `rejects`."""

    def __init__(self, rejects: Callable[[int], bool] | None = None) -> None:
        super().__init__()
        self.rejects = rejects

    @contextmanager
    def serve(self) -> Iterator[str]:
        respond = self.respond

        class Server(ThreadingHTTPServer):
            request_queue_size = 256

        class Connection(BaseHTTPRequestHandler):
            protocol_version, wbufsize, disable_nagle_algorithm = "HTTP/1.1", -1, True

            def handle(self) -> None:
                with suppress(ConnectionError):
                    super().handle()

            def do_POST(self) -> None:
                status, body = respond(self.headers, self.rfile.read(int(self.headers["Content-Length"])))
                self.send_response_only(status)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

        with Server(("127.0.0.1", 0), Connection) as server:
            threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
            try:
                yield f"http://127.0.0.1:{server.server_port}/"
            finally:
                self.release()
                server.shutdown()

    def respond(self, headers: Message, body: bytes) -> Response:
        self.admit(count := count_records(body))
        # The records are the last of the fields that this handler needs.
        request = json.loads(body if self.rejects else body[:body.index(b',"records":')] + b"}")
        with self.changed:
            if (stored := self.positions.get(request["cursor"])) != request["base"]:
                return 409, json.dumps({"position": stored}).encode()
            if self.rejects and (offsets := [it["offset"] for it in request["records"] if self.rejects(it["offset"])]):
                return 422, json.dumps({"offset": offsets[0], "reason": "not an order"}).encode()
            self.positions.update(request["positions"])
            self.accept(body, count)
        return 200, json.dumps({"position": request["next"]}).encode()

    def decode(self, request: Any) -> tuple[str, list[Record]]:
        parsed = json.loads(request)
        return parsed["stream"], from_json(parsed["records"])


class SqlHandler(HttpHandler):
    """Keeps its positions in PostgreSQL. A statement, if there is one, gets the JSON of each push."""

    def __init__(self, connection: psycopg.Connection[Any], statement: str = "") -> None:
        super().__init__()
        self.connection, self.statement, self.lock = connection, statement, threading.Lock()

    def respond(self, headers: Message, body: bytes) -> Response:
        self.admit(count := count_records(body))
        with self.lock:
            with self.connection.transaction():
                [(is_next,)] = self.connection.execute("SELECT pyramid_begin(%s)", [headers["Pyramid-Ticket"]])
                if is_next and count and self.statement:
                    self.connection.execute(self.statement, [body.decode()])
                [(response,)] = self.connection.execute("SELECT pyramid_finish()")
            if is_next:
                self.accept(body, count)
        return 200, response.encode()


class Relay(HttpHandler):
    """Appends each push unchanged to the stream `copy`."""

    def __init__(self, local_address: str) -> None:
        super().__init__()
        self.url = f"http://{local_address}/v1/streams/"

    def respond(self, headers: Message, body: bytes) -> Response:
        self.admit(count_records(body))
        with closing(HttpClient(self.url)) as pusher:
            return pusher.send("copy/push", body, Content_Type="application/json")


class Webhook(HttpHandler):
    """An at-least-once endpoint, which gets one record in each request."""

    def respond(self, headers: Message, body: bytes) -> Response:
        self.admit(1)
        self.accept((headers["ce-partitionkey"].encode(), body), 1)
        return 200, b""

    def decode(self, request: Any) -> tuple[str, list[Record]]:
        return STREAM, [request]


class BatchWebhook(HttpHandler):
    """An at-least-once endpoint, which gets JSON lines."""

    def respond(self, headers: Message, body: bytes) -> Response:
        self.admit(count := count_records(body))
        self.accept(body, count)
        return 200, b""

    def decode(self, request: Any) -> tuple[str, list[Record]]:
        return STREAM, from_json_lines(request)
