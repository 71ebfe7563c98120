"""Tests the forms of docs/reference/sql.md, and the rename of docs/guides/change-a-database.md."""

import json
import math
import os
import re
import runpy
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest import mock

import psycopg
import pymysql
from psycopg import errors
from psycopg.types.json import Jsonb

from fixtures import MySQL, PgBouncer, PostgreSQL, PostgreSQLDatabase, SQLiteDatabase, TestCase, code_blocks, positions_of
from gates import LONG_WAITERS_MAX, YOUNG_AGE_MAX_SECONDS
from harness import DEADLINE_SECONDS, RECIPES

TIMEOUT_MS = DEADLINE_SECONDS * 1000
PROBE = "7:0:9007199254740991"
SPLIT = {"s:a": "7:0:9007199254740002", "s:a#0/2": "7:0:1", "s:a#1/2": "7:0:1"}
# The last two have the greatest length, 775 bytes.
SIMILAR_NAMES = ["s:e", "s:E", "s:é", "s:e ", "s:😀", "é" * 387 + "1", "é" * 387 + "2"]
LIMITS = """FROM pg_settings WHERE name IN
            ('lock_timeout', 'statement_timeout', 'idle_in_transaction_session_timeout', 'transaction_timeout')"""


class Form:
    """What holds for both servers. `advance` returns whether `base` matched, and the position that it found."""

    def setUp(self):
        super().setUp()
        # The server ends first, which releases the threads of a failed test.
        self.threads = self.enterContext(ThreadPoolExecutor(8))
        self.server = self.server_type(self)
        self.db = self.server.create_database()
        self.db.migrate()

    def push(self, cursor, base, positions, **options):
        with closing(self.begin(**options)) as connection:
            result = self.advance(connection, cursor, base, positions)
            connection.commit()
            return result

    def hold(self, cursor, base, position, **options):
        """Returns the connection of a push that has not committed yet."""
        connection = self.enterContext(closing(self.begin(**options)))
        self.assertEqual(self.advance(connection, cursor, base, {cursor: position}), (True, base))
        return connection

    def wait_for_waiters(self, count):
        self.until(f"{count} pushes wait", lambda: self.server.admin.value(self.count_waiters) == count)

    def test_only_a_push_at_the_stored_position_stores(self):
        self.assertEqual(self.push("s:a", PROBE, {"s:a": PROBE}), (False, None))
        self.assertEqual(positions_of(self.db), {})
        self.assertEqual(self.push("s:a", None, {"s:a": "7:0:1"}), (True, None))
        for base in [None, "7:0:0", "7:1:1", "8:0:1", PROBE]:
            self.assertEqual(self.push("s:a", base, SPLIT), (False, "7:0:1"))
        self.assertEqual(self.push("s:a", "7:0:1", {"s:a": "7:0:1"}), (True, "7:0:1"))
        self.assertEqual(positions_of(self.db), {"s:a": "7:0:1"})
        # A split replaces a leftover shard.
        self.push("s:a#0/2", None, {"s:a#0/2": "6:0:9"})
        self.assertEqual(self.push("s:a", "7:0:1", SPLIT), (True, "7:0:1"))
        longest = ":".join([str(2**64 - 1)] * 3)
        for name in SIMILAR_NAMES:
            self.assertEqual(self.push(name, None, {name: longest}), (True, None))
        self.db.migrate()
        self.assertEqual(positions_of(self.db), SPLIT | dict.fromkeys(SIMILAR_NAMES, longest))

    def test_open_push_blocks_only_its_rival(self):
        for base, position in [(None, "7:0:1"), ("7:0:1", "7:0:2")]:
            for cursor, commits in [("s:a", True), ("s:b", False)]:
                holder = self.hold(cursor, base, position)
                self.assertEqual(self.push(cursor, PROBE, {cursor: PROBE}), (False, base))
                # These names sort before and after the cursor, where a gap lock would be.
                for neighbour in [f"r{cursor}", f"{cursor}x"]:
                    self.assertEqual(self.push(neighbour, base, {neighbour: position}), (True, base))
                rival = self.threads.submit(self.push, cursor, base, {cursor: position})
                self.wait_for_waiters(1)
                if commits:
                    holder.commit()
                    self.assertEqual(rival.result(), (False, position))
                else:
                    holder.rollback()
                    self.assertEqual(rival.result(), (True, base))

    def test_wait_ends_and_the_runbook_releases_the_lock(self):
        self.hold("s:a", None, "7:0:1")
        with self.assertRaises((psycopg.DatabaseError, pymysql.OperationalError)):
            self.push("s:a", None, {"s:a": "7:0:2"}, timeout_ms=2000)
        self.wait_for_waiters(0)
        self.end_oldest_transaction(*code_blocks("docs/guides/fix-a-halted-subscription.md", "Release a held lock"))
        self.assertEqual(self.push("s:a", None, {"s:a": "7:0:2"}), (True, None))


