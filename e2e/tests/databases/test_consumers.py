"""Runs every sample and database recipe, unchanged, in two Pods with shards and under faults.

Each fault proves that it has happened, and ends by comparing all tables with the stream.
"""

import json
import re
import sys
import time
from contextlib import closing, contextmanager

import consumers
from deployment import Deployment, Stream, kill
from fixtures import CHANGE_GUIDE, MySQL, PgBouncer, PostgreSQL, SQLiteDatabase, TestCase, positions_of
from gates import LONG_WAITERS_MAX, install_gate
from harness import RECIPES, ROOT


class Scenario(TestCase):
    poll_seconds = 0.5

    def deploy(self, consumer, server, pooler=None):
        self.consumer = consumer
        self.server = server
        self.db = server.create_database()
        consumer.migrate(self.db)
        self.stream = Stream(self, consumer.allows_binary_keys)
        self.deployment = Deployment(self, self.stream, consumer, self.db, pooler=pooler)
        self.gate = install_gate(self.db, consumer.table)

    def deliver_orders(self):
        self.stream.append_orders()
        self.deployment.assert_exact()

    def locked_cursors(self):
        return positions_of(self.db).keys() - positions_of(self.db, "FOR UPDATE SKIP LOCKED").keys()

    def busiest_pod(self):
        """Returns the Pod with the most shards, and their cursors."""
        return max(self.deployment.assignments().items(), key=lambda assignment: len(assignment[1]))

    @contextmanager
    def open_pushes(self):
        """Holds one push of each shard, after it has locked its position and before it stores its records."""
        with self.gate.hold_records():
            self.stream.append_orders()
            self.until("every shard has an open push", lambda: len(self.gate.held_sessions()) == self.consumer.shards)
            yield

    def slow_first_push(self):
        """One Pod finds no position, and stalls until the other has got as far as it can."""
        def has_rival():
            return len(self.gate.held_sessions()) > 1 or self.gate.waiting_transactions() or self.deployment.has_caught_up()

        slow, rival = self.deployment.pods
        # In this mode, both Pods also compete for every later push.
        self.deployment.subscribe("Broadcast")
        self.stream.append_orders()
        with self.gate.hold_first_push():
            slow.start_pusher(self.deployment.subscription)
            self.until("the first push is open", self.gate.held_sessions)
            self.assertEqual(positions_of(self.db), {})
            rival.start_pusher(self.deployment.subscription)
            self.until("the other Pod has sent its first push", has_rival)
        self.deliver_orders()

    def competing_pushes(self):
        with self.open_pushes():
            self.until("the other Pod pushes the same records", self.gate.waiting_transactions)
        self.deployment.assert_exact()

    def spread_shards(self):
        half = self.consumer.shards // 2
        self.deployment.subscribe("Exclusive")
        self.until("the shards are spread evenly",
                   lambda: sorted(map(len, self.deployment.assignments().values())) == [half, self.consumer.shards - half])

    def silent_node(self):
        """A node goes silent while it holds the locks of its shards, and later returns with its old pushes.

        The delay is limited in pushes instead of seconds: no more may wait than fit into one timeout.
        That also limits the connections that they use.
        """
        with self.open_pushes():
            pod, cursors = self.busiest_pod()
            pod.node.silence()
            start = time.monotonic()
        self.until("only the silent node holds locks", lambda: cursors and self.locked_cursors() == cursors)

        samples = []

        def has_recovered():
            samples.append(self.gate.waiting_transactions())
            self.assertLessEqual(len(set().union(*samples)), len(cursors) * self.gate.waits_per_timeout_max,
                                 "the silent node has kept a lock for more than one timeout")
            return self.deployment.has_caught_up()

        self.until("the other Pod has taken over", has_recovered)
        print(f"    silent node: delay {time.monotonic() - start:.1f} s, locked shards {len(cursors)}, "
              f"waiting connections {max(map(len, samples))}")
        self.assertEqual(self.gate.waiting_transactions(), set())
        self.deployment.assert_exact()
        pod.node.reconnect()
        self.spread_shards()
        self.deliver_orders()

    def kills(self):
        with self.open_pushes():
            for session in self.gate.held_sessions():
                self.gate.terminate(session)
        self.deployment.assert_exact()

        with self.open_pushes():
            pod, _ = self.busiest_pod()
            kill(pod.pusher)
        pod.start_pusher(self.deployment.subscription)
        self.deployment.assert_exact()

        with self.open_pushes():
            pod, _ = self.busiest_pod()
            kill(pod.application)
        pod.start_application()
        pod.wait_listening()
        self.deployment.assert_exact()

    def rejection(self):
        """A push has an invalid record between valid ones."""
        with self.open_pushes():
            self.stream.append_orders()
            self.stream.append_invalid_order()
            self.stream.append_orders()
        self.deployment.assert_exact()
        headers = [header for record in self.records("orders-parked") for header in record["headers"]]
        parked = {header["value"] for header in headers if header["name"] == "parked-position"}
        self.assertEqual(parked, set(self.stream.rejected_positions))

    def failover(self):
        """The server vanishes without closing the Pods' connections, and its standby lacks accepted pushes.

        Returns the number of those connections. PgBouncer's own are closed.
        """
        standby = self.server.lagging_standby()
        # A standby that lacks this commit also lacks all later ones.
        self.db.query("CREATE TABLE witness (id integer)")
        self.deliver_orders()
        with self.open_pushes():
            silent_connections = sum(pod.node.silence_connections(self.server.port) for pod in self.deployment.pods)
            self.server.fail_over(standby)
        start = time.monotonic()
        self.assertEqual(self.db.query("SELECT 1 FROM information_schema.tables WHERE table_name = 'witness'"), [])
        self.deployment.assert_exact()
        print(f"    failover: delay {time.monotonic() - start:.1f} s, silent connections {silent_connections}")
        return silent_connections

    @contextmanager
    def change_by_hand(self):
        """Follows the procedure of the guide. The block is its step 4."""
        guide = (ROOT / CHANGE_GUIDE).read_text()
        self.deployment.sub("pause")
        self.deployment.stop()
        self.db.run_script(re.search(f"(?i)- {self.db.dialect}: `(.*)`", guide)[1])
        yield
        self.deployment.start_applications()
        self.deployment.start_pushers()
        self.deployment.sub("resume")

    def restore(self):
        with self.open_pushes():
            backup = self.db.dump()
            old_rows = self.consumer.actual(self.db)
        self.deliver_orders()
        with self.change_by_hand():
            self.db.run_script(backup)
            self.assertEqual(self.consumer.actual(self.db), old_rows)
            self.assertFalse(self.deployment.has_caught_up())
        self.deployment.assert_exact()

    def rename_subscription(self):
        with self.change_by_hand():
            self.rename(self.db, "billing:", "invoicing:")
            self.deployment.subscription = "invoicing"
            self.assertTrue(self.deployment.has_caught_up())
            self.deployment.subscribe("Exclusive")
        self.deliver_orders()


