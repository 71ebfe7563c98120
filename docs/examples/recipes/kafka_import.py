"""Copies all partitions of a Kafka topic to one stream, exactly once, and then follows the topic.

Usage: kafka_import.py BROKERS TOPIC STREAM

Each partition has a cursor in the stream, which moves in one step with the records. Nothing is
stored in Kafka. See docs/guides/import-from-kafka.md.
"""

import json
import os
import sys
import time
from base64 import b64encode
from collections import defaultdict
from dataclasses import dataclass, replace
from hashlib import sha256
from urllib.parse import quote
from zlib import crc32

import httpx
from confluent_kafka import Consumer, KafkaError, KafkaException, TopicCollection, TopicPartition
from confluent_kafka.admin import AdminClient

# Add your settings for TLS or SASL here.
KAFKA_SETTINGS = {}
PUSHER = os.environ.get("PYRAMID_PUSHER", "http://127.0.0.1:7410")

KEY_BYTES_MAX = 2048
RESERVED_HEADER_PREFIXES = ("kafka-", "parked-", "pyramid.")

# A batch ends at the first of these. With one more record of 1 MiB, it still fits an append.
BATCH_BYTES = 512 << 10
BATCH_MESSAGES = 1000
BATCH_SECONDS = 0.1
# The cursors are read again this often, so that an idle import also notices a recovery of Pyramid.
ROUND_SECONDS = 30
RETRY_SECONDS = 2
TIMEOUT_SECONDS = 60


class RetryableError(Exception):
    """The import can continue from the stored cursors."""


class InvalidRecordError(Exception):
    """A message cannot become a record. Nothing of its batch was written."""


class FatalError(Exception):
    """The import cannot continue without an administrator."""


@dataclass(frozen=True)
class Topic:
    id: str
    partitions: range


@dataclass(frozen=True)
class Progress:
    """The value of a partition's cursor. One that is set by hand has only the offset."""

    next_offset: int
    topic_id: str = ""
    # The fingerprint of the last copied message. Transaction markers may lie after that message.
    last_message: str = ""

    @classmethod
    def parse(cls, value):
        next_offset, *rest = value.split(":")
        return cls(int(next_offset), *rest)

    def __str__(self):
        return f"{self.next_offset}:{self.topic_id}:{self.last_message}".rstrip(":")

    def start_offset(self):
        """Returns where to start reading: at the last copied message, in order to compare it."""
        return int(self.last_message.split("-")[0]) if self.last_message else self.next_offset


def fingerprint(message):
    """Returns OFFSET-CHECKSUM, which changes if Kafka gives the offset to another message."""
    _, time_ms = message.timestamp()
    content = b"%d %b %b" % (time_ms, message.key() or b"", message.value() or b"")
    return f"{message.offset()}-{crc32(content):08x}"


def to_base64(data):
    return b64encode(data or b"").decode()


def header_name(name, value):
    if value is None:
        return f"kafka-null-{name}"
    if not name or name.startswith(RESERVED_HEADER_PREFIXES):
        return f"kafka-header-{name}"
    return name


def to_record(message):
    """Converts a message. What a record has no field for is kept in headers."""
    _, time_ms = message.timestamp()
    headers = [
        ("kafka-offset", b"%d:%d" % (message.partition(), message.offset())),
        ("kafka-time-ms", b"%d" % time_ms),
    ]
    if message.value() is None:
        headers.append(("kafka-tombstone", b""))
    key = message.key()
    if key is not None and not 0 < len(key) <= KEY_BYTES_MAX:
        headers.append(("kafka-key", key))
        key = sha256(key).hexdigest().encode() if key else None
    headers += [(header_name(name, value), value) for name, value in message.headers() or []]
    return {
        "key_encoded": quote(key or b""),
        "value_base64": to_base64(message.value()),
        "headers": [{"name": name, "value_base64": to_base64(value)} for name, value in headers],
    }


def check_header_names(message):
    """Turns the message into an error if the library cannot decode its headers."""
    try:
        message.headers()
    except (SystemError, UnicodeDecodeError):
        message.set_headers([])
        message.set_error(KafkaError(KafkaError.INVALID_RECORD, "a header name is not UTF-8"))


def size_bytes(message):
    headers = sum(len(name) + len(value or b"") for name, value in message.headers() or [])
    return len(message.key() or b"") + len(message.value() or b"") + headers


