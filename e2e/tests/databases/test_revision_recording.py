"""Stores everything that the SQL has gained since 0.1.0. `make golden-sql` keeps the result as the recording of this revision.

| Database | Has |
| --- | --- |
| shop | a renamed handler with shards, repeats that a review has noted or released, and waiting rows with a cause |
| audit | the rebuilt database of a Broadcast subscription, whose rows are unsure |
| crm | applied erasures, erased and doubtful rows, a lost transaction, and a batch that is not sent |
| staging | a detached copy of shop, after a replay |
| clone | a copy of shop that may not send |
| catalog | a live capture, one that is stuck in its backfill, and one that needs a repair |
"""

import os
import tarfile
from pathlib import Path

from capture import require_capture
from fixtures import PostgreSQLDatabase, positions_of, program, run
from released import RELEASED_SQL, portable_dump, recorded_entry
from revisions import CAPTURE_STATES, CAPTURED_STREAMS, RECORDINGS, ROLES, STORED_FILE, WITHHELD, RevisionTest, capture_states, columns_of, withheld_in
from roles import as_role
from test_repeats import TABLES

# The rows must still be within their retention whenever a test loads them.
SETUP = """
    SELECT pyramid_grant('handler', 'publish', 'handle'), pyramid_grant('pusher', 'send');
    GRANT ALL ON habits, invoices TO handler;
    UPDATE pyramid_outbox_settings SET retention = '100 years'"""
CATALOG = """
    CREATE TYPE currency AS ENUM ('EUR', 'USD');
    CREATE TABLE payment (id int PRIMARY KEY, currency currency, card text) PARTITION BY RANGE (id);
    CREATE TABLE early_payment PARTITION OF payment FOR VALUES FROM (1) TO (3);
    CREATE TABLE late_payment PARTITION OF payment DEFAULT;
    CREATE TABLE item (shop int, id int, name text, PRIMARY KEY (shop, id));
    CREATE TABLE refund (id int PRIMARY KEY, cents int);
    INSERT INTO payment SELECT id, 'EUR', 'secret' FROM generate_series(1, 4) id;
    INSERT INTO item SELECT 1, id, CASE id WHEN 3 THEN repeat('too long', 250000) ELSE 'tea' END FROM generate_series(1, 4) id;
    INSERT INTO refund VALUES (1, 100), (2, 200);
    UPDATE pyramid_outbox_settings SET backfill_share = 1;
    SELECT pyramid_capture('payment', 'payments', '{currency}'), pyramid_capture('item', 'items', '{name}'), pyramid_capture('refund', 'refunds', '{cents}')"""
# A loaded dump counts as a copy, and its captures need a repair, because its objects have new ids. These statements end
# each dump, so that a test finds the database as an upgrade in place does: the same tables, after a restart of the server.
KEEP_IDENTITY = """
UPDATE public.pyramid_outbox_streams SET server = split_part(public.pyramid_outbox_server(), ' ', 1) || ' ' || split_part(server, ' ', 2);
UPDATE public.pyramid_outbox_settings SET system_id = public.pyramid_outbox_system_id() WHERE system_id IS NOT NULL;
UPDATE public.pyramid_outbox_streams SET (capture_labels, capture_triggers) = (SELECT labels, triggers FROM public.pyramid_outbox_capture_state(stream))
WHERE capture_triggers IS NOT NULL;
"""


