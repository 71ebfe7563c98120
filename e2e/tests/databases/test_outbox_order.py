"""The order of a key's records, and rows that no trigger or no scan has seen."""

import threading
from concurrent.futures import ThreadPoolExecutor

from fixtures import PostgreSQLDatabase, program, run
from outbox import BELOW_BOUND, OUTBOX_TABLES, OutboxTest

PUBLISH = "SELECT pyramid_publish('orders', 'ann', %s::text)"


class OrderTest(OutboxTest):
    server_settings = {"max_prepared_transactions": 4, "wal_level": "logical"}

    def setUp(self):
        super().setUp()
        self.db.query("CREATE TABLE customers (name text PRIMARY KEY, item text); INSERT INTO customers VALUES ('ann', '')")
        self.admin = PostgreSQLDatabase(self.server, "shop", role="postgres")

    def publish_crossed(self, first, second, db=None, setting="SELECT"):
        """Two transactions call pyramid_publish in one order, and then lock the key's row in the other."""
        with (db or self.db).connect(autocommit=False) as late, (db or self.db).connect(autocommit=False) as early:
            for connection, value in [(late, second), (early, first)]:
                connection.execute(setting)
                connection.execute(PUBLISH, [value])
            for connection, value in [(early, first), (late, second)]:
                connection.execute("UPDATE customers SET item = %s", [value])
                connection.commit()

    def raise_bound(self, *values):
        """Sends a batch for each value, and waits until the bound has risen as far as it can."""
        for value in values:
            self.publish(value, key="other")
            self.wait_sent()
        is_raised = "SELECT id_bound > last_id OR NOT pyramid_outbox_is_settled(settling_xid) FROM pyramid_outbox_last_batch('orders')"
        self.until("the bound is raised", lambda: self.db.value(is_raised))


class CommitOrder(OrderTest):
    def test_update_after_the_call_decides(self):
        self.publish_crossed("tea", "milk")
        self.publish_crossed("rice", "salt", self.admin, "SET session_replication_role = replica")
        self.send()
        self.assert_stream("tea", "milk", "rice", "salt")

    def test_immediate_constraints_keep_the_order_of_the_calls(self):
        self.send("first")
        self.publish_crossed("tea", "milk", setting="SET CONSTRAINTS ALL IMMEDIATE")
        self.send()
        self.assert_stream("first", "milk", "tea")

    def test_serializable_publishers_neither_wait_nor_conflict(self):
        # The first transactions also race for the identity.
        for isolation in ["READ COMMITTED", "SERIALIZABLE"]:
            connections = [self.enterContext(self.db.connect()) for _ in range(3)]
            for connection in connections * 2:
                if not connection.info.transaction_status:
                    connection.execute(f"BEGIN ISOLATION LEVEL {isolation}; SET LOCAL lock_timeout = 1")
                connection.execute(PUBLISH, [isolation])
            for connection in connections:
                connection.execute("SET CONSTRAINTS ALL IMMEDIATE" if isolation == "SERIALIZABLE" else "COMMIT")
            for connection in connections:
                connection.execute("COMMIT")
        self.send()
        self.assertEqual(self.end(), 12)

    def test_concurrent_first_rows_get_one_identity(self):
        def publish(number):
            with self.db.connect(autocommit=False) as connection:
                connection.execute(PUBLISH, [number])
                barrier.wait()

        barrier = threading.Barrier(8)
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(publish, range(8)))
        self.assertEqual((self.directory / "log").read_text().count("LOG:  the empty outbox of Pyramid"), 1)
        self.send()
        self.assertEqual(self.end(), 8)


