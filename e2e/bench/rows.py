"""The rows of the benchmark: their workloads, their systems and their figures."""

import json
import signal
import statistics
import subprocess
import sys
import time
from bisect import bisect
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass

from many_pods import COUNTS, REFUSED, UNITS as POD_UNITS, ManyPods
from peers import KAFKA_NOT_SYNCED, KAFKA_SYNCED, NATS_SYNCED, Kafka, KafkaInProduction, Nats, NatsInProduction
from systems import (Pyramid, PyramidInProduction, PyramidOverHttp, PyramidReplicated, client_processor_seconds,
                     pyramid_with)

OURS, BASELINE = Pyramid.name, "Baseline"
PEERS = (KAFKA_SYNCED, NATS_SYNCED, KAFKA_NOT_SYNCED)

RECORD_BYTES = 1024
# The largest append that is not compressed. Rows that must fill the WAL use it.
PLAIN_RECORDS = 7
# The duration of a load that measures latency, and of one that measures a rate.
SECONDS, RATE_SECONDS = 3, 5
# The loud tenant starts this long before the quiet one, and ends this long after it.
OVERLOAD_MARGIN_SECONDS = 2
# NATS needs half a minute to create three times as many streams.
IDLE_STREAMS = 3_000
# To take the CPU out of the ceiling, the store and the load are this many times slower than what they model.
SLOWDOWN = 10
# The modelled load of the ceiling. The first seconds fill the pipeline, and are not counted.
CEILING_MEGABYTES_PER_SECOND, CEILING_SECONDS, CEILING_SKIPPED_SECONDS = 400, 60, 15
SAMPLE_SECONDS = 0.5
TRAFFIC_SECONDS = 10
# The Writer throttles above this use of its WAL. A quiet tenant is measured for this many throttled seconds.
THROTTLED_WAL, THROTTLED_SECONDS = 0.7, 5

# The names of figures.
RATE, CPU, SYNCS = "rate", "CPU time per record", "syncs per append and replica"
UPLOADED, CHUNKS, ARCHIVE = "rate until all is in the store", "chunks", "archive"
READ_BYTES, CPU_RATIO = "bytes read per appended byte", "CPU time, relative to one stream"
P99_RISE, P50_RISE = "p99, relative to alone", "p50, relative to alone"
SERVER_CPU = "CPU time per record, in the servers alone"
LATENCY = {"p50": "ms", "p99": "ms"}


@dataclass
class Row:
    """A workload, with one or several figures."""

    title: str
    # Pyramid's setup comes first.
    systems: tuple
    # Loads a system, and returns its figures by name.
    measure: callable
    # The unit of each figure. The first figure is the main one.
    units: dict
    runs: int = 3
    # The slowest rows run the baseline less often.
    baseline_runs: int = 3
    # Rows are numbered in the order of `GROUPS`.
    number: int = 0

    @property
    def main_figure(self):
        return next(iter(self.units))

    def runs_for(self, column):
        """Kafka without syncs is only shown for scale."""
        return min(self.runs, {BASELINE: self.baseline_runs, KAFKA_NOT_SYNCED: 1}.get(column, self.runs))

    def is_rate(self, name):
        """Returns whether a higher figure is better."""
        return self.units[name].endswith("/s")

    def speedup(self, name, ours, theirs):
        """Returns how many times better our figure is, or `None` if either is missing or 0."""
        if not ours or not theirs:
            return None
        return ours / theirs if self.is_rate(name) else theirs / ours

    def best(self, name, values):
        return max(values) if self.is_rate(name) else min(values)

    def format(self, name, value):
        """Returns a figure with its unit, or an empty cell for `None`."""
        if value is None:
            return ""
        unit = self.units[name]
        digits = 0 if value >= 100 or name in COUNTS else 1 if value >= 10 else 2
        return f"{value:,.{digits}f}{'' if unit in ('/s', '') else ' '}{unit}"


