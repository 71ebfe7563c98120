#!/usr/bin/env python3
"""Benchmarks Pyramid against Kafka and NATS JetStream, or against other builds of Pyramid.

Each workload runs three times on each system, in rotation, and the medians are printed as a Markdown
table. The results are also written to FILE as JSON, from which table.py updates docs/performance.md.
"""

import argparse
import copy
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from brokers import Kafka
from rows import DURABLE_COLUMNS, OTHER_COLUMNS, ROWS, by_column
from summary import describe_machine, goals, shares
from systems import Nats, Store

RUNS = 3
# Above this share of steal time, other virtual machines distort the figures, especially percentiles.
STEAL_MAX = 0.01
# These columns have a speedup of their own, beside that over the best durable system.
SPEEDUP_COLUMNS = ("Kafka, synced", "Kafka, not synced")


class Tools:
    """The paths of the programs, and the servers that start on first use and serve many runs."""

    def __init__(self, programs, weed, scratch, load=None, kafka=None, nats=None):
        self.pyramid, self.weed, self.scratch = programs / "pyramid", weed, scratch
        self.load, self.kafka, self.nats = load, kafka, nats
        # The servers by name. The copies from `with_programs` share them.
        self.servers = {}

    def with_programs(self, directory):
        """Returns the same tools with another build of Pyramid."""
        tools = copy.copy(self)
        tools.pyramid = directory / "pyramid"
        return tools

    def can_run(self, system):
        if issubclass(system, Kafka):
            return self.kafka is not None
        return self.nats is not None or not issubclass(system, Nats)

    def store(self):
        if "store" not in self.servers:
            directory = Path(self.scratch) / "store"
            directory.mkdir()
            self.servers["store"] = Store(self.weed, directory)
            self.servers["store"].start()
        return self.servers["store"]


def run_once(row, system, tools):
    with system(tools) as running:
        # Otherwise the kernel would write the dirty pages of the previous system during this run.
        os.sync()
        return row.measure(running)


def warm_up(row, system, tools):
    """Repeats the workload for the warm-up time of the system, and discards the figures."""
    seconds = 0
    while seconds < system.warm_up_seconds:
        with system(tools) as running:
            start = time.monotonic()
            row.measure(running)
            seconds += time.monotonic() - start


def medians(row, contestants, count):
    """Returns the figures by contestant and name. The rotation spreads background noise evenly."""
    for system, tools in contestants.values():
        warm_up(row, system, tools)
    runs = {label: [] for label in contestants}
    for _ in range(count):
        for label, (system, tools) in contestants.items():
            runs[label].append(run_once(row, system, tools))
    return {label: {name: statistics.median(run[name] for run in results) for name in row.names}
            for label, results in runs.items()}


def stolen_seconds():
    """Returns how long the hypervisor has given this machine's cores to others, averaged over the cores."""
    ticks = int(Path("/proc/stat").read_text().split()[8])
    return ticks / os.sysconf("SC_CLK_TCK") / os.cpu_count()


