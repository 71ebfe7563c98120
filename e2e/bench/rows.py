"""The rows of the benchmark: their workloads and their figures."""

import json
import os
import signal
import subprocess
import sys
import time
from bisect import bisect
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from statistics import linear_regression, median

import replay
from cgroup import MemoryCgroup
from comparison import (ATOMIC_RECORDS, BATCH_SIZE, BATCHES, BUSY, COMMITTED, COMPILING, DELIVERED, LINGER, MANY_PRODUCERS,
                        MEMORY, ONE_PRODUCER, QUIET, RATE, SATURATING, SECONDS as LOAD_SECONDS, SERVER_CPU, SYNCS, TOTAL_CPU,
                        PyramidWithPushers, highest_rate, steady)
from databases import (BACKLOG_ROWS, CPU_BETWEEN, FIRST_RECORD, MEMORY_BETWEEN, QUIET_SECONDS, SOURCE_CPU, SOURCE_WAL,
                       TRANSACTION, backlog, first_record, fixed_rate, highest_transaction_rate)
from many_pods import COUNTS, UNITS as POD_UNITS, ManyPods
from systems import Pyramid, PyramidReplicated, machine_seconds, pyramid_with

# The columns of the rows that measure Pyramid alone.
OURS, BASELINE = "pyramid", "baseline"
# A cell of a row that runs several times has the figures of each run under this key.
RUNS = "runs"
# Such a row runs this often by default, and at least this often for the performance page.
RUN_COUNT = 3

RECORD_BYTES = 1024
# The duration of a load that measures latency, and of one that measures a rate.
SECONDS, RATE_SECONDS = 3, 5
# The loud tenant starts this long before the quiet one, and ends this long after it.
OVERLOAD_MARGIN_SECONDS = 2
IDLE_STREAMS = 3_000
# To take the CPU out of the ceiling, the store and the load are this many times slower than what they model.
SLOWDOWN = 10
# The modelled load of the ceiling. The first seconds fill the pipeline, and are not counted.
CEILING_MEGABYTES_PER_SECOND, CEILING_SECONDS, CEILING_SKIPPED_SECONDS = 400, 45, 15
SAMPLE_SECONDS = 0.5
TRAFFIC_SECONDS = 5
ARCHIVED_MEGABYTES_PER_SECOND = (1, 20)
CALLS = {"one call": 1, "16 calls": 16}

# The names of figures.
CHUNKS, ARCHIVE, P99_RISE = "chunks", "archive", "p99, relative to alone"
THROUGH_WRITER, ARCHIVED_DELAY = "bytes from the Writer at {} MB/s", "p50 to the handler at {} MB/s"
HIGHEST, SATURATED, IDLE = "{}: highest rate", "{}: rate at full load", "{}: idle CPU at full load"


@dataclass
class Row:
    """A workload, with one or several figures."""

    # Selects the row on the command line, and names it in the results.
    name: str
    title: str
    # Returns the figures by name. It gets `Tools`, or in the comparison a `Client`.
    measure: callable
    # The unit of each published figure.
    units: dict
    # Whether the row also runs with the programs of the baseline.
    has_baseline: bool = True
    # The number of streams in a row of the comparison.
    streams: int = 1
    # Makes one figure of those of several runs. Without this function, the row runs once.
    combine: callable = None

    def is_rate(self, name):
        """Returns whether a higher figure is better."""
        return self.units[name].endswith("/s")

    def best(self, name, values):
        return max(values) if self.is_rate(name) else min(values)

    def format(self, name, value):
        """Returns a figure with its unit, or an empty cell for `None`."""
        if value is None:
            return ""
        unit = self.units[name]
        digits = 0 if value >= 100 or name in (*COUNTS, LINGER, BATCH_SIZE, ATOMIC_RECORDS) or unit == "bytes" else 1 if value >= 10 else 2
        return f"{value:,.{digits}f}{'' if unit in ('/s', '') else ' '}{unit}"

    def format_range(self, name, figures):
        """Returns one of the figures of a column, with the range of its runs if they differ."""
        figure = self.format(name, figures.get(name))
        values = [it[name] for it in figures.get(RUNS, ()) if name in it]
        lowest, highest = (self.format(name, it(values, default=None)).removesuffix("/s").partition(" ")[0] for it in (min, max))
        if lowest == highest:
            return figure
        return f"{lowest} to {figure}" if self.combine is max else f"{figure}<br>({lowest} to {highest})"


def append(system, *flags, producers=1, records=1, in_flight=1, **shape):
    report = system.append(*flags, clients=producers, records=records, record_bytes=RECORD_BYTES,
                           in_flight=in_flight, **shape)
    if report.get("refusals"):
        print(f"warning: appends were refused: {report['refusals']}", file=sys.stderr)
    return report


