"""Runs the import against one real Kafka broker. `make kafka-test` starts it in a private network."""

import ctypes
import os
import re
import signal
import subprocess
import sys
import tempfile
import unittest
from base64 import b64decode
from hashlib import sha256
from pathlib import Path
from urllib.parse import unquote_to_bytes

from confluent_kafka import OFFSET_END, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic, OffsetSpec

import test_cursors
from harness import DEADLINE_SECONDS, RECIPES, TestCase

ADDRESS = "127.0.0.1:9092"
CLIENT_SETTINGS = {"bootstrap.servers": ADDRESS, "log_level": 0}
# Without idempotence, a retry at a new partition could reorder the messages.
PRODUCER_SETTINGS = CLIENT_SETTINGS | {"enable.idempotence": True, "message.max.bytes": 8 << 20}
BROKER_SETTINGS = f"""
node.id=0
process.roles=broker,controller
listeners=PLAINTEXT://{ADDRESS},CONTROLLER://127.0.0.1:9093
controller.listener.names=CONTROLLER
controller.quorum.voters=0@127.0.0.1:9093
log.dirs=data
# The internal topics must fit on one broker.
offsets.topic.num.partitions=1
offsets.topic.replication.factor=1
transaction.state.log.num.partitions=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
"""


class Broker:
    def __init__(self, directory):
        self.directory = Path(directory)
        self.java = ["java", "-Xmx512M", "-XX:TieredStopAtLevel=1", "-cp", f"{os.environ['KAFKA']}/*"]
        (self.directory / "server.properties").write_text(BROKER_SETTINGS)
        command = [*self.java, "kafka.tools.StorageTool", "format", "-t", "cHlyYW1pZC1pbXBvcnRlcg", "-c", "server.properties"]
        formatted = subprocess.run(command, cwd=directory, capture_output=True, text=True)
        if formatted.returncode:
            raise RuntimeError(formatted.stdout + formatted.stderr)
        self.start()

    def start(self):
        with open(self.directory / "log", "a") as log:
            command = [*self.java, "kafka.Kafka", "server.properties"]
            self.process = subprocess.Popen(command, cwd=self.directory, stdout=log, stderr=log)
        self.admin = AdminClient(CLIENT_SETTINGS)
        try:
            self.admin.list_topics(timeout=DEADLINE_SECONDS)
        except KafkaException as error:
            self.kill()
            raise RuntimeError((self.directory / "log").read_text()[-3000:]) from error

    def kill(self):
        self.process.kill()
        self.process.wait()

    def first_segment(self, topic, partition):
        return self.directory / f"data/{topic}-{partition}/{0:020}.log"


def setUpModule():
    global broker
    broker = Broker(unittest.enterModuleContext(tempfile.TemporaryDirectory()))
    unittest.addModuleCleanup(broker.kill)


def results(futures):
    return [future.result(DEADLINE_SECONDS) for future in futures.values()]


def bytes_of(item, field):
    """Returns a field of a record or header in either of its forms, or None."""
    if f"{field}_base64" in item:
        return b64decode(item[f"{field}_base64"])
    if f"{field}_encoded" in item:
        return unquote_to_bytes(item[f"{field}_encoded"])
    return item[field].encode() if field in item else None


def invalid_header_name():
    """Returns a string that the producer sends as invalid UTF-8, which its API has no other way to do."""
    name = "-".join(["not", "text"])
    buffer_of = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object)(("PyUnicode_AsUTF8", ctypes.pythonapi))
    ctypes.memset(buffer_of(name), 0xFF, 1)
    return name


class Faults(test_cursors.KafkaImport):
    def start_kafka(self):
        results(broker.admin.create_topics([NewTopic("orders", 4)]))
        return Producer(PRODUCER_SETTINGS), ""