def append(system, *flags, producers=1, records=1, in_flight=1, **shape):
    report = system.append(*flags, producers=producers, records=records, record_bytes=RECORD_BYTES,
                           in_flight=in_flight, **shape)
    if report.get("refusals"):
        print(f"warning: appends were refused: {report['refusals']}", file=sys.stderr)
    return report


def one_append(system, *flags):
    latency = append(system, *flags, seconds=SECONDS)["latency_ms"]
    return {name: latency[name] for name in LATENCY}


def one_append_and_its_syncs(system):
    latency, before = one_append(system), system.count_syncs()
    # One stream suffices, and `pyramid bench` would also sync to create and delete the others.
    appends = append(system, seconds=SECONDS, streams=1)["append_count"]
    return latency | {SYNCS: (system.count_syncs() - before) / appends / system.replicas}


def small_appends(system):
    return {RATE: append(system, producers=64, seconds=RATE_SECONDS)["rate"]["records_per_second"]}


def batches(records):
    """The CPU time is that of servers and client together, because Kafka compresses in the client."""
    def measure(system):
        def used():
            return system.processor_seconds() + client_processor_seconds()
        shape, is_pyramid = dict(producers=16, records=records, seconds=RATE_SECONDS), isinstance(system, Pyramid)
        before, servers_before = used(), system.processor_seconds()
        report = append(system, *(["--shipped"] if is_pyramid else []), **shape)
        if is_pyramid:
            system.wait_for_archive()
        millions = report["append_count"] * records / 1e6
        figures = {RATE: report["rate"]["records_per_second"], CPU: (used() - before) / millions,
                   SERVER_CPU: (system.processor_seconds() - servers_before) / millions}
        if is_pyramid:
            # The first load has included the time to build and upload all chunks.
            figures |= {UPLOADED: figures[RATE], RATE: append(system, **shape)["rate"]["records_per_second"]}
        return figures
    return measure


def push(per_second):
    """Appends to one stream at a fixed rate. Latency is measured from the time at which each record was due."""
    def measure(system):
        if isinstance(system, Pyramid) and system.streams > 1:
            system.create(system.streams - 1)
        latency = system.run("push", rate=per_second, seconds=SECONDS)["pushed_ms"]
        return {name: latency[name] for name in LATENCY}
    return measure


def catch_up(source):
    """Reads a history repeatedly for one second."""
    return lambda system: {RATE: system.run("read", megabytes=60)[source]["megabytes_per_second"]}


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


def over_http(system):
    latency = one_append(system)
    rate = append(system, producers=16, records=100, seconds=RATE_SECONDS)["rate"]["records_per_second"]
    return latency | {"16 producers × 100 records": rate}


def two_tenants(system):
    """A quiet tenant appends alone, and then beside a loud one. Each has its own identity, process and streams."""
    quiet = system.second_tenant()
    alone = one_append(system, quiet)["p99"]
    with ThreadPoolExecutor() as pool:
        # These are 260 MB in flight, four times the budget of the Writer.
        loud = pool.submit(append, system, producers=32, streams=8, records=1000, in_flight=8,
                           seconds=RATE_SECONDS + 2 * OVERLOAD_MARGIN_SECONDS)
        time.sleep(OVERLOAD_MARGIN_SECONDS)
        beside = append(system, quiet, seconds=RATE_SECONDS)["latency_ms"]["p99"]
        return {"p99 beside the loud one": beside, "p99 alone": alone, P99_RISE: beside / alone,
                "rate of the loud one": loud.result()["rate"]["records_per_second"]}


def throttled_tenants(system):
    """A quiet tenant appends alone, and then in the seconds in which a loud one is throttled."""
    def is_throttled():
        metrics = system.metrics()
        return metrics["wal_used_bytes"] > THROTTLED_WAL * metrics["wal_max_bytes"]

    quiet = system.second_tenant()
    alone, medians_ms = one_append(system, quiet)["p50"], []
    command = system.command("append", producers=4, records=1000, record_bytes=RECORD_BYTES, in_flight=2,
                             seconds=24 * 3600)
    deadline = time.monotonic() + system.workload_timeout
    with subprocess.Popen(command, cwd=system.directory, stdout=subprocess.DEVNULL) as load:
        try:
            while len(medians_ms) < THROTTLED_SECONDS:
                if load.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError(f"{' '.join(command)} was throttled for only {len(medians_ms)} s")
                if not is_throttled():
                    time.sleep(SAMPLE_SECONDS)
                    continue
                median_ms = append(system, quiet, seconds=1)["latency_ms"]["p50"]
                if is_throttled():
                    medians_ms.append(median_ms)
        finally:
            load.kill()
    beside = statistics.median(medians_ms)
    return {"p50 beside the throttled one": beside, "p50 alone": alone, P50_RISE: beside / alone}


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


