"""The rows of the comparison: their workloads, their systems and their figures."""

import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace

from brokers import Kafka, KafkaDefault, KafkaReplicated, KafkaReplicatedDefault
from systems import (Nats, NatsAtomic, NatsDefault, NatsReplicated, NatsReplicatedAtomic, Pyramid,
                     PyramidOnS3, PyramidOverHttp, PyramidReplicated, PyramidWithLargeLog,
                     PyramidWithMemoryLimit, PyramidWithSmallLog)

# The duration of a load that measures latency, and of one that measures a rate.
SECONDS, RATE_SECONDS = 2, 8
# The number of streams in row 18. NATS needs half a minute to create three times as many.
STREAMS = 3_000
# Row 21 builds this many chunks concurrently, each just below the maximum chunk size.
CHUNKS, CHUNK_RECORDS = 24, 60_000
# The pause in row 21 between the load and the first measurement.
SETTLE_SECONDS = 3
# Row 22 appends four times the capacity of its WAL.
LOG_APPENDS = 2_000
# In row 25, the loud tenant starts this long before the quiet one, and ends this long after it.
OVERLOAD_MARGIN_SECONDS = 2
PROCESSOR = "server CPU time per record"
BESIDE_CHUNKS_UNITS = {"p99": "ms", "p99 while chunks are built": "ms", "ratio of the two": "times",
                       "chunks shipped in that time": "MB/s"}
PERCENTILES = ("p50", "p99")
STREAMS_UNITS = {"created": "/s", "memory per stream": "KB", "kill -9 to the first append": "ms"}
HTTP_RATE = "16 x 100 records of 1024 B"
HTTP_UNITS = {"one at a time, p50": "ms", "one at a time, p99": "ms", HTTP_RATE: "/s"}
QUIET_RATIO = "ratio of the two"
OVERLOAD_UNITS = {"quiet p99 alone": "ms", "quiet p99 under overload": "ms", QUIET_RATIO: "times",
                  "quiet appends refused": "", "loud rate": "/s", "loud p99": "ms", "loud max": "ms",
                  "loud appends refused": ""}
# The columns of the other systems. A row runs at most one system of each column.
DURABLE_COLUMNS = {"Kafka, synced": (Kafka, KafkaReplicated),
                   "NATS, synced": (Nats, NatsAtomic, NatsReplicated, NatsReplicatedAtomic)}
OTHER_COLUMNS = DURABLE_COLUMNS | {"Kafka, not synced": (KafkaDefault, KafkaReplicatedDefault),
                                   "NATS, not synced": (NatsDefault,)}


@dataclass
class Row:
    """A workload, with one or several figures."""

    number: int
    title: str
    # One unit for all figures, or the unit of each figure by name.
    unit: str | dict
    systems: tuple
    # Loads a system, and returns its figures by name.
    measure: callable
    # The names of the figures. The main figure of a row has an empty name.
    names: tuple = ("",)

    def unit_of(self, name):
        return self.unit[name] if isinstance(self.unit, dict) else self.unit

    def is_better_below(self, name):
        return self.unit_of(name) in ("ms", "µs", "KB", "times")

    def best(self, name, values):
        return min(values) if self.is_better_below(name) else max(values)

    def speedup(self, name, ours, theirs):
        """Returns how many times better our figure is, or `None` if either is missing."""
        if not ours or not theirs:
            return None
        return theirs / ours if self.is_better_below(name) else ours / theirs

    def label(self, name):
        return ", ".join(filter(None, (self.title, name)))

    def format(self, name, value):
        """Returns a figure with its unit, or an empty cell for `None`."""
        if value is None:
            return ""
        unit = self.unit_of(name)
        digits = 2 if self.is_better_below(name) and value < 100 else 0
        return f"{value:,.{digits}f}{'' if unit in ('/s', '') else ' '}{unit}"


def rate(report):
    if report.get("refusals"):
        print(f"warning: appends were refused: {report['refusals']}", file=sys.stderr)
    return {"": report["rate"]["records_per_second"]}


def append(number, producers, records, record_bytes, processor=False):
    """Each producer has one append in flight. With `processor`, the row also measures the server's CPU time."""
    shape = dict(producers=producers, records=records, record_bytes=record_bytes, in_flight=1,
                 seconds=RATE_SECONDS)
    # NATS is faster with atomic batches from 100 records on.
    synced = Nats if records < 100 else NatsAtomic

    def measure(system):
        if not processor:
            return rate(system.append(**shape))
        # Pyramid needs two loads, because its CPU time includes building the remaining chunks.
        unshipped = system.append(**shape) if system.until_shipped else None
        start = system.processor_seconds()
        report = system.append(*system.until_shipped, **shape)
        used = system.processor_seconds() - start
        appended = rate(report)[""] * report["seconds"]
        return rate(unshipped or report) | {PROCESSOR: used / appended * 1e6}
    return Row(number, f"{producers} x {records} records of {record_bytes} B", {"": "/s", PROCESSOR: "µs"},
               (Pyramid, synced, NatsDefault), measure, ("", PROCESSOR) if processor else ("",))


