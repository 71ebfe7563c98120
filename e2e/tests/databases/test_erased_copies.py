"""One erasure removes every copy that Pyramid has made of a record, and none comes back."""

import json
import os
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from outbox import OUTBOX_TABLES, PooledTest
from test_repeats import BillingTest

PERSON = "customer-4711"
MARKER = "471100471100"
COPIED_DELETE = Path(__file__).with_name("released") / "erase.sql"

# Each step of an erasure waits for an advisory lock before it commits, the first time that it is taken.
STEPS = """
    CREATE TABLE steps (name text PRIMARY KEY);
    CREATE FUNCTION wait_in_step() RETURNS trigger SET search_path = public SET lock_timeout = 0 LANGUAGE plpgsql AS $$
    BEGIN
        INSERT INTO steps SELECT concat((SELECT count(*) FROM pyramid_outbox), ' ', erasures - 'sweep', erasures -> 'sweep' IS NULL)
        FROM pyramid_outbox_streams WHERE stream = 'invoices' AND erasures IS NOT NULL ON CONFLICT DO NOTHING;
        IF FOUND THEN
            PERFORM pg_advisory_xact_lock_shared(1);
        END IF;
        RETURN NULL;
    END $$;
    CREATE TRIGGER step AFTER UPDATE OF erasures ON pyramid_outbox_streams EXECUTE FUNCTION wait_in_step();
    CREATE TRIGGER step AFTER DELETE ON pyramid_outbox EXECUTE FUNCTION wait_in_step()"""