def ceiling(streams, baseline_runs):
    """Measures how fast chunks and the archive advance under more load than the store may take."""
    def measure(system):
        samples = watch_load(system, streams, 100, CEILING_MEGABYTES_PER_SECOND / SLOWDOWN, CEILING_SECONDS)
        times = list(samples)
        counted = times[bisect(times, CEILING_SKIPPED_SECONDS):]

        def archived_bytes(now):
            """The archive has what had been appended at the recovery point."""
            before = bisect(times, now - samples[now]["recovery_point_age_seconds"])
            return samples[times[before - 1]]["appended_bytes_total"] if before else 0

        def rate(position):
            return statistics.linear_regression(counted, list(map(position, counted))).slope * SLOWDOWN / 1e6
        return {CHUNKS: rate(lambda now: samples[now]["chunks_shipped_plain_bytes_total"]), ARCHIVE: rate(archived_bytes)}
    title = f"{CEILING_MEGABYTES_PER_SECOND} MB/s on {streams} stream{'s' * (streams > 1)}, with the CPU taken out"
    return Row(title, (pyramid_with(*DEFAULT_POD, s3_slowdown=SLOWDOWN),), measure, {CHUNKS: "MB/s", ARCHIVE: "MB/s"},
               runs=1, baseline_runs=baseline_runs)


def active_streams(streams, megabytes_per_second, wal, seconds):
    """Appends well over what the WAL holds. Refusals are counted by the Writer, because clients retry them."""
    def measure(system):
        samples = watch_load(system, streams, PLAIN_RECORDS, megabytes_per_second, seconds)
        last = samples[max(samples)]
        return {REFUSED: last["refusals_total"],
                RATE: (last["appended_records_total"] - samples[min(samples)]["appended_records_total"])
                * RECORD_BYTES / max(samples) / 1e6,
                "peak use of the WAL": max(it["wal_used_bytes"] / it["wal_max_bytes"] for it in samples.values()) * 100}
    title = f"{megabytes_per_second} MB/s on {streams:,} streams for {seconds} s, with a WAL of {wal}"
    system = pyramid_with("--max-memory-bytes=1GiB", f"--max-wal-bytes={wal.replace(' ', '')}", s3_slowdown=1)
    return Row(title, (system,), measure, {REFUSED: "", RATE: "MB/s", "peak use of the WAL": "%"}, runs=1, baseline_runs=0)


def interleaved(records, in_flight, appends):
    """Builds chunks from the WAL. The smallest memory limit has a cache that a short load exceeds."""
    def cost(system, streams):
        read, used = system.process_counter("io", "rchar"), system.processor_seconds()
        append(system, "--shipped", streams=streams, records=records, in_flight=in_flight, appends=appends)
        system.wait_for_archive()
        return system.process_counter("io", "rchar") - read, system.processor_seconds() - used

    def measure(system):
        (_, used_by_one), (read, used) = cost(system, 1), cost(system, 100)
        return {READ_BYTES: read / (appends * records * RECORD_BYTES), CPU_RATIO: used / used_by_one}
    return Row(f"100 interleaved streams, {records} record{'s' * (records > 1)} per append",
               (pyramid_with("--max-memory-bytes=256MiB"),), measure, {READ_BYTES: "", CPU_RATIO: ""}, baseline_runs=1)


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


