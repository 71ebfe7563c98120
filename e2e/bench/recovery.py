#!/usr/bin/env python3
"""Measures what a disaster costs, what the archive costs, and how long `pyramid recover` takes.

Each case fills a bucket through a real Writer, and kills it. `load` does that under half the sustained
rate. `size` recovers many chunks and many bytes twice: with the archive, and from the chunks alone. Its
10 GB case needs 12 GB of disk. `age` recovers from the oldest snapshot that the default chunk age allows.
"""

import argparse
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from measure import Tools, print_line
from systems import PyramidOnS3, free_port

STREAMS, CHUNKS_PER_STREAM = 1_000, 10
# The large case appends a file of 100 MB this many times.
FILE_RECORDS, FILE_COPIES = 100_000, 100
# The snapshot can be two hours old, and an archive object is stored every 2 s.
ARCHIVE_OBJECTS_MAX = 3_600
# The size of an append of `pyramid bench append`, in bytes.
APPEND_BYTES = 100 * 1024


class WatchedWriter(PyramidOnS3):
    """A Writer with a chosen archive interval, whose metrics can be read."""

    def __init__(self, tools, interval_seconds):
        super().__init__(tools)
        self.ops = f"127.0.0.1:{free_port()}"
        self.options = ["--archive-interval-ms", round(interval_seconds * 1000), "--ops-listen", self.ops]

    def metric(self, name):
        with urllib.request.urlopen(f"http://{self.ops}/metrics") as response:
            found = re.search(rf"(?m)^pyramid_writer_{name} (\S+)", response.read().decode())
        return float(found[1])


def many_chunks(writer):
    """Ships one record per chunk, and returns the number of records."""
    names = [f"stream-{number:04}" for number in range(STREAMS)]
    writer.stream("create", "--chunk-bytes", 1, *names)

    def fill(name):
        for number in range(CHUNKS_PER_STREAM):
            writer.stream("append", name, number)
        writer.stream("seal", name, "--wait")
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(fill, names))
    return STREAMS * CHUNKS_PER_STREAM


def many_bytes(writer, copies=FILE_COPIES, slow_stream=None):
    """Ships 100 MB per copy that compress to half their size, and returns the number of records."""
    records = writer.directory / "records"
    with records.open("w") as file:
        file.writelines(f"{os.urandom(500).hex()}\n" for _ in range(FILE_RECORDS))
    writer.stream("create", "large")
    for _ in range(copies):
        if slow_stream:
            writer.stream("append", slow_stream, "x")
        writer.stream("append", "large", "--file", records)
        writer.stream("seal", "large", "--wait")
    return (FILE_RECORDS + bool(slow_stream)) * copies


def long_archive(writer):
    """Appends small records to many streams until the archive has the objects of two hours."""
    names, records = [f"stream-{number:04}" for number in range(STREAMS)], 0
    writer.stream("create", *names)
    while writer.metric("archive_objects_total") < ARCHIVE_OBJECTS_MAX:
        writer.stream("append", names[records % STREAMS], "x")
        records += 1
        time.sleep(0.05)
    return records


def large_archive(writer):
    """Appends half the WAL budget. A slow stream holds up two snapshots, each for a quarter of it."""
    writer.stream("create", "slow")
    return many_bytes(writer, copies=10, slow_stream="slow")


def recover(writer, data_dir, *flags):
    """Recovers into a new directory, and returns the report and the cells for time and memory."""
    command = [writer.tools.pyramid, "recover", *writer.store_options, "--kek-file", ".pyramid/kek",
               "--data-dir", data_dir, "--take-over", "--output", "json", *flags]
    start = time.monotonic()
    with subprocess.Popen(command, cwd=writer.directory, stdout=subprocess.PIPE) as process:
        output = process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)
    seconds = time.monotonic() - start
    if status != 0:
        sys.exit(f"pyramid recover failed with exit code {os.waitstatus_to_exitcode(status)}:\n{output[:2000]}")
    return json.loads(output), [f"{seconds:.1f} s", f"{usage.ru_maxrss / 1024:.0f} MiB"]


def overload(writer, streams, seconds):
    """Returns the sustained rate in bytes/s, the uploaded bytes per byte, and the worst recovery point."""
    worst = 0
    with ThreadPoolExecutor(1) as pool:
        load = pool.submit(writer.append, "--shipped", streams=streams, seconds=seconds)
        while not load.done():
            worst = max(worst, writer.metric("recovery_point_age_seconds"))
            time.sleep(0.2)
    report = load.result()
    appended = report["appends"] * APPEND_BYTES
    uploaded = sum(writer.metric(f"{part}_stored_bytes_total") for part in ("archive", "chunks_shipped"))
    return appended / report["seconds"], uploaded / appended, worst


