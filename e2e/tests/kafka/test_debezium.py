"""Runs the code blocks of the guide for Debezium. `make kafka-test` starts it in a private network."""

import os
import re
import shlex
import shutil
import signal
import sys
from glob import glob
from urllib.parse import unquote

import psycopg

from clients import JAVA
from harness import RECIPES, ROOT, TestCase, page_section

GUIDE = page_section("docs/guides/produce-with-kafka-clients.md", "Copy tables with Debezium")
SOURCE, MANIFESTS, DEV, TARGET, _, WORKER, CONNECTOR, CONNECT, UNWRAP = re.findall(r"(?s)```\w+\n(.*?)```", GUIDE)
SERVER = "postgresql://postgres@127.0.0.1"
STREAM = "shop.public.order-items"
# PostgreSQL refuses to run as root.
UNPRIVILEGED = ["unshare", "--map-user=65534", "--map-group=65534"]
ROWS = "SELECT * FROM order_items ORDER BY order_id, line"
INSERT = "INSERT INTO order_items SELECT n / 5, n % 5, 'größe ' || n, 1 FROM generate_series({}, {}) n"
# PostgreSQL stores this value outside its row, and leaves it out of an update that does not change it.
LARGE_VALUE = "UPDATE order_items SET product = (SELECT string_agg(md5(n::text), '') FROM generate_series(1, 500) n) WHERE order_id = 2"


