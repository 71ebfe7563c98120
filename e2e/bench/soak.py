#!/usr/bin/env python3
"""Loads three replicas for a long time, and plots memory, open files, disk space and latency.

Producers append through the pusher at a fixed rate, and the pusher delivers every record to a handler.
Retention trims the busy streams, the chunks of the slow ones are merged, and the log is archived.
The run fails if an append is refused, a process exits, or a record does not arrive once and in order.
"""

import argparse
import json
import os
import re
import statistics
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict, deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from measure import print_header, print_line
from plot import plot
from systems import WORKLOAD_TIMEOUT, PyramidReplicated, Tools

BUSY_STREAMS = [f"busy-{number}" for number in range(4)]
SLOW_STREAMS = [f"slow-{number}" for number in range(20)]
RECORD_BYTES, BUSY_APPEND_RECORDS = 1024, 100
# A slow stream gets one record in this time, and each one becomes a chunk.
SLOW_INTERVAL_SECONDS = 2
BUSY_FLAGS = ("--max-bytes", "256MiB")
SLOW_FLAGS = ("--chunk-age", "1s")
# Each replica has the memory of a default Pod. The short waits let deletions follow within minutes.
WRITER_FLAGS = ("--max-memory-bytes", "3GiB", "--max-wal-bytes", "2GiB", "--chunk-age", "30s",
                "--chunk-url-lifetime", "15s")
SAMPLES = 120
# The summary compares the second and the last of this many parts. The first one is the warm-up.
PARTS = 4
# A run without one of these has not tested what it claims.
COUNTERS = ("chunks_shipped_total", "chunks_merged_total", "archive_objects_total")


