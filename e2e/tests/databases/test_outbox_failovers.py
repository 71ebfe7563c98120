"""Runs real pushers through failovers and restores of the database, and recoveries of the Writer."""

import json
import re
import shutil
import signal
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psycopg
from psycopg.types.json import Json

from fixtures import HOST, PostgreSQLDatabase, StreamingStandby, program, run
from harness import ROOT
from outbox import TO_CONSUMER, PooledTest, headers_of


class Promotions(PooledTest):
    """The database fails over to a streaming standby, at another address."""

    def setUp(self):
        super().setUp()
        self.standby = StreamingStandby(self.server)
        self.ports = [self.standby.port, self.server.port]

    def url(self, db):
        hosts = ",".join(f"{HOST}:{port}" for port in self.ports)
        return super().url(db) if self.is_pooled else f"postgresql://app@{hosts}/shop"

    def fail_over(self):
        self.server.crash()
        if self.is_pooled:
            self.pooler.switch_to(self.standby)
        self.standby.promote()
        self.server = self.standby
        self.db = PostgreSQLDatabase(self.server, "shop")

    def test_one_pusher_outlasts_failovers_of_both_sides(self):
        self.send("tea")
        self.publish("milk")
        self.standby.fall_behind()
        pusher = self.start_pusher()
        lost = self.publish("lost")
        self.wait_for_records(3)
        self.fail_over()
        self.publish("tea", "rice")
        self.wait_sent()
        self.assert_stream("tea", "milk", "lost", "tea", "rice")
        self.assertEqual(self.db.query("SELECT mark::text, record_offset FROM pyramid_outbox_lost"), [(*lost, 2)])
        self.until("the metrics show the loss", lambda: pusher.metrics().get("lost_transactions") == 1)
        self.follow_guide("DELETE FROM pyramid_outbox_lost")
        self.until("the loss is dealt with", lambda: pusher.metrics().get("lost_transactions") == 0)

        # The pusher sleeps through this recovery, and no new row prompts it afterwards.
        self.archive()
        self.publish("salt")
        self.wait_sent()
        pusher.process.send_signal(signal.SIGSTOP)
        self.recover_writer()
        self.assertEqual(self.end(), 5)
        pusher.process.send_signal(signal.SIGCONT)
        self.wait_for_records(6)

        self.recover_writer()
        self.publish("oil")
        self.wait_sent()
        self.assert_stream("tea", "milk", "lost", "tea", "rice", "salt", "oil")

    def test_both_sides_lose_different_commits(self):
        self.publish("in both")
        self.standby.fall_behind()
        self.send("only in the stream")
        self.archive()
        self.send("in neither")
        self.fail_over()
        self.publish("only in the database")
        self.recover_writer()
        self.send()
        self.assert_stream("in both", "only in the stream", "only in the database")

    def test_consumer_is_exact_after_a_failover_under_load(self):
        def place_orders(customer):
            while not is_done.wait(0.01):
                with suppress(psycopg.OperationalError), self.db.connect(autocommit=False) as db:
                    [number] = db.execute("UPDATE customers SET orders = orders + 1 WHERE name = %s RETURNING orders", [customer]).fetchone()
                    db.execute("SELECT pyramid_publish('orders', %s, %s)", [customer, Json({"customer": customer, "cents": number})])

        def wait_for_more_records():
            self.wait_for_records(self.end() + 50)

        customers = ["ann", "bob", "eve"]
        self.db.query("CREATE TABLE customers AS SELECT unnest(%s::text[]) AS name, 0 AS orders", [customers])
        consumer_db = self.start_consumer()
        pushers = [self.start_pusher(TO_CONSUMER) for _ in range(2)]
        is_done = threading.Event()
        with ThreadPoolExecutor() as clients:
            try:
                results = clients.map(place_orders, customers)
                wait_for_more_records()
                self.standby.fall_behind()
                wait_for_more_records()
                self.fail_over()
                wait_for_more_records()
                pushers[0].kill()
                wait_for_more_records()
            finally:
                is_done.set()
            list(results)
        self.wait_sent()
        self.wait_consumed(pushers[1])

        # The stream has each surviving order once, and also those that the failover has lost.
        records = self.records("orders")
        marks = [headers_of(it)["outbox-mark"] for it in records]
        self.assertEqual(len(marks), len(set(marks)))
        surviving = {mark for (mark,) in self.db.query("SELECT mark::text FROM pyramid_outbox")}
        totals = dict(consumer_db.query("SELECT * FROM totals"))
        for customer, count in self.db.query("SELECT * FROM customers"):
            orders = [(mark, json.loads(it["value"])["cents"]) for mark, it in zip(marks, records) if it["key"] == customer]
            self.assertEqual([cents for mark, cents in orders if mark in surviving], list(range(1, count + 1)))
            self.assertEqual(totals[customer], sum(cents for _, cents in orders))