class EveryConsumer:
    """The consumers for PostgreSQL. A subclass has the scenario."""

    def test_python(self):
        self.check(consumers.PYTHON)

    def test_go(self):
        self.check(consumers.GO)

    def test_typescript(self):
        self.check(consumers.TYPESCRIPT)

    def test_java(self):
        self.check(consumers.JAVA)

    def test_projection(self):
        self.check(consumers.PROJECTION)

    def test_parallel(self):
        self.check(consumers.PARALLEL)

    def test_parked(self):
        self.check(consumers.PARKED)

    def test_bank(self):
        self.check(consumers.BANK)


class AllFaults(EveryConsumer, Scenario):
    def check(self, consumer, server=PostgreSQL):
        self.deploy(consumer, server(self))
        self.slow_first_push()
        self.competing_pushes()
        self.spread_shards()
        self.silent_node()
        self.kills()
        if consumer is not consumers.BANK:  # The bank reads only its own events, and rejects none.
            self.rejection()
        silent_connections = self.failover()
        self.assertGreaterEqual(silent_connections, consumer.shards)
        self.restore()
        self.rename_subscription()

    def test_mysql(self):
        self.check(consumers.PROJECTION_MYSQL, MySQL)


class BehindPgBouncer(EveryConsumer, Scenario):
    def check(self, consumer):
        server = PostgreSQL(self)
        self.deploy(consumer, server, PgBouncer(self, server))
        self.slow_first_push()
        self.competing_pushes()
        self.spread_shards()
        self.silent_node()
        self.failover()


