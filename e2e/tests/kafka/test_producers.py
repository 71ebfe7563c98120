"""Runs six real clients against the port for Kafka producers. `make kafka-test` starts it in a private network."""

import json
import os
import runpy
import shutil
import signal
import subprocess
import tempfile
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from itertools import zip_longest
from threading import Barrier

from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import NewTopic

import harness
import test_kafka
from clients import ClientError, Message, selected_clients
from harness import DEADLINE_SECONDS, RECIPES
from proxy import COMPRESSIONS, Proxy
from test_kafka import bytes_of

# The real broker has the usual port.
PORT = 9094
ADDRESS = f"127.0.0.1:{PORT}"
GUIDE = "produce-with-kafka-clients"
APPEND_RECORDS_MAX = 4096
UNKNOWN_OFFSET = -(2**31)
UNSTORABLE = Message(headers=(("name", b"value"),) * 256)
NULL_HEADER = Message(headers=(("null", None),))
UNNAMED_HEADER = Message(headers=(("", b"value"),))
# These clients refuse a message themselves.
UNSENDABLE = {"kafkajs": NULL_HEADER, "kcat": UNNAMED_HEADER}
UNUSUAL_MESSAGES = [
    Message(b"key", time=1_700_000_000_500),
    Message(b"earlier", time=1),
    Message(None),
    Message(b""),
    Message(b"tombstone", None),
    Message(b"empty", b""),
    Message(b"\x00\xff", b"\xfe\x00\x80"),
    Message(b"k" * 2048),
    Message(b"k" * 2049),
    Message(b"large", b"v" * 900_000),
    Message(headers=(("a", b"1"), ("b", b"\xff"), ("a", b"2"), ("empty", b""), ("größe", b"3"))),
    Message(headers=(("kafka-tombstone", b"1"), ("parked-stream", b"2"), ("pyramid.time", b"3"))),
    NULL_HEADER,
    UNNAMED_HEADER,
]


def setUpModule():
    global clients
    clients = selected_clients(unittest.enterModuleContext(tempfile.NamedTemporaryFile("a")))
    for client in clients:
        unittest.addModuleCleanup(client.kill)


def numbered(count, start=0):
    """Returns messages that shrink even alone, because clients do not compress others."""
    return [Message(b"%d" % number, b"v" * 200) for number in range(start, start + count)]


def content(record, ignored_headers):
    headers = [(it["name"], bytes_of(it, "value")) for it in record["headers"] if it["name"] not in ignored_headers]
    return bytes_of(record, "key") or None, bytes_of(record, "value"), headers


@contextmanager
def producing(client, address=ADDRESS, **options):
    client.open(address, **options)
    with closing(client):
        yield


def for_each_client(test):
    def run(self):
        for client in clients:
            with self.subTest(client.name):
                test(self, client)

    return run


def for_client(name):
    """Runs a test with one client, unless CLIENTS omits it."""

    def decorate(test):
        def run(self):
            test(self, next((it for it in clients if it.name == name), None) or self.skipTest(f"needs {name}"))

        return run

    return decorate


class TestCase(harness.TestCase):
    """Each client has a stream of its name."""

    poll_seconds = 0.1
    dev_flags = [f"--kafka={ADDRESS}"]

    def setUp(self):
        super().setUp()
        self.dev_process = self.start_dev(*self.dev_flags)
        self.pyramid("stream", "create", *(it.name for it in clients))

    def proxy(self):
        return self.enterContext(closing(Proxy(PORT)))

    def assert_same(self, actual, expected):
        """Reports only the first difference, since the lists are long."""
        for index, (left, right) in enumerate(zip_longest(actual, expected)):
            if left != right:
                self.fail(f"item {index}: {left!r:.500} is not {right!r:.500}\n{self.logged()[-2000:]}")

    def assert_stored(self, stream, messages):
        stored = [(bytes_of(it, "key"), bytes_of(it, "value")) for it in self.records(stream)]
        self.assert_same(stored, [(it.key, it.value) for it in messages])

    def wait_logged(self, *parts):
        self.until(f"{parts} is logged", lambda: any(all(it in line for it in parts) for line in self.logged().splitlines()))


