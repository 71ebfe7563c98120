"""Copies all partitions of a Kafka topic to one stream, exactly once. Usage: kafka_import.py BROKERS TOPIC STREAM"""

import json
import sys
from base64 import b64encode
from itertools import groupby

import httpx
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, Message, TopicPartition

brokers, topic, stream = sys.argv[1:]
kafka = Consumer({"bootstrap.servers": brokers, "group.id": "import", "enable.auto.commit": False, "auto.offset.reset": "error"})
pyramid = httpx.Client(base_url=f"http://127.0.0.1:7410/v1/streams/{stream}", timeout=60,
                       headers={"Pyramid-Version": "1", "Content-Type": "application/vnd.pyramid.records+jsonl"})


def to_line(message):
    if message.error():
        raise KafkaException(message.error())
    headers = [("kafka-offset", b"%d:%d" % (message.partition(), message.offset())), ("kafka-time-ms", b"%d" % message.timestamp()[1])]
    headers += [("kafka-tombstone", b"")] if message.value() is None else []
    headers = [{"name": name, "value_base64": value or b""} for name, value in headers + (message.headers() or [])]
    record = {"key_base64": message.key() or b"", "value_base64": message.value() or b"", "headers": headers}
    return json.dumps(record, default=lambda data: b64encode(data).decode())


def read_cursor(partition):
    response = pyramid.post("/records", headers={"Pyramid-Cursor": f"{topic}/{partition}"})
    if "cursor_value" not in response.json():
        sys.exit(response.text)
    return response.json()["cursor_value"] or ""


while True:  # Each round starts from the cursors, and so notices a recovery or a new partition.
    cursors = {it: read_cursor(it) for it in kafka.list_topics(topic, timeout=60).topics[topic].partitions}
    if not cursors:
        sys.exit(f"Kafka has no topic {topic}")
    kafka.assign([TopicPartition(topic, it, int(offset or OFFSET_BEGINNING)) for it, offset in cursors.items()])
    for _ in range(300):
        for partition, messages in groupby(kafka.consume(100, timeout=0.1), Message.partition):
            lines = {message.offset(): to_line(message) for message in messages}
            move = {"Pyramid-Cursor": f"{topic}/{partition}", "Pyramid-Cursor-Base": cursors[partition], "Pyramid-Cursor-Next": str(max(lines) + 1)}
            response = pyramid.post("/records", content="\n".join(lines.values()), headers=move)
            if not response.is_success:  # Also after a 409, because the consumer is not at the stored cursor.
                sys.exit(response.text)
            cursors[partition] = move["Pyramid-Cursor-Next"]
