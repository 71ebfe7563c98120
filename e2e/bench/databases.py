"""The systems that copy from one PostgreSQL to another: Pyramid's outbox, and Debezium with Kafka.

load/databases.go has the transactions and the projection, which are the same for both.
"""

import json
import signal
import time
import urllib.request
from contextlib import contextmanager
from glob import glob

from comparison import (ARCHIVE_SECONDS_MAX, COMMITTED, COMPILING, DRAIN_TIMEOUT, MANY_PRODUCERS, MEMORY, MIB, RATE,
                        SERVER_CPU, Contestant, PyramidWithPushers, RateSearch, highest_rate, wait_until)
from peers import COMPILING_CORES_MAX, JVM_OPTIONS, Kafka
from postgresql import postgresql
from systems import START_TIMEOUT, WORKLOAD_TIMEOUT, Program, free_port

# The pusher deletes each row some seconds after sending it, so only a long load pays for most of its deletions.
SEARCH = RateSearch(rates=(500, 20_000), factors=(0.93, 0.85, 0.77, 0.7, 0.6, 0.45, 0.25), share=3)
# This is Debezium's default for `poll.interval.ms`. A record can wait for it twice: in the WAL, and in Debezium's queue.
DEFAULT_POLL_SECONDS = 0.5
# A lead-in is repeated at most this often while the JVMs are compiling. Each one lasts this share of a load.
LEAD_INS_MAX, LEAD_IN_SHARE = 20, 0.2
# The pusher deletes rows every 2 s, once their records are archived. Older rows count as a backlog.
ROW_SECONDS_MAX = ARCHIVE_SECONDS_MAX + 2 * 2
# Each second of the usual load adds this many rows to the backlog, and this many single records to the quiet row.
BACKLOG_ROWS_PER_SECOND, QUIET_RECORDS_PER_SECOND = 5_000, 0.7
QUIET_SECONDS = 5

# The names of figures.
FIRST_RECORD, BACKLOG_ROWS = "p50 from commit to commit, after the quiet time", "rows"
TRANSACTION, SOURCE_CPU, SOURCE_WAL = "p50 of the source's transaction", "source database: CPU", "source database: WAL"
CPU_BETWEEN, MEMORY_BETWEEN = "in between: CPU", "in between: memory"

TOTALS = "(customer text PRIMARY KEY, orders bigint NOT NULL, cents bigint NOT NULL, last_order bigint)"
SOURCE_TABLES = f"""CREATE TABLE customers {TOTALS};
                    INSERT INTO customers SELECT 'customer-' || n, 0, 0 FROM generate_series(0, 1023) AS n"""


class TwoDatabases(Contestant):
    """Adds a source and a target server to a system. Both have delayed syncs."""

    # While 64 transactions saturate the cores, the JIT compilers get so little CPU time that the JVMs would seem warm.
    warm_up_loads = ((MANY_PRODUCERS, 0.3), ({"rate": 1_000}, 0.4), ({"rate": 200}, 0.3))
    source_settings = ()
    # Whether the system deletes a row after the row's transaction.
    deletes_later = False

    def prepare(self):
        super().prepare()
        self.source = self.cleanup.enter_context(postgresql(*self.source_settings, wrap=self.on_volume))
        self.target = self.cleanup.enter_context(postgresql(wrap=self.on_volume))
        self.source.query(SOURCE_TABLES)
        self.target.query(f"CREATE TABLE totals {TOTALS}")

    def clean_up(self):
        """Does the work that the source has deferred, so that each load is charged for its own."""
        self.source.query("VACUUM; CHECKPOINT")

    @contextmanager
    def keeping_rows(self):
        """Puts a checkpoint between the insert and the deletion of each row, if the system normally has one there."""
        yield

    def sender_stopped(self):
        """Returns a context in which no program reads the source's records."""
        raise NotImplementedError

    def source_usage(self):
        """Returns the CPU microseconds and the bytes of WAL since the start."""
        return {SOURCE_CPU: self.source.processor_seconds() * 1e6,
                SOURCE_WAL: int(self.source.value("pg_current_wal_insert_lsn() - '0/0'"))}

    def check(self):
        """Each customer's number of orders, their sum and the last one must be equal in both databases."""
        source = set(self.source.query("SELECT * FROM customers WHERE orders > 0").splitlines())
        if different := sorted(source ^ set(self.target.query("TABLE totals").splitlines())):
            raise RuntimeError(f"{len(different)} rows are only in the source or only in the projection, such as {different[:4]}")


