"""The samples and recipes: how each starts, and what its tables must contain."""

import json
import sys
from base64 import b64encode
from collections import Counter
from dataclasses import dataclass
from urllib.parse import quote

from harness import RECIPES, ROOT

EXAMPLES = ROOT / "docs/examples"
# Their keys cover every shard.
CUSTOMERS = 24


@dataclass(frozen=True)
class Order:
    """A record that every consumer accepts. Each customer has one key, and both text and binary values."""

    offset: int
    allows_binary_key: bool

    @property
    def customer(self):
        # MySQL cannot list its transactions while a statement contains an emoji.
        return f"Zoë's \\ \"café\" 茶 {self.offset % CUSTOMERS}"

    @property
    def cents(self):
        """The amounts all differ, so a duplicate cannot hide a loss in a sum."""
        return (self.offset + 1) ** 3

    @property
    def command(self):
        return f"order-{self.offset}"

    @property
    def key(self):
        is_binary = self.allows_binary_key and self.offset % 2 == 0
        return (b"\x00\xff" if is_binary else b"") + self.customer.encode()

    @property
    def value(self):
        text = json.dumps({"customer": self.customer, "cents": self.cents, "command": self.command}, ensure_ascii=False)
        return text.encode("utf-16" if self.offset % 5 < 2 else "utf-8")

    def record(self):
        return {"key_encoded": quote(self.key), "value_base64": b64encode(self.value).decode()}


def by_key(rows):
    """Sorts rows by their first column only, which keeps the order of each key."""
    return sorted(rows, key=lambda row: row[0])


def totals(orders):
    sums = Counter()
    for order in orders:
        sums[order.customer] += order.cents
    return sorted(sums.items())


class Consumer:
    """A subclass names a `table` that each record changes, and returns the `actual` and the `expected` rows."""

    shards = 4
    port = 8081
    target = "http://127.0.0.1:8081/"
    allows_binary_keys = True

    def __init__(self, *command):
        self.command = command

    def migrate(self, db):
        db.migrate()


class Sample(Consumer):
    port = 50051
    target = "50051"
    table = "orders"

    def migrate(self, db):
        db.migrate()
        db.run_script((EXAMPLES / "orders.sql").read_text())

    def actual(self, db):
        return by_key(db.query("SELECT customer, stream, stream_offset, body FROM orders ORDER BY id"))

    def expected(self, orders, rejected_positions):
        return by_key((order.key, "orders", order.offset, order.value) for order in orders)


class Projection(Consumer):
    table = "totals"

    def actual(self, db):
        return sorted(db.query("SELECT customer, cents FROM totals"))

    def expected(self, orders, rejected_positions):
        return totals(orders)


class Parallel(Consumer):
    table = "invoices"

    def actual(self, db):
        return by_key((it["customer"], it["cents"], it["tax"]) for (it,) in db.query("SELECT invoice FROM invoices ORDER BY id"))

    def expected(self, orders, rejected_positions):
        return by_key((order.customer, order.cents, order.cents // 5) for order in orders)


class Parked(Consumer):
    table = "orders"

    def actual(self, db):
        return sorted(db.query("SELECT customer, cents FROM orders")) + sorted(db.query("SELECT position FROM missed"))

    def expected(self, orders, rejected_positions):
        return sorted((order.customer, order.cents) for order in orders) + sorted((it,) for it in rejected_positions)


class Bank(Consumer):
    # Its commands need one position for the whole stream, and its keys are the names of accounts.
    shards = 1
    allows_binary_keys = False
    table = "balances"

    def actual(self, db):
        return sorted(db.query("SELECT account, cents FROM balances")) + sorted(db.query("SELECT id FROM commands"))

    def expected(self, orders, rejected_positions):
        return totals(orders) + sorted((order.command,) for order in orders)


class Bodies(Consumer):
    table = "orders"

    def actual(self, db):
        return sorted(body for (body,) in db.query("SELECT CAST(body AS BLOB) FROM orders"))

    def expected(self, orders, rejected_positions):
        return sorted(order.value for order in orders)


PYTHON = Sample(sys.executable, "-B", EXAMPLES / "orders-python/orders.py")
GO = Sample(ROOT / ".tools/orders-go")
TYPESCRIPT = Sample(ROOT / ".tools/nodejs/node", EXAMPLES / "orders-typescript/orders.ts")
# The flag saves CPU time at each start.
JAVA = Sample("java", "-XX:TieredStopAtLevel=1", "-jar", EXAMPLES / "orders-java/target/orders.jar")
PROJECTION = Projection(sys.executable, RECIPES / "projection.py")
PROJECTION_MYSQL = Projection(sys.executable, RECIPES / "projection_mysql.py")
PARALLEL = Parallel(sys.executable, RECIPES / "parallel.py")
PARKED = Parked(sys.executable, RECIPES / "parked.py")
BANK = Bank(sys.executable, RECIPES / "bank.py")
SQLITE = Bodies(sys.executable, RECIPES / "consumer.py")
