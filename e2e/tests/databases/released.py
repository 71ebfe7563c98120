"""A shop that publishes orders and a billing service that adds them up, as the manual of version 0.1.0 sets them up.

The tests of upgrades share this scenario. The directory `released` has what that version stored for it, and
the parts of its manual that users have copied. test_released_recording.py wrote those files.
"""

import json
import os
import re
import sys
import tarfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path

from deployment import SPLIT_MARKER
from fixtures import PostgreSQL, PostgreSQLDatabase, TestCase, code_blocks, positions_of, program, run
from harness import ROOT
from outbox import Pusher, headers_of

RECORDING = Path(__file__).with_name("released")
RELEASED_SQL = (ROOT / "e2e/tools/compatibility/0.1.0/postgresql.sql").read_text()
[UPGRADE_COMMAND] = code_blocks("docs/guides/upgrade.md", "Upgrade the SQL")
SHARDS = 4
# Their keys cover every shard.
CUSTOMERS = 24
# The role that owns the databases, and applies Pyramid's SQL.
OWNER = "migrations"
SHOP_TABLES = """
    CREATE TABLE orders (customer text, cents bigint, number bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY);
    GRANT INSERT ON orders TO app, application"""
# The handler creates its table unless that exists, so the table needs a schema of its own.
BILLING_TABLES = """
    CREATE SCHEMA billing;
    CREATE TABLE billing.totals (customer text PRIMARY KEY, cents numeric NOT NULL);
    GRANT ALL ON SCHEMA billing TO app, application;
    GRANT ALL ON billing.totals TO app, application"""
# `pyramid dev` issues new certificates if it finds none, whereas recorded certificates would expire.
UNRECORDED = {"tls", "dev.json"}
GRANTS = {"shop": ["grants-outbox-guide.sql", "grants-header.sql"], "billing": ["grants-sql-reference.sql", "grants-header.sql"]}


@dataclass(frozen=True)
class Roles:
    """The roles that one variant of the documented GRANT statements names."""

    application: str
    pusher: str
    handler_port: int


ROLES_OF_PAGES = Roles("app", "app", 8081)
ROLES_OF_HEADER = Roles("application", "pusher", 8082)


def as_role(db, role):
    return PostgreSQLDatabase(db.server, db.name, role=role)


def released_program(name):
    return Path(os.environ["RELEASED_BIN"], name).resolve()


def schema_of(db):
    # pg_dump makes up a new key for `\restrict` each time.
    return re.sub(r"(?m)^\\(un)?restrict .*", "", run(program("pg_dump"), "--schema-only", db.url))


def portable_dump(db):
    # Older versions of psql do not know these commands, and older servers this setting.
    return re.sub(r"(?m)^(\\(un)?restrict |SET transaction_timeout ).*\n", "", run(program("pg_dump"), db.url))


def recorded_entry(entry):
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = ""
    return None if Path(entry.name).name in UNRECORDED else entry


def extract(archive, directory):
    with tarfile.open(archive) as stored:
        stored.extraction_filter = getattr(tarfile, "data_filter", None)
        stored.extractall(directory)