class Records(TestCase):
    @classmethod
    def setUpClass(cls):
        broker = test_kafka.Broker(cls.enterClassContext(tempfile.TemporaryDirectory()))
        cls.addClassCleanup(broker.kill)
        test_kafka.results(broker.admin.create_topics([NewTopic(it.name, 1, config={"retention.ms": "-1"}) for it in clients]))

    def imported_from_kafka(self, client, messages):
        """Sends the messages to the real broker, and returns what the import makes of them."""
        to_record = runpy.run_path(RECIPES / "kafka_import.py")["to_record"]
        with closing(Consumer(test_kafka.CLIENT_SETTINGS | {"group.id": "unused", "enable.auto.commit": False,
                                                           "enable.partition.eof": True})) as consumer:
            consumer.assign([TopicPartition(client.name, 0, 0)])
            consumer.poll(DEADLINE_SECONDS)  # Its end shows that the partition is ready, so no retry reorders messages.
            with producing(client, test_kafka.ADDRESS):
                client.send(client.name, messages)
            events = iter(lambda: consumer.poll(DEADLINE_SECONDS), None)
            stored = (it for it in events if not it.error())
            return [to_record(next(stored)) for _ in messages]

    @for_each_client
    def test_defaults_store_what_kafka_stores(self, client):
        messages = [it for it in UNUSUAL_MESSAGES if it != UNSENDABLE.get(client.name)]
        expected = self.imported_from_kafka(client, messages)
        start_ms = time.time_ns() // 10**6
        with producing(client):
            self.assert_same(client.send(client.name, messages), range(len(expected)))
        records = self.records(client.name)
        ignored = []
        if client.name == "kcat":
            ignored = ["kafka-time-ms"]
            for record in records:
                self.assertTrue(start_ms <= int(bytes_of(record["headers"][0], "value")) <= time.time() * 1000)
        self.assert_same([content(it, ignored) for it in records], [content(it, [*ignored, "kafka-offset"]) for it in expected])


class Settings(TestCase):
    def send(self, client, messages, **options):
        """Returns the acknowledged offsets, and the batches that were sent."""
        proxy = self.proxy()
        with producing(client, proxy.address, **options):
            return client.send(client.name, messages), proxy.batches

    @for_each_client
    def test_defaults_are_not_downgraded(self, client):
        _, batches = self.send(client, numbered(10))
        is_idempotent = client.name in ["java", "franz-go"]
        compression = "snappy" if client.name == "franz-go" else "none"
        acks = 1 if client.name == "sarama" else -1
        self.assertEqual({(it.acks, it.compression, it.producer_id >= 0) for it in batches}, {(acks, compression, is_idempotent)})

    @for_each_client
    def test_each_compression_is_sent_and_decoded(self, client):
        sent = []
        # kafkajs needs plugins for the others.
        for compression in ["gzip"] if client.name == "kafkajs" else COMPRESSIONS[1:]:
            # The last message spans several blocks of each format.
            messages = [*numbered(100, len(sent)), Message(b"blocks", b"".join(b"%20d" % it for it in range(15_000)))]
            _, batches = self.send(client, messages, compression=compression)
            self.assertEqual({it.compression for it in batches}, {compression})
            sent += messages
        self.assert_stored(client.name, sent)

    @for_each_client
    def test_each_acks_stores_the_records(self, client):
        for start, acks in [(0, -1), (100, 1), (200, 0)]:
            offsets, batches = self.send(client, numbered(100, start), acks=acks)
            if acks:
                self.assert_same(offsets, range(start, start + 100))
            else:
                self.until("the records are stored", lambda: len(self.records(client.name)) >= 300)
            self.assertEqual({it.acks for it in batches}, {acks})
        self.assert_stored(client.name, numbered(300))

    @for_each_client
    def test_batch_may_be_larger_than_an_append(self, client):
        messages = [Message(b"%d" % number) for number in range(10_000)]
        offsets, batches = self.send(client, messages, large=True)
        self.assertGreater(max(it.records for it in batches), APPEND_RECORDS_MAX)
        self.assert_same(offsets, range(len(messages)))
        self.assert_stored(client.name, messages)

    @for_each_client
    def test_unknown_offset_stays_negative(self, client):
        proxy = self.proxy()
        proxy.offset = UNKNOWN_OFFSET
        with producing(client, proxy.address, large=True):
            offsets = client.send(client.name, [Message()] * 10_000)
        self.assert_same([it < 0 for it in offsets], [True] * 10_000)


