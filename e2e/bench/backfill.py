#!/usr/bin/env python3
"""Measures how fast the old rows of a table reach the log: Pyramid's backfill, and Debezium's incremental snapshot.

Both have the servers of `make bench`, and an application that keeps updating the table.
"""

import argparse
import json
import random
import re
import signal
import statistics
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from comparison import wait_until
from databases import Debezium, PyramidOutbox
from postgresql import Database
from systems import Tools

UPDATES_PER_SECOND = 100
# The application runs alone for this long before each backfill.
QUIET_SECONDS = 15
TIMEOUT_SECONDS = 3600
# Debezium's default is 1,024.
CHUNK_ROWS = 10_240
TABLE = """
    CREATE TABLE {name} (id bigint PRIMARY KEY, customer_id bigint NOT NULL, amount numeric NOT NULL, note text NOT NULL);
    INSERT INTO {name} SELECT id, id % 100000, id % 10000 / 100.0, md5(id::text) FROM generate_series(1, {rows}) AS id;
    CREATE FUNCTION update_{name}(wanted bigint) RETURNS bigint LANGUAGE sql
        AS 'UPDATE {name} SET amount = amount + 1 WHERE id = wanted RETURNING id';
    VACUUM ANALYZE {name}"""


@dataclass
class Capture:
    """A table whose changes are being sent, and whose old rows wait for `start`."""

    start: Callable[[], object]
    is_done: Callable[[], bool]
    count_records: Callable[[], int]
    sender_pid: int


@contextmanager
def capture_with_pyramid(system: PyramidOutbox, share: str, table: str) -> Iterator[Capture]:
    source, stream = system.source, f"{table}-{time.monotonic_ns()}"
    system.cli("stream", "create", stream, *system.grants)
    source.query(f"""UPDATE pyramid_outbox_settings SET retention = DEFAULT, backfill_share = 0;
                     SELECT pyramid_capture('{table}', '{stream}', '{{customer_id,amount,note}}')""")
    pusher = system.container(
        "pusher", system.tools.pyramid.with_name("pyramid-pusher"), "--tls=../pod-tls", f"--writer={system.environment['PYRAMID_WRITER']}",
        f"--outbox={stream}", f"--outbox-url={source.url}", "--local-listen=127.0.0.1:0", "--ops-listen=127.0.0.1:0")
    pusher.start()
    try:
        yield Capture(
            start=lambda: source.query(f"UPDATE pyramid_outbox_settings SET backfill_share = {share}"),
            is_done=lambda: source.value("(SELECT state FROM pyramid_captures())") == "live",
            count_records=lambda: json.loads(system.cli("stream", "info", stream, "--output=json"))["next_offset"],
            sender_pid=pusher.process.pid)
        has_rows = f"EXISTS (SELECT FROM pyramid_outbox_batches WHERE stream = '{stream}' AND is_backfill AND marks <> '{{}}')"
        wait_until(lambda: source.value(has_rows) == "f", TIMEOUT_SECONDS, "the backfilled rows did not leave the outbox")
    finally:
        pusher.stop()
    source.query(f"SELECT pyramid_uncapture('{stream}')")


@contextmanager
def capture_with_debezium(system: Debezium, table: str) -> Iterator[Capture]:
    source, name = system.source, f"{table}_{time.monotonic_ns()}"
    source.query("SET client_min_messages = warning; CREATE TABLE IF NOT EXISTS signals (id text PRIMARY KEY, type text NOT NULL, data text)")
    converters = {f"{part}.converter{setting}": value for part in ("key", "value")
                  for setting, value in (("", "org.apache.kafka.connect.json.JsonConverter"), (".schemas.enable", "false"))}
    topic = {f"topic.creation.default.{setting}": value
             for setting, value in {"partitions": 1, "replication.factor": 3, "min.insync.replicas": 2, "flush.messages": 1}.items()}
    system.call_worker("PUT", f"/connectors/{name}/config", system.TUNING | converters | topic | {
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
        "plugin.name": "pgoutput",
        "database.hostname": "127.0.0.1",
        "database.port": source.port,
        "database.user": "postgres",
        "database.dbname": "postgres",
        "publication.name": "dbz_publication",
        "slot.name": name,
        "topic.prefix": name,
        "table.include.list": f"public.{table}",
        "snapshot.mode": "no_data",
        "signal.data.collection": "public.signals",
        "incremental.snapshot.chunk.size": CHUNK_ROWS,
        "decimal.handling.mode": "string",
        "transforms": "flatten",
        "transforms.flatten.type": "io.debezium.transforms.ExtractNewRecordState",
    })
    log = system.worker.directory / "log"
    log_start = log.stat().st_size

    def is_done() -> bool:
        with log.open("rb") as lines:
            lines.seek(max(log_start, log.stat().st_size - 100_000))
            return re.search(rb"incremental snapshotting of table \S+ finished", lines.read()) is not None

    def count_records() -> int:
        settings = system.directory / "client.properties"
        settings.write_text(f"security.protocol=SSL\nssl.truststore.type=PEM\nssl.truststore.location={system.certificate}\n")
        printed = subprocess.check_output(
            ["java", "-cp", f"{system.tools.kafka_tools}/*", "org.apache.kafka.tools.GetOffsetShell", f"--topic={name}.public.{table}",
             f"--bootstrap-server={','.join(system.addresses)}", f"--command-config={settings}"], text=True, stderr=subprocess.DEVNULL)
        return int(printed.rpartition(":")[2])

    try:
        system.wait_until_streaming()
        signal_row = f"""'{name}', 'execute-snapshot', '{{"data-collections": ["public.{table}"]}}'"""
        yield Capture(lambda: source.query(f"INSERT INTO signals VALUES ({signal_row})"), is_done, count_records, system.processes()["connect"])
    finally:
        system.call_worker("DELETE", f"/connectors/{name}")
        system.wait_until_stopped()
        source.query("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")


