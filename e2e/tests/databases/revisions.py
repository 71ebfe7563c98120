"""What the recording of a revision of the SQL and its tests share. test_revision_recording.py describes the databases."""

import json

from fixtures import PostgreSQLDatabase
from harness import ROOT
from roles import as_role
from test_repeats import BillingTest

RECORDINGS = ROOT / "e2e/tools/compatibility"
STORED_FILE = "stored.tar.xz"
ROLES = "CREATE ROLE handler LOGIN; CREATE ROLE pusher LOGIN"
CAPTURED_STREAMS = "items,payments,refunds"
# The state of each capture, and the reasons for which each database withholds rows.
CAPTURE_STATES = {"items": "stuck", "payments": "live", "refunds": "needs repair"}
WITHHELD = {"shop": {"repeat": 3}, "audit": {"unsure": 9}, "crm": {"erased": 1, "doubtful": 1}, "staging": {"copy": 6}, "clone": {"repeat": 3}, "catalog": {}}


def columns_of(db: PostgreSQLDatabase) -> dict[tuple[str, str], str]:
    """Returns the default of each column of Pyramid's tables."""
    return {(table, column): default for table, column, default in db.query("""
        SELECT table_name, column_name, coalesce(column_default, 'NULL') FROM information_schema.columns JOIN pg_tables ON tablename = table_name
        WHERE starts_with(table_name, 'pyramid_')""")}


def withheld_in(db: PostgreSQLDatabase) -> dict[str, int]:
    return dict(db.query("SELECT reason, count(*) FROM pyramid_outbox_withheld() GROUP BY 1"))


def capture_states(db: PostgreSQLDatabase) -> dict[str, str]:
    return dict(db.query("SELECT stream, state FROM pyramid_captures()"))


class RevisionTest(BillingTest):
    """Handlers and pushers have only what `pyramid_grant` of the recorded revision has given them."""

    def url(self, db: PostgreSQLDatabase) -> str:
        return as_role(db, "pusher").url

    def start_handler(self, db: PostgreSQLDatabase, name: str, **options):
        return self.start_billing(db=as_role(db, "handler"), name=name, **options)

    def outbox_states(self, stream: str) -> list[str]:
        """Returns how far the outboxes have applied the stream's last erasure."""
        return [it["state"] for it in self.json_lines("stream", "erasures", stream)[-1]["places"]]

    def json_lines(self, *arguments: str) -> list[dict]:
        return [json.loads(it) for it in self.pyramid(*arguments, "--output=json").splitlines()]
