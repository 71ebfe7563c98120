"""Tests the forms of docs/reference/sql.md, and the rename of docs/guides/change-a-database.md."""

import json
import math
import os
import re
import runpy
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir, closing, suppress
from unittest import mock

import psycopg
import pymysql
from psycopg import errors

from fixtures import (CHANGE_GUIDE, MySQL, PgBouncer, PostgreSQL, PostgreSQLDatabase, SQLiteDatabase, TestCase, code_blocks,
                      positions_of, program, run)
from gates import LONG_WAITERS_MAX, YOUNG_AGE_MAX_SECONDS
from harness import DEADLINE_SECONDS, RECIPES, ticket

TIMEOUT_MS = DEADLINE_SECONDS * 1000
PROBE = "7:0:9007199254740991"
SPLIT = {"s:a": "7:0:9007199254740002", "s:a#0/2": "7:0:1", "s:a#1/2": "7:0:1"}
# The last two have the greatest length, 775 bytes.
SIMILAR_NAMES = ["s:e", "s:E", "s:é", "s:e ", "s:😀", "é" * 387 + "1", "é" * 387 + "2"]
LIMITS = """FROM pg_settings WHERE name IN
            ('lock_timeout', 'statement_timeout', 'idle_in_transaction_session_timeout', 'transaction_timeout')"""
BEGIN = f"SELECT pyramid_begin('{ticket('s:a', '7:0:0', SPLIT)}')"
BEGIN_RECORDS = f"SELECT pyramid_begin('{ticket('s:a', '7:0:0', {'s:a': '7:1:9'})}')"
BEGIN_FIRST = f"SELECT pyramid_begin('{ticket('s:b', None, {'s:b': '7:0:1'})}')"
BEGIN_CHECK = f"SELECT pyramid_begin('{ticket('s:a', '7:0:0', {'s:a': '7:0:0'})}')"
BEGIN_PROBE = f"SELECT pyramid_begin('{ticket('s:a', PROBE, {'s:a': PROBE})}')"
RECORD = "INSERT INTO invoices VALUES (1)"
FINISH = "SELECT pyramid_finish()"
IMMEDIATE = "SET CONSTRAINTS ALL IMMEDIATE"
EARLY_COMMIT = r"could skip records.*Call pyramid_finish\(\)"
NO_BEGIN = "needs an earlier pyramid_begin"
WROTE_FIRST = "call pyramid_begin before the first write"
DROPPED = "dropped or moved.*Recover from a dropped table"


