"""Billing consumes orders and publishes invoices. Whatever happens to its database, no invoice is sent twice."""

import json
import os
import shlex
import sys
from pathlib import Path

from fixtures import PORTS, is_listening
from outbox import CANNOT_SEND, OutboxTest, from_guide, headers_of

HANDLER = Path(__file__).with_name("publishing_handler.py")
TABLES = "CREATE TABLE habits (name text); CREATE TABLE invoices (order_id bigint)"


class BillingTest(OutboxTest):
    archive_interval = "200ms"
    mode = "Exclusive"

    def setUp(self):
        super().setUp()
        self.pyramid("stream", "create", "invoices")
        self.order_count = 0
        self.db.run_script(TABLES)

    def subscribe(self, name="billing", shards=1):
        self.pyramid("sub", "apply", name, "--stream=orders", "--attach=pusher", f"--mode={self.mode}", f"--shards={shards}")

    def start_billing(self, *habits, db=None, name="billing", **options):
        db = db or self.db
        db.query("INSERT INTO habits SELECT unnest(%s::text[])", [list(habits)])
        port = next(PORTS)
        handler = self.start(sys.executable, HANDLER, env=db.environment(PORT=str(port)))
        self.wait_started(handler, lambda: is_listening(port, "127.0.0.1"))
        flags = [f"--subscriptions={name}=http://127.0.0.1:{port}/", f"--pod-name=pod-{port}"]
        return self.start_pusher(*flags, db=db, **{"streams": "invoices"} | options)

    def stop(self, pusher):
        pusher.process.terminate()
        pusher.process.wait()

    def sell(self, count):
        orders = range(self.order_count, self.order_count + count)
        self.import_records("orders", [{"key": f"customer-{it % 5}", "value": str(it)} for it in orders])
        self.order_count += count

    def wait_applied_all(self, db=None):
        self.until("billing has all orders", lambda: (db or self.db).value("SELECT count(*) FROM invoices") >= self.order_count)

    def settle(self, db=None):
        self.wait_applied_all(db)
        self.wait_sent("invoices", db)

    def invoiced(self):
        """Returns the orders of all invoices, which must be in order for each customer."""
        orders = [json.loads(it["value"])["order"] for it in self.records("invoices")]
        return sorted(orders, key=lambda it: it % 5)

    def assert_exact(self, withheld, db=None):
        self.settle(db)
        self.assertEqual(self.invoiced(), sorted(range(self.order_count), key=lambda it: it % 5))
        self.assertEqual((db or self.db).value("SELECT count(*) FROM pyramid_outbox_withheld()"), withheld)

    def replay(self, name="billing"):
        self.db.query("SELECT pyramid_replay(%s, 'invoices')", [name])

    def replay_now(self, pusher):
        """A pusher without new records checks its position only now and then, so this starts another one."""
        self.stop(pusher)
        self.replay()
        pusher = self.start_billing()
        self.settle()
        return pusher

    def review(self, *flags, db=None, code=0, command="pyramid outbox review invoices"):
        """Returns the number of rows for each finding, and the outcome."""
        environment = os.environ | {"PYRAMID_OUTBOX_URL": f"{(db or self.db).url}?sslmode=disable"}
        result = self.run_command(*shlex.split(command), "--output=json", *flags, env=environment, input="")
        self.assertEqual(result.returncode, code, result)
        steps = {it["step"]: it for it in map(json.loads, result.stdout.splitlines())}
        findings = steps.get("findings", {}).get("findings", {})
        return {name: it["rows"] for name, it in findings.items()}, steps.get("outcome", {}).get("outcome")


