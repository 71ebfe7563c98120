"""The limits of the machine, and the goals that a run is checked against."""

import mmap
import os
import platform
import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import postgresql
from comparison import COMMITTED, DELIVERED, RATE, SERVER_CPU, SYNCS
from databases import FIRST_RECORD
from many_pods import GOALS as POD_GOALS
from replay import CLI, DECODED, PUSHER, REBUILD_TIME
from rows import ARCHIVE, BASELINE, CHUNKS, OURS, P99_RISE, ROWS, values_of
from systems import SYNC_DELAY_US

BANDWIDTH_SECONDS = 2
# The disk is measured by overwriting a file, as the WAL does with its segments.
FILE_BYTES, WRITE_BYTES = 512 << 20, 16 << 20
# The smallest write of a Writer, and how often its sync is measured.
BLOCK_BYTES, SYNC_SAMPLES = 4096, 500

# The goal for a figure in every row that has it. The syncs leave room for background work and idle blocks.
GOALS = {SYNCS: 1.1, CHUNKS: 250, ARCHIVE: 250, P99_RISE: 8, FIRST_RECORD: 15}
GOALS |= {DECODED: 10, CLI: 1_000, PUSHER: 400, REBUILD_TIME: 2}
GOALS |= POD_GOALS
# Runs of one build differ by about this factor.
NOISE = 1.1
SYNCED_PEERS = ("kafka-synced", "nats-synced")
# The baseline of each of Pyramid's columns.
BASELINES = {OURS: BASELINE} | {it: f"{BASELINE}-{it}" for it in ("grpc", "http", "outbox-grpc", "outbox-http")}
# In a row and a figure, one of Pyramid's columns must reach this multiple of the best of some others.
RELATIVE_GOALS = [
    *((row, name, column, 1, ("debezium-synced",)) for column in ("outbox-grpc", "outbox-http")
      for row, name in (("databases-200", COMMITTED["p50"]), ("databases-1000", COMMITTED["p50"]), ("databases-highest", RATE))),
    *(("databases-backlog", RATE, column, 2, ("debezium-synced",)) for column in ("outbox-grpc", "outbox-http")),
    ("highest", RATE, "grpc", 2, SYNCED_PEERS),
    ("highest", RATE, "http", 1, SYNCED_PEERS),
    ("batches", RATE, "grpc", 1, ("kafka-synced",)),
    ("batches", RATE, "http", 1.5, SYNCED_PEERS),
    ("batches", SERVER_CPU, "grpc", 1, ("kafka-synced",)),
    ("producers", RATE, "http", 1.2, SYNCED_PEERS),
    ("producers", RATE, "grpc", 2, ("nats-synced",)),
    *(("fixed-3000", name, "http", 1, SYNCED_PEERS) for name in DELIVERED.values()),
    *(("one", "p50", column, NOISE, (BASELINES[column],)) for column in ("grpc", "http")),
]


def bandwidth(transfer):
    """Repeats `transfer`, which gets the bytes so far and returns those that it added. Returns MB/s."""
    start, total = time.monotonic(), 0
    while time.monotonic() - start < BANDWIDTH_SECONDS:
        total += transfer(total)
    return total / (time.monotonic() - start) / 1e6


def disk_bandwidth(directory):
    """Measures sequential writes that bypass the page cache, each followed by a sync."""
    # Direct I/O needs an aligned buffer.
    block = mmap.mmap(-1, WRITE_BYTES)
    block.write(os.urandom(WRITE_BYTES))
    with tempfile.NamedTemporaryFile(dir=directory) as file:
        descriptor = os.open(file.name, os.O_WRONLY | os.O_DIRECT | os.O_DSYNC)
        try:
            for offset in range(0, FILE_BYTES, WRITE_BYTES):
                os.pwrite(descriptor, block, offset)
            return bandwidth(lambda total: os.pwrite(descriptor, block, total % FILE_BYTES))
        finally:
            os.close(descriptor)


def synced_write_ms():
    """Returns the median time to overwrite a block in the working directory, and to sync it."""
    with tempfile.TemporaryFile(dir=".", buffering=0) as file:
        def write(index):
            start = time.perf_counter()
            os.pwrite(file.fileno(), os.urandom(BLOCK_BYTES), index * BLOCK_BYTES)
            os.fdatasync(file.fileno())
            return (time.perf_counter() - start) * 1e3
        file.write(bytes(SYNC_SAMPLES * BLOCK_BYTES))
        os.fsync(file.fileno())
        return round(statistics.median(map(write, range(SYNC_SAMPLES))), 3)


def describe_machine(tools):
    """Returns the CPU model, the number of usable cores, PostgreSQL's version, and the speed of the disk with and without the delay."""
    def sync_ms(*prefix):
        command = [*prefix, sys.executable, Path(__file__).resolve()]
        return float(subprocess.run(command, cwd=tools.scratch, check=True, stdout=subprocess.PIPE).stdout)
    model = re.search(r"(?m)^model name\s*: (.+)", Path("/proc/cpuinfo").read_text())
    return {"cpu": model[1] if model else platform.machine(), "cores": len(os.sched_getaffinity(0)),
            "postgresql": postgresql.version(), "sync_ms": sync_ms(), "delayed_sync_ms": sync_ms(tools.slow_sync, str(SYNC_DELAY_US), "syncs"),
            "disk_megabytes_per_second": round(disk_bandwidth(tools.scratch))}


def goals(results):
    """Yields a table line for each goal whose figure was measured, and for each one that is worse than the baseline."""
    def line(row, name, column, required, result):
        return [f"{row.title}: {name}", column, row.format(name, values_of(results, row, name)[column]), required, result]

    def verdict(row, name, value, goal):
        return "met" if row.best(name, [value, goal]) == value else "MISSED"

    for row_name, name, column, factor, others in RELATIVE_GOALS:
        row = ROWS[row_name]
        values, rule = values_of(results, row, name), f"{factor} × " * (factor != 1) + " and ".join(others)
        if {column, *others} <= set(values):
            goal = factor * row.best(name, [values[it] for it in others])
            yield line(row, name, column, f"{row.format(name, goal)} ({rule})", verdict(row, name, values[column], goal))
        elif column in values:
            yield line(row, name, column, rule, "not compared")
    for row in ROWS.values():
        for name in row.units:
            values = values_of(results, row, name)
            for column in filter(values.__contains__, BASELINES):
                value, before = values[column], values.get(BASELINES[column])
                if name in GOALS:
                    yield line(row, name, column, row.format(name, GOALS[name]), verdict(row, name, value, GOALS[name]))
                if before is not None and (value * NOISE < before if row.is_rate(name) else value > before * NOISE):
                    yield line(row, name, column, f"{row.format(name, before)} (baseline)", "worse")


# The delay of syncs applies to a whole process.
if __name__ == "__main__":
    print(synced_write_ms())
