"""Tests the two promises of docs/reference/compatibility.md: documented programs keep working, and stored data opens whole.

If a test fails, fix the build, and never the recording. See docs/internals/compatibility-checks.md#the-upgrade-from-the-release.
"""

import json
import os
import re
import time

from fixtures import positions_of
from released import RELEASED_SQL, ROLES_OF_HEADER, ROLES_OF_PAGES, SHARDS, Scenario, as_role, schema_of

ADVICE = re.compile(r"revision 1 .*?`(pyramid sql .*?)`")


def rows_of(db):
    tables = db.query("SELECT tablename FROM pg_tables WHERE schemaname = 'public'")
    return {table: db.query(f"SELECT to_jsonb(it)::text FROM {table} it ORDER BY 1") for (table,) in tables}


class StoredByTheRelease(Scenario):
    """The first test runs the pushers and the handler with the grants of the pages, and the others with those of the SQL's header."""

    def setUp(self):
        super().setUp()
        self.restore()

    def advice_of_pushes(self):
        return ADVICE.search("\n".join(it["message"] for it in self.status() if it["state"] == "RETRYING"))

    def test_upgrade_under_load_loses_and_repeats_nothing(self):
        positions = positions_of(self.billing)
        with self.under_load():
            self.upgrade_sql()
            self.assertEqual(positions_of(self.billing), positions, "the upgrade has changed the positions")
            self.wait_for_orders()
            self.start_writer()
            self.start_pushers(ROLES_OF_PAGES)
            self.wait_for_progress()
        self.assert_exact()
        self.assertEqual(len(self.applied_offsets()), SHARDS)
        self.assertEqual(self.shop.value("SELECT retention::text FROM pyramid_outbox_settings"), "100 years")
        for roles in [ROLES_OF_PAGES, ROLES_OF_HEADER]:
            self.assertEqual(as_role(self.shop, roles.application).query("SELECT mark FROM pyramid_outbox_unarchived WHERE batch IS NULL"), [])

    def test_dev_raises_the_feature_level_a_day_after_the_upgrade(self):
        directory = self.directory / ".pyramid"
        self.start_writer()
        for hours, level, suffixes in [(23, 1, {".pyc"}), (25, 2, {".pyc", ".chunk"})]:
            self.stop(self.writer)
            os.utime(directory / "upgraded", (time.time() - hours * 3600,) * 2)
            self.start_writer()
            self.assertEqual(json.loads(self.pyramid("replica", "feature-level", "--output=json"))["level"], level)
            self.pyramid("stream", "append", "orders", "tea")
            self.pyramid("stream", "seal", "orders", "--wait")
            self.assertEqual({it.suffix for it in directory.glob("objects/*/c/*/*/*")}, suffixes)
        self.assertFalse((directory / "upgraded").exists())
        self.assertEqual(len(self.pyramid("stream", "read", "orders", "--output=json").splitlines()), self.stream()["next_offset"])

    def test_bucket_and_outbox_replace_a_lost_volume(self):
        sent = self.order_count() - self.shop.value("SELECT count(*) FROM pyramid_outbox_unarchived WHERE batch IS NULL")
        self.upgrade_sql()
        self.recover_writer()
        self.assertIn(self.stream()["next_offset"], range(1, sent), "the last records must have been only on the volume")
        self.start_pushers(ROLES_OF_HEADER)
        self.assert_exact()

    def test_new_pusher_waits_for_the_sql_and_names_the_step(self):
        self.start_writer()
        before = self.stream()["next"], positions_of(self.billing)
        with self.under_load():
            sender, _ = self.start_pushers(ROLES_OF_HEADER)
            self.assertIn("has revision 1 ", sender.wait_error("NOT_INSTALLED"))
            advice = self.until("the pushes name the step", self.advice_of_pushes)
            self.assertEqual((self.stream()["next"], positions_of(self.billing)), before)
            self.upgrade_sql(self.shop, command=sender.wait_remedy("NOT_INSTALLED", "pyramid sql"))
            self.upgrade_sql(self.billing, command=advice[1])
        self.assert_exact()


class LogicalSubscriber(Scenario):
    server_settings = (("wal_level", "logical"),)

    def test_replication_continues_if_the_subscriber_is_upgraded_first(self):
        def wait_replicated():
            count = self.order_count()
            self.until("the subscriber gets more orders", lambda: subscriber.value("SELECT count(*) FROM orders") > count)

        self.restore()
        [subscriber] = self.start_server("shop")
        source, target = as_role(self.shop, "postgres"), as_role(subscriber, "postgres")
        target.run_script(schema_of(source))
        source.query("CREATE PUBLICATION shop FOR ALL TABLES")
        target.query(f"CREATE SUBSCRIPTION shop CONNECTION '{source.url}' PUBLICATION shop")
        self.until("all tables are copied", lambda: target.value("SELECT every(srsubstate = 'r') FROM pg_subscription_rel"))
        with self.under_load():
            for db in [subscriber, self.shop]:
                self.upgrade_sql(db)
                wait_replicated()
        self.start_writer()
        sender = self.start_sender(ROLES_OF_PAGES)
        self.wait_sent()
        self.stop(sender)
        self.until("the subscriber has the rows of its source", lambda: rows_of(subscriber) == rows_of(self.shop))


class ReleasedSql(Scenario):
    def assert_grants_suffice(self):
        for roles in [ROLES_OF_PAGES, ROLES_OF_HEADER]:
            pushers = self.start_pushers(roles)
            self.place_orders(lambda count: count == 4)
            self.assert_exact()
            self.stop(*pushers)

    def test_documented_grants_suffice_in_a_new_database(self):
        self.install(self.pyramid("sql", "postgresql"))
        self.assert_grants_suffice()

    def test_documented_grants_suffice_if_public_may_execute_nothing(self):
        # For such a database, docs/reference/sql.md of the release adds "EXECUTE on the functions".
        self.install(f"""
            ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC;
            {RELEASED_SQL}
            GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA public TO app, application, pusher;""")
        self.upgrade_sql()
        self.assert_grants_suffice()

    def test_upgraded_schema_equals_a_new_one(self):
        upgraded, new = self.shop, self.billing
        upgraded.run_script(RELEASED_SQL)
        self.upgrade_sql(upgraded, new)
        self.assertEqual(schema_of(upgraded).splitlines(), schema_of(new).splitlines())
