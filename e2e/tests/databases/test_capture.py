"""Follows docs/guides/capture-a-table.md with real pushers, through crashes, failovers, restores and recoveries."""

import json
import os
import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import psycopg

from capture import CAPTURE_LINE, from_guide, last_rows, require_capture, steps_back
from fixtures import PORTS, is_listening
from harness import RECIPES
from outbox import DatabaseTest, PooledTest
from roles import as_role

PAYMENT = """
    CREATE SEQUENCE versions;
    CREATE TABLE payment (id int PRIMARY KEY, customer_id int, amount numeric, version bigint DEFAULT nextval('versions'), card text DEFAULT 'secret');
    INSERT INTO payment (id, customer_id, amount) SELECT i, i % 7, i + 0.10 FROM generate_series(1, {}) AS i"""
TOTALS = "SELECT customer_id, sum(amount) FROM payment GROUP BY 1 ORDER BY 1"


@contextmanager
def selling(db, rows):
    """Changes the table from two connections until the block ends."""
    def sell(seed):
        draw = random.Random(seed)
        while not is_over.is_set():
            with suppress(psycopg.OperationalError, psycopg.errors.UniqueViolation), db.connect() as connection:
                while not is_over.wait(0.01):
                    connection.execute(draw.choice([
                        "UPDATE payment SET amount = amount + 1, customer_id = (customer_id + 1) % 7, version = DEFAULT WHERE id = {}",
                        "UPDATE payment SET id = -id, version = DEFAULT WHERE id = {}",
                        "INSERT INTO payment (id, customer_id, amount) VALUES ({}, 1, 2.99) ON CONFLICT DO NOTHING",
                        "DELETE FROM payment WHERE id = {}",
                    ]).format(draw.randint(1, rows)))
            is_over.wait(0.1)

    is_over = threading.Event()
    with ThreadPoolExecutor() as threads:
        sellers = [threads.submit(sell, seed) for seed in range(2)]
        try:
            yield
        finally:
            is_over.set()
    for seller in sellers:
        seller.result()


class DevTest(DatabaseTest):
    """Runs `pyramid dev` with the outboxes of some databases, and the recipe as their consumer."""

    def setUp(self):
        super().setUp()
        require_capture(self, self.db)

    def start_recipe(self, db, port):
        process = self.start(sys.executable, RECIPES / "table_copy.py", env=db.environment(PORT=str(port)))
        self.until("the recipe is listening", lambda: is_listening(port, "127.0.0.1"))
        return process

    def wait(self, name, timeout="5m"):
        return json.loads(self.run_command("pyramid", "sub", "wait", name, f"--timeout={timeout}", "--output=json").stdout)

    def assert_applied(self, name):
        result = self.wait(name)
        self.assertEqual(result["result"], "APPLIED", result)


class Guide(DevTest):
    def test_running_shop_gets_exact_totals_in_another_database(self):
        self.db.query(PAYMENT.format(2500) + "; ANALYZE payment")
        reports, port = self.create_database("reports"), next(PORTS)
        self.start_recipe(reports, port)
        self.db.run_script(from_guide("backfill_share = 0") + CAPTURE_LINE * 2)
        self.start_dev(f"--subscribe=payments=http://127.0.0.1:{port}/", "--outbox=payments", f"--outbox-url={self.db.url}?sslmode=disable")
        summary = "backfill paused at 0 of about 2500 rows"
        self.until("the subscription shows the backfill", lambda: summary in self.run_command("pyramid", "sub", "status", "dev-payments").stdout)
        result = self.wait("dev-payments", "1s")
        self.assertEqual((result["result"], result["outbox"]["state"], result["outbox"]["backfill"]),
                         ("TIMEOUT", "BACKFILLING", {"rows": 0, "estimated_rows": 2500, "is_paused": True}))

        with selling(self.db, 2500):
            self.until("live changes pass the paused backfill", lambda: reports.value("SELECT count(*) > 5 FROM payments"))
            self.db.query("UPDATE pyramid_outbox_settings SET backfill_share = DEFAULT")
            self.assert_applied("dev-payments")
            self.assertEqual(self.db.query("SELECT state FROM pyramid_captures()"), [("live",)])
            self.pyramid("outbox", "repair", "payments", "--dry-run")
        self.assert_applied("dev-payments")
        self.assertEqual(reports.query("SELECT customer_id, amount FROM totals ORDER BY 1"), self.db.query(TOTALS))
        self.assertEqual(reports.query("SELECT key::int, customer_id, amount FROM payments ORDER BY 1"),
                         self.db.query("SELECT id, customer_id, amount FROM payment ORDER BY 1"))
        self.until("the backfilled rows have left", lambda: not self.db.query("SELECT 1 FROM pyramid_outbox WHERE headers IS NULL AND value <> ''"))

        self.db.run_script(from_guide("pyramid_uncapture("))
        result = self.wait("dev-payments")
        self.assertEqual((result["result"], result["outbox"]["error"]), ("OUTBOX_STOPPED", "REPAIR_NEEDED"), result)
        repair = self.run_command("sh", "-c", result["message"].split("`")[1] + " --yes", check=True)
        self.assertIn("The stream agrees with the table", repair.stdout)
        self.db.query("TRUNCATE payment")
        self.assert_applied("dev-payments")
        self.assertEqual(reports.query("SELECT 1 FROM payments UNION ALL SELECT 1 FROM totals"), [])