class Triggers(OrderTest):
    def test_rows_are_sent_in_order_whichever_trigger_is_disabled(self):
        expected = []
        for table in ["pyramid_outbox_queue", "pyramid_outbox"]:
            for verb in ["ENABLE", "DISABLE", "ENABLE"]:
                self.db.query(f"ALTER TABLE {table} {verb} TRIGGER USER")
                expected += [f"{table} {verb} {len(expected) + it}" for it in range(2)]
                self.publish(*expected[-2:])
        # Rails leaves the triggers enabled, but not for replicas.
        expected += ["origin"] * 8  # The session then has a plan from before the change.
        self.admin.run_script("""
            SELECT pyramid_publish('orders', value => 'origin') FROM generate_series(1, 8);
            SET session_replication_role = replica;
            SELECT pyramid_publish('orders', value => 'replica')""")
        self.db.query("INSERT INTO pyramid_outbox (stream, value, mark) VALUES ('orders', 'own mark', gen_random_uuid())")
        self.db.query("INSERT INTO pyramid_outbox (stream, value) VALUES ('orders', 'inserted')")
        self.send()
        self.assert_stream(*expected, "replica", "own mark", "inserted")

    def test_first_row_gets_an_identity_whichever_trigger_is_disabled(self):
        for table in ["pyramid_outbox_queue", "pyramid_outbox"]:
            self.db.query(f"TRUNCATE {OUTBOX_TABLES}; ALTER TABLE {table} DISABLE TRIGGER USER")
            self.send("tea", "milk")
        self.assert_stream(*["tea", "milk"] * 2)

    def test_rows_that_change_while_triggers_are_disabled(self):
        self.pyramid("stream", "create", "payments")
        self.publish("deleted", "moved", "kept")
        self.db.run_script("""
            ALTER TABLE pyramid_outbox DISABLE TRIGGER USER;
            DELETE FROM pyramid_outbox WHERE value = 'deleted';
            UPDATE pyramid_outbox SET stream = 'payments' WHERE value = 'moved'""")
        self.start_pusher(streams="orders,payments")
        self.wait_sent()
        self.wait_sent("payments")
        self.assert_stream("kept")
        self.assert_stream("moved", stream="payments")

    def test_rows_that_change_before_their_commit(self):
        with self.db.connect(autocommit=False) as connection:
            connection.execute("SELECT pyramid_publish('typo', value => value) FROM unnest('{deleted,tea,milk}'::text[]) AS value")
            connection.execute("DELETE FROM pyramid_outbox WHERE value = 'deleted'; UPDATE pyramid_outbox SET stream = 'orders'")
        self.send()
        self.assert_stream("tea", "milk")
        self.assertEqual(self.db.query("SELECT stream FROM pyramid_outbox_queue"), [])

    def test_old_snapshot_does_not_trust_a_disabled_trigger(self):
        self.send("first")
        with self.db.connect() as connection:
            connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            self.db.query("ALTER TABLE pyramid_outbox DISABLE TRIGGER USER")
            connection.execute(PUBLISH, ["tea"])
            connection.execute("COMMIT")
        self.send()
        self.assert_stream("first", "tea")

    def test_restored_rows_are_neither_repeated_nor_reordered(self):
        self.send("sent")
        expected = ["sent"]
        for number, flags in enumerate([[], ["--data-only"], ["--data-only", "--disable-triggers"]]):
            expected += [f"tea {number}", f"milk {number}"]
            self.publish_crossed(*expected[-2:])
            # This puts the rows on their pages into the opposite order.
            self.db.query("UPDATE pyramid_outbox_queue SET id = id WHERE id = (SELECT min(id) FROM pyramid_outbox_queue)")
            run(program("pg_dump"), "--format=custom", f"--file={self.directory}/dump", self.db.url)
            schema = run(program("pg_dump"), "--schema-only", self.db.url)
            self.db = self.server.create_database(f"restored{number}")
            self.db.run_script(schema if flags else "")
            run(program("pg_restore"), *flags, "--exit-on-error", "--username=postgres", f"--dbname={self.db.url.replace('app@', '')}", f"{self.directory}/dump")
            expected.append(f"rice {number}")
            self.send(expected[-1])
            self.assert_stream(*expected)