class Stream:
    """The stream in Pyramid, reached through the pusher."""

    def __init__(self, name):
        self.name = name
        self.http = httpx.Client(
            base_url=f"{PUSHER}/v1/streams/{quote(name, safe='')}",
            headers={"Pyramid-Version": "1", "Content-Type": "application/vnd.pyramid.records+jsonl"},
            timeout=TIMEOUT_SECONDS,
            trust_env=False,  # The pusher is local, so a proxy cannot reach it.
        )

    def read_cursor(self, cursor):
        """Returns the value of a cursor, which is empty if it does not exist."""
        body = self.http.post("/records", headers={"Pyramid-Cursor": quote(cursor)}).json()
        if "cursor_value" not in body:
            raise self.error(body)
        return body["cursor_value"] or ""

    def append(self, records, cursor, base, next_value):
        """Appends the records and moves the cursor, if it still has the value `base`."""
        headers = {
            "Pyramid-Cursor": quote(cursor),
            "Pyramid-Cursor-Base": quote(base),
            "Pyramid-Cursor-Next": quote(next_value),
        }
        response = self.http.post("/records", headers=headers, content="\n".join(map(json.dumps, records)))
        if records and response.status_code in (400, 413):
            raise InvalidRecordError(response.json()["detail"])
        if not response.is_success:
            raise self.error(response.json())

    @staticmethod
    def error(problem):
        if problem["retry"] or problem["effect"] == "UNKNOWN" or problem["reason"] == "WRONG_CURSOR":
            return RetryableError(problem["detail"])
        return FatalError(problem["detail"])


class Partition:
    """One partition of the topic, and its cursor."""

    def __init__(self, stream, topic_name, number):
        self.stream = stream
        self.number = number
        self.label = f"topic {topic_name}, partition {number}"
        self.cursor = f"{topic_name}/{number}"
        self.stored = stream.read_cursor(self.cursor)

    @property
    def progress(self):
        return Progress.parse(self.stored)

    def store(self, progress, messages=()):
        if str(progress) != self.stored:
            self.stream.append([to_record(it) for it in messages], self.cursor, self.stored, str(progress))
            self.stored = str(progress)

    def find_gap(self, topic, first_offset, end_offset):
        """Explains why Kafka cannot continue at the cursor, or returns None if it can."""
        next_offset = self.progress.next_offset
        if self.progress.topic_id not in ("", topic.id):
            return self.explain("the cursor belongs to another topic of this name", "To append this topic too", 0)
        if next_offset < first_offset:
            problem = f"Kafka deleted offsets {next_offset} to {first_offset - 1} before they were copied"
            return self.explain(problem, "To continue without them", first_offset)
        if next_offset > end_offset:
            return self.explain_truncation(f"it ends at offset {end_offset}, but the cursor is at {next_offset}")
        return None

    def copy(self, events):
        """Copies what the consumer has returned for this partition, up to the first error."""
        progress = self.progress
        next_offset = progress.next_offset
        messages = []
        for event in events:
            if event.error() and event.error().code() == KafkaError._PARTITION_EOF:
                # This passes transaction markers. Otherwise their deletion would look like a gap.
                next_offset = max(next_offset, event.offset())
            elif event.error():
                self.append(messages, next_offset)
                raise self.error(event)
            elif event.offset() >= next_offset:
                messages.append(event)
                next_offset = event.offset() + 1
            elif fingerprint(event) != progress.last_message:
                raise FatalError(self.explain_truncation(f"offset {event.offset()} now holds another message"))
        self.append(messages, next_offset)

    def append(self, messages, next_offset):
        """Appends the messages. If one is invalid, appends those before it, and names it."""
        progress = replace(self.progress, next_offset=next_offset)
        if messages:
            progress = replace(progress, last_message=fingerprint(messages[-1]))
        try:
            self.store(progress, messages)
        except InvalidRecordError as error:
            if len(messages) == 1:
                raise FatalError(self.explain_invalid(messages[0].offset(), error)) from None
            half = len(messages) // 2
            self.append(messages[:half], messages[half].offset())
            self.append(messages[half:], next_offset)

    def error(self, event):
        cause = event.error()
        if cause.code() == KafkaError._AUTO_OFFSET_RESET:
            return RetryableError(f"{self.label}: {cause.str()}")  # The next round looks for a gap.
        if cause.code() == KafkaError.INVALID_RECORD:
            return FatalError(self.explain_invalid(event.offset(), cause.str()))
        return FatalError(f"{self.label}: cannot read offset {self.progress.next_offset}: {cause.str()}")

    def explain_invalid(self, offset, reason):
        return self.explain(f"cannot copy offset {offset}: {reason}", "To continue without it", offset + 1)

    def explain_truncation(self, evidence):
        problem = f"Kafka has lost messages that were already copied: {evidence}"
        return self.explain(problem, "To continue at the first offset that it lost", "OFFSET")

    def explain(self, problem, remedy, offset):
        command = f"pyramid stream cursor set {self.stream.name} {self.cursor} {offset}"
        return f"{self.label}: {problem}. {remedy}, run:\n  {command}"


