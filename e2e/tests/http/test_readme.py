"""Runs the README's manifests, migration, transaction and handler on PostgreSQL, and checks its copy of the demo's output."""

import json
import os
import re

import httpx
import psycopg

from harness import RECIPES, ROOT, TestCase, ticket

README = (ROOT / "README.md").read_text()


class Handler(TestCase):
    def setUp(self):
        super().setUp()
        self.db = self.enterContext(psycopg.connect(os.environ["DATABASE_URL"], autocommit=True))
        self.create_database()
        self.db.execute("CREATE DATABASE shop")
        shop_url = os.environ["DATABASE_URL"].rpartition("/")[0] + "/shop"
        self.migrate(shop_url)
        with psycopg.connect(shop_url, autocommit=True) as shop:
            shop.execute("CREATE TABLE orders (customer text, cents integer)")
            shop.execute(re.search("(?s)```sql\n(.*?)```", README)[1])
            [self.cents] = shop.execute("SELECT sum(cents) FROM orders").fetchone()
        streams = re.search(r"pyramid.dev/outbox: (\S+)", README)[1]
        self.start_dev("-f", RECIPES / "projection.yaml", f"--outbox={streams}", f"--outbox-url={shop_url}")
        self.until("the order is sent", lambda: self.api.get("/streams/orders").json()["next_offset"])

    def create_database(self):
        self.db.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        self.migrate(os.environ["DATABASE_URL"])

    def migrate(self, url):
        command = re.search("`(pyramid sql .*?)`", README)[1]
        self.run_command("bash", "-eo", "pipefail", "-c", command, env=os.environ | {"DATABASE_URL": url, "PATH": self.demo_path()}, check=True)

    def append_orders(self):
        """Appends a text and a binary order. Each amount is ten times the last, so no error can hide another."""
        for encoding in ["utf-8", "utf-16"]:
            cents = 10 ** len(str(self.cents))
            order = json.dumps({"customer": "ann", "cents": cents}).encode(encoding)
            self.api.post("/streams/orders/records", content=order).raise_for_status()
            self.cents += cents

    def assert_exact(self):
        self.wait_applied("orders")
        self.assertEqual(self.db.execute("SELECT * FROM totals").fetchall(), [("ann", self.cents)])

    def interrupt_push(self, fault):
        """Calls `fault` with the session of a push that has stored its position, but not yet its records."""
        waiting = "SELECT pid FROM pg_locks WHERE relation = 'totals'::regclass AND NOT granted"
        with self.db.transaction():
            self.db.execute("LOCK TABLE totals")
            self.append_orders()
            [session] = self.until("a push waits", lambda: self.db.execute(waiting).fetchone())
            fault(session)

    def test_totals_stay_exact_under_faults(self):
        handler = self.start_python(RECIPES / "projection.py")
        self.append_orders()
        self.assert_exact()

        # A web page can send a ticket in the URL or the body, but not in a header.
        fields = {"pyramid_ticket": ticket("forged", None, {"forged": "1:0:1"})}
        forged = fields | {"records": [{"offset": 0, "value": '{"customer":"eve","cents":1}'}]}
        response = httpx.post("http://127.0.0.1:8081/", params=fields, json=forged, headers={"Origin": "https://example.com"})
        self.assertEqual(response.status_code, 422)

        self.interrupt_push(lambda session: self.db.execute("SELECT pg_terminate_backend(%s)", [session]))
        self.assert_exact()

        self.interrupt_push(lambda _: handler.kill())
        handler.wait()
        handler = self.start_python(RECIPES / "projection.py")
        self.assert_exact()

        handler.kill()
        handler.wait()
        self.create_database()
        self.start_python(RECIPES / "projection.py")
        self.assert_exact()


class Text(TestCase):
    def test_annotation_names_the_subscription(self):
        name = re.search(r"pyramid.dev/subscriptions: (\S+)", README)[1]
        self.assertIn(f"kind: Subscription\nmetadata: {{name: {name}}}", README)

    def test_demo_prints_what_the_readme_shows(self):
        script = (ROOT / "docs/examples/orders/demo.sh").read_text()
        # The script computes the numbers, and has the quoted text in a variable.
        for fragment in re.split(r'[\d"\n]+', re.search("(?s)```text\n(.*?)```", README)[1]):
            self.assertIn(fragment.strip(), script)