def on(setup, measure):
    """Returns a workload that runs on a new server."""
    def run(tools):
        with setup(tools) as system:
            return measure(system)
    return run


def idle_streams(system):
    empty, start = system.resident_bytes(), time.monotonic()
    system.create(IDLE_STREAMS)
    figures = {"created": IDLE_STREAMS / (time.monotonic() - start),
               "memory per stream": (system.resident_bytes() - empty) / IDLE_STREAMS / 1e3}
    append(system, producers=4, records=10, seconds=1)
    system.server.stop(signal.SIGKILL)
    start = time.monotonic()
    system.server.start()
    system.append_once()
    return figures | {"`kill -9` to the first append": (time.monotonic() - start) * 1e3}


def two_tenants(system):
    """A quiet tenant appends alone, and then beside a loud one. Each has its own identity, process and streams."""
    quiet = system.second_tenant()
    alone = append(system, quiet, seconds=SECONDS)["latency_ms"]["p99"]
    with ThreadPoolExecutor() as pool:
        # These are 260 MB in flight, four times the budget of the Writer.
        loud = pool.submit(append, system, producers=32, streams=8, records=1000, in_flight=8,
                           seconds=RATE_SECONDS + 2 * OVERLOAD_MARGIN_SECONDS)
        time.sleep(OVERLOAD_MARGIN_SECONDS)
        beside = append(system, quiet, seconds=RATE_SECONDS)["latency_ms"]["p99"]
        return {"p99 beside the loud one": beside, "p99 alone": alone, P99_RISE: beside / alone,
                "rate of the loud one": loud.result()["rate"]["records_per_second"]}


def watch_load(system, streams, records, megabytes_per_second, seconds):
    """Offers a steady load, and returns samples of the Writer's metrics by the seconds since its first append."""
    command = system.command("append", streams=streams, records=records, record_bytes=RECORD_BYTES, in_flight=64,
                             rate=round(megabytes_per_second * 1e6 / records / RECORD_BYTES), seconds=24 * 3600)
    samples, start, deadline = {}, None, time.monotonic() + system.workload_timeout
    with subprocess.Popen(command, cwd=system.directory, stdout=subprocess.DEVNULL) as load:
        try:
            while not samples or max(samples) < seconds:
                if load.poll() is not None:
                    raise RuntimeError(f"{' '.join(command)}: {load.returncode}")
                if not samples and time.monotonic() > deadline:
                    raise RuntimeError(f"{' '.join(command)} appended nothing")
                time.sleep(SAMPLE_SECONDS)
                if (metrics := system.metrics())["appended_bytes_total"]:
                    start = start or time.monotonic()
                    samples[time.monotonic() - start] = metrics
        finally:
            # A Writer that refuses appends would keep the client waiting.
            load.kill()
    return samples


def ceiling(system):
    """Measures how fast chunks and the archive advance under more load than the store may take."""
    samples = watch_load(system, 1, 100, CEILING_MEGABYTES_PER_SECOND / SLOWDOWN, CEILING_SECONDS)
    times = list(samples)
    counted = times[bisect(times, CEILING_SKIPPED_SECONDS):]

    def archived_bytes(now):
        """The archive has what had been appended at the recovery point."""
        before = bisect(times, now - samples[now]["recovery_point_age_seconds"])
        return samples[times[before - 1]]["appended_bytes_total"] if before else 0

    def rate(position):
        return linear_regression(counted, list(map(position, counted))).slope * SLOWDOWN / 1e6
    return {CHUNKS: rate(lambda now: samples[now]["chunks_shipped_plain_bytes_total"]), ARCHIVE: rate(archived_bytes)}


# The metric that counts each kind of traffic, apart from that to a follower.
TRAFFIC_METRICS = {"to a live reader": "read_bytes_total", "in the WAL": "wal_used_bytes"}
TO_FOLLOWER, IN_CHUNKS = "to a follower", "in chunks"


def traffic(system):
    """Counts bytes under a steady load, as a percentage of the appended ones. It ends before the WAL is purged."""
    def counters():
        metrics = system.metrics()
        metrics["wal_used_bytes"] /= system.replicas
        return metrics, {name: metrics[it] for name, it in TRAFFIC_METRICS.items()} | {TO_FOLLOWER: system.follower_bytes()}

    with ExitStack() as programs:
        def start(command):
            programs.callback(programs.enter_context(
                subprocess.Popen(command, cwd=system.directory, stdout=subprocess.DEVNULL)).kill)
        start(system.command("append", records=100, record_bytes=RECORD_BYTES, rate=50, seconds=24 * 3600))
        time.sleep(SECONDS)
        stream = json.loads(system.stream("ls", "--output=json"))["name"]
        start([system.tools.pyramid, "stream", "read", stream, "--follow", "--last=1"])
        time.sleep(SECONDS)
        first, before = counters()
        time.sleep(TRAFFIC_SECONDS)
        last, after = counters()
    appended = last["appended_bytes_total"] - first["appended_bytes_total"]
    in_chunks = last["chunks_shipped_stored_bytes_total"] / last["chunks_shipped_plain_bytes_total"]
    return {name: (after[name] - before[name]) / appended * 100 for name in after} | {IN_CHUNKS: in_chunks * 100}