class Debezium(TestCase):
    poll_seconds = 0.2

    def start_postgresql(self):
        path = ":".join([os.environ["PATH"], *sorted(glob("/usr/lib/postgresql/*/bin"), reverse=True)])
        initdb = shutil.which("initdb", path=path) or self.fail("PostgreSQL is missing (on Debian: apt-get install postgresql)")
        result = self.run_command(*UNPRIVILEGED, initdb, "--no-sync", "--auth=trust", "--username=postgres", "--locale=C.UTF-8", "data")
        self.assertEqual(result.returncode, 0, result)
        server = self.start(*UNPRIVILEGED, shutil.which("postgres", path=path), "-D", "data", "-k", "", "--wal_level=logical", "--fsync=off")
        self.addCleanup(server.wait)
        self.addCleanup(server.send_signal, signal.SIGQUIT)
        self.until("PostgreSQL is ready", lambda: psycopg.pq.PGconn.ping(SERVER.encode()) == psycopg.pq.Ping.OK)

    def create_database(self, name):
        with psycopg.connect(SERVER, autocommit=True) as db:
            db.execute(f"CREATE DATABASE {name}")
        return self.enterContext(psycopg.connect(f"{SERVER}/{name}", autocommit=True))

    def start_connect(self):
        """Does what connect-standalone.sh does, which Maven lacks."""
        libraries = [f"{os.environ['KAFKA_TOOLS']}/*", *glob(f"{os.environ['KAFKA']}/slf4j-simple-*")]
        return self.start(*JAVA, "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp", ":".join(libraries),
                          "org.apache.kafka.connect.cli.ConnectStandalone", *shlex.split(CONNECT)[1:])

    def wait_equal(self):
        rows = self.shop.execute(ROWS).fetchall()
        self.until("the copy equals the table", lambda: self.copy.execute(ROWS).fetchall() == rows)

    def change_rows(self, line):
        self.shop.execute(f"""
            UPDATE order_items SET quantity = quantity + 1 WHERE order_id % 2 = 0;
            UPDATE order_items SET quantity = quantity * 3 WHERE order_id % 4 = 0;
            DELETE FROM order_items WHERE line = {line} AND order_id % 3 = 0;
            INSERT INTO order_items VALUES (0, {line}, 'inserted again', 7);
            UPDATE order_items SET line = line + 10 WHERE line = {line} AND order_id % 3 = 1""")

    def prepare(self, connector):
        for name, text in {"copy.yaml": MANIFESTS, "worker.properties": WORKER, "shop.properties": connector}.items():
            (self.directory / name).write_text(text)
        shutil.copytree(os.environ["DEBEZIUM"], self.directory / "plugins/debezium")
        self.start_postgresql()
        self.shop = self.create_database("shop")
        self.shop.execute(SOURCE)

    def test_deletions_reach_the_example_endpoint(self):
        output = self.directory / "received"

        def received():
            """Returns the printed lines without their ids and repeats. Flask prints a banner."""
            lines = dict.fromkeys(line for line in output.read_text().split("\n")[:-1] if not line.startswith(" * "))
            return [unquote(line.partition(" ")[2]) for line in lines]

        self.prepare(CONNECTOR + UNWRAP)
        self.shop.execute("ALTER TABLE order_items RENAME product TO item; INSERT INTO order_items VALUES (1, 1, 'tea', 1)")
        self.start(sys.executable, ROOT / "docs/examples/receivers/webhook.py", stdout=self.enterContext(output.open("w")))
        self.start_dev("--kafka", "--at-least-once", f"--subscribe={STREAM}=http://127.0.0.1:8080/orders")
        self.start_connect()
        self.until("the snapshot has arrived", received)
        self.shop.execute("""
            UPDATE order_items SET item = 'cocoa';
            DELETE FROM order_items;
            INSERT INTO order_items VALUES (2, 1, 'honey', 1)""")
        self.until("the row after the deletion has arrived", lambda: "honey" in received())
        self.assertEqual(received(), ["tea", "cocoa", 'deleted {"order_id":1,"line":1}', "honey"])

    def test_copy_with_four_shards_stays_equal(self):
        self.prepare(CONNECTOR)
        self.shop.execute(INSERT.format(0, 199))
        self.shop.execute(LARGE_VALUE)
        self.copy = self.create_database("reports")
        self.reset_database(self.copy)
        self.copy.execute(TARGET)
        self.start(sys.executable, RECIPES / "debezium_copy.py", env=os.environ | {"DATABASE_URL": f"{SERVER}/reports"})
        self.start_dev(*shlex.split(DEV)[2:])
        process = self.start_connect()
        self.wait_equal()
        self.change_rows(line=0)
        self.wait_equal()

        # A crash takes Connect back to offsets that it saved earlier, so it can repeat changes.
        offsets = self.directory / "connect.offsets"
        self.until("an offset after the snapshot is saved", lambda: offsets.exists() and b"lsn_proc" in offsets.read_bytes())
        self.change_rows(line=1)
        self.wait_equal()
        process.kill()
        process.wait()
        self.change_rows(line=2)
        self.shop.execute(INSERT.format(200, 219))
        self.start_connect()
        self.wait_equal()
        self.wait_applied(STREAM)
        self.assertEqual(self.copy.execute(ROWS).fetchall(), self.shop.execute(ROWS).fetchall())
        self.assertIn("kafka-tombstone", {header["name"] for it in self.records(STREAM) for header in it["headers"]})
        end = self.api.get(f"/streams/{STREAM}").json()["next"]
        self.until("four shards are at the end", lambda: self.copy.execute("SELECT FROM pyramid_positions WHERE position = %s", [end]).rowcount == 4)

    def test_erased_row_leaves_a_restored_copy(self):
        def records():
            return [it for it in self.records(STREAM) if it.get("key") == key]

        def start_handler():
            return self.start(sys.executable, RECIPES / "debezium_copy.py", env=os.environ | {"DATABASE_URL": f"{SERVER}/reports"})

        key = '{"order_id":0,"line":1}'
        self.prepare(CONNECTOR)
        self.shop.execute(INSERT.format(0, 4))
        self.copy = self.create_database("reports")
        self.reset_database(self.copy)
        self.copy.execute(TARGET)
        handler = start_handler()
        dev = self.start_dev(*shlex.split(DEV)[2:])
        self.start_connect()
        self.wait_equal()
        self.copy.execute("CREATE SCHEMA backup; CREATE TABLE backup.items AS TABLE order_items; CREATE TABLE backup.positions AS TABLE pyramid_positions")
        self.shop.execute("DELETE FROM order_items WHERE line = 1")
        self.until("the tombstone has arrived", lambda: records()[-1]["value"] == "")
        self.assertIn("keeping 1 deletion event", self.pyramid("stream", "erase", STREAM, f"--key={key}", "--reason=test", "--yes"))
        self.assertEqual([it["value"] for it in records()], [""])
        self.wait_equal()

        for process in [handler, dev]:
            process.terminate()
            process.wait()
        self.copy.execute("""DELETE FROM order_items; INSERT INTO order_items TABLE backup.items;
                             DELETE FROM pyramid_positions; INSERT INTO pyramid_positions TABLE backup.positions""")
        self.assertEqual(len(self.copy.execute(ROWS).fetchall()), 5)
        start_handler()
        self.start_dev(*shlex.split(DEV)[2:])
        self.wait_equal()