class PostgreSQLForm(Form, TestCase):
    server_type = PostgreSQL
    count_waiters = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep' OR wait_event_type = 'Lock'"

    def begin(self, db=None, timeout_ms=TIMEOUT_MS, isolation="READ COMMITTED"):
        connection = (db or self.db).connect()
        connection.execute(f"BEGIN ISOLATION LEVEL {isolation}")
        connection.execute("SELECT pyramid_begin(%s)", [timeout_ms])
        return connection

    def advance(self, connection, cursor, base, positions):
        query = "SELECT matched, stored FROM pyramid_advance(%s, %s, %s)"
        return connection.execute(query, [cursor, base, Jsonb(positions)]).fetchone()

    def end_oldest_transaction(self, postgresql, _mysql):
        self.assertTrue(self.db.value("SELECT pg_terminate_backend(%s)", [self.db.query(postgresql)[0][0]]))

    def expire(self, connection):
        """Lets a push time out. Its settings are cleared, so it stays open until another push ends it."""
        connection.execute(f"DO $$ BEGIN PERFORM pyramid_begin(1000); PERFORM set_config(name, '0', true) {LIMITS}; END $$")

    def test_misuse_fails_before_anything_is_stored(self):
        begin = f"pyramid_begin({TIMEOUT_MS})"
        advance = """pyramid_advance('s:a', NULL, '{"s:a": "7:0:1"}')"""
        with self.db.connect() as connection:
            for statement in [f"SELECT {advance}", f"SELECT {begin}, {advance}", f"SELECT {begin}; SELECT {advance}"] * 2:
                self.assertRaisesRegex(errors.NoActiveSqlTransaction, "not as a batch.*autocommit", connection.execute, statement)
                connection.execute(f"SELECT {begin}")
        for timeout_ms in [None, 0, -1]:
            self.assertRaises(errors.InvalidParameterValue, self.db.query, "SELECT pyramid_begin(%s)", [timeout_ms])
        for cursor, positions in [(None, SPLIT), ("s:b", SPLIT), ("s:a", None), ("s:a", json.dumps(SPLIT))]:
            self.assertRaises(errors.InvalidParameterValue, self.push, cursor, None, positions)
        self.assertRaises(errors.NotNullViolation, self.push, "s:a", None, SPLIT | {"s:a#0/2": None})
        self.assertRaises(errors.ReadOnlySqlTransaction, self.db.query, f"BEGIN READ ONLY; SELECT {begin}")
        self.assertEqual(positions_of(self.db), {})

    def test_checks_and_probes_neither_wait_nor_write(self):
        self.push("s:a", None, {"s:a": "7:0:1"})
        self.hold("s:a", "7:0:1", "7:0:2")
        with self.begin() as connection:
            self.assertEqual(self.advance(connection, "s:a", "7:0:1", {"s:a": "7:0:1"}), (True, "7:0:1"))
            self.assertEqual(self.advance(connection, "s:b", PROBE, {"s:b": PROBE}), (False, None))
            self.assertEqual(connection.execute("SELECT pg_current_xact_id_if_assigned()").fetchone(), (None,))

    def test_second_call_accepts_a_part(self):
        connection = self.hold("s:a", None, "7:0:9")
        self.assertEqual(self.advance(connection, "s:a", "7:0:9", {"s:a": "7:0:4"}), (True, "7:0:9"))
        connection.commit()
        self.assertEqual(positions_of(self.db), {"s:a": "7:0:4"})

    def test_change_after_the_read_is_not_overwritten(self):
        for base, position in [(None, "7:0:1"), ("7:0:1", "7:0:2")]:
            with self.db.connect(autocommit=False) as other:
                other.execute("INSERT INTO pyramid_positions VALUES ('s:a', %s) ON CONFLICT (name) DO UPDATE SET position = excluded.position", [position])
                pushed = self.threads.submit(self.push, "s:a", base, SPLIT)
                self.wait_for_waiters(1)
            self.assertEqual(pushed.result(), (False, position))
            self.assertEqual(positions_of(self.db), {"s:a": position})

    def test_stricter_isolation_refuses_rivals_but_not_shards(self):
        levels = {"s:a": "REPEATABLE READ", "s:b": "SERIALIZABLE"}
        for cursor, isolation in levels.items():
            for base, position in [(None, "7:0:1"), ("7:0:1", "7:0:2")]:
                holder = self.hold(cursor, base, position, isolation=isolation)
                rival = self.threads.submit(self.push, cursor, base, {cursor: "7:0:9"}, isolation=isolation)
                self.wait_for_waiters(1)
                holder.commit()
                self.assertRaises(errors.SerializationFailure, rival.result)
        self.db.query("ANALYZE pyramid_positions")
        for shard in [self.hold(cursor, "7:0:2", "7:0:3", isolation="SERIALIZABLE") for cursor in levels]:
            shard.commit()
        self.assertEqual(positions_of(self.db), dict.fromkeys(levels, "7:0:3"))

    def test_limits_are_local_and_keep_stricter_ones(self):
        self.hold("s:a", None, "7:0:1")
        with self.db.connect() as connection:
            def limits():
                return dict(connection.execute(f"SELECT name, setting::int {LIMITS}").fetchall())

            connection.execute("SET lock_timeout = '250ms'; SET statement_timeout = '1d'")
            before = limits()
            with connection.transaction():
                connection.execute("SELECT pyramid_begin(3600000)")
                self.assertEqual(limits(), dict.fromkeys(before, 3_600_000) | {"lock_timeout": 250})
                # The published deadline is one timeout after the call, rounded up to a second.
                self.assertEqual(connection.execute("""
                    SELECT to_timestamp(objid::bigint - 3600) BETWEEN now() AND clock_timestamp() + '1s'
                    FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()""").fetchall(), [(True,)])
                with self.assertRaisesRegex(errors.LockNotAvailable, "another push holds the position of s:a"), connection.transaction():
                    self.advance(connection, "s:a", None, SPLIT)
            self.assertEqual(limits(), before)

    def fill_wait_slots(self):
        """Returns old pushes by their cursor, and the rival that waits for each."""
        holders = {f"s:{n}": self.hold(f"s:{n}", None, "7:0:1") for n in range(LONG_WAITERS_MAX)}
        self.db.query("SELECT pg_sleep(%s)", [YOUNG_AGE_MAX_SECONDS])
        rivals = []
        for cursor in holders:
            rivals.append(self.threads.submit(self.push, cursor, None, {cursor: "7:0:2"}))
            self.wait_for_waiters(len(rivals))
        return holders, rivals

    def test_wait_slots_limit_the_rivals_of_old_pushes(self):
        holders, rivals = self.fill_wait_slots()
        self.assertRaises(errors.LockNotAvailable, self.push, "s:0", None, {"s:0": "7:0:2"})
        # The first slot becomes free, and no rival takes it as its second one.
        holders.pop("s:0").commit()
        self.assertEqual(rivals.pop(0).result(), (False, "7:0:1"))
        self.db.query("SELECT pg_sleep(0.2)")
        rivals.append(self.threads.submit(self.push, "s:1", None, {"s:1": "7:0:2"}))
        self.wait_for_waiters(LONG_WAITERS_MAX)
        for holder in holders.values():
            holder.commit()
        self.assertEqual([rival.result() for rival in rivals], [(False, "7:0:1")] * LONG_WAITERS_MAX)

    def test_wait_slots_are_not_needed_while_the_holder_is_young(self):
        self.fill_wait_slots()
        holder = self.hold("s:a", None, "7:0:1")
        self.assertRaises(errors.LockNotAvailable, self.push, "s:a", None, SPLIT)
        [age] = holder.execute("SELECT clock_timestamp() - now()").fetchone()
        self.assertGreaterEqual(age.total_seconds(), YOUNG_AGE_MAX_SECONDS)

    def test_expired_push_is_ended_wherever_it_went_silent(self):
        def in_a_pipeline(client):
            client.enter_pipeline_mode()
            client.send_query_params(b"SELECT 1", [])
            client.flush()

        def in_a_copy(client):
            client.exec_(b"COPY orders FROM STDIN")

        def in_a_result(client):
            client.send_query(b"SELECT repeat('x', 100000) FROM generate_series(1, 100000)")

        def in_a_message(client):
            os.write(client.socket, b"Q\0\1\0\0SELECT")

        self.db.query("CREATE TABLE orders (body text)")
        bystander = self.hold("s:a", None, "7:0:1")
        for db in [self.db, PgBouncer(self, self.server).database()]:
            for go_silent in [in_a_pipeline, in_a_copy, in_a_result, in_a_message]:
                cursor = f"{db.server.port}:{go_silent.__name__}"
                holder = self.hold(cursor, None, "7:0:1", db=db)
                self.expire(holder)
                go_silent(holder.pgconn)
                self.assertEqual(self.push(cursor, None, {cursor: "7:0:2"}, db=db), (True, None), cursor)
        bystander.commit()

    def test_expired_waiters_end_together_with_the_holder(self):
        self.db.query("CREATE TABLE total AS SELECT 0 AS cents")
        for shard in range(4):
            silent = self.hold(f"s:a#{shard}/4", None, "7:0:1")
            self.expire(silent)
            silent.pgconn.send_query(b"UPDATE total SET cents = cents + 100")
        self.wait_for_waiters(3)
        successor = self.hold("s:a#3/4", None, "7:0:1")
        self.assertEqual(successor.execute("UPDATE total SET cents = cents + 1 RETURNING cents").fetchall(), [(1,)])

    def test_other_role_and_schema_need_only_the_documented_grants(self):
        self.db = self.server.create_database("other")
        self.server.admin.query("CREATE ROLE pod LOGIN")
        self.db.query("CREATE SCHEMA billing; ALTER DATABASE other SET search_path = billing")
        self.db.migrate()
        self.db.query("GRANT USAGE ON SCHEMA billing TO pod; GRANT SELECT, INSERT, UPDATE ON pyramid_positions TO pod")
        pod = PostgreSQLDatabase(self.server, "other", role="pod")
        holder = self.hold("s:a", None, "7:0:1")
        self.expire(holder)
        pod.query("SELECT pg_sleep(2); SELECT pyramid_expire()")
        holder.execute("SELECT 'still open'")
        self.server.admin.query("GRANT pg_signal_backend TO pod")
        self.assertEqual(self.push("s:a", None, SPLIT, db=pod), (True, None))

    def test_migrations_can_overlap(self):
        db = self.server.create_database("other")
        for _ in ["create", "replace"]:
            with db.connect(autocommit=False) as first:
                first.execute(self.pyramid("sql", "postgresql"))
                second = self.threads.submit(db.migrate)
                self.wait_for_waiters(1)
            second.result()