class Moves(OrderTest):
    def move(self):
        """Moves the database while rows are sent and published. Some rows still wait afterwards."""
        moved = self.server.move_logically()
        self.send(f"replicated to {moved.server.port}")
        self.publish_crossed("tea", "milk")
        self.server.end_move(moved)
        self.server, self.db = moved.server, moved
        return [f"replicated to {moved.server.port}", "tea", "milk"]

    def test_new_sequence_continues_after_the_copied_rows(self):
        self.send("first")
        expected = ["first"]
        for _ in range(2):
            expected += self.move()
            later = [str(it) for it in range(30)]
            self.publish(*later)
            self.send()
            expected += later
            self.assert_stream(*expected)
        self.assertEqual(self.lost_marks(), [])

    def test_old_sequence_lets_no_row_overtake_or_hide(self):
        """A move back to an old server keeps that server's sequence."""
        pusher = self.start_pusher()
        self.raise_bound("first")
        pusher.kill()
        expected = ["first"]
        for waiting in [["tea", "milk"], []]:
            self.publish(*waiting)
            self.db.query("SELECT setval('pyramid_outbox_id_seq', last_value - 1000000) FROM pyramid_outbox_id_seq")
            self.publish("rice")
            pusher = self.start_pusher()
            self.raise_bound("salt")
            self.assertEqual(pusher.events(BELOW_BOUND), [])
            pusher.kill()
            expected += [*waiting, "rice", "salt"]
            self.assert_stream(*expected)


class Bound(OrderTest):
    def test_late_and_prepared_commits_are_not_below_the_bound(self):
        pusher = self.start_pusher()
        self.raise_bound("first")
        for begin, end in [("SET CONSTRAINTS ALL IMMEDIATE", "COMMIT"), ("PREPARE TRANSACTION 'late'", "COMMIT PREPARED 'late'")]:
            with self.db.connect() as late:
                late.execute("BEGIN")
                late.execute(PUBLISH, [end])
                late.execute(begin)
                self.raise_bound("tea", "milk", "rice")
                self.assertTrue(self.db.value("SELECT id_bound <= last_id FROM pyramid_outbox_last_batch('orders')"))
                late.execute(end)
            self.assertEqual(self.db.query("SELECT * FROM pyramid_outbox_scan('{orders}')"), [("orders", 0)])
            self.raise_bound("salt")
        self.assertEqual([it["value"] for it in self.records("orders")].count("COMMIT PREPARED 'late'"), 1)
        self.assertEqual((self.end(), pusher.events(BELOW_BOUND)), (11, []))

    def test_prepared_transaction_is_sent_once_across_a_failover(self):
        self.send("first")
        self.db.run_script("BEGIN; SELECT pyramid_publish('orders', value => 'prepared'); PREPARE TRANSACTION 'late'")
        standby = self.server.lagging_standby()
        self.db.query("COMMIT PREPARED 'late'")
        self.send()
        self.server.fail_over(standby)
        self.send("tea")
        self.assertEqual(len(self.lost_marks()), 1)
        self.db.query("COMMIT PREPARED 'late'")
        self.send("milk")
        self.assert_stream("first", "prepared", "tea", "milk")
        self.assertEqual(self.lost_marks(), [])

    def test_corrected_stream_is_not_below_the_bound(self):
        self.publish("tea", "milk", stream="typo")
        pusher = self.start_pusher()
        self.raise_bound("first")
        self.db.query("UPDATE pyramid_outbox SET stream = 'orders' WHERE stream = 'typo'")
        self.wait_sent()
        self.assert_stream("first", "tea", "milk")
        self.assertEqual(pusher.events(BELOW_BOUND), [])

    def test_row_below_the_bound_is_sent_and_reported(self):
        pusher = self.start_pusher()
        self.raise_bound("first")
        self.db.run_script("""
            BEGIN; SET CONSTRAINTS ALL IMMEDIATE;
            SELECT pyramid_publish('orders', value => 'hidden');
            UPDATE pyramid_outbox_queue SET id = 5;
            COMMIT""")
        self.assertEqual(pusher.wait_logged(BELOW_BOUND, stream="orders")["rows"], 1)
        self.wait_sent()
        self.assert_stream("first", "hidden")
