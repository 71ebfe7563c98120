"""Tests the HTTP API with well-known clients. `make clients-test` installs them and runs this.

The clients for Go and JavaScript turn a JSON array on standard input into one on standard output:

    send URL MODE   events into the statuses of their appends
    read MODE       records into events
    post URL        sizes into the statuses of appends of that size

An event is its attributes, and its data as Base64. In the mode `binary`, these clients convert the
headers as docs/reference/http-conventions.md advises. In the mode `unencoded`, they leave that to their SDK.
"""

import importlib
import io
import json
import os
import random
import re
import socket
import subprocess
import sys
import threading
from base64 import b64decode, b64encode
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from urllib.parse import quote, unquote

import httpx
import requests
from cloudevents.core.bindings import http as binding
from cloudevents.core.v1.event import CloudEvent
from httpx_sse import connect_sse

from harness import ROOT, TestCase

CLIENTS = {"Go": [os.environ["GO_CLIENT"]], "JavaScript": ["node", Path(__file__).with_name("client.cjs")]}
VERSION = {"Pyramid-Version": "1"}
RECORDS = "/streams/orders/records"
URL = f"http://127.0.0.1:7410/v1{RECORDS}"
PIECES = ["a", "Z", "0", "/", "%2F", "%20", "%25", "%", "%de", " ", "+", '"', "\\", "&", "?", "#", "é", "☕", "😀", "\u2028", "null"]
LINE_BREAKS = "é a\u0085b\u2028c\u2029d\r\ne"


def generate_events(count):
    generator = random.Random(1)

    def text():
        # The SDK for Go trims attributes.
        return "".join(generator.choices(PIECES, k=generator.randint(1, 5))).strip() or "a"

    def event(number):
        content_type, data = generator.choice([
            ("application/json", json.dumps({text(): [text(), None, number]}).encode()),
            ("application/json", generator.choice([b"0", b"false", b"null"])),
            ("application/vnd.x+json", b'{"a":1}'),
            ("text/plain", text().encode()),
            ("application/octet-stream", text().encode()),
            ("application/octet-stream", b"\xff" + generator.randbytes(8)),
        ])
        attributes = {"specversion": "1.0", "id": str(number), "source": "/" + quote(text(), safe=""), "type": "t",
                      "subject": text(), "extension": text(), "time": "2030-01-31T12:00:00.125Z", "datacontenttype": content_type}
        return {"attributes": attributes, "data": b64encode(data).decode()}

    return [event(number) for number in range(count)]


def content(event):
    """Returns the attributes and the data of an event, as the SDK for Python has them."""
    attributes = event["attributes"]
    return attributes | {"time": datetime.fromisoformat(attributes["time"])}, parse(attributes["datacontenttype"], b64decode(event["data"]))


def parse(content_type, data):
    return json.loads(data) if content_type.endswith("json") else data.decode() if content_type == "text/plain" else data


def value(record):
    return record["value"].encode() if "value" in record else b64decode(record["value_base64"])


def headers(record):
    return {header["name"]: header["value"] for header in record["headers"]}


class ClientTestCase(TestCase):
    def setUp(self):
        super().setUp()
        self.writer = self.start_dev()
        self.pyramid("stream", "create", "orders")

    def client(self, language, inputs, *arguments):
        result = self.run_command(*CLIENTS[language], *arguments, input=json.dumps(inputs))
        self.assertEqual(result.returncode, 0, result.stderr)
        return json.loads(result.stdout)

    def last_records(self, count):
        return [json.loads(line) for line in self.api.get(RECORDS, params={"last": count}).content.splitlines()]


class CloudEvents(ClientTestCase):
    def send(self, language, mode, events):
        if language in CLIENTS:
            return self.client(language, events, "send", URL, mode)
        to_message = binding.to_binary_event if mode == "binary" else binding.to_structured_event

        def to_event(event):
            attributes, data = content(event)
            # Of JSON, the SDK serialises only objects in binary mode, and it omits null in both modes.
            is_raw = data is None or (mode == "binary" and not isinstance(data, dict))
            return CloudEvent(attributes, b64decode(event["data"]) if is_raw else data)

        messages = [to_message(to_event(event)) for event in events]
        return [self.api.post(RECORDS, content=it.body, headers=it.headers).status_code for it in messages]

    def read(self, language, records, mode="binary"):
        if language in CLIENTS:
            return [content(event) for event in self.client(language, records, "read", mode)]
        events = [binding.from_binary_event(binding.HTTPMessage(headers(it), value(it))) for it in records]
        return [(event.get_attributes(), parse(event.get_datacontenttype(), value(it))) for event, it in zip(events, records)]

    def test_each_sdk_reads_what_each_sdk_has_sent(self):
        generated, languages = generate_events(200), ["Python", *CLIENTS]
        for producer in languages:
            for mode in ["binary", "structured"]:
                # In this mode, the SDK for Go sends the data of a +json type as a string.
                is_go_structured = (producer, mode) == ("Go", "structured")
                events = [it for it in generated if not (is_go_structured and "+json" in it["attributes"]["datacontenttype"])]
                self.assertEqual(self.send(producer, mode, events), [200] * len(events), (producer, mode))
                records = self.last_records(len(events))
                for consumer in languages:
                    with self.subTest(producer=producer, mode=mode, consumer=consumer):
                        for received, sent in zip(self.read(consumer, records), events, strict=True):
                            self.assertEqual(received, content(sent))

    def test_unencoded_event_comes_back_or_is_refused(self):
        events = generate_events(200)
        for event in events:
            event["attributes"] |= {"source": "/s", "extension": "reports/q1%2Fq2.pdf"}
        for language in CLIENTS:
            with self.subTest(language):
                statuses = self.send(language, "unencoded", events)
                # fetch itself refuses a header beyond Latin-1.
                self.assertEqual(set(statuses), {200, 400} if language == "Go" else {0, 200, 400})
                stored = [event for event, status in zip(events, statuses) if status == 200]
                for received, sent in zip(self.read(language, self.last_records(len(stored)), "unencoded"), stored, strict=True):
                    self.assertEqual(received, content(sent))


