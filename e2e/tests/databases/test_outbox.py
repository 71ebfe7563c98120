"""Runs the outbox through failovers of its database and recoveries of the Writer.

Tests that need an exact order of events import the program, and call its rounds themselves.
"""

import importlib.util
import itertools
import json
import logging
import random
import re
import shutil
import signal
import sys
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import SimpleNamespace
from urllib.parse import unquote_to_bytes

import httpx
import psycopg

from fixtures import HOST, Node, PgBouncer, PostgreSQL, TestCase
from harness import RECIPES, ROOT

PROGRAM = RECIPES / "outbox.py"
MIGRATION = (RECIPES / "outbox.sql").read_text()
GUIDE_SQL = re.findall(r"```sql\n(.*?)```", (ROOT / "docs/guides/outbox.md").read_text(), re.DOTALL)
KEY_BYTES_MAX = 2048
VALUE_BYTES_MAX = 1_000_000
BATCH_BYTES_MAX = 512 * 1024


def import_program():
    spec = importlib.util.spec_from_file_location("outbox", PROGRAM)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    module.log.addHandler(logging.NullHandler())
    return module


def field_bytes(record, name):
    encoded = b64decode(record.get(f"{name}_base64", "")) or unquote_to_bytes(record.get(f"{name}_encoded", ""))
    return encoded or record.get(name, "").encode()


class OutboxTest(TestCase):
    def setUp(self):
        super().setUp()
        self.server = PostgreSQL(self)
        self.db = self.create_database("shop")
        self.outbox = import_program()
        self.addCleanup(self.outbox.pyramid.close)

    def create_database(self, name):
        db = self.server.create_database(name)
        db.run_script(MIGRATION)
        return db

    def run_until_idle(self, connection):
        self.until("the outbox is idle", lambda: self.outbox.run_round(connection) == self.outbox.POLL_SECONDS)


class WriterTest(OutboxTest):
    def setUp(self):
        super().setUp()
        self.start_writer()
        self.pyramid("stream", "create", "orders")

    def start_writer(self):
        # Only `archive` archives the log, so a recovery loses everything after it.
        self.writer = self.start_dev_for_nodes("--archive-interval=10m")

    def archive(self):
        self.pyramid("drain")
        self.pyramid("drain", "--undo")

    def ship_first_chunk(self):
        self.pyramid("stream", "seal", "orders")
        [chunk] = self.until("the chunk is shipped", lambda: list((self.directory / ".pyramid").rglob("*.pyc")))
        return chunk

    def recover_writer(self, *flags):
        self.writer.kill()
        self.writer.wait()
        (self.directory / ".pyramid/identity").unlink()
        for name in ["wal", "checkpoint"]:
            shutil.rmtree(self.directory / ".pyramid" / name, ignore_errors=True)
        self.pyramid("recover", "--take-over", "--allow-loss", "--segment-bytes=16MiB", *flags)
        self.start_writer()

    def start_copy(self, db=None, **variables):
        return self.start(sys.executable, PROGRAM, env=(db or self.db).environment(**variables))

    def insert(self, *values):
        self.db.query("INSERT INTO outbox (key, value) SELECT 'customer-17', unnest(%s::text[])", [list(values)])

    def send(self, *values):
        """Inserts the values, and appends all rows that the stream lacks."""
        self.insert(*values)
        with self.db.connect() as connection:
            self.run_until_idle(connection)

    def age(self, interval):
        self.db.query("UPDATE outbox_batches SET sent_at = sent_at - %s::interval", [interval])

    def end(self):
        return self.api.get("/streams/orders").json()["next_offset"]

    def wait_for_records(self, count):
        self.until(f"the stream has {count} records", lambda: self.end() >= count)

    def assert_stream(self, *values):
        self.assertEqual([it["value"] for it in self.records("orders")], list(values))

    def assert_stops(self, message, db=None, **variables):
        before = self.end()
        result = self.run_command(sys.executable, PROGRAM, env=(db or self.db).environment(**variables), timeout=120)
        self.assertEqual(result.returncode, 1)
        self.assertRegex(result.stderr, f"{message}.*; see docs/guides/outbox.md#if-the-outbox-stops\n$")
        self.assertEqual(self.end(), before)

    def continue_after_batch(self, index):
        """Follows the guide for an outbox that has stopped."""
        name = self.db.query(GUIDE_SQL[-1])[index][0]
        self.pyramid("stream", "cursor", "set", "orders", "outbox", name, "--yes")
        self.send()


