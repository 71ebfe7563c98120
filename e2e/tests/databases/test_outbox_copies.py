"""Copies and resets of a database with an outbox. Remedies follow the guides and the logged errors."""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager

import psycopg

from fixtures import PostgreSQL, PostgreSQLDatabase, StreamingStandby, code_blocks, program, run
from harness import RECIPES, ROOT
from outbox import CANNOT_SEND, OUTBOX_TABLES, DatabaseTest, OutboxTest

RESET = "the outbox was emptied or replaced, which destroys its unsent rows; new rows are sent under a new identity"


class Copies(OutboxTest):
    def copy(self, name):
        db = self.server.create_database(name)
        db.run_script(self.db.dump())
        return db

    def recreate_stream(self):
        self.pyramid("stream", "rm", "orders", "--yes")
        self.pyramid("stream", "create", "orders")

    def test_refreshed_staging_never_gets_the_rows_of_production(self):
        self.send("sent")
        self.publish("waiting")
        dump = self.db.dump()
        self.recreate_stream()
        staging = self.server.create_database("staging")
        pusher = self.start_pusher(db=staging)
        for refresh in range(1, 3):
            staging.run_script(dump)
            detach = pusher.wait_remedy("DESTINATION_CHANGED", "detach")
            self.assertEqual(staging.value(detach), 2)
            self.publish("test", db=staging)
            self.wait_sent(db=staging)
            pusher.wait_idle()
            self.assert_stream(*["test"] * refresh)

    def test_permission_does_not_outlast_a_refresh(self):
        self.send("sent")
        dump = self.db.dump()
        self.recreate_stream()
        pusher = self.start_pusher()
        self.db.query(pusher.wait_remedy("DESTINATION_CHANGED", "allow"))
        self.wait_for_records(1)
        pusher.wait_idle()
        self.db.run_script(f"{dump} SELECT public.pyramid_publish('orders', value => 'of production')")
        pusher.wait_error("DESTINATION_CHANGED")
        self.assert_stream("sent")

    def test_recreated_stream_gets_only_what_was_not_archived(self):
        pusher = self.start_pusher()
        self.publish("archived")
        self.wait_sent()
        self.archive()
        self.until("the row is archived", lambda: not self.db.query("SELECT 1 FROM pyramid_outbox_unarchived"))
        self.recreate_stream()
        self.archive()
        self.publish("waiting")
        self.db.query(pusher.wait_remedy("DESTINATION_CHANGED", "allow"))
        self.wait_sent()
        self.assert_stream("waiting")
        # The cursor's loss in a recovery needs no command.
        self.recover_writer()
        self.publish("later")
        self.wait_for_records(2)
        self.assert_stream("waiting", "later")

    def test_one_call_allows_a_new_writer_for_all_streams(self):
        streams = ["orders", "payments", "never-sent"]
        self.pyramid("stream", "create", *streams[1:])
        self.publish("old", stream="payments")
        pusher = self.start_pusher(streams="orders,payments")
        self.publish("old")
        self.wait_sent("payments")
        self.wait_sent()
        pusher.kill()
        self.publish("waiting", stream="never-sent")

        self.writer.kill()
        self.writer.wait()
        shutil.rmtree(self.directory / ".pyramid")
        self.start_writer()
        self.pyramid("stream", "create", *streams)
        pusher = self.start_pusher(streams=",".join(streams))
        calls = [pusher.wait_remedy("DESTINATION_CHANGED", "allow", it) for it in streams]
        self.assertEqual([self.end(it) for it in streams], [0, 0, 0])
        self.db.query(calls[0])
        for stream in streams:
            self.wait_for_records(1, stream)

    def test_clone_sends_nothing_beside_its_original(self):
        original = self.start_pusher()
        self.publish("tea")
        self.wait_sent()
        clone = self.copy("clone")
        self.publish("never sent", db=clone)
        pusher = self.start_pusher(db=clone)
        detach = pusher.wait_remedy("SECOND_DATABASE", "detach")
        self.publish("milk")
        self.wait_sent()
        self.until("both are shown", lambda: re.search("(?s)sending.*an undetached copy", self.pyramid("stream", "info", "orders")))
        self.assertEqual((self.lost_marks(), original.events(CANNOT_SEND)), ([], []))
        self.assertRaisesRegex(psycopg.errors.ObjectNotInPrerequisiteState, "may be the original", self.db.query, detach)

        self.assertEqual(clone.value(detach), 2)
        self.publish("own row", db=clone)
        self.wait_for_records(3)
        self.assertEqual(clone.value("SELECT pyramid_outbox_drop_withheld('copy')"), 2)
        pusher.wait_idle()
        self.assert_stream("tea", "milk", "own row")

    def test_restart_after_the_clone_does_not_stop_the_original(self):
        self.send("first")
        clone = PostgreSQL(self).create_database()
        clone.run_script(self.db.dump())
        pusher = self.start_pusher(db=clone)
        lost = self.publish("of the clone", db=clone)
        self.wait_sent(db=clone)
        self.server.crash()
        self.server.start(self.server.data)
        self.start_pusher()
        self.publish("tea")
        self.until("the clone stops", lambda: pusher.metrics().get("error") == "SECOND_DATABASE")
        self.publish("milk")
        self.wait_sent()
        self.assert_stream("first", "of the clone", "tea", "milk")
        self.assertEqual(self.lost_marks(), lost)

    def test_clone_stops_for_all_streams_even_if_it_has_used_one_first(self):
        self.pyramid("stream", "create", "refunds")
        self.send("first")
        clone = self.copy("clone")
        pusher = self.start_pusher(db=clone, streams="orders,refunds")
        self.publish("of the clone", db=clone, stream="refunds")
        self.until("the batch is confirmed", lambda: clone.value("SELECT bool_or(inherited_number_max = 0) FROM pyramid_outbox_streams WHERE stream = 'refunds'"))
        self.start_pusher(streams="orders,refunds")
        self.publish("tea", stream="refunds")
        pusher.wait_error("SECOND_DATABASE", "refunds")
        self.publish("never sent", db=clone)
        pusher.wait_error("SECOND_DATABASE")
        self.assert_stream("first")

    def test_cursor_of_another_chain_is_no_second_database(self):
        self.send("tea")
        self.pyramid("stream", "cursor", "set", "orders", self.cursor_name(), "9:00000000-0000-0000-0000-000000000000", "--yes")
        self.start_pusher().wait_error("REVIEW_NEEDED")

    def test_new_primary_continues_when_the_old_one_is_shut_down(self):
        standby = StreamingStandby(self.server)
        old_pusher = self.start_pusher()
        self.publish("tea")
        self.wait_sent()
        standby.fall_behind()
        standby.promote()
        old, self.db = self.db, PostgreSQLDatabase(standby, "shop")
        pusher = self.start_pusher()
        self.publish("milk")
        old_pusher.wait_remedy("SECOND_DATABASE", "allow")
        self.until("the batch is confirmed", lambda: self.db.value("SELECT inherited_number_max = 0 FROM pyramid_outbox_streams"))
        lost = self.publish("of the old primary", db=old)
        allow = pusher.wait_remedy("SECOND_DATABASE", "allow")
        self.publish("rice")
        self.server.crash()
        self.db.query(allow)
        self.wait_sent()
        self.assert_stream("tea", "milk", "of the old primary", "rice")
        self.assertEqual(self.lost_marks(), lost)

    def test_databases_from_an_unused_template_are_independent(self):
        for name in ["ann", "bob"]:
            self.server.admin.query(f"CREATE DATABASE {name} TEMPLATE shop")
        for name in ["ann", "bob"] * 2:
            db = PostgreSQLDatabase(self.server, name)
            pusher = self.start_pusher(db=db)
            self.publish(name, db=db)
            self.wait_sent(db=db)
            self.assertEqual((self.lost_marks(db), pusher.events(CANNOT_SEND)), ([], []))

    def test_rows_without_their_identity_are_not_sent_again(self):
        self.send("tea")
        for change in ["DELETE FROM pyramid_outbox_settings", "UPDATE pyramid_outbox_settings SET database_id = gen_random_uuid()"]:
            self.db.query(change)
            self.db.migrate()
            self.publish("milk")
            pusher = self.start_pusher()
            self.db.query(pusher.wait_remedy("IDENTITY_MISSING", "INSERT INTO"))
            self.wait_sent()
            pusher.kill()
        self.assert_stream("tea", "milk", "milk")

    def test_resets_do_not_use_up_the_cursors(self):
        self.pyramid("certificate", "issue", "--identity=app", "--out-dir=app")
        self.pyramid("stream", "grant", "orders", "--append=app", "--read=app")
        pusher = self.start_pusher(tls="app")
        self.publish("first")
        self.wait_sent()
        [first] = map(json.loads, self.pyramid("stream", "cursor", "ls", "orders", "--output=json").splitlines())
        # These stand for earlier resets.
        cursors = [{"name": f"outbox-{it}", "value": first["value"], "owner": first["owner"]} for it in range(1021)]
        (self.directory / "cursors").write_text("\n".join(map(json.dumps, cursors)))
        self.pyramid("stream", "cursor", "set", "orders", "--file=cursors", f"--owner={first['owner']}")
        for count in range(2, 8):
            self.db.query(f"TRUNCATE {OUTBOX_TABLES}")
            self.publish("tea")
            self.wait_for_records(count)
        self.assertEqual(len(self.pyramid("stream", "cursor", "ls", "orders", "--output=json").splitlines()), 1024)
        self.assertEqual(len(pusher.events("removed the cursor of an old outbox")), 4)


