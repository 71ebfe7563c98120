"""Runs the command of `docs/guides/test-an-application.md` against two processes of a handler on PostgreSQL."""

import json
import re
import sys
from pathlib import Path
from subprocess import PIPE

from fixtures import PostgreSQL, TestCase
from harness import DEADLINE_SECONDS, RECIPES, ROOT

GUIDE = (ROOT / "docs/guides/test-an-application.md").read_text()
COMMAND = re.search("(?s)```sh\n(pyramid test-app .*?)\n```", GUIDE)[1] + f" --output=json --timeout={DEADLINE_SECONDS}s"
HANDLERS = Path(__file__).with_name("wrong_handlers.py")


class Verdicts(TestCase):
    def setUp(self):
        super().setUp()
        self.db = PostgreSQL(self).create_database()
        self.db.migrate()
        self.db.query("CREATE TABLE totals (customer text PRIMARY KEY, cents bigint); INSERT INTO totals VALUES ('all', 0)")

    def start_test_app(self, *program):
        """Starts the program twice. The first process has a supervisor, so killing it restarts it."""
        self.start_supervised(sys.executable, *program, env=self.db.environment(PORT="8081"))
        self.start(sys.executable, *program, env=self.db.environment(PORT="8082"))
        return self.start("sh", "-c", f"exec {COMMAND}", env=self.db.environment(), stdout=PIPE)

    def first_failure(self, test_app):
        return next((rule for rule in map(json.loads, test_app.stdout) if rule["state"] != "ok"), None)

    def assert_passes(self, *program):
        test_app = self.start_test_app(*program)
        self.assertIsNone(self.first_failure(test_app))
        self.assertEqual(test_app.wait(), 0, self.logged()[-3000:])

    def assert_first_fix(self, handler, fix):
        rule = self.first_failure(self.start_test_app(HANDLERS, handler))
        self.assertIsNotNone(rule, self.logged()[-3000:])
        self.assertEqual(rule["state"], "failed", rule)
        self.assertIn(fix, rule["fix"], rule)

    def test_recipe_passes(self):
        self.assert_passes(RECIPES / "projection.py")

    def test_own_sql_with_the_shortest_column_passes(self):
        self.db.query("ALTER TABLE pyramid_positions ALTER name TYPE varchar(775)")
        self.assert_passes(HANDLERS, "Correct")

    def test_partial_acceptance_passes(self):
        self.assert_passes(HANDLERS, "AcceptsAPart")

    def test_aborted_transactions_are_no_failure(self):
        self.assert_passes(HANDLERS, "Serializable")

    def test_lock_in_the_process_fails(self):
        self.assert_first_fix("LocksInTheProcess", "Lock the position in the database")

    def test_autocommit_fails(self):
        self.assert_first_fix("Autocommit", "Turn autocommit off")

    def test_autocommit_with_positions_last_fails(self):
        self.assert_first_fix("AutocommitWithPositionsLast", "Turn autocommit off")

    def test_records_on_another_connection_fail(self):
        self.assert_first_fix("WritesOnAnotherConnection", "on the connection that has locked the position")

    def test_replaced_first_position_fails(self):
        self.assert_first_fix("SelectsForUpdate", "Insert the row unless it exists")

    def test_lost_update_between_shards_fails(self):
        self.assert_first_fix("RewritesASharedRow", "SET n = n + 1")

    def test_position_under_the_stream_fails(self):
        self.assert_first_fix("KeysByStream", "and not its `stream`")

    def test_rejection_without_a_rollback_fails(self):
        self.assert_first_fix("DoesNotRollBack", "Roll back the transaction before you reject")

    def test_shared_connection_fails(self):
        self.assert_first_fix("SharesOneConnection", "a connection of its own")

    def test_shared_connection_that_reconnects_fails(self):
        self.assert_first_fix("SharesAndReconnects", "a connection of its own")

    def test_dropped_bad_record_fails(self):
        test_app = self.start_test_app(HANDLERS, "DropsBadRecords")
        output = test_app.stdout.read().decode()
        [rule] = [rule for rule in map(json.loads, output.splitlines()) if rule["state"] != "ok"]
        self.assertEqual((rule["state"], test_app.wait()), ("failed", 3), rule)
        self.assertIn("do not leave it out", rule["fix"])
        self.assertNotIn("--never-rejects", output + self.logged())

    def test_bad_record_that_is_dropped_only_alone_fails(self):
        self.assert_first_fix("DropsASingleBadRecord", "do not leave it out")

    def test_record_after_a_bad_one_fails(self):
        self.assert_first_fix("ContinuesAfterABadRecord", "Reject a record that you cannot apply")

    def test_short_column_fails(self):
        self.db.query("ALTER TABLE pyramid_positions ALTER name TYPE varchar(774)")
        self.assert_first_fix("Correct", "Allow 775 bytes")

    def test_case_insensitive_column_fails(self):
        self.db.query("CREATE EXTENSION citext; ALTER TABLE pyramid_positions ALTER name TYPE citext")
        self.assert_first_fix("Correct", "binary collation")