def one_append(system):
    report = system.append(producers=1, records=1, record_bytes=1024, in_flight=1, seconds=SECONDS)
    return {name: report["latency_ms"][name] for name in PERCENTILES}


def append_beside_chunks(system):
    """One append at a time: on an idle Writer, and while it builds chunks from earlier records."""
    records = system.directory / "records"
    # Random hexadecimal digits compress to half their size.
    records.write_text("".join(f"{os.urandom(511).hex()}\n" for _ in range(CHUNK_RECORDS)))
    names = [f"chunk-{number}" for number in range(CHUNKS)]
    system.stream("create", "--chunk-bytes", 64 << 20, *names)
    for name in names:
        system.stream("append", name, "--file", records)
    chunk_bytes = records.stat().st_size
    # Writing back this file, or filling spare WAL segments, would inflate the quiet figure.
    records.unlink()
    time.sleep(SETTLE_SECONDS)
    quiet = one_append(system)["p99"]
    # With --wait, the commands would poll the Writer and compete with the appends.
    for name in names:
        system.stream("seal", name)
    shipped_before, start = system.count_shipped(names), time.monotonic()
    beside = one_append(system)["p99"]
    shipped, seconds = system.count_shipped(names), time.monotonic() - start
    if shipped == CHUNKS:
        raise RuntimeError("all chunks were built before the appends ended: raise CHUNKS")
    return {"p99": quiet, "p99 while chunks are built": beside, "ratio of the two": beside / quiet,
            "chunks shipped in that time": (shipped - shipped_before) * chunk_bytes / seconds / 1e6}


def push(per_second):
    """Appends at a fixed rate. Latency is measured from the time at which each record was due."""
    def measure(system):
        report = system.run("push", "--rate", per_second, "--seconds", SECONDS)["pushed_ms"]
        return {name: report[name] for name in PERCENTILES}
    # NATS syncs each record and cannot keep up with a higher rate.
    synced = (Nats,) if per_second <= 1000 else ()
    return Row(13, f"append to application at {per_second}/s", "ms", (Pyramid, *synced, NatsDefault),
               measure, PERCENTILES)


def read_rate(system, source, *flags):
    """Reads the history repeatedly for one second. `source` selects the Writer or chunks for Pyramid."""
    report = system.run("read", *flags)
    return report[source if isinstance(system, Pyramid) else "rate"]


def read(number, title, systems, source):
    def measure(system):
        return {"": read_rate(system, source, "--megabytes", 60)["megabytes_per_second"]}
    return Row(number, title, "MB/s", systems, measure)


def fan_out(system):
    """Eight readers each read all records."""
    report = read_rate(system, "from_writer", "--readers", 8, "--record-bytes", 100, "--megabytes", 20)
    return {"": report["records_per_second"]}


def many_streams(system):
    """Creates empty streams."""
    empty, start = system.resident_bytes(), time.monotonic()
    system.create(STREAMS)
    created = STREAMS / (time.monotonic() - start)
    memory = (system.resident_bytes() - empty) / STREAMS / 1e3
    return {"created": created, "memory per stream": memory, "kill -9 to the first append": restarted(system)}


def ingest(system):
    report = system.append(*system.until_shipped, producers=4, records=500, record_bytes=1024, in_flight=4,
                         seconds=5 * SECONDS)
    return {"": report["rate"]["megabytes_per_second"]}


def more_than_the_log(system):
    """Appends more than the WAL holds, so the rate depends on building chunks and snapshots."""
    report = system.append(*system.until_shipped, producers=16, records=1000, record_bytes=1024, in_flight=1,
                         appends=LOG_APPENDS)
    return {"": report["rate"]["megabytes_per_second"], "refused appends": sum(report["refusals"].values())}


def first_append(system):
    """Restarts a server whose log holds a few seconds of appends."""
    system.append(producers=4, records=10, record_bytes=1024, in_flight=1, seconds=SECONDS)
    return {"": restarted(system)}


def restarted(system):
    """Returns the milliseconds from a restart after kill -9 to the first acknowledgement."""
    system.server.stop(signal.SIGKILL)
    start = time.monotonic()
    system.server.start()
    system.append_once()
    return (time.monotonic() - start) * 1e3