class Resets(DatabaseTest):
    """An application's tests reset their database while `pyramid dev` runs."""

    def start_dev_with_outbox(self, *flags):
        return self.start_dev("--outbox=orders", f"--outbox-url={self.db.url}?sslmode=disable", *flags)

    def assert_sends(self, value):
        end = self.api.get("/streams/orders").json()["next_offset"]
        self.publish(value)
        self.until(f"{value} is sent", lambda: self.api.get("/streams/orders").json()["next_offset"] > end)
        self.assertEqual([it["value"] for it in self.records("orders")[end:]], [value])

    def test_empty_outbox_sends_without_a_command(self):
        def recreate(script):
            self.server.admin.query("DROP DATABASE shop")
            self.server.create_database("shop").run_script(script)

        def one_by_one(verb, tables):
            for table in tables:
                self.db.query(f"{verb} {table}")
                time.sleep(0.3)  # The pusher may act in between, but need not.

        tables = OUTBOX_TABLES.split(", ")
        schema = run(program("pg_dump"), "--schema-only", self.db.url)
        resets = {
            "truncated": lambda: self.db.query(f"TRUNCATE {OUTBOX_TABLES}, pyramid_positions RESTART IDENTITY CASCADE"),
            "truncated one by one": lambda: one_by_one("TRUNCATE", tables),
            "deleted in reverse": lambda: one_by_one("DELETE FROM", reversed(tables)),
            "migrated": lambda: recreate(self.pyramid("sql", "postgresql")),
            "loaded": lambda: recreate(schema),
        }
        self.start_dev_with_outbox()
        self.assert_sends("first")
        for count, (name, reset) in enumerate(resets.items(), 1):
            reset()
            self.assert_sends(name)
            self.assertEqual((self.lost_marks(), self.logged().count(RESET)), ([], count), name)

    def test_erasure_names_a_replaced_database(self):
        dev = self.start_dev_with_outbox()
        self.assert_sends("secret")
        old_cursor = self.cursor_name()
        dev.terminate()
        dev.wait()
        self.db = self.create_database("other")
        self.start_dev_with_outbox()
        self.assert_sends("tea")

        def states():
            receipt = json.loads(self.pyramid("stream", "erasures", "orders", "--output=json").splitlines()[-1])
            return {it["name"]: it["state"] == "complete" for it in receipt["places"]}

        erasing = self.start("pyramid", "stream", "erase", "orders", "--key=customer-17", "--reason=test", "--yes")
        self.until("the erasure is in effect", lambda: self.pyramid("stream", "erasures", "orders", "--output=json"))
        self.until("the new database has erased", lambda: states()[self.cursor_name()])
        self.assertEqual(states(), {old_cursor: False, self.cursor_name(): True})
        self.assertEqual(erasing.wait(), 4)
        self.pyramid("stream", "cursor", "rm", "orders", old_cursor, "--yes")
        self.assertEqual(states(), {self.cursor_name(): True})

    def test_truncate_never_loses_a_deadlock(self):
        self.start_dev_with_outbox()
        with self.db.connect() as connection:
            for number in range(40):
                self.assert_sends(str(number))
                # The pusher polls often after a batch, and takes its locks in another order.
                for _ in range(10):
                    connection.execute(f"TRUNCATE {OUTBOX_TABLES}")

    def test_dev_with_new_data_prints_its_remedy(self):
        dev = self.start_dev_with_outbox()
        self.assert_sends("first")
        self.until("the row is archived", lambda: not self.db.query("SELECT 1 FROM pyramid_outbox_unarchived"))
        dev.terminate()
        dev.wait()
        self.start_dev_with_outbox("--data-dir=new")
        self.db.query(self.until("it prints the call", lambda: re.search(r"SELECT \S+_allow\(.*?\)", self.logged()))[0])
        self.publish("second")
        self.until("the row is sent", lambda: self.api.get("/streams/orders").json()["next_offset"])
        self.assertEqual(self.pyramid("stream", "read", "orders", "--data-dir=new").split(), ["second"])

    def test_each_test_gets_only_its_own_records(self):
        names = {"contextmanager": contextmanager, "json": json, "os": os, "subprocess": subprocess, "tempfile": tempfile}
        exec(code_blocks("docs/guides/test-an-application.md", "Test with a database")[0], names)
        exec(re.search(r"(?s)```python\n(.*?)```", (ROOT / "docs/guides/test-an-application.md").read_text())[1], names)
        self.start(sys.executable, RECIPES / "projection.py", env=self.db.environment())
        self.until("the handler has its table", lambda: self.db.value("SELECT to_regclass('totals')"))
        with self.db.connect() as db:
            for customer in ["ann", "bob", "eve"]:
                with names["fresh_pyramid"](db, f"{self.db.url}?sslmode=disable"):
                    self.publish(json.dumps({"customer": customer, "cents": 1}))
                    names["wait"]("dev-orders")
                    self.assertEqual(db.execute("SELECT * FROM totals").fetchall(), [(customer, 1)])
                    self.publish('{"customer":"left over","cents":1}')
