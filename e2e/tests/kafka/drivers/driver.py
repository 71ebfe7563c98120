"""Drives librdkafka. clients.py describes the commands."""

import json
import sys
from base64 import b64decode
from contextlib import closing

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

SETTINGS = {"compression": "compression.type", "acks": "acks", "idempotent": "enable.idempotence"}


def decode(text):
    return None if text is None else b64decode(text)


def send(topic, messages):
    reports = {}
    # Messages that wait for the topic's metadata could be flushed in several batches.
    producer.list_topics(topic)
    for index, message in enumerate(messages):
        producer.produce(topic, decode(message["value"]), decode(message["key"]), timestamp=message["time"],
                         headers=[(it["key"], decode(it["value"])) for it in message["headers"]],
                         on_delivery=lambda _, report, index=index: reports.update({index: report}))
    producer.flush()
    offsets = []
    for _, report in sorted(reports.items()):
        if report.error():
            raise KafkaException(report.error())
        offsets.append(-1 if report.offset() is None else report.offset())
    return offsets


def run(name, address, topic=None, messages=None, large=False, **options):
    global producer
    settings = {"bootstrap.servers": address} | {SETTINGS[key]: value for key, value in options.items()}
    match name:
        case "open":
            producer = Producer(settings | ({"linger.ms": 60_000} if large else {}))
        case "send":
            return send(topic, messages)
        case "close":
            producer = None
        case "subscribe" | "assign":
            with closing(Consumer(settings | {"group.id": "group"})) as consumer:
                if name == "subscribe":
                    consumer.subscribe([topic])
                else:
                    consumer.assign([TopicPartition(topic, 0, 0)])
                if error := consumer.poll().error():
                    raise KafkaException(error)
        case "transact":
            Producer(settings | {"transactional.id": "transaction"}).init_transactions()
        case "create" | "delete":
            admin = AdminClient(settings)
            futures = admin.create_topics([NewTopic(topic, 1)]) if name == "create" else admin.delete_topics([topic])
            futures[topic].result()


for line in sys.stdin:
    try:
        response = {"offsets": run(**json.loads(line))}
    except (KafkaException, SystemError) as error:  # A fatal error during a callback becomes a SystemError.
        response = {"error": str(error.__cause__ or error)}
    print(json.dumps(response), flush=True)
