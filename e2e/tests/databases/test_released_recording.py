"""Records the directory `released`, with the programs and the manual of version 0.1.0. `make released-recording` runs this."""

import json
import os
import re
import shutil
import tarfile
import textwrap

from fixtures import run
from harness import ROOT
from released import RECORDING, RELEASED_SQL, ROLES_OF_PAGES, SHARDS, Scenario, portable_dump, recorded_entry, released_program

COMMIT = "6876a893"
ORDERS_PER_STEP = 48


def manual():
    """Returns what users have copied from the manual, by the name of its file in the recording."""
    def page(path):
        return run("git", "-C", ROOT, "show", f"{COMMIT}:{path}")

    header = re.search(r"(?s)--   GRANT.*?;\n--\n", RELEASED_SQL)[0]
    return {
        "publish.sql": re.search(r"(?s)```sql\n(.*?)```", page("README.md"))[1],
        # The README shows the handler as an excerpt of this file. The extension keeps linters away from the copy.
        "projection.py.txt": page("docs/examples/recipes/projection.py"),
        "grants-outbox-guide.sql": re.search(r"(?s)```sql\n(GRANT.*?)```", page("docs/guides/outbox.md"))[1],
        "grants-sql-reference.sql": re.search(r"`(GRANT .*?)`", page("docs/reference/sql.md"))[1] + ";\n",
        "grants-header.sql": textwrap.dedent(re.sub(r"(?m)^--", "", header)).rstrip() + "\n",
    }


class RecordingWithReleasedPrograms(Scenario):
    def restart_writer(self, *flags):
        self.stop(self.writer)
        self.start_writer(*flags)

    def shipped_offset(self):
        return json.loads(self.pyramid("stream", "info", "orders", "--output=json"))["shipped_offset"]

    def place_more_orders(self):
        self.place_orders(lambda count: count == ORDERS_PER_STEP)

    def archive_more_orders(self):
        self.place_more_orders()
        self.until("all orders are archived", lambda: not self.shop.query("TABLE pyramid_outbox_unarchived"))

    def test_recording_has_every_kind_of_stored_state(self):
        os.environ["PATH"] = f"{released_program('pyramid').parent}:{os.environ['PATH']}"
        self.assertEqual(self.pyramid("sql", "postgresql"), RELEASED_SQL, f"RELEASED_BIN must have the programs of {COMMIT}")
        self.manual = self.directory / "recording"
        self.manual.mkdir()
        for name, text in manual().items():
            (self.manual / name).write_text(text)
        self.install(RELEASED_SQL)
        # The rows must still be within their retention whenever a test loads them.
        self.shop.query("UPDATE pyramid_outbox_settings SET retention = '100 years'")

        # The consumer applies the first orders without shards, and the next ones with shards.
        sender, receiver = self.start_pushers(ROLES_OF_PAGES)
        self.place_more_orders()
        self.assert_exact()
        self.pyramid("sub", "scale", "totals", f"--shards={SHARDS}", "--yes")
        self.until("the consumer has shards", lambda: len(self.applied_offsets()) == SHARDS)
        self.place_more_orders()
        self.assert_exact()
        self.stop(receiver)

        # It lacks the following orders, which are in a chunk, in the archive, in the log, and only in the outbox.
        self.restart_writer("--chunk-age=2s")
        self.archive_more_orders()
        self.until("the orders are in chunks", lambda: self.shipped_offset() == 3 * ORDERS_PER_STEP)
        self.until("the bucket has a snapshot", lambda: list(self.directory.glob(".pyramid/objects/*/s/*")))
        self.restart_writer()
        self.archive_more_orders()
        self.restart_writer("--archive-interval=10m")
        self.place_more_orders()
        self.wait_sent()
        self.stop(sender)
        self.place_more_orders()

        self.assertEqual(self.applied_offsets(), [2 * ORDERS_PER_STEP] * SHARDS)
        self.assertEqual(self.shipped_offset(), 3 * ORDERS_PER_STEP)
        self.assertEqual(self.stream()["next_offset"], 5 * ORDERS_PER_STEP)
        self.assertEqual(self.shop.query("SELECT count(*), count(batch) FROM pyramid_outbox_unarchived"), [(2 * ORDERS_PER_STEP, ORDERS_PER_STEP)])
        self.assertEqual(self.shop.value("SELECT count(*) FROM pyramid_outbox"), 6 * ORDERS_PER_STEP)
        self.writer.kill()  # A Writer that stops in order would archive its log.
        self.writer.wait()
        self.write_stored_data()

        if output := os.environ.get("RECORDING"):
            shutil.copytree(self.manual, output, dirs_exist_ok=True)
        self.assertEqual({name: (RECORDING / name).read_text() for name in manual()}, manual(), "the recorded copies of the manual were changed")

    def write_stored_data(self):
        with tarfile.open(self.manual / "stored.tar.xz", "w:xz") as stored:
            stored.add(self.directory / ".pyramid", ".pyramid", filter=recorded_entry)
            for db in [self.shop, self.billing]:
                dump = self.directory / f"{db.name}.sql"
                dump.write_text(portable_dump(db))
                stored.add(dump, dump.name, filter=recorded_entry)