class Protocol(TestCase):
    dev_flags = ["--expose", f"--kafka=0.0.0.0:{PORT}"]

    @for_client("franz-go")
    def test_every_version_of_every_call_is_well_formed(self, client):
        client.call("versions", ADDRESS, topic=client.name)

    @for_client("kcat")
    def test_client_is_sent_to_the_address_that_it_has_reached(self, client):
        for address in [ADDRESS, f"127.0.0.2:{PORT}"]:
            self.assertIn(f"broker 0 at {address}", self.run_command("kcat", "-L", "-b", address).stdout)

    @for_client("sarama")
    def test_epochs_of_a_producer_share_one_place(self, client):
        proxy = self.proxy()
        with producing(client, proxy.address, idempotent=True):
            for _ in range(3):
                self.assertRaises(ClientError, client.send, client.name, [UNSTORABLE])
            self.assertEqual(client.send(client.name, numbered(1)), [0])
        self.assertEqual([it.epoch for it in proxy.batches], [0, 1, 2, 3])
        info = self.run_command("pyramid", "stream", "info", client.name, "--output=json").stdout
        self.assertEqual(json.loads(info)["producer_count"], 1)


class Refusals(TestCase):
    """The patterns match no timeout, so a client that retries until it gives up fails a test."""

    def assert_refused(self, client, command, error, reason, topic=None):
        if client.name == "kafkajs" and command in ["subscribe", "transact"]:
            error = "Failed to find group coordinator"  # It only logs the cause.
        with self.assertRaisesRegex(ClientError, f"(?i){error}|{reason}"):
            client.call(command, ADDRESS, topic=topic or client.name)
        self.wait_logged(reason, GUIDE)

    @for_each_client
    def test_consumer_in_a_group_fails(self, client):
        self.assert_refused(client, "subscribe", "authoriz", "consumers are not supported")

    @for_each_client
    def test_consumer_without_a_group_fails(self, client):
        if client.name != "kafkajs":  # It always needs a group.
            self.assert_refused(client, "assign", "authoriz", "consumers are not supported")

    @for_each_client
    def test_transaction_fails(self, client):
        self.assert_refused(client, "transact", "authoriz", "transactions are not supported")

    @for_each_client
    def test_topics_are_not_created_or_deleted(self, client):
        if client.name != "kcat":  # It has no such commands.
            self.assert_refused(client, "create", "policy", "topics cannot be created or deleted", topic="new")
            self.assert_refused(client, "delete", "policy", "topics cannot be created or deleted")
            self.assertEqual([self.api.get(f"/streams/{it}").status_code for it in ["new", client.name]], [404, 200])

    @for_each_client
    def test_unstorable_record_fails_and_is_logged(self, client):
        with producing(client):
            with self.assertRaisesRegex(ClientError, "(?i)valid"):
                client.send(client.name, [UNSTORABLE])
            client.send(client.name, numbered(1))
        self.wait_logged("refused a Kafka request", client.name, "headers")
        self.assert_stored(client.name, numbered(1))


