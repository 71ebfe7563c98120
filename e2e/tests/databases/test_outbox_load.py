"""What the outbox costs its database, in buffers, calls and WAL bytes."""

import itertools
import json
import re
import time

import httpx

from fixtures import PostgreSQLDatabase
from outbox import DatabaseTest, OutboxTest, from_guide

FILL = "SELECT count(pyramid_publish(%s, 'ann', repeat('x', 200))) FROM generate_series(1, %s)"
LAST_BATCH = "coalesce((SELECT name FROM pyramid_outbox_last_batch('orders')), '')"
NEXT_BATCH = f"pyramid_outbox_next_batch('orders', (SELECT database_id FROM pyramid_outbox_settings), 'a/7', 0, {LAST_BATCH})"
CALLS = {
    "next_batches": f"""pyramid_outbox_next_batches(
        '{{orders}}', ARRAY[(SELECT database_id::text FROM pyramid_outbox_settings)], '{{a/7}}', '{{0}}', ARRAY[{LAST_BATCH}],
        ARRAY['0:0'], '{{t}}', 0, 1)""",
    "records": f"pyramid_outbox_records('orders', {LAST_BATCH}, 1000000)",
    "poll": f"pyramid_outbox_poll('{{orders}}', ARRAY[{LAST_BATCH}], true)",
    "expire": f"pyramid_outbox_expire('orders', {LAST_BATCH})",
}


