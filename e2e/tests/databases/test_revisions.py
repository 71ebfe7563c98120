"""Tests that this build opens the recording of each revision of the SQL whole, and continues its work.

If a test fails, fix the build, and never the recording. See docs/internals/compatibility-checks.md#recorded-revisions.
"""

import json
import os
from pathlib import Path

from capture import last_rows, require_capture
from fixtures import PostgreSQL, PostgreSQLDatabase, TestCase
from outbox import headers_of
from released import extract, schema_of
from revisions import CAPTURE_STATES, CAPTURED_STREAMS, RECORDINGS, ROLES, STORED_FILE, WITHHELD, RevisionTest, capture_states, columns_of, withheld_in
from roles import as_role
from test_upgrade import REVISION, revision_of

RECORDED_ORDERS = 9


def rows_of(db: PostgreSQLDatabase, columns: list[tuple[str, str]]) -> dict[str, list]:
    """Returns the rows of Pyramid's tables with these columns, and what its functions and its view show."""
    tables = {table: ", ".join(column for owner, column in columns if owner == table) for table, _ in columns}
    sources = tables | {"pyramid_outbox_withheld()": "stream, mark, reason", "pyramid_outbox_unarchived": "stream, mark, batch",
                        "pyramid_captures()": "stream, source, state, backfilled_rows"}
    return {source: db.query(f"SELECT ROW({selected})::text FROM {source} ORDER BY 1") for source, selected in sources.items()}


