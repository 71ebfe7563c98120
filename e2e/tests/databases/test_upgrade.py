"""Tests the migration from the released SQL to this build's. test_released.py upgrades stored data under load."""

import re
from concurrent.futures import ThreadPoolExecutor

from fixtures import positions_of
from harness import ROOT, ticket
from outbox import DatabaseTest
from released import RELEASED_SQL

REVISION = re.compile(r"(?<=own_revision CONSTANT integer := )\d+|(?<=pyramid_revision\(\) RETURNS integer STABLE LANGUAGE sql AS 'SELECT )\d+")
# The functions and columns of a database, each with the name by which it can be promised.
INTERFACE = """
    SELECT proname::text, format('(%s) %s', pg_get_function_arguments(oid), pg_get_function_result(oid)) FROM pg_proc
    WHERE starts_with(proname, 'pyramid_')
    UNION ALL
    SELECT name, format('%s %s', column_name, data_type)
    FROM information_schema.columns, unnest(ARRAY[table_name::text, table_name || '.' || column_name]) name
    WHERE starts_with(table_name, 'pyramid_')"""
# The handler's transaction also publishes, so it holds locks on both tables.
PUSH = [f"SELECT pyramid_begin('{ticket('s:a', None, {'s:a': '7:0:1'}, revision=1)}')", "SELECT pyramid_publish('orders', value => 'tea')"]


def promised_names():
    """Returns the functions, whole tables and single columns that the compatibility page lists."""
    section = (ROOT / "docs/reference/compatibility.md").read_text().split("\n### SQL\n")[1]
    promised = set()
    for clause in re.split("[|;]", section):
        names = re.findall(r"`(\w+)`", clause)
        promised.update([f"{names[-1]}.{column}" for column in names[:-1]] if " of `" in clause else names)
    return promised


def revision_of(sql):
    return int(REVISION.search(sql)[0])


def definitions(db):
    return db.query("SELECT pg_get_functiondef(oid) FROM pg_proc WHERE starts_with(proname, 'pyramid_') ORDER BY 1")


def has_waiting_session(db):
    """A migration waits either for a lock, or until its next attempt to get one."""
    return db.query("SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock' OR wait_event = 'PgSleep'")


class Revisions(DatabaseTest):
    def setUp(self):
        super().setUp()
        self.current = self.pyramid("sql", "postgresql")
        # This build's SQL must one day leave a later revision alone, and only such a copy can show that.
        self.later = REVISION.sub(str(revision_of(self.current) + 1), self.current)

    def database_with(self, sql, name="older"):
        db = self.server.create_database(name)
        db.run_script(sql)
        return db

    def test_promised_functions_and_columns_are_unchanged(self):
        promised = promised_names()
        current = set(self.db.query(INTERFACE))
        self.assertEqual(promised - {name for name, _ in current}, set())
        baselines = list(ROOT.glob("e2e/tools/compatibility/*/postgresql.sql"))
        self.assertTrue(baselines)
        for number, baseline in enumerate(baselines):
            released = self.database_with(baseline.read_text(), f"release_{number}").query(INTERFACE)
            self.assertEqual({it for it in released if it[0] in promised} - current, set(), baseline.parent.name)

    def test_old_migration_that_waits_for_a_new_one_changes_nothing(self):
        for old_sql, new_sql in [(RELEASED_SQL, self.current), (self.current, self.later)]:
            expected = definitions(self.database_with(new_sql, f"new_{revision_of(new_sql)}"))
            for isolation in ["READ COMMITTED", "REPEATABLE READ"]:
                db = self.database_with(RELEASED_SQL, f"{isolation.split()[0].lower()}_{revision_of(old_sql)}")
                with ThreadPoolExecutor(1) as threads, db.connect() as old, db.connect() as new:
                    # The old connection has a snapshot and a cached function from before the upgrade.
                    old.execute(f"BEGIN ISOLATION LEVEL {isolation}; SELECT pyramid_revision() FROM pg_class, pg_namespace LIMIT 1")
                    with new.transaction():
                        new.execute(new_sql)
                        waiting = threads.submit(old.execute, old_sql)
                        self.until("the old migration waits", lambda db=db: has_waiting_session(db))
                    waiting.result()
                    old.execute("COMMIT")
                db.run_script(old_sql)
                self.assertEqual(definitions(db), expected)
                self.assertEqual(db.value("SELECT pyramid_revision()"), revision_of(new_sql))

    def test_push_that_is_open_during_the_upgrade_commits(self):
        db = self.database_with(RELEASED_SQL)
        with ThreadPoolExecutor(1) as threads, db.connect(autocommit=False) as push:
            for statement in PUSH:
                push.execute(statement)
            upgrade = threads.submit(db.migrate)
            self.until("the upgrade has ended, or waits for the push", lambda: upgrade.done() or has_waiting_session(db))
            self.assertRegex(push.execute("SELECT pyramid_finish()").fetchone()[0], r"^pyramid \d+ accepted 7:0:1$")
        upgrade.result()
        self.assertEqual(positions_of(db), {"s:a": "7:0:1"})
        self.assertEqual(db.query("SELECT value FROM pyramid_outbox_unarchived JOIN pyramid_outbox USING (mark)"), [(b"tea",)])

    def test_failed_upgrade_changes_nothing(self):
        db = self.database_with(RELEASED_SQL)
        db.query("ALTER TABLE pyramid_outbox_settings DROP retention")
        before = definitions(db)
        self.assertRaisesRegex(RuntimeError, "the column retention", db.migrate)
        self.assertEqual(definitions(db), before)

    def test_only_a_database_that_is_declared_new_takes_an_older_revision(self):
        db = self.database_with(self.later, "later")
        db.query("DROP TABLE pyramid_positions")
        self.assertRaisesRegex(RuntimeError, "was dropped", db.migrate)
        db.query("DROP FUNCTION pyramid_begin")
        self.assertRaisesRegex(RuntimeError, f"Apply revision {revision_of(self.later)} or later", db.migrate)
        tables = db.value("SELECT string_agg(tablename, ', ') FROM pg_tables WHERE starts_with(tablename, 'pyramid_')")
        db.query(f"DROP TABLE {tables} CASCADE")
        db.migrate()
        self.assertEqual(definitions(db), definitions(self.db))
