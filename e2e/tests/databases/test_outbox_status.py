"""Checks what `pyramid stream info` shows about outboxes, and what a pusher that stops leaves behind."""

import json
import re
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

from fixtures import HOST, PostgreSQLDatabase
from outbox import CANNOT_SEND, PooledTest, from_guide

LEAVES_ROWS = "the outbox stops with unsent rows, which wait for another Pod"


class StatusTest(PooledTest):
    is_pooled = False

    def outboxes(self, stream="orders"):
        return json.loads(self.pyramid("stream", "info", stream, "--output=json"))["outboxes"]

    def shows(self, state, summary, stream="orders"):
        """Waits until the worst outbox has this state, and its summary matches. Returns that outbox."""
        def matching():
            worst = self.outboxes(stream)[:1]
            self.log.write(f"{worst}\n")
            return [it for it in worst if it["state"] == state and re.fullmatch(summary, it["summary"])]

        return self.until(f"{stream} shows {state}: {summary}", matching)[0]

    def follow(self, outbox):
        """Runs the command in the message of an outbox."""
        self.pyramid(*re.search("`pyramid (.*?)`", outbox["message"])[1].split(), "--yes")

    def stop(self, pusher):
        """Stops a pusher as the kubelet does. Returns its warnings."""
        pusher.process.terminate()
        self.assertEqual(pusher.process.wait(), 0)
        return [it for it in map(json.loads, pusher.log.read_text().splitlines()) if it["level"] in ["WARN", "ERROR"]]