class Rows(WriterTest):
    def test_table_accepts_only_what_the_stream_does(self):
        def insert(row):
            self.db.query(f"INSERT INTO outbox ({', '.join(row)}) VALUES ({', '.join(['%s'] * len(row))})", list(row.values()))

        key = "é" * (KEY_BYTES_MAX // 2)
        value = "é" * (VALUE_BYTES_MAX // 2)
        for row in [
            {"key": "no value"},
            {"value": "", "value_bytes": b""},
            {"key": "", "key_bytes": b"", "value": ""},
            {"key": key + "x", "value": ""},
            {"key_bytes": bytes(KEY_BYTES_MAX + 1), "value": ""},
            {"value": value + "x"},
            {"value_bytes": bytes(VALUE_BYTES_MAX + 1)},
        ]:
            self.assertRaises(psycopg.errors.CheckViolation, insert, row)

        rows = [
            {"value": ""},
            {"key": "東京", "value": '{"path":"C:\\\\x41"}\n\u2028'},
            {"key_bytes": b"\0\xc8", "value_bytes": bytes(range(256))},
            {"key": key, "value": value},
            {"key_bytes": bytes(KEY_BYTES_MAX), "value_bytes": bytes(VALUE_BYTES_MAX)},
            {"key": "", "value": "\x01" * VALUE_BYTES_MAX},
        ]
        for row in rows:
            insert(row)
        backup = self.db.dump()
        self.send()
        # The same records must also be readable when the database has lost their batches.
        self.db.run_script(backup)
        self.send()
        records = self.records("orders")
        for name in ["key", "value"]:
            expected = [row.get(f"{name}_bytes") or row.get(name, "").encode() for row in rows]
            self.assertTrue([field_bytes(it, name) for it in records] == expected, name)

    def test_batches_are_limited_by_rows_and_bytes(self):
        half = "x" * (BATCH_BYTES_MAX // 2 - len("customer-17"))
        self.send(half, half)
        self.send(half, half + "x")
        self.send(*["tea"] * 1001)
        self.assertEqual(self.db.value("SELECT array_agg(record_count ORDER BY number) FROM outbox_batches"), [0, 2, 1, 1, 1000, 1])
        self.assertEqual(self.end(), 1005)

    def test_late_commit_is_sent_and_a_rollback_is_not(self):
        self.db.query("CREATE TABLE customers AS SELECT 17 AS id, 500 AS credit")
        with self.db.connect(autocommit=False) as slow:
            slow.execute("INSERT INTO outbox (value) VALUES ('rolled back')")
            slow.rollback()
            slow.execute("INSERT INTO outbox (value) VALUES ('lowest id')")
            self.db.run_script(GUIDE_SQL[0])
            self.send()
        self.db.run_script(MIGRATION)
        self.send()
        self.assert_stream('{"item":"tea"}', "lowest id")

    def test_rows_expire_a_day_after_they_were_appended(self):
        self.send("tea")
        self.archive()
        self.age("23:00")
        self.send()
        self.assertEqual(self.db.query("SELECT value FROM outbox"), [("tea",)])
        # This batch waits for a day, because its append fails.
        self.insert("milk")
        self.db.query("SELECT outbox_next_batch('orders', 'outbox', %s)", [self.outbox.read_cursor()])
        self.age("24:00")
        self.send()
        self.assertEqual(self.db.query("SELECT value FROM outbox"), [("milk",)])
        # The cursor returns to a batch whose rows have expired.
        self.recover_writer()
        self.assert_stream("tea")
        self.send()
        self.assert_stream("tea", "milk")


class Copies(WriterTest):
    def test_killed_copies_behind_pgbouncer_keep_a_key_in_order(self):
        def change(client):
            with self.db.connect() as connection:
                for _ in range(25):
                    with connection.transaction():
                        (version,) = connection.execute("UPDATE things SET version = version + 1 RETURNING version").fetchone()
                        connection.execute("INSERT INTO outbox (key, value) VALUES ('thing', %s)", [str(version)])

        self.db.query("CREATE TABLE things AS SELECT 0 AS version")
        pooled = PgBouncer(self, self.server).database()
        copies = [self.start_copy(pooled) for _ in range(3)]
        with ThreadPoolExecutor() as clients:
            for committed in range(0, 400, 100):
                changes = clients.map(change, range(4))
                self.wait_for_records(committed + 1)
                self.assertEqual([it.poll() for it in copies], [None] * 3, self.logged())
                copies.pop(0).kill()
                copies.append(self.start_copy(pooled))
                list(changes)
        self.wait_for_records(400)
        self.send()
        self.assert_stream(*map(str, range(1, 401)))

    def test_silent_node_blocks_neither_other_copies_nor_vacuum(self):
        def is_waiting():
            return self.db.query("SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND client_addr = %s", [node.address])

        def vacuum_frees_all():
            self.db.query("VACUUM stock")
            return self.db.value("SELECT pg_relation_size('stock')") == 0

        node = Node(self)
        with self.db.connect(autocommit=False) as blocker:
            # The node goes silent while it has the outbox's lock.
            blocker.execute("LOCK outbox; INSERT INTO outbox (value) VALUES ('tea')")
            node.start_python(PROGRAM, env=self.db.environment(PYRAMID_PUSHER=f"http://{HOST}:7410"))
            self.until("the node is in a statement", is_waiting)
            node.silence()
        copies = [self.start_copy() for _ in range(2)]
        self.insert("milk")
        self.wait_for_records(2)
        self.db.run_script("CREATE TABLE stock AS SELECT generate_series(1, 10000) AS item; DELETE FROM stock")
        self.until("VACUUM removes all dead rows", vacuum_frees_all)
        self.db.run_script("SET statement_timeout = '120s'; CREATE INDEX CONCURRENTLY ON stock (item)")

        # For the node, it is the database that has gone silent.
        self.until("the node gives up its connection", lambda: "retrying after OperationalError" in self.logged())
        for copy in copies:
            copy.kill()
        node.reconnect()
        self.insert("rice")
        self.wait_for_records(3)
        self.assert_stream("tea", "milk", "rice")

    def test_first_successful_use_fixes_the_stream_and_the_cursor(self):
        self.assert_stops("NOT_FOUND", STREAM="typo")
        self.send("tea")
        self.pyramid("stream", "create", "other")
        for variable in ["STREAM", "CURSOR"]:
            self.assert_stops("belongs to STREAM=orders and CURSOR=outbox", **{variable: "other"})
        self.assertEqual(self.records("other"), [])

        self.pyramid("stream", "cursor", "set", "orders", "new", self.outbox.read_cursor())
        self.db.query("UPDATE outbox_destination SET cursor = 'new'")
        self.insert("milk")
        self.start_copy(CURSOR="new", http_proxy="http://127.0.0.1:1")
        self.wait_for_records(2)
        self.assert_stream("tea", "milk")
        self.assertIn("starting with the stream orders and the cursor new", self.logged())

    def test_each_database_needs_its_own_cursor(self):
        other = self.create_database("other")
        other.query("INSERT INTO outbox (value) VALUES ('other')")
        self.insert("tea")
        backup = self.db.dump()
        self.send()
        self.assert_stops("came from another database", other)
        self.start_copy(other, CURSOR="other")
        self.wait_for_records(2)
        self.pyramid("stream", "append", "orders", "plain")
        self.send("milk")
        self.db.run_script(backup)
        self.send("rice")
        self.assert_stream("tea", "other", "plain", "milk", "rice")


class Failovers(WriterTest):
    def test_one_process_outlasts_failovers_of_both_sides(self):
        self.send("tea")
        self.insert("milk")
        standby = self.server.lagging_standby()
        copy = self.start_copy()
        self.insert("lost")
        self.wait_for_records(3)
        lost = self.db.value("SELECT mark::text FROM outbox WHERE value = 'lost'")
        self.server.fail_over(standby)
        self.insert("tea", "rice")
        self.wait_for_records(5)
        self.assert_stream("tea", "milk", "lost", "tea", "rice")
        self.assertEqual(re.findall("has lost the transaction .* mark (.*)", self.logged()), [lost])

        # The program sleeps through this recovery, and no new row prompts it afterwards.
        self.archive()
        self.send("salt")
        copy.send_signal(signal.SIGSTOP)
        self.recover_writer()
        self.assertEqual(self.end(), 5)
        copy.send_signal(signal.SIGCONT)
        self.wait_for_records(6)

        self.recover_writer()
        self.insert("oil")
        self.wait_for_records(7)
        self.assert_stream("tea", "milk", "lost", "tea", "rice", "salt", "oil")

    def test_both_sides_lose_different_commits(self):
        self.insert("in both")
        standby = self.server.lagging_standby()
        self.send("only in the stream")
        self.archive()
        self.send("in neither")
        self.server.fail_over(standby)
        self.insert("only in the database")
        self.recover_writer()
        self.send()
        self.assert_stream("in both", "only in the stream", "only in the database")

    def test_same_number_and_last_row_do_not_identify_a_batch(self):
        def insert(row_id, value):
            self.db.query("INSERT INTO outbox (id, value) OVERRIDING SYSTEM VALUE VALUES (%s, %s)", [row_id, value])

        insert(2, "milk")
        backup = self.db.dump()
        insert(1, "tea")
        self.send()
        self.db.run_script(backup)
        insert(1, "tea")
        # A copy that read the cursor before the append forms batch 1 again, with equal ids and values.
        self.db.query("SELECT outbox_next_batch('orders', 'outbox', '')")
        self.send()
        self.assert_stream("tea", "milk", "tea")

    def test_trim_stops_it_only_if_the_records_are_needed(self):
        self.send("tea")
        self.pyramid("stream", "trim", "orders", "1", "--yes")
        self.insert("milk", "rice")
        backup = self.db.dump()
        self.send()
        self.db.run_script(backup)
        self.send("salt")
        self.assert_stream("milk", "rice", "salt")

        self.pyramid("stream", "trim", "orders", "2", "--yes")
        self.assertEqual([it["value"] for it in self.outbox.read_records(0)], ["rice", "salt"])
        self.db.run_script(backup)
        self.assert_stops("cannot tell which rows were sent")
        self.continue_after_batch(-1)
        self.assert_stream("rice", "salt", "milk", "rice")

    def test_erased_row_is_never_sent_again(self):
        for batch in ["secret tea milk", "tea secret milk", "tea milk secret", "secret secret"]:
            with self.subTest(batch):
                for value in batch.split():
                    key = "customer-4711" if value == "secret" else "customer-17"
                    self.db.query("INSERT INTO outbox (key, value) VALUES (%s, %s)", [key, value])
                backup = self.db.dump()
                self.send()
                end = self.end()
                self.pyramid("stream", "erase", "orders", "--key=customer-4711", "--reason=test", "--yes")
                self.send()
                self.assertEqual(self.end(), end)

                self.db.run_script(backup)
                self.assert_stops("cannot tell which rows were sent")
                self.db.run_script(GUIDE_SQL[1])
                self.continue_after_batch(-1)
                self.assertEqual([it["value"] for it in self.outbox.read_records(end)], batch.replace("secret", "").split())

    def test_lost_chunk_stops_it_only_if_the_records_are_needed(self):
        def is_known_loss():
            with self.api.stream("GET", "/streams/orders/records") as response:
                return '"next_offset"' in next(response.iter_lines())

        self.insert("tea")
        old_backup = self.db.dump()
        self.send()
        chunk = self.ship_first_chunk()
        # After this, neither the WAL nor the archive can rebuild the chunk.
        self.recover_writer("--from-chunks")
        self.continue_after_batch(-1)
        self.insert("milk", "rice", "salt")
        backup = self.db.dump()
        self.send()
        chunk.unlink()

        self.db.run_script(old_backup)
        self.assert_stops("(cannot tell which rows were sent|DAMAGED)")
        self.until("the loss is known", is_known_loss)
        self.db.run_script(backup)
        self.send("oil")
        self.assertEqual([it["value"] for it in self.outbox.read_records(0)], ["milk", "rice", "salt", "oil"])

    def test_it_stops_if_the_stream_lacks_expired_rows(self):
        self.send("tea")
        self.archive()
        self.send("milk")
        self.age("24:00")
        self.send("rice")
        self.recover_writer()
        self.assert_stops("have expired: the cursor is 1:")
        self.pyramid("stream", "rm", "orders", "--yes")
        self.pyramid("stream", "create", "orders")
        self.assert_stops("have expired: the cursor is missing")
        self.continue_after_batch(0)
        self.assert_stream("rice")

    def test_lost_cursor_is_set_from_the_last_record(self):
        self.send("tea")
        self.ship_first_chunk()
        self.send("milk")
        self.recover_writer("--from-chunks")
        self.assert_stops("CURSORS_LOST")
        name = self.outbox.header(self.records("orders")[-1], "outbox-batch").split()[0]
        self.pyramid("stream", "cursor", "set", "orders", "outbox", name)
        self.send()
        self.assert_stream("tea", "milk")


class Functions(OutboxTest):
    def test_round_reads_few_rows_of_a_large_table(self):
        def rows_read():
            """Counts the table rows and index entries that one call reads."""
            with self.db.connect(autocommit=False) as connection:
                connection.execute("SELECT outbox_records(batch_name) FROM outbox_next_batch('orders', 'outbox', '20000:x')")
                count = "SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class WHERE relname LIKE 'outbox%'"
                return connection.execute(count).fetchone()[0]

        # The statistics have 15 expired batches, and no waiting rows.
        self.db.run_script("""
            INSERT INTO outbox_batches SELECT n, n || ':x', 1, now() - (n <= 15)::int * interval '25h' FROM generate_series(1, 20000) n;
            INSERT INTO outbox (value, batch) SELECT 'sent', generate_series(1, 20000);
            ANALYZE outbox, outbox_batches""")
        for oldest in [10, 15, 15]:
            self.assertLess(rows_read(), 200)
            self.assertEqual(self.db.value("SELECT min(number) FROM outbox_batches"), oldest)
        self.assertIn(rows_read(), range(1, 30))
        self.db.query("INSERT INTO outbox (value) SELECT 'backlog' FROM generate_series(1, 20000)")
        self.assertIn(rows_read(), range(1000, 10_000))

    def test_repeated_migration_does_not_conflict_with_inserts(self):
        with self.db.connect(autocommit=False) as application:
            application.execute("INSERT INTO outbox (value) VALUES ('tea')")
            self.db.run_script(f"SET lock_timeout = '10s'; {MIGRATION}")

    def test_higher_isolation_level_is_refused(self):
        self.db.query("ALTER ROLE app SET default_transaction_isolation = 'repeatable read'")
        self.assertRaisesRegex(psycopg.errors.RaiseException, "read committed", self.db.query, "SELECT outbox_next_batch('orders', 'outbox', '')")

    def test_client_that_stops_reading_loses_its_snapshot(self):
        def backends(condition):
            return self.db.query(f"SELECT 1 FROM pg_stat_activity WHERE client_addr = %s AND {condition}", [node.address])

        self.db.query("INSERT INTO outbox (value) VALUES (repeat('x', %s))", [VALUE_BYTES_MAX])
        name = self.db.value("SELECT batch_name FROM outbox_next_batch('orders', 'outbox', '')")
        node = Node(self)
        with self.db.connect(autocommit=False) as blocker:
            blocker.execute("LOCK outbox")
            node.start("psql", self.db.url, "--command", f"SELECT * FROM outbox_records('{name}')")
            self.until("the node is in the statement", lambda: backends("wait_event_type = 'Lock'"))
            node.silence()
        self.until("the snapshot is released", lambda: not backends("backend_xmin IS NOT NULL"))


class FakeStream:
    """A stream with one cursor, whose recovery takes no time."""

    def __init__(self):
        self.history = [SimpleNamespace(cursor="", records=[])]

    @property
    def records(self):
        return self.history[-1].records

    def append(self, records, cursor=None):
        self.history.append(SimpleNamespace(cursor=cursor or self.history[-1].cursor, records=self.records + records))

    def respond(self, request):
        if request.method == "POST":
            cursor = self.history[-1].cursor
            if request.headers.get("Pyramid-Cursor-Base", "") != cursor:
                return httpx.Response(409, json={"reason": "WRONG_CURSOR", "cursor_value": cursor or None})
            if request.content:
                self.append(list(map(json.loads, request.content.splitlines())), request.headers["Pyramid-Cursor-Next"])
            return httpx.Response(200, json={"cursor_value": self.history[-1].cursor or None})
        if offset := request.url.params.get("offset"):
            return httpx.Response(200, text="\n".join(map(json.dumps, self.records[int(offset):])))
        return httpx.Response(200, json={"first_offset": 0, "next_offset": len(self.records)})


class Crash(Exception):
    pass


class Simulation:
    """Runs random events, also between any two calls of a round. The old primary stays reachable."""

    TABLES = ["outbox_batches", "outbox"]

    def __init__(self, outbox, databases, seed):
        self.outbox = outbox
        self.databases = list(databases)
        self.random = random.Random(seed)
        self.values = itertools.count()
        self.stream = FakeStream()
        self.is_calm = False
        outbox.pyramid = httpx.Client(transport=httpx.MockTransport(lambda request: self.call(self.stream.respond, request)))
        self.primary.execute("DELETE FROM outbox; DELETE FROM outbox_batches WHERE number > 0")
        self.snapshots = []
        self.replicate()
        self.fail_over()

    @property
    def primary(self):
        return self.databases[0]

    def step(self):
        weights = {self.insert: 6, self.run_round: 10, self.replicate: 3, self.fail_over: 2, self.recover: 1, self.append_other: 1}
        self.random.choices(list(weights), weights.values())[0]()

    def call(self, function, *arguments):
        while not self.is_calm and self.random.random() < 0.15:
            self.step()
        result = function(*arguments)
        if not self.is_calm and self.random.random() < 0.05:
            raise Crash
        return result

    def insert(self):
        # Ids are committed out of order and used again, but they ascend within a key.
        key = self.random.choice("abc")
        self.primary.execute(
            "INSERT INTO outbox (id, key, value) OVERRIDING SYSTEM VALUE SELECT count(*) * 3 + ascii(%s), %s, %s FROM outbox WHERE key = %s",
            [key, key, f"{key}{next(self.values):04}", key])

    def run_round(self):
        [db] = self.random.choices(self.databases, [4, 1])
        with suppress(Crash):
            self.outbox.run_round(SimpleNamespace(execute=lambda *arguments: self.call(db.execute, *arguments)))

    def replicate(self):
        self.snapshots.append({it: self.primary.execute(f"SELECT json_agg(t)::text FROM {it} t").fetchone() for it in self.TABLES})

    def lose_some(self, history):
        del history[max(1, len(history) - self.random.randrange(4)):]

    def fail_over(self):
        self.lose_some(self.snapshots)
        self.databases.reverse()
        for table, rows in self.snapshots[-1].items():
            self.primary.execute(f"DELETE FROM {table}")
            self.primary.execute(f"INSERT INTO {table} OVERRIDING SYSTEM VALUE SELECT * FROM json_populate_recordset(NULL::{table}, %s)", rows)

    def recover(self):
        self.lose_some(self.stream.history)

    def append_other(self):
        """Appends the record of another producer, which may have copied the headers of an earlier one."""
        self.stream.append([{"headers": self.random.choice([{"headers": []}, *self.stream.records])["headers"]}])

    def appended(self):
        return [field_bytes(it, "value").decode() for it in self.stream.records if "value_base64" in it]


class RandomFailovers(OutboxTest):
    def test_each_surviving_row_is_appended_once_and_in_order(self):
        databases = [self.enterContext(it.connect()) for it in [self.db, self.create_database("standby")]]
        for seed in range(40):
            with self.subTest(seed=seed):
                simulation = Simulation(self.outbox, databases, seed)
                for _ in range(60):
                    simulation.step()
                before = simulation.appended()
                simulation.is_calm = True
                self.run_until_idle(simulation.primary)

                rows = [value for (value,) in simulation.primary.execute("SELECT value FROM outbox ORDER BY value")]
                self.assertCountEqual(simulation.appended(), {*before, *rows})
                surviving = [it for it in simulation.appended() if it in rows]
                self.assertEqual(sorted(surviving, key=lambda value: value[0]), rows)
