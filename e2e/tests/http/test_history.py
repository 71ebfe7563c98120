"""Runs the guides that avoid reading a whole history, through a trim, a recovery and a recreated stream."""

import json
import os
import re
import shutil
import sqlite3
import textwrap
from contextlib import closing

import psycopg

from harness import RECIPES, ROOT, TestCase, page_section


def code_blocks(guide, heading=None):
    text = page_section(guide, heading) if heading else (ROOT / guide).read_text()
    return re.findall(r"(?s)```\w+\n(.*?)```", text)


class Guides(TestCase):
    def start_writer(self):
        # Only a drain archives the log, so a recovery loses everything after it.
        self.writer = self.start_dev("--archive-interval=10m", "--subscribe=orders=http://127.0.0.1:8081/")

    def archive(self):
        self.pyramid("drain")
        self.pyramid("drain", "--undo")

    def recover(self):
        self.writer.kill()
        self.writer.wait()
        (self.directory / ".pyramid/identity").unlink()
        for name in ["wal", "checkpoint"]:
            shutil.rmtree(self.directory / ".pyramid" / name, ignore_errors=True)
        self.pyramid("recover", "--take-over", "--allow-loss", "--segment-bytes=16MiB")
        self.start_writer()

    def test_index_never_returns_another_record(self):
        search, table, insert, lookup = code_blocks("docs/guides/recipes.md", "Find the records of one key")
        db = self.enterContext(psycopg.connect(os.environ["DATABASE_URL"], autocommit=True))
        self.reset_database(db)
        db.execute(table)
        anchor = "    totals = Counter()"
        source = (RECIPES / "projection.py").read_text().replace(anchor, textwrap.indent(insert, " " * 4) + anchor)
        self.start_python("-c", source)
        self.start_writer()

        def append(*keys):
            for key in keys:
                self.api.post("/streams/orders/records", json={"customer": "c", "cents": 1},
                              headers={"Pyramid-Key": key} if key else {}).raise_for_status()

        def offsets_and_errors(script):
            result = self.run_command("sh", "-c", script)
            return [json.loads(it)["offset"] for it in result.stdout.splitlines()], result.stderr.count("error:")

        append("ann", "%00", "%FF", None, "ann")
        self.archive()
        append("ann")
        self.wait_applied("orders")
        self.assertEqual(offsets_and_errors(search), ([0, 4, 5], 0))
        self.assertEqual(offsets_and_errors(lookup), ([0, 4, 5], 0))
        self.recover()
        append("bob")
        self.assertEqual(offsets_and_errors(lookup), ([0, 4], 1))
        self.pyramid("stream", "trim", "orders", "1", "--yes")
        self.assertEqual(offsets_and_errors(lookup), ([4], 2))
        self.pyramid("stream", "rm", "orders", "--yes")
        self.pyramid("stream", "create", "orders")
        append(*["bob"] * 6)
        self.assertEqual(offsets_and_errors(lookup), ([], 3))

    def test_new_pod_continues_from_a_copy_or_halts(self):
        self.assertTrue(shutil.which("sqlite3"), "sqlite3 is missing (on Debian: apt-get install sqlite3)")
        take, restore = code_blocks("docs/guides/scale-a-consumer.md", "Start a Pod from a copy of its database")
        (self.directory / "copies").mkdir()
        self.start_writer()
        pod = []

        def succeeds(script, name):
            (self.directory / name).mkdir(exist_ok=True)
            return self.run_command("sh", "-c", script.replace("/data", name).replace("/copies", "copies")).returncode == 0

        def connect(name):
            return self.enterContext(closing(sqlite3.connect(self.directory / name / "consumer.db")))

        def start_handler(name, port):
            source = (RECIPES / "consumer.py").read_text()
            return self.start_python("-c", source.replace("consumer.db", f"{name}/consumer.db").replace("8081", port))

        def replace_pod(name):
            for process in pod:
                process.kill()
                process.wait()
            self.assertTrue(succeeds(restore, name))
            pod[:] = [start_handler(name, "8082"), self.start(
                "pyramid-pusher", "--writer=127.0.0.1:7400", "--tls=.pyramid/tls/pusher", f"--pod-name={name}",
                "--subscriptions=dev-orders=http://127.0.0.1:8082/", "--readiness=CaughtUp",
                "--local-listen=127.0.0.1:0", "--store-dir=.pyramid/objects")]

        def is_ready():
            return self.run_command("curl", "--fail", "127.0.0.1:7411/readyz").returncode == 0

        def assert_halts(state):
            self.until(state, lambda: state in self.pyramid("sub", "status", "dev-orders", "--output=json"))
            self.assertFalse(is_ready())

        def append(value):
            self.api.post("/streams/orders/records", content=value).raise_for_status()
            self.wait_applied("orders")

        self.assertFalse(succeeds(take, "first"))
        self.assertFalse(succeeds(restore, "first"))
        # The commits stay in SQLite's WAL, and a transaction is open during the copy.
        live = connect("first")
        live.execute("PRAGMA journal_mode = WAL").fetchall()
        first = start_handler("first", "8081")
        append("tea")
        live.execute("INSERT INTO orders VALUES ('uncommitted')")
        self.assertTrue(succeeds(take, "first"))
        live.rollback()
        append("milk")
        self.pyramid("stream", "trim", "orders", "1", "--yes")
        replace_pod("second")
        self.until("the new Pod is ready", is_ready)
        self.assertTrue(succeeds(restore, "second"))
        self.assertEqual(connect("second").execute("SELECT body FROM orders").fetchall(), [("tea",), ("milk",)])

        self.pyramid("stream", "trim", "orders", "2", "--yes")
        self.archive()
        append("lost")
        first.kill()
        replace_pod("too-old")
        assert_halts("HALTED_TRIMMED")

        self.assertTrue(succeeds(take, "first"))
        self.recover()
        replace_pod("too-new")
        assert_halts("HALTED_EPOCH_CHANGED")
