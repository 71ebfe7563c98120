"""Three services in a chain, each with its own PostgreSQL server: shop, billing and accounting.

Each event hits each service's database. With the documented steps, every service must end with every order
once, in the order of its customer. Without those steps, the user must get the sign that WITHOUT_STEPS names.
"""

import itertools
import json
import os
import re
import sys
from collections import Counter

from fixtures import CHANGE_GUIDE, HOST, PORTS, PostgreSQL, PostgreSQLDatabase, StreamingStandby, TestCase, code_blocks, is_listening
from harness import RECIPES, ROOT
from outbox import Pusher, from_guide

INPUTS = {"shop": None, "billing": "orders", "accounting": "invoices"}
OUTPUTS = {"shop": "orders", "billing": "invoices", "accounting": None}
EVENTS = ["failover", "restore", "replay", "copy", "split", "reset", "upgrade", "logical_move"]
CUSTOMERS = ["ann", "bob", "eve"]
DETACH = "".join(code_blocks(CHANGE_GUIDE, "Copy or split a database"))
[FORGET_POSITIONS] = re.findall("`(DELETE FROM pyramid_positions WHERE name LIKE 'shop/%')`", (ROOT / CHANGE_GUIDE).read_text())

# The cells that differ if the user skips the guides, and what the user then sees. The others need no step.
WITHOUT_STEPS = {
    ("failover", "shop"): "the shop lacks orders, and an alert fires",
    ("restore", "shop"): "the shop lacks orders, and an alert fires",
    ("failover", "billing"): "an alert fires",
    ("restore", "billing"): "an alert fires",
    ("replay", "billing"): "an alert fires",
    ("reset", "billing"): "an alert fires",
    ("copy", "shop"): "DESTINATION_CHANGED",
    ("copy", "billing"): "DESTINATION_CHANGED",
    ("copy", "accounting"): "HALTED_STREAM_RECREATED",
    ("split", "shop"): "SECOND_DATABASE",
    ("split", "billing"): "SECOND_DATABASE",
    ("split", "accounting"): "the copy has repeats",
}


class Writer:
    """A `pyramid dev` with the streams and the subscriptions of the chain."""

    def __init__(self, test, name):
        self.test = test
        self.address = f"{HOST}:{next(PORTS)}"
        self.data = name
        self.start()
        self("stream", "create", "orders", "invoices")
        for service in ["billing", "accounting"]:
            self.subscribe(service, INPUTS[service])

    def start(self):
        self.process = self.test.start_dev(f"--data-dir={self.data}", f"--listen={self.address}", f"--admin-listen=127.0.0.1:{next(PORTS)}",
                                           "--local-listen=127.0.0.1:0", "--expose", "--archive-interval=10m")

    def __call__(self, *arguments):
        return self.test.pyramid(*arguments, f"--data-dir={self.data}")

    def subscribe(self, name, stream):
        self("sub", "apply", name, f"--stream={stream}", "--attach=pusher", "--mode=Exclusive", "--shards=4")


class Service:
    """An application with its database and its pusher."""

    def __init__(self, test, kind, writer, db=None, subscription=None):
        self.test, self.kind, self.writer, self.subscription = test, kind, writer, subscription or kind
        self.db = db or PostgreSQL(test, wal_level="logical").create_database()
        if not db:
            self.db.migrate()
        if not db and kind == "shop":
            self.db.query("CREATE TABLE invoices (customer text, cents bigint PRIMARY KEY, added_at timestamptz DEFAULT clock_timestamp())")

    def start(self):
        flags = [f"--pod-name=pod-{next(PORTS)}"]
        self.handler = None
        if INPUTS[self.kind]:
            port = next(PORTS)
            self.handler = self.test.start(sys.executable, RECIPES / "chain.py", self.kind, env=self.db.environment(PORT=str(port)))
            self.test.wait_started(self.handler, lambda: is_listening(port, "127.0.0.1"))
            flags.append(f"--subscriptions={self.subscription}=http://127.0.0.1:{port}/")
        url = OUTPUTS[self.kind] and f"{self.db.url}?sslmode=disable"
        self.pusher = Pusher(self.test, url, *flags, streams=OUTPUTS[self.kind], writer=self.writer.address, data=self.writer.data)
        return self

    def stop(self):
        for process in filter(None, [self.pusher.process, self.handler]):
            process.terminate()
            process.wait()

    def sell(self, orders):
        with self.db.connect() as connection:
            for customer, cents in orders:
                with connection.transaction():
                    connection.execute("INSERT INTO invoices VALUES (%s, %s)", [customer, cents])
                    connection.execute("SELECT pyramid_publish('orders', %s::text, %s::text)", [customer, json.dumps({"customer": customer, "cents": cents})])

    def rows(self):
        return self.db.query("SELECT customer, cents FROM invoices ORDER BY customer, added_at")

    def lost(self):
        return self.db.query(from_guide("FROM pyramid_outbox_lost ORDER BY"))

    def withheld_count(self):
        return self.db.value("SELECT count(*) FROM pyramid_outbox_withheld()")

    def copy(self, writer, subscription=None):
        db = PostgreSQL(self.test).create_database()
        db.run_script(self.db.dump())
        return Service(self.test, self.kind, writer, db, subscription)