@contextmanager
def application(source: Database, table: str, rows: int) -> Iterator[list[float]]:
    """Updates random rows during the block. Yields the list that gets the seconds of each transaction."""
    durations: list[float] = []
    stop = threading.Event()

    def update() -> None:
        choices = random.Random(0)
        with closing(Database(source.port, source.pid)) as session:
            session.value("1")
            while not stop.wait(choices.expovariate(UPDATES_PER_SECOND)):
                start = time.monotonic()
                session.value(f"update_{table}({choices.randint(1, rows)})")
                durations.append(time.monotonic() - start)

    thread = threading.Thread(target=update)
    thread.start()
    try:
        yield durations
    finally:
        stop.set()
        thread.join()


def p99_ms(durations: list[float]) -> float:
    return statistics.quantiles(durations, n=100)[-1] * 1e3


def peak_mib(pid: int) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024


def measure(system: PyramidOutbox | Debezium, capture_table: Callable[[str], AbstractContextManager[Capture]], rows: int) -> list[str]:
    """Returns the cells of one line of the result."""
    source, table = system.source, f"payment_{rows}"
    if source.value(f"to_regclass('{table}') IS NULL") == "t":
        source.query(TABLE.format(name=table, rows=rows))
    source.query("VACUUM; CHECKPOINT")
    with capture_table(table) as capture:
        with application(source, table, rows) as before:
            time.sleep(QUIET_SECONDS)
        usage, compiled = system.source_usage(), system.compiler_seconds()
        with application(source, table, rows) as during:
            capture.start()
            seconds = wait_until(capture.is_done, TIMEOUT_SECONDS, "the backfill did not end")
        compiling = "" if compiled is None else f"{(system.compiler_seconds() - compiled) / seconds:.2f} cores"
        wait_until(lambda: capture.count_records() >= rows + len(before), 60, "the log did not get all rows")
        memory = peak_mib(capture.sender_pid)
    cpu, wal = ((value - usage[name]) / rows for name, value in system.source_usage().items())
    return [f"{rows:,}", f"{rows / seconds:,.0f}", f"{p99_ms(before):.1f} ms", f"{p99_ms(during):.1f} ms", f"{memory:,.0f} MiB",
            f"{cpu:.1f} µs", f"{wal:.0f} bytes", compiling]


def print_line(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ["programs", "slow-sync", "kafka", "kafka-tools", "debezium"]:
        parser.add_argument(f"--{name}", type=lambda it: Path(it).resolve(), required=True)
    parser.add_argument("--rows", type=int, nargs="+", default=[500_000, 5_000_000], help="the sizes of the tables")
    parser.add_argument("--shares", nargs="*", default=["DEFAULT", "1"], help="Pyramid's values of backfill_share")
    parser.add_argument("--warm-ups", type=int, default=2, help="how often Debezium first reads the smallest table")
    parser.add_argument("--systems", nargs="+", choices=["pyramid", "debezium"], default=["pyramid", "debezium"])
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    tools = Tools(options.programs / "pyramid", slow_sync=options.slow_sync, kafka=options.kafka, kafka_tools=options.kafka_tools,
                  debezium=options.debezium)
    titles = ["System", "Rows", "Rows per second", "p99 before", "p99 during", "Sender's memory", "Source's CPU per row", "WAL per row",
              "JIT compilers"]
    print_line(*titles)
    print_line(*["---"] * len(titles))
    if "pyramid" in options.systems:
        with PyramidOutbox(tools) as pyramid:
            for rows in options.rows:
                for share in options.shares:
                    print_line(f"Pyramid, share {share.lower()}", *measure(pyramid, partial(capture_with_pyramid, pyramid, share), rows))
    if "debezium" in options.systems:
        with Debezium(tools) as debezium:
            for _ in range(options.warm_ups):
                measure(debezium, partial(capture_with_debezium, debezium), min(options.rows))
            for rows in options.rows:
                print_line("Debezium", *measure(debezium, partial(capture_with_debezium, debezium), rows))


if __name__ == "__main__":
    main()
