"""Appends awkward records through every way in, and compares what every way out returns.

`make kafka-test` starts it in a private network. A way in yields the records that it must have stored.
"""

import gzip
import json
import re
import sys
import tempfile
import threading
import unittest
from base64 import b64encode
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib import import_module
from typing import NamedTuple
from urllib.parse import quote, unquote_to_bytes

import grpc
import psycopg
from confluent_kafka import Producer
from confluent_kafka.admin import NewTopic
from grpc_tools import protoc

import test_debezium
import test_kafka
from harness import DEADLINE_SECONDS, RECIPES, ROOT, TestCase
from test_kafka import bytes_of

RECORDS = "/streams/orders/records"
# The real broker has the usual port.
KAFKA_PORT = "127.0.0.1:9094"
TOMBSTONE = ("kafka-tombstone", b"")
# An endpoint gets these headers of a record as they are.
STANDARD_HEADERS = ["content-type", "content-encoding", "baggage", "traceparent", "tracestate"]
TRANSPORT_HEADERS = ["host", "content-length", "user-agent", "pyramid-version"]
HEADERS_BYTES_MAX = 4096


class Record(NamedTuple):
    key: bytes
    value: bytes
    headers: tuple = ()

    @classmethod
    def from_json(cls, record):
        headers = tuple((it["name"], bytes_of(it, "value")) for it in record["headers"])
        return cls(bytes_of(record, "key") or b"", bytes_of(record, "value"), headers)

    def to_json(self):
        headers = [{"name": name, "value_base64": b64encode(value).decode()} for name, value in self.headers]
        return {"key_encoded": quote(self.key), "value_base64": b64encode(self.value).decode(), "headers": headers}

    def without(self, is_removed):
        return self._replace(headers=tuple(it for it in self.headers if not is_removed(it[0])))


class Event(NamedTuple):
    """A CloudEvent. `data` is the JSON of its data, or bytes that are not JSON."""

    id: str
    data: str | bytes | None
    extensions: dict = {}

    def attributes(self):
        return dict(sorted(({"specversion": "1.0", "id": self.id, "source": "/shop", "type": "order.paid"} | self.extensions).items()))

    def content_type(self):
        return {str: "application/json", bytes: "image/png"}.get(type(self.data))

    def key(self):
        return self.extensions.get("partitionkey", "").encode()

    def binary(self, prefix="ce-", encode=lambda text: quote(text, safe="/:")):
        """Returns the message in binary mode. With the defaults, that is the record of an HTTP append."""
        headers = [(prefix + name, encode(text).encode()) for name, text in self.attributes().items()]
        if self.data is not None:
            headers.append(("content-type", self.content_type().encode()))
        return Record(self.key(), self.data.encode() if isinstance(self.data, str) else self.data or b"", tuple(headers))

    def structured(self):
        fields = self.attributes() | {"datacontenttype": self.content_type()}
        if isinstance(self.data, bytes):
            fields["data_base64"] = b64encode(self.data).decode()
        elif self.data is not None:
            fields["data"] = json.loads(self.data)
        body = json.dumps({name: it for name, it in fields.items() if it is not None or name == "data"})
        return Record(self.key(), body.encode(), (("content-type", b"application/cloudevents+json"),))


