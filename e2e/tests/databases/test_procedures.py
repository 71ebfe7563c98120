"""Pyramid does not disturb the procedures of a database: migrations, replication, guards and time limits."""

import re
from concurrent.futures import ThreadPoolExecutor

import psycopg

from fixtures import program, run
from harness import ticket
from outbox import DatabaseTest, OutboxTest
from roles import RELEASED_SQL, as_role

FORBID_DDL = """
    CREATE FUNCTION forbid() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''the migration has run %'', tg_tag; END';
    CREATE EVENT TRIGGER forbid ON ddl_command_start EXECUTE FUNCTION forbid()"""
CONTENTS = "SELECT mark, stream, is_tracked, id FROM pyramid_outbox UNION ALL SELECT mark, stream, NULL, id FROM pyramid_outbox_queue ORDER BY 1, 3"


class Migrations(DatabaseTest):
    def setUp(self):
        super().setUp()
        self.sql = self.pyramid("sql", "postgresql")

    def test_unchanged_migration_changes_and_locks_nothing(self):
        self.db.query("CREATE TABLE pyramid_visits (); CREATE FUNCTION pyramid_publish_visit() RETURNS void LANGUAGE sql AS ''")
        restored = self.server.create_database("restored")
        restored.run_script(self.db.dump())
        upgraded = self.server.create_database("upgraded")
        upgraded.run_script(RELEASED_SQL)
        upgraded.run_script(self.sql.replace("\n", "\r\n"))
        for db in [self.db, restored, upgraded]:
            as_role(db, "postgres").query(FORBID_DDL)
            for begin in ["BEGIN", "BEGIN READ ONLY"]:
                with self.subTest(begin, database=db.name), db.connect() as connection:
                    connection.execute(f"{begin}; {self.sql}")
                    self.assertEqual(connection.execute("""
                        SELECT locktype, mode FROM pg_locks
                        WHERE pid = pg_backend_pid() AND mode <> 'AccessShareLock' AND locktype <> 'virtualxid'""").fetchall(), [])

    def test_migration_repairs_damage(self):
        def definitions():
            return re.sub(r"(?m)^\\.*", "", run(program("pg_dump"), "--schema-only", self.db.url))

        whole = definitions()
        for damage in [
            "DROP INDEX pyramid_outbox_queue_order",
            "DROP VIEW pyramid_outbox_unarchived",
            "DROP FUNCTION pyramid_test_ticket",
            "DROP TRIGGER pyramid_outbox_order ON pyramid_outbox",
            "ALTER TABLE pyramid_positions DISABLE TRIGGER pyramid_guard",
            "ALTER TABLE pyramid_outbox ENABLE TRIGGER USER",
            "ALTER FUNCTION pyramid_outbox_poll RESET ALL",
            "ALTER SEQUENCE pyramid_outbox_id_seq CACHE 50",
            "CREATE OR REPLACE FUNCTION pyramid_finish() RETURNS text LANGUAGE sql AS 'SELECT 1'",
            "DELETE FROM pyramid_outbox_settings",
        ]:
            self.db.query(damage)
            self.db.migrate()
            self.assertEqual((definitions(), self.db.value("SELECT count(*) FROM pyramid_outbox_settings")), (whole, 1), damage)

    def test_upgrade_gives_way_to_a_long_transaction(self):
        db = self.server.create_database("released")
        db.run_script(RELEASED_SQL)
        with ThreadPoolExecutor(1) as threads:
            with db.connect(autocommit=False) as report:
                report.execute("SELECT count(*) FROM pyramid_outbox")
                upgrade = threads.submit(db.migrate)
                self.until("the upgrade waits", lambda: db.query("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"))
                self.publish("tea", db=db)
            upgrade.result()
        self.publish("milk", db=db)
        self.assertEqual(db.value("SELECT count(*) FROM pyramid_outbox_queue"), 2)

    def test_every_change_has_the_where_that_safeupdate_demands(self):
        code = re.sub("--.*", "", self.sql)
        changes = re.findall(r"\b(?:DELETE FROM |UPDATE (?:@@|' \|\|))[^;]*", code)
        self.assertGreater(len(changes), 20)
        self.assertEqual([it for it in changes if "WHERE" not in it], [])

    def test_limits_of_a_push_hold_under_a_longer_transaction_timeout(self):
        if self.db.value("SELECT current_setting('transaction_timeout', true)") is None:
            self.skipTest("transaction_timeout needs PostgreSQL 17")
        self.db.query("ALTER ROLE app SET transaction_timeout = '1h'")
        for cursor, statement in [("s:idle", "SELECT"), ("s:slow", "SELECT pg_sleep(3000)")]:
            connection = self.db.connect(autocommit=False)
            self.addCleanup(connection.close)
            connection.execute("SELECT pyramid_begin(%s)", [ticket(cursor, None, {cursor: "7:0:1"}, timeout_ms=2000)])
            connection.pgconn.send_query(statement.encode())
        self.until("both pushes have ended", lambda: not self.db.query("SELECT 1 FROM pg_locks WHERE locktype = 'advisory'"))


class Replication(OutboxTest):
    server_settings = {"wal_level": "logical"}

    def test_read_only_subscriber_follows_every_change(self):
        def wait_equal():
            self.until("the subscriber has the same rows", lambda: subscriber.query(CONTENTS) == self.db.query(CONTENTS))

        subscriber = self.server.move_logically()
        subscriber.server.admin.run_script("ALTER SYSTEM SET default_transaction_read_only = on; SELECT pg_reload_conf()")
        self.assertRaises(psycopg.errors.ReadOnlySqlTransaction, self.publish, "tea", db=subscriber)
        subscriber.migrate()
        self.publish("tea")
        self.publish("milk", stream="typo")
        self.publish("rice", stream="gone")
        wait_equal()
        self.db.query("UPDATE pyramid_outbox SET stream = 'orders' WHERE stream = 'typo'")
        self.db.query("DELETE FROM pyramid_outbox WHERE stream = 'gone'")
        wait_equal()
        self.db.query("UPDATE pyramid_outbox_settings SET retention = '0'")
        self.start_pusher()
        self.wait_sent()
        self.archive()
        self.until("the rows have expired", lambda: not self.db.query(CONTENTS))
        wait_equal()
        self.assert_stream("tea", "milk")