def over_http(system):
    latency = one_append(system)
    batches = system.append(producers=16, records=100, record_bytes=1024, in_flight=1, seconds=RATE_SECONDS)
    return {f"one at a time, {name}": latency[name] for name in PERCENTILES} | {HTTP_RATE: rate(batches)[""]}


def overload(system):
    """A quiet tenant appends alone, and then beside a loud one. Each has its own process and streams."""
    quiet_shape = dict(producers=1, records=1, record_bytes=1024, in_flight=1, seconds=RATE_SECONDS)
    alone = system.append(**quiet_shape)["latency_ms"]["p99"]
    with ThreadPoolExecutor() as pool:
        # These are 260 MB in flight, four times the budget of the Writer.
        running = pool.submit(system.append, producers=32, streams=8, records=1000, record_bytes=1024, in_flight=8,
                              seconds=RATE_SECONDS + 2 * OVERLOAD_MARGIN_SECONDS)
        time.sleep(OVERLOAD_MARGIN_SECONDS)
        quiet, loud = system.append(**quiet_shape), running.result()
    beside = quiet["latency_ms"]["p99"]
    return {"quiet p99 alone": alone, "quiet p99 under overload": beside, QUIET_RATIO: beside / alone,
            "quiet appends refused": sum(quiet["refusals"].values()),
            "loud rate": loud["rate"]["records_per_second"], "loud p99": loud["latency_ms"]["p99"],
            "loud max": loud["latency_ms"]["max"], "loud appends refused": sum(loud["refusals"].values())}


def with_kafka(row):
    return replace(row, systems=(*row.systems, Kafka, KafkaDefault))


def replicated(number, row, nats=NatsReplicated):
    """Returns the same workload on three replicas."""
    return replace(row, number=number, title=f"3 replicas: {row.title}",
                   systems=(PyramidReplicated, nats, KafkaReplicated, KafkaReplicatedDefault))


ONE_APPEND = Row(1, "one append at a time", "ms", (Pyramid, Nats, NatsDefault), one_append, PERCENTILES)
ROWS = [
    with_kafka(ONE_APPEND),
    replicated(2, ONE_APPEND),
    append(4, 1, 100, 1024),
    with_kafka(append(6, 16, 1, 1024)),
    with_kafka(append(7, 16, 100, 1024)),
    with_kafka(append(8, 16, 1000, 1024, processor=True)),
    append(9, 16, 1000, 100),
    append(10, 16, 100, 16384),
    replicated(11, append(8, 16, 1000, 1024), NatsReplicatedAtomic),
    Row(12, "4 x 500 records, sustained to S3", "MB/s", (PyramidOnS3,), ingest),
    with_kafka(push(1000)),
    push(20000),
    replicated(15, push(1000)),
    read(16, "catch-up from the server", (Pyramid, NatsAtomic), "from_writer"),
    read(17, "catch-up from S3", (PyramidOnS3,), "from_chunks"),
    Row(18, f"{STREAMS:,} streams", STREAMS_UNITS, (Pyramid, Nats), many_streams, tuple(STREAMS_UNITS)),
    Row(19, "kill -9 to the first append", "ms", (Pyramid, Nats), first_append),
    Row(20, "8 readers of 100 B records", "/s", (Pyramid, NatsAtomic), fan_out),
    # No other system builds chunks.
    Row(21, "one append at a time", BESIDE_CHUNKS_UNITS, (PyramidWithLargeLog,), append_beside_chunks,
        tuple(BESIDE_CHUNKS_UNITS)),
    # No other system has a log with a budget.
    Row(22, "16 x 1000 records of 1024 B, four times the WAL", {"": "MB/s", "refused appends": ""},
        (PyramidWithSmallLog,), more_than_the_log, ("", "refused appends")),
    replicated(23, append(7, 16, 100, 1024), NatsReplicatedAtomic),
    Row(24, "HTTP appends", HTTP_UNITS, (PyramidOverHttp,), over_http, tuple(HTTP_UNITS)),
    Row(25, "two tenants", OVERLOAD_UNITS, (PyramidWithMemoryLimit,), overload, tuple(OVERLOAD_UNITS)),
]


def row_numbered(number):
    """Returns the first row with this number."""
    return next(row for row in ROWS if row.number == number)


def figures_of(row, results):
    """Returns the figures of a row by system and name. They are empty if the row did not run."""
    return next((it for it in results["rows"] if (it["row"], it["title"]) == (row.number, row.title)), {})


def by_column(row, name, figures):
    """Returns one figure by column title, with `None` for a system that did not run."""
    return {title: next((figures[system.name][name] for system in systems if system.name in figures), None)
            for title, systems in ({"Pyramid": row.systems[:1]} | OTHER_COLUMNS).items()}