# Every way in can carry these. Their headers are in the order in which an HTTP append stores them.
TEXT_RECORDS = [
    Record(b"ann", b'{"item":"tea"}'),
    Record(b"", b"null"),
    Record(b"", b""),
    Record(b"empty", b""),
    Record("Zoë 100%".encode(), "größe\u2028☕".encode()),
    Record(b"k" * 2048, b"v" * 700_000),
    Record(b"repeated", b"v", (("a", b"1"), ("a", b"2"), ("a", b"1"), ("empty", b""), ("event-type", b"a=b&c %41"))),
    Record(b"forged", b"v", (("authorization", b"Bearer x"), ("host", b"example.com"), ("pyramid-position", b"1:1:1"))),
    Record(b"traced", b"v", (
        ("baggage", b"tenant=acme"), ("traceparent", b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"), ("tracestate", b"a=1"))),
    Record(b"oversized", b"v", (("a", b"1"), ("stack", b"x" * (HEADERS_BYTES_MAX + 1)))),
]
BINARY_RECORDS = [
    Record(b"\x00\xff", bytes(range(256)), (("binary", b"\xfe\xff"),)),
    Record(b"zipped", gzip.compress(b"a,b", mtime=0), (("content-type", b"text/csv"), ("content-encoding", b"gzip"))),
]
# These headers are not valid in HTTP, or would lose their case or order there.
UNUSUAL_HEADERS = Record(b"unusual", b"v", (
    ("Twice", b"1"), ("größe", b"3"), ("twice", b"2"), ("a_b.c", b""), ("spaced", b" x "), ("lines", b"a\r\nb: c\x00"), ("Once", b"1")))
ALL_RECORDS = [*TEXT_RECORDS, *BINARY_RECORDS, UNUSUAL_HEADERS]
EVENTS = [
    Event("json", '{"item": "tea"}', {"partitionkey": "ann", "time": "2030-01-31T12:00:00Z"}),
    Event("größe 100%", "null", {"subject": 'a "b" %41', "tenant": "é"}),
    Event("no-data", None),
    Event("binary", bytes(range(256))),
    Event("large", json.dumps("v" * 700_000)),
]


class Stored(NamedTuple):
    """A record in the stream, and the event in it, if it has one."""

    record: Record
    event: Event | None = None


def setUpModule():
    global types_pb2, push_pb2, push_pb2_grpc, writer_pb2, writer_pb2_grpc
    directory = unittest.enterModuleContext(tempfile.TemporaryDirectory())
    files = [f"pyramid/v1/{name}.proto" for name in ["types", "push", "writer"]]
    assert protoc.main(["protoc", f"-I{ROOT}/dataplane/protocol/proto", f"--python_out={directory}", f"--grpc_python_out={directory}", *files]) == 0
    sys.path.append(directory)
    types_pb2, push_pb2, push_pb2_grpc, writer_pb2, writer_pb2_grpc = (
        import_module(f"pyramid.v1.{name}") for name in ["types_pb2", "push_pb2", "push_pb2_grpc", "writer_pb2", "writer_pb2_grpc"])


def json_lines(records):
    return "".join(json.dumps(it.to_json()) + "\n" for it in records)


def http_bodies(test):
    for record in TEXT_RECORDS + BINARY_RECORDS:
        headers = [(name if name in ["content-type", "baggage", "traceparent", "tracestate"] else f"Pyramid-Header-{name}", value)
                   for name, value in record.headers]
        if record.key:
            headers.append(("Pyramid-Key", quote(record.key)))
        test.api.post(RECORDS, content=record.value, headers=headers).raise_for_status()
        yield Stored(record)


def http_lines(test):
    headers = {"Content-Type": "application/vnd.pyramid.records+jsonl"}
    test.api.post(RECORDS, params={"split": True}, content=json_lines(ALL_RECORDS), headers=headers).raise_for_status()
    return map(Stored, ALL_RECORDS)


def cloudevents(test):
    for event in EVENTS:
        for message in [event.binary(), event.structured()]:
            test.api.post(RECORDS, content=message.value, headers=message.headers).raise_for_status()
            yield Stored(event.binary(), event)


def grpc_append(test):
    records = [types_pb2.Record(key=key, value=value, headers=[{"name": name, "value": data} for name, data in headers])
               for key, value, headers in ALL_RECORDS]
    request = writer_pb2.AppendRequest(stream="orders", records={"records": records})
    with grpc.insecure_channel("127.0.0.1:7410") as channel:
        (response,) = writer_pb2_grpc.WriterStub(channel).Append(iter([request]), timeout=DEADLINE_SECONDS)
    test.assertTrue(response.HasField("appended"), response)
    return map(Stored, ALL_RECORDS)


def cli(test):
    for record in TEXT_RECORDS:
        flags = [f"--header={name}={value.decode()}" for name, value in record.headers]
        if record.key:
            flags.append(f"--key={quote(record.key)}")
        test.pyramid("stream", "append", "orders", *flags, input=record.value.decode() + "\n")
        yield Stored(record)


def cli_import(test):
    test.import_records("orders", [it.to_json() for it in ALL_RECORDS])
    return map(Stored, ALL_RECORDS)


def produce(test, address, origin):
    """Produces to Kafka's API. `origin` returns the first headers of the record at an offset."""
    rows = [(it._replace(key=it.key or None), Stored(it)) for it in ALL_RECORDS]
    rows += [
        (Record(b"deleted", None), Stored(Record(b"deleted", b"", (TOMBSTONE,)))),
        (Record(b"", b"v"), Stored(Record(b"", b"v", (("kafka-key", b""),)))),
        (Record(None, b"v", (("null", None),)), Stored(Record(b"", b"v", (("kafka-null-null", b""),)))),
    ]
    for event in EVENTS:
        for message in [event.binary("ce_", str), event.structured()]:
            # Kafka's binding sends an event without data as a tombstone.
            stored = message if message.value else message._replace(headers=(TOMBSTONE, *message.headers))
            rows.append((message._replace(key=message.key or None, value=message.value or None), Stored(stored, event)))
    producer = Producer(test_kafka.PRODUCER_SETTINGS | {"bootstrap.servers": address, "batch.size": 500_000})
    errors = []
    for (key, value, headers), _ in rows:
        producer.produce("orders", value, key, headers=list(headers), timestamp=7, on_delivery=lambda error, _: errors.append(error))
    producer.flush(DEADLINE_SECONDS)
    test.assertEqual(errors, [None] * len(rows))
    return [Stored(record._replace(headers=(*origin(offset), ("kafka-time-ms", b"7"), *record.headers)), event)
            for offset, (_, (record, event)) in enumerate(rows)]


def kafka_port(test):
    return produce(test, KAFKA_PORT, lambda offset: [])


def kafka_import(test):
    broker = test_kafka.Broker(test.enterContext(tempfile.TemporaryDirectory()))
    test.addCleanup(broker.kill)
    test_kafka.results(broker.admin.create_topics([NewTopic("orders", 1, config={"retention.ms": "-1"})]))
    stored = produce(test, test_kafka.ADDRESS, lambda offset: [("kafka-offset", b"0:%d" % offset)])
    test.start_python(RECIPES / "kafka_import.py", test_kafka.ADDRESS, "orders", "orders")
    test.until("the topic is imported", lambda: test.api.get("/streams/orders").json()["next_offset"] == len(stored))
    return stored


def outbox(test):
    """Its headers are a `jsonb` object, which has only text, no repeated names, and an order of its own."""
    def is_carried(record):
        values = b"".join(value for _, value in record.headers)
        return len(dict(record.headers)) == len(record.headers) and not set(values) & {0x00, 0xff}

    rows = [Stored(it) for it in ALL_RECORDS if is_carried(it)]
    rows += [Stored(Record(b"\x00\xff", bytes(range(256)))), Stored(UNUSUAL_HEADERS.without(lambda name: name == "lines"))]
    rows += [Stored(it, event) for event in EVENTS for it in [event.binary(), event.binary("ce_", str), event.structured()]]
    rows.append(Stored(Record(b"", b"v", (("ce_id", b"1"), ("ce_source", b"/shop"), ("ce_type", b"order.paid")))))
    db = test.enterContext(psycopg.connect(test_debezium.SERVER, autocommit=True))
    db.execute(test.pyramid("sql", "postgresql"))
    for (key, value, headers), _ in rows:
        db.execute("SELECT pyramid_publish('orders', key => %s::bytea, value => %s::bytea, headers => %s)",
                   [key, value, json.dumps({name: it.decode() for name, it in headers})])
    test.until("the rows are sent", lambda: test.api.get("/streams/orders").json()["next_offset"] == len(rows))
    test.until("the invalid event is explained", lambda: "no valid CloudEvent: it lacks a valid attribute `specversion`" in test.logged())
    for (record, event), sent in zip(rows, read_over_http(test), strict=True):
        own = sent.headers[-3:]
        test.assertEqual([name for name, _ in own], ["outbox-mark", "outbox-time-ms", "outbox-batch"])
        headers = sorted(record.headers, key=lambda it: (len(it[0].encode()), it[0].encode()))
        yield Stored(record._replace(headers=(*headers, *own)), event)


class Consumers:
    """Serves all subscriptions. An endpoint keeps one request for each position, because it can get repeats."""

    AT_LEAST_ONCE = {"mode": "Exclusive", "guarantee": "AtLeastOnce"}
    # The name of each Subscription is also the path of its target.
    SUBSCRIPTIONS = {
        "handler": {},
        "relay": {},
        "endpoint": {"delivery": AT_LEAST_ONCE},
        "batches": {"delivery": AT_LEAST_ONCE | {"batch": True}},
        "reject": {"delivery": AT_LEAST_ONCE, "onReject": {"parkTo": {"name": "parked"}, "maxInARow": 1000}},
        "parked": {"delivery": AT_LEAST_ONCE, "streams": [{"name": "parked"}]},
    }

    def __init__(self, test):
        self.api = test.api
        self.lock = threading.Lock()
        self.positions = {}
        self.pushed = defaultdict(list)
        self.posted = defaultdict(dict)
        consumers = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self):
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                status, response = consumers.respond(self.path[1:], self.headers, body)
                content = json.dumps(response).encode()
                self.send_response(status)
                self.send_header("Content-Length", str(len(content)))
                self.end_headers()
                self.wfile.write(content)

            def log_message(self, *_):
                """A request is not worth a line."""

        http = test.enterContext(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        threading.Thread(target=http.serve_forever).start()
        test.addCleanup(http.shutdown)
        self.http_port = http.server_port
        server = grpc.server(ThreadPoolExecutor(2))
        push_pb2_grpc.add_ConsumerServicer_to_server(self, server)
        self.grpc_port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        test.addCleanup(server.stop, None)

    def manifests(self):
        specs = {name: spec | {"target": {"protocol": "HTTP", "port": self.http_port, "path": f"/{name}"}}
                 for name, spec in self.SUBSCRIPTIONS.items()} | {"grpc": {"target": {"port": self.grpc_port}}}
        items = [{"kind": "Stream", "metadata": {"name": name}} for name in ["orders", "relayed", "parked"]]
        items += [{"kind": "Subscription", "metadata": {"name": name}, "spec": {"streams": [{"name": "orders"}]} | spec}
                  for name, spec in specs.items()]
        return "\n---\n".join(json.dumps({"apiVersion": "pyramid.dev/v1"} | it) for it in items)

    def advance(self, name, base, next, records):
        """Applies a push if it starts at the stored position. Returns whether it did, and the position."""
        with self.lock:
            if self.positions.get(name) != base:
                return False, self.positions.get(name)
            self.pushed[name] += records
            self.positions[name] = next
            return True, next

    def Push(self, push, _):
        records = [Record(it.key, it.value, tuple((header.name, header.value) for header in it.headers))
                   for batch in push.batches for it in batch.records]
        is_applied, position = self.advance("grpc", push.base if push.HasField("base") else None, push.next, records)
        if is_applied:
            return push_pb2.PushResponse(accepted=push_pb2.Accepted(next=position))
        return push_pb2.PushResponse(wrong_offset=push_pb2.WrongOffset(stored=position))

    def respond(self, name, headers, body):
        match name:
            case "handler":
                push = json.loads(body)
                is_applied, position = self.advance(name, push["base"], push["next"], [*map(Record.from_json, push["records"])])
                return 200 if is_applied else 409, {"position": position}
            case "relay":
                response = self.api.post("/streams/relayed/push", json=json.loads(body))
                return response.status_code, response.json()
            case "reject":
                return 422, "no"
            case "batches":
                for line in map(json.loads, body.splitlines()):
                    self.posted[name][line["position"]] = (headers["Content-Type"], line)
            case _:
                self.posted[name][headers["Pyramid-Position"]] = (headers.items(), body)
        return 200, {}


def expected_request(stored, position):
    """Returns the decoded headers and the body that docs/reference/at-least-once.md promises."""
    record, event = stored
    if event:
        message = event.binary(encode=str)
        headers = dict(message.headers)
        body = message.value
        others = record.without(lambda name: name == "content-type" or name.startswith(("ce-", "ce_"))).headers
    else:
        is_tombstone = TOMBSTONE in record.headers
        headers = {"ce-specversion": b"1.0", "ce-id": position.replace(":", "-").encode(), "ce-source": b"/streams/orders",
                   "ce-type": b"dev.pyramid.tombstone" if is_tombstone else b"dev.pyramid.record"}
        body = record.value
        others = record.headers
        if not is_tombstone:
            headers["content-type"] = b"application/json" if body == b"null" or body.startswith(b"{") else b"application/octet-stream"
    headers["pyramid-position"] = position.encode()
    if record.key:
        headers["ce-partitionkey"] = record.key
    names = [name.lower() for name, _ in others]
    for name, value in others:
        is_plain = re.fullmatch("[A-Za-z0-9-]+", name) and re.fullmatch(b"[ -~]*", value) and value == value.strip()
        if name in STANDARD_HEADERS:
            headers[name] = value
        elif len(value) > HEADERS_BYTES_MAX:
            headers["pyramid-omitted-headers"] = b"1"
        elif is_plain and names.count(name.lower()) == 1:
            headers[f"pyramid-header-{name.lower()}"] = value
        else:
            headers.setdefault("pyramid-encoded-headers", []).append((name.encode(), value))
    return headers, body


def decode_request(request, stored):
    """Leaves out what depends on the connection or the clock."""
    items, body = request
    headers = {}
    for name, text in ((name.lower(), text) for name, text in items):
        assert name not in headers, f"{name} is repeated"
        if name == "pyramid-encoded-headers":
            headers[name] = [tuple(map(unquote_to_bytes, it.split("="))) for it in text.split("&")]
        else:
            headers[name] = unquote_to_bytes(text) if name.startswith("ce-") else text.encode()
    assert headers["host"].startswith(b"127.0.0.1:"), headers
    if not stored.event:
        del headers["ce-time"]
    return {name: value for name, value in headers.items() if name not in TRANSPORT_HEADERS}, body


def read_over_http(test, stream="orders"):
    lines = test.api.get(f"/streams/{stream}/records").raise_for_status().content.splitlines()
    return [Record.from_json(json.loads(it)) for it in lines]


def exported(test):
    lines = map(json.loads, test.pyramid("export", "orders").rstrip("\n").split("\n"))
    return [Record.from_json(it) for it in lines if "export" not in it]


def parked_copies(test):
    """Returns one copy of each record, without the headers that parking adds."""
    copies = {dict(it.headers)["parked-position"].decode(): it for it in read_over_http(test, "parked")}
    test.assertEqual(list(copies), test.positions)
    return [it.without(lambda name: name.startswith("parked-")) for it in copies.values()]


def batch_lines(test):
    lines = []
    for position, (content_type, line) in test.consumers.posted["batches"].items():
        offset = int(position.split(":")[2])
        lines.append((position, content_type, line["offset"] == offset, line["id"].encode(), line["source"].encode(), Record.from_json(line)))
    return lines


def batch_line_of(stored, position):
    headers, _ = expected_request(stored, position)
    return position, "application/x-ndjson", True, headers["ce-id"], headers["ce-source"], stored.record


def requests(test, name="endpoint"):
    return [decode_request(*it) for it in zip(test.consumers.posted[name].values(), test.stored, strict=True)]


def parked_requests(test):
    """Returns the requests for the copies, without the headers that parking adds."""
    decoded = requests(test, "parked")
    test.assertEqual({headers["pyramid-header-parked-subscription"] for headers, _ in decoded}, {b"reject"})
    return [({name: it for name, it in headers.items() if not name.startswith("pyramid-header-parked-")}, body) for headers, body in decoded]


def unchanged(stored, _):
    return stored.record


WAYS_IN = [http_bodies, http_lines, cloudevents, grpc_append, kafka_port, kafka_import, outbox, cli, cli_import]
# Each way out has a function that returns what came out, and one that returns what is expected for a record.
WAYS_OUT = {
    "gRPC handler": (lambda test: test.consumers.pushed["grpc"], unchanged),
    "HTTP handler": (lambda test: test.consumers.pushed["handler"], unchanged),
    "endpoint": (requests, expected_request),
    "endpoint with batches": (batch_lines, batch_line_of),
    "HTTP read": (read_over_http, unchanged),
    "CLI read": (lambda test: [*map(Record.from_json, test.records("orders"))], unchanged),
    "export": (exported, unchanged),
    "relay": (lambda test: read_over_http(test, "relayed"), unchanged),
    "parked copy": (parked_copies, unchanged),
    "parked copy at an endpoint": (parked_requests, expected_request),
}


def shortened(item):
    return re.sub(r"(.)\1{50,}", lambda run: f"{run[1]}*{len(run[0])}", repr(item))


class RoundTrips(TestCase):
    poll_seconds = 0.1

    def check(self, way_in):
        self.consumers = Consumers(self)
        (self.directory / "manifests.yaml").write_text(self.consumers.manifests())
        flags = [f"--kafka={KAFKA_PORT}", "-f", "manifests.yaml"]
        if way_in is outbox:
            test_debezium.Debezium.start_postgresql(self)
            flags += ["--outbox=orders", f"--outbox-url={test_debezium.SERVER}"]
        self.start_dev(*flags)
        self.stored = list(way_in(self))
        self.wait_applied("orders")
        self.wait_applied("parked")
        history = self.api.get("/streams/orders").json()["next"].rpartition(":")[0]
        self.positions = [f"{history}:{offset}" for offset in range(len(self.stored))]
        for name, (returned, expected) in WAYS_OUT.items():
            with self.subTest(name):
                for actual, stored, position in zip(returned(self), self.stored, self.positions, strict=True):
                    wanted = expected(stored, position)
                    if actual != wanted:
                        self.fail(f"at {position}\nexpected {shortened(wanted)}\nreturned {shortened(actual)}")


for way_in in WAYS_IN:
    setattr(RoundTrips, f"test_{way_in.__name__}", lambda self, way_in=way_in: self.check(way_in))