class Functions(DatabaseTest):
    """Calls the functions as a pusher does, on one connection, whose plans are from the time of empty tables."""

    def setUp(self):
        super().setUp()
        self.connection = self.enterContext(self.db.connect())
        self.connection.execute("ANALYZE")

    def send(self, rows, batch_rows=1000):
        for _ in range(rows // batch_rows):
            self.connection.execute(FILL, ["orders", batch_rows])
            self.connection.execute(f"SELECT * FROM {NEXT_BATCH}")

    def buffers(self):
        """Returns the buffers that each call reads to send one row."""
        for _ in range(4):
            self.connection.execute(FILL, ["orders", 1])
            counts = {name: self.pages(call) for name, call in CALLS.items()}
        return counts

    def pages(self, call, parameters=None):
        plan = self.connection.execute(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) SELECT * FROM {call}", parameters).fetchone()[0][0]["Plan"]
        return plan["Shared Hit Blocks"] + plan["Shared Read Blocks"]

    def assert_as_cheap_as(self, usual):
        for name, count in self.buffers().items():
            self.assertLess(count, 2 * usual[name] + 20, f"{name}, with {usual}")

    def test_old_snapshot_makes_no_call_expensive(self):
        self.connection.execute("UPDATE pyramid_outbox_settings SET retention = '0'")
        usual = self.buffers()
        reader = self.enterContext(self.db.connect())
        reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SELECT 1")
        self.send(50_000)
        self.send(5000, batch_rows=1)
        while self.connection.execute(f"SELECT has_more FROM {CALLS['expire']}").fetchone()[0]:
            pass
        self.assert_as_cheap_as(usual)

    def test_kept_rows_and_other_streams_make_no_call_expensive(self):
        usual = self.buffers()
        self.send(20_000)
        self.send(2000, batch_rows=1)
        self.connection.execute(FILL, ["other", 50_000])
        # A poll counts up to 10,000 rows of the other stream.
        self.assert_as_cheap_as(usual | {"poll": usual["poll"] + 10_000 // 20})
        self.connection.execute("ANALYZE")
        self.assert_as_cheap_as(usual | {"poll": usual["poll"] + 10_000 // 20})

    def test_no_call_of_a_catch_up_grows_with_the_lost_batches(self):
        """The database was restored from a backup in which all rows were waiting."""
        def pages_after(group_count):
            for _ in range(group_count):
                group = [{"name": f"{it + 1}:", "base": f"{it}:" if it else start, "marks": [marks[it]], "first_offset": it}
                         for it in itertools.islice(numbers, 250)]
                stored = self.pages(store, [json.dumps(group)])
            unknown_cursor = self.pages("pyramid_outbox_poll('{orders}', '{999999:}', true)")
            with self.connection.transaction(force_rollback=True):
                return {"store": stored, "poll": unknown_cursor, "expire": self.pages(CALLS["expire"])}

        self.connection.execute(FILL, ["orders", 20_000])
        marks = [it for (it,) in self.db.query("SELECT mark::text FROM pyramid_outbox_queue ORDER BY id")]
        self.connection.execute(f"SELECT {NEXT_BATCH.replace(LAST_BATCH, repr('999999:'))}")
        start = self.db.value(f"SELECT {LAST_BATCH}")
        store = "pyramid_outbox_store_batches('orders', (SELECT database_id FROM pyramid_outbox_settings), 'a/7', 0, '999999:', %s)"
        numbers = itertools.count()
        reader = self.enterContext(self.db.connect())
        reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SELECT 1")
        usual = pages_after(8)
        for name, count in pages_after(72).items():
            self.assertLess(count, 1.5 * usual[name], f"{name}, with {usual}")

    def test_batch_of_large_rows_does_not_measure_the_whole_backlog(self):
        self.connection.execute("SELECT pyramid_publish('orders', value => repeat('x', 100000), headers => '{\"a\":\"b\"}') FROM generate_series(1, 1000)")
        with self.connection.transaction():
            fetched = "SELECT pg_stat_get_xact_tuples_returned('pyramid_outbox_pkey'::regclass)"
            [before] = self.connection.execute(fetched).fetchone()
            self.assertEqual(self.connection.execute(f"SELECT row_count FROM {NEXT_BATCH}").fetchone(), (5,))
            self.assertLess(self.connection.execute(fetched).fetchone()[0] - before, 100)

    def test_record_writes_at_most_four_times_the_wal_of_an_insert(self):
        def wal_bytes(write):
            admin.query("CHECKPOINT")
            start = self.db.value("SELECT pg_current_wal_insert_lsn()::text")
            for _ in range(1000):
                write()
            return self.db.value("SELECT pg_current_wal_insert_lsn() - %s::pg_lsn", [start])

        admin = PostgreSQLDatabase(self.server, "shop", role="postgres")
        self.connection.execute("SET synchronous_commit = off; CREATE TABLE plain (id bigserial PRIMARY KEY, stream text, key text, value text)")
        self.send(100_000)
        admin.query("VACUUM")
        plain = wal_bytes(lambda: self.connection.execute("INSERT INTO plain (stream, key, value) VALUES ('orders', 'ann', repeat('x', 200))"))
        # Each record has a batch of its own, which is the most expensive case.
        self.assertLess(wal_bytes(lambda: self.send(1, batch_rows=1)), 4 * plain)
        self.assertEqual(self.db.value("SELECT count(*) FROM pyramid_outbox WHERE xmax <> 0"), 0, "sending has rewritten a row")


class Pods(OutboxTest):
    def setUp(self):
        super().setUp()
        self.server.admin.run_script("ALTER SYSTEM SET log_line_prefix = '%p '; SELECT pg_reload_conf(); ALTER ROLE app SET log_statement = 'all'")

    def calls(self, function):
        """Returns the process id of each call that a pusher has made."""
        return re.findall(rf"(?m)^(\d+) LOG:  statement: SET .*pyramid_outbox_{function}\(", (self.directory / "log").read_text())

    def sender(self):
        return self.db.value("SELECT (SELECT sender FROM pyramid_outbox_streams)")

    def start_sender(self):
        before = self.sender()
        pusher = self.start_pusher()
        self.until("the new Pod is the sender", lambda: self.sender() not in [before, None])
        return pusher

    def test_standbys_poll_rarely_and_leave_the_work_to_the_sender(self):
        for _ in range(4):
            self.start_sender()
        standbys = set(self.calls("claim"))
        self.start_sender()
        first = len(self.calls("poll"))
        self.until("the earlier Pods have seen the claim", lambda: all(self.calls("poll")[first:].count(it) > 1 for it in standbys))
        start, first, first_round = time.monotonic(), len(self.calls("poll")), len(self.calls("next_batches"))
        for number in range(20):
            self.publish(str(number))
            self.wait_for_records(number + 1)
        polls, seconds = self.calls("poll")[first:], time.monotonic() - start
        # A slow machine can only lower the rate of polls. But if it stalls the sender, a standby rightly takes over.
        idle = standbys - set(self.calls("next_batches")[first_round:])
        self.assertGreaterEqual(len(idle), 1)
        for standby in idle:
            self.assertLessEqual(polls.count(standby), seconds / 2 + 1)

    def test_standby_takes_over_at_its_second_poll(self):
        self.start_sender()
        [standby] = set(self.until("the first Pod polls", lambda: self.calls("poll")))
        self.start_sender().kill()
        dead = self.sender()
        self.publish("tea")
        polls = self.calls("poll").count(standby)
        self.wait_for_records(1)
        log = (self.directory / "log").read_text().split("pyramid_outbox_next_batches(ARRAY")[0]
        self.assertLessEqual(len(re.findall(rf"(?m)^{standby} LOG:  statement: SET .*pyramid_outbox_poll", log)) - polls, 3)
        self.until("the standby is the sender", lambda: self.sender() != dead)

    def test_stopping_sender_hands_over_before_a_row_waits(self):
        self.start_sender()
        first = self.sender()
        self.start_sender().process.terminate()
        self.until("the first Pod is the sender again", lambda: self.sender() == first)

    def test_expensive_polls_get_rare_and_are_reported(self):
        def is_throttled():
            return re.search(r"(?m)^pyramid_pusher_outbox_throttled 1", self.api.get(f"http://{pusher.ops}/metrics").text)

        pusher = self.start_sender()
        # Each call uses 20,000 pages, and takes at least 50 ms.
        self.db.query("""
            ALTER FUNCTION pyramid_outbox_check RENAME TO cheap_check;
            CREATE FUNCTION pyramid_outbox_check() RETURNS pyramid_outbox_settings LANGUAGE plpgsql AS $$
            DECLARE settings public.pyramid_outbox_settings := public.cheap_check();
            BEGIN
                PERFORM pg_sleep(0.05), sum((SELECT count(*) FROM public.pyramid_outbox_queue WHERE stream = 'other' AND id > -n))
                FROM generate_series(1, 20000) AS n;
                RETURN settings;
            END $$""")
        self.publish("waiting", stream="other")
        pusher.wait_logged("the outbox polls less often, because its queries are expensive")
        self.assertTrue(is_throttled())
        start, first = time.monotonic(), len(self.calls(r"\w+"))
        self.publish("tea")
        self.wait_for_records(1)
        count = self.until("the pusher has made ten calls", lambda: (count := len(self.calls(r"\w+")) - first) >= 10 and count)
        # The calls of one round, and the scan, can come before their wait.
        self.assertLess((count - 4) * 0.05 / (time.monotonic() - start), 0.06)

    def test_application_waits_for_the_effect_of_its_record(self):
        consumer_db = self.start_consumer()
        pusher = self.start_pusher("--subscriptions=totals=http://127.0.0.1:8081/")
        pusher.wait_idle()
        names = {"json": json}
        exec(from_guide("def publish_and_wait"), names)
        with self.db.connect() as db, httpx.Client(base_url=f"http://127.0.0.1:{pusher.local_port}/v1", headers=self.api.headers, timeout=300) as api:
            self.until("the consumer is ready", lambda: api.get("/streams/orders/applied", params={"position": api.get("/streams/orders").json()["next"]}).is_success)
            for count in range(1, 20):
                names["publish_and_wait"](db, api, "ann", '{"customer":"ann","cents":1}')
                self.assertEqual(consumer_db.query("SELECT * FROM totals"), [("ann", count)])