class Status(StatusTest):
    def test_errors_pauses_and_losses_are_shown(self):
        self.assertEqual(self.outboxes(), [])
        self.publish("tea")
        backup = self.db.dump()
        misspelt = self.start_pusher("--pod-name=misspelt", url=f"{self.db.url}x?sslmode=disable")
        self.assertIsNone(self.shows("FAILING", "failing with DATABASE, rows unknown")["unsent_rows"])
        self.assertRegex(self.pyramid("stream", "info", "orders"), r"\noutbox +failing with DATABASE, rows unknown \(Pod misspelt\)\n +PostgreSQL is running")
        self.stop(misspelt)

        pusher = self.start_pusher()
        self.wait_sent()
        self.shows("SENDING", "sending")
        self.pause(pusher)
        self.publish("milk", "rice")
        self.follow(self.shows("PAUSED", r"paused, 2 rows waiting for \d+[sm]"))
        self.wait_sent()

        self.pause(pusher)
        self.db.run_script(backup)
        self.resume()
        self.shows("LOST_TRANSACTIONS", "2 lost transactions")
        self.follow_guide("DELETE FROM pyramid_outbox_lost")
        self.shows("SENDING", "sending")

    def test_error_at_the_start_is_shown_before_it_is_a_warning(self):
        pusher = self.start_pusher(url=f"{self.db.url}x?sslmode=disable")
        self.shows("FAILING", "failing with DATABASE, rows unknown")
        pusher.wait_logged(CANNOT_SEND, level="WARN")
        self.assertEqual(pusher.events(CANNOT_SEND)[0]["level"], "INFO")

    def test_role_that_can_only_read_is_not_sending(self):
        self.publish("tea", stream="other")
        self.server.admin.query("CREATE ROLE reader LOGIN")
        self.db.run_script("GRANT SELECT ON ALL TABLES IN SCHEMA public TO reader; GRANT SELECT ON ALL SEQUENCES IN SCHEMA public TO reader")
        pusher = self.start_pusher(url=f"postgresql://reader@{HOST}:{self.server.port}/shop?sslmode=disable")
        self.assertIn("permission denied to change", pusher.wait_error("DATABASE"))
        self.shows("FAILING", "failing with DATABASE, rows unknown")
        self.assertEqual(pusher.events("the outbox is sending"), [])

    def test_rows_that_cannot_be_deleted_are_an_error(self):
        self.start_pusher()
        self.publish("tea")
        self.archive_batches()
        self.db.run_script("REVOKE DELETE ON pyramid_outbox FROM CURRENT_USER")
        self.age("24:00")
        self.shows("FAILING", "failing with DATABASE")
        self.publish("milk")
        self.wait_sent()
        self.db.run_script("GRANT DELETE ON pyramid_outbox TO CURRENT_USER")
        self.shows("SENDING", "sending")

    def test_row_level_security_stops_the_outbox_and_loses_no_row(self):
        self.start_pusher()
        self.publish("tea")
        self.wait_sent()
        self.db.run_script("ALTER TABLE pyramid_outbox ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")
        PostgreSQLDatabase(self.server, "shop", role="postgres").query("SELECT pyramid_publish('orders', key => 'customer-17', value => 'milk')")
        self.shows("FAILING", "failing with DATABASE, rows unknown")
        self.db.run_script("ALTER TABLE pyramid_outbox DISABLE ROW LEVEL SECURITY")
        self.wait_sent()
        self.assert_stream("tea", "milk")

    def test_sender_that_has_gone_leaves_its_last_report(self):
        self.publish("tea")
        pusher = self.start_pusher()
        self.wait_sent()
        self.shows("SENDING", "sending")
        self.assertEqual(self.stop(pusher), [], "a normal start and stop log no warning")
        self.publish("milk")
        gone = self.shows("NO_SENDER", r"no sender for \d+[sm]")
        self.assertGreater(gone["report_age_ms"], 5000)
        [(stream, unbatched, unarchived, _)] = self.db.query(from_guide("FROM pyramid_outbox_unarchived GROUP BY"))
        self.assertEqual((stream, unbatched, unarchived), ("orders", 1, 2))
        self.follow(gone)
        self.assertEqual(self.outboxes(), [])

    def test_mistyped_stream_is_shown_on_the_right_one(self):
        self.pyramid("stream", "create", "refunds")
        self.start_pusher(streams="orders,refunds")
        self.publish("tea", stream="order")
        self.shows("ROWS_WAITING", r"stream order has 1 row waiting for \d+[sm]")
        self.follow_guide("WHERE stream = 'order'")
        self.shows("SENDING", "sending")
        # The database still names this pusher as the sender of the removed stream.
        self.pyramid("stream", "rm", "refunds", "--yes")
        self.publish("tea", stream="refunds")
        self.shows("ROWS_WAITING", r"stream refunds has 1 row waiting for \d+[sm]")

    def test_mistyped_flag_is_shown_on_the_right_stream(self):
        pusher = self.start_pusher(streams="order")
        self.publish("tea")
        self.assertIn("Add the stream to --outbox", self.shows("FAILING", r"failing with NOT_LISTED, 1 row waiting for \d+[sm]")["message"])
        self.stop(pusher)
        self.shows("FAILING", r"failing with NOT_LISTED, no sender for \d+[sm], 1 row waiting for \d+[sm]")

    def test_batch_of_a_stream_that_is_no_longer_listed_is_counted(self):
        self.pyramid("stream", "create", "payments")
        self.publish("tea")
        pusher = self.start_pusher()
        self.wait_sent()
        # The database keeps naming this pusher as the sender.
        pusher.kill()
        self.start_pusher(streams="payments")
        # Only the cursor shows that the stream has the first batch, which is not archived.
        self.age("1:00")
        self.shows("SENDING", "sending", "payments")
        self.publish("milk")
        self.db.query(f"SELECT {self.next_batch(self.cursor())}")
        self.age("1:00")
        self.shows("ROWS_WAITING", "stream orders has 1 row waiting for 6\\dm", "payments")
        self.pyramid("stream", "rm", "orders", "--yes")
        self.assertIn("rows in the stream orders", self.shows("ROWS_UNKNOWN", "rows unknown", "payments")["message"])

    def test_outboxes_of_other_schemas_are_counted_or_unknown(self):
        def install(db, schema):
            db.run_script(f"CREATE SCHEMA {schema}; SET search_path = {schema}; {self.pyramid('sql', 'postgresql')}")

        install(self.db, "tenant")
        pusher = self.start_pusher()
        self.db.query("SELECT tenant.pyramid_publish('orders', value => 'tea')")
        self.shows("ROWS_WAITING", r"stream tenant.orders has 1 row waiting for \d+[sm]")
        self.assertIn("schema=SCHEMA", pusher.wait_logged("rows wait for a stream that this outbox does not send")["remedy"])
        self.start_pusher(url=f"{self.db.url}?sslmode=disable&options=-csearch_path%3Dtenant")
        self.wait_for_records(1)
        self.shows("SENDING", "sending")

        admin = PostgreSQLDatabase(self.server, "shop", role="postgres")
        admin.run_script("CREATE ROLE billing LOGIN; GRANT CREATE ON DATABASE shop TO billing")
        install(PostgreSQLDatabase(self.server, "shop", role="billing"), "billing")
        unknown = self.shows("ROWS_UNKNOWN", "rows unknown")
        self.assertIn("rows in the schema billing", unknown["message"])
        self.assertIsNone(unknown["unsent_rows"])