class Form:
    """What holds for both servers. `advance` runs a whole push except for its commit.

    It returns whether `base` matched, and the position that it found.
    """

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
        connection.timeout_ms = timeout_ms
        return connection

    def advance(self, connection, cursor, base, positions):
        [matched] = connection.execute("SELECT pyramid_begin(%s)", [ticket(cursor, base, positions, connection.timeout_ms)]).fetchone()
        [response] = connection.execute(FINISH).fetchone()
        if matched:
            self.assertRegex(response, "^pyramid 2 accepted ")
            return True, base
        return False, re.fullmatch("pyramid 2 stored ?(.*)", response)[1] or None

    def end_oldest_transaction(self, postgresql, _mysql):
        self.assertTrue(self.db.value("SELECT pg_terminate_backend(%s)", [self.db.query(postgresql)[0][0]]))

    def expire(self, connection):
        """Lets a push time out. Its settings are cleared, so it stays open until another push ends it."""
        connection.execute(f"DO $$ BEGIN PERFORM pyramid_limit_transaction(1000); PERFORM set_config(name, '0', true) {LIMITS}; END $$")

    def test_misuse_fails_before_anything_is_stored(self):
        self.push("s:a", None, {"s:a": "7:0:0"})
        with self.db.connect() as connection:
            for begin in [BEGIN, BEGIN_FIRST, BEGIN_CHECK, BEGIN_PROBE] * 2:
                for statements in [[begin, FINISH], [f"{begin}, pyramid_finish()"], [f"{begin}; {FINISH}"]]:
                    with self.assertRaisesRegex(psycopg.DatabaseError, "autocommit off"):
                        for statement in statements:
                            connection.execute(statement)
        invalid = [None, "", "30000", ticket("s:b", None, SPLIT), *(ticket("s:a", None, SPLIT, it) for it in [None, 0, -1])]
        for text in invalid:
            self.assertRaisesRegex(errors.InvalidParameterValue, "ticket", self.db.query, "SELECT pyramid_begin(%s)", [text])
        self.assertRaises(errors.ReadOnlySqlTransaction, self.db.query, f"BEGIN READ ONLY; {BEGIN_PROBE}")
        self.assertEqual(positions_of(self.db), {"s:a": "7:0:0"})

    def test_checks_and_probes_neither_wait_nor_write(self):
        self.push("s:a", None, {"s:a": "7:0:1"})
        self.hold("s:a", "7:0:1", "7:0:2")
        for cursor, base, result in [("s:a", "7:0:1", (True, "7:0:1")), ("s:b", PROBE, (False, None))]:
            with self.begin() as connection:
                self.assertEqual(self.advance(connection, cursor, base, {cursor: base}), result)
                self.assertEqual(connection.execute("SELECT pg_current_xact_id_if_assigned()").fetchone(), (None,))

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
                connection.execute("SELECT pyramid_begin(%s)", [ticket("s:b", PROBE, {"s:b": PROBE}, 3_600_000)])
                self.assertEqual(limits(), dict.fromkeys(before, 3_600_000) | {"lock_timeout": 250})
                # The published deadline is one timeout after the call, rounded up to a second.
                self.assertEqual(connection.execute("""
                    SELECT to_timestamp(objid::bigint - 3600) BETWEEN now() AND clock_timestamp() + '1s'
                    FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()""").fetchall(), [(True,)])
            with self.assertRaisesRegex(errors.LockNotAvailable, "another push holds the position of s:a"), connection.transaction():
                connection.execute("SELECT pyramid_begin(%s)", [ticket("s:a", None, SPLIT)])
            self.assertEqual(limits(), before)

    def wait_for_slots(self, count):
        """A rival takes its slot only after some short pauses."""
        taken = """SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND (classid::bigint << 32) + objid::bigint IN (
            SELECT hashtextextended('pyramid wait slot', slot) FROM generate_series(1, %s::integer) AS slot)"""
        self.until(f"{count} slots are taken", lambda: self.db.query(taken, [LONG_WAITERS_MAX]) == [(count,)])

    def fill_wait_slots(self):
        """Returns old pushes by their cursor, and the rival that waits for each."""
        holders = {f"s:{n}": self.hold(f"s:{n}", None, "7:0:1") for n in range(LONG_WAITERS_MAX)}
        self.db.query("SELECT pg_sleep(%s)", [YOUNG_AGE_MAX_SECONDS])
        rivals = []
        for cursor in holders:
            rivals.append(self.threads.submit(self.push, cursor, None, {cursor: "7:0:2"}))
            self.wait_for_slots(len(rivals))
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
        self.wait_for_slots(LONG_WAITERS_MAX)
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

    def test_expired_push_is_ended_only_by_its_rival(self):
        self.db.query("CREATE SCHEMA other")
        self.db.run_script("SET search_path = other;" + self.pyramid("sql", "postgresql"))
        other_application = self.enterContext(closing(self.begin()))
        other_application.execute("SET search_path = other")
        self.advance(other_application, "s:a", None, SPLIT)
        bystanders = [other_application, self.hold("s:b", None, "7:0:1")]
        for connection in [*bystanders, self.hold("s:a", None, "7:0:1")]:
            self.expire(connection)
        self.assertEqual(self.push("s:a", None, SPLIT), (True, None))
        for connection in bystanders:
            connection.commit()

    def test_expired_waiters_for_one_row_all_end(self):
        self.db.query("CREATE TABLE total AS SELECT 0 AS cents")
        for shard in range(4):
            silent = self.hold(f"s:a#{shard}/4", None, "7:0:1")
            self.expire(silent)
            silent.pgconn.send_query(b"UPDATE total SET cents = cents + 100")
        self.wait_for_waiters(3)

        def take_over(cursor):
            with self.begin() as successor:
                self.advance(successor, cursor, None, {cursor: "7:0:1"})
                successor.execute("UPDATE total SET cents = cents + 1")

        list(self.threads.map(take_over, [f"s:a#{shard}/4" for shard in range(4)]))
        self.assertEqual(self.db.value("SELECT cents FROM total"), 4)

    def test_other_role_and_schema_need_only_the_documented_grants(self):
        self.db = self.server.create_database("other")
        self.server.admin.query("CREATE ROLE pod LOGIN")
        self.db.query("CREATE SCHEMA billing; ALTER DATABASE other SET search_path = billing")
        self.db.migrate()
        self.db.query("GRANT USAGE ON SCHEMA billing TO pod; GRANT SELECT, INSERT, UPDATE ON pyramid_positions TO pod")
        pod = PostgreSQLDatabase(self.server, "other", role="pod")
        holder = self.hold("s:a", None, "7:0:1")
        self.expire(holder)
        pod.query("SELECT pg_sleep(2)")
        with self.begin(pod) as connection, self.assertRaises(errors.LockNotAvailable):
            connection.execute("SET LOCAL lock_timeout = '200ms'")
            self.advance(connection, "s:a", None, SPLIT)
        holder.execute("SELECT 'still open'")
        self.server.admin.query("GRANT pg_signal_backend TO pod")
        self.assertEqual(self.push("s:a", None, SPLIT, db=pod), (True, None))

    def test_migrations_can_overlap(self):
        for number, isolation in enumerate(["read committed", "repeatable read", "serializable"]):
            db = self.server.create_database(f"other{number}")
            db.query(f"ALTER DATABASE {db.name} SET default_transaction_isolation = '{isolation}'")
            for damage in ["SELECT", "DROP FUNCTION pyramid_test_ticket"]:
                db.query(damage)
                with db.connect(autocommit=False) as first:
                    first.execute(self.pyramid("sql", "postgresql"))
                    second = self.threads.submit(db.migrate)
                    self.wait_for_waiters(1)
                second.result()

    def test_migration_and_pushes_do_not_wait_for_each_other(self):
        holder = self.hold("s:a", None, "7:0:1")
        with self.db.connect(autocommit=False) as migration:
            migration.execute("SET lock_timeout = '1ms'")
            migration.execute(self.pyramid("sql", "postgresql"))
            self.assertEqual(self.push("s:b", None, {"s:b": "7:0:1"}), (True, None))
        holder.commit()