class ArchivedOnly(PyramidWithPushers):
    subscription_flags = ("--archived-only",)


def archived_reads(tools):
    """Counts the bytes that one consumer gets from the Writer with `archivedOnly`, as a percentage of those without it."""
    def measure(setup):
        with setup(tools) as system, system.connect("grpc", 1, LOAD_SECONDS) as client:
            for megabytes in ARCHIVED_MEGABYTES_PER_SECOND:
                load = {"records": 100, "rate": round(megabytes * 1e6 / 100 / RECORD_BYTES)}
                client.run(load, 0.5)
                before = sum(it["read_bytes_total"] for it in system.replica_metrics())
                delay = client.run(load, 3)[DELIVERED["p50"]]
                yield sum(it["read_bytes_total"] for it in system.replica_metrics()) - before, delay

    figures = {}
    for megabytes, (live, _), (archived, delay) in zip(ARCHIVED_MEGABYTES_PER_SECOND, list(measure(PyramidWithPushers)),
                                                       list(measure(ArchivedOnly))):
        figures |= {THROUGH_WRITER.format(megabytes): archived / live * 100, ARCHIVED_DELAY.format(megabytes): delay}
    return figures


class LargePusher(PyramidWithPushers):
    """With its default memory, the producer's pusher would admit only about 1,000 appends at a time."""

    memory_bytes = 1 << 30

    def prepare(self):
        super().prepare()
        self.cgroup = self.cleanup.enter_context(MemoryCgroup(f"pyramid-{os.getpid()}-pusher", self.memory_bytes))

    def container(self, name, *command):
        return super().container(name, *(self.cgroup.command(*command) if name == "producer-pusher" else command))

    def check_memory(self):
        if str(self.memory_bytes) not in (self.directory / "producer-pusher/log").read_text():
            raise RuntimeError("the producer's pusher has not seen its memory limit")


def appends_in_flight(system):
    """Repeats the row `highest` with more calls, and shows whether the cores have time left when the client saturates them."""
    figures = {}
    with system.connect("grpc", 1, LOAD_SECONDS) as client:
        system.check_memory()
        client.warm_up("grpc")
        for label, calls in CALLS.items():
            figures[HIGHEST.format(label)] = highest_rate(client, setting={"calls": calls})[RATE]
            idle, start = machine_seconds("idle"), time.monotonic()
            figures[SATURATED.format(label)] = client.run(SATURATING | {"calls": calls})[RATE]
            figures[IDLE.format(label)] = (machine_seconds("idle") - idle) / (time.monotonic() - start) * 100
    return figures


DEFAULT_POD = ("--max-memory-bytes=1GiB", "--max-wal-bytes=6GiB")
ACKNOWLEDGED_UNITS, DELIVERED_UNITS = {"p50": "ms", "p99": "ms"}, dict.fromkeys(DELIVERED.values(), "ms")
COMMON_UNITS = {SERVER_CPU: "µs", TOTAL_CPU: "µs", MEMORY: "MiB", COMPILING: "cores", LINGER: "ms", ATOMIC_RECORDS: ""}
RATE_UNITS = {RATE: "/s"} | ACKNOWLEDGED_UNITS | COMMON_UNITS
COMMITTED_UNITS = dict.fromkeys(COMMITTED.values(), "ms")
TRANSACTION_UNITS = COMMITTED_UNITS | {TRANSACTION: "ms", SOURCE_CPU: "µs", SOURCE_WAL: "bytes", CPU_BETWEEN: "µs", MEMORY_BETWEEN: "MiB",
                                       COMPILING: "cores"}
