"""Deploys applications with ordinary bugs. Each must be exact or fail visibly, and be exact after its fix.

The mistakes of one framework run side by side, as subscriptions of one pusher. No test repairs anything with a
Pyramid command. docs/reference/sql.md lists the mistakes that cannot be caught.
"""

import json
import os
import sys
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

import httpx

from deployment import SPLIT_MARKER, Stream, kill
from fixtures import HOST, PORTS, positions_of
from harness import ticket
from test_migration_tools import PYTHON, TOOLS, Project

HERE = Path(__file__).parent
DJANGO = [PYTHON, "-B", HERE / "broken_django.py"]
SQLALCHEMY = [PYTHON, "-B", HERE / "broken_sqlalchemy.py"]
PSYCOPG = [sys.executable, "-B", HERE / "broken_psycopg.py"]
NODE = ["node", HERE / "broken_node.cjs"]
# Nothing makes `number` unique, so that a copy is stored.
TABLE = """CREATE TABLE orders (id serial PRIMARY KEY, subscription text, number integer, coupon text,
                                CONSTRAINT coupon_is_used_once UNIQUE (subscription, coupon) DEFERRABLE)"""
SHARD_COUNTS = [1, 4]
# The keys of one append cover every shard.
ORDERS_PER_APPEND = 24
# This order of the second append has the same coupon as order 0. A correct handler stores it without one.
BAD_ORDER = 33
# Handlers with a shared connection get at least this many orders, so that their pushes overlap in many ways.
SHARED_CONNECTION_ORDERS = 1200
# The errors are parts of the messages in the status.
EARLY_COMMIT = "this commit could skip records"
NOT_BEGUN = "needs an earlier pyramid_begin"
NOT_STORED = "not store"


def key_of(number):
    return f"customer-{number % 12}"


@dataclass(frozen=True)
class Mistake:
    path: str
    error: str
    # Otherwise, it fails only at BAD_ORDER.
    fails_all_records: bool = False

    @property
    def claims_success(self):
        return self.error == NOT_STORED


@dataclass(frozen=True)
class Subscription:
    mistake: Mistake
    shards: int
    # Whether its first push, which has no records, goes to the broken version.
    is_new: bool = False

    @property
    def name(self):
        return f"{self.mistake.path}-{self.shards}{'-new' * self.is_new}"

    def shard_of(self, number):
        index = sha256(key_of(number).encode()).digest()[0] % self.shards
        return f"orders#{index}/{self.shards}" if self.shards > 1 else "orders"


@dataclass
class Observation:
    """The status of a subscription, and what the database contained just afterwards."""

    status: dict
    # Both have the names of shards as keys.
    offsets: dict
    first_missing: dict


class Pod:
    """An application with a standalone pusher."""

    def __init__(self, test, name, command, version, subscriptions):
        self.test = test
        self.name = name
        self.command = command
        self.subscriptions = subscriptions
        self.port, self.ops_port = next(PORTS), next(PORTS)
        self.start_application(version)
        self.start_pusher()

    def start_application(self, version):
        # Prisma's adapter has installed node-postgres.
        environment = self.test.db.environment(PATH=f"{TOOLS}/nodejs:{os.environ['PATH']}", NODE_PATH=f"{TOOLS}/prisma/node_modules")
        self.application = self.test.start(*self.command, str(self.port), version, env=environment)

    def start_pusher(self):
        targets = ",".join(f"{it.name}=http://127.0.0.1:{self.port}/{it.mistake.path}" for it in self.subscriptions)
        self.pusher = self.test.start(
            "pyramid-pusher", f"--writer={HOST}:7400", "--tls=.pyramid/tls/pusher", f"--pod-name={self.name}",
            f"--subscriptions={targets}", f"--store-dir={self.test.directory}/.pyramid/objects", "--local-listen=127.0.0.1:0",
            f"--ops-listen=127.0.0.1:{self.ops_port}", env=os.environ | {"PYRAMID_READINESS": "Handler"})

    def stop_pusher(self):
        self.pusher.terminate()
        self.pusher.wait()

    def deploy(self, version):
        kill(self.application)
        self.start_application(version)

    def wait_readiness(self, status, reason=""):
        def has_readiness():
            try:
                response = self.test.api.get(f"http://127.0.0.1:{self.ops_port}/readyz")
            except httpx.ConnectError:
                return False
            return response.status_code == status and reason in response.text

        self.test.until(f"/readyz of {self.name} returns {status} {reason}", has_readiness)


