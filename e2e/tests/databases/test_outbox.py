"""Runs real pushers with an outbox: its rows, streams, metrics and Pods. Remedies follow docs/guides/outbox.md."""

import re
import time
import uuid
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from urllib.parse import unquote_to_bytes

import psycopg
from psycopg.types.json import Json, Jsonb

from fixtures import Node
from gates import holding
from outbox import CANNOT_SEND, TO_CONSUMER, DatabaseTest, PooledTest, headers_of

KEY_BYTES_MAX = 2048
CONTENT_BYTES_MAX = 1_000_000
HEADERS_MAX = 253
HEADER_NAMES_BYTES_MAX = 32_000
BATCH_BYTES_MAX = 512 * 1024


def field_bytes(record, name):
    encoded = b64decode(record.get(f"{name}_base64", "")) or unquote_to_bytes(record.get(f"{name}_encoded", ""))
    return encoded or record.get(name, "").encode()


class Rows(PooledTest):
    def assert_appended(self, cases):
        """Takes the arguments of each call, and the key, value and headers that its record must have."""
        marks = []
        for arguments, *_ in cases:
            names = ", ".join(f"{name} => %s" for name in arguments)
            marks.append(self.db.value(f"SELECT pyramid_publish('orders', {names})::text", list(arguments.values())))
        backup = self.db.dump()
        self.send()
        # The same records must also be readable when the database has lost their batches.
        self.db.run_script(backup)
        self.send()
        for record, mark, (_, key, value, headers) in zip(self.records("orders"), marks, cases, strict=True):
            actual = headers_of(record)
            published = self.db.value("SELECT created_at FROM pyramid_outbox WHERE mark = %s", [mark])
            self.assertAlmostEqual(int(actual.pop("outbox-time-ms")), published.timestamp() * 1000, delta=1)
            self.assertRegex(actual.pop("outbox-batch"), rf"^\d+:\S+ \d+:\S+ \d+ {self.cursor_name()}$")
            is_equal = (field_bytes(record, "key"), field_bytes(record, "value"), actual) == (key, value, headers | {"outbox-mark": mark})
            self.assertTrue(is_equal, f"{record!r:.500}")

    def test_text_json_bytes_and_headers_arrive_unchanged(self):
        text = '{"path":"C:\\\\x41"}\n\u2028'
        headers = {"traceparent": "00-4bf9-01", "東京": 'é "\\ {a,b}\n', "empty": "", "NULL": "NULL"}
        self.assert_appended([
            ({"value": ""}, b"", b"", {}),
            ({"key": None, "value": b"", "headers": None}, b"", b"", {}),
            ({"key": "東京", "value": text}, "東京".encode(), text.encode(), {}),
            ({"key": b"\\x41", "value": "\\x41\\x42"}, b"\\x41", b"\\x41\\x42", {}),
            ({"key": b"\0\xc8\\", "value": bytes(range(256))}, b"\0\xc8\\", bytes(range(256)), {}),
            ({"key": 4711, "value": Json({"b": 1, "a": None})}, b"4711", b'{"b": 1, "a": null}', {}),
            ({"key": uuid.UUID(int=1), "value": Jsonb({"b": 1, "a": "é"})}, str(uuid.UUID(int=1)).encode(), '{"a": "é", "b": 1}'.encode(), {}),
            ({"value": "tea", "headers": Jsonb(headers)}, b"", b"tea", headers),
            ({"value": "tea", "headers": Jsonb({})}, b"", b"tea", {}),
        ])

    def test_publish_accepts_only_what_the_stream_does(self):
        key = "é" * (KEY_BYTES_MAX // 2)
        value = "é" * (CONTENT_BYTES_MAX // 2)
        # Each limit is reached at once, and the values are long enough to need the longest encoding.
        headers = {f"{number:03}".ljust(125, "n"): "v" * 3000 for number in range(1, HEADERS_MAX)}
        longest_name = "n" * (HEADER_NAMES_BYTES_MAX - 125 * len(headers))
        headers[longest_name] = ""
        rest = b"x" * (CONTENT_BYTES_MAX - sum(len(name + value) for name, value in headers.items()))
        one_header = {"n" * HEADER_NAMES_BYTES_MAX: "v" * (CONTENT_BYTES_MAX - HEADER_NAMES_BYTES_MAX)}
        for message, arguments in [
            ("must not be NULL", ["key", None, None]),
            ("the key has 2049 bytes", [key + "x", "", None]),
            ("the key has 2049 bytes", [bytes(KEY_BYTES_MAX + 1), "", None]),
            ("have 1000001 bytes", [None, value + "x", None]),
            ("have 1000001 bytes", [None, bytes(CONTENT_BYTES_MAX + 1), None]),
            ("have 1000001 bytes", [None, Jsonb("x" * (CONTENT_BYTES_MAX - 1)), None]),
            ("have 1000001 bytes", [None, rest + b"x", Jsonb(headers)]),
            ("253 headers", [None, "", Jsonb({str(it): "" for it in range(HEADERS_MAX + 1)})]),
            ("32000 bytes of names", [None, "", Jsonb({"é" * (HEADER_NAMES_BYTES_MAX // 2): "", "x": ""})]),
            *[("object of strings", [None, "", Jsonb(it)]) for it in [[], "text", None, {"a": 1}, {"a": None}]],
            *[("empty or reserved", [None, "", Jsonb({it: ""})]) for it in ["", "pyramid.x", "outbox-time-ms", "outbox-mark", "outbox-batch"]],
        ]:
            with self.subTest(message), self.assertRaisesRegex(psycopg.errors.InvalidParameterValue, f"^pyramid_publish: .*{message}"):
                self.db.query("SELECT pyramid_publish('orders', %s, %s, %s)", arguments)
        for message, arguments in [("the value is missing", "'orders', 'tea'"), ("a space at either end", "'orders ', value => 'tea'")]:
            self.assertRaisesRegex(psycopg.errors.InvalidParameterValue, message, self.db.query, f"SELECT pyramid_publish({arguments})")

        self.assert_appended([
            ({"key": key, "value": value}, key.encode(), value.encode(), {}),
            ({"key": bytes(KEY_BYTES_MAX), "value": bytes(CONTENT_BYTES_MAX)}, bytes(KEY_BYTES_MAX), bytes(CONTENT_BYTES_MAX), {}),
            ({"key": "", "value": "\x01" * CONTENT_BYTES_MAX}, b"", b"\x01" * CONTENT_BYTES_MAX, {}),
            ({"key": key, "value": rest, "headers": Jsonb(headers)}, key.encode(), rest, headers),
            ({"key": key, "value": "", "headers": Jsonb(one_header)}, key.encode(), b"", one_header),
        ])

    def test_stream_name_has_the_limits_of_the_writer(self):
        longest = "é" * 256
        for name in [None, "", longest + "x", "a#b", "a\nb", "a\x7f", "a\x85"]:
            self.assertRaisesRegex(psycopg.errors.InvalidParameterValue, "the stream must have", self.publish, "tea", stream=name)
        names = [longest, "shop/it's \\ \"{a}\""]
        self.pyramid("stream", "create", *names)
        self.start_pusher(streams=",".join(names))
        for name in names:
            self.publish("tea", stream=name)
            self.wait_sent(name)
            self.assert_stream("tea", stream=name)

    def test_batches_are_limited_by_rows_and_bytes(self):
        half = "x" * (BATCH_BYTES_MAX // 2 - len("customer-17"))
        self.send(half, half)
        self.send(half, half + "x")
        self.send(*["tea"] * 1001)
        self.assertEqual(self.db.value("SELECT array_agg(record_count ORDER BY number) FROM pyramid_outbox_batches"), [0, 2, 1, 1, 1000, 1])
        self.assertEqual(self.end(), 1005)

    def test_late_commit_is_sent_and_a_rollback_is_not(self):
        self.db.query("CREATE TABLE customers AS SELECT 17 AS id, 500 AS credit")
        with self.db.connect(autocommit=False) as slow:
            slow.execute("SELECT pyramid_publish('orders', value => 'rolled back')")
            slow.rollback()
            slow.execute("SELECT pyramid_publish('orders', value => 'lowest id')")
            self.follow_guide("UPDATE customers")
            self.send()
        self.db.migrate()
        self.send()
        self.assert_stream('{"item":"tea"}', "lowest id")

    def test_rows_expire_a_day_after_they_were_archived(self):
        pusher = self.start_pusher()
        self.publish("tea")
        self.archive_batches()
        self.age("23:00")
        self.publish("milk")
        self.archive_batches()
        self.assertEqual(self.rows(), ["tea", "milk"])
        self.age("1:00")
        self.wait_for_rows("milk")

        # Neither an unsent row nor one that was never archived expires, however old it is.
        self.publish("unsent", stream="other")
        self.age("24:00")
        self.wait_for_rows("unsent")
        self.publish("rice")
        self.wait_sent()
        self.age("24:00")
        self.publish("clock", stream="clock")
        self.until("the pusher has had time to delete", lambda: pusher.metrics("clock").get("oldest_unsent_age_seconds", 0) > 5)
        self.assertEqual(self.rows(), ["unsent", "rice", "clock"])
        # The cursor returns to a batch whose rows have expired.
        pusher.kill()
        self.recover_writer()
        self.assert_stream("tea", "milk")
        self.send()
        self.assert_stream("tea", "milk", "rice")

    def test_retention_can_be_changed(self):
        self.start_pusher()
        self.publish("tea")
        self.archive_batches()
        self.follow_guide("SET retention", **{"6 hours": "0"})
        self.wait_for_rows()

    def test_clock_that_was_ahead_does_not_stop_expiry(self):
        self.start_pusher()
        for value in ["tea", "milk"]:
            self.publish(value)
            self.archive_batches()
        self.age("-10 years")
        self.publish("rice")
        self.archive_batches()
        self.db.query("UPDATE pyramid_outbox_settings SET retention = '0'")
        self.wait_for_rows()

    def test_default_isolation_level_does_not_matter(self):
        self.db.query("ALTER ROLE app SET default_transaction_isolation = 'serializable'")
        self.send("tea")
        self.assert_stream("tea")


class Streams(PooledTest):
    def setUp(self):
        super().setUp()
        self.pyramid("stream", "create", "payments")

    def test_each_stream_has_its_own_chain(self):
        self.publish("tea")
        self.publish("cash", stream="payments")
        backup = self.db.dump()
        pusher = self.start_pusher(streams="orders,payments")
        self.wait_sent()
        self.wait_sent("payments")
        self.publish("card", stream="payments")
        self.wait_sent("payments")
        self.assertEqual([self.cursor(it).split(":")[0] for it in ["orders", "payments"]], ["1", "2"])
        pusher.kill()

        self.db.run_script(backup)
        self.publish("milk")
        self.publish("cheque", stream="payments")
        self.start_pusher(streams="orders,payments")
        self.wait_sent()
        self.wait_sent("payments")
        self.assert_stream("tea", "milk")
        self.assert_stream("cash", "card", "cheque", stream="payments")

    def test_rows_of_other_streams_wait_and_block_nothing(self):
        self.publish(*["cash"] * 1001, stream="payments")
        self.age("1:00")
        self.publish("tea")
        pusher = self.start_pusher()
        pusher.wait_idle()
        pusher.wait_logged("rows wait for a stream that this outbox does not send", stream="payments")
        gauges = pusher.metrics("payments")
        self.assertGreaterEqual(gauges.pop("oldest_unsent_age_seconds"), 3600)
        self.assertEqual(gauges, {"unsent_rows": 1001, "lost_transactions": 0, "withheld_rows": 0})
        self.assertEqual((self.end(), self.end("payments")), (1, 0))

        self.start_pusher(streams="payments")
        self.wait_sent("payments")
        self.assertEqual(self.end("payments"), 1001)
        self.until("the other stream is no longer reported", lambda: not pusher.metrics("payments"))

    def test_refused_stream_blocks_no_other(self):
        self.publish("refund", stream="refunds")
        pusher = self.start_pusher(streams="refunds,orders")
        pusher.wait_error("NOT_FOUND", "refunds")
        self.publish("tea")
        self.wait_sent()
        self.pyramid("stream", "create", "refunds")
        pusher.wait_idle("refunds")
        self.assert_stream("refund", stream="refunds")

    def test_any_account_that_may_append_and_read_can_send(self):
        for has, lacks in [("append", "read"), ("read", "append")]:
            self.pyramid("certificate", "issue", f"--identity=may-{has}", f"--out-dir={has}")
            self.pyramid("stream", "grant", "orders", f"--{has}=may-{has}")
            self.publish(lacks)
            # A missing permission to read would otherwise show up only during a failover.
            with self.stopped("DENIED", tls=has) as pusher:
                self.assertEqual(pusher.events("the outbox is sending"), [])
                self.pyramid("stream", "grant", "orders", f"--{lacks}=may-{has}")
        self.assert_stream("read", "append")

    def test_invalid_row_is_named_and_holds_up_only_its_stream(self):
        pusher = self.start_pusher(streams="orders,payments")
        sent = []
        for number, (key, value, headers) in enumerate([
            (bytes(KEY_BYTES_MAX + 1), b"", None),
            (b"", bytes(1024 * 1024 + 1), None),
            (b"", bytes(20 * CONTENT_BYTES_MAX), None),
            (b"", b"", Jsonb({"pyramid.x": ""})),
            (b"", b"", Jsonb({str(it): "" for it in range(HEADERS_MAX + 1)})),
        ]):
            with self.db.connect(autocommit=False) as application:
                application.execute("SELECT pyramid_publish('orders', value => 'before')")
                [mark] = application.execute("INSERT INTO pyramid_outbox (stream, key, value, headers) VALUES ('orders', %s, %s, %s) RETURNING mark::text",
                                             [key, value, headers]).fetchone()
                application.execute("SELECT pyramid_publish('orders', value => 'after')")
            self.until(f"the error names row {number}", lambda: f"the row with the mark {mark} cannot be sent" in pusher.wait_error("ROW_INVALID"))
            self.publish("cash", stream="payments")
            self.wait_sent("payments")
            self.assertIn([it["value"] for it in self.records("orders")], [sent, [*sent, "before"]])

            if number % 2:
                self.db.query("UPDATE pyramid_outbox SET key = '', value = 'fixed', headers = NULL WHERE mark = %s", [mark])
                sent += ["before", "fixed", "after"]
            else:
                self.db.query("DELETE FROM pyramid_outbox WHERE mark = %s", [mark])
                sent += ["before", "after"]
            pusher.wait_idle()
            self.assert_stream(*sent)

    def test_pause_holds_one_stream_in_all_pods(self):
        first = self.start_pusher(streams="orders,payments")
        self.publish("tea")
        self.wait_sent()
        self.pause(first)
        batches = "SELECT * FROM pyramid_outbox_batches WHERE stream = 'orders' ORDER BY number"
        before = self.db.query(batches)
        self.publish("milk")
        second = self.start_pusher(streams="orders,payments")
        second.wait_logged("the outbox is paused")
        self.publish("cash", stream="payments")
        self.wait_sent("payments")
        self.until("the row has waited", lambda: first.metrics().get("oldest_unsent_age_seconds", 0) > 3)
        self.assertEqual((self.end(), self.db.query(batches)), (1, before))
        self.resume()
        second.wait_idle()
        self.assert_stream("tea", "milk")

    def test_stream_is_renamed_without_a_repeat(self):
        pusher = self.start_pusher(streams="orders,payments")
        self.publish("tea")
        self.archive_batches()
        pusher.process.terminate()
        pusher.process.wait()
        self.publish("milk")
        self.assertRaisesRegex(psycopg.IntegrityError, "call pyramid_outbox_rename",
                               self.db.query, "UPDATE pyramid_outbox SET stream = 'payments'")
        self.rename_orders("payments")
        pusher = self.start_pusher(streams="payments")
        self.db.query(pusher.wait_remedy("DESTINATION_CHANGED", "allow", "payments"))
        self.wait_sent("payments")
        self.assert_stream("milk", stream="payments")

    def test_stream_restored_under_a_new_name_loses_no_row(self):
        self.send("tea")
        export = self.pyramid("export", "orders")
        self.send("after the export")
        self.pyramid("stream", "append", "payments", "--import", "--producer=restore", input=export)
        self.publish("rice", stream="payments")
        pusher = self.start_pusher(streams="payments")
        self.assertIn('belongs to the stream "orders"', pusher.wait_error("DESTINATION_CHANGED", "payments"))
        pusher.kill()
        self.rename_orders("payments")
        self.db.query(self.start_pusher(streams="payments").wait_remedy("DESTINATION_CHANGED", "allow", "payments"))
        self.wait_sent("payments")
        self.assert_stream("tea", "after the export", "rice", stream="payments")
        self.assertEqual(self.lost_marks(), [])

    def test_headers_copied_from_another_stream_are_ignored(self):
        self.send("tea")
        backup = self.db.dump()
        self.send("milk")
        self.publish("cash", stream="payments")
        pusher = self.start_pusher(streams="payments")
        self.wait_sent("payments")
        pusher.kill()
        # A relay does the same.
        self.import_records("orders", self.records("payments"))
        self.send("rice")
        self.db.run_script(backup)
        self.send("salt")
        self.assert_stream("tea", "milk", "cash", "rice", "salt")

    def test_mistyped_stream_is_corrected(self):
        self.publish("tea", stream="order")
        backup = self.db.dump()
        self.follow_guide("WHERE stream = 'order'")
        self.send()
        # A restore that loses the correction loses no transaction, and a second correction repeats nothing.
        self.db.run_script(backup)
        self.send("milk")
        self.assertEqual(self.lost_marks(), [])
        self.follow_guide("WHERE stream = 'order'")
        self.send()
        self.assert_stream("tea", "milk")

    def test_idle_streams_of_other_pods_hide_no_typo(self):
        self.db.query("SELECT pyramid_outbox_claim(array_agg('a' || n), 'other', NULL) FROM generate_series(1, 150) n")
        self.publish("tea", stream="typo")
        pusher = self.start_pusher()
        self.until("the typo is reported", lambda: pusher.metrics("typo").get("unsent_rows") == 1)

    def test_old_rows_expire_while_their_stream_is_stuck(self):
        pusher = self.start_pusher()
        self.publish("tea")
        self.archive_batches()
        self.db.query("INSERT INTO pyramid_outbox (stream, key, value) VALUES ('orders', %s, 'invalid')", [bytes(KEY_BYTES_MAX + 1)])
        pusher.wait_error("ROW_INVALID")
        self.age("24:00")
        self.wait_for_rows("invalid")


class Visibility(PooledTest):
    is_pooled = False

    def test_metrics_count_rows_that_the_writer_has_not_taken(self):
        pusher = self.start_pusher()
        pusher.wait_idle()
        self.writer.kill()
        self.writer.wait()
        self.publish("tea", "milk")
        self.age("1:00")
        self.publish("rice")
        self.until("the metrics show three rows", lambda: pusher.metrics().get("unsent_rows") == 3)
        self.assertIn(int(pusher.metrics()["oldest_unsent_age_seconds"]), range(3600, 7200))
        pusher.wait_error("UNAVAILABLE")
        self.publish(*["salt"] * 10_000)
        self.until("the count ends at its limit", lambda: pusher.metrics().get("unsent_rows") == 10_000)
        self.start_writer()
        pusher.wait_idle()
        self.assertEqual(self.end(), 10_003)

    def test_database_outage_stops_nothing_else(self):
        consumer_db = self.start_consumer()
        self.publish('{"customer":"ann","cents":1}')
        pusher = self.start_pusher(TO_CONSUMER)
        pusher.wait_idle()
        self.server.crash()
        pusher.wait_error("DATABASE")
        self.until("the backlog is unknown", lambda: not {"unsent_rows", "oldest_unsent_age_seconds"} & pusher.metrics().keys())

        self.api.post(f"http://127.0.0.1:{pusher.local_port}/v1/streams/orders/records", content='{"customer":"ann","cents":10}').raise_for_status()
        self.wait_consumed(pusher)
        self.assertEqual(consumer_db.query("SELECT * FROM totals"), [("ann", 11)])
        self.api.get(f"http://{pusher.ops}/readyz").raise_for_status()

        self.server.start(self.server.data)
        self.publish('{"customer":"ann","cents":100}')
        self.wait_for_records(3)
        self.wait_consumed(pusher)
        self.assertEqual(consumer_db.query("SELECT * FROM totals"), [("ann", 111)])

    def test_idle_pod_sends_at_most_ten_queries_per_second(self):
        def query_count():
            return len(re.findall("LOG:  (statement|execute)", (self.directory / "log").read_text()))

        def last_calls():
            return set(re.findall(r"LOG:  statement: .*pyramid_outbox_(poll|next_batches)\(", (self.directory / "log").read_text())[-20:])

        streams = ["orders", "payments", "refunds"]
        self.pyramid("stream", "create", *streams[1:])
        self.server.admin.run_script("ALTER SYSTEM SET autovacuum = off; SELECT pg_reload_conf(); ALTER ROLE app SET log_statement = 'all'")
        for stream in streams:
            self.publish("tea", stream=stream)
        self.start_pusher(streams=",".join(streams))
        for stream in streams:
            self.wait_sent(stream)
        self.archive_batches()

        self.until("the bounds are raised", lambda: self.db.value("SELECT every(id_bound > last_id) FROM pyramid_outbox_batches WHERE number = 1"))
        self.until("the pusher has stopped waiting for rows", lambda: last_calls() == {"poll"})
        next_transaction = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text"
        before = self.server.admin.value(next_transaction)
        # A slow machine can only lower this rate.
        start = time.monotonic()
        first = query_count()
        count = self.until("the pusher has sent 100 queries", lambda: (count := query_count() - first) > 100 and count)
        self.assertLessEqual(count / (time.monotonic() - start), 10)
        self.assertEqual(self.server.admin.value(next_transaction), before, "an idle pusher writes")
        self.until("the pusher has one connection", lambda: self.server.admin.value("SELECT count(*) FROM pg_stat_activity WHERE usename = 'app'") == 1)


class Pods(PooledTest):
    def test_killed_pods_keep_a_key_in_order(self):
        def change(client):
            with self.db.connect() as connection:
                for _ in range(25):
                    with connection.transaction():
                        (version,) = connection.execute("UPDATE things SET version = version + 1 RETURNING version").fetchone()
                        connection.execute("SELECT pyramid_publish('orders', 'thing', %s)", [str(version)])

        self.db.query("CREATE TABLE things AS SELECT 0 AS version")
        pushers = [self.start_pusher() for _ in range(3)]
        with ThreadPoolExecutor() as clients:
            for committed in range(0, 400, 100):
                changes = clients.map(change, range(4))
                self.wait_for_records(committed + 1)
                pushers.pop(0).kill()
                pushers.append(self.start_pusher())
                list(changes)
        self.wait_sent()
        self.assert_stream(*map(str, range(1, 401)))

    def test_several_databases_feed_one_stream(self):
        other = self.create_database("other")
        self.publish("other", db=other)
        self.publish("tea")
        backup = self.db.dump()
        self.send()
        self.start_pusher(db=other)
        self.wait_sent(db=other)
        self.pyramid("stream", "append", "orders", "plain")
        self.send("milk")
        self.db.run_script(backup)
        self.send("rice")
        self.assert_stream("tea", "other", "plain", "milk", "rice")


class SilentNodes(PooledTest):
    @contextmanager
    def silenced_in(self, function):
        """Starts a pusher on a node, which goes silent while the database runs this function for it."""
        # Unlike a lock, this gate has no timeout. It is a policy, which the pusher's functions normally refuse.
        for (signature,) in self.db.query("SELECT oid::regprocedure::text FROM pg_proc WHERE 'row_security=off' = ANY (proconfig)"):
            self.db.run_script(f"ALTER FUNCTION {signature} RESET row_security")
        self.db.run_script(f"""
            CREATE FUNCTION gate() RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN
                WHILE strpos(current_query(), '{function}') > 0 AND NOT pg_try_advisory_xact_lock_shared(1) LOOP
                    PERFORM pg_sleep(0.05);
                END LOOP;
                RETURN true;
            END $$;
            CREATE POLICY gate ON pyramid_outbox USING (gate());
            ALTER TABLE pyramid_outbox ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY""")
        node = Node(self)
        with holding(self.db, "SELECT pg_advisory_lock(1)"):
            pusher = self.start_pusher(node=node)
            self.until("the node is in the function", lambda: self.db.query("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"))
            node.silence()
        yield pusher
        node.reconnect()

    def assert_vacuum_works(self):
        def vacuum_frees_all():
            self.db.query("VACUUM stock")
            return self.db.value("SELECT pg_relation_size('stock')") == 0

        self.db.run_script("CREATE TABLE stock AS SELECT generate_series(1, 10000) AS item; DELETE FROM stock")
        self.until("VACUUM removes all dead rows", vacuum_frees_all)
        self.db.run_script("SET statement_timeout = '120s'; CREATE INDEX CONCURRENTLY ON stock (item)")

    def test_node_with_the_lock_blocks_neither_pods_nor_vacuum(self):
        self.publish("tea")
        with self.silenced_in("pyramid_outbox_next_batch") as silent:
            others = [self.start_pusher() for _ in range(2)]
            self.publish("milk")
            self.wait_for_records(2)
            self.assert_vacuum_works()
            # For the node, it is the database that has gone silent.
            silent.wait_logged(CANNOT_SEND, reason="DATABASE")
            for pusher in others:
                pusher.kill()
        self.publish("rice")
        self.wait_sent()
        self.assert_stream("tea", "milk", "rice")

    def test_node_that_stops_reading_loses_its_snapshot(self):
        self.publish("x" * CONTENT_BYTES_MAX)
        with self.silenced_in("pyramid_outbox_records"):
            self.assert_vacuum_works()
        self.wait_sent()
        self.assertEqual(self.end(), 1)


class SilentNodesWithoutPooler(SilentNodes):
    is_pooled = False


class Functions(DatabaseTest):
    def test_repeated_migration_does_not_conflict_with_inserts(self):
        with self.db.connect(autocommit=False) as application:
            application.execute("SELECT pyramid_publish('orders', value => 'tea')")
            self.db.run_script(f"SET lock_timeout = '10s'; {self.pyramid('sql', 'postgresql')}")

    def test_higher_isolation_level_is_refused(self):
        self.db.query("ALTER ROLE app SET default_transaction_isolation = 'repeatable read'")
        self.assertRaisesRegex(psycopg.errors.InvalidTransactionState, "read committed", self.db.query, "SELECT pyramid_outbox_expire('orders', '')")
