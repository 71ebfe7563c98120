"""Runs real pushers through random failovers of the database and recoveries of the Writer.

A proxy holds each call of a pusher, so that events also happen between any two calls. A seed fixes
the random numbers, but not the order in which the pushers call.
"""

import itertools
import json
import queue
import random
import re
import socket
import struct
import threading
from contextlib import nullcontext, suppress
from dataclasses import dataclass

from fixtures import HOST, PORTS, PgBouncer, PostgreSQLDatabase
from outbox import BELOW_BOUND, OutboxTest

SEEDS = 40
PUSHERS = 3
PROTOCOL_VERSION = 3 << 16
SSL_REQUEST = struct.pack("!I", 80877103)


def read_exactly(reader, length):
    data = reader.read(length)
    if len(data) < length:
        raise ConnectionError("the connection has ended")
    return data


def read_packet(reader):
    """Returns the body of a packet of PostgreSQL's protocol, whose length includes itself."""
    return read_exactly(reader, int.from_bytes(read_exactly(reader, 4)) - 4)


def packet(body):
    return struct.pack("!I", len(body) + 4) + body


def read_messages(reader, last_types):
    """Returns all messages up to one that has one of these types."""
    messages = b""
    while True:
        message_type = read_exactly(reader, 1)
        messages += message_type + packet(read_packet(reader))
        if message_type in last_types:
            return messages


class Backend:
    """A database behind PgBouncer: `sql` is for the test, and `call` for the requests of pushers."""

    def __init__(self, test, pooler, db):
        self.db = db
        self.sql = test.enterContext(db.connect())
        self.socket = test.enterContext(socket.create_connection((HOST, pooler.port)))
        self.reader = self.socket.makefile("rb")
        self.greeting = self.call(packet(struct.pack("!I", PROTOCOL_VERSION) + f"user\0app\0database\0{db.name}\0\0".encode()))

    def call(self, request):
        self.socket.sendall(request)
        return read_messages(self.reader, b"Z")


@dataclass(eq=False)
class Client:
    socket: socket.socket
    backend: Backend | None = None


class Proxy:
    """Accepts connections, and queues each call with its client. A call ends with Query or Sync."""

    def __init__(self, test, greeting):
        port = next(PORTS)
        self.url = f"postgresql://app@{HOST}:{port}/shop?sslmode=disable"
        self.greeting = greeting
        self.calls = queue.Queue()
        self.listener = test.enterContext(socket.create_server((HOST, port)))
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        with suppress(OSError):
            while True:
                threading.Thread(target=self.receive, args=[Client(self.listener.accept()[0])], daemon=True).start()

    def receive(self, client):
        with suppress(OSError), client.socket, client.socket.makefile("rb") as reader:
            while read_packet(reader) == SSL_REQUEST:
                client.socket.sendall(b"N")
            client.socket.sendall(self.greeting)
            while True:
                self.calls.put((client, read_messages(reader, b"QS")))


