"""Runs the recipes that use cursors through kills, a full trim of their output, and a recovery."""

import json
import os
import shutil
import signal
from urllib.parse import quote

import psycopg
from confluent_kafka import Producer

from harness import RECIPES, TestCase


class Scenario(TestCase):
    """A subclass sets `command`, and has `send(orders)`, which returns the orders that must reach `output`."""

    output, copies, dev_flags = "orders", 1, []

    def setUp(self):
        super().setUp()
        self.programs, self.sent, self.expected, self.trimmed = [], 0, [], []

    def start_writer(self):
        # Only a drain archives the log, so a recovery loses everything after it.
        self.dev_process = self.start_dev("--archive-interval=10m", *self.dev_flags)

    def end(self):
        return self.api.get(f"/streams/{self.output}").json()["next_offset"]

    def feed(self):
        numbers = range(self.sent, self.sent + 400)
        self.expected += self.send([{"customer": f"c{n % 23}", "cents": n * 37 % 10_000, "n": n} for n in numbers])
        self.sent = numbers.stop

    def run_until(self, what, condition):
        """Keeps the programs running, as a supervisor would."""
        def check():
            self.programs = [it for it in self.programs if it.poll() is None]
            self.programs += [self.start_python(*self.command) for _ in range(self.copies - len(self.programs))]
            return condition()

        self.until(what, check)

    def kill(self):
        for program in self.programs:
            program.kill()
            program.wait()

    def assert_exact(self):
        """Waits for the outputs, which must be there once, with their keys, and in order for each key."""
        self.run_until("all outputs are appended", lambda: self.end() >= len(self.expected))
        outputs = [(it["key"], it["value"]) for it in self.trimmed + self.records(self.output)]
        expected = [(it["customer"], json.dumps(it)) for it in self.expected]
        self.assertEqual(sorted(outputs, key=lambda it: it[0]), sorted(expected, key=lambda it: it[0]))

    def check_kills(self):
        for _ in range(2):
            before = self.end()
            self.feed()
            self.run_until("the program makes progress", lambda: self.end() > before)
            self.kill()
        self.assert_exact()

    def check_trim(self):
        self.kill()
        self.trimmed += self.records(self.output)
        self.pyramid("stream", "trim", self.output, str(self.end()), "--yes")
        self.assertEqual(self.records(self.output), [])
        self.feed()
        self.assert_exact()

    def check_recovery(self):
        """Loses the outputs of one feed. No new input then prompts the program to send them again."""
        self.kill()
        archived = self.end()
        self.feed()
        self.pyramid("drain")
        self.pyramid("drain", "--undo")
        self.assert_exact()
        # The programs sleep through the outage, so they must notice the loss without a restart.
        for program in self.programs:
            program.send_signal(signal.SIGSTOP)
        self.dev_process.kill()
        self.dev_process.wait()
        (self.directory / ".pyramid/identity").unlink()
        for name in ["wal", "checkpoint"]:
            shutil.rmtree(self.directory / ".pyramid" / name, ignore_errors=True)
        self.pyramid("recover", "--take-over", "--allow-loss", "--segment-bytes=16MiB")
        self.start_writer()
        self.assertEqual(self.end(), archived)
        for program in self.programs:
            program.send_signal(signal.SIGCONT)
        self.assert_exact()
        self.feed()
        self.assert_exact()


class Relay(Scenario):
    output, command, dev_flags = "large-orders", [RECIPES / "relay.py"], ["-f", "app.yaml"]

    def write_manifest(self, shards):
        spec = {"streams": [{"name": "orders"}], "target": {"protocol": "HTTP", "port": 8081},
                "delivery": {"mode": "Exclusive", "shards": shards, "maxPushRecords": 25}}
        manifest = {"apiVersion": "pyramid.dev/v1", "kind": "Subscription", "metadata": {"name": "relay"}, "spec": spec}
        (self.directory / "app.yaml").write_text(json.dumps(manifest))

    def send(self, orders):
        self.pyramid("stream", "append", "orders", "--key-field=customer", input="\n".join(map(json.dumps, orders)))
        return [it for it in orders if it["cents"] >= 5000]

    def cursor(self, name):
        return self.api.post("/streams/large-orders/records", headers={"Pyramid-Cursor": quote(name)}).json()["cursor_value"]

    def test_relay(self):
        self.write_manifest(shards=1)
        self.start_writer()
        self.pyramid("stream", "create", self.output)
        self.feed()
        self.run_until("the unsplit relay makes progress", self.end)
        self.assertEqual(self.api.post("http://127.0.0.1:8081/", json={}, headers={"Origin": "null"}).status_code, 403)
        self.write_manifest(shards=4)
        self.run_until("the cursor is split", lambda: self.cursor("relay/orders#3/4"))
        self.assertRegex(self.cursor("relay/orders"), ":9007199254740004$")
        self.check_kills()
        self.check_trim()
        self.check_recovery()


