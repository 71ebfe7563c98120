"""Runs the code blocks of the guide for sinks, with a real ClickHouse and Benthos. `make clients-test` starts it in a private network."""

import json
import os
import re
import shlex
import shutil
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx

from harness import TestCase, page_section

GUIDE = page_section("docs/guides/receive-webhooks.md", "Deliver batches to a sink")
CREATE, DEV, APPEND, QUERY, READ_PARKED, ERASE, MANIFESTS, BENTHOS_CONFIG, BENTHOS_DEV, BENTHOS_START = re.findall(r"(?s)```\w+\n(.*?)```", GUIDE)
CLICKHOUSE_SETTINGS = """<yandex>
  <logger><console>1</console><level>fatal</level></logger>
  <listen_host>127.0.0.1</listen_host>
  <http_port>8123</http_port>
  <path>./clickhouse/</path>
  <mark_cache_size>1000000</mark_cache_size>
  <profiles><default/></profiles>
  <quotas><default/></quotas>
  <users>
    <default><password/><profile>default</profile><quota>default</quota><networks><ip>127.0.0.1</ip></networks></default>
  </users>
</yandex>"""


def orders(numbers):
    return "".join(f'{{"cents": {number}}}\n' for number in numbers)


class ClickHouse(TestCase):
    poll_seconds = 0.1

    def setUp(self):
        super().setUp()
        (self.directory / "config.xml").write_text(CLICKHOUSE_SETTINGS)
        self.start_clickhouse()
        self.assertEqual(self.shell(CREATE), "")

    def start_clickhouse(self):
        def is_ready():
            with suppress(httpx.TransportError):
                return httpx.get("http://127.0.0.1:8123/ping").is_success

        program = shutil.which("clickhouse-server", path=f"{os.environ['PATH']}:/usr/sbin")
        self.assertTrue(program, "ClickHouse is missing (on Debian: apt-get install clickhouse-server)")
        self.clickhouse = self.start(program, "--config-file=config.xml")
        self.until("ClickHouse is ready", is_ready)

    def shell(self, commands):
        result = self.run_command("bash", "-euc", commands)
        self.assertEqual(result.returncode, 0, result)
        return result.stdout

    def totals(self):
        self.wait_applied("orders")
        return [int(it) for it in self.shell(QUERY).split()]

    def test_invalid_record_is_parked_and_the_others_are_stored(self):
        self.start_dev(*shlex.split(DEV.replace("\\\n", ""))[2:])
        self.shell(APPEND)
        self.assertEqual(self.totals(), [2, 650])
        self.assertEqual(self.shell(READ_PARKED), '{"cents":"free"}\n')

    def test_deletion_event_is_stored_and_deletes_its_key(self):
        self.start_dev(*shlex.split(DEV.replace("\\\n", ""))[2:])
        people = ["o'hara %5C 100%25", "zoë"]
        self.pyramid("stream", "append", "orders", input=orders([1]))
        for key in [*people, "bob"]:
            self.pyramid("stream", "append", "orders", f"--key={key}", '{"cents":20}')
        self.assertEqual(self.shell(ERASE), "")
        for key in people:
            self.pyramid("stream", "append", "orders", f"--key={key}", "")
        self.assertEqual(self.totals(), [6, 61])
        self.assertEqual(self.shell(ERASE), "")
        self.until("only the others are left", lambda: self.totals() == [2, 21])
        self.assertEqual(self.shell(READ_PARKED), "")

        # The line of a binary value has no `value` either.
        self.import_records("orders", [{"key": "bob", "value_base64": "/w=="}])
        self.assertEqual(self.totals(), [2, 21])
        self.assertEqual([it["key"] for it in self.records("clickhouse-parked")], ["bob"])

    def test_nothing_is_missing_after_kills(self):
        def start_dev():
            return self.start_dev("-f", "sink.yaml")

        (self.directory / "sink.yaml").write_text(MANIFESTS)
        dev = start_dev()
        count = 0
        for _ in range(3):
            # The first kill follows acknowledgements, and the second usually interrupts the delivery.
            for waits in [True, False]:
                self.pyramid("stream", "append", "orders", input=orders(range(count, count + 10_000)))
                count += 10_000
                if waits:
                    self.wait_applied("orders")
                self.clickhouse.kill()
                self.clickhouse.wait()
                self.start_clickhouse()
            dev.kill()
            dev.wait()
            dev = start_dev()
        self.assertEqual(self.totals(), [count, sum(range(count))])
        self.pyramid("sub", "replay", "clickhouse", f"--from={count - 100}", "--yes")
        self.pyramid("stream", "append", "orders", input=orders([count]))
        self.assertEqual(self.totals(), [count + 1, sum(range(count + 1))])
        self.assertEqual(self.shell(READ_PARKED), "")