class Stops(StatusTest):
    def test_job_sends_all_its_rows(self):
        pusher = self.start_pusher()
        pusher.wait_idle()
        pusher.process.send_signal(signal.SIGSTOP)
        self.db.query("SELECT count(pyramid_publish('orders', value => 'tea')) FROM generate_series(1, 100000)")
        pusher.process.terminate()
        pusher.process.send_signal(signal.SIGCONT)
        warnings = self.stop(pusher)
        # On a slow machine, the grace period can end first.
        if left := [it for it in warnings if it["message"] == LEAVES_ROWS]:
            self.assertEqual(left[0]["cause"], "the Writer or the database was too slow")
            self.assertGreater(len(pusher.log.read_text().split("the outbox is sending its last rows")), 5)
        else:
            self.assertEqual(self.end(), 100_000)

    def test_job_logs_the_rows_that_the_writer_cannot_take(self):
        pusher = self.start_pusher()
        self.publish("tea")
        self.wait_sent()
        self.writer.kill()
        self.writer.wait()
        self.publish("milk")
        last = self.stop(pusher)[-1]
        self.assertEqual((last["message"], last["stream"], last["rows"]), (LEAVES_ROWS, "orders", "1"))
        self.start_writer()
        self.shows("NO_SENDER", "no sender")

    def test_job_reports_the_rows_that_it_leaves(self):
        pusher = self.start_pusher()
        self.publish("tea")
        self.wait_sent()
        self.pause(pusher)
        self.publish("milk")
        self.assertEqual(self.stop(pusher)[-1]["cause"], "the outbox is paused")
        self.resume()
        self.shows("ROWS_WAITING", r"no sender for \d+[sm], 1 row waiting for \d+[sm]")

    def test_job_reports_rows_for_a_mistyped_stream(self):
        pusher = self.start_pusher()
        pusher.wait_idle()
        self.publish("tea", stream="order")
        self.assertEqual(self.stop(pusher)[-1]["stream"], "order")
        self.shows("ROWS_WAITING", r"no sender for \d+[sm], stream order has 1 row waiting for \d+[sm]")

    def test_job_reports_rows_of_another_schema(self):
        self.db.run_script(f"CREATE SCHEMA tenant; SET search_path = tenant; {self.pyramid('sql', 'postgresql')}")
        pusher = self.start_pusher()
        pusher.wait_idle()
        self.db.query("SELECT tenant.pyramid_publish('orders', value => 'tea')")
        self.assertEqual(self.stop(pusher)[-1]["stream"], "tenant.orders")

    def test_rows_of_other_pods_do_not_delay_a_stop(self):
        def publish():
            with self.db.connect() as connection:
                while not done.wait(0.002):
                    connection.execute("SELECT pyramid_publish('orders', value => 'tea')")

        done = threading.Event()
        self.enterContext(ThreadPoolExecutor(1)).submit(publish)
        self.addCleanup(done.set)
        pusher = self.start_pusher()
        for _ in range(3):
            successor = self.start_pusher()
            successor.wait_logged("the outbox is sending")
            owed = self.db.value("SELECT count(*) FROM pyramid_outbox")
            # A pusher that waited for the later rows would give up with this warning.
            self.assertNotIn(LEAVES_ROWS, [it["message"] for it in self.stop(pusher)])
            self.assertGreaterEqual(self.end(), owed)
            pusher = successor