class Topics(TestCase):
    """Each test runs the unchanged program, on a topic of its own."""

    def setUp(self):
        super().setUp()
        self.topic = self.id().rpartition(".")[2]
        self.start_dev()
        self.pyramid("stream", "create", "copy")

    def create_topic(self, partitions=1, config=None):
        results(broker.admin.create_topics([NewTopic(self.topic, partitions, config=config or {})]))
        self.wait_for_ends([0] * partitions)

    def wait_for_ends(self, expected):
        def has_them():
            request = {TopicPartition(self.topic, number): OffsetSpec.latest() for number in range(len(expected))}
            admin = AdminClient(CLIENT_SETTINGS)  # An older client has cached the number of partitions.
            try:
                return [it.offset for it in results(admin.list_offsets(request))] == expected
            except KafkaException:
                return False

        self.until(f"the partitions end at {expected}", has_them)

    def produce(self, messages, producer=None):
        if producer is None:
            producer = Producer(PRODUCER_SETTINGS)
        errors = []
        for message in messages:
            producer.produce(self.topic, **message, on_delivery=lambda error, _: errors.append(error))
        producer.flush(DEADLINE_SECONDS)
        self.assertEqual(errors, [None] * len(messages))

    def send(self, values, partition=0, producer=None):
        self.produce([{"value": value, "partition": partition} for value in values], producer)

    def delete_messages(self, partition=0):
        results(broker.admin.delete_records([TopicPartition(self.topic, partition, OFFSET_END)]))

    def start_import(self, **options):
        return self.start(sys.executable, RECIPES / "kafka_import.py", ADDRESS, self.topic, "copy", **options)

    def cursor_offset(self, partition):
        response = self.api.post("/streams/copy/records", headers={"Pyramid-Cursor": f"{self.topic}/{partition}"})
        value = response.json()["cursor_value"] or ""
        # A value that was set by hand does not show that the program has run.
        return int(value.split(":")[0]) if ":" in value else None

    def wait_for_cursors(self, program, expected):
        def has_them():
            self.assertIsNone(program.poll(), self.logged())
            return [self.cursor_offset(number) for number in range(len(expected))] == expected

        self.until(f"the cursors are at {expected}", has_them)

    def import_up_to(self, offsets):
        program = self.start_import()
        self.wait_for_cursors(program, offsets)
        program.kill()
        program.wait()

    def assert_stops(self, problem, program=None):
        """Returns the error output of the program, or of a new one."""
        program = program or self.start_import(stderr=subprocess.PIPE)
        output = program.communicate(timeout=DEADLINE_SECONDS)[1].decode()
        self.assertIn(problem, output)
        self.assertEqual(program.returncode, 1, output)
        return output

    def follow_advice(self, output):
        for command in re.findall(r"^  pyramid (.*)$", output, re.MULTILINE):
            self.pyramid(*command.split(), "--yes")

    def values(self):
        return "".join(record["value"] for record in self.records("copy"))

    def test_nothing_of_a_message_is_lost(self):
        binary = bytes(range(256))
        longest_key = b"k" * 2048
        long_key = b"k" * 2049
        trace = [("trace", b"at Shop.sell\n" * 4000)]
        repeated = [("retry", b"%d" % number) for number in range(254)]
        reserved = [(name, b"x") for name in ["", "kafka-tombstone", "parked-position", "pyramid.time"]]
        # Each row has the key, value and headers of a message, and then those of its record.
        rows = [
            ((binary, binary, [("é", binary)]), (binary, binary, [("é", binary)])),
            ((None, b"", []), (None, b"", [])),
            ((b"k", None, []), (b"k", b"", [("kafka-tombstone", b"")])),
            ((b"", b"v", []), (None, b"v", [("kafka-key", b"")])),
            ((longest_key, b"v", trace), (longest_key, b"v", trace)),
            ((long_key, b"v", []), (sha256(long_key).hexdigest().encode(), b"v", [("kafka-key", long_key)])),
            ((None, b"v", repeated), (None, b"v", repeated)),
            ((None, b"v", [("a", None), ("a", b"")]), (None, b"v", [("kafka-null-a", b""), ("a", b"")])),
            ((None, b"v", reserved), (None, b"v", [(f"kafka-header-{name}", b"x") for name, _ in reserved])),
        ]
        self.create_topic(config={"retention.ms": "-1"})
        self.produce([{"key": key, "value": value, "headers": headers, "timestamp": 7} for (key, value, headers), _ in rows])
        self.import_up_to([len(rows)])
        for record, (_, (key, value, headers)) in zip(self.records("copy"), rows, strict=True):
            origin = [("kafka-offset", b"0:%d" % record["offset"]), ("kafka-time-ms", b"7")]
            self.assertEqual([(it["name"], bytes_of(it, "value")) for it in record["headers"]], origin + headers)
            self.assertEqual([bytes_of(record, "key"), bytes_of(record, "value")], [key, value])

    def test_backlog_exceeds_the_limits_of_an_append(self):
        values = [f"{number:25000}" for number in range(100)] + ["x" * 1_000_000] * 3 + ["y"] * 5000
        self.create_topic()
        self.send(values)
        self.import_up_to([len(values)])
        self.assertTrue(self.values() == "".join(values))

    def test_invalid_message_is_named_and_can_be_left_out(self):
        self.create_topic(config={"max.message.bytes": str(8 << 20)})
        self.send(["a", "b", "x" * (1 << 20), "c", "x" * (5 << 20)])
        self.produce([{"value": "d"}, {"value": "x", "headers": [("h", b"")] * 255}, {"value": "e"}])
        self.produce([{"value": "x", "headers": [(invalid_header_name(), b"")]}, {"value": "f"}])
        for offset, copied in [(2, "ab"), (4, "abc"), (6, "abcd"), (8, "abcde")]:
            problem = f"topic {self.topic}, partition 0: cannot copy offset {offset}: "
            self.assert_stops(problem)
            self.assertEqual(self.values(), copied)
            self.follow_advice(self.assert_stops(problem))
        self.import_up_to([10])
        self.assertEqual(self.values(), "abcdef")

    def test_new_import_starts_at_the_oldest_message(self):
        self.create_topic(2)
        for partition in range(2):
            self.send("xx", partition)
            self.delete_messages(partition)
        self.send("a", 1)
        self.import_up_to([2, 3])
        self.assertEqual(self.values(), "a")

    def test_gaps_in_used_empty_and_added_partitions(self):
        self.create_topic(2)
        self.send("ab")
        self.import_up_to([2, 0])
        results(broker.admin.create_partitions([NewPartitions(self.topic, 3)]))
        self.wait_for_ends([2, 0, 0])
        for partition in range(3):
            self.send("x", partition)
            self.delete_messages(partition)
            self.send("c", partition)
        for partition, offset in enumerate([2, 0, 0]):
            output = self.assert_stops(f"partition {partition}: Kafka deleted offsets {offset} to {offset} ")
        self.assertEqual(self.values(), "ab")
        self.follow_advice(output)
        self.import_up_to([4, 2, 2])
        self.assertEqual(self.values(), "abccc")

    def test_running_import_follows_an_added_partition(self):
        self.create_topic()
        program = self.start_import()
        self.wait_for_cursors(program, [0])
        results(broker.admin.create_partitions([NewPartitions(self.topic, 2)]))
        self.wait_for_ends([0, 0])
        self.send("a", 1)
        self.send("a", 0)
        self.wait_for_cursors(program, [1, 1])
        self.assertEqual(self.values(), "aa")

    def test_running_import_notices_a_gap(self):
        self.create_topic()
        program = self.start_import(stderr=subprocess.PIPE)
        self.send("a")
        self.wait_for_cursors(program, [1])
        program.send_signal(signal.SIGSTOP)
        # A fetch that is already waiting returns at most one of these.
        self.send(["x" * 900_000] * 3)
        self.delete_messages()
        program.send_signal(signal.SIGCONT)
        self.assert_stops(" to 3 before they were copied", program)

    def test_transactions_leave_no_gap(self):
        self.create_topic()
        producer = Producer(PRODUCER_SETTINGS | {"transactional.id": "shop", "transaction.timeout.ms": 900_000})
        producer.init_transactions(DEADLINE_SECONDS)
        self.send("a")
        producer.begin_transaction()
        self.send("bc", producer=producer)
        self.import_up_to([1])
        producer.commit_transaction(DEADLINE_SECONDS)
        self.import_up_to([4])
        producer.begin_transaction()
        self.send("xx", producer=producer)
        producer.abort_transaction(DEADLINE_SECONDS)
        self.import_up_to([7])
        self.delete_messages()
        self.send("d")
        self.import_up_to([8])
        self.assertEqual(self.values(), "abcd")

    def test_compaction_leaves_no_gap(self):
        self.create_topic(config={"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0"})
        self.produce([{"key": "k", "value": "a", "timestamp": 1}])
        self.import_up_to([1])
        self.produce([{"key": "k", "value": value, "timestamp": 1} for value in ["replaced", "b"]])
        # The current time starts a new segment, so that Kafka can compact the first one.
        self.produce([{"key": "other", "value": "c"}])

        def is_compacted():
            try:
                return b"replaced" not in broker.first_segment(self.topic, 0).read_bytes()
            except FileNotFoundError:
                return False

        self.until("the topic is compacted", is_compacted)
        self.import_up_to([4])
        self.assertEqual(self.values(), "abc")

    def test_recreated_topic_stops_the_import(self):
        self.create_topic(2)
        self.send("abc")
        program = self.start_import(stderr=subprocess.PIPE)
        self.wait_for_cursors(program, [3, 0])
        program.send_signal(signal.SIGSTOP)
        results(broker.admin.delete_topics([self.topic]))
        self.create_topic(2)
        self.send("defgh")
        program.send_signal(signal.SIGCONT)
        self.assert_stops(f"topic {self.topic}", program)
        self.follow_advice(self.assert_stops("the cursor belongs to another topic of this name"))
        self.import_up_to([5, 0])
        self.assertEqual(self.values(), "abcdefgh")

    def test_truncated_partition_stops_the_import(self):
        self.create_topic()
        self.send("a")
        segment = broker.first_segment(self.topic, 0)
        synced_bytes = segment.stat().st_size
        self.send("b")
        self.import_up_to([2])
        broker.kill()
        os.truncate(segment, synced_bytes)
        broker.start()
        self.wait_for_ends([1])
        self.assert_stops("it ends at offset 1, but the cursor is at 2")
        self.send("cd")
        output = self.assert_stops("offset 1 now holds another message")
        self.follow_advice(output.replace("OFFSET", "1"))
        self.import_up_to([3])
        self.assertEqual(self.values(), "abcd")

    def test_two_copies_write_once_and_replace_each_other(self):
        self.create_topic()
        programs = [self.start_import(), self.start_import()]
        sent = []

        def send_one():
            sent.append(f"{len(sent)},")
            self.send(sent[-1:])

        def has_conflict():
            send_one()
            return "not at the expected value" in self.logged()

        self.until("the copies have competed", has_conflict)
        for frozen, running in [programs, reversed(programs)]:
            frozen.send_signal(signal.SIGSTOP)
            send_one()
            self.wait_for_cursors(running, [len(sent)])
            frozen.send_signal(signal.SIGCONT)
        self.assertEqual(self.values(), "".join(sent))

    def test_missing_topic_is_not_created(self):
        self.assert_stops("UNKNOWN_TOPIC_OR_PART")
        self.assertNotIn(self.topic, broker.admin.list_topics(timeout=DEADLINE_SECONDS).topics)