class Handler(BaseHTTPRequestHandler):
    """Follows the rule of docs/reference/push-protocol.md, with its positions in memory."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self):
        push, state = json.loads(self.rfile.read(int(self.headers["Content-Length"]))), self.server
        stream, cursor, records = push["stream"], push["cursor"], push["records"]
        is_next = state.positions.get(cursor) == push["base"]
        if is_next:
            start = state.received[stream]
            if [record["offset"] for record in records] != list(range(start, start + len(records))):
                state.errors.append(f"a push of {stream} does not continue at offset {start}")
            if records:
                state.delays_ms.append(time.time() * 1e3 - records[0]["time_ms"])
            state.positions.update(push["positions"])
            state.received[stream] = start + len(records)
        body = json.dumps({"position": push["next"] if is_next else state.positions.get(cursor)}).encode()
        self.send_response(200 if is_next else 409)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class Application(ThreadingHTTPServer):
    # The slow streams connect at once. With Python's backlog of 5, TCP would retry after a second.
    request_queue_size = 128

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.positions, self.received, self.delays_ms, self.errors = {}, Counter(), deque(), []
        threading.Thread(target=self.serve_forever, daemon=True).start()


def produce(address, stream, records, interval, stop, latencies_ms):
    """Appends every `interval` seconds until `stop` is set, and returns the number of records."""
    # Random hexadecimal digits compress to half their size. Bodies repeat too rarely for zstd to notice.
    bodies = ["".join(f'"{os.urandom(RECORD_BYTES // 2 - 1).hex()}"\n' for _ in range(records)).encode()
              for _ in range(100)]
    headers = {"Pyramid-Version": "1", "Content-Type": "application/x-ndjson"}
    connection, start, count = HTTPConnection(address, timeout=WORKLOAD_TIMEOUT), time.monotonic(), 0
    while not stop.wait((due := start + count * interval) - time.monotonic()):
        connection.request("POST", f"/v1/streams/{stream}/records", bodies[count % len(bodies)], headers)
        response = connection.getresponse()
        text = response.read()
        if response.status != 200:
            raise RuntimeError(f"append to {stream}: {text}")
        latencies_ms.append((time.monotonic() - due) * 1e3)
        count += 1
    return count * records


def directory_mib(directory):
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                total += os.stat(f"{parent}/{name}").st_size
    return total / 2**20


def percentiles(times):
    """Empties a queue to which other threads add."""
    taken = sorted(times.popleft() for _ in range(len(times)))
    if not taken:
        raise RuntimeError("no record was appended or pushed between two samples")
    return {"p50": taken[len(taken) // 2], "p99": taken[len(taken) * 99 // 100]}


def sample(info, pids, latencies_ms, delays_ms):
    """Returns the current values by chart and line."""
    def resident_mib(pid):
        return int(re.search(r"VmRSS:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())[1]) / 1024
    return {
        "Resident memory in MiB": {name: resident_mib(pid) for name, pid in pids.items()},
        "Open files": {name: len(os.listdir(f"/proc/{pid}/fd")) for name, pid in pids.items()},
        "WAL on disk in MiB": {f"replica {it['id']}": directory_mib(f"{it['data_dir']}/wal") for it in info["replicas"]},
        "Object store in MiB": {"all objects": directory_mib(info["objects"])},
        "Append to acknowledgement in ms": percentiles(latencies_ms),
        "Log to application in ms": percentiles(delays_ms),
    }


def run(system, application, arguments):
    """Returns the points by chart and line, and the number of appended records by stream."""
    info = json.loads((system.directory / ".pyramid/dev.json").read_text())
    pids = {f"replica {it['id']}": int(Path(it["data_dir"], "pid").read_text()) for it in info["replicas"]}
    pids["pusher"] = info["pid"]
    busy_interval = len(BUSY_STREAMS) * BUSY_APPEND_RECORDS / arguments.rate
    loads = (dict.fromkeys(BUSY_STREAMS, (BUSY_APPEND_RECORDS, busy_interval))
             | dict.fromkeys(SLOW_STREAMS, (1, SLOW_INTERVAL_SECONDS)))
    charts, latencies_ms, stop = defaultdict(lambda: defaultdict(list)), deque(), threading.Event()
    with ThreadPoolExecutor(len(loads)) as pool:
        producers = {stream: pool.submit(produce, info["local"], stream, *load, stop, latencies_ms)
                     for stream, load in loads.items()}
        try:
            start = time.monotonic()
            for number in range(1, SAMPLES + 1):
                minute = arguments.minutes * number / SAMPLES
                time.sleep(max(start + 60 * minute - time.monotonic(), 0))
                if application.errors or any(producer.done() for producer in producers.values()):
                    break
                values = sample(info, pids, latencies_ms, application.delays_ms)
                for title, lines in values.items():
                    for name, value in lines.items():
                        charts[title][name].append((minute, value))
                print(f"minute {minute:.1f}:", *(f"{title}: {max(lines.values()):,.0f};" for title, lines
                                                 in values.items()), file=sys.stderr)
        finally:
            stop.set()
    return charts, Counter({stream: producer.result() for stream, producer in producers.items()})


def check(system, application, appended):
    """Waits for the last pushes. Returns the counters of all replicas, and the trimmed records."""
    deadline = time.monotonic() + WORKLOAD_TIMEOUT
    while not application.errors and application.received != appended and time.monotonic() < deadline:
        time.sleep(0.1)
    if application.errors or application.received != appended:
        sys.exit(f"appended {appended}, received {application.received}: {application.errors}")
    totals = {"records appended and pushed": appended.total(), "records trimmed": sum(
        json.loads(line)["first_offset"] for line in system.stream("ls", "--output", "json").splitlines())}
    metrics = system.metrics()
    return totals | {name: int(metrics[name]) for name in COUNTERS}


def print_summary(charts):
    print_header(["chart", "line", "median of the second quarter", "median of the last quarter", "maximum"])
    for title, lines in charts.items():
        for name, points in lines.items():
            values, part = [value for _, value in points], SAMPLES // PARTS
            figures = statistics.median(values[part:2 * part]), statistics.median(values[-part:]), max(values)
            print_line([title, name, *(f"{figure:,.1f}" for figure in figures)])


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", type=Path, help="the directory with `pyramid`")
    parser.add_argument("--minutes", type=float, default=70, help="connections to a Writer are closed after 65")
    parser.add_argument("--rate", type=int, default=10_000, help="records of 1 KiB per second")
    parser.add_argument("--plot", type=Path, default="soak.svg", metavar="FILE")
    arguments = parser.parse_args()
    application = Application()
    with tempfile.TemporaryDirectory() as scratch:
        system = PyramidReplicated(Tools(arguments.programs.resolve() / "pyramid", scratch))
        system.options += WRITER_FLAGS
        with system:
            # --subscribe would create the streams with the default settings.
            system.stream("create", *BUSY_FLAGS, *BUSY_STREAMS)
            system.stream("create", *SLOW_FLAGS, *SLOW_STREAMS)
            system.server.stop()
            system.options += tuple(f"--subscribe={stream}=http://127.0.0.1:{application.server_port}/"
                                    for stream in BUSY_STREAMS + SLOW_STREAMS)
            system.server = system.program()
            system.server.start()
            charts, appended = run(system, application, arguments)
            totals = check(system, application, appended)
    arguments.plot.write_text(plot([(title, "minutes", lines) for title, lines in charts.items()]))
    print_summary(charts)
    print(*(f"{name}: {value:,}" for name, value in totals.items()), f"plot: {arguments.plot}", sep="\n")
    if not all(totals.values()):
        sys.exit("a total is zero; the run was too short")


if __name__ == "__main__":
    main()