class Kills(TestCase):
    dev_flags = ["--replicas=3"]

    def start_pusher(self):
        writers = ",".join(f"127.0.0.1:{port}" for port in [7400, 7500, 7600])
        self.pusher = self.start("pyramid-pusher", f"--writer={writers}", "--tls=.pyramid/tls/pusher", "--subscriptions=idle",
                                 "--local-listen=127.0.0.1:0", f"--kafka={ADDRESS}", stdout=subprocess.PIPE)
        self.assertRegex(self.pusher.stdout.readline(), b"^ready", self.logged())

    def restart_pusher(self):
        self.pusher.kill()
        self.pusher.wait()
        self.start_pusher()

    def healthy_leader(self):
        """Returns the leader's process id, if both followers have its log."""
        replicas = map(json.loads, self.run_command("pyramid", "replica", "list", "--output=json").stdout.splitlines())
        current = [it for it in replicas if it.get("role") in ["leader", "follower"] and it.get("lag_entries") == 0]
        return len(current) == 3 and next((it["pid"] for it in current if it["role"] == "leader"), None)

    def kill_leader(self):
        os.kill(self.until("the replicas are healthy", self.healthy_leader), signal.SIGKILL)

    def test_idempotent_producers_are_exact(self):
        # After a kill, the replicas would keep their ports for a moment.
        self.addCleanup(self.dev_process.wait)
        self.addCleanup(self.dev_process.terminate)
        # A pusher outside Kubernetes needs a subscription.
        self.pyramid("stream", "create", "empty")
        self.pyramid("sub", "apply", "idle", "--stream=empty", "--attach=pusher")
        self.start_pusher()
        proxies = [self.proxy() for _ in clients]
        for client, proxy in zip(clients, proxies):
            self.enterContext(producing(client, proxy.address, idempotent=True))
        sent = []
        for moment, fault in [("response", self.restart_pusher), ("response", self.kill_leader), ("request", self.kill_leader)]:
            self.until("the replicas are healthy", self.healthy_leader)
            # The fault happens when every client waits for an acknowledgement.
            barrier = Barrier(len(clients), fault, DEADLINE_SECONDS)
            for proxy in proxies:
                proxy.batches.clear()
                proxy.faults[moment] = barrier.wait
            messages = [Message(b"%d" % number) for number in range(len(sent), len(sent) + APPEND_RECORDS_MAX + 100)]
            with ThreadPoolExecutor(len(clients)) as pool:
                sends = [pool.submit(it.send, it.name, messages) for it in clients]
            self.assertFalse(barrier.broken, ([it.exception() for it in sends], self.logged()[-3000:]))
            for client, proxy, send in zip(clients, proxies, sends):
                with self.subTest(client.name, fault=fault.__name__, moment=moment):
                    self.assert_same(send.result(), range(len(sent), len(sent) + len(messages)))
                    if moment == "response":
                        self.assertGreater(proxy.batches.count(proxy.batches[0]), 1, "the batch was not sent again")
            sent += messages
        for client in clients:
            with self.subTest(client.name):
                self.assert_stored(client.name, sent)


class Recovery(TestCase):
    """Shows how idempotent producers react. The kcat of these tests does not outlive a send."""

    # Only a drain archives the log, so a recovery loses everything after it.
    dev_flags = [*TestCase.dev_flags, "--archive-interval=10m"]

    def archive(self):
        self.pyramid("drain")
        self.pyramid("drain", "--undo")

    def recover(self):
        self.dev_process.kill()
        self.dev_process.wait()
        (self.directory / ".pyramid/identity").unlink()
        for name in ["wal", "checkpoint"]:
            shutil.rmtree(self.directory / ".pyramid" / name, ignore_errors=True)
        self.pyramid("recover", "--take-over", "--allow-loss", "--segment-bytes=16MiB")
        self.start_dev(*self.dev_flags)

    def assert_reactions(self, kept, errors, franz_go_options):
        """The clients in `errors` must report one, and the others must continue after the gap."""
        producers = [it for it in clients if it.name != "kcat"]
        for client in producers:
            self.enterContext(producing(client, idempotent=True, **(franz_go_options if client.name == "franz-go" else {})))
            if kept:
                client.send(client.name, kept)
        self.archive()
        for client in producers:
            client.send(client.name, [Message(b"lost")])
        self.recover()
        later = [Message(b"later")]
        for client in producers:
            with self.subTest(client.name):
                if client.name in errors:
                    self.assertRaisesRegex(ClientError, errors[client.name], client.send, client.name, later)
                    self.assert_stored(client.name, kept)
                else:
                    self.assertEqual(client.send(client.name, later), [len(kept)])
                    self.assert_stored(client.name, kept + later)
                self.wait_logged("refused a Kafka request", client.name, "a recovery")

    def test_loss_of_the_last_records(self):
        errors = {"librdkafka": "(?i)fatal|out of order", "kafkajs": "out of order", "sarama": "out of order"}
        self.assert_reactions(numbered(3), errors, {})

    def test_loss_of_the_whole_producer(self):
        errors = {"franz-go": "UNKNOWN_PRODUCER_ID", "kafkajs": "producer metadata", "sarama": "producer metadata"}
        self.assert_reactions([], errors, {"stop_on_loss": True})