class Recording(RevisionTest):
    """GOLDEN_SQL is `write` or `replace`. Without it, the test only checks what it has stored."""

    def new_database(self, name: str) -> PostgreSQLDatabase:
        db = self.create_database(name)
        db.run_script(f"{TABLES}; {SETUP}")
        return db

    def store_repeats(self) -> None:
        self.db.run_script(f"{SETUP}; INSERT INTO habits VALUES ('draws numbers')")
        self.subscribe()
        pusher = self.start_handler(self.db, "billing")
        self.sell(4)
        self.settle()
        self.stop(pusher)
        self.replay()
        pusher = self.start_handler(self.db, "billing")
        self.assert_exact(withheld=4)
        self.stop(pusher)

        self.subscribe("invoicing", shards=2)
        self.db.query("SELECT pyramid_rename('billing', 'invoicing'), pyramid_start('reports')")
        pusher = self.start_handler(self.db, "invoicing")
        self.sell(2)
        self.assert_exact(withheld=4)
        self.until("the handler has shards", lambda: "invoicing:orders#1/2" in positions_of(self.db))
        self.until("all batches are archived", lambda: not self.db.query("TABLE pyramid_outbox_unarchived"))
        self.stop(pusher)
        mark = self.db.value("SELECT mark FROM pyramid_outbox_withheld() WHERE key = 'customer-3'")
        self.assertEqual(self.review(f"--release={mark}", "--yes", code=3)[0], {"different": 4})

        # The orders 6 and 7 have invoices that wait, and order 8 is not applied.
        consumer = self.start_handler(self.db, "invoicing", streams=None, url=None)
        self.sell(2)
        self.wait_applied_all()
        self.stop(consumer)
        self.sell(1)

    def store_unsure_rows(self) -> PostgreSQLDatabase:
        self.mode = "Broadcast"
        self.subscribe("audit")
        replaced, audit = self.new_database("replaced"), self.new_database("audit")
        pusher = self.start_handler(replaced, "audit")
        self.settle(replaced)
        self.stop(pusher)
        pusher = self.start_handler(audit, "audit")
        pusher.wait_error("REVIEW_NEEDED", "invoices")
        self.wait_applied_all(audit)
        self.review("--yes", db=audit, code=3)
        self.stop(pusher)
        return audit

    def store_erasures(self) -> PostgreSQLDatabase:
        def publish(key: str, *values: str) -> list[str]:
            return self.publish(*values, stream="people", key=key, db=crm)

        crm = self.new_database("crm")
        self.pyramid("stream", "create", "people")
        pusher = self.start_pusher(db=crm, streams="people")
        for key in ["ann", "bob", "dora"]:
            publish(key, "sent")
        self.wait_sent("people", crm)
        backup = crm.dump()
        publish("carl", "lost")
        self.wait_sent("people", crm)
        self.stop(pusher)
        crm.run_script(backup)
        pusher = self.start_pusher(db=crm, streams="people")
        self.until("the transaction is listed", lambda: self.lost_marks(crm))
        for _ in range(2):
            self.erase("people", "--key=bob")
        self.stop(pusher)

        # No pusher sees this erasure happen, so the next row may be older than the erasure.
        erasing = self.start("pyramid", "stream", "erase", "people", "--key=dora", "--reason=test", "--yes")
        self.until("the erasure is in effect", lambda: len(self.json_lines("stream", "erasures", "people")) == 3)
        erasing.kill()
        publish("dora", "in doubt")
        pusher = self.start_pusher(db=crm, streams="people")
        self.until("the receipt asks for a review", lambda: self.outbox_states("people") == ["review_needed"])
        self.stop(pusher)

        # These calls stand for a review and a pusher that are interrupted.
        crm.query("SELECT pyramid_outbox_put_aside('people', %s::uuid[], 'doubtful')", [publish("eve", "doubtful")])
        publish("ann", "batched")
        cursor = self.cursor("people", self.cursor_name(crm))
        outcome = crm.value("SELECT outcome FROM pyramid_outbox_streams chain, pyramid_outbox_next_batch(stream, database_id, target, 0, %s)", [cursor])
        self.assertEqual(outcome, "batch")
        publish("ann", "queued")
        return crm

    def store_copies(self) -> list[PostgreSQLDatabase]:
        dump = run(program("pg_dump"), self.db.url)
        staging, clone = map(self.server.create_database, ["staging", "clone"])
        for db in [staging, clone]:
            as_role(db, "postgres").run_script(dump)
        staging.run_script("SELECT pyramid_outbox_detach(); SELECT pyramid_replay('invoicing', 'invoices')")
        clone.query("SELECT pyramid_outbox_lock('invoices')")  # Each call of a pusher starts with this.
        return [staging, clone]

    def store_captures(self) -> PostgreSQLDatabase:
        catalog = self.new_database("catalog")
        catalog.run_script(CATALOG)
        for stream in CAPTURE_STATES:
            self.pyramid("stream", "create", stream)
        pusher = self.start_pusher(db=catalog, streams=CAPTURED_STREAMS)
        self.until("the backfills have stopped", lambda: capture_states(catalog) == CAPTURE_STATES | {"refunds": "live"})
        self.until("the backfilled rows have left", lambda: not catalog.query("TABLE pyramid_outbox"))
        self.stop(pusher)
        catalog.run_script("""
            UPDATE payment SET currency = 'USD' WHERE id = 1;
            SELECT pyramid_uncapture('refunds');
            DELETE FROM refund WHERE id = 2;
            SELECT pyramid_capture('refund', 'refunds', '{cents}')""")
        return catalog

    def unused_columns(self, databases: list[PostgreSQLDatabase]) -> list[str]:
        """Returns the columns since 0.1.0 that have their default in every row."""
        released = self.server.create_database("released")
        released.run_script(RELEASED_SQL)
        old_columns = columns_of(released)
        return [f"{table}.{column}" for (table, column), default in columns_of(self.db).items() if (table, column) not in old_columns
                and not any(db.query(f"SELECT 1 FROM {table} WHERE {column} IS DISTINCT FROM {default}") for db in databases)]

    def write(self, recording: Path, databases: list[PostgreSQLDatabase]) -> None:
        recording.mkdir(exist_ok=True)
        (recording / "postgresql.sql").write_text(self.pyramid("sql", "postgresql"))
        with tarfile.open(recording / STORED_FILE, "w:xz") as stored:
            for db in databases:
                dump = self.directory / f"{db.name}.sql"
                dump.write_text(portable_dump(db) + KEEP_IDENTITY)
                stored.add(dump, dump.name, filter=recorded_entry)
            stored.add(self.directory / ".pyramid", ".pyramid", filter=recorded_entry)
        print(f"wrote {recording.relative_to(RECORDINGS.parents[2])}")

    def test_recording_has_every_kind_of_stored_state(self) -> None:
        action = os.environ.get("GOLDEN_SQL")
        recording = RECORDINGS / f"revision-{self.db.value('SELECT pyramid_revision()')}"
        if action == "write" and recording.exists():
            self.fail(f"{recording.name} is already recorded; see docs/internals/compatibility-checks.md#changing-the-sql")
        require_capture(self, self.db)
        self.server.admin.query(ROLES)
        self.store_repeats()
        catalog = self.store_captures()
        databases = [self.db, self.store_unsure_rows(), self.store_erasures(), *self.store_copies(), catalog]
        self.pyramid("stream", "create", "orders-restored")
        self.pyramid("stream", "append", "orders-restored", "--import", "--producer=restore", input=self.pyramid("export", "orders"))

        self.assertEqual(self.unused_columns(databases), [], "make one of the databases use these columns")
        self.assertEqual({db.name: withheld_in(db) for db in databases}, WITHHELD)
        self.assertEqual(capture_states(catalog), CAPTURE_STATES)
        fields = {name for (name,) in self.db.query("SELECT jsonb_object_keys(cause::jsonb) FROM pyramid_outbox")}
        self.assertLessEqual({"former_names", "note", "released"}, fields)
        for stream, prefix in [("invoices", "outbox-sent-"), ("people", "outbox-erased-"), ("orders-restored", "copy-of-")]:
            self.assertIn(f'"name":"{prefix}', self.pyramid("stream", "cursor", "ls", stream, "--output=json"))
        self.writer.terminate()
        self.assertEqual(self.writer.wait(), 0)
        if action:
            self.write(recording, databases)
