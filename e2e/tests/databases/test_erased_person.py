"""Follows docs/guides/erase-records.md, and then tries to bring the person back."""

import json
import re

from harness import ROOT
from outbox import TO_CONSUMER, PooledTest

GUIDE = (ROOT / "docs/guides/erase-records.md").read_text().replace(" --service-account privacy", "").replace(" large-orders", "")
PERSON = "customer-4711"


class Erasure(PooledTest):
    is_pooled = False

    def setUp(self):
        super().setUp()
        self.db.query(f"CREATE TABLE customers AS SELECT '{PERSON}' AS id")

    def follow(self, text):
        [(language, code)] = [it for it in re.findall(r"(?s)```(\w+)\n(.*?)```", GUIDE) if text in it[1]]
        if language == "sql":
            return self.db.run_script(code)
        result = self.run_command("bash", "-eo", "pipefail", "-c", code.replace(" --reason", " --yes --reason"), env=self.db.environment())
        self.assertEqual(result.returncode, 0, result)

    def order(self, customer):
        self.publish(json.dumps({"customer": customer, "cents": 1}), key=customer)

    def erase_person(self):
        self.follow("DELETE FROM customers")
        self.wait_sent()
        self.follow(f"--key {PERSON} --reason")

    def assert_only_events_remain(self):
        self.assertEqual({it["value"] for it in self.records("orders") if it.get("key") == PERSON}, {""})
        self.assertEqual({it for it in self.rows() if PERSON in it}, set())

    def test_restored_consumer_deletes_the_person_again(self):
        consumer = self.start_consumer()
        pusher = self.start_pusher(TO_CONSUMER)
        self.order(PERSON)
        self.order("bob")
        self.wait_sent()
        self.wait_consumed(pusher)
        backup = consumer.dump()
        self.order(PERSON)
        self.erase_person()
        self.wait_consumed(pusher)
        pusher.kill()

        consumer.run_script(backup)
        self.assertEqual(consumer.value("SELECT count(*) FROM totals"), 2)
        self.start_pusher(TO_CONSUMER)
        self.until("the person is deleted", lambda: consumer.query("SELECT * FROM totals") == [("bob", 1)])
        self.assert_only_events_remain()

    def test_restored_source_continues_by_itself(self):
        self.order("bob")
        self.order(PERSON)
        self.send()
        backup = self.db.dump()
        pusher = self.start_pusher()
        self.order("bob")
        self.erase_person()
        self.order("bob")
        self.wait_sent()
        pusher.kill()

        self.db.run_script(backup)
        self.start_pusher()
        self.erase_person()
        self.publish("new")
        self.wait_sent()
        self.assertEqual((self.values_from(5), len(self.lost_marks())), (["", "new"], 3))
        self.assert_only_events_remain()

    def test_restore_of_the_source_takes_five_steps(self):
        self.send("first")
        self.order(PERSON)
        self.order("bob")
        backup = self.db.dump()
        pusher = self.start_pusher()
        self.erase_person()
        pusher.kill()

        self.db.run_script(backup)
        self.start_pusher()
        self.assertEqual(len(self.review()), 1)
        self.erase_person()
        self.assertEqual([it.get("key") for it in self.records("orders")], ["customer-17", None, "bob", PERSON, PERSON])
        self.assert_only_events_remain()
        receipts = map(json.loads, self.pyramid("stream", "erasures", "orders", "--output=json").splitlines())
        self.assertEqual([[place["state"] for place in it["places"]] for it in receipts], [["complete"]] * 2)

    def test_erased_event_stops_only_an_older_backup_of_the_source(self):
        self.order(PERSON)
        self.send()
        older_backup = self.db.dump()
        pusher = self.start_pusher()
        self.erase_person()
        newer_backup = self.db.dump()
        self.follow("--include-deletion-events")
        pusher.kill()

        self.db.run_script(newer_backup)
        pusher = self.start_pusher()
        self.wait_for_rows()
        pusher.kill()
        self.send("new")
        self.assert_stream("", "", "new")

        self.db.run_script(older_backup)
        self.start_pusher().wait_error("REVIEW_NEEDED")

    def test_recovery_brings_no_record_back(self):
        self.start_pusher()
        self.order(PERSON)
        self.erase_person()
        self.recover_writer()
        self.publish("new")
        self.wait_sent()
        self.assert_stream("", "", "new")
        self.assert_only_events_remain()

    def test_rows_of_a_search_are_deleted(self):
        self.db.query("""SELECT pyramid_publish('orders', value => 'secret', headers => '{"customer":"4711"}')""")
        [waiting] = re.findall("SELECT count.*pyramid_outbox_unarchived.*", GUIDE)
        self.assertEqual(self.db.value(waiting), 1)
        self.send("tea")
        self.pyramid("stream", "append", "orders", "plain", "--header=customer=4711")
        backup = self.db.dump()
        pusher = self.start_pusher()
        self.follow("--positions found.jsonl")
        self.assertEqual(self.rows(), ["tea"])
        pusher.kill()

        self.db.run_script(backup)
        self.assertEqual(self.rows(), ["secret", "tea"])
        self.start_pusher()
        self.wait_for_rows("tea")
        self.publish("new")
        self.wait_sent()
        self.assertEqual(self.rows(), ["tea", "new"])
        self.assert_stream("", "tea", "", "new")
