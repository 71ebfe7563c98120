#!/usr/bin/env python3
"""Measures how three replicas on this machine handle the loss of one, and prints a Markdown table.

A pause is the longest time that a producer waits between two acknowledgements. The producers have ids,
and the benchmark fails if any of their appends is refused.
"""

import argparse
import json
import math
import os
import signal
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

from systems import WORKLOAD_TIMEOUT, PyramidReplicated, Tools

# Four producers append 10 records of 1 KiB at a time, as fast as they are acknowledged.
LOAD = ("append", "--idempotent", "--clients", 4, "--records", 10, "--in-flight", 1)
# A load counts as running once it has committed this many log entries.
WARM_UP_ENTRIES = 20
POLL_SECONDS = 0.05


def pyramid(system, *arguments):
    """Runs a command and returns its JSON lines."""
    output = subprocess.run([system.tools.pyramid, *arguments, "--output", "json"], cwd=system.directory,
                            check=True, stdout=subprocess.PIPE, text=True, timeout=WORKLOAD_TIMEOUT).stdout
    return [json.loads(line) for line in output.splitlines()]


def wait_for(system, what, condition):
    """Polls until there is a leader and `condition(leader, followers)` holds, and returns both."""
    deadline = time.monotonic() + WORKLOAD_TIMEOUT
    while True:
        replicas = pyramid(system, "replica", "list")
        leader = next((replica for replica in replicas if replica["role"] == "leader"), None)
        followers = [replica for replica in replicas if replica["role"] == "follower"]
        if leader and condition(leader, followers):
            return leader, followers
        if time.monotonic() > deadline or any(replica["role"] == "stale" for replica in replicas):
            raise RuntimeError(f"gave up waiting for {what}: {replicas}")
        time.sleep(POLL_SECONDS)


@contextmanager
def under_load(system, *workload):
    """Starts `pyramid bench` once all replicas have the whole log. Yields it, the leader and the followers."""
    idle, _ = wait_for(system, "all replicas", lambda _, followers: [one["lag_entries"] for one in followers] == [0, 0])
    command = list(map(str, [*system.client(), *workload]))
    with subprocess.Popen(command, cwd=system.directory, stdout=subprocess.PIPE, text=True) as load:
        load.started = time.monotonic()

        def is_running(leader, _):
            return load.poll() is not None or leader["matched_index"] > idle["matched_index"] + WARM_UP_ENTRIES
        try:
            yield load, *wait_for(system, "the load", is_running)
        finally:
            load.kill()


def pause_ms(system, seconds, fault):
    """Calls `fault` with the leader under load, and returns the pause."""
    with under_load(system, *LOAD, "--seconds", seconds) as (load, leader, _):
        fault(leader)
        was_running = time.monotonic() - load.started < seconds
        output, _ = load.communicate(timeout=WORKLOAD_TIMEOUT)
    report = json.loads(output) if load.returncode == 0 else None
    if not report or report["refusals"]:
        raise RuntimeError(f"the load failed with {load.returncode}: {output}")
    # On a slow machine the load may end before the fault, and then no producer notices it.
    return report["longest_pause_ms"] if was_running else pause_ms(system, 2 * seconds, fault)


def catch_up(system, away_seconds, rate):
    """Pauses a follower under load, and then kills it. Returns the seconds from the kill until its new
    process has caught up, which include the restart delay of one second."""
    with under_load(system, "append", "--records", 1, "--in-flight", 4096, "--rate", rate,
                    "--seconds", 3600) as (load, _, followers):
        away = followers[0]
        os.kill(away["pid"], signal.SIGSTOP)
        time.sleep(away_seconds)
        os.kill(away["pid"], signal.SIGKILL)
        start, previous = time.monotonic(), None

        def is_back(leader, followers):
            """The follower must have all that was committed at the previous poll."""
            nonlocal previous
            committed, previous = previous, leader["matched_index"]
            return committed and any(one["id"] == away["id"] and one["pid"] != away["pid"]
                                     and (one["matched_index"] or 0) >= committed for one in followers)
        wait_for(system, "the follower", is_back)
        if load.poll() is not None:
            raise RuntimeError(f"the load ended with {load.returncode}")
        return time.monotonic() - start


def summary(times_ms):
    """Returns nearest-rank percentiles, so p99 is the maximum of fewer than 100 samples."""
    times_ms = sorted(times_ms)
    p50, p99 = (times_ms[math.ceil(len(times_ms) * share) - 1] for share in (0.5, 0.99))
    return f"p50 {p50:,} ms, p99 {p99:,} ms"


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--programs", type=Path, required=True, help="the directory with `pyramid`")
    parser.add_argument("--kills", type=int, default=50, help="how often the leader is killed")
    parser.add_argument("--transfers", type=int, default=10, help="how often leadership is transferred")
    parser.add_argument("--seconds", type=int, default=2, help="the duration of the load per kill or transfer")
    parser.add_argument("--away", type=int, default=60, help="the seconds for which a follower is away")
    parser.add_argument("--rate", type=int, default=5000, help="the records of 1 KiB per second meanwhile")
    return parser.parse_args()


def main():
    arguments = parse_arguments()
    tools = Tools(arguments.programs.resolve() / "pyramid")
    print("| fault | result |\n| --- | --- |", flush=True)
    if arguments.kills:
        with PyramidReplicated(tools) as system:
            pauses = [pause_ms(system, arguments.seconds, lambda leader: os.kill(leader["pid"], signal.SIGKILL))
                      for _ in range(arguments.kills)]
        print(f"| leader killed {arguments.kills} times, pause | {summary(pauses)} |", flush=True)
    if arguments.transfers:
        with PyramidReplicated(tools) as system:
            pauses = [pause_ms(system, arguments.seconds, lambda _: pyramid(system, "replica", "transfer"))
                      for _ in range(arguments.transfers)]
        print(f"| {arguments.transfers} leadership transfers, pause | {summary(pauses)} |", flush=True)
    if arguments.away:
        with PyramidReplicated(tools) as system:
            seconds = catch_up(system, arguments.away, arguments.rate)
        print(f"| follower away for {arguments.away} s at {arguments.rate:,} records/s, restart and catch-up "
              f"| {seconds:.1f} s |")


if __name__ == "__main__":
    main()