class PyramidOutbox(TwoDatabases, PyramidWithPushers):
    """The producer's pusher sends the outbox."""

    warm_up_seconds = {"outbox-grpc": 30, "outbox-http": 10}
    warm_up_seconds_min = 30
    subscription_flags = ("--mode=Exclusive",)
    # These loads do not fill the WAL, so it keeps growing.
    warm_up_round = Contestant.warm_up_round
    deletes_later, is_keeping_rows = True, False

    def prepare(self):
        super().prepare()
        for database in (self.source, self.target):
            database.query(self.cli("sql", "postgresql"))
        # With the default of a day, no load would pay for deleting its rows.
        self.source.query("UPDATE pyramid_outbox_settings SET retention = '0'")

    @contextmanager
    def endpoints(self, mode, streams):
        outbox = ("--outbox=bench-0", f"--outbox-url={self.source.url}")
        with super().endpoints(mode.removeprefix("outbox-"), streams, outbox) as (_, handler):
            yield self.source.url, self.target.url, handler

    @contextmanager
    def sender_stopped(self):
        pusher = self.pushers[0]
        pusher.stop()
        try:
            yield
        finally:
            pusher.start()

    def wait_for_deletion(self, seconds):
        """Waits until the outbox has no row that is older than this. Returns the seconds that it took."""
        has_older = f"extract(epoch FROM now() - (SELECT created_at FROM pyramid_outbox ORDER BY mark LIMIT 1)) > {seconds}"
        return wait_until(lambda: self.source.value(has_older) != "t", DRAIN_TIMEOUT, "the outbox's rows were not deleted")

    def catch_up(self):
        return super().catch_up() + (0 if self.is_keeping_rows else self.wait_for_deletion(ROW_SECONDS_MAX))

    @contextmanager
    def keeping_rows(self):
        """After a checkpoint, a deletion writes each page of the rows to the WAL again."""
        self.source.query("UPDATE pyramid_outbox_settings SET retention = DEFAULT")
        self.is_keeping_rows = True
        try:
            yield
        finally:
            self.is_keeping_rows = False
            self.source.query("CHECKPOINT; UPDATE pyramid_outbox_settings SET retention = '0'")

    def clean_up(self):
        self.wait_for_deletion(0)
        super().clean_up()


class Debezium(TwoDatabases, Kafka):
    """One worker of Kafka Connect routes the rows of an outbox table to a topic. Each column has its own connector."""

    warm_up_seconds = {"debezium-tuned": 200, "debezium-synced": 30, "debezium-default": 20}
    source_settings = ("wal_level=logical",)
    # The defaults of Debezium's own outbox table have more columns, a UUID and `jsonb`, which all cost more.
    TABLES = """CREATE TABLE outbox (id bigint PRIMARY KEY, aggregatetype text NOT NULL, aggregateid text NOT NULL, payload text);
                CREATE PUBLICATION dbz_publication FOR ALL TABLES;
                CREATE PUBLICATION outbox_inserts FOR TABLE outbox WITH (publish = 'insert')"""
    TUNING = {
        "publication.name": "outbox_inserts",
        "poll.interval.ms": 5,
        "max.batch.size": 8192,
        "max.queue.size": 32768,
        "producer.override.linger.ms": 0,
        "producer.override.batch.size": 512 << 10,
        "producer.override.compression.type": "lz4",
    }

    def client_settings(self, load):
        return [{}]

    def prepare(self):
        super().prepare()
        self.source.query(self.TABLES)
        self.target.query("CREATE TABLE offsets (next bigint NOT NULL); INSERT INTO offsets VALUES (0)")
        directory = self.directory / "connect"
        (directory / "plugins").mkdir(parents=True)
        (directory / "plugins/debezium").symlink_to(self.tools.debezium)
        self.rest_url = f"http://127.0.0.1:{free_port()}"
        tls = {"security.protocol": "SSL", "ssl.truststore.type": "PEM", "ssl.truststore.location": self.certificate}
        settings = {
            "bootstrap.servers": ",".join(self.addresses),
            "listeners": self.rest_url,
            "plugin.path": directory / "plugins",
            "plugin.discovery": "service_load",
            "offset.storage.file.filename": directory / "offsets",
            "key.converter": "org.apache.kafka.connect.storage.StringConverter",
            "value.converter": "org.apache.kafka.connect.storage.StringConverter",
        } | {prefix + name: value for prefix in ("", "producer.", "admin.") for name, value in tls.items()}
        (directory / "worker.properties").write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
        libraries = ":".join([f"{self.tools.kafka_tools}/*", *glob(f"{self.tools.kafka}/slf4j-simple-*")])
        # The start script of Kafka Connect sets this heap.
        command = ["java", "-Xms256M", "-Xmx2G", *JVM_OPTIONS, "-cp", libraries,
                   "org.apache.kafka.connect.cli.ConnectStandalone", "worker.properties"]
        self.worker = Program(command, "Kafka Connect started", directory)
        self.cleanup.callback(self.worker.stop, signal.SIGKILL)
        self.worker.start()

    def processes(self):
        return super().processes() | {"connect": self.worker.process.pid}

    def call_worker(self, method, path, body=None):
        request = urllib.request.Request(self.rest_url + path, body and json.dumps(body).encode(),
                                         {"Content-Type": "application/json"}, method=method)
        urllib.request.urlopen(request, timeout=START_TIMEOUT).close()

    def wait_until_streaming(self):
        is_streaming = "EXISTS (SELECT FROM pg_stat_replication WHERE state = 'streaming')"
        wait_until(lambda: self.source.value(is_streaming) == "t", START_TIMEOUT, "Debezium did not start")

    def wait_until_stopped(self):
        is_reading = "EXISTS (SELECT FROM pg_replication_slots WHERE active)"
        wait_until(lambda: self.source.value(is_reading) == "f", START_TIMEOUT, "Debezium did not stop")

    @contextmanager
    def sender_stopped(self):
        """The worker's JVM keeps running, and stays warm. A connector that is only paused would keep reading the WAL."""
        self.call_worker("PUT", f"/connectors/{self.connector_name}/stop")
        try:
            self.wait_until_stopped()
            yield
        finally:
            self.call_worker("PUT", f"/connectors/{self.connector_name}/resume")

    @contextmanager
    def endpoints(self, mode, streams):
        name = self.connector_name = f"outbox_{time.monotonic_ns()}"
        connector = {
            "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
            "plugin.name": "pgoutput",
            "database.hostname": "127.0.0.1",
            "database.port": self.source.port,
            "database.user": "postgres",
            "database.dbname": "postgres",
            "slot.name": name,
            "topic.prefix": name,
            "table.include.list": "public.outbox",
            "tombstones.on.delete": "false",
            "transforms": "outbox",
            "transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter",
        }
        tuning, self.poll_seconds = ({}, 2 * DEFAULT_POLL_SECONDS) if mode == "debezium-default" else (self.TUNING, 0)
        self.call_worker("PUT", f"/connectors/{name}/config", connector | tuning)
        try:
            self.wait_until_streaming()
            yield self.source.url, self.target.url, *self.addresses
        finally:
            self.call_worker("DELETE", f"/connectors/{name}")
            self.wait_until_stopped()
            self.source.query("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")