DEFAULT_POD = ("--max-memory-bytes=1GiB", "--max-wal-bytes=6GiB")
IN_PRODUCTION, BEST_CASE = (PyramidInProduction, KafkaInProduction, NatsInProduction), (Pyramid, Kafka, Nats)
BATCH_UNITS = {RATE: "/s", UPLOADED: "/s", CPU: "µs", SERVER_CPU: "µs"}
GROUPS = {
    "main": [
        Row("One append at a time", IN_PRODUCTION, one_append_and_its_syncs, LATENCY | {SYNCS: ""}),
        Row("64 producers × 1 record", IN_PRODUCTION, small_appends, {RATE: "/s"}),
        Row("16 producers × 100 records", IN_PRODUCTION, batches(100), BATCH_UNITS, baseline_runs=1),
        Row("Append to application, 200/s on one of the streams", IN_PRODUCTION, push(200), LATENCY),
    ],
    "best-case": [
        Row("One append at a time", BEST_CASE, one_append, LATENCY),
        Row("16 producers × 1,000 records", BEST_CASE, batches(1000), BATCH_UNITS),
        Row("Append to application, 1,000/s", BEST_CASE, push(1000), LATENCY),
        Row("Catch-up from the server", (Pyramid, Nats), catch_up("from_writer"), {RATE: "MB/s"}),
        Row(f"{IDLE_STREAMS:,} idle streams", (Pyramid, Nats), idle_streams,
            {"created": "/s", "memory per stream": "KB", "`kill -9` to the first append": "ms"}),
    ],
    "pyramid": [
        Row("HTTP: one append at a time", (PyramidOverHttp,), over_http, LATENCY | {"16 producers × 100 records": "/s"}),
        Row("Catch-up from the model of S3", (pyramid_with(s3_slowdown=1),), catch_up("from_chunks"), {RATE: "MB/s"}),
        Row("A quiet tenant while a loud one overloads the Writer", (pyramid_with("--max-memory-bytes=1GiB"),), two_tenants,
            {"p99 beside the loud one": "ms", "p99 alone": "ms", P99_RISE: "", "rate of the loud one": "/s"}),
    ],
    "limits": [
        ceiling(streams=1, baseline_runs=1),
        ceiling(streams=8, baseline_runs=0),
        active_streams(3_000, megabytes_per_second=5, wal="512 MiB", seconds=200),
        active_streams(10_000, megabytes_per_second=50, wal="6 GiB", seconds=200),
        interleaved(records=10, in_flight=64, appends=20_000),
        interleaved(records=1, in_flight=256, appends=100_000),
        Row("A quiet tenant while a loud one is throttled",
            (pyramid_with("--max-memory-bytes=1GiB", "--max-wal-bytes=128MiB", "--segment-bytes=16MiB",
                          s3_slowdown=SLOWDOWN),), throttled_tenants,
            {"p50 beside the throttled one": "ms", "p50 alone": "ms", P50_RISE: ""}, baseline_runs=1),
    ],
    "traffic": [
        Row("Bytes per appended byte, with 100 records per append", (PyramidReplicated,), traffic,
            dict.fromkeys((TO_FOLLOWER, *TRAFFIC_METRICS, IN_CHUNKS), "%"), runs=1),
    ],
    "pods": [
        Row(f"{ManyPods.pods:,} Pods on three replicas of {ManyPods.memory_mib // 1024} GiB", (ManyPods,), ManyPods.measure,
            POD_UNITS, runs=1, baseline_runs=0),
    ],
}
# The limits take too long to be part of every run, and the Pods need root.
DEFAULT_GROUPS = ("main", "best-case", "pyramid", "traffic")
ROWS = [row for rows in GROUPS.values() for row in rows]
for position, numbered in enumerate(ROWS, 1):
    numbered.number = position


def runs_of(results, row, name):
    """Returns the values of one figure in all runs, by column. A column without the figure is left out."""
    columns = results["rows"].get(str(row.number), {}).get("columns", {})
    return {title: figures[name] for title, figures in columns.items() if name in figures}


def medians(results, row, name):
    return {title: statistics.median(values) for title, values in runs_of(results, row, name).items()}
