"""Runs the PostgreSQL recipes with shards."""

import json
import os
import runpy
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest import mock

import psycopg
from fastapi.testclient import TestClient

from harness import RECIPES, ROOT, TestCase, ticket

SPLIT_MARKER = 9007199254740000
# The waits only make the tests slow.
HANDLER = (RECIPES / "parallel.py").read_text().replace("sleep(0.02)", "sleep(0.0002)")
# Only a handler with its own SQL can ignore a field of the push.
WITHOUT_POSITIONS = """
import os, flask, psycopg

app = flask.Flask(__name__)

@app.post("/")
def handle():
    push = flask.request.json
    with psycopg.connect(os.environ["DATABASE_URL"]) as db:
        db.execute("LOCK pyramid_positions; CREATE TABLE IF NOT EXISTS invoices (id bigserial PRIMARY KEY, invoice json)")
        [stored] = db.execute("SELECT max(position) FROM pyramid_positions WHERE name = %s", [push["cursor"]]).fetchone()
        if stored != push["base"]:
            return {"position": stored}, 409
        db.cursor().executemany("INSERT INTO invoices (invoice) VALUES (%s)", [[it["value"]] for it in push["records"]])
        db.execute("INSERT INTO pyramid_positions VALUES (%s, %s) ON CONFLICT (name) DO UPDATE SET position = excluded.position",
                   [push["cursor"], push["next"]])
    return {"position": push["next"]}

app.run("127.0.0.1", 8081)
"""
WITHOUT_CURSOR = WITHOUT_POSITIONS.replace('push["cursor"]', '"billing:orders"')


def parked_copy(offset):
    headers = {"parked-subscription": "billing", "parked-stream": "orders", "parked-position": f"7:0:{offset}"}
    return {"offset": offset, "value": '{"customer":"a","cents":1}',
            "headers": [{"name": name, "value": value} for name, value in headers.items()]}


class Database(TestCase):
    def setUp(self):
        super().setUp()
        self.db = self.enterContext(psycopg.connect(os.environ["DATABASE_URL"], autocommit=True))
        self.reset_database(self.db)

    @contextmanager
    def transaction(self, statement):
        with psycopg.connect(os.environ["DATABASE_URL"]) as db:
            db.execute(statement)
            yield

    def wait_blocked(self, pushes):
        self.until(f"{pushes} pushes wait", lambda: self.db.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount >= pushes)


class Splits(Database):
    def setUp(self):
        super().setUp()
        self.orders = []
        self.write_manifest(shards=1)
        self.dev_process = self.start_dev("-f", "app.yaml")

    def write_manifest(self, shards):
        spec = {"streams": [{"name": "orders"}], "target": {"protocol": "HTTP", "port": 8081},
                "delivery": {"mode": "Exclusive", "shards": shards}}
        manifest = {"apiVersion": "pyramid.dev/v1", "kind": "Subscription", "metadata": {"name": "billing"}, "spec": spec}
        (self.directory / "app.yaml").write_text(json.dumps(manifest))

    def raise_shards(self, shards):
        self.pyramid("sub", "scale", "billing", f"--shards={shards}", "--yes")

    def append_orders(self):
        """Appends orders of 250 customers, who cover all of 32 shards. `cents` counts the orders."""
        orders = [{"customer": f"c{n % 250}", "cents": n} for n in range(len(self.orders), len(self.orders) + 1000)]
        self.pyramid("stream", "append", "orders", "--key-field=customer", input="\n".join(map(json.dumps, orders)))
        self.orders += orders

    def offsets(self):
        rows = self.db.execute("SELECT name, position FROM pyramid_positions")
        return {cursor.removeprefix("billing:"): int(position.split(":")[2]) for cursor, position in rows}

    def assert_exact_and_in_order(self):
        def by_customer(rows):
            return sorted(((it["customer"], it["cents"]) for it in rows), key=lambda it: it[0])

        self.wait_applied("orders")
        invoices = [it for (it,) in self.db.execute("SELECT invoice FROM invoices ORDER BY id")]
        self.assertEqual(by_customer(invoices), by_customer(self.orders))

    def test_shards_are_raised_under_a_backlog_with_kills(self):
        handler = self.start_python("-c", HANDLER)
        self.append_orders()
        self.wait_applied("orders")
        for shards, victim in [(4, "handler"), (16, "pusher"), (32, None)]:
            # The lock keeps the backlog, and an old push in flight, until the number has been raised.
            with self.transaction("LOCK invoices IN EXCLUSIVE MODE"):
                self.append_orders()
                self.wait_blocked(1)
                self.raise_shards(shards)
                if victim == "handler":
                    handler.kill()
                    handler.wait()
                    handler = self.start_python("-c", HANDLER)
                elif victim == "pusher":
                    self.dev_process.kill()
                    self.dev_process.wait()
                    self.dev_process = self.start_dev("-f", "app.yaml")
            self.until("all shards exist", lambda: sum(it.endswith(f"/{shards}") for it in self.offsets()) == shards)
        self.assert_exact_and_in_order()
        markers = {cursor: offset - SPLIT_MARKER for cursor, offset in self.offsets().items() if offset > SPLIT_MARKER}
        self.assertEqual(markers, {"orders": 4} | {f"orders#{i}/4": 16 for i in range(4)} | {f"orders#{i}/16": 32 for i in range(16)})

        with self.transaction("LOCK invoices IN EXCLUSIVE MODE"):
            self.append_orders()
            self.wait_blocked(32)
        self.assert_exact_and_in_order()

    def test_replay_of_the_guide_is_exact_despite_an_open_push(self):
        replay = (ROOT / "docs/guides/change-a-database.md").read_text().split("```sql")[1].split("```")[0].replace("shop/", "")
        self.start_python("-c", HANDLER)
        self.until("the stream has a position", lambda: self.db.execute("SELECT to_regclass('invoices')").fetchone()[0] and self.offsets())
        with psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as db, ThreadPoolExecutor() as pool:
            with self.transaction("LOCK invoices IN EXCLUSIVE MODE"):
                self.append_orders()
                self.wait_blocked(1)
                replayed = pool.submit(db.execute, replay)
                self.wait_blocked(2)
            replayed.result()
        self.assert_exact_and_in_order()

    def check_old_handler(self, source):
        old = self.start_python("-c", source)
        self.append_orders()
        self.wait_applied("orders")
        self.raise_shards(4)
        self.until("all shards halt",
                   lambda: self.pyramid("sub", "status", "billing").count("HALTED_SHARD_MISMATCH") >= 4)
        self.append_orders()
        self.assertEqual((self.offsets(), self.db.execute("SELECT FROM invoices").rowcount), ({"orders": 1000}, 1000))
        old.kill()
        old.wait()
        self.start_python("-c", HANDLER)
        self.assert_exact_and_in_order()
        self.assertEqual(self.offsets()["orders"], SPLIT_MARKER + 4)

    def test_handler_that_ignores_cursor_halts_until_it_is_replaced(self):
        self.check_old_handler(WITHOUT_CURSOR)

    def test_handler_that_ignores_positions_halts_until_it_is_replaced(self):
        self.check_old_handler(WITHOUT_POSITIONS)


