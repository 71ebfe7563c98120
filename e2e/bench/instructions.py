#!/usr/bin/env python3
"""Counts the instructions of a fixed number of appends under Valgrind, and compares them with instructions.json.

Unlike CPU time, the counts hardly depend on the machine and its other work. They leave out the kernel.
"""

import argparse
import json
import re
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from comparison import PyramidWithPushers, wait_until
from systems import START_TIMEOUT, Tools
from table import markdown

BASELINE = Path(__file__).with_name("instructions.json")
# A count fails if it differs from the baseline by more than this share.
TOLERANCE = 0.05
# Each workload runs this often after a warm-up. Timers and retries only add instructions, so the lowest count is used.
ROUNDS = 3
# A load ends after its appends, and only a stuck one reaches this time.
LOAD_SECONDS_MAX = 600
# One append is in flight at a time, so the timing does not decide which appends share a log entry.
WORKLOADS = {
    "one record over gRPC": ("grpc", {"appends": 300}),
    "100 records over gRPC": ("grpc", {"appends": 80, "records": 100}),
    "one record over HTTP": ("http", {"appends": 300}),
}


class CountedPyramid(PyramidWithPushers):
    """The setup of the comparison with each program under Callgrind, and with syncs that are not delayed."""

    sync_delay_us = 0

    def container(self, name, *command):
        return super().container(name, "valgrind", "--tool=callgrind", "--quiet", "--callgrind-out-file=counts.%p",
                                 f"--vgdb-prefix={self.directory}/vgdb", *command)

    def take_counts(self):
        """Returns the instructions of each role since the last call."""
        def take(program):
            pid = program.process.pid
            subprocess.run(["vgdb", f"--vgdb-prefix={self.directory}/vgdb", f"--pid={pid}", "dump"], check=True, capture_output=True)
            [file] = program.directory.glob(f"counts.{pid}.*")
            count = int(re.search(r"(?m)^totals: (\d+)", file.read_text())[1])
            file.unlink()
            return count

        replicas = sorted(zip((it["leader"] for it in self.replica_metrics()), map(take, self.server.programs)))
        producer, consumer = map(take, self.pushers)
        return {"leader": replicas[-1][1], "follower": min(count for _, count in replicas[:-1]),
                "producer's pusher": producer, "consumer's pusher": consumer}


def count_per_append(system, client, load):
    """Includes the archive of the appends, and the chunks that they fill."""
    def run():
        system.take_counts()
        client.run({"producers": 1} | load)
        wait_until(lambda: not any(it["recovery_point_age_seconds"] for it in system.replica_metrics() if it["leader"]),
                   START_TIMEOUT, "the archive did not catch up")
        return system.take_counts()

    _, *rounds = (run() for _ in range(1 + ROUNDS))
    return {role: round(min(it[role] for it in rounds) / load["appends"]) for role in rounds[0]}


def measure(tools):
    counts = {}
    for name, (mode, load) in WORKLOADS.items():
        print(f"counting: {name}", file=sys.stderr, flush=True)
        with CountedPyramid(tools) as system, system.connect(mode, 1, LOAD_SECONDS_MAX) as client:
            counts[name] = count_per_append(system, client, load)
    return counts


def compare(counts, baseline):
    """Returns the lines of a table. The last cell of each says whether the count is within the tolerance."""
    def line(workload, role, count):
        if not (before := baseline.get(workload, {}).get(role)):
            return [workload, role, f"{count:,}", "", "", "NEW"]
        change = count / before - 1
        verdict = "ok" if abs(change) <= TOLERANCE else "MORE" if change > 0 else "FEWER"
        return [workload, role, f"{count:,}", f"{before:,}", f"{change:+.1%}", verdict]

    return [line(workload, *it) for workload, roles in counts.items() for it in roles.items()]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--programs", type=Path, required=True, help="the directory with Pyramid's programs, built with the profile dist")
    parser.add_argument("--load", type=Path, required=True, help="the program `pyramid-load`")
    parser.add_argument("--update", action="store_true", help=f"write the counts into {BASELINE.name}")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    with tempfile.TemporaryDirectory() as scratch:
        counts = measure(Tools(arguments.programs.resolve() / "pyramid", scratch, arguments.load.resolve()))
    lines = compare(counts, json.loads(BASELINE.read_text(encoding="utf-8")))
    print(markdown(["Append", "Program", "Instructions", "Baseline", "Change", "Result"], lines))
    if arguments.update:
        BASELINE.write_text(json.dumps(counts, indent=1) + "\n", encoding="utf-8")
    elif any(it[-1] != "ok" for it in lines):
        sys.exit(f"counts differ from the baseline by more than {TOLERANCE:.0%}. "
                 f"If that is intended, run `make bench-instructions UPDATE=1`, and commit {BASELINE.name}")


if __name__ == "__main__":
    main()