class Scenario(Project):
    poll_seconds = 1

    def setUp(self):
        super().setUp()
        self.stream = Stream(self)
        self.subscriptions = []
        self.order_count = 0

    def migrate(self):
        self.db.migrate()
        self.db.query(TABLE)

    def subscribe(self, mistakes, is_new=False):
        added = [Subscription(mistake, shards, is_new) for mistake in mistakes for shards in SHARD_COUNTS]
        for it in added:
            self.pyramid("sub", "apply", it.name, "--stream=orders", "--attach=pusher", "--mode=Exclusive", f"--shards={it.shards}")
        self.subscriptions += added
        return added

    def append_orders(self):
        """The number of an order is its offset."""
        numbers = range(self.order_count, self.order_count + ORDERS_PER_APPEND)
        orders = [{"number": number, "coupon": "welcome" if number in [0, BAD_ORDER] else None} for number in numbers]
        self.stream.append({"key": key_of(order["number"]), "value": json.dumps(order)} for order in orders)
        self.order_count = numbers.stop

    def statuses(self):
        return {it["name"]: it for it in map(json.loads, self.pyramid("sub", "status", "--output=json").splitlines())}

    def observe(self):
        """Checks what must hold at every moment, and returns an Observation for each subscription."""
        statuses = self.statuses()
        with self.db.connect() as db:
            db.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
            rows = db.execute("SELECT subscription, number FROM orders ORDER BY id").fetchall()
            positions = db.execute("SELECT name, split_part(position, ':', 3)::bigint FROM pyramid_positions").fetchall()

        observations = {}
        for it in self.subscriptions:
            stored = [number for name, number in rows if name == it.name]
            offsets = {name.split(":")[1]: offset for name, offset in positions if name.startswith(f"{it.name}:") and offset < SPLIT_MARKER}
            passed = [number for number in range(self.order_count) if number < offsets.get(it.shard_of(number), 0)]
            self.assertEqual(sorted(stored, key=it.shard_of), sorted(passed, key=it.shard_of), f"{it.name}: the rows differ from {offsets}")
            first_missing = {it.shard_of(number): number for number in reversed(range(self.order_count)) if number not in stored}
            # A false claim is believed until the next push or position check.
            if first_missing and not it.mistake.claims_success:
                self.assertNotEqual(statuses[it.name]["state"], "CAUGHT_UP", it.name)
            observations[it] = Observation(statuses[it.name], offsets, first_missing)
        return observations

    def eventually(self, check):
        """Waits until all subscriptions pass a check at the same time."""
        failures = {}

        def all_pass():
            failures.clear()
            for subscription, observation in self.observe().items():
                try:
                    check(subscription, observation)
                except AssertionError as error:
                    failures[subscription.name] = f"{error}\n{observation}"
            return not failures

        try:
            self.until(f"all subscriptions pass {check.__name__}", all_pass)
        except AssertionError as error:
            for name, failure in failures.items():
                error.add_note(f"{name}: {failure}")
            raise

    def is_exact(self, subscription, observation):
        self.assertEqual((observation.first_missing, observation.status["state"]), ({}, "CAUGHT_UP"))

    def is_failing(self, subscription, observation):
        status = observation.status
        self.assertIn(status["state"], ["RETRYING", "HALTED"])
        self.assertIn(subscription.mistake.error, " ".join(row["message"] for row in status["streams"]))
        self.assert_lag(status, observation, observation.first_missing)

    def assert_lag(self, status, observation, shards):
        """A lag may leave out the records of other shards between the position and the first missing record."""
        position = min(observation.offsets.get(shard, 0) for shard in shards)
        first_missing = min(observation.first_missing[shard] for shard in shards)
        self.assertIn(status["lag_records"], range(self.order_count - first_missing, self.order_count - position + 1))

    def is_failing_at_its_record(self, subscription, observation):
        """Each shard has got as far as its handler allows, and names the record at which it stands."""
        first_missing = observation.first_missing
        if subscription.mistake.fails_all_records:
            self.assertEqual(len(first_missing), subscription.shards)
        else:
            self.assertEqual(first_missing, {subscription.shard_of(BAD_ORDER): BAD_ORDER})
        self.is_failing(subscription, observation)
        if subscription.is_new:
            return  # It has no position yet, so it was offered no record.
        rows = {row["cursor"]: row for row in observation.status["streams"] if row["state"] != "STANDBY"}
        for shard, number in first_missing.items():
            row = rows.get(shard, {})
            self.assertEqual(row.get("state"), "RETRYING")
            self.assert_lag(row, observation, [shard])
            # A handler can also fail the push without records that moves a shard up to its record.
            self.assertRegex(row["message"], f"^(record at|move to) offset {number}:")