class Handlers(DevTest):
    def test_captured_table_of_a_handler_survives_replay_restore_and_rebuild(self):
        def assert_exact():
            self.assert_applied("dev-payments")
            self.until("the next stream has the totals", lambda: [
                (row["customer_id"], row["amount"]) for _, row in sorted(last_rows((it["key"], it["value"]) for it in self.records("totals")).items())
            ] == [(customer, float(amount)) for customer, amount in self.db.query(TOTALS)])
            self.assertEqual(reports.query("SELECT * FROM pyramid_outbox_withheld()"), [])

        def repair():
            self.until("the stream shows the loss", lambda: "REPAIR_NEEDED" in self.pyramid("stream", "info", "totals"))
            self.assert_applied("dev-payments")
            self.pyramid("outbox", "repair", "totals", "--yes")

        self.db.run_script(f"{PAYMENT.format(50)}; {CAPTURE_LINE}")
        reports, port = self.create_database("reports"), next(PORTS)
        recipe = self.start_recipe(reports, port)
        capture = "SELECT pyramid_capture('totals', 'totals', '{amount}')"
        reports.query(capture)
        self.start_dev(f"--subscribe=payments=http://127.0.0.1:{port}/", "--outbox=payments", f"--outbox-url={self.db.url}?sslmode=disable",
                       "--outbox=totals", f"--outbox-url={reports.url}?sslmode=disable")
        assert_exact()
        backup = reports.dump()
        self.db.query("UPDATE payment SET amount = amount + 1; DELETE FROM payment WHERE customer_id = 3")
        assert_exact()

        end = len(self.records("totals"))
        reports.query("SELECT pyramid_replay('dev-payments', 'payments', 'totals')")
        self.until("the replay has published", lambda: len(self.records("totals")) > end + 6)
        assert_exact()

        recipe.kill()
        self.pyramid("stream", "cursor", "set", "totals", "outbox-paused", "restore")
        reports.run_script(backup)
        self.pyramid("stream", "cursor", "rm", "totals", "outbox-paused", "--yes")
        recipe = self.start_recipe(reports, port)
        repair()
        assert_exact()

        recipe.kill()
        self.server.admin.query("DROP DATABASE reports (FORCE)")
        self.db.query("UPDATE payment SET amount = 1")
        self.create_database("reports")
        self.start_recipe(reports, port)
        reports.query(capture)
        self.until("the database is rebuilt", lambda: reports.query("SELECT customer_id, amount FROM totals ORDER BY 1") == self.db.query(TOTALS))
        assert_exact()


class PusherTest(PooledTest):
    """Captures `payment` into the stream `orders`, which a role without access to the table sends."""

    is_pooled = False

    def capture(self, rows):
        require_capture(self, self.db)
        self.server.admin.query("CREATE ROLE pusher LOGIN")
        self.db.query(f"{PAYMENT.format(rows)}; SELECT pyramid_grant('pusher', 'send'), pyramid_capture('payment', 'orders', '{{amount,version}}')")

    def url(self, db):
        return super().url(db if self.is_pooled else as_role(db, "pusher"))

    def pairs(self):
        return [(it["key"], it["value"]) for it in self.records("orders") if not it.get("erased")]

    def wait_live(self):
        self.until("the backfill has ended", lambda: self.db.value("SELECT state FROM pyramid_captures()") == "live")
        self.wait_sent()

    def assert_stream_has_table(self):
        self.wait_live()
        table = self.db.query("SELECT id::text, json_build_object('id', id, 'amount', amount, 'version', version) FROM payment")
        self.assertEqual(last_rows(self.pairs()), dict(table))

    def repair(self, code, *flags):
        environment = os.environ | {"PYRAMID_OUTBOX_URL": f"{self.url(self.db)}?sslmode=disable"}
        result = self.run_command("pyramid", "outbox", "repair", "orders", "--output=json", *flags, env=environment)
        self.assertEqual(result.returncode, code, result)
        found = json.loads(result.stdout.splitlines()[0])
        return found["changed_rows"], found["deleted_rows"], found["maybe_erased_keys"]


