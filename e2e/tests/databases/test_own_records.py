"""Runs `pyramid test-app` with keys and deletion events, against a handler that takes its id from the key."""

import json
import re
import sys
from pathlib import Path
from subprocess import PIPE

from fixtures import PostgreSQL, TestCase, code_blocks
from harness import DEADLINE_SECONDS

HANDLERS = Path(__file__).with_name("keyed_handlers.py")
COMMAND, IMPORT_COMMAND = (it for it in code_blocks("docs/guides/test-an-application.md", "Test a handler") if "--key" in it)
ACCEPTED, EFFECT = "Deletion events are accepted", "A deletion has no effect out of order, on other keys, or when refused"
COUNT_WRITES = """CREATE TABLE writes (id integer);
    CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO writes VALUES (NEW.id); RETURN NULL; END';
    CREATE TRIGGER note AFTER INSERT OR UPDATE ON payments FOR EACH ROW EXECUTE FUNCTION note()"""


class OwnRecords(TestCase):
    def setUp(self):
        super().setUp()
        self.db = PostgreSQL(self, fsync="off").create_database()
        self.db.migrate()
        self.db.query("CREATE TABLE payments (id integer PRIMARY KEY, cents bigint NOT NULL)")

    def problems(self, handler, command=COMMAND):
        """Yields the report of each rule that does not pass. `passed` gets the names of the others."""
        self.start_supervised(sys.executable, HANDLERS, handler, env=self.db.environment(PORT="8081"))
        self.start(sys.executable, HANDLERS, handler, env=self.db.environment(PORT="8082"))
        script = f"{command.strip()} --output=json --timeout={DEADLINE_SECONDS}s"
        self.test_app = self.start("sh", "-ec", script, env=self.db.environment(), stdout=PIPE)
        self.passed = []
        for rule in map(json.loads, self.test_app.stdout):
            if rule["state"] == "ok":
                self.passed.append(rule["check"])
            else:
                yield rule

    def assert_passes(self, command, handler="Correct"):
        """Returns the keys that shards have written, and those that they have deleted."""
        self.assertEqual(list(self.problems(handler, command)), [])
        self.assertEqual(self.test_app.wait(), 0, self.logged()[-3000:])
        self.assertLessEqual({ACCEPTED, EFFECT}, set(self.passed))
        written, deleted = (set(re.findall(rf"in a shard: (\d+) {it}", self.logged())) for it in ["written", "deleted"])
        self.assertEqual(len(deleted & written), 2)
        return written

    def assert_first_failure(self, handler, check, message):
        rule = next(self.problems(handler), None)
        self.assertIsNotNone(rule, self.logged()[-3000:])
        self.assertEqual((rule["check"], rule["state"]), (check, "failed"), rule)
        self.assertIn(message, rule["message"])

    def fill_stream(self, payments):
        self.start_dev()
        self.pyramid("stream", "create", "payments")
        self.import_records("payments", [*({"key": key, "value": '{"cents":5}'} for key in payments), {"key": payments[0], "value": ""}])

    def with_own_keys(self):
        self.db.run_script(COUNT_WRITES)
        return IMPORT_COMMAND.replace("--key '{i}'", "").replace("FROM payments", "FROM writes")

    def test_key_template_passes(self):
        self.assertGreater(len(self.assert_passes(COMMAND)), 100)

    def test_count_that_a_deletion_raises_passes(self):
        self.db.run_script(COUNT_WRITES.replace("INSERT OR UPDATE", "INSERT OR UPDATE OR DELETE"))
        self.assert_passes(COMMAND.replace("FROM payments", "FROM writes"))

    def test_sum_that_ignores_deletions_passes(self):
        self.assert_passes(COMMAND.replace("count(*)", "coalesce(sum(cents), 0)"), "IgnoresDeletions")

    def test_refused_record_of_a_deleted_key_passes(self):
        self.assert_passes(COMMAND, "OnlyInserts")

    def test_records_of_a_stream_pass_with_new_keys(self):
        self.fill_stream(["1"])
        self.assertNotIn("1", self.assert_passes(IMPORT_COMMAND))

    def test_records_of_a_stream_pass_with_their_own_keys(self):
        payments = [str(number) for number in range(40)]
        self.fill_stream(payments)
        self.assertLessEqual(self.assert_passes(self.with_own_keys()), set(payments))

    def test_shard_without_an_own_key_is_not_checked(self):
        self.fill_stream(["1"])
        rule = next(self.problems("Correct", self.with_own_keys()))
        self.assertEqual(rule["state"], "not_checked", rule)
        self.assertRegex(rule["message"], "no sample has a key in shard .*--key")

    def test_repeated_keys_explain_a_low_count(self):
        self.fill_stream(["1"])
        rule = next(self.problems("Correct", IMPORT_COMMAND.replace("--key '{i}'", "")))
        self.assertIn("the samples repeat their keys", rule["message"])

    def test_applied_refusal_fails(self):
        self.assert_first_failure("AppliesRefusedPushes", "The first push stores a position, once", "accepted 0 records")

    def test_dropped_bad_value_fails(self):
        self.assert_first_failure("DropsBadValues", "A bad record is refused, and its push has no effect", "was dropped")

    def test_rejected_deletion_fails(self):
        self.assert_first_failure("RejectsDeletions", ACCEPTED, "rejected")

    def test_reordered_deletion_fails(self):
        self.assert_first_failure("DeletesFirst", EFFECT, "by 1 in one push, but by 0 in separate pushes")

    def test_deletion_of_a_later_record_fails(self):
        self.assert_first_failure("DeletesLast", EFFECT, "by 1 in one push, but by 2 in separate pushes")

    def test_lost_records_after_a_deletion_fail(self):
        self.assert_first_failure("StopsAtDeletion", EFFECT, "by 0 in one push, but by 2 in separate pushes")

    def test_deletion_of_other_keys_fails(self):
        self.assert_first_failure("DeletesAll", EFFECT, "by 1, but its deletion event lowered it by 2")

    def test_deletion_in_a_refused_push_fails(self):
        self.assert_first_failure("DeletesInRefusedPushes", EFFECT, "was refused, but changed --count-command by -1")