class Rejecter(BaseHTTPRequestHandler):
    """Rejects the records that have the marker."""

    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(422 if MARKER.encode() in body else 200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        """A request is not worth a line."""


class Receipts:
    """Helpers for the tests of an `OutboxTest`."""

    def receipts(self, stream):
        return [json.loads(it) for it in self.pyramid("stream", "erasures", stream, "--output=json").splitlines()]

    def places(self, stream="orders"):
        """Returns the state of each kind of place in the last receipt."""
        return {it["kind"]: it["state"] for it in self.receipts(stream)[-1]["places"]}

    def start_mailer(self, *streams):
        server = self.enterContext(ThreadingHTTPServer(("127.0.0.1", 0), Rejecter))
        threading.Thread(target=server.serve_forever).start()
        self.addCleanup(server.shutdown)
        self.pyramid("stream", "create", "parked")
        self.pyramid("sub", "apply", "mailer", *(f"--stream={it}" for it in streams), "--attach=pusher", "--at-least-once", "--park-to=parked")
        self.start_pusher(f"--subscriptions=mailer=http://127.0.0.1:{server.server_port}/", streams=None, url=None)


class Marker(Receipts, BillingTest):
    def start_writer(self):
        self.writer = self.start_dev_for_nodes("--archive-interval=200ms", "--recovery-window=3s", "--chunk-url-lifetime=3s")

    def plant(self):
        """Takes the marker through the outbox, parking, a replay and a restore. Returns the outbox's pusher."""
        self.subscribe()
        self.start_mailer("invoices")
        pusher = self.start_billing()
        self.sell(2)
        self.import_records("orders", [{"key": PERSON, "value": MARKER}, {"key": "bob", "value": "7"}])
        self.order_count = 4
        self.settle()
        pusher = self.replay_now(pusher)
        backup = self.db.dump()
        self.publish(f"lost {MARKER}", stream="invoices", key=PERSON)
        self.wait_for_records(2, "parked")
        self.stop(pusher)
        self.db.run_script(backup)
        pusher = self.start_billing()
        self.until("the transaction is listed", self.lost_marks)
        for stream in ["orders", "invoices", "parked"]:
            self.pyramid("stream", "seal", stream, "--wait")
        return pusher

    def publish_unsent_rows(self):
        for stream in ["invioces", "invoices"]:
            self.publish(f"waiting {MARKER}", stream=stream, key=PERSON)
        self.publish("", stream="invoices", key=PERSON)
        self.assertEqual(self.places_with_marker(), {"orders", "invoices", "parked", "chunks", "files", "pyramid_outbox"})
        self.assertEqual(self.db.value("SELECT count(*) FROM pyramid_outbox WHERE position(%s IN value) > 0", [MARKER.encode()]), 4)

    def pause(self, pusher):
        self.pyramid("stream", "cursor", "set", "invoices", "outbox-paused", "test")
        pusher.wait_logged("the outbox is paused")

    def places_with_marker(self):
        texts = {it: str(self.records(it)) for it in ["orders", "invoices", "parked"]}
        for table in [*OUTBOX_TABLES.split(", "), "pyramid_positions"]:
            texts[table] = str(self.db.query(f"SELECT * FROM {table}"))
        data = self.directory / ".pyramid"
        chunks = [self.run_command("pyramid", "chunk", "inspect", it, "--print-records", f"--kek-file={data}/kek")
                  for it in data.glob("objects/**/*.chunk")]
        texts["chunks"] = "".join(it.stdout for it in chunks)
        found = self.run_command("grep", "-rl", MARKER, str(data)).stdout
        return {name for name, text in texts.items() if MARKER in text} | ({"files"} if found else set())

    def assert_erased(self):
        self.poll_seconds = 0.2
        for stream in ["orders", "invoices"]:
            self.until(f"{stream} is complete", lambda stream=stream: all(it["completed_time_ms"] for it in self.receipts(stream)))
        self.assertEqual(self.places("invoices"), {"outbox": "complete", "parking_stream": "complete"})
        self.run_command("pyramid", "stream", "cursor", "rm", "invoices", "outbox-paused", "--yes")
        self.publish("new", stream="invoices", key=PERSON)
        self.wait_sent("invoices")
        self.assertEqual((self.places_with_marker(), self.lost_marks()), (set(), []))
        self.assertEqual([it["value"] for it in self.records("invoices") if it.get("key") == PERSON], ["", "new"])
        # The other customers keep their sent rows and their repeats.
        self.assertEqual(self.db.value("SELECT count(*) FROM pyramid_outbox WHERE key <> %s", [PERSON.encode()]), 6)

    def test_paused_outbox_erases(self):
        self.pause(self.plant())
        self.publish_unsent_rows()
        printed = self.erase("orders", "invoices", f"--key={PERSON}").stdout
        self.assertRegex(printed, r"invoices: outbox-\S+ has no copy left\nerasing 2 records from parked")
        self.assert_erased()

    def test_outbox_without_a_pusher_erases_before_it_sends(self):
        self.stop(self.plant())
        self.publish_unsent_rows()
        self.assertIn("it has no pusher", self.erase("orders", "invoices", f"--key={PERSON}", code=4).stderr)
        self.until("the stream itself is complete", lambda: self.receipts("invoices")[-1]["stream_completed_time_ms"])
        self.assertEqual((self.receipts("invoices")[-1]["completed_time_ms"], self.places("invoices")["outbox"]), (None, "no_pusher"))
        self.start_billing()
        self.until("the waiting rows are withheld", lambda: self.places("invoices")["outbox"] == "review_needed")
        self.erase("orders", "invoices", f"--key={PERSON}")
        self.assert_erased()

    def test_replay_after_the_erasure_releases_no_erased_record(self):
        pusher = self.plant()
        self.erase("invoices", f"--key={PERSON}")
        self.replay_now(pusher)
        findings, outcome = self.review("--publish-again=billing", "--release=unknown,new,different", "--out-of-order", "--yes", code=3)
        self.assertEqual((findings["erased"], outcome["withheld_rows"], outcome["released_rows"]), (1, 1, 3))
        self.wait_sent("invoices")
        self.assertNotIn(MARKER, str(self.records("invoices")))

    def test_crash_at_each_step(self):
        pusher = self.plant()
        self.pause(pusher)
        self.publish_unsent_rows()
        self.db.run_script(STEPS)
        gate = self.enterContext(self.db.connect())
        gate.execute("SELECT pg_advisory_lock(1)")
        command = self.start("pyramid", "stream", "erase", "orders", "invoices", f"--key={PERSON}", "--reason=test", "--yes")
        self.until("the last stream is erased", lambda: self.receipts("parked"))
        command.kill()

        def is_in_step():
            return self.db.query("SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted")

        crash_count = 0
        while self.until("a step waits", lambda: is_in_step() or self.places("invoices")["outbox"] in ("complete", "review_needed")) is not True:
            for process in [pusher.process, self.writer]:
                process.kill()
                process.wait()
            gate.execute("SELECT pg_advisory_unlock(1)")
            gate.execute("SELECT pg_advisory_lock(1)")
            self.start_writer()
            pusher = self.start_billing()
            crash_count += 1
        self.assertGreaterEqual(crash_count, 8)
        # The first crash has lost the knowledge that the waiting rows are older than the erasure, so they are withheld.
        gate.execute("SELECT pg_advisory_unlock(1)")
        self.erase("orders", "invoices", f"--key={PERSON}")
        self.assert_erased()


class Rows(Receipts, PooledTest):
    is_pooled = False

    def withheld(self):
        return self.db.query("SELECT stream, reason, convert_from(value, 'UTF8') FROM pyramid_outbox_withheld()")

    def stop(self, pusher):
        pusher.process.terminate()
        pusher.process.wait()

    def start_and_send(self, *values, key=PERSON):
        pusher = self.start_pusher()
        self.publish(*values, key=key)
        self.wait_sent()
        pusher.wait_idle()
        return pusher

    def test_second_erasure_of_a_paused_outbox_takes_only_its_own_keys(self):
        self.pause(self.start_and_send("first"))
        self.erase("orders", f"--key={PERSON}")
        self.publish("second", key=PERSON)
        self.erase("orders", f"--key={PERSON}")
        self.assertEqual(self.rows(), [])
        self.publish("third", key=PERSON)
        self.erase("orders", "--key=bob", "--no-count")
        self.resume()
        self.wait_sent()
        self.assert_stream("", "third")

    def test_doubtful_row_is_withheld_until_a_person_decides(self):
        self.stop(self.start_and_send("sent"))
        self.publish("old", key=PERSON)
        self.publish("tea")
        # The pusher has formed a batch, but has not appended it.
        self.db.query(f"SELECT {self.next_batch(self.cursor())}")
        self.erase_without_pusher(f"--key={PERSON}")
        [new] = self.publish("new", key=PERSON)
        self.start_pusher()
        self.until("the receipt asks for a review", lambda: self.places() == {"outbox": "review_needed"})
        self.wait_sent()
        self.assertEqual(self.withheld(), [("orders", "erased", "old"), ("orders", "erased", "new")])

        environment = os.environ | {"PYRAMID_OUTBOX_URL": f"{self.db.url}?sslmode=disable"}
        for flags, code in [(["--release=unknown,new"], 3), (["--drop=erased", f"--release={new}"], 0)]:
            result = self.run_command("pyramid", "outbox", "review", "orders", "--yes", *flags, env=environment)
            self.assertEqual(result.returncode, code, result)
        self.until("the outbox is complete", lambda: self.places() == {"outbox": "complete"})
        self.wait_sent()
        self.assert_stream("", "tea", "new")

    def test_new_row_before_a_deletion_event_is_not_deleted(self):
        self.stop(self.start_and_send("sent"))
        self.erase_without_pusher(f"--key={PERSON}")
        self.publish("new", "", key=PERSON)
        self.start_pusher()
        self.wait_sent()
        self.assert_stream("", "")
        self.assertEqual(self.withheld(), [("orders", "erased", "new")])
        self.until("the receipt asks for a review", lambda: self.places() == {"outbox": "review_needed"})

    def restore_around(self, *selectors):
        """Restores a backup in which an erased row and another person's row wait. Returns the environment of a review."""
        self.stop(self.start_and_send("first"))
        self.publish("secret", key=PERSON)
        self.publish("tea")
        backup = self.db.dump()
        self.db.query("DELETE FROM pyramid_outbox WHERE value = 'tea'")
        pusher = self.start_pusher()
        self.wait_sent()
        self.erase("orders", *selectors)
        self.stop(pusher)
        self.db.run_script(backup)
        self.start_pusher().wait_error("REVIEW_NEEDED")
        self.review()
        return os.environ | {"PYRAMID_OUTBOX_URL": f"{self.db.url}?sslmode=disable"}

    def test_doubtful_row_of_another_key_keeps_no_erasure_pending(self):
        self.restore_around(f"--key={PERSON}")
        self.until("the check has ended", lambda: ("orders", "doubtful", "secret") not in self.withheld())
        self.erase("orders", f"--key={PERSON}")
        self.assertEqual(self.withheld(), [("orders", "doubtful", "tea")])

    def test_row_that_is_erased_by_offset_is_not_released_as_unknown(self):
        environment = self.restore_around("--offset=1")
        result = self.run_command("pyramid", "outbox", "review", "orders", "--yes", "--release=unknown,new", "--out-of-order", env=environment)
        self.assertEqual((result.returncode, [value for *_, value in self.withheld()]), (3, ["secret", "tea"]))

    def test_rows_of_other_streams_are_not_deleted(self):
        self.pyramid("stream", "create", "borders")
        self.start_and_send("tea")
        for stream in ["Order", "borders", "orders2", "purchases"]:
            self.publish(stream, stream=stream, key=PERSON)
        self.assertIn("it withholds rows", self.erase("orders", f"--key={PERSON}", code=4).stderr)
        self.assertEqual((self.rows(), self.withheld()), (["borders", "orders2", "purchases"], [("orders2", "erased", "orders2")]))
        # The statement of the released guide also takes a withheld row.
        self.db.run_script(COPIED_DELETE.read_text().replace("orders", "orders2"))
        self.until("the outbox is complete", lambda: self.places() == {"outbox": "complete"})

    def test_large_backlog_and_long_history_are_erased_in_pages(self):
        def fill():
            self.db.query("SELECT count(pyramid_publish('orders', CASE WHEN i BETWEEN 300 AND 1500 OR mod(i, 500) = 0 THEN %s ELSE 'bob' END, 'x')) "
                          "FROM generate_series(1, 5000) i", [PERSON])

        fill()
        self.pause(self.start_and_send("last"))
        fill()
        self.erase("orders", f"--key={PERSON}")
        self.until("the outbox is complete", lambda: self.places() == {"outbox": "complete"})
        self.assertEqual(self.db.query("SELECT key, count(*) FROM pyramid_outbox GROUP BY key"), [(b"bob", 2 * 3792)])

    def test_locked_row_makes_the_command_exit_as_incomplete(self):
        self.start_and_send("tea")
        with self.db.connect() as connection, connection.transaction():
            connection.execute("SELECT FROM pyramid_outbox FOR UPDATE")
            self.assertIn("is pending", self.erase("orders", f"--key={PERSON}", code=4).stderr)
        self.until("the outbox is complete", lambda: self.places() == {"outbox": "complete"})
        self.assertEqual(self.db.query("SELECT key FROM pyramid_outbox"), [])

    def test_rows_of_trimmed_records_are_matched_by_key(self):
        self.publish("tea")
        self.start_and_send("secret")
        self.pyramid("stream", "trim", "orders", "2", "--yes")
        self.erase("orders", f"--key={PERSON}", "--no-count")
        self.assertEqual(self.rows(), ["tea"])

    def test_new_record_of_an_erased_key_is_resent_after_a_recovery(self):
        self.start_and_send("secret")
        self.erase("orders", f"--key={PERSON}")
        self.publish("new", key=PERSON)
        self.wait_sent()
        self.recover_writer()
        self.wait_for_records(2)
        self.assert_stream("", "new")

    def test_one_command_declares_an_outbox_gone(self):
        self.stop(self.start_and_send("secret"))
        notices = self.erase("orders", f"--key={PERSON}", code=4).stderr
        command = notices.split("gone for good, run `")[1].split("`")[0]
        self.assertEqual(self.run_command("sh", "-c", f"{command} --yes").returncode, 0)
        self.assertEqual(self.places(), {})

    def test_shared_parking_stream_loses_only_the_copies(self):
        self.pyramid("stream", "create", "refunds")
        self.start_mailer("orders", "refunds")
        for count, (stream, key) in enumerate([("orders", PERSON), ("refunds", PERSON), ("orders", "bob"), ("orders", "eve")], 1):
            self.pyramid("stream", "append", stream, f"--key={key}", MARKER)
            self.wait_for_records(count, "parked")

        def parked_keys():
            return [it.get("key") for it in self.records("parked")]

        self.assertIn("parked is not erased", self.erase("orders", f"--key={PERSON}", "--no-count", code=4).stderr)
        self.assertEqual(self.places(), {"parking_stream": "not_requested"})
        self.erase("orders", f"--key={PERSON}")
        self.assertEqual((parked_keys(), self.places()), ([None, PERSON, "bob", "eve"], {"parking_stream": "erasing"}))
        self.erase("orders", "--offset=1")
        self.assertEqual(parked_keys(), [None, PERSON, None, "eve"])

    def test_same_reason_does_not_hide_a_parking_stream_that_was_left_out(self):
        self.pyramid("stream", "create", "refunds")
        self.start_mailer("orders", "refunds")
        for key in [PERSON, "bob", "eve"]:
            self.pyramid("stream", "append", "orders", f"--key={key}", MARKER)
        self.wait_for_records(3, "parked")
        # Without a count, the command leaves out a shared parking stream.
        self.erase("orders", f"--key={PERSON}", "--no-count", code=4)
        self.erase("orders", "--key=bob")
        self.erase("orders", "--key=eve", "--no-count", code=4)
        self.assertEqual([it.get("key") for it in self.records("parked")], [PERSON, None, "eve"])
        left_out = ("test (without parked)", "not_requested")
        self.assertEqual([(it["reason"], it["places"][0]["state"]) for it in self.receipts("orders")], [left_out, ("test", "erasing"), left_out])
