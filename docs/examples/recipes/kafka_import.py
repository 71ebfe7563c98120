"""Copies one Kafka partition to a stream, exactly once. Usage: kafka_import.py BROKERS TOPIC PARTITION STREAM"""

import json
import sys
from base64 import b64encode

import httpx
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, TopicPartition

brokers, topic, partition, stream = sys.argv[1:]
pyramid = httpx.Client(base_url="http://127.0.0.1:7410/v1", headers={"Pyramid-Version": "1"}, timeout=60)


def to_line(message):
    if message.error():
        raise KafkaException(message.error())
    headers = [("kafka-offset", b"%d" % message.offset()), ("kafka-time-ms", b"%d" % message.timestamp()[1])]
    headers += [("kafka-tombstone", b"")] if message.value() is None else []
    headers = [{"name": name, "value_base64": encode(value)} for name, value in headers + (message.headers() or [])]
    return json.dumps({"key_base64": encode(message.key()), "value_base64": encode(message.value()), "headers": headers})


def encode(data):
    return b64encode(data or b"").decode()


end = pyramid.get(f"/streams/{stream}").raise_for_status().json()["next"]
last = pyramid.get(f"/streams/{stream}/records", params={"last": 1}).raise_for_status().content.splitlines()
start = int(json.loads(last[0])["headers"][0]["value"]) + 1 if last else OFFSET_BEGINNING
kafka = Consumer({"bootstrap.servers": brokers, "group.id": "import", "enable.auto.commit": False,
                  "isolation.level": "read_committed", "auto.offset.reset": "error"})
kafka.assign([TopicPartition(topic, int(partition), start)])
while True:
    if messages := kafka.consume(100, timeout=0.1):
        headers = {"Content-Type": "application/vnd.pyramid.records+jsonl", "If-Match": end}
        response = pyramid.post(f"/streams/{stream}/records", content="\n".join(map(to_line, messages)), headers=headers)
        end = response.raise_for_status().json()["next"]
