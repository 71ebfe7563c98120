"""Produces with librdkafka through the Pod's pusher, and prints the results and the stream."""

import json
from urllib.request import Request, urlopen

from confluent_kafka import Producer

producer = Producer({"bootstrap.servers": "localhost:9092", "enable.idempotence": True})
for key, value in [("ann", "tea"), ("bob", "milk")]:
    producer.produce("orders", value, key, on_delivery=lambda error, sent: print(error or f"sent {sent.offset()}"))
producer.flush()

with urlopen(Request("http://127.0.0.1:7410/v1/streams/orders/records", headers={"Pyramid-Version": "1"})) as lines:
    for record in map(json.loads, lines):
        print(record["offset"], record["key"], record["value"])