class PostgreSQLCase(TestCase):
    def setUp(self):
        super().setUp()
        self.server = PostgreSQL(self)
        self.db = self.server.create_database()
        self.db.migrate()
        self.db.query("CREATE TABLE invoices (cents integer)")
        self.reset()

    def reset(self):
        self.db.query("TRUNCATE invoices, pyramid_positions; INSERT INTO pyramid_positions VALUES ('s:a', '7:0:0')")

    def handle(self, *statements, db=None):
        """Runs a handler whose driver begins transactions as needed, and commits at the end. Returns the last result."""
        with (db or self.db).connect(autocommit=False) as connection:
            for statement in statements:
                with suppress(errors.DivisionByZero):
                    result = connection.execute(statement)
            return result.description and result.fetchone()[0]

    def contents(self):
        return positions_of(self.db), self.db.value("SELECT count(*) FROM invoices")


class EarlyCommits(PostgreSQLCase):
    def databases(self):
        """Returns the database for its owner, for another role, and behind PgBouncer."""
        self.server.admin.query("CREATE ROLE pod LOGIN")
        self.db.query("GRANT SELECT, INSERT, UPDATE ON pyramid_positions, invoices TO pod")
        return [self.db, PostgreSQLDatabase(self.server, "shop", role="pod"), PgBouncer(self, self.server).database()]

    def test_mistakes_store_nothing(self):
        mistakes = {
            "return": ([BEGIN], EARLY_COMMIT),
            "return from a first push": ([BEGIN_FIRST, RECORD], EARLY_COMMIT),
            "commit after each record": ([BEGIN, RECORD, "COMMIT", RECORD, FINISH], EARLY_COMMIT),
            "caught error": ([BEGIN, RECORD, "SELECT 1 / 0", FINISH], "transaction is aborted"),
            "rollback": ([BEGIN, "ROLLBACK", RECORD, FINISH], NO_BEGIN),
            "rollback, a record and begin": ([BEGIN, "ROLLBACK", RECORD, BEGIN, FINISH], WROTE_FIRST),
            "begin is rolled back": (["SAVEPOINT s", BEGIN, "ROLLBACK TO s", RECORD, FINISH], NO_BEGIN),
            "finish is rolled back": ([BEGIN, "SAVEPOINT s", RECORD, FINISH, "ROLLBACK TO s"], EARLY_COMMIT),
            "finish before begin": ([FINISH, BEGIN, RECORD], NO_BEGIN),
            "record after false": ([BEGIN_PROBE, RECORD, FINISH], "read-only transaction"),
            "record after false and finish": ([BEGIN_PROBE, FINISH, "SAVEPOINT s", RECORD], "read-only transaction"),
            "publish after false": ([BEGIN_PROBE, "SELECT pyramid_publish('orders', value => 'tea')"], "read-only transaction"),
            "record after false in a savepoint": (["SAVEPOINT s", BEGIN_PROBE, "RELEASE s", RECORD, FINISH], "after pyramid_begin returned false"),
            "record before false": ([RECORD, BEGIN_PROBE, FINISH], WROTE_FIRST),
            "offset before the push": ([BEGIN_RECORDS, RECORD, "SELECT pyramid_finish(-1)"], "outside of this push"),
            "offset after the push": ([BEGIN_RECORDS, RECORD, "SELECT pyramid_finish(10)"], "outside of this push"),
            "offset in a first push": ([BEGIN_FIRST, "SELECT pyramid_finish(0)"], "outside of this push"),
            "finish for a part, and then for all": ([BEGIN_RECORDS, RECORD, "SELECT pyramid_finish(1)", FINISH], "another offset"),
            "finish for all, and then for a part": ([BEGIN_RECORDS, RECORD, FINISH, "SELECT pyramid_finish(1)"], "another offset"),
            "reset settings": ([BEGIN, "RESET ALL"], EARLY_COMMIT),
            "other search_path": ([BEGIN, "SET LOCAL search_path = ''"], EARLY_COMMIT),
            "immediate before begin": ([IMMEDIATE, BEGIN, RECORD], EARLY_COMMIT),
            "immediate after begin": ([BEGIN, IMMEDIATE, RECORD, IMMEDIATE], EARLY_COMMIT),
            "immediate with the commit": ([BEGIN, f"{IMMEDIATE}; COMMIT"], EARLY_COMMIT),
            "immediate is rolled back": ([BEGIN, "SAVEPOINT s", FINISH, IMMEDIATE, "ROLLBACK TO s"], EARLY_COMMIT),
        }
        for db in self.databases():
            for name, (statements, error) in mistakes.items():
                with self.subTest(name, url=db.url):
                    self.reset()
                    self.assertRaisesRegex(psycopg.DatabaseError, error, self.handle, *statements, db=db)
                    self.assertEqual(self.contents(), ({"s:a": "7:0:0"}, 0))
        self.reset()
        superuser = PostgreSQLDatabase(self.server, "shop", role="postgres")
        self.assertRaisesRegex(psycopg.DatabaseError, EARLY_COMMIT, self.handle, "SET session_replication_role = replica", BEGIN, db=superuser)

    def test_correct_handlers_commit(self):
        handlers = {
            "plain": ([BEGIN, RECORD, FINISH], SPLIT),
            "savepoint for a record": ([BEGIN, "SAVEPOINT s", "SELECT 1 / 0", "ROLLBACK TO s", RECORD, FINISH], SPLIT),
            "nested block": (["SAVEPOINT s", BEGIN, RECORD, FINISH, "RELEASE s"], SPLIT),
            "write after finish, as a flush": ([BEGIN, FINISH, RECORD], SPLIT),
            "immediate before begin": ([IMMEDIATE, BEGIN, RECORD, FINISH], SPLIT),
            "immediate after begin": ([BEGIN, IMMEDIATE, "SET CONSTRAINTS ALL DEFERRED", RECORD, IMMEDIATE, FINISH, IMMEDIATE], SPLIT),
            "partial acceptance": ([BEGIN_RECORDS, RECORD, IMMEDIATE, "SELECT pyramid_finish(before_offset => 1)"], {"s:a": "7:1:1"}),
            "finish twice": ([BEGIN, RECORD, FINISH, FINISH], SPLIT),
            "the offset of a split": ([BEGIN, RECORD, "SELECT pyramid_finish(0)"], SPLIT),
        }
        for db in self.databases():
            for name, (statements, positions) in handlers.items():
                with self.subTest(name, url=db.url):
                    self.reset()
                    self.handle(*statements, db=db)
                    self.assertEqual(self.contents(), (positions, 1))

    def test_finish_returns_the_outcome(self):
        for begin, offset, outcome, stored in [
            (BEGIN_RECORDS, "", "accepted 7:1:9", "7:1:9"),
            (BEGIN_RECORDS, "NULL", "accepted 7:1:9", "7:1:9"),
            (BEGIN_RECORDS, "9", "accepted 7:1:9", "7:1:9"),
            (BEGIN_RECORDS, "0", "accepted 7:1:0", "7:1:0"),
            (BEGIN_CHECK, "", "accepted 7:0:0", "7:0:0"),
            (BEGIN_PROBE, "5", "stored 7:0:0", "7:0:0"),
            ("SELECT pyramid_begin('3.any later format')", "", "outdated", "7:0:0"),
        ]:
            self.reset()
            self.assertEqual(self.handle(begin, f"SELECT pyramid_finish({offset})"), f"pyramid 2 {outcome}")
            self.assertEqual(positions_of(self.db), {"s:a": stored})

    def test_second_push_in_a_transaction_ends_the_session(self):
        self.server.admin.query("CREATE ROLE tenant; GRANT tenant TO app")
        self.db.query("GRANT ALL ON pyramid_positions, invoices TO tenant")
        for statements in [
            [BEGIN, RECORD, BEGIN_FIRST],
            [BEGIN, RECORD, FINISH, BEGIN_PROBE],
            [BEGIN_PROBE, FINISH, BEGIN],
            ["SET ROLE tenant", BEGIN, BEGIN_FIRST],
            ["SET statement_timeout = '900ms'", BEGIN_CHECK, BEGIN_FIRST],
        ]:
            with self.subTest(statements):
                self.assertRaises(errors.AdminShutdown, self.handle, *statements)
                self.assertEqual(self.contents(), ({"s:a": "7:0:0"}, 0))
        self.assertEqual(self.logged().count("because two pushes share one transaction"), 5)

    def test_test_tickets_share_a_transaction(self):
        def handle(ticket, finish=FINISH):
            if matched := connection.execute("SELECT pyramid_begin(%s)", [ticket]).fetchone()[0]:
                connection.execute(RECORD)
            connection.execute(finish)
            return matched

        with self.db.connect(autocommit=False) as connection:
            connection.execute(RECORD)
            first, second, third = (connection.execute("SELECT pyramid_test_ticket()").fetchone()[0] for _ in range(3))
            results = [handle(first), handle(second), handle(first), handle(third, "SELECT pyramid_finish(1)")]
            connection.execute(IMMEDIATE)
        self.assertEqual(results, [True, True, False, True])
        self.assertEqual((positions_of(self.db)["s:a"], self.contents()[1]), ("7:0:0", 4))

    def test_next_transaction_of_a_connection_starts_afresh(self):
        push = [BEGIN_PROBE, FINISH, "COMMIT", BEGIN, FINISH, "COMMIT"]
        self.assertRaisesRegex(psycopg.DatabaseError, NO_BEGIN, self.handle, *push, FINISH)
        self.assertRaisesRegex(psycopg.DatabaseError, EARLY_COMMIT, self.handle, *push, BEGIN_FIRST)
        self.handle(BEGIN_FIRST, "ROLLBACK", "UPDATE pyramid_positions SET position = 'manual'")
        self.assertEqual(positions_of(self.db), dict.fromkeys(SPLIT, "manual"))

    def test_restore_keeps_the_positions_and_the_guard(self):
        archive = self.directory / "archive"
        run(program("pg_dump"), "--format=custom", "--file", archive, self.db.url)
        self.db = self.server.create_database("restored")
        run(program("pg_restore"), "--single-transaction", "--dbname", self.db.url, archive)
        self.assertRaisesRegex(psycopg.DatabaseError, EARLY_COMMIT, self.handle, BEGIN)
        self.db.migrate()
        self.assertEqual(positions_of(self.db), {"s:a": "7:0:0"})

    def test_logical_replication_copies_positions(self):
        self.server.admin.query("ALTER SYSTEM SET wal_level = logical")
        data = self.server.admin.value("SHOW data_directory")
        self.server.crash()
        self.server.start(data)
        copy = PostgreSQL(self).create_database()
        copy.migrate()
        source = PostgreSQLDatabase(self.server, "shop", role="postgres")
        source.query("CREATE PUBLICATION positions FOR TABLE pyramid_positions")
        PostgreSQLDatabase(copy.server, "shop", role="postgres").query(f"CREATE SUBSCRIPTION copy CONNECTION '{source.url}' PUBLICATION positions")
        self.until("the table is copied", lambda: positions_of(copy))
        self.handle(BEGIN, FINISH)
        self.until("the push is copied", lambda: positions_of(copy) == SPLIT)

    def test_push_fails_without_the_trigger(self):
        for statement in ["ALTER TABLE pyramid_positions DISABLE TRIGGER USER", "DROP TRIGGER pyramid_guard ON pyramid_positions"]:
            self.db.query(statement)
            self.assertRaisesRegex(psycopg.DatabaseError, "Apply the migration", self.handle, BEGIN, FINISH)
            self.db.migrate()
            self.assertRaisesRegex(psycopg.DatabaseError, EARLY_COMMIT, self.handle, BEGIN)


