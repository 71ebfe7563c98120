#!/usr/bin/env python3
"""Counts the instructions of a fixed number of appends under Valgrind, and compares them with instructions.json.

The counts leave out the kernel, and the work of each program's timers, which grows with the duration of the appends.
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
from statistics import median

from comparison import PyramidWithPushers, wait_until
from systems import Tools, writer_metrics
from table import markdown

BASELINE = Path(__file__).with_name("instructions.json")
# A count fails if it differs from the baseline by more than this share.
TOLERANCE = 0.05
# Each workload runs this often after a warm-up. The median leaves out the rounds in which a rare timer has fired.
ROUNDS = 5
# The instructions per second of an idle program are the median of this many windows. Every frequent timer fires in each.
IDLE_WINDOWS, IDLE_WINDOW_SECONDS = 3, 10
# A round is repeated if the leader has changed in it, which a stalled machine can cause.
ATTEMPTS_MAX = 3
# Only a stuck start, load or upload reaches this time.
WAIT_SECONDS_MAX = 600
# The loads of each mode of `pyramid-load`. One append is in flight at a time, so the timing does not decide which
# appends share a log entry.
WORKLOADS = {
    "http": {"one record over HTTP": {"appends": 250}},
    # The 84 appends fill one chunk in each round.
    "grpc": {"one record over gRPC": {"appends": 250}, "100 records over gRPC": {"appends": 84, "records": 100}},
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
        """A replica's first TLS handshake can outlast the command, because Callgrind translates its code first.

        If the first vote fails for that reason, the next one follows only after the long election timeout.
        """
        def has_bootstrapped():
            with suppress(RuntimeError, subprocess.TimeoutExpired):
                PyramidWithPushers.bootstrap(self)
                return True
        wait_until(has_bootstrapped, WAIT_SECONDS_MAX, "the replicas did not form a group")

    def catch_up(self):
        """Does not wait, because a request for metrics would add to the counts."""
        return 0

    def wait_for_chunks(self):
        """Asks only the leader, and seldom. Beside the work for a chunk, these few requests hardly count."""
        def has_shipped():
            time.sleep(1)
            return not writer_metrics([self.leader_address])["sealed_chunks"]
        wait_until(has_shipped, WAIT_SECONDS_MAX, "the leader did not ship its chunks")

    def take_counts(self):
        """Returns the instructions of the replicas and the two pushers since the last call, each with the time."""
        def take(program):
            pid = program.process.pid
            subprocess.run(["vgdb", f"--vgdb-prefix={self.directory}/vgdb", f"--pid={pid}", "dump"], check=True, capture_output=True)
            [file] = program.directory.glob(f"counts.{pid}.*")
            count, taken = int(re.search(r"(?m)^totals: (\d+)", file.read_text())[1]), file.stat().st_mtime
            file.unlink()
            return count, taken

        return list(map(take, (*self.server.programs, *self.pushers)))

    def count(self, action):
        """Calls `action`, and returns the instructions and the seconds of each role meanwhile."""
        for _ in range(ATTEMPTS_MAX):
            before = self.replica_metrics()
            _, self.leader_address = max(zip((it["leader"] for it in before), self.ports["ops-listen"]))
            starts = self.take_counts()
            action()
            *replicas, producer, consumer = ((count, end - start) for (_, start), (count, end) in zip(starts, self.take_counts()))
            if any(old["leader_changes_total"] != new["leader_changes_total"] for old, new in zip(before, self.replica_metrics())):
                continue
            (_, follower), _, (_, leader) = sorted(zip((it["leader"] for it in before), replicas))
            return {"leader": leader, "follower": follower, "producer's pusher": producer, "consumer's pusher": consumer}
        raise RuntimeError(f"the leader has changed in {ATTEMPTS_MAX} attempts in a row; run this on a machine with less load")


def count_per_append(system, client, load):
    """Includes the chunks that the appends fill, but not the archive."""
    def append():
        client.run({"producers": 1} | load)
        if "records" in load:
            system.wait_for_chunks()

    _, *rounds = (system.count(append) for _ in range(1 + ROUNDS))
    windows = [system.count(lambda: time.sleep(IDLE_WINDOW_SECONDS)) for _ in range(IDLE_WINDOWS)]

    def without_timers(role):
        idle_rate = median(count / seconds for count, seconds in (it[role] for it in windows))
        return median(count - idle_rate * seconds for count, seconds in (it[role] for it in rounds))

    return {role: round(without_timers(role) / load["appends"]) for role in rounds[0]}


def measure(tools):
    counts = {}
    with CountedPyramid(tools) as system:
        for mode, loads in WORKLOADS.items():
            with system.connect(mode, 1, WAIT_SECONDS_MAX) as client:
                for name, load in loads.items():
                    print(f"counting: {name}", file=sys.stderr, flush=True)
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