class Outbox(Scenario):
    copies, command = 2, [RECIPES / "outbox.py"]

    def send(self, orders, db=None):
        rows = [[it["customer"] for it in orders], list(map(json.dumps, orders))]
        (db or self.db).execute("INSERT INTO outbox (key, value) SELECT * FROM unnest(%s::text[], %s::text[])", rows)
        with self.db.transaction(force_rollback=True):
            self.db.execute("INSERT INTO outbox (value) VALUES ('rolled back')")
        return orders

    def test_outbox(self):
        self.db = self.enterContext(psycopg.connect(os.environ["DATABASE_URL"], autocommit=True))
        self.db.execute("DROP TABLE IF EXISTS outbox, backup")
        self.start_writer()
        self.pyramid("stream", "create", self.output)
        self.run_until("the table exists", lambda: self.db.execute("SELECT to_regclass('outbox')").fetchone()[0])
        # This row has the lowest id, and is committed last.
        with psycopg.connect(os.environ["DATABASE_URL"]) as slow:
            late = self.send([{"customer": "slow"}], slow)
            self.check_kills()
        self.expected += late
        self.assert_exact()

        # A day later, only the row that the cursor names is left.
        self.kill()
        self.db.execute("UPDATE outbox SET sent = now() - interval '25 hours'")
        self.run_until("the old rows are deleted", lambda: self.db.execute("SELECT FROM outbox").rowcount == 1)
        self.check_trim()
        self.check_recovery()

        # The backup has rows that are sent after it, and that get the same ids and numbers again.
        self.kill()
        clients = "SELECT FROM pg_stat_activity WHERE backend_type = 'client backend'"
        self.until("no statement can number the rows", lambda: self.db.execute(clients).rowcount == 1)
        self.feed()
        self.db.execute("CREATE TABLE backup AS TABLE outbox")
        self.assert_exact()
        self.kill()
        self.db.execute("TRUNCATE outbox; INSERT INTO outbox TABLE backup")
        restored = self.start_python(*self.command)
        self.until("the program stops", restored.poll)
        self.assertIn("was the database restored?", self.logged())
        self.assertEqual(self.end(), len(self.expected))


class KafkaImport(Scenario):
    def start_kafka(self):
        """Returns a producer, and the settings that the import lacks. Each topic has four partitions."""
        return Producer({"test.mock.num.brokers": 1}), {}

    def send(self, orders):
        for order in orders:
            self.kafka.produce("orders", json.dumps(order), order["customer"], partition=int(order["customer"][1:]) % 4)
        self.kafka.flush()
        return orders

    def test_import(self):
        self.kafka, settings = self.start_kafka()
        broker = next(iter(self.kafka.list_topics().brokers.values()))
        # The rounds are shorter, so that the test does not wait for 30 s after the recovery.
        source = (RECIPES / "kafka_import.py").read_text().replace("range(300)", "range(20)")
        source = source.replace("Consumer({", f"Consumer({settings!r} | {{")
        self.command = ["-c", source, f"{broker.host}:{broker.port}", "orders", self.output]
        self.start_writer()
        self.pyramid("stream", "create", self.output)
        self.check_kills()
        self.check_trim()
        self.check_recovery()

        self.kafka.produce("orders", None, b"\xff", headers=[("source", "shop")], partition=0)
        self.kafka.flush()
        self.run_until("the tombstone is imported", lambda: self.end() > len(self.expected))
        last = self.records(self.output)[-1]
        self.assertEqual((last["key_base64"], last["value"], [it["name"] for it in last["headers"]]),
                         ("/w==", "", ["kafka-offset", "kafka-time-ms", "kafka-tombstone", "source"]))