class Simulation:
    """A failover replaces the tables of the other database with an earlier state. The old primary stays reachable.

    Transactions commit late, and with every second seed, a snapshot from the start keeps all deleted rows.
    """

    TABLES = ["pyramid_outbox", *(f"pyramid_outbox_{it}" for it in ["queue", "batches", "streams", "lost", "settings"])]
    CALLS_PER_ROUND = 4

    def __init__(self, test, seed):
        pooler = PgBouncer(test, test.server)
        self.test = test
        self.databases = [Backend(test, pooler, it) for it in [test.db, test.create_database("standby")]]
        self.proxy = Proxy(test, self.primary.greeting)
        self.random = random.Random(seed)
        self.values = itertools.count()
        self.held_calls = 0
        # The values that each client has fetched and may still be appending.
        self.in_flight = {}
        self.is_calm = False
        self.snapshots = []
        # The transaction that has published, but not committed, by key.
        self.open_transactions = {}
        self.primary.sql.execute("SELECT pyramid_outbox_draw_identity()")
        for it in self.databases * (seed % 2):
            test.enterContext(it.db.connect()).execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SELECT 1")
        self.replicate()
        self.fail_over()
        test.archive()
        for _ in range(PUSHERS):
            test.start_pusher(url=self.proxy.url)

    @property
    def primary(self):
        return self.databases[0]

    def step(self):
        weights = {self.insert: 6, self.run_round: 10, self.replicate: 3, self.fail_over: 2,
                   self.test.archive: 2, self.test.recover_writer: 1, self.append_other: 1, self.allow: 2}
        self.random.choices(list(weights), weights.values())[0]()

    def happens(self, probability):
        return not self.is_calm and self.random.random() < probability

    def run_round(self):
        for _ in range(self.CALLS_PER_ROUND if self.held_calls < PUSHERS else 0):
            self.serve_call()

    def serve_call(self):
        client, request = self.proxy.calls.get(timeout=self.test.deadline_seconds)
        if self.is_calm or not client.backend or b"pyramid_outbox_poll" in request:
            client.backend = self.databases[self.happens(0.2)]
        self.held_calls += 1
        while self.happens(0.08):
            self.step()
        response = client.backend.call(request)
        while self.happens(0.08):
            self.step()
        self.held_calls -= 1
        if b"pyramid_outbox_next_batch" in request:
            self.in_flight[client] = {bytes.fromhex(it.decode()).decode() for it in re.findall(rb" (6[123](?:3\d){4})(?![0-9a-f])", response)}
        # The pusher may have given up the connection.
        with suppress(OSError):
            if self.happens(0.05):
                client.socket.shutdown(socket.SHUT_RDWR)
            client.socket.sendall(response)
        # The pusher may be in the middle of an append.
        if self.happens(0.02):
            self.test.pushers.pop(self.random.randrange(PUSHERS)).kill()
            self.test.start_pusher(url=self.proxy.url)

    def calm_down(self):
        def serve():
            with suppress(OSError, ValueError):
                while True:
                    self.serve_call()
                    self.allow()

        self.is_calm = True
        threading.Thread(target=serve, daemon=True).start()

    def insert(self):
        """Publishes a row after the key's previous row has committed. Its id is drawn at once, but may commit late."""
        key = self.random.choice("abc")
        self.commit(key)
        connection = self.open_transactions[key] = self.primary.db.connect(autocommit=False)
        connection.execute("SET CONSTRAINTS ALL IMMEDIATE")
        connection.execute("SELECT pyramid_publish('orders', %s::text, %s::text)", [key, f"{key}{next(self.values):04}"])
        if self.random.random() < 0.7:
            self.commit(key)

    def commit(self, *keys):
        for key in keys:
            with self.open_transactions.pop(key, nullcontext()):
                pass

    def replicate(self):
        tables = {it: self.primary.sql.execute(f"SELECT json_agg(t)::text FROM {it} t").fetchone() for it in self.TABLES}
        self.snapshots.append((tables, self.primary.sql.execute("SELECT last_value FROM pyramid_outbox_id_seq").fetchone()))

    def fail_over(self):
        self.commit(*"abc")
        del self.snapshots[max(1, len(self.snapshots) - self.random.randrange(4)):]
        self.databases.reverse()
        tables, last_id = self.snapshots[-1]
        with self.primary.sql.transaction():
            for table, rows in tables.items():
                self.primary.sql.execute(f"DELETE FROM {table}")
                self.primary.sql.execute(f"INSERT INTO {table} SELECT * FROM json_populate_recordset(NULL::{table}, %s)", rows)
            # A promoted server is another run of a server, and uses the lost ids again.
            self.primary.sql.execute("UPDATE pyramid_outbox_streams SET server = NULL")
            self.primary.sql.execute("SELECT setval('pyramid_outbox_id_seq', %s)", last_id)

    def allow(self):
        """Follows the remedy for a second database, as which the old primary shows up."""
        self.primary.sql.execute("SELECT pyramid_outbox_allow(stream, target) FROM pyramid_outbox_streams WHERE other_server IS NOT NULL")

    def append_other(self):
        """Appends the record of another producer, which may have copied the headers of an earlier one."""
        record = {"value": "other", "headers": self.random.choice([{"headers": []}, *self.test.records("orders")])["headers"]}
        self.test.api.post("/streams/orders/records", content=json.dumps(record),
                           headers={"Content-Type": "application/vnd.pyramid.records+jsonl"}).raise_for_status()

    def appended(self):
        return [it["value"] for it in self.test.records("orders") if it["value"] != "other"]


class RandomFailovers(OutboxTest):
    def check(self, seed):
        """Each surviving row is appended once, and in the order of its key."""
        simulation = Simulation(self, seed)
        for _ in range(60):
            simulation.step()
        simulation.commit(*"abc")
        before = simulation.appended()
        in_flight = set().union(*simulation.in_flight.values())
        primary = simulation.primary.sql
        rows = [value.decode() for (value,) in primary.execute("SELECT value FROM pyramid_outbox ORDER BY value")]
        simulation.calm_down()
        self.wait_sent(db=PostgreSQLDatabase(self.server, primary.info.dbname))
        for pusher in self.pushers:
            pusher.wait_idle()

        # Only an append that was in flight may have added rows that the primary lacks.
        appended = simulation.appended()
        self.assertCountEqual(appended, {*before, *rows, *in_flight.intersection(appended)})
        surviving = [it for it in appended if it in rows]
        self.assertEqual(sorted(surviving, key=lambda value: value[0]), rows)
        self.assertEqual([it for pusher in self.pushers for it in pusher.events(BELOW_BOUND)], [])


# Each seed is a test of its own, because it mostly waits for recoveries.
for number in range(SEEDS):
    setattr(RandomFailovers, f"test_seed_{number:02}", lambda self, seed=number: self.check(seed))