class Repeats(BillingTest):
    def test_replay_is_withheld_shown_and_dropped(self):
        self.subscribe()
        pusher = self.start_billing("accepts three")
        self.sell(10)
        self.settle()
        self.replay()
        self.sell(5)
        self.assert_exact(withheld=10)
        self.until("the stream shows the rows", lambda: "10 rows withheld" in self.pyramid("stream", "info", "invoices"))
        self.assertEqual((pusher.metrics("invoices")["withheld_rows"], pusher.events(CANNOT_SEND)), (10, []))
        self.assertRegex(headers_of(self.records("invoices")[0])["outbox-cause"], r"^\d+:0:0 \d+ billing:orders$")

        self.assertEqual(self.review(code=1), ({"identical": 10}, None))
        self.assertEqual(self.review("--dry-run", code=3)[1]["dropped_rows"], 10)
        self.assertEqual(self.review("--yes", command=from_guide("review invoices\n"))[1]["dropped_rows"], 10)
        self.assertEqual(self.review()[0], {})
        self.assert_exact(withheld=0)

    def test_restore_and_rebuild_with_other_numbers_need_no_command(self):
        self.subscribe(shards=2)
        pusher = self.start_billing("draws numbers", "checks constraints", "accepts three")
        self.sell(8)
        self.settle()
        backup = self.db.dump()
        self.sell(12)
        self.settle()
        self.stop(pusher)
        self.sell(7)
        self.db.run_script(backup)
        pusher = self.start_billing()
        self.assert_exact(withheld=12)
        self.assertEqual(self.review("--yes", code=3)[0], {"different": 12})
        self.assertEqual(self.review("--drop=different", "--yes")[1]["dropped_rows"], 12)

        self.stop(pusher)
        self.sell(3)
        self.subscribe(shards=4)
        self.db = self.create_database("rebuilt")
        self.db.run_script(TABLES)
        self.start_billing("draws numbers")
        self.assert_exact(withheld=27)

    def test_row_that_was_never_published_is_released_on_request(self):
        self.subscribe()
        pusher = self.start_billing("skips odd orders")
        self.sell(7)
        self.settle()
        self.db.query("DELETE FROM habits")
        self.replay_now(pusher)
        # Customer 1 has the orders 1 and 6, so releasing order 1 would reorder them.
        findings, outcome = self.review("--release=new", "--yes", code=3)
        self.assertEqual((findings, outcome["released_rows"], outcome["overtaken_rows"]), ({"identical": 4, "new": 3}, 2, 1))
        self.assertEqual(self.review("--release=new", "--yes", code=3)[1]["overtaken_rows"], 1)
        self.review("--release=new", "--out-of-order", "--yes")
        self.settle()
        self.assertEqual(self.invoiced(), [0, 5, 6, 1, 2, 3, 4])

    def test_push_across_the_watermark_stops_until_one_review(self):
        self.subscribe()
        # This consumer does not know the outbox's stream, so it cannot end a push at the watermark.
        consumer = self.start_billing(streams=None, url=None)
        sender = self.start_pusher(streams="invoices")
        self.sell(1)
        self.settle()
        self.sell(4)
        self.settle()
        self.stop(consumer)
        self.sell(2)
        self.replay()
        self.start_billing(streams=None, url=None)
        command = sender.wait_remedy("REVIEW_NEEDED", "review", "invoices")
        self.sell(3)
        self.wait_applied_all()
        self.assertEqual(self.end("invoices"), 5)
        self.assertTrue(command.startswith("pyramid outbox review invoices"), command)
        findings, outcome = self.review("--yes", code=3)
        self.assertEqual((findings["identical"], outcome["is_stopped"], self.end("invoices")), (5, True, 5))
        self.review("--release=new", "--yes")
        self.assert_exact(withheld=0)

    def test_history_is_published_again_on_purpose(self):
        self.subscribe()
        pusher = self.start_billing()
        self.sell(5)
        self.settle()
        again = from_guide("--publish-again billing\n")
        self.review("--yes", command=again)
        pusher = self.replay_now(pusher)
        self.assertEqual(self.end("invoices"), 10)
        self.replay_now(pusher)
        self.assertEqual(self.review("--yes", command=again)[0], {"again": 5})
        self.settle()
        self.assertEqual(self.end("invoices"), 15)

    def test_detaching_the_original_loses_nothing(self):
        self.send("sent")
        self.publish("tea", "milk")
        self.server.crash()
        self.server.start(self.server.data)
        self.assertIn(self.db.value("SELECT pyramid_outbox_detach()"), [2, 3])  # The first row may be archived.
        self.publish("new", key="another")
        self.start_pusher()
        self.wait_sent()
        self.assertEqual(self.review("--release=new", "--yes", command="pyramid outbox review orders")[0]["new"], 2)
        self.wait_sent()
        self.assert_stream("sent", "new", "tea", "milk")