class Repairs(PusherTest):
    def test_restore_brings_no_erased_person_back(self):
        self.capture(20)
        self.db.query("UPDATE pyramid_outbox_settings SET backfill_share = 0")
        pusher = self.start_pusher()
        self.db.query("UPDATE payment SET amount = 0 WHERE id = 2")
        self.wait_sent()
        self.until("the metrics show the backfill", lambda: pusher.metrics().get("backfilled_rows") == 0)
        self.until("the pusher is ready", lambda: self.api.get(f"http://{pusher.ops}/readyz").is_success)
        backup = self.db.dump()
        self.db.query("UPDATE pyramid_outbox_settings SET backfill_share = 1")
        self.wait_live()
        self.db.query("INSERT INTO payment VALUES (21); UPDATE payment SET amount = 1 WHERE id = 2; DELETE FROM payment WHERE id IN (3, 17)")
        self.wait_sent()
        self.pyramid("stream", "erase", "orders", "--key=17", "--reason=test", "--yes")
        pusher.kill()

        # The backup has the person, and a backfill that has not reached the person yet.
        self.db.run_script(f"{backup}; UPDATE public.pyramid_outbox_settings SET backfill_share = 1")
        pusher = self.start_pusher()
        self.until("the stream asks for a review", lambda: "REVIEW_NEEDED" in self.pyramid("stream", "info", "orders"))
        self.review()
        self.assertIn("pyramid outbox repair orders", pusher.wait_remedy("REPAIR_NEEDED", "repair"))
        self.db.query("DELETE FROM pyramid_outbox_lost")
        self.assertEqual(self.repair(3, "--dry-run"), (2, 1, ["17"]))
        self.assertEqual(self.repair(3, "--yes"), (2, 1, ["17"]))
        self.assertEqual(self.db.value("SELECT state FROM pyramid_captures()"), "needs repair")
        self.assertEqual({value for key, value in self.pairs() if key == "17"}, {""})

        self.db.query("DELETE FROM payment WHERE id = 17")
        self.assertEqual(self.repair(0, "--yes"), (0, 0, []))
        self.assert_stream_has_table()
        self.until("the error has ended", lambda: "error" not in pusher.metrics())
        self.assertEqual({value for key, value in self.pairs() if key == "17"}, {""})

        # A person who is erased from the stream but still in the table comes back only on request.
        self.run_command("pyramid", "stream", "erase", "orders", "--key=5", "--reason=test", "--yes")
        self.assertEqual(self.repair(3, "--yes"), (0, 0, ["5"]))
        self.repair(0, "--yes", "--include-erased")
        self.assert_stream_has_table()


class Erasures(PusherTest):
    def test_repair_remembers_an_erasure_whose_records_are_trimmed(self):
        self.capture(3)
        self.start_pusher()
        self.wait_live()
        self.pyramid("stream", "erase", "orders", "--key=2", "--reason=test", "--yes")
        self.pyramid("stream", "trim", "orders", "2", "--yes")
        self.assertEqual(sorted(self.repair(3, "--yes")[2]), ["1", "2"])
        self.assertEqual(self.end(), 3)

    def test_new_database_backfills_no_erased_person(self):
        self.pyramid("stream", "append", "orders", "--key=7", "secret")
        self.pyramid("stream", "erase", "orders", "--key=7", "--reason=test", "--yes")
        self.capture(8)
        self.start_pusher().wait_remedy("REPAIR_NEEDED", "repair")
        self.assertIn("7", self.repair(3, "--yes")[2])
        self.assertEqual(self.pairs(), [])
        self.db.query("DELETE FROM payment WHERE id = 7")
        self.repair(0, "--yes", "--include-erased")
        self.assert_stream_has_table()

    def test_erasure_finds_a_row_between_archived_backfills(self):
        def kept_values():
            return [json.loads(value or "null") for (value,) in self.db.query("SELECT convert_from(value, 'UTF8') FROM pyramid_outbox WHERE key = '7'")]

        self.capture(20)
        self.start_pusher()
        self.wait_live()
        self.db.query("UPDATE payment SET amount = 4711 WHERE id = 7")
        self.wait_sent()
        self.db.query("SELECT pyramid_backfill('orders')")
        self.wait_live()
        self.db.query("DELETE FROM payment WHERE id = 7")
        self.wait_sent()
        self.archive_batches()
        self.assertEqual(len(kept_values()), 2)

        self.pyramid("stream", "erase", "orders", "--key=7", "--reason=test", "--yes")
        self.until("only the deletion event is left", lambda: kept_values() == [None])
        self.assert_stream_has_table()