class Bugs(Scenario):
    def check(self, command, *mistakes):
        self.migrate()
        pods = [Pod(self, "old", command, "correct", self.subscribe(mistakes))]
        self.append_orders()
        self.eventually(self.is_exact)

        pods[0].deploy("broken")
        if fatal := [it for it in mistakes if it.fails_all_records]:
            pods.append(Pod(self, "new", command, "broken", self.subscribe(fatal, is_new=True)))
        self.append_orders()
        self.eventually(self.is_failing_at_its_record)
        self.append_orders()
        self.eventually(self.is_failing_at_its_record)

        for pod in pods:
            pod.deploy("correct")
        self.eventually(self.is_exact)

    def test_django(self):
        self.check(DJANGO,
                   Mistake("returns-503", EARLY_COMMIT),
                   Mistake("returns-422", EARLY_COMMIT),
                   Mistake("atomic-request-returns-500", EARLY_COMMIT),
                   Mistake("catches-duplicate", "An error occurred in the current transaction"),
                   Mistake("forgets-finish", EARLY_COMMIT, fails_all_records=True))

    def test_sqlalchemy(self):
        self.check(SQLALCHEMY,
                   Mistake("rolls-back-and-continues", NOT_BEGUN),
                   Mistake("commits-each-record", EARLY_COMMIT, fails_all_records=True),
                   Mistake("catches-everything", "acknowledges nothing"),
                   Mistake("ignores-failed-commit", NOT_STORED),
                   Mistake("forgets-commit", NOT_STORED, fails_all_records=True))

    def test_node(self):
        self.check(NODE,
                   Mistake("catches-duplicate", "transaction is aborted"),
                   Mistake("forgets-await", "transaction is aborted"),
                   Mistake("responds-before-commit", NOT_STORED))


class IgnoredResult(Scenario):
    def test_repeated_push_cannot_write(self):
        self.migrate()
        pod = Pod(self, "pod", PSYCOPG, "broken", self.subscribe([Mistake("ignores-begin", "read-only transaction")]))
        self.append_orders()

        def repeats_applied_records(subscription, observation):
            self.assertEqual(observation.first_missing, {})
            rows = observation.status["streams"]
            self.assertIn("RETRYING", [row["state"] for row in rows if subscription.mistake.error in row["message"]])

        self.eventually(repeats_applied_records)
        self.append_orders()
        pod.deploy("correct")
        self.eventually(self.is_exact)


class FailedProbes(Scenario):
    def test_handler_that_never_finishes_stores_nothing(self):
        self.migrate()
        pod = Pod(self, "pod", DJANGO, "correct", self.subscribe([Mistake("never-finishes", "pyramid_finish()")]))
        self.append_orders()
        self.eventually(self.is_exact)
        stored = positions_of(self.db)

        pod.deploy("broken")
        self.append_orders()
        self.eventually(self.is_failing)
        self.assertEqual(positions_of(self.db), stored)
        pod.deploy("correct")
        self.eventually(self.is_exact)

    def test_autocommit_fails_every_push_and_probe(self):
        mistake = Mistake("autocommit", "autocommit", fails_all_records=True)
        self.migrate()
        pods = [Pod(self, "old", DJANGO, "correct", self.subscribe([mistake]))]
        self.append_orders()
        self.eventually(self.is_exact)
        stored = positions_of(self.db)

        pods[0].deploy("broken")
        pods.append(Pod(self, "new", DJANGO, "broken", self.subscribe([mistake], is_new=True)))
        self.append_orders()
        self.eventually(self.is_failing)
        # A Pod is ready once its handler has responded to a push without records.
        pods[1].wait_readiness(503, "the application responds with an error")
        probe = {"Pyramid-Ticket": ticket("probe", "7:0:1", {"probe": "7:0:1"})}
        response = self.api.post(f"http://127.0.0.1:{pods[1].port}/autocommit", json={"records": []}, headers=probe)
        self.assertIn(NOT_BEGUN, response.text)
        self.assertEqual(positions_of(self.db), stored)

        for pod in pods:
            pod.deploy("correct")
        self.eventually(self.is_exact)