class Chain(TestCase):
    def run_cell(self, event, kind, follows_guides):
        self.follows_guides = follows_guides
        self.numbers = itertools.count(1)
        self.orders = []
        self.writer = Writer(self, "production")
        self.services = {it: Service(self, it, self.writer).start() for it in INPUTS}
        self.shop = self.services["shop"]
        self.sell()
        self.settle()
        self.assertEqual(getattr(self, event)(self.services[kind]) or self.outcome(), "exact" if follows_guides else WITHOUT_STEPS.get((event, kind), "exact"))

    def new_orders(self):
        return [(customer, next(self.numbers)) for customer in CUSTOMERS * 2]

    def sell(self, shop=None):
        orders = self.new_orders()
        (shop or self.shop).sell(orders)
        self.orders += orders
        return orders

    def settle(self, *services):
        """Waits until the last orders have passed. They follow all repeats, because each key keeps its order."""
        for service in services or [self.services["billing"], self.services["accounting"]]:
            self.until(f"{service.kind} has all orders", lambda: set(self.orders) <= set(service.rows()))

    def outcome(self):
        self.sell()
        self.settle()
        if self.follows_guides and self.services["billing"].withheld_count():
            self.review(self.services["billing"])
        signs = []
        if Counter(self.shop.rows()) != Counter(self.orders):
            signs.append("the shop lacks orders")
        for kind in ["billing", "accounting"]:
            if (rows := self.services[kind].rows()) != sorted(self.orders):
                signs.append(f"{kind} has repeats" if len(rows) > len(self.orders) else f"{kind} is out of order")
        for kind in ["shop", "billing"]:
            service = self.services[kind]
            counts = {"lost_transactions": len(service.lost()), "withheld_rows": service.withheld_count()}
            self.until("the metrics are current", lambda: counts.items() <= service.pusher.metrics(OUTPUTS[kind]).items())
            signs += ["an alert fires"] * any(counts.values())
        return ", and ".join(signs) or "exact"

    def review(self, service):
        self.writer("drain")
        self.writer("drain", "--undo")
        environment = os.environ | {"PYRAMID_OUTBOX_URL": f"{service.db.url}?sslmode=disable"}
        self.pyramid("outbox", "review", OUTPUTS[service.kind], "--yes", f"--data-dir={self.writer.data}", env=environment)

    def deal_with_lost_transactions(self, service):
        if not self.follows_guides or not OUTPUTS[service.kind]:
            return
        stream = OUTPUTS[service.kind]
        self.until("the lost transactions are listed", lambda: len(service.lost()) == 2 * len(CUSTOMERS))
        # Only the shop's records are for requests. Billing's handler has repeated its own.
        for _, _, mark, _ in service.lost() * (service.kind == "shop"):
            order = json.loads(self.writer("stream", "read", stream, f"--header=outbox-mark={mark}"))
            service.db.query("INSERT INTO invoices VALUES (%(customer)s, %(cents)s)", order)
        service.db.query(from_guide("DELETE FROM pyramid_outbox_lost").replace("orders", stream))

    def failover(self, service):
        standby = StreamingStandby(service.db.server)
        standby.fall_behind()
        self.sell()
        self.settle()
        service.db.server.crash()
        standby.promote()
        service.stop()
        service.db = PostgreSQLDatabase(standby, "shop")
        self.deal_with_lost_transactions(service.start())

    def restore(self, service):
        backup = service.db.dump()
        self.sell()
        self.settle()
        service.stop()
        service.db.run_script(backup)
        self.deal_with_lost_transactions(service.start())

    def replay(self, service):
        service.stop()
        # The shop consumes nothing, so it has nothing to replay.
        if INPUTS[service.kind]:
            script = code_blocks(CHANGE_GUIDE, "Replay a stream")[0].replace("shop/billing:shop/orders", f"{service.kind}:{INPUTS[service.kind]}")
            service.db.run_script(script)
        service.start()

    def reset(self, service):
        """Truncates all tables while the pusher runs. A consumer then gets its stream again, but the shop's orders are gone."""
        tables = service.db.value("SELECT string_agg(tablename, ', ') FROM pg_tables WHERE schemaname = 'public'")
        service.db.query(f"TRUNCATE {tables} RESTART IDENTITY")
        for order in self.orders * (service.kind == "shop"):
            service.db.query("INSERT INTO invoices VALUES (%s, %s)", order)

    def copy(self, service):
        """Refreshes staging, which has its own Writer. It must get only its own orders."""
        writer = Writer(self, "staging")
        staging = {it: service.copy(writer) if it == service.kind else Service(self, it, writer) for it in INPUTS}
        copy, inherited = staging[service.kind], service.rows()
        if not self.follows_guides:
            copy.start()
            if not OUTPUTS[copy.kind]:
                return self.until("the copy halts", lambda: "HALTED_STREAM_RECREATED" in writer("sub", "status", copy.kind) and "HALTED_STREAM_RECREATED")
            copy.pusher.wait_remedy("DESTINATION_CHANGED", "detach", OUTPUTS[copy.kind])
            return "DESTINATION_CHANGED" + writer("stream", "read", OUTPUTS[copy.kind])
        # Without Kubernetes, the name of a position starts with its subscription, not with a namespace.
        copy.db.run_script(DETACH + FORGET_POSITIONS.replace("shop/", f"{copy.kind}:"))
        orders = self.new_orders()
        for it in staging.values():
            it.start()
        staging["shop"].sell(orders)
        self.until("staging has its orders", lambda: set(orders) <= set(staging["accounting"].rows()))
        for it in staging.values():
            self.assertEqual(it.rows(), sorted(orders + inherited * (it is copy)))

    def split(self, service):
        """A copy continues beside the original, on the same Writer. A consumer's copy has its own Subscription."""
        copy = service.copy(self.writer, "half")
        if INPUTS[copy.kind]:
            self.writer.subscribe("half", INPUTS[copy.kind])
        if self.follows_guides:
            copy.db.run_script(DETACH)
            if INPUTS[copy.kind]:
                self.rename(copy.db, f"{copy.kind}:", "half:")
        copy.start()
        if not self.follows_guides and OUTPUTS[copy.kind]:
            def has_stopped():
                self.sell(copy if copy.kind == "shop" else None)
                self.sell()
                return copy.pusher.metrics(OUTPUTS[copy.kind]).get("error")

            return self.until("the copy stops", has_stopped)
        if copy.kind == "shop":
            orders = self.sell(copy)
            self.settle()
            # The two halves together have all orders.
            for order in orders:
                self.shop.db.query("INSERT INTO invoices VALUES (%s, %s)", order)
            return None
        orders = self.sell()
        self.settle(copy)
        if copy.rows() != sorted(self.orders):
            return "the copy has repeats"
        if copy.kind == "billing":
            expected = sorted(self.orders + orders)
            self.until("both halves have invoiced the new orders, and only those", lambda: sorted(self.services["accounting"].rows()) == expected)
            return "exact"
        return None

    def upgrade(self, service):
        service.stop()
        self.sell()
        service.db.server.upgrade()
        self.sell()
        service.start()

    def logical_move(self, service):
        moved = service.db.server.move_logically()
        self.sell()
        self.settle()
        service.stop()
        self.sell()
        service.db.server.end_move(moved)
        service.db = moved
        self.sell()
        service.start()


for cell in itertools.product(EVENTS, INPUTS):
    name = "test_{}_of_{}".format(*cell)
    setattr(Chain, f"{name}_without_steps", lambda self, cell=cell: self.run_cell(*cell, follows_guides=False))
    # A cell that is exact without any step needs no second run.
    if cell in WITHOUT_STEPS:
        setattr(Chain, name, lambda self, cell=cell: self.run_cell(*cell, follows_guides=True))
