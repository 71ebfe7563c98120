"""The limits of the machine, and the goals that a run is checked against."""

import json
import mmap
import os
import platform
import re
import subprocess
import tempfile
import time
from pathlib import Path

from many_pods import GOALS as POD_GOALS
from rows import (ARCHIVE, BASELINE, CHUNKS, CPU_RATIO, OURS, P50_RISE, P99_RISE, READ_BYTES,
                  REFUSED, ROWS, SYNCS, medians, runs_of)
from systems import SYNC_DELAY_US

BANDWIDTH_SECONDS = 2
# The disk is measured by overwriting a file, as the WAL does with its segments.
FILE_BYTES, WRITE_BYTES = 512 << 20, 16 << 20

# The goal for a figure in every row that has it. The syncs leave room for background work and idle blocks.
GOALS = {SYNCS: 1.1, CHUNKS: 250, ARCHIVE: 250, REFUSED: 0, READ_BYTES: 3, CPU_RATIO: 1.3, P99_RISE: 8, P50_RISE: 2}
GOALS |= POD_GOALS
# Runs of one build differ by about this factor.
NOISE = 1.1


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


def describe_machine(tools):
    """Returns the CPU model, the number of usable cores, and the speed of the disk with and without the delay."""
    def sync_ms(*prefix):
        command = [*prefix, tools.pyramid, "bench", "machine", "--output=json", "--dir", tools.scratch]
        report = subprocess.run(command, cwd=tools.scratch, check=True, stdout=subprocess.PIPE).stdout
        return json.loads(report)["synced_write_ms"]["p50"]
    model = re.search(r"(?m)^model name\s*: (.+)", Path("/proc/cpuinfo").read_text())
    return {"cpu": model[1] if model else platform.machine(), "cores": len(os.sched_getaffinity(0)),
            "sync_ms": sync_ms(), "delayed_sync_ms": sync_ms(tools.slow_sync, str(SYNC_DELAY_US), "syncs"),
            "disk_megabytes_per_second": round(disk_bandwidth(tools.scratch))}


def is_regression(results, row, name):
    """Returns whether the median is worse by more than the noise, and each run is worse than all of the baseline."""
    runs, values = runs_of(results, row, name), medians(results, row, name)
    if row.is_rate(name):
        return max(runs[OURS]) < min(runs[BASELINE]) and values[OURS] * NOISE < values[BASELINE]
    return min(runs[OURS]) > max(runs[BASELINE]) and values[OURS] > values[BASELINE] * NOISE


def goals(results):
    """Yields a table line for each goal whose figures were measured, and for each regression."""
    def line(row, name, measured, required, is_met):
        return [row.number, f"{row.title}: {name}", measured, required, "met" if is_met else "MISSED"]
    for row in ROWS:
        for name in row.units:
            values = medians(results, row, name)
            if name in GOALS and OURS in values:
                yield line(row, name, row.format(name, values[OURS]), f"{row.format(name, GOALS[name])} or better",
                           row.best(name, [values[OURS], GOALS[name]]) == values[OURS])
            if {OURS, BASELINE} <= set(values) and is_regression(results, row, name):
                yield line(row, name, row.format(name, values[OURS]), f"baseline: {row.format(name, values[BASELINE])}", False)