class MissingTable(PostgreSQLCase):
    def test_moved_table_is_not_recreated(self):
        self.db.query("CREATE SCHEMA other; ALTER TABLE pyramid_positions SET SCHEMA other")
        self.assertRaisesRegex(RuntimeError, DROPPED, self.db.migrate)
        self.db.query("ALTER TABLE other.pyramid_positions SET SCHEMA public")
        self.db.migrate()

    def test_dropped_table_can_be_rebuilt(self):
        self.handle(BEGIN, RECORD, FINISH)
        self.db.query("DROP TABLE pyramid_positions")
        self.assertRaisesRegex(RuntimeError, DROPPED, self.db.migrate)
        self.db.run_script(*code_blocks(CHANGE_GUIDE, "Recover from a dropped table"))
        self.db.migrate()
        self.assertEqual(self.contents(), ({}, 0))

    def test_table_from_a_downgrade_is_refused(self):
        self.db.query("DROP TABLE pyramid_positions; CREATE TABLE pyramid_positions (name text PRIMARY KEY, position text NOT NULL)")
        self.assertRaisesRegex(psycopg.DatabaseError, "Apply the migration", self.handle, BEGIN)
        self.assertRaisesRegex(RuntimeError, DROPPED, self.db.migrate)
        self.db.run_script(*code_blocks(CHANGE_GUIDE, "Recover from a dropped table"))
        self.db.migrate()

    def test_table_of_another_tool_is_refused_with_a_remedy(self):
        for number, (change, difference) in enumerate([
            ("pyramid_outbox ALTER id DROP IDENTITY", "the column id"),
            ("pyramid_outbox ALTER mark DROP DEFAULT", "the column mark"),
            ("pyramid_outbox_batches DROP CONSTRAINT pyramid_outbox_batches_pkey", "the primary key"),
            ("pyramid_positions ALTER name TYPE varchar(255)", "the column name"),
        ]):
            # Such a tool copies the tables, but no function and no trigger.
            db = self.server.create_database(f"copy{number}")
            schema = run(program("pg_dump"), "--schema-only", "--table=pyramid_*", self.db.url)
            db.run_script(re.sub(r"(?m)^(CREATE (CONSTRAINT )?TRIGGER|ALTER TABLE .* TRIGGER) .*", "", schema))
            db.query(f"ALTER TABLE {change}")
            with self.assertRaisesRegex(RuntimeError, f"differs from Pyramid's table in {difference}. A tool") as refusal:
                db.migrate()
            db.query(re.search("DROP TABLE .* CASCADE", str(refusal.exception))[0])
            db.migrate()
            self.handle(BEGIN_FIRST, "SELECT pyramid_publish('orders', value => 'tea')", FINISH, db=db)

    def test_remedy_for_a_wrong_table_keeps_the_positions(self):
        db = self.server.create_database("publisher")
        db.migrate()
        db.query("ALTER TABLE pyramid_outbox ALTER id DROP IDENTITY")
        with self.assertRaises(RuntimeError) as refusal:
            db.migrate()
        db.query(re.search("DROP TABLE .* CASCADE", str(refusal.exception))[0])
        db.migrate()

    def test_wrong_table_with_rows_is_never_dropped(self):
        self.db.query("ALTER TABLE pyramid_positions ADD note text")
        self.db.migrate()
        self.db.query("ALTER TABLE pyramid_positions ALTER position DROP NOT NULL")
        with self.assertRaisesRegex(RuntimeError, "the column position.*correct the table with ALTER TABLE") as refusal:
            self.db.migrate()
        self.assertNotIn("DROP TABLE", str(refusal.exception))

    def test_earlier_schema_hides_the_table_only_on_request(self):
        # The default search_path starts with the schema that is named after the role.
        self.db.query("CREATE SCHEMA app")
        with self.assertRaisesRegex(RuntimeError, "would hide the one in public") as refusal:
            self.db.migrate()
        same_application, other_application = re.findall(r"SET search_path = \w+", str(refusal.exception))
        migration = self.pyramid("sql", "postgresql")
        self.db.run_script(f"{same_application}; {migration}")
        self.assertEqual(positions_of(self.db), {"s:a": "7:0:0"})
        self.db.run_script(f"{other_application}; {migration}")
        self.db.migrate()
        self.assertEqual(positions_of(self.db), {})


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
        stored = self.recipe["lock_position"](connection.cursor(), cursor, base)
        if stored == base:
            self.recipe["store_positions"](connection.cursor(), positions)
        return stored == base, stored

    def end_oldest_transaction(self, _postgresql, mysql):
        self.server.admin.query("KILL %s", [self.server.admin.query(mysql)[0][0]])

    def test_autocommit_fails_before_anything_is_stored(self):
        with self.db.connect() as connection:
            self.assertRaisesRegex(pymysql.OperationalError, "needs_a_transaction", self.advance, connection, "s:a", None, SPLIT)
        self.assertEqual(positions_of(self.db), {})

    def test_early_commit_or_rollback_keeps_the_position(self):
        for end in ["ROLLBACK", "COMMIT"]:
            with closing(self.begin()) as connection, connection.cursor() as sql:
                self.assertIsNone(self.recipe["lock_position"](sql, "s:a", None))
                sql.execute(end)
                self.assertRaisesRegex(pymysql.OperationalError, "same_transaction", self.recipe["store_positions"], sql, SPLIT)
        self.assertEqual(self.push("s:a", PROBE, {"s:a": PROBE}), (False, None))
        self.assertEqual(self.push("s:a", None, SPLIT), (True, None))

    def test_idle_push_loses_its_lock(self):
        sql = self.hold("s:a", None, "7:0:1").cursor()
        sql.execute("SELECT @@wait_timeout, @@innodb_lock_wait_timeout")
        self.assertEqual(sql.fetchone(), (DEADLINE_SECONDS, DEADLINE_SECONDS // 2))
        sql.execute("SET SESSION wait_timeout = 1")
        self.assertEqual(self.push("s:a", None, SPLIT), (True, None))


class SQLiteForm(TestCase):
    def test_early_commit_or_rollback_keeps_the_position(self):
        db = SQLiteDatabase(self.directory / "consumer.db")
        push = {"cursor": "s:a", "base": None, "next": "7:0:1", "positions": {"s:a": "7:0:1"}, "records": [{"value_base64": ""}]}
        with chdir(self.directory), mock.patch("flask.Flask.run"):
            recipe = runpy.run_path(RECIPES / "consumer.py")
        for end in [recipe["db"].rollback, recipe["db"].commit]:
            with mock.patch.dict(recipe["handle"].__globals__, b64decode=lambda _: end()):
                self.assertEqual(recipe["app"].test_client().post("/", json=push).status_code, 500)
            self.assertEqual(positions_of(db), {})


class Listings(TestCase):
    def test_migrations_contain_no_placeholders(self):
        for dialect in ["postgresql", "mysql", "sqlite"]:
            self.assertEqual(re.findall(r"(?<![:\w]):\w+|[?%]|\$\{", self.pyramid("sql", dialect)), [], dialect)

    def test_page_and_cli_show_the_statements_of_the_recipes(self):
        def shape(sql):
            return re.sub(r":\w+|<\w+>|%s|\{[^}\n]*\}", "?", sql)

        for dialect, heading, recipe in [("mysql", "MySQL and MariaDB", "projection_mysql.py"), ("sqlite", "SQLite", "consumer.py")]:
            statements = re.findall(r"(?m)^--      (.*)", self.pyramid("sql", dialect))
            page = re.sub(r":(\w+)", r"<\1>", code_blocks("docs/reference/sql.md", heading)[0])
            self.assertEqual(re.findall(r"(?m)^(\w.*);", page), [*statements, "COMMIT"])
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
