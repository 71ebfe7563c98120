"""The call in which a pusher waits for rows, forms the batches of all streams, and gets their records."""

import re

import psycopg

from fixtures import PgBouncer
from outbox import CANNOT_SEND, OutboxTest

THROTTLED = "the outbox polls less often, because its queries are expensive"
IS_WAITING = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND query ~ 'pyramid_outbox_next_batches'"


class SingleConnectionPooler(PgBouncer):
    def configure(self, server):
        super().configure(server)
        self.settings.write_text(f"{self.settings.read_text()}\ndefault_pool_size = 1")


class Waiting(OutboxTest):
    server_settings = {"log_statement": "all"}

    def calls(self, function):
        return re.findall(rf"(?m)LOG:  (?:statement|execute <unnamed>): .*pyramid_outbox_{function}\((.*)", self.server_log())

    def server_log(self):
        return (self.directory / "log").read_text()

    def start_waiting_pusher(self, **options):
        pusher = self.start_pusher(**options)
        self.publish("first")
        self.wait_for_records(1)
        self.until("the pusher waits in the database", lambda: self.db.query(IS_WAITING))
        return pusher

    def test_only_a_large_batch_needs_a_second_call(self):
        self.start_waiting_pusher()
        self.db.query("""SELECT pyramid_publish('orders', '', 'tea', '{"a b":"","é":"c\\nd"}'), pyramid_publish('orders', 'ann', '')""")
        self.wait_for_records(3)
        self.assertEqual(self.calls("records"), [])
        self.assertEqual([(it["name"], it.get("value", "")) for it in self.records("orders")[1]["headers"][:2]], [("é", "c\nd"), ("a b", "")])
        self.publish("x" * 100_000)
        self.wait_for_records(4)
        self.assertEqual(len(self.calls("records")), 1)

    def test_streams_share_their_commits(self):
        def commits_for_one_row_each():
            self.db.query("SELECT pyramid_publish(stream, value => 'tea') FROM unnest(%s::text[]) AS stream", [streams])
            self.until("all rows have a batch", lambda: not self.db.query("SELECT 1 FROM pyramid_outbox_queue"))
            return self.db.value("SELECT count(DISTINCT sent_at) FROM unnest(%s::text[]) AS s, pyramid_outbox_last_batch(s)", [streams])

        streams = ["orders", *(f"s{it:02}" for it in range(31))]
        self.pyramid("stream", "create", *streams[1:])
        pusher = self.start_waiting_pusher(streams=",".join(streams))
        # On a slow machine, some senders can be busy when the rows come.
        self.until("a few commits form the batches of all streams", lambda: commits_for_one_row_each() <= 4)
        self.assertEqual((self.calls("records"), pusher.events(CANNOT_SEND)), ([], []))

    def test_failing_stream_does_not_stop_its_group(self):
        self.pyramid("stream", "create", "payments")
        pusher = self.start_waiting_pusher(streams="orders,payments")
        self.db.run_script("""
            ALTER TABLE pyramid_outbox_batches ADD CHECK (stream <> 'payments') NOT VALID;
            SELECT pyramid_publish('payments', value => 'cash'), pyramid_publish('orders', value => 'tea')""")
        self.wait_for_records(2)
        self.assertIn("check constraint", pusher.wait_error("DATABASE", "payments"))
        self.assertNotIn("error", pusher.metrics("orders"))

    def test_application_gets_the_only_connection_of_a_pooler(self):
        pooled = SingleConnectionPooler(self, self.server).database()
        self.start_waiting_pusher(db=pooled)
        values = [str(it) for it in range(10)]
        for value in values:
            self.publish(value, db=pooled)
        self.wait_for_records(1 + len(values))
        self.assert_stream("first", *values)
        self.assertEqual(max(int(it.split(", ")[-2]) for it in self.calls("next_batches")), 100)

    def test_wait_ends_before_the_statement_timeout(self):
        with self.db.connect() as connection:
            connection.execute("SET statement_timeout = '4s'")
            self.assertEqual(connection.execute("SELECT pyramid_outbox_wait('{orders}', '{\"\"}', '{t}', 3600000, 5)").fetchone(), ([],))
            self.assertRaises(psycopg.errors.QueryCanceled, connection.execute, "SELECT pg_sleep(3600)")

    def test_batch_after_the_cursor_ends_the_wait(self):
        self.start_waiting_pusher()
        [(start,), (last,)] = self.db.query("SELECT name FROM pyramid_outbox_batches ORDER BY number")
        wait = "SELECT pyramid_outbox_wait('{orders}', ARRAY[%s], '{t}', %s::integer, 5)"
        self.assertEqual((self.db.value(wait, [start, 3600000]), self.db.value(wait, [last, 10])), ([1], []))

    def test_waits_for_a_lock_or_a_disk_cause_no_pause(self):
        pusher = self.start_waiting_pusher()
        self.db.query("""
            CREATE FUNCTION slow_disk() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.3); RETURN NEW; END';
            CREATE TRIGGER slow_disk BEFORE INSERT ON pyramid_outbox_batches FOR EACH ROW EXECUTE FUNCTION slow_disk()""")
        for count in range(2, 10):
            self.db.query("LOCK pyramid_outbox_queue; SELECT pg_sleep(0.3); SELECT pyramid_publish('orders', value => 'tea')")
            self.wait_for_records(count)
        self.assertEqual(pusher.events(THROTTLED), [])