def fixed_rate(rate, share=1):
    """Returns a workload that also reports what a transaction costs the source database."""
    def run(client):
        system = client.system
        for _ in range(LEAD_INS_MAX):
            if client.run({"rate": rate}, LEAD_IN_SHARE).get(COMPILING, 0) < COMPILING_CORES_MAX:
                break
        system.clean_up()
        before = system.source_usage()
        with system.keeping_rows():
            figures = client.run({"rate": rate}, share)
        system.clean_up()
        transactions = rate * client.seconds * share
        costs = {name: (value - before[name]) / transactions for name, value in system.source_usage().items()}
        if system.deletes_later:
            # Deletions can delay new records, so the other figures are from a load during which rows are deleted.
            figures = client.run({"rate": rate}, share)
        system.check()
        return figures | costs | {TRANSACTION: figures["p50"], CPU_BETWEEN: figures[SERVER_CPU], MEMORY_BETWEEN: figures[MEMORY]}
    return run


def first_record(client):
    """Commits single records, each after a time in which no record was on its way."""
    client.system.clean_up()
    records = max(3, round(QUIET_RECORDS_PER_SECOND * client.seconds))
    # The number of records ends this load, and its duration is only a limit.
    share = records * 2 * QUIET_SECONDS / client.seconds
    figures = client.run({"producers": 1, "appends": records, "quiet_seconds": QUIET_SECONDS}, share)
    client.system.check()
    return {FIRST_RECORD: figures[COMMITTED["p50"]], TRANSACTION: figures["p50"]}


def backlog(client):
    """Commits rows while the sender is stopped, and measures how fast they then reach the target."""
    system, appends = client.system, round(BACKLOG_ROWS_PER_SECOND * client.seconds / MANY_PRODUCERS["producers"])
    system.clean_up()
    with system.sender_stopped():
        load = MANY_PRODUCERS | {"backlog": "fill", "records": 1, "appends": appends, "seconds": WORKLOAD_TIMEOUT}
        client.request(load, WORKLOAD_TIMEOUT + DRAIN_TIMEOUT)
    report = client.request({"backlog": "drain"}, WORKLOAD_TIMEOUT)
    memory = system.resident_bytes()
    system.check()
    return {RATE: report["drain_rate"], BACKLOG_ROWS: report["records"], MEMORY_BETWEEN: memory / MIB}


def highest_transaction_rate(client):
    figures = highest_rate(client, SEARCH)
    client.system.check()
    return figures | {MEMORY_BETWEEN: figures[MEMORY]}