def disaster(writer, streams, rate, seconds):
    """Kills the Writer under a steady load, recovers it, and returns the cells."""
    command = [*writer.client(), "append", "--streams", streams, "--seconds", 3600,
               "--rate", round(rate / APPEND_BYTES)]
    with subprocess.Popen(list(map(str, command)), cwd=writer.directory, stderr=subprocess.DEVNULL) as load:
        time.sleep(seconds)
        killed = time.time()
        writer.server.stop(signal.SIGKILL)
        load.kill()
    report, cells = recover(writer, "recovered")
    newest = max((stream["newest_time_ms"] or 0 for stream in report["streams"]), default=0)
    return [f"{min(killed - newest / 1000, seconds):.1f} s", *cells]


def measure_load(tools, arguments):
    print_line(["streams", "interval", "sustained rate", "uploaded per byte", "recovery point under overload",
                "lost at half the rate", "recovery", "peak memory"])
    print_line(["---"] * 8)
    for interval in arguments.intervals:
        for streams in (4, STREAMS):
            with WatchedWriter(tools, interval) as writer:
                rate, uploaded, worst = overload(writer, streams, arguments.seconds)
            with WatchedWriter(tools, interval) as writer:
                cells = disaster(writer, streams, rate / 2, arguments.seconds)
            print_line([f"{streams:,}", f"{interval} s", f"{rate / 1e6:.0f} MB/s", f"{uploaded:.2f}",
                        f"{worst:.1f} s", *cells])


def measure_size(tools, _):
    print_line(["data", "from", "time", "peak memory"])
    print_line(["---"] * 4)
    for title, fill in ((f"{STREAMS * CHUNKS_PER_STREAM:,} chunks", many_chunks), ("10 GB", many_bytes)):
        with PyramidOnS3(tools) as writer:
            records = fill(writer)
            subprocess.run([tools.pyramid, "drain"], cwd=writer.directory, capture_output=True, check=True)
            writer.server.stop(signal.SIGKILL)
            for source, flags in (("archive", []), ("chunks", ["--from-chunks"])):
                print_line([title, source, *recover_all(writer, records, source, *flags)])


def measure_age(tools, _):
    print_line(["since the snapshot", "time", "peak memory"])
    print_line(["---"] * 3)
    # The short interval stores the objects of two hours within minutes.
    cases = ((f"{ARCHIVE_OBJECTS_MAX:,} archive objects, {STREAMS:,} unsealed streams", 0.1, long_archive),
             ("1 GB of log", 2, large_archive))
    for title, interval, fill in cases:
        writer = WatchedWriter(tools, interval)
        writer.options += ["--wal-bytes-max", "2GiB"]
        with writer:
            records = fill(writer)
            # A drain would seal the slow streams.
            while writer.metric("recovery_point_age_seconds") > 0:
                time.sleep(0.2)
            writer.server.stop(signal.SIGKILL)
            print_line([title, *recover_all(writer, records, "recovered")])


def recover_all(writer, records, data_dir, *flags):
    """Works like `recover`, but fails unless it yields this many records. Returns the cells."""
    report, cells = recover(writer, data_dir, *flags)
    recovered = sum(it["next_offset"] - it["first_offset"] for it in report["streams"])
    if recovered != records:
        sys.exit(f"recovered {recovered} of {records} records")
    return cells


def main():
    tables = {"load": measure_load, "size": measure_size, "age": measure_age}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", type=Path, help="the directory with `pyramid`")
    parser.add_argument("weed", type=Path, help="the program `weed` of SeaweedFS")
    parser.add_argument("--only", choices=tables, help="print only this table")
    parser.add_argument("--seconds", type=int, default=90, help="the duration of each load")
    parser.add_argument("--intervals", type=int, nargs="+", default=[2, 60], metavar="SECONDS",
                        help="the archive intervals")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        tools = Tools(arguments.programs.resolve(), arguments.weed.resolve(), scratch)
        store = tools.store()
        try:
            for name in [arguments.only] if arguments.only else tables:
                tables[name](tools, arguments)
                print()
        finally:
            store.stop(signal.SIGKILL)


if __name__ == "__main__":
    main()
