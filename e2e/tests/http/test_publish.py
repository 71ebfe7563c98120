"""Publishes from one table into another, with `pyramid dev`. `e2e/tests/databases` tests the outbox under faults."""

import os

import psycopg
from psycopg.types.json import Jsonb

from harness import RECIPES, TestCase


class Publish(TestCase):
    def test_committed_orders_reach_the_consumer_once(self):
        def place_order(customer, cents):
            db.execute("INSERT INTO orders VALUES (%s, %s)", [customer, cents])
            db.execute("SELECT pyramid_publish('orders', key => %s, value => %s)", [customer, Jsonb({"customer": customer, "cents": cents})])

        def assert_exact(record_count):
            self.until("the orders are sent", lambda: self.api.get("/streams/orders").json()["next_offset"] >= record_count)
            self.wait_applied("orders")
            self.assertCountEqual(db.execute("SELECT * FROM totals"), db.execute("SELECT customer, sum(cents) FROM orders GROUP BY 1"))

        url = os.environ["DATABASE_URL"]
        db = self.enterContext(psycopg.connect(url, autocommit=True))
        self.reset_database(db)
        db.execute("CREATE TABLE orders (customer text, cents integer)")
        flags = ["-f", RECIPES / "projection.yaml", "--outbox=orders"]
        dev = self.start_dev(*flags, f"--outbox-url={url}")
        self.start_python(RECIPES / "projection.py")
        with db.transaction(force_rollback=True):
            place_order("ann", 1)
        with db.transaction():
            place_order("ann", 10)
            place_order("bob", 100)
        assert_exact(2)

        dev.kill()
        dev.wait()
        with db.transaction():
            place_order("ann", 1000)
        self.start_dev(*flags, env=os.environ | {"PYRAMID_OUTBOX_URL": url})
        assert_exact(3)