class SharedConnection(Scenario):
    # A handler that reconnects can recover before the next look at the status.
    poll_seconds = 0.25

    def check(self, command, *mistakes):
        self.migrate()
        pod = Pod(self, "pod", command, "correct", self.subscribe(mistakes))
        self.append_orders()
        self.eventually(self.is_exact)

        pod.deploy("broken")
        # Without shards, pushes rarely overlap, so those subscriptions may also stay exact.
        unnoticed = {it for it in self.subscriptions if it.shards > 1}

        def all_have_failed():
            self.append_orders()
            for it, observation in self.observe().items():
                if any(row["state"] == "RETRYING" and it.mistake.error in row["message"] for row in observation.status["streams"]):
                    unnoticed.discard(it)
            return not unnoticed and self.order_count >= SHARED_CONNECTION_ORDERS

        self.until("each subscription with shards shows its error", all_have_failed)
        self.assertIn("two pushes share one transaction", self.logged())

        pod.deploy("correct")
        self.eventually(self.is_exact)

    def test_psycopg(self):
        self.check(PSYCOPG,
                   Mistake("shares-connection", "the connection is"),
                   Mistake("shares-and-reconnects", "the connection is"))

    def test_node(self):
        self.check(NODE, Mistake("shares-client", "not queryable"))


class DroppedTable(Scenario):
    def test_repair_after_alembic_applies_nothing_twice(self):
        self.set_up_alembic()
        self.shell("alembic revision --autogenerate")
        self.db.query(TABLE)
        pod = Pod(self, "pod", SQLALCHEMY, "correct", self.subscribe([Mistake("dropped-table", "does not exist")]))
        self.append_orders()
        self.eventually(self.is_exact)
        backup = self.db.dump()
        self.append_orders()
        self.eventually(self.is_exact)

        # The outbox's functions stop the generated migration, until the user follows PostgreSQL's hint.
        self.assertRaisesRegex(RuntimeError, "other objects depend on it", self.shell, "alembic upgrade head")
        self.edit("migrations/versions/*_.py", r"op\.drop_table\('(\w+)'\)", r"op.execute('DROP TABLE \1 CASCADE')")
        self.shell("alembic upgrade head")
        self.assertRaisesRegex(RuntimeError, "Recover from a dropped table", self.db.migrate)
        self.append_orders()

        def is_retrying(status):
            has_error = any("pyramid_positions" in row["message"] for row in status["streams"])
            return has_error and (status["state"], status["lag_records"]) == ("RETRYING", ORDERS_PER_APPEND)

        self.until("the status names the table", lambda: all(map(is_retrying, self.statuses().values())))
        self.assertEqual(self.db.value("SELECT count(*) FROM orders"), 2 * ORDERS_PER_APPEND * len(self.subscriptions))

        kill(pod.application)
        self.db.run_script(backup)
        pod.start_application("correct")
        self.eventually(self.is_exact)


class BrokenPod(Scenario):
    def start_beside_a_good_pod(self, mistake):
        self.migrate()
        subscriptions = self.subscribe([mistake])
        self.good = Pod(self, "good", NODE, "correct", subscriptions)
        self.append_orders()
        self.eventually(self.is_exact)
        self.broken = Pod(self, "broken", NODE, "broken", subscriptions)

    def check_delivery(self, is_failing):
        self.append_orders()
        self.eventually(self.is_exact)

        # Only this makes sure that the broken Pod also gets the stream without shards.
        self.good.stop_pusher()
        self.append_orders()
        self.eventually(is_failing)
        self.good.start_pusher()
        self.eventually(self.is_exact)

    def check_fix(self):
        self.broken.deploy("correct")
        self.broken.wait_readiness(200)
        self.good.stop_pusher()
        self.append_orders()
        self.eventually(self.is_exact)

    def test_pod_that_fails_requests_stays_unready(self):
        self.start_beside_a_good_pod(Mistake("fails-requests", "a setting is missing", fails_all_records=True))
        self.good.wait_readiness(200)
        self.check_delivery(self.is_failing)
        self.broken.wait_readiness(503, "the application responds with an error")
        self.check_fix()

    def test_pod_that_fails_records_loses_its_shards(self):
        def has_shards():
            return any(row["pod"] == "broken" and row["state"] == "WAITING" for it in self.statuses().values() for row in it["streams"])

        self.start_beside_a_good_pod(Mistake("fails-records", "voucher", fails_all_records=True))
        self.broken.wait_readiness(200)
        self.until("the broken Pod has shards", has_shards)
        self.check_delivery(self.is_failing_at_its_record)
        self.check_fix()