class Conformance(ClientTestCase):
    """The cases of github.com/cloudevents/conformance."""

    SUITE = Path(os.environ["CLOUDEVENTS_CONFORMANCE"])

    def post_cases(self, validity):
        """Yields the id, the events and the response of each case."""
        for file, field, suffix in [("events", "event", ""), ("batches", "batch", "-batch")]:
            cases = json.loads((self.SUITE / f"format/json/{validity}-{file}.json").read_bytes())["tests"]
            self.assertGreater(len(cases), 2)
            for case in cases:
                content_type = {"Content-Type": f"application/cloudevents{suffix}+json"}
                response = self.api.post(RECORDS, content=json.dumps(case[field]), headers=content_type)
                yield case["id"], case.get("batch", [case.get("event")]), response

    def test_invalid_events_are_refused(self):
        self.assertEqual([name for name, _, response in self.post_cases("invalid") if response.status_code != 400], [])
        self.assertEqual(self.last_records(1), [])

    def test_valid_events_come_back(self):
        for name, events, response in self.post_cases("valid"):
            with self.subTest(name):
                self.assertEqual(response.status_code, 200, response.text)
                for record, event in zip(self.last_records(len(events)), events, strict=True):
                    expected = {name: it if isinstance(it, str) else json.dumps(it) for name, it in event.items() if it is not None}
                    self.assertEqual(value(record).decode(), expected.pop("data", ""))
                    received = {name[3:] if name.startswith("ce-") else "datacontenttype": unquote(it) for name, it in headers(record).items()}
                    self.assertEqual(received, expected)

    def test_requests_of_the_http_binding(self):
        feature = (self.SUITE / "features/http-protocol-binding.feature").read_text()
        for scenario in feature.split("Scenario Outline:")[1:]:
            head, body = re.search(r'(?s)POST .*?\n(.*?)\n\n(.*?)"""', scenario).groups()
            for content_type in re.findall(r"\| (application/\S+(?: charset=\S+)?)", scenario.split("Examples:")[1]):
                table = scenario.split("Then the attributes are:")[1].split("And the data")[0].replace("<contentType>", content_type)
                _title, *rows = re.findall(r"\| +(\w+) +\| (.*?) +\|", table)
                sent = dict(re.findall(r"(ce-\w+|Content-Type): (.*)", head.replace("<contentType>", content_type)))
                self.api.post(RECORDS, content=body, headers=sent).raise_for_status()
                [record] = self.last_records(1)
                self.assertEqual(headers(record), {"content-type" if name == "datacontenttype" else f"ce-{name}": it for name, it in rows})
                self.assertEqual(json.loads(value(record)), {"message": "Hello World!"})
        self.assertEqual(len(self.last_records(9)), 4)