class Recipes(Database):
    def load(self, name):
        """Returns a function that pushes records to a recipe, and returns the status."""
        with mock.patch("uvicorn.run"):
            recipe = runpy.run_path(RECIPES / name)
        self.addCleanup(recipe["pool"].close)

        def push(shard, base, end, records=(), positions=None, **fields):
            cursor = f"billing:{shard}"
            body = {"subscription": "billing", "stream": shard.split("#")[0], "records": records} | fields
            headers = {"Pyramid-Ticket": ticket(cursor, base, positions or {cursor: end})}
            return TestClient(recipe["pushes"]).post("/", json=body, headers=headers).status_code

        return push

    def test_parked_copy_waits_only_for_the_shard_of_its_key(self):
        push = self.load("parked.py")
        push("orders", None, "7:0:0")
        push("billing-parked", None, "8:0:0")
        for parent, count, indexes in [("orders", 2, [0, 1]), ("orders#1/2", 32, range(1, 32, 2))]:
            shards = {f"billing:orders#{index}/{count}": "7:0:0" for index in indexes}
            push(parent, "7:0:0", "7:0:0", positions={f"billing:{parent}": f"7:0:{SPLIT_MARKER + count}"} | shards)

        # These are the shards of a key as text, a binary key and no key.
        keys = [({"key": "customer-17"}, "orders#27/32"), ({"key_encoded": "%00"}, "orders#0/2"), ({}, "orders#3/32")]
        for n, (key, shard) in enumerate(keys):
            copy = key | parked_copy(n)
            self.assertEqual(push("billing-parked", f"8:0:{n}", f"8:0:{n + 1}", [copy]), 503)
            push(shard, "7:0:0", "7:0:9", omitted={"cause": "parked", "position": f"7:0:{n}"})
            self.assertEqual(push("billing-parked", f"8:0:{n}", f"8:0:{n + 1}", [copy, copy]), 200)
            self.assertEqual(self.db.execute("SELECT FROM orders").rowcount, n + 1)

    def test_parked_copy_is_applied_after_a_rename(self):
        push = self.load("parked.py")
        push("orders", None, "7:0:1", omitted={"cause": "parked", "position": "7:0:0"})
        self.db.execute("UPDATE pyramid_positions SET position = 'renamed'")
        self.assertEqual(push("billing-parked", None, "8:0:2", [parked_copy(0), parked_copy(1)]), 200)
        self.assertEqual(self.db.execute("SELECT * FROM orders").fetchall(), [("a", 1)])

    def test_orders_are_stored_or_rejected_as_text_and_as_bytes(self):
        cases = [("a" * 255, 10**15, 200), ("a" * 256, 1, 422), ("a", 10**15 + 1, 422), ("\0", 1, 422), ("\ud83d", 1, 422)]
        for recipe in ["projection.py", "parallel.py", "parked.py"]:
            push = self.load(recipe)
            too_deep = {"offset": 0, "headers": [], "value": "[" * 20_000}
            self.assertEqual(push("orders", None, "7:0:1", [too_deep]), 422, recipe)
            for customer, cents, status in cases:
                text = json.dumps({"customer": customer, "cents": cents})
                for value in [{"value": text}, {"value_base64": b64encode(text.encode("utf-16")).decode()}]:
                    with self.subTest(recipe, value=value):
                        self.assertEqual(push("orders", None, "7:0:1", [{"offset": 0, "headers": []} | value]), status)
                        self.assertEqual(self.db.execute("DELETE FROM pyramid_positions").rowcount, int(status == 200))

    def test_projection_locks_its_rows_in_one_order(self):
        push = self.load("projection.py")
        self.db.execute("INSERT INTO totals VALUES ('a', 0), ('b', 0)")
        records = [{"offset": n, "value": json.dumps({"customer": name, "cents": 1})} for n, name in enumerate("ba")]
        with ThreadPoolExecutor() as threads, self.transaction("UPDATE totals SET cents = 1 WHERE customer = 'a'"):
            pushed = threads.submit(push, "orders", None, "7:0:2", records)
            self.wait_blocked(1)
            # If the push held this row, a shard that went on from `a` to `b` would deadlock with it.
            self.db.execute("SELECT FROM totals WHERE customer = 'b' FOR UPDATE NOWAIT")
        self.assertEqual(pushed.result(), 200)