class Scenario(TestCase):
    """Has the empty databases `self.shop` and `self.billing`. A test calls either `restore` or `install`."""

    manual = RECORDING
    server_settings = ()
    poll_seconds = 0.1

    def setUp(self):
        self.pushers = []
        self.handlers = {}
        self.load = None
        super().setUp()
        self.shop, self.billing = self.start_server("shop", "billing")

    def logged(self):
        return "\n".join([super().logged()[-1400:], *(it.log.read_text()[-700:] for it in self.pushers[-2:])])

    def until(self, what, condition):
        def checked():
            if self.load and self.load.done():
                self.load.result()
            return condition()

        return super().until(what, checked)

    def start_server(self, *names):
        """Returns empty databases on a new server."""
        server = PostgreSQL(self, **dict(self.server_settings))
        server.admin.query(";".join(f"CREATE ROLE {role} LOGIN" for role in [OWNER, "application", "pusher"]))
        for name in names:
            server.admin.query(f"CREATE DATABASE {name} OWNER {OWNER}")
        return [PostgreSQLDatabase(server, name, role=OWNER) for name in names]

    def restore(self):
        """Loads the recorded databases, volume and bucket."""
        extract(RECORDING / "stored.tar.xz", self.directory)
        for db in [self.shop, self.billing]:
            as_role(db, "postgres").run_script((self.directory / f"{db.name}.sql").read_text())

    def install(self, sql):
        """Sets up both databases with this SQL and the documented grants, and starts a new Writer."""
        for db, tables in [(self.shop, SHOP_TABLES), (self.billing, BILLING_TABLES)]:
            db.run_script("\n".join([sql, *((self.manual / it).read_text() for it in GRANTS[db.name]), tables]))
        self.start_writer()
        self.pyramid("stream", "create", "orders")
        self.pyramid("sub", "apply", "totals", "--stream=orders", "--attach=pusher", "--mode=Exclusive")

    def upgrade_sql(self, *databases, command=UPGRADE_COMMAND):
        for db in databases or [self.shop, self.billing]:
            result = self.run_command("bash", "-eo", "pipefail", "-c", command, env=db.environment())
            self.assertEqual(result.returncode, 0, result.stderr)

    def start_writer(self, *flags, is_released=False):
        self.writer = self.start_dev_for_nodes(*flags, executable=released_program("pyramid") if is_released else None)

    def recover_writer(self):
        """Starts a Writer from the bucket and the key alone."""
        recorded = (self.directory / ".pyramid").rename(self.directory / "recorded")
        (self.directory / ".pyramid").mkdir()
        for name in ["objects", "kek", "trust-domain"]:
            (recorded / name).rename(self.directory / ".pyramid" / name)
        self.pyramid("recover", "--take-over", "--allow-loss", "--segment-bytes=16MiB")
        self.start_writer()

    def start_pusher(self, url, *flags, is_released=False, **options):
        self.pushers.append(Pusher(self, url, *flags, executable=released_program("pyramid-pusher") if is_released else None, **options))
        return self.pushers[-1]

    def start_sender(self, roles, **options):
        return self.start_pusher(f"{as_role(self.shop, roles.pusher).url}?sslmode=disable", **options)

    def start_receiver(self, roles, **options):
        """Starts a pusher for the README's handler. Each handler keeps running until the test ends."""
        if roles not in self.handlers:
            url = f"{as_role(self.billing, roles.application).url}?options=-csearch_path%3Dbilling,public"
            environment = os.environ | {"DATABASE_URL": url, "PORT": str(roles.handler_port)}
            self.handlers[roles] = self.start(sys.executable, self.manual / "projection.py.txt", env=environment)
        target = f"--subscriptions=totals=http://127.0.0.1:{roles.handler_port}/"
        return self.start_pusher(None, target, f"--pod-name=pod-{len(self.pushers)}", streams=None, **options)

    def start_pushers(self, roles, **options):
        return [self.start_sender(roles, **options), self.start_receiver(roles, **options)]

    def stop(self, *processes):
        """Ends Writers or pushers as Kubernetes would."""
        processes = [it.process if isinstance(it, Pusher) else it for it in processes]
        for process in processes:
            self.assertIsNone(process.poll(), f"{process.args} has exited\n{self.logged()}")
            process.terminate()
        self.until("the programs have exited", lambda: all(it.poll() is not None for it in processes))

    def order_count(self):
        return self.shop.value("SELECT count(*) FROM orders")

    def place_orders(self, is_done):
        """Runs the README's transaction with each application's role, until `is_done` accepts the number of new orders.

        Each unchanged transaction is followed by one with another customer and a unique amount, so that a
        repeated order cannot hide a lost order.
        """
        transaction = (self.manual / "publish.sql").read_text()
        start = self.order_count()
        with ExitStack() as stack:
            connections = [stack.enter_context(as_role(self.shop, it.application).connect()) for it in [ROLES_OF_PAGES, ROLES_OF_HEADER]]
            for pair, connection in enumerate(cycle(connections)):
                number = start // 2 + pair
                connection.execute(transaction)
                connection.execute(transaction.replace("300", str((number + 1) ** 3)).replace("ann", f"customer-{number % CUSTOMERS}"))
                if is_done(2 * (pair + 1)):
                    return

    @contextmanager
    def under_load(self):
        """The shop places orders during the block. A failed transaction fails the test."""
        stop = threading.Event()
        with ThreadPoolExecutor(1) as threads:
            self.load = threads.submit(self.place_orders, lambda _: stop.wait(0.05))
            try:
                self.wait_for_orders()
                yield
            finally:
                stop.set()
        self.load.result()

    def wait_for_orders(self):
        count = self.order_count() + 4
        self.until("the shop places more orders", lambda: self.order_count() >= count)

    def stream(self):
        return self.api.get("/streams/orders").json()

    def applied_offsets(self):
        """Returns the next offset of each shard, from the database, so it does not trust what a pusher reports."""
        offsets = [int(it.split(":")[2]) for it in positions_of(self.billing).values()]
        return [it for it in offsets if it < SPLIT_MARKER]

    def wait_applied_up_to(self, offset):
        self.until(f"every shard has applied {offset} records", lambda: min(self.applied_offsets(), default=0) >= offset)

    def wait_for_progress(self):
        """Waits until orders that are placed from now on have reached the billing service."""
        self.wait_applied_up_to(self.order_count() + 2 * SHARDS)

    def wait_sent(self):
        customer, cents = self.shop.query("SELECT customer, cents FROM orders ORDER BY number DESC LIMIT 1")[0]

        def has_last_order():
            last = self.pyramid("stream", "read", "orders", f"--from={max(self.stream()['next_offset'] - 1, 0)}", "--output=json")
            return any(json.loads(json.loads(it)["value"]) == {"customer": customer, "cents": cents} for it in last.splitlines())

        self.until("the last order is in the stream", has_last_order)

    def status(self):
        return json.loads(self.pyramid("sub", "status", "totals", "--output=json"))["streams"]

    def assert_exact(self):
        """The stream must have each order once and in order, and the totals must count each order once."""
        self.wait_sent()
        records = self.records("orders")
        orders = self.shop.query("SELECT customer, cents FROM orders ORDER BY number")
        expected = [(customer, f'{{"customer":"{customer}","cents":{cents}}}') for customer, cents in orders]
        self.assertEqual(len(records), len(expected), "the stream has lost or repeated orders")
        self.assertEqual([(it["key"], it["value"]) for it in records], expected, "the stream differs from the orders")
        kept = {mark for (mark,) in self.shop.query("SELECT mark::text FROM pyramid_outbox")}
        self.assertEqual(kept, {headers_of(it)["outbox-mark"] for it in records}, "the outbox has not kept the row of each record")
        self.assertEqual(self.shop.query("TABLE pyramid_outbox_lost"), [])
        self.wait_applied_up_to(len(records))
        self.assertEqual(dict(self.billing.query("TABLE billing.totals")),
                         dict(self.shop.query("SELECT customer, sum(cents) FROM orders GROUP BY 1")), "the totals differ from the orders")