DATABASES = [
    Row("databases-200", "200 transactions per second", fixed_rate(200, share=2), TRANSACTION_UNITS, combine=median),
    Row("databases-1000", "1,000 transactions per second", fixed_rate(1_000), TRANSACTION_UNITS, combine=median),
    Row("databases-quiet", f"The first record after {QUIET_SECONDS} quiet seconds", first_record,
        {FIRST_RECORD: "ms", TRANSACTION: "ms"}, combine=median),
    Row("databases-highest", "Highest rate without a backlog", highest_transaction_rate,
        {RATE: "/s"} | COMMITTED_UNITS | {MEMORY_BETWEEN: "MiB"}, combine=median),
    Row("databases-backlog", "A backlog after the sender was stopped", backlog,
        {RATE: "/s", BACKLOG_ROWS: "", MEMORY_BETWEEN: "MiB"}, combine=median),
]
# The heaviest loads come last, so that their background work cannot disturb a latency.
COMPARISON = [
    Row("one", "One append at a time", steady(ONE_PRODUCER, "p50"), ACKNOWLEDGED_UNITS | {SYNCS: ""} | COMMON_UNITS,
        combine=median),
    Row("fixed-200", "200 single records per second", steady(QUIET, DELIVERED["p50"], share=2), DELIVERED_UNITS | COMMON_UNITS,
        combine=median),
    Row("fixed-3000", "3,000 single records per second", steady(BUSY, DELIVERED["p50"]), DELIVERED_UNITS | COMMON_UNITS,
        combine=median),
    Row("producers", "64 producers of single records", steady(MANY_PRODUCERS, RATE), RATE_UNITS, combine=median),
    Row("highest", "Highest rate of single records without a backlog", highest_rate,
        {RATE: "/s"} | DELIVERED_UNITS | COMMON_UNITS, combine=median),
    Row("batches", "16 producers of batches of 100", steady(BATCHES, RATE), RATE_UNITS | {BATCH_SIZE: "MB"}, combine=median),
    Row("streams", "64 producers on 1,000 streams, without a consumer (the worst layout for Kafka and NATS)",
        steady(MANY_PRODUCERS, RATE), RATE_UNITS, streams=1_000),
]
# Each group is a table of the performance page. The rows run in this order.
GROUPS = {
    "databases": DATABASES,
    "comparison": COMPARISON,
    "window": [
        Row("in-flight", "Single records over gRPC", on(LargePusher, appends_in_flight),
            {name.format(it): unit for it in CALLS for name, unit in ((HIGHEST, "/s"), (SATURATED, "/s"), (IDLE, "%"))},
            has_baseline=False),
    ],
    "limits": [
        Row("ceiling", f"{CEILING_MEGABYTES_PER_SECOND} MB/s on one stream, with the CPU taken out",
            on(pyramid_with(*DEFAULT_POD, s3_slowdown=SLOWDOWN), ceiling), {CHUNKS: "MB/s", ARCHIVE: "MB/s"},
            has_baseline=False),
        Row("tenants", "A quiet tenant while a loud one overloads the Writer",
            on(pyramid_with("--max-memory-bytes=1GiB"), two_tenants),
            {"p99 beside the loud one": "ms", "p99 alone": "ms", P99_RISE: "", "rate of the loud one": "/s"}),
        Row("idle", f"{IDLE_STREAMS:,} idle streams", on(Pyramid, idle_streams),
            {"created": "/s", "memory per stream": "KB", "`kill -9` to the first append": "ms"}),
    ],
    "traffic": [
        Row("traffic", "Bytes per appended byte, with 100 records per append", on(PyramidReplicated, traffic),
            dict.fromkeys((TO_FOLLOWER, *TRAFFIC_METRICS, IN_CHUNKS), "%"), has_baseline=False),
        Row("archived", "One consumer with `archivedOnly`, relative to one without", archived_reads,
            {name.format(it): unit for it in ARCHIVED_MEGABYTES_PER_SECOND
             for name, unit in ((THROUGH_WRITER, "%"), (ARCHIVED_DELAY, "ms"))}, has_baseline=False),
    ],
    "history": [
        Row("shards", f"{replay.SHARDS} shards on {replay.PODS} Pods rebuild from history", replay.sharded_rebuild,
            dict.fromkeys((replay.DECODED, replay.GETS, replay.DURATION), "")),
        Row("reader", "One reader of history, with the CPU taken out", replay.one_reader,
            {replay.CLI: "MB/s", replay.PUSHER: "MB/s"}),
        Row("postgresql", "The PostgreSQL recipe, with a round trip of 1 ms", replay.postgresql_rebuild,
            dict.fromkeys((replay.REBUILD, replay.HANDLER_ALONE, replay.STATEMENTS_ALONE), "/s")
            | {replay.REBUILD_TIME: "", replay.ROUND_TRIP: "ms"}),
    ],
    "pods": [
        Row("pods", f"{ManyPods.pods:,} Pods on three replicas of {ManyPods.memory_mib // 1024} GiB",
            on(ManyPods, ManyPods.measure), POD_UNITS, has_baseline=False, combine=max),
    ],
}
ROWS = {row.name: row for rows in GROUPS.values() for row in rows}


def values_of(results, row, name):
    """Returns one figure by column. A column without it is left out."""
    return {column: figures[name] for column, figures in results["rows"].get(row.name, {}).items() if name in figures}