class Benthos(TestCase):
    poll_seconds = 0.1

    def test_bad_record_is_set_aside_and_faults_lose_nothing(self):
        stored, is_down, refused = set(), threading.Event(), threading.Event()

        class Store(BaseHTTPRequestHandler):
            def do_POST(self):
                line = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                is_refused = is_down.is_set()
                refused.set() if is_refused else stored.add(json.loads(line["value"])["cents"] if line["value"] else line["key"])
                self.send_response(503 if is_refused else 204)
                self.end_headers()

            def log_message(self, *_):
                """A request is not worth a line."""

        store = self.enterContext(ThreadingHTTPServer(("127.0.0.1", 8090), Store))
        threading.Thread(target=store.serve_forever).start()
        self.addCleanup(store.shutdown)
        (self.directory / "benthos.yaml").write_text(BENTHOS_CONFIG)
        self.start_dev(*shlex.split(BENTHOS_DEV)[2:])
        create, run = (shlex.split(line)[1:] for line in BENTHOS_START.splitlines())
        self.pyramid(*create)
        benthos = self.start(os.environ["BENTHOS"], *run)
        self.pyramid("stream", "append", "orders", input=orders(range(50)) + "tea\n" + orders(range(50, 100)))
        self.pyramid("stream", "append", "orders", "--key=a b+c", '{"cents":"free"}')
        self.pyramid("stream", "append", "orders", "--key=erased", "")
        self.pyramid("stream", "append", "orders", "")
        self.wait_applied("orders")
        self.assertEqual(stored, {*range(100), "erased"})

        is_down.set()
        self.pyramid("stream", "append", "orders", input=orders(range(100, 200)))
        self.until("the outage has begun", refused.is_set)
        benthos.kill()
        benthos.wait()
        self.start(os.environ["BENTHOS"], *run)
        is_down.clear()
        self.wait_applied("orders")
        self.assertEqual(stored, {*range(200), "erased"})
        rejected = {(it["key"], json.loads(it["value"])["value"]) for it in self.records("benthos-rejected")}
        self.assertEqual(rejected, {("none", "tea"), ("none", ""), ("a b+c", '{"cents":"free"}')})


class Rate(TestCase):
    """ClickHouse flushes each insert at once, so this sink is a stand-in."""

    def test_sink_that_flushes_once_a_second_gets_everything(self):
        count = 30_000
        offsets = set()
        arrivals = []

        class Sink(BaseHTTPRequestHandler):
            def do_POST(self):
                arrivals.append(time.monotonic())
                lines = self.rfile.read(int(self.headers["Content-Length"])).splitlines()
                offsets.update(json.loads(it)["offset"] for it in lines)
                time.sleep(1 - time.monotonic() % 1)
                self.send_response(204)
                self.end_headers()

            def log_message(self, *_):
                """A request is not worth a line."""

        sink = self.enterContext(ThreadingHTTPServer(("127.0.0.1", 0), Sink))
        threading.Thread(target=sink.serve_forever).start()
        self.addCleanup(sink.shutdown)
        self.start_dev("--at-least-once", "--batch", f"--subscribe=orders=http://127.0.0.1:{sink.server_port}/")
        self.pyramid("stream", "append", "orders", input=orders(range(count)))
        self.wait_applied("orders")
        rate = count / (time.monotonic() - arrivals[0])
        self.assertTrue(offsets == set(range(count)))
        print(f"\none shard delivered {rate:.0f} records/s in {len(arrivals)} requests to a sink that flushes once a second")
