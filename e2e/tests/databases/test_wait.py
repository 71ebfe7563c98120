"""Checks that `pyramid sub wait` follows rows from an outbox to the application, and names what stops them."""

import itertools
import json
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

from fixtures import HOST, PORTS, is_listening
from harness import RECIPES
from outbox import OUTBOX_TABLES, DatabaseTest

ORDER = json.dumps({"customer": "ann", "cents": 5})
PATIENT = "--timeout=5m"


class WaitTest(DatabaseTest):
    poll_seconds = 0.05

    def start_service(self, name):
        """Starts a service of the chain with its own database. Returns that database and the handler's URL."""
        db = self.create_database(name)
        port = next(PORTS)
        self.start(sys.executable, RECIPES / "chain.py", name, env=db.environment(PORT=str(port)))
        self.until(f"{name} is listening", lambda: is_listening(port, "127.0.0.1"))
        return db, f"http://127.0.0.1:{port}/"

    def start_shop(self, *flags, url=None):
        """Starts `pyramid dev` with the shop's outbox, and with a consumer whose database is `self.consumer`."""
        self.consumer, handler = self.start_service("accounting")
        self.start_dev(f"--subscribe=orders={handler}", "--outbox=orders", outbox_url(url or self.db.url), *flags)

    def wait(self, name="dev-orders", timeout=PATIENT):
        run = self.run_command("pyramid", "sub", "wait", name, timeout, "--output=json")
        result = json.loads(run.stdout or self.fail(run))
        self.assertEqual(run.returncode, int(result["result"] != "APPLIED"), run)
        return result

    def assert_applied(self, count, db=None, name="dev-orders"):
        """Asserts that the database has exactly this many invoices when the wait returns."""
        result = self.wait(name)
        self.assertEqual((result["result"], invoice_count(db or self.consumer)), ("APPLIED", count), result)

    def assert_stopped(self, error, cause, advice):
        """Asserts that the wait fails with this advice, which fits `pyramid dev`."""
        result = self.wait()
        self.assertEqual(result["result"], "OUTBOX_STOPPED", result)
        self.assertEqual((result["stream"], result["outbox"]["error"], result["outbox"]["cause"]), ("orders", error, cause), result)
        self.assertIn(advice, result["message"])
        self.assertNotRegex(result["message"], "Pod|Secret|annotation|hunter2")

    def outboxes(self):
        return json.loads(self.pyramid("stream", "info", "orders", "--output=json"))["outboxes"]


def outbox_url(url):
    return f"--outbox-url={url}?sslmode=disable"


def invoice_count(db):
    return db.value("SELECT count(*) FROM invoices")