class Faults(PusherTest):
    is_pooled = True

    def backfilled_rows(self):
        return self.db.value("SELECT backfilled_rows FROM pyramid_captures()")

    def wait_for_progress(self):
        before = self.backfilled_rows()
        self.until("the backfill has advanced", lambda: self.backfilled_rows() not in (0, before))

    def test_backfill_under_load_survives_crashes_and_a_recovery(self):
        self.capture(30000)
        self.db.query("UPDATE pyramid_outbox_settings SET backfill_share = 0.05")
        with selling(self.db, 30000):
            first = self.start_pusher()
            self.wait_for_progress()
            second = self.start_pusher()
            second.wait_logged("the outbox is sending")
            second.kill()
            self.wait_for_progress()
            self.server.crash()
            self.server.start(self.server.data)
            self.wait_for_progress()
            self.archive()
            self.wait_for_progress()
            self.recover_writer()
            self.db.query("UPDATE pyramid_outbox_settings SET backfill_share = 1")
            self.until("the backfill has ended", lambda: self.db.value("SELECT state FROM pyramid_captures()") == "live")
        self.assert_stream_has_table()
        self.assertEqual(steps_back(self.pairs()), [])
        first.wait_idle()

    def test_recovery_from_an_older_bucket_repeats_the_backfill(self):
        self.capture(1500)
        self.archive()
        self.run_command("cp", "--archive", ".pyramid/objects", "older", check=True)
        pusher = self.start_pusher()
        self.db.query("DELETE FROM payment WHERE id = 1")
        self.wait_live()
        self.archive_batches()
        self.assertEqual(self.db.value("SELECT count(*) FROM pyramid_outbox"), 1)
        pusher.kill()
        self.writer.kill()
        self.writer.wait()
        self.run_command("sh", "-ec", "rm -r .pyramid/objects; mv older .pyramid/objects", check=True)
        self.recover_writer()
        self.start_pusher()
        self.wait_for_records(1500)
        self.assert_stream_has_table()

    def test_failover_shows_an_error_until_the_repair(self):
        self.capture(1500)
        pusher = self.start_pusher()
        self.wait_live()
        standby = self.server.lagging_standby()
        self.db.query("INSERT INTO payment VALUES (-1); UPDATE payment SET amount = 0 WHERE id <= 1200; DELETE FROM payment WHERE id = 1500")
        self.wait_sent()
        self.server.fail_over(standby)
        pusher.wait_remedy("REPAIR_NEEDED", "repair")
        with selling(self.db, 1500):
            self.repair(0, "--yes")
        self.assert_stream_has_table()
        self.assertEqual((self.repair(0, "--dry-run"), self.lost_marks()), ((0, 0, []), []))
        pusher.wait_idle()


class Large(PusherTest):
    """CAPTURE_ROWS chooses another size."""

    archive_interval = "2s"

    def test_backfill_reads_and_writes_each_row_once(self):
        rows = int(os.environ.get("CAPTURE_ROWS", "100000"))
        self.capture(rows)
        self.db.query("UPDATE pyramid_outbox_settings SET backfill_share = 1")
        start, started_at = self.db.value("SELECT pg_current_wal_lsn()::text"), time.monotonic()
        pusher = self.start_pusher()
        self.wait_live()
        seconds = time.monotonic() - started_at
        self.until("the rows have left", lambda: not self.db.query("SELECT 1 FROM pyramid_outbox LIMIT 1"))
        pusher.kill()
        wal_bytes = self.db.value("SELECT pg_current_wal_lsn() - %s::pg_lsn", [start]) / rows
        print(f"{rows / seconds:.0f} rows per second, {wal_bytes:.0f} bytes of WAL per row")
        self.assertEqual(self.end(), rows)
        self.assertLess(wal_bytes, 450)
        counts = "SELECT n_tup_ins, n_tup_upd, n_tup_del FROM pg_stat_user_tables WHERE relname = 'pyramid_outbox'"
        self.until("the statistics are complete", lambda: self.db.query(counts) == [(rows, 0, rows)])
        self.assertLess(self.db.value("SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relname = 'payment'"), 1.1 * rows)
