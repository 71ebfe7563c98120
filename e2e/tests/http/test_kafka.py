"""Runs the test of the import against the Kafka broker of the benchmarks. `make kafka-test` starts it."""

import os

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

import peers
import test_cursors
from harness import DEADLINE_SECONDS
from systems import Tools


class Broker(peers.Kafka):
    def prepare(self):
        """Leaves out the topics and the warm-up of the benchmarks."""


class RealKafka(test_cursors.KafkaImport):
    def start_kafka(self):
        broker = self.enterContext(Broker(Tools(pyramid=None, kafka=os.environ["KAFKA"])))
        tls = {"security.protocol": "SSL", "ssl.ca.location": str(broker.certificate)}
        settings = tls | {"bootstrap.servers": broker.addresses[0]}
        admin = AdminClient(settings)
        admin.create_topics([NewTopic("orders", 4, 1)])["orders"].result(DEADLINE_SECONDS)
        # Without idempotence, a retry at a new partition could reorder the messages.
        return Producer(settings | {"enable.idempotence": True}), tls