class Importer:
    def __init__(self, brokers, topic_name, stream_name):
        self.topic_name = topic_name
        self.stream = Stream(stream_name)
        settings = KAFKA_SETTINGS | {"bootstrap.servers": brokers}
        self.admin = AdminClient(settings)
        self.consumer = Consumer(settings | {
            "group.id": "pyramid-import",  # The library needs one, but the group is never joined.
            "enable.auto.commit": False,
            "auto.offset.reset": "error",
            "isolation.level": "read_committed",
            "enable.partition.eof": True,
            "check.crcs": True,
        })

    def run(self):
        while True:
            try:
                self.run_round()
            except (RetryableError, httpx.TransportError) as error:
                print(f"continuing from the stored cursors after: {error}", file=sys.stderr)
                time.sleep(RETRY_SECONDS)

    def run_round(self):
        topic = self.describe_topic()
        partitions = [Partition(self.stream, self.topic_name, number) for number in topic.partitions]
        self.assign(topic, partitions)
        deadline = time.monotonic() + ROUND_SECONDS
        while time.monotonic() < deadline:
            batch = self.poll_batch()
            # The consumer would follow a recreated topic, and its messages do not show that.
            if batch and self.describe_topic() != topic:
                return
            for number, events in batch.items():
                partitions[number].copy(events)

    def describe_topic(self):
        futures = self.admin.describe_topics(TopicCollection([self.topic_name]), request_timeout=TIMEOUT_SECONDS)
        description = futures[self.topic_name].result()
        return Topic(str(description.topic_id), range(len(description.partitions)))

    def assign(self, topic, partitions):
        """Creates the missing cursors, checks all for gaps, and moves the consumer to them."""
        # The consumer's cached metadata may lack a new partition.
        self.consumer.list_topics(self.topic_name, timeout=TIMEOUT_SECONDS)
        # A new import starts at the oldest messages, but a partition that is added later must be
        # complete. The cursor of partition 0 tells the two apart, so it is created last.
        is_new_import = not partitions[0].stored
        gaps = []
        starts = []
        for partition in reversed(partitions):
            start = TopicPartition(self.topic_name, partition.number)
            first_offset, end_offset = self.consumer.get_watermark_offsets(start, timeout=TIMEOUT_SECONDS)
            if not partition.stored:
                partition.store(Progress(first_offset if is_new_import else 0, topic.id))
            if gap := partition.find_gap(topic, first_offset, end_offset):
                gaps.append(gap)
                continue
            partition.store(replace(partition.progress, topic_id=topic.id))
            start.offset = max(first_offset, partition.progress.start_offset())
            starts.append(start)
        if gaps:
            raise FatalError("\n".join(reversed(gaps)))
        self.consumer.assign(starts)

    def poll_batch(self):
        """Returns the next events by partition. An event is a message, a partition's end or an error."""
        batch = defaultdict(list)
        batch_bytes = 0
        deadline = time.monotonic() + BATCH_SECONDS
        for _ in range(BATCH_MESSAGES):
            event = self.consumer.poll(max(0, deadline - time.monotonic()))
            if event is None:
                break
            if event.partition() is None:
                raise KafkaException(event.error())
            check_header_names(event)
            batch[event.partition()].append(event)
            batch_bytes += size_bytes(event)
            if batch_bytes >= BATCH_BYTES:
                break
        return batch


def main():
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    brokers, topic_name, stream_name = sys.argv[1:]
    try:
        Importer(brokers, topic_name, stream_name).run()
    except FatalError as error:
        sys.exit(str(error))
    except KafkaException as error:
        sys.exit(f"read topic {topic_name}: {error}")


if __name__ == "__main__":
    main()
