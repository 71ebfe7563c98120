"""Runs the recipes that use cursors through kills, a full trim of their output, and a recovery."""

import json
import re
import shutil
import signal
from urllib.parse import quote

from confluent_kafka import Producer

from harness import RECIPES, ROOT, TestCase, page_section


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

    def write_manifest(self, shards, name="relay"):
        spec = {"streams": [{"name": "orders"}], "target": {"protocol": "HTTP", "port": 8081},
                "delivery": {"mode": "Exclusive", "shards": shards, "maxPushRecords": 25}}
        manifest = {"apiVersion": "pyramid.dev/v1", "kind": "Subscription", "metadata": {"name": name}, "spec": spec}
        (self.directory / "app.yaml").write_text(json.dumps(manifest))

    def send(self, orders):
        self.pyramid("stream", "append", "orders", "--key-field=customer", input="\n".join(map(json.dumps, orders)))
        return [it for it in orders if it["cents"] >= 5000]

    def cursor(self, name):
        return self.api.post("/streams/large-orders/records", headers={"Pyramid-Cursor": quote(name)}).json()["cursor_value"]

    def check_rename(self):
        guide = (ROOT / "docs/guides/change-a-database.md").read_text()
        script = guide.split("## Rename the subscription of a relay")[1].split("```bash")[1].split("```")[0]
        self.pyramid("sub", "pause", "relay")
        self.kill()
        self.feed()
        renamed = self.run_command("bash", "-e", "-c", script.replace("shop/", ""))
        self.assertEqual(renamed.returncode, 0, renamed)
        # The old subscription can no longer append.
        self.pyramid("sub", "resume", "relay")
        self.run_until("the old name is refused", lambda: "renamed" in self.pyramid("sub", "status", "relay", "--output=json"))
        self.dev_process.terminate()
        self.dev_process.wait()
        self.write_manifest(shards=4, name="filter")
        self.start_writer()
        self.assert_exact()

    def test_advice_replaces_text_and_binary_members(self):
        advice = {}
        exec(re.findall("(?s)```python\n(.*?)```", page_section("docs/guides/recipes.md", "Relay records to another stream"))[-1], advice)
        replace = advice["replace"]
        self.start_dev()
        self.pyramid("stream", "create", "orders", self.output)
        for key, value in [("ann", b"tea"), ("%00%C8", b"\xff")]:
            self.api.post("/streams/orders/records", content=value, headers={"Pyramid-Key": key}).raise_for_status()
        stream = self.api.get("/streams/orders").json()
        self.pyramid("stream", "cursor", "set", self.output, "relay:orders", stream["first"])
        outputs = [replace(record, member, b"new") for record in self.records("orders") for member in ["key", "value"]]
        push = {"subscription": "relay", "stream": "orders", "cursor": "relay:orders", "base": stream["first"], "next": stream["next"],
                "positions": {"relay:orders": stream["next"]}, "records": outputs}
        self.api.post(f"/streams/{self.output}/push", json=push).raise_for_status()
        stored = [(it.get("key") or it["key_encoded"], it.get("value") or it["value_base64"]) for it in self.records(self.output)]
        self.assertEqual(stored, [("new", "tea"), ("ann", "new"), ("new", "/w=="), ("%00%C8", "new")])

    def test_relay(self):
        self.write_manifest(shards=1)
        self.start_writer()
        self.pyramid("stream", "create", self.output)
        self.feed()
        self.run_until("the unsplit relay makes progress", self.end)
        self.assertEqual(self.api.post("http://127.0.0.1:8081/", json={}, headers={"Origin": "null"}).status_code, 403)
        self.pyramid("sub", "scale", "relay", "--shards=4", "--yes")
        self.run_until("the cursor is split", lambda: self.cursor("relay:orders#3/4"))
        self.assertRegex(self.cursor("relay:orders"), ":9007199254740004$")
        self.check_kills()
        self.check_rename()
        self.check_trim()
        self.check_recovery()


class KafkaImport(Scenario):
    copies = 2

    def start_kafka(self):
        """Returns a producer, and code that adapts the import to its broker. Each topic has four partitions."""
        # The mock broker cannot describe a topic.
        patch = "recipe.Importer.describe_topic = lambda _: recipe.Topic('mock', range(4))"
        return Producer({"test.mock.num.brokers": 1}), patch

    def send(self, orders):
        for order in orders:
            self.kafka.produce("orders", json.dumps(order), order["customer"], partition=int(order["customer"][1:]) % 4)
        self.kafka.flush()
        return orders

    def test_import(self):
        self.kafka, patch = self.start_kafka()
        broker = next(iter(self.kafka.list_topics().brokers.values()))
        shutil.copy(RECIPES / "kafka_import.py", self.directory)
        # The rounds are shorter, so that the test does not wait for 30 s after the recovery.
        source = f"import kafka_import as recipe\nrecipe.ROUND_SECONDS = 2\n{patch}\nrecipe.main()"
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
        self.assertEqual((last["key_encoded"], last["value"], [it["name"] for it in last["headers"]]),
                         ("%FF", "", ["kafka-offset", "kafka-time-ms", "kafka-tombstone", "source"]))