class PromotionsWithoutPooler(Promotions):
    is_pooled = False


class Restores(PooledTest):
    def ship_first_chunk(self):
        self.pyramid("stream", "seal", "orders")
        [chunk] = self.until("the chunk is shipped", lambda: list((self.directory / ".pyramid").rglob("*.chunk")))
        return chunk

    def test_dump_is_loaded_during_a_pause(self):
        self.send("tea")
        self.publish("milk")
        backup = self.db.dump()
        pushers = [self.start_pusher() for _ in range(2)]
        self.publish("lost")
        self.wait_sent()
        self.pause(*pushers)
        self.db.run_script(backup)
        self.publish("rice")
        self.resume()
        self.wait_sent()
        self.assert_stream("tea", "milk", "lost", "rice")

    def test_old_backup_catches_up_in_few_calls(self):
        self.send("first")
        name, records = self.cursor(), []
        # Appending these batches directly is much faster than sending them.
        for number in range(2, 3002):
            base, name = name, f"{number}:{name.split(':')[1][:24]}{number:012}"
            headers = {"outbox-mark": str(uuid.uuid4()), "outbox-batch": f"{name} {base} 1 {self.cursor_name()}"}
            records.append({"value": "lost", "headers": [{"name": it, "value": value} for it, value in headers.items()]})
        self.import_records("orders", records)
        self.pyramid("stream", "cursor", "set", "orders", self.cursor_name(), name, "--yes")
        self.publish("new")
        self.server.admin.query("ALTER ROLE app SET track_functions = 'pl'")
        started = self.db.value("SELECT now()")
        pushers = [self.start_pusher(url=f"{self.db.url}?sslmode=disable") for _ in range(3)]
        self.wait_sent()
        self.assertEqual(self.values_from(3001), ["new"])
        self.assertEqual(self.lost_marks(), [headers_of(it)["outbox-mark"] for it in records])
        self.until("the progress is logged", lambda: any(it.events("the database is catching up with the stream") for it in pushers))
        for pusher in pushers:
            pusher.kill()
        self.until("the sessions have ended", lambda: not self.db.query("SELECT 1 FROM pg_stat_activity WHERE application_name = 'pyramid-outbox' AND backend_start > %s", [started]))
        # One Pod needs six calls. The others can each make a few before they see its claim.
        self.assertIn(self.db.value("SELECT pg_stat_get_function_calls('pyramid_outbox_store_batches'::regproc)"), range(6, 19))

    def test_abandoned_records_are_divided_and_never_repeated(self):
        self.send("archived")
        self.archive()
        self.publish("resent")
        backup = self.db.dump()
        self.send("nowhere else")
        self.pyramid("stream", "append", "orders", "of another producer")
        self.writer.kill()
        self.writer.wait()
        shutil.copytree(self.directory / ".pyramid", self.directory / "old", symlinks=True, ignore=shutil.ignore_patterns("objects", "object-store"))
        self.recover_writer()
        old_writer = self.run_command("pyramid", "dev", "--data-dir=old", "--object-store=file:.pyramid/objects", "--segment-bytes=16MiB",
                                      *(f"--{it}listen=127.0.0.1:0" for it in ["", "admin-", "local-"]), timeout=self.deadline_seconds)
        self.assertIn("handed in", old_writer.stderr)
        self.db.run_script(backup)
        self.send()

        self.assertIn("#check-the-records-of-an-outbox", self.run_command("pyramid", "verify").stdout)
        (self.directory / "lost.jsonl").write_text(self.pyramid("export", "orders", "--epoch=0", "--from=1"))
        imported = self.run_command("pyramid", "stream", "append", "orders", "--import", "--producer=salvage", "--file=lost.jsonl")
        self.assertIn("left out 2 records of an outbox", imported.stderr)
        self.assert_stream("archived", "resent", "of another producer")

        page = (ROOT / "docs/guides/restore-records.md").read_text()
        [command] = [it for it in re.findall(r"(?s)```sh\n(.*?)```", page) if "nowhere-else" in it]
        environment = self.db.environment(PYRAMID_OUTBOX_URL=f"{self.url(self.db)}?sslmode=disable")
        result = self.run_command("sh", "-c", command, env=environment)
        self.assertEqual(result.returncode, 3, result)
        found = (self.directory / "nowhere-else.jsonl").read_text()
        self.assertEqual([json.loads(it)["value"] for it in found.splitlines()], ["nowhere else"])

        export = (self.directory / "lost.jsonl").read_text()
        truncated = export[:export.rindex('{"export":"end"')]
        for text, code, printed in [(found, 3, found), ("", 0, ""), (truncated, 1, ""), ("tea\n", 1, "")]:
            result = self.run_command("pyramid", "outbox", "check-export", "orders", "--file=-", env=environment, input=text)
            self.assertEqual((result.returncode, result.stdout), (code, printed), result)

    def test_half_loaded_dump_is_left_alone_without_a_pause(self):
        self.send("tea")
        self.publish("milk")
        sections = [run(program("pg_dump"), f"--section={it}", self.db.url) for it in ["pre-data", "data", "post-data"]]
        self.send()
        self.db = self.server.create_database("restored")
        with self.stopped("NOT_INSTALLED", "the outbox is not installed") as pusher:
            self.db.run_script(sections[0])
            self.until("the pusher sees the tables", lambda: "is incomplete" in pusher.wait_error("NOT_INSTALLED"))
            self.db.run_script(sections[1])
            # Before the dump has set the sequence, a new row would overtake the loaded ones.
            self.assertRaisesRegex(psycopg.errors.ObjectNotInPrerequisiteState, "is incomplete", self.publish, "too early")
            later = self.start_pusher()
            self.assertIn("is incomplete", later.wait_error("NOT_INSTALLED"))
            self.db.run_script(sections[2])
            self.publish("rice")
        self.assert_stream("tea", "milk", "rice")

    def test_missing_outbox_needs_only_the_migration(self):
        self.db = self.server.create_database("empty")
        with self.stopped("NOT_INSTALLED", "is not installed"):
            self.follow_guide("pyramid sql postgresql")
        self.send("tea")
        self.assert_stream("tea")

    def test_same_number_and_last_row_do_not_identify_a_batch(self):
        def insert(row_id, value):
            self.db.query("INSERT INTO pyramid_outbox (id, mark, stream, value) VALUES (%s, gen_random_uuid(), 'orders', %s)", [row_id, value])

        self.db.query("SELECT pyramid_outbox_draw_identity(), setval('pyramid_outbox_id_seq', 9)")
        insert(2, b"milk")
        backup = self.db.dump()
        insert(1, b"tea")
        self.send()
        self.db.run_script(backup)
        insert(1, b"tea")
        # A Pod that read the cursor before the append forms batch 1 again, with equal ids and values.
        self.db.query(f"SELECT {self.next_batch('')}")
        self.send()
        self.assert_stream("tea", "milk", "tea")

    def test_trim_stops_it_only_if_the_records_are_needed(self):
        self.send("tea")
        self.pyramid("stream", "trim", "orders", "1", "--yes")
        self.publish("milk", "rice")
        backup = self.db.dump()
        self.send()
        self.db.run_script(backup)
        self.send("salt")
        self.assert_stream("milk", "rice", "salt")
        newer_backup = self.db.dump()

        self.pyramid("stream", "trim", "orders", "2", "--yes")
        self.db.run_script(backup)
        with self.stopped("REVIEW_NEEDED", "cannot tell which rows were sent") as pusher:
            self.pause(pusher)
            self.db.run_script(newer_backup)
            self.resume()
        self.assert_stream("rice", "salt")

        self.db.run_script(backup)
        with self.stopped("REVIEW_NEEDED", "cannot tell which rows were sent") as pusher:
            self.assertEqual(self.review(), ["tea", "milk"])
            pusher.wait_idle()
            # A review that is interrupted after its commit leaves the old cursor.
            self.set_cursor_from_last_record()
            pusher.wait_error("REVIEW_NEEDED")
            self.assertEqual(self.review(), ["tea", "milk"])
        self.assert_stream("rice", "salt")

    def test_erased_row_is_never_sent_again(self):
        self.send("first")
        for batch in ["secret tea milk", "tea secret milk", "tea milk secret", "secret secret"]:
            with self.subTest(batch):
                for value in batch.split():
                    self.publish(value, key="customer-4711" if value == "secret" else "customer-17")
                backup = self.db.dump()
                self.send()
                end = self.end()
                self.erase_without_pusher("--key=customer-4711")
                self.send()
                self.assertEqual(self.end(), end)

                self.db.run_script(backup)
                with self.stopped("REVIEW_NEEDED", "cannot tell which rows were sent"):
                    self.publish("new")
                    self.assertEqual(self.review(), ["secret"] * batch.count("secret"))
                    self.follow_guide("customer-4711', 'UTF8')")
                self.assertEqual(self.values_from(end), ["new"])

    def test_review_lists_lost_transactions_and_outlasts_another_restore(self):
        def restore_and_review(backup):
            self.db.run_script(backup)
            with self.stopped("REVIEW_NEEDED", "cannot tell which rows were sent"):
                self.follow_guide("customer-4711', 'UTF8')")
                self.review()

        def send(value):
            marks = self.publish(value)
            self.send()
            return marks

        self.send("first")
        older_backup = self.db.dump()
        tea = send("tea")
        self.publish("secret", key="customer-4711")
        middle_backup = self.db.dump()
        self.send()
        self.erase_without_pusher("--key=customer-4711")
        milk = send("milk")
        newer_backup = self.db.dump()

        restore_and_review(older_backup)
        self.assertEqual(self.lost_marks(), tea + milk)
        # A recovery of the Writer may still need this row.
        self.assertEqual(self.rows(), ["first"])
        rice = send("rice")
        for backup, lost in [(middle_backup, milk + rice), (newer_backup, rice)]:
            restore_and_review(backup)
            self.assertEqual(self.lost_marks(), lost)

        # This backup has the new names, so its search must ignore the batches with the old names.
        backup = self.db.dump()
        self.send("salt")
        self.db.run_script(backup)
        self.send("oil")
        self.assert_stream("first", "tea", "", "milk", "rice", "salt", "oil")

    def test_review_that_could_not_set_the_cursor_can_be_repeated(self):
        self.send("first")
        self.publish("tea")
        self.publish("secret", key="customer-4711")
        backup = self.db.dump()
        milk = self.publish("milk")
        self.send()
        self.erase_without_pusher("--key=customer-4711")

        self.db.run_script(backup)
        with self.stopped("REVIEW_NEEDED", "cannot tell which rows were sent"):
            self.follow_guide("customer-4711', 'UTF8')")
            cursor = self.cursor()
            self.review()
        self.pyramid("stream", "cursor", "set", "orders", self.cursor_name(), cursor, "--yes")
        with self.stopped("REVIEW_NEEDED", "cannot tell which rows were sent"):
            self.review()
        self.assertEqual((self.rows(), self.lost_marks()), (["first", "tea"], milk))
        self.assert_stream("first", "tea", "", "milk")

    def test_lost_chunk_stops_it_only_if_the_records_are_needed(self):
        def is_known_loss():
            with self.api.stream("GET", "/streams/orders/records") as response:
                return '"next_offset"' in next(response.iter_lines())

        self.publish("tea")
        old_backup = self.db.dump()
        self.send()
        chunk = self.ship_first_chunk()
        # After this, neither the WAL nor the archive can rebuild the chunk.
        self.recover_writer("--from-chunks")
        self.set_cursor_from_last_record()
        self.publish("milk", "rice", "salt")
        backup = self.db.dump()
        self.send()
        moved_chunk = chunk.rename(self.directory / "chunk")

        self.db.run_script(old_backup)
        pusher = self.start_pusher()
        self.until("the pusher stops", lambda: pusher.metrics().get("error") in ["REVIEW_NEEDED", "DAMAGED"])
        self.until("the loss is known", is_known_loss)
        pusher.kill()
        self.assertEqual(self.end(), 4)
        self.db.run_script(backup)
        self.send("oil")
        self.assertEqual(self.values_from(1), ["milk", "rice", "salt", "oil"])

        self.db.run_script(old_backup)
        with self.stopped("REVIEW_NEEDED"):
            moved_chunk.rename(chunk)
        self.assert_stream("tea", "milk", "rice", "salt", "oil")

    def test_review_works_without_the_records_of_a_lost_chunk(self):
        self.publish("tea")
        backup = self.db.dump()
        self.send()
        chunk = self.ship_first_chunk()
        self.recover_writer("--from-chunks")
        self.set_cursor_from_last_record()
        milk = self.publish("milk")
        self.send()
        self.archive()
        chunk.unlink()

        self.db.run_script(backup)
        pusher = self.start_pusher()
        self.until("the pusher stops", lambda: pusher.metrics().get("error") in ["REVIEW_NEEDED", "DAMAGED"])
        pusher.wait_error("REVIEW_NEEDED")
        self.assertEqual((self.review(), self.values_from(1), self.lost_marks()), (["tea"], ["milk"], milk))

    def test_it_stops_if_the_stream_lacks_expired_rows(self):
        objects = self.directory / ".pyramid/objects"
        pusher = self.start_pusher()
        self.publish("tea")
        self.archive_batches()
        self.writer.send_signal(signal.SIGSTOP)
        lagging_copy = shutil.copytree(objects, self.directory / "copy")
        self.writer.send_signal(signal.SIGCONT)
        self.publish("milk")
        self.archive_batches()
        self.age("24:00")
        self.wait_for_rows()
        self.publish("rice")
        self.wait_sent()
        pusher.kill()

        self.writer.kill()
        self.writer.wait()
        shutil.rmtree(objects)
        lagging_copy.rename(objects)
        self.recover_writer()
        with self.stopped("ROWS_EXPIRED", "have expired: the cursor is 1:"):
            self.review()
        self.assert_stream("tea", "rice")

    def test_restored_stream_gets_the_later_rows(self):
        self.db.query("UPDATE pyramid_outbox_settings SET retention = '0'")
        pusher = self.start_pusher()
        self.publish("tea")
        self.archive_batches()
        self.wait_for_rows()
        export = self.pyramid("export", "orders")
        self.pyramid("stream", "rm", "orders", "--yes")
        self.publish("milk")
        self.pyramid("stream", "create", "orders")
        allow = pusher.wait_remedy("DESTINATION_CHANGED", "allow")
        self.pyramid("stream", "append", "orders", "--import", "--producer=restore", input=export)
        self.db.query(allow)
        self.wait_sent()
        self.assert_stream("tea", "milk")

    def test_review_sets_a_lost_cursor(self):
        self.send("tea")
        self.ship_first_chunk()
        self.send("milk")
        self.recover_writer("--from-chunks")
        with self.stopped("CURSORS_LOST"):
            self.review()
        self.assert_stream("tea", "milk")

    def test_removed_cursor_repeats_nothing(self):
        sent = []
        for value in ["tea", "milk"]:
            self.send(value)
            sent.append(value)
            self.pyramid("stream", "cursor", "rm", "orders", self.cursor_name(), "--yes")
            with self.stopped("REVIEW_NEEDED", "the cursor is missing"):
                self.review()
            self.assert_stream(*sent)

    def test_removed_cursor_repeats_no_trimmed_record(self):
        pusher = self.start_pusher()
        self.publish("tea")
        self.archive_batches()
        pusher.kill()
        self.pyramid("stream", "trim", "orders", "1", "--yes")
        self.pyramid("stream", "cursor", "rm", "orders", self.cursor_name(), "--yes")
        self.publish("milk")
        with self.stopped("REVIEW_NEEDED", "may have trimmed them"):
            self.review()
        self.assert_stream("milk")

    def test_recovery_does_not_end_a_pause(self):
        self.send("tea")
        self.archive()
        pusher = self.start_pusher()
        self.pause(pusher)
        self.publish("held")
        self.recover_writer()
        self.until("the pause is back", lambda: self.cursor(name="outbox-paused"))
        self.assert_stream("tea")
        self.resume()
        self.wait_sent()
        self.assert_stream("tea", "held")

    def test_stale_cursor_discards_no_sent_batch(self):
        self.send("first")
        stale_cursor = self.cursor()
        self.publish("secret", key="customer-4711")
        self.send()
        self.send("tea")
        self.follow_guide("customer-4711', 'UTF8')")
        self.erase_without_pusher("--key=customer-4711")
        # A pusher that is still connected to a replaced Writer calls this, but cannot move the cursor.
        self.db.query(f"SELECT {self.next_batch(stale_cursor)}")
        self.send("milk")
        self.assertEqual(self.values_from(2), ["tea", "milk"])
