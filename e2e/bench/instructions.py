#!/usr/bin/env python3
"""Counts the instructions of a fixed number of appends under Valgrind, and compares them with instructions.json.

The counts leave out the kernel. Run this on an idle machine, because other work changes the counts of the replicas.
"""

import argparse
import json
import re
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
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
# Programs that together use less than this many cores are idle.
IDLE_CORES_MAX = 0.1
# One append is in flight at a time, so the timing does not decide which appends share a log entry.
WORKLOADS = {
    "one record over gRPC": ("grpc", {"appends": 300}),
    # These appends fill a chunk in each round.
    "100 records over gRPC": ("grpc", {"appends": 84, "records": 100}),
    "one record over HTTP": ("http", {"appends": 300}),
}


class CountedPyramid(PyramidWithPushers):
    """The setup of the comparison with each program under Callgrind, and with syncs that are not delayed."""

    sync_delay_us = 0
    # Heartbeats and archive objects follow the clock, so they would make the counts depend on the machine's speed.
    # Under Callgrind, a replica would also miss the default election timeout.
    options = (*PyramidWithPushers.options, "--election-timeout=20s", "--archive-interval=10m")

    def container(self, name, *command):
        return super().container(name, "valgrind", "--tool=callgrind", "--quiet", "--callgrind-out-file=counts.%p",
                                 f"--vgdb-prefix={self.directory}/vgdb", *command)

    def bootstrap(self):
        """A replica's first TLS handshake can outlast the command, because Callgrind translates its code first."""
        def has_bootstrapped():
            with suppress(RuntimeError):
                PyramidWithPushers.bootstrap(self)
                return True
        wait_until(has_bootstrapped, START_TIMEOUT, "the replicas did not form a group")

    def catch_up(self):
        """Waits until the replicas are idle. A request for their metrics would add to the counts."""
        def is_idle():
            before = self.processor_seconds()
            time.sleep(1)
            return self.processor_seconds() - before < IDLE_CORES_MAX
        return wait_until(is_idle, LOAD_SECONDS_MAX, "the replicas did not become idle")

    def take_counts(self):
        """Returns the instructions of the replicas and the two pushers since the last call."""
        def take(program):
            pid = program.process.pid
            subprocess.run(["vgdb", f"--vgdb-prefix={self.directory}/vgdb", f"--pid={pid}", "dump"], check=True, capture_output=True)
            [file] = program.directory.glob(f"counts.{pid}.*")
            count = int(re.search(r"(?m)^totals: (\d+)", file.read_text())[1])
            file.unlink()
            return count

        return list(map(take, (*self.server.programs, *self.pushers)))


def count_per_append(system, client, load):
    """Includes the chunks that the appends fill, but not the archive."""
    def run():
        system.take_counts()
        client.run({"producers": 1} | load)
        *replicas, producer, consumer = system.take_counts()
        metrics = system.replica_metrics()
        if any(it["sealed_chunks"] for it in metrics if it["leader"]):
            raise RuntimeError("the leader was idle before it had shipped its chunks")
        (_, follower), _, (_, leader) = sorted(zip((it["leader"] for it in metrics), replicas))
        return {"leader": leader, "follower": follower, "producer's pusher": producer, "consumer's pusher": consumer}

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