class MySQLForm(Form, TestCase):
    server_type = MySQL
    count_waiters = "SELECT count(*) FROM information_schema.processlist WHERE info LIKE 'INSERT%'"

    def setUp(self):
        super().setUp()
        with mock.patch("uvicorn.run"), mock.patch.dict(os.environ, DATABASE_URL=self.db.url):
            self.recipe = runpy.run_path(RECIPES / "projection_mysql.py")

    def begin(self, timeout_ms=TIMEOUT_MS):
        return self.recipe["connect"](math.ceil(timeout_ms / 1000))

    def advance(self, connection, cursor, base, positions):
        stored = self.recipe["advance"](connection.cursor(), cursor, base, positions)
        return stored == base, stored

    def end_oldest_transaction(self, _postgresql, mysql):
        self.server.admin.query("KILL %s", [self.server.admin.query(mysql)[0][0]])

    def test_autocommit_fails_before_anything_is_stored(self):
        with self.db.connect() as connection:
            self.assertRaisesRegex(pymysql.OperationalError, "needs_a_transaction", self.advance, connection, "s:a", None, SPLIT)
        self.assertEqual(positions_of(self.db), {})

    def test_idle_push_loses_its_lock(self):
        sql = self.hold("s:a", None, "7:0:1").cursor()
        sql.execute("SELECT @@wait_timeout, @@innodb_lock_wait_timeout")
        self.assertEqual(sql.fetchone(), (DEADLINE_SECONDS, DEADLINE_SECONDS // 2))
        sql.execute("SET SESSION wait_timeout = 1")
        self.assertEqual(self.push("s:a", None, SPLIT), (True, None))


class Listings(TestCase):
    def test_page_and_cli_show_the_statements_of_the_recipes(self):
        def shape(sql):
            return re.sub(r":\w+|%s|\{[^}\n]*\}", "?", sql)

        for dialect, heading, recipe in [("mysql", "MySQL and MariaDB", "projection_mysql.py"), ("sqlite", "SQLite", "consumer.py")]:
            statements = re.findall(r"(?m)^--      (.*)", self.pyramid("sql", dialect))
            self.assertEqual(re.findall(r"(?m)^(\w.*);", code_blocks("docs/reference/sql.md", heading)[0]), [*statements, "COMMIT"])
            for statement in statements:
                self.assertIn(shape(statement), shape((RECIPES / recipe).read_text()))
        table = self.pyramid("sql", "sqlite").splitlines()[-1].removesuffix(";")
        self.assertIn(table, (RECIPES / "consumer.py").read_text())


class Rename(TestCase):
    def test_rename_moves_all_shards_and_overwrites_nothing(self):
        def rows(prefix):
            shards = {name.replace("s:a", f"{prefix}orders"): position for name, position in SPLIT.items()}
            return shards | {f"{prefix}a_b:é": "8:0:5"}

        others = rows("shop/a_b2:shop/") | rows("shop/A_b:shop/") | rows("shop/axb:shop/") | {"shop/taken:shop/orders": "7:0:0"}
        before = others | rows("shop/a_b:shop/")
        for db in [PostgreSQL(self).create_database(), MySQL(self).create_database(), SQLiteDatabase(self.directory / "db")]:
            with self.subTest(db.dialect):
                db.run_script(self.pyramid("sql", db.dialect))
                db.query("INSERT INTO pyramid_positions VALUES " + ", ".join(map(repr, before.items())))
                self.assertRaisesRegex(Exception, "(?i)duplicate|unique", self.rename, db, "shop/a_b:", "shop/taken:")
                self.assertEqual(positions_of(db), before)
                self.rename(db, "shop/a_b:", "shop/new:")
                self.assertRaisesRegex(Exception, "name_has_positions", self.rename, db, "shop/a_b:", "shop/new:")
                self.assertRaisesRegex(Exception, "name_has_positions", self.rename, db, "shop/typo:", "shop/other:")
                self.rename(db, "shop/new:", "shop/a_b:")
                self.assertEqual(positions_of(db), before | dict.fromkeys(rows("shop/new:shop/"), "renamed"))
                self.rename(db, "shop/a_b:", "shop/new:")
                self.rename(db, "shop/new:shop/", "staging/new:staging/")
                retired = dict.fromkeys(rows("shop/a_b:shop/") | rows("shop/new:shop/"), "renamed")
                self.assertEqual(positions_of(db), others | retired | rows("staging/new:staging/"))

    def test_only_the_new_name_continues(self):
        db = PostgreSQL(self).create_database()
        db.migrate()
        self.start(sys.executable, RECIPES / "projection.py", env=db.environment())
        orders = "\n".join(json.dumps({"customer": f"c{n}", "cents": 1}) for n in range(40))

        def subscribe_and_append(name, stream):
            spec = {"streams": [{"name": stream}], "target": {"protocol": "HTTP", "port": 8081}, "delivery": {"shards": 4}}
            manifest = {"apiVersion": "pyramid.dev/v1", "kind": "Subscription", "metadata": {"name": name}, "spec": spec}
            (self.directory / "app.yaml").write_text(json.dumps(manifest))
            dev = self.start_dev("-f", "app.yaml")
            self.pyramid("stream", "append", stream, "--key-field=customer", input=orders)
            return dev

        def stop_and_check(dev, cents):
            dev.terminate()
            dev.wait()
            self.assertEqual(db.query("SELECT cents, count(*) FROM totals GROUP BY 1"), [(cents, 40)])

        dev = subscribe_and_append("billing", "orders")
        self.wait_applied("orders")
        stop_and_check(dev, cents=1)
        self.rename(db, "billing:", "invoicing:")

        dev = subscribe_and_append("billing", "orders")
        self.until("the old name fails", lambda: "renamed" in self.pyramid("sub", "status", "billing"))
        stop_and_check(dev, cents=1)

        dev = subscribe_and_append("invoicing", "orders")
        self.wait_applied("orders")
        stop_and_check(dev, cents=3)

        # As in another namespace, the stream is another one too.
        self.rename(db, "invoicing:orders", "staging:copy")
        dev = subscribe_and_append("staging", "copy")
        self.until("all shards halt", lambda: self.pyramid("sub", "status", "staging").count("HALTED_STREAM_RECREATED") == 4)
        start = self.api.get("/streams/copy").json()["next"].rpartition(":")[0] + ":0"
        self.pyramid("sub", "move", "staging", "--stream=copy", "--from", positions_of(db)["staging:copy#0/4"], "--to", start,
                     "--reason=copied", "--yes")
        self.wait_applied("copy")
        stop_and_check(dev, cents=4)