class RecordingTests:
    recording: Path

    def setUp(self) -> None:
        TestCase.setUp(self)  # The databases and the Writer's data come from the recording.
        self.pushers = []
        self.order_count = RECORDED_ORDERS
        self.server = PostgreSQL(self)
        self.server.admin.query(ROLES)
        extract(self.recording / STORED_FILE, self.directory)

    def load(self, name: str) -> PostgreSQLDatabase:
        db = self.server.create_database(name)
        if name == "catalog":
            require_capture(self, db)
        as_role(db, "postgres").run_script((self.directory / f"{name}.sql").read_text())
        return db

    def upgrade(self, db: PostgreSQLDatabase) -> None:
        """The same SQL would change nothing, so it takes the next number until this build has a later revision."""
        sql = self.pyramid("sql", "postgresql")
        revision = max(revision_of(sql), db.value("SELECT pyramid_revision()") + 1)
        db.run_script(REVISION.sub(str(revision), sql))
        self.assertEqual(db.value("SELECT pyramid_revision()"), revision)

    def open(self, name: str) -> None:
        """Loads a database as `self.db`, and upgrades it, which must change no row."""
        self.db = self.load(name)
        columns = list(columns_of(self.db))
        before = rows_of(self.db, columns)
        self.upgrade(self.db)
        self.assertEqual(rows_of(self.db, columns), before, f"the upgrade has changed {name}")
        self.assertEqual(withheld_in(self.db), WITHHELD[name])

    def invoiced_by(self, subscription: str) -> list[int]:
        records = [it for it in self.records("invoices") if f" {subscription}:" in headers_of(it)["outbox-cause"]]
        return sorted(json.loads(it["value"])["order"] for it in records)

    def test_upgraded_schema_equals_a_new_one(self) -> None:
        upgraded, new = map(self.server.create_database, ["upgraded", "new"])
        upgraded.run_script((self.recording / "postgresql.sql").read_text())
        for db in [upgraded, new]:
            db.migrate()
        self.assertEqual(schema_of(upgraded).splitlines(), schema_of(new).splitlines())

    def test_handler_continues_and_repeats_nothing(self) -> None:
        self.open("shop")
        self.start_writer()
        pusher = self.start_handler(self.db, "invoicing")
        self.settle()
        # The first four invoices were sent under the former name, and a review has released another for order 3.
        invoiced = [[0, 1, 2, 3, 3], [4, 5, 6, 7, 8]]
        self.assertEqual([self.invoiced_by("billing"), self.invoiced_by("invoicing")], invoiced)
        self.assertEqual(self.db.query("SELECT order_id FROM invoices ORDER BY 1"), [(it,) for it in range(RECORDED_ORDERS)])
        self.assertEqual(self.review("--drop=different", "--yes")[0], {"different": 3})

        self.stop(pusher)
        self.replay("invoicing")
        self.start_handler(self.db, "invoicing")
        self.settle()
        self.assertEqual(withheld_in(self.db), {"repeat": RECORDED_ORDERS})
        self.assertEqual([self.invoiced_by("billing"), self.invoiced_by("invoicing")], invoiced)

    def test_unsure_rows_wait_for_their_review(self) -> None:
        self.open("audit")
        self.start_writer()
        self.start_handler(self.db, "audit").wait_error("REVIEW_NEEDED", "invoices")
        self.assertEqual(self.review("--rebuilt", "--yes")[0], {"identical": RECORDED_ORDERS})
        self.sell(1)
        self.settle()
        self.assertEqual(self.invoiced_by("audit"), list(range(RECORDED_ORDERS + 1)))

    def test_erasure_waits_for_its_review_and_other_rows_are_sent(self) -> None:
        self.open("crm")
        self.start_writer()
        self.start_pusher(streams="people")
        self.wait_sent("people")
        self.until("the receipt asks for a review", lambda: self.outbox_states("people") == ["review_needed"])
        self.assertEqual((withheld_in(self.db), self.lost_marks()), (WITHHELD["crm"], [headers_of(self.records("people")[3])["outbox-mark"]]))
        self.review("--drop=erased", "--release=new,unknown", "--yes", command="pyramid outbox review people")
        self.until("the outbox has applied the erasure", lambda: self.outbox_states("people") == ["complete"])
        self.wait_sent("people")
        self.assert_stream("sent", "", "", "lost", "batched", "queued", "doubtful", stream="people")

    def test_copies_send_no_row_of_their_original(self) -> None:
        self.open("clone")
        self.assertTrue(self.db.value("SELECT is_new_copy FROM pyramid_outbox_settings"))
        self.open("staging")
        self.start_writer()
        end = self.end("invoices")
        self.publish("own", stream="invoices")
        self.start_pusher(streams="invoices")
        self.wait_sent("invoices")
        self.assertEqual(([it["value"] for it in self.records("invoices")[end:]], withheld_in(self.db)), (["own"], WITHHELD["staging"]))

    def test_captures_continue_where_they_were(self) -> None:
        self.open("catalog")
        self.assertEqual(capture_states(self.db), CAPTURE_STATES)
        self.start_writer()
        self.start_pusher(streams=CAPTURED_STREAMS).wait_remedy("REPAIR_NEEDED", "repair", "refunds")
        self.db.query("DELETE FROM payment WHERE id = 4; UPDATE item SET name = 'milk' WHERE id = 3")
        self.pyramid("outbox", "repair", "refunds", "--yes", env=os.environ | {"PYRAMID_OUTBOX_URL": f"{self.url(self.db)}?sslmode=disable"})
        self.until("all captures are live", lambda: set(capture_states(self.db).values()) == {"live"})

        # A backfill that had started again would repeat the first keys.
        for stream, keys, rows in [
            ("payments", ["1", "2", "3", "4", "1", "4"], "SELECT id::text, to_jsonb(payment) - 'card' FROM payment"),
            ("items", ["[1,1]", "[1,2]", "[1,3]", "[1,3]", "[1,4]"], "SELECT format('[%s,%s]', shop, id), to_jsonb(item) FROM item"),
            ("refunds", ["1", "2", "2"], "SELECT id::text, to_jsonb(refund) FROM refund"),
        ]:
            self.wait_sent(stream)
            records = [(it["key"], it["value"]) for it in self.records(stream)]
            self.assertEqual(([key for key, _ in records], last_rows(records)), (keys, dict(self.db.query(rows))), stream)


for directory in RECORDINGS.glob("revision-*"):
    class_name = directory.name.title().replace("-", "")
    globals()[class_name] = type(class_name, (RecordingTests, RevisionTest), {"recording": directory, "__module__": __name__})