def checkout_commit():
    """Returns the commit of this checkout, with `-dirty` after local changes, or `None` without git."""
    command = ["git", "describe", "--always", "--dirty", "--abbrev=8", "--exclude=*"]
    try:
        return subprocess.run(command, cwd=Path(__file__).parent, check=True, capture_output=True,
                              text=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return None


def cells(row, name, figures, baselines):
    """Returns the table cells of one figure."""
    values = by_column(row, name, figures)
    ours = values["Pyramid"]

    def speedup(theirs):
        ratio = row.speedup(name, ours, theirs)
        return f"{ratio:.2f}" if ratio else ""
    start = [row.number, row.label(name), row.format(name, ours)]
    if baselines:
        others = (figures[baseline.name][name] for baseline in baselines)
        return start + [cell for value in others for cell in (row.format(name, value), speedup(value))]
    durable = [values[title] for title in DURABLE_COLUMNS if values[title] is not None]
    return [*start, *(row.format(name, values[title]) for title in OTHER_COLUMNS),
            speedup(row.best(name, durable)) if durable else "", *(speedup(values[it]) for it in SPEEDUP_COLUMNS)]


def print_line(values):
    print(f"| {' | '.join(map(str, values))} |", flush=True)


def print_header(titles):
    print_line(titles)
    print_line(["---"] * len(titles))


def print_summary(results):
    for titles, lines in ((["#", "limit of the machine", "available", "Pyramid", "share"], list(shares(results))),
                          (["#", "goal", "measured", "required", "result"], list(goals(results)))):
        if lines:
            print()
            print_header(titles)
            for line in lines:
                print_line(line)


def parse_arguments():
    def path(text):
        return Path(text).resolve()
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--programs", type=path, required=True, help="the directory with `pyramid`")
    parser.add_argument("--weed", type=path, help="the program `weed` of SeaweedFS; required by rows 12 and 17")
    parser.add_argument("--nats", type=path, help="the program `nats-server`")
    parser.add_argument("--kafka", type=path, help="the directory with the JAR files of Kafka")
    parser.add_argument("--load", type=path, help="the program `pyramid-load`; required by --kafka, --nats and row 24")
    parser.add_argument("--baseline", type=path, action="append", default=[], metavar="DIR",
                        help="compare with the `pyramid` in this directory instead of with other systems")
    parser.add_argument("--runs", type=int, default=RUNS, help="the number of runs per workload and system")
    parser.add_argument("--json", type=Path, metavar="FILE", default="performance.json")
    parser.add_argument("rows", type=int, nargs="*", metavar="ROW", help="run only these rows")
    arguments = parser.parse_args()
    if (arguments.kafka or arguments.nats) and (arguments.baseline or not arguments.load):
        parser.error("--kafka and --nats require --load and cannot be combined with --baseline")
    if not arguments.load and (not arguments.rows or 24 in arguments.rows):
        parser.error("row 24 requires --load")
    if not arguments.weed and (not arguments.rows or {12, 17} & set(arguments.rows)):
        parser.error("rows 12 and 17 require --weed")
    return arguments


def main():
    arguments = parse_arguments()
    baselines = arguments.baseline
    with tempfile.TemporaryDirectory() as scratch:
        tools = Tools(arguments.programs, arguments.weed, scratch, arguments.load, arguments.kafka, arguments.nats)
        results = {"commit": checkout_commit(), "machine": describe_machine(tools), "rows": []}
        print(results["machine"]["limits"])
        columns = [title for baseline in baselines for title in (baseline.name, "speedup")] or [
            *OTHER_COLUMNS, "speedup over the best durable", *(f"over {title}" for title in SPEEDUP_COLUMNS)]
        print_header(["#", "workload", "Pyramid", *columns])
        try:
            for row in ROWS:
                if arguments.rows and row.number not in arguments.rows:
                    continue
                contestants = {system.name: (system, tools) for system in row.systems if tools.can_run(system)}
                for baseline in baselines:
                    contestants[baseline.name] = (row.systems[0], tools.with_programs(baseline))
                stolen_before, start = stolen_seconds(), time.monotonic()
                figures = medians(row, contestants, arguments.runs)
                steal = (stolen_seconds() - stolen_before) / (time.monotonic() - start)
                if steal > STEAL_MAX:
                    print(f"warning: row {row.number} ran with {steal:.1%} steal time", file=sys.stderr)
                for name in row.names:
                    print_line(cells(row, name, figures, baselines))
                results["rows"].append({"row": row.number, "title": row.title, "unit": row.unit, "steal": steal,
                                        **figures})
                # A later row may fail, so the file is written after each one.
                arguments.json.write_text(json.dumps(results, indent=1) + "\n")
        finally:
            for server in tools.servers.values():
                server.stop(signal.SIGKILL)
        print_summary(results)


if __name__ == "__main__":
    main()