class Readers(ClientTestCase):
    def follow(self, url):
        """Starts the npm package eventsource. Returns a function for the lines that it has printed."""
        path = self.directory / f"events-{len(list(self.directory.glob('events-*')))}"
        self.start(*CLIENTS["JavaScript"], "follow", url, stdout=self.enterContext(path.open("w")))
        return lambda: path.read_text().splitlines()

    def test_eventsource_survives_a_break_before_the_first_record(self):
        listener = self.enterContext(socket.create_server(("127.0.0.1", 0)))

        def connect():
            pair = [self.enterContext(listener.accept()[0]), self.enterContext(socket.create_connection(("127.0.0.1", 7410)))]
            for source, sink in [pair, pair[::-1]]:
                threading.Thread(target=copy, args=(source, sink), daemon=True).start()
            return pair[0]

        def copy(source, sink):
            with suppress(OSError):
                while data := source.recv(4096):
                    sink.sendall(data)

        printed = self.follow(URL.replace("7410", str(listener.getsockname()[1])) + "?last=0")
        connection = connect()
        self.until("the read starts", lambda: "start" in printed())
        connection.shutdown(socket.SHUT_RDWR)
        self.api.post(RECORDS, content="during the break").raise_for_status()
        connect()
        self.until("the record arrives", lambda: "during the break" in printed())

    def test_eventsource_survives_an_outage_of_the_writer(self):
        self.pyramid("certificate", "issue", "--identity=app", "--out-dir=tls-app")
        self.pyramid("stream", "grant", "orders", "--read=app")
        self.pyramid("sub", "apply", "work", "--stream=orders", "--attach=app")
        self.start("pyramid-pusher", "--writer=127.0.0.1:7400", "--tls=tls-app", "--store-dir=.pyramid/objects", "--pod-name=p",
                   "--subscriptions=work=1", "--local-listen=127.0.0.1:7511", "--ops-listen=127.0.0.1:7521")
        self.api.post(RECORDS, content="one").raise_for_status()
        before = self.follow(URL.replace("7410", "7511"))
        self.until("the first record arrives", lambda: "one" in before())
        self.writer.kill()
        self.writer.wait()
        during = self.follow(URL.replace("7410", "7511"))
        self.until("the pusher gives up on the Writer", lambda: "UNAVAILABLE" in before() and "UNAVAILABLE" in during())
        self.start_dev()
        self.pyramid("stream", "append", "orders", "two")
        for printed in [before, during]:
            self.until("the second record arrives", lambda: "two" in printed())
            self.assertEqual([line for line in printed() if line in ("one", "two")], ["one", "two"])

    def test_httpx_waits_for_events_with_its_default_timeout(self):
        late = threading.Timer(12, lambda: self.api.post(RECORDS, content=LINE_BREAKS))
        with httpx.Client(headers=VERSION) as client, connect_sse(client, "GET", f"{URL}?max_records=1") as source:
            late.start()
            self.addCleanup(late.cancel)
            start, record = source.iter_sse()
        self.assertEqual((start.event, start.json(), record.json()["value"]), ("start", {"position": start.id}, LINE_BREAKS))

    def test_line_readers_get_whole_records(self):
        self.api.post(RECORDS, content=LINE_BREAKS).raise_for_status()
        readers = {"CLI": self.pyramid("stream", "read", "orders", "--output=json").splitlines()}
        for accept in ["*/*", "text/event-stream"]:
            options = {"params": {"follow": "false"}, "headers": VERSION | {"Accept": accept}}
            readers[f"httpx {accept}"] = httpx.get(URL, **options).iter_lines()
            readers[f"requests {accept}"] = requests.get(URL, **options).iter_lines(decode_unicode=True)
        for name, lines in readers.items():
            with self.subTest(name):
                *_, last = filter(None, lines)
                self.assertEqual(json.loads(last.removeprefix("data: "))["value"], LINE_BREAKS)


class Producers(ClientTestCase):
    def test_oversized_body_gets_its_413(self):
        sizes = [(1 << 20) + 1, (4 << 20) + 1, 64 << 20] * 10
        statuses = {language: self.client(language, sizes, "post", URL) for language in CLIENTS}
        statuses["requests"] = [requests.post(URL, bytes(size), headers=VERSION).status_code for size in sizes]
        statuses["httpx"] = [self.api.post(RECORDS, content=bytes(size)).status_code for size in sizes]
        self.assertEqual({name: set(it) for name, it in statuses.items()}, dict.fromkeys(statuses, {413}))

    def test_generated_client_appends_and_reads(self):
        (self.directory / "config.yaml").write_text("post_hooks: []")
        subprocess.run([sys.executable, "-m", "openapi_python_client", "generate", "--meta=none", "--config=config.yaml",
                        "--path", ROOT / "docs/openapi.yaml", "--output-path=generated"], cwd=self.directory, check=True, stdout=self.log, stderr=self.log)
        sys.path.append(str(self.directory))
        append, read, get_stream = (importlib.import_module(f"generated.api.default.{it}") for it in ["append", "read", "get_stream"])
        from generated import Client, models, types

        common = {"client": self.enterContext(Client("http://127.0.0.1:7410"))}
        start = get_stream.sync("orders", **common).next_
        event = {"specversion": "1.0", "id": "1", "source": "/s", "type": "t", "data": [1]}
        for offset, body in enumerate([
            types.File(io.BytesIO(b"\x00\xff")),
            models.JsonValue.from_dict({"item": "tea"}),
            models.CloudEvent.from_dict(event),
        ]):
            self.assertEqual(append.sync("orders", body=body, **common).first_offset, offset)
        self.assertEqual(append.sync("orders", body=body, if_match=start, **common).reason, "WRONG_OFFSET")
        lines = read.sync("orders", from_=start, **common).splitlines()
        records = [models.Record.from_dict(json.loads(line)).to_dict() for line in lines]
        self.assertEqual([value(it) for it in records], [b"\x00\xff", b'{"item":"tea"}', b"[1]"])