class Wait(WaitTest):
    def test_chain_is_complete_after_a_wait_for_each_link(self):
        billing, to_billing = self.start_service("billing")
        accounting, to_accounting = self.start_service("accounting")
        self.start_dev(f"--subscribe=orders={to_billing}", f"--subscribe=invoices={to_accounting}",
                       "--outbox=orders", outbox_url(self.db.url), "--outbox=invoices", outbox_url(billing.url))
        for count in range(1, 9):
            self.publish(ORDER)
            self.assert_applied(count, billing)
            self.assert_applied(count, accounting, "dev-invoices")

    def test_copy_of_a_database_is_not_covered_by_its_original(self):
        original = self.create_database("original")
        self.consumer, handler = self.start_service("accounting")
        flags = [f"--subscribe=orders={handler}", "--outbox=orders", outbox_url(original.url)]
        publish = f"SELECT pyramid_publish('orders', value => '{ORDER}')"
        dev = self.start_dev(*flags)
        original.query(publish)
        self.assert_applied(1)
        dev.terminate()
        dev.wait()
        self.server.admin.query("CREATE DATABASE copy TEMPLATE original OWNER app")
        copy = original.url.replace("/original", "/copy")
        self.start_dev(*flags, "--outbox=orders", outbox_url(copy))
        for count in range(3, 13, 2):
            for url in [original.url, copy]:
                self.run_command("psql", url, "--command", publish, check=True)
            result = self.wait()["result"]
            self.assertTrue(result == "OUTBOX_STOPPED" or invoice_count(self.consumer) == count, (result, count))
        self.assertEqual(result, "OUTBOX_STOPPED")

    def test_outbox_that_has_not_reached_its_database_is_awaited(self):
        self.publish(ORDER)
        self.consumer, handler = self.start_service("accounting")
        # The consumer keeps its open connections, but the pusher gets none.
        self.server.process.send_signal(signal.SIGSTOP)
        self.addCleanup(self.server.process.send_signal, signal.SIGCONT)
        self.start_dev(f"--subscribe=orders={handler}", "--outbox=orders", outbox_url(self.db.url))
        self.assertIn(self.wait(timeout="--timeout=1s")["result"], ["TIMEOUT", "OUTBOX_STOPPED"])
        self.server.process.send_signal(signal.SIGCONT)
        self.assert_applied(1)

    def test_wait_returns_under_continuous_publishing(self):
        def publish():
            with self.db.connect() as connection:
                while not done.wait(0.002):
                    connection.execute("SELECT pyramid_publish('orders', gen_random_uuid()::text, %s::text)", [next(orders)])

        self.start_shop()
        self.pyramid("sub", "scale", "dev-orders", "--shards=4", "--yes")
        orders = map('{{"customer":"ann","cents":{}}}'.format, itertools.count())
        done = threading.Event()
        publishing = self.enterContext(ThreadPoolExecutor(1)).submit(publish)
        self.addCleanup(done.set)
        for _ in range(4):
            self.publish(*itertools.islice(orders, 50))
            owed = {json.loads(value)["cents"] for (value,) in self.db.query("SELECT value FROM pyramid_outbox")}
            self.assertEqual(self.wait()["result"], "APPLIED")
            self.assertEqual(owed - {cents for (cents,) in self.consumer.query("SELECT cents FROM invoices")}, set())
        self.assertFalse(publishing.done())

    def test_emptied_or_recreated_database_leaves_no_stale_outbox(self):
        self.start_shop()
        self.publish(ORDER)
        self.assert_applied(1)
        self.db.run_script(f"TRUNCATE {OUTBOX_TABLES}")
        self.assert_applied(1)
        self.publish(ORDER)
        self.assert_applied(2)
        self.server.admin.query("DROP DATABASE shop WITH (FORCE)")
        self.create_database("shop")
        self.publish(ORDER)
        self.assert_applied(3)
        self.assertEqual([(it["cursor"], it["pod"]) for it in self.outboxes()], [(self.cursor_name(), None)])

    def test_each_cause_is_named_and_ends_with_its_remedy(self):
        admin = self.server.admin
        admin.query("CREATE ROLE sender LOGIN PASSWORD 'other'")
        (self.server.data / "pg_hba.conf").write_text("host all sender all md5\nhost all all all trust\n")
        admin.query("SELECT pg_reload_conf()")
        self.start_shop(url=f"postgresql://sender:hunter2@{HOST}:{self.server.port}/later")
        self.assert_stopped("DATABASE", "LOGIN_REFUSED", "the password in --outbox-url")
        admin.query("ALTER ROLE sender PASSWORD 'hunter2'")
        self.assert_stopped("DATABASE", "NO_DATABASE", "/later) does not exist")
        db = self.server.create_database("later")
        self.assert_stopped("NOT_INSTALLED", None, "`pyramid sql postgresql`")
        db.migrate()
        self.publish(ORDER, db=db)
        self.assert_stopped("DATABASE", "NO_PRIVILEGE", "pyramid_grant")

        self.until("the status shows the outbox", lambda: "; outbox of orders: failing with DATABASE" in self.pyramid("sub", "status").splitlines()[0])
        [stopped] = json.loads(self.pyramid("sub", "status", "dev-orders", "--output=json"))["stopped_outboxes"]
        self.assertEqual((stopped["stream"], stopped["state"]), ("orders", "FAILING"))

        db.query("SELECT pyramid_grant('sender', 'send')")
        self.assert_applied(1)
        self.server.crash()
        self.assert_stopped("DATABASE", "UNREACHABLE", "Start PostgreSQL")

    def test_row_that_cannot_be_sent_and_a_pause_end_the_wait(self):
        self.start_shop()
        self.db.query("INSERT INTO pyramid_outbox (stream, value) VALUES ('orders', convert_to(repeat('x', 2000000), 'UTF8'))")
        self.assert_stopped("ROW_INVALID", None, "the log of pyramid dev")
        self.db.query("DELETE FROM pyramid_outbox")
        self.publish(ORDER)
        self.assert_applied(1)
        self.pyramid("stream", "cursor", "set", "orders", "outbox-paused", "test")
        self.assert_stopped(None, None, "`pyramid stream cursor rm orders outbox-paused")
        self.pyramid("stream", "cursor", "rm", "orders", "outbox-paused", "--yes")
        self.publish(ORDER)
        self.assert_applied(2)


class SlowWait(WaitTest):
    def test_misspelt_stream_gets_advice_about_the_flag(self):
        self.start_shop()
        self.publish(ORDER, stream="order")
        [outbox] = self.until("the rows are late", lambda: [it for it in self.outboxes() if it["state"] == "ROWS_WAITING"])
        self.assertIn("is in --outbox", outbox["message"])
        self.assertNotIn("Pod", outbox["message"])

    def test_rows_are_followed_through_a_change_of_leader(self):
        self.start_shop("--replicas=3")
        for count in range(1, 4):
            self.publish(ORDER)
            self.assert_applied(count)
            self.pyramid("replica", "transfer")