class Histories(BillingTest):
    def test_rename_keeps_the_watermark_and_a_new_name_does_not(self):
        self.subscribe()
        pusher = self.start_billing()
        self.sell(6)
        self.settle()
        self.stop(pusher)
        self.subscribe("invoicing")
        self.db.query("SELECT pyramid_rename('billing', 'invoicing')")
        self.replay("invoicing")
        self.sell(2)
        self.start_billing(name="invoicing")
        self.assert_exact(withheld=6)

        projection = self.create_database("projection")
        projection.run_script(TABLES)
        self.subscribe("audit")
        self.start_billing(db=projection, name="audit")
        self.settle(projection)
        self.assertEqual(self.end("invoices"), 16)

    def test_recreated_input_is_new(self):
        self.subscribe()
        pusher = self.start_billing()
        self.sell(6)
        self.settle()
        self.stop(pusher)
        self.pyramid("stream", "rm", "orders", "--yes")
        self.pyramid("stream", "create", "orders")
        self.db.query("DELETE FROM pyramid_positions")
        self.sell(3)
        self.start_billing()
        self.assert_exact(withheld=0)

    def test_dev_finds_the_database(self):
        self.writer.terminate()
        self.writer.wait()
        self.start_dev("--outbox=invoices", f"--outbox-url={self.db.url}?sslmode=disable")
        self.publish("tea", stream="invoices")
        self.wait_sent("invoices")
        self.assertIn("No row is withheld", self.pyramid("outbox", "review", "invoices"))


class Recovery(BillingTest):
    archive_interval = "10m"

    def test_new_input_at_a_reused_offset_is_no_repeat(self):
        self.subscribe()
        self.start_billing()
        self.sell(4)
        self.settle()
        self.archive()
        self.sell(4)
        self.settle()
        marks = [headers_of(it)["outbox-mark"] for it in self.records("invoices")]
        self.recover_writer()
        self.until("billing halts", lambda: "DIVERGED" in self.pyramid("sub", "halted", "billing"))
        self.pyramid("sub", "halted", "billing", "--move", "--reason=lost", "--yes")
        self.sell(3)
        self.assert_exact(withheld=0)
        self.assertEqual([headers_of(it)["outbox-mark"] for it in self.records("invoices")[:8]], marks)


class Broadcast(BillingTest):
    mode = "Broadcast"

    def start_another(self, name):
        db = self.create_database(name)
        db.run_script(TABLES)
        return db, self.start_billing(db=db)

    def test_new_database_stops_once(self):
        self.subscribe()
        pusher = self.start_billing()
        self.sell(4)
        self.settle()
        self.stop(pusher)
        rebuilt, pusher = self.start_another("rebuilt")
        pusher.wait_error("REVIEW_NEEDED", "invoices")
        self.wait_applied_all(rebuilt)
        self.review("--yes", db=rebuilt, code=3)
        self.assertEqual(self.review("--rebuilt", "--yes", db=rebuilt)[0], {"identical": 4})
        self.sell(2)
        self.assert_exact(withheld=0, db=rebuilt)

        second, pusher = self.start_another("second")
        pusher.wait_error("REVIEW_NEEDED", "invoices")
        self.review("--one-of-several", "--yes", db=second)
        self.settle(second)
        third, pusher = self.start_another("third")
        self.settle(third)
        self.assertEqual((self.end("invoices"), pusher.events(CANNOT_SEND)), (18, []))