class ManyShards(Scenario):
    def test_locked_shards_leave_the_pool_to_the_others(self):
        """Half of 64 shards are locked, as by lost nodes, and the remaining Pod has 16 connections."""
        consumer = consumers.Sample(*consumers.GO.command)
        consumer.shards = 64
        self.deploy(consumer, PostgreSQL(self))
        self.deployment.subscribe("Exclusive")
        kill(self.deployment.pods.pop().application)
        # No push times out, which would free its connection.
        self.deployment.pods[0].start_pusher(self.deployment.subscription, "--push-timeout=1h")
        self.deliver_orders()

        shards = [f"billing:orders#{index}/{consumer.shards}" for index in range(consumer.shards)]
        locked = set(shards[::2])
        healthy = set(shards[1::2])
        silent = self.enterContext(closing(self.db.connect(autocommit=False)))
        # One session stands for all lost nodes, so it calls the parts of pyramid_begin.
        silent.execute("SELECT pyramid_limit_transaction(3600000)")
        for cursor in locked:
            silent.execute("SELECT pyramid_store_positions(%s, %s, %s)", [cursor, self.stream.end, json.dumps({cursor: "lost"})])

        def caught_up_cursors():
            return {cursor for cursor, position in positions_of(self.db).items() if position == self.stream.end}

        for _ in range(3):
            self.stream.append_orders()
            start = time.monotonic()
            self.until("the healthy shards advance", lambda: caught_up_cursors() == healthy)
            print(f"    healthy shards: delay {time.monotonic() - start:.1f} s")
            self.until("only a few pushes wait", lambda: len(self.gate.waiting_transactions()) == LONG_WAITERS_MAX)
        self.assertEqual(self.locked_cursors(), locked)

        # The locks expire after the default timeout, by when the pusher's backoff is at its maximum.
        silent.execute("SELECT pyramid_limit_transaction(30000)")
        start = time.monotonic()
        self.deployment.assert_exact()
        print(f"    locked shards: delay {time.monotonic() - start:.1f} s")


class SharedDatabase(TestCase):
    def check(self, db, subscriptions):
        db.migrate()
        stream = Stream(self)
        deployments = [Deployment(self, stream, consumer, db, name) for name, consumer in subscriptions.items()]
        for deployment in deployments:
            deployment.subscribe("Broadcast")
            deployment.start_pushers()
            stream.append_orders()
            deployment.assert_exact()
        for pod in [pod for deployment in deployments for pod in deployment.pods]:
            stream.append_orders()
            kill(pod.application)
            pod.start_application()
            pod.wait_listening()
        for deployment in deployments:
            deployment.assert_exact()

    def test_two_recipes_each_get_every_record(self):
        self.check(PostgreSQL(self).create_database(), {"totals": consumers.PROJECTION, "invoices": consumers.PARALLEL})

    def test_two_pods_share_a_file_of_sqlite(self):
        self.check(SQLiteDatabase(self.directory / "consumer.db"), {"billing": consumers.SQLITE})


class PlantedBugs(Scenario):
    """Shows that each fault exposes the mistake that it is meant for."""

    def start_delivery(self):
        self.deployment.subscribe("Exclusive")
        self.deployment.start_pushers()
        self.spread_shards()

    def test_slow_first_push_exposes_select_for_update(self):
        self.deploy(consumers.PROJECTION, PostgreSQL(self))
        self.db.query("""
            CREATE OR REPLACE FUNCTION pyramid_store_positions(cursor text, base text, positions jsonb, OUT matched boolean, OUT stored text)
            LANGUAGE plpgsql AS $$ BEGIN
                SELECT position INTO stored FROM pyramid_positions WHERE name = cursor FOR UPDATE;
                matched := stored IS NOT DISTINCT FROM base;
                INSERT INTO pyramid_positions SELECT * FROM jsonb_each_text(positions) WHERE matched
                ON CONFLICT (name) DO UPDATE SET position = excluded.position;
            END $$""")
        with self.assertRaisesRegex(AssertionError, "the tables differ"):
            self.slow_first_push()
            self.until("the slow Pod has reset the shards", self.deliver_orders)

    def test_silent_node_exposes_a_missing_limit(self):
        self.deploy(consumers.PROJECTION, PostgreSQL(self))
        self.db.query("""
            ALTER FUNCTION pyramid_limit_transaction RENAME TO limit_transaction;
            CREATE FUNCTION pyramid_limit_transaction(bigint) RETURNS void LANGUAGE sql AS 'SELECT limit_transaction(3600000)'""")
        self.start_delivery()
        self.assertRaisesRegex(AssertionError, "kept a lock", self.silent_node)

    def test_kills_expose_an_early_commit(self):
        # The database cannot refuse this commit, because the handler claims to have finished.
        source = (RECIPES / "projection.py").read_text()
        right = 'apply_records(db, push["records"])'
        wrong = f"[response] = db.execute('SELECT pyramid_finish(); COMMIT').fetchone(); {right}; return response"
        self.assertEqual(source.count(right), 1)
        (self.directory / "bug.py").write_text(source.replace(right, wrong))
        self.deploy(consumers.Projection(sys.executable, "bug.py"), PostgreSQL(self))
        self.start_delivery()
        self.assertRaisesRegex(AssertionError, "the tables differ", self.kills)
