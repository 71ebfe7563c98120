#!/usr/bin/env python3
"""Benchmarks Pyramid against Kafka, NATS JetStream and another build of Pyramid.

The medians are printed as Markdown tables. All runs are written to FILE, from which table.py updates
docs/reference/performance.md. If FILE is from the same clean commit and baseline, its other rows are kept.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from peers import Kafka, Nats
from rows import BASELINE, DEFAULT_GROUPS, GROUPS, OURS, PEERS, ROWS, medians
from summary import describe_machine, goals
from systems import Tools

# Above this share of steal time, other virtual machines distort the figures, especially percentiles.
STEAL_MAX = 0.01


class Recorder:
    """Runs workloads, and saves the results after each run. A failure does not stop the other systems."""

    def __init__(self, results, file):
        self.results, self.file, self.failures, self.baseline_failures = results, file, [], []

    def run(self, row, column, system):
        # Otherwise the kernel would write the dirty pages of the previous run during this one.
        os.sync()
        stolen, start = stolen_seconds(), time.monotonic()
        figures = row.measure(system)
        entry = self.results["rows"][str(row.number)]
        entry["steal"] = max(entry["steal"], round((stolen_seconds() - stolen) / (time.monotonic() - start), 3))
        for name, value in figures.items():
            entry["columns"].setdefault(column, {}).setdefault(name, []).append(round(value, 3))
        self.save()

    def save(self):
        self.file.write_text(json.dumps(self.results, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")

    def fail(self, what, error):
        self.failures.append(what)
        print(f"error: {what}: {type(error).__name__}: {error}", file=sys.stderr)

    def fail_baseline(self, row, error):
        """An older build may be unable to do what a row asks. That is a result, and not an error."""
        self.baseline_failures.append(row.number)
        self.results["rows"][str(row.number)]["baseline_failed"] = True
        self.save()
        print(f"warning: row {row.number}, {BASELINE}: {type(error).__name__}: {error}", file=sys.stderr)

    def run_in_rotation(self, row, contestants):
        """Each run has a new server. The rotation spreads background noise evenly."""
        for run in range(row.runs):
            for column, (system, tools) in contestants.items():
                if run >= row.runs_for(column) or column == BASELINE and row.number in self.baseline_failures:
                    continue
                try:
                    with system(tools) as running:
                        self.run(row, column, running)
                except Exception as error:
                    if column == BASELINE:
                        self.fail_baseline(row, error)
                    else:
                        self.fail(f"row {row.number}, {column}", error)

    def run_on_one_start(self, rows, system, tools):
        """Only the failures of measured runs count."""
        try:
            with system(tools) as running:
                for column in running.columns():
                    # All rows warm up first. The first sync of a stream is slower, and row 1 reaches only some streams.
                    for row in rows:
                        with suppress(Exception):
                            row.measure(running)
                    for row in rows:
                        try:
                            for _ in range(row.runs_for(column)):
                                self.run(row, column, running)
                        except Exception as error:
                            self.fail(f"row {row.number}, {column}", error)
        except Exception as error:
            self.fail(f"the start of {system.name}", error)

    def run_group(self, rows, tools, baseline):
        """Only one system runs at a time."""
        def can_run(system):
            return tools.kafka if issubclass(system, Kafka) else tools.nats if issubclass(system, Nats) else True
        for row in rows:
            self.results["rows"][str(row.number)] = {"title": row.title, "steal": 0, "columns": {}}
            contestants = {it.name: (it, tools) for it in row.systems if can_run(it) and not it.is_reused}
            if baseline:
                contestants[BASELINE] = (row.systems[0], replace(tools, pyramid=baseline / "pyramid"))
            with timed(f"row {row.number}"):
                self.run_in_rotation(row, contestants)
        for system in dict.fromkeys(it for row in rows for it in row.systems if can_run(it) and it.is_reused):
            with timed(system.name):
                self.run_on_one_start([row for row in rows if system in row.systems], system, tools)


@contextmanager
def timed(what):
    start = time.monotonic()
    yield
    print(f"{what} took {time.monotonic() - start:.0f} s", file=sys.stderr)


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


def earlier_rows(file, results):
    """Returns the rows in the file if they were measured with the same programs."""
    if not file.exists() or not results["commit"] or results["commit"].endswith("-dirty"):
        return {}
    earlier = json.loads(file.read_text(encoding="utf-8"))
    return earlier["rows"] if all(earlier.get(key) == results[key] for key in ("commit", "baseline")) else {}


def print_line(values):
    print(f"| {' | '.join(map(str, values))} |", flush=True)


def print_header(titles):
    print_line(titles)
    print_line(["---"] * len(titles))


def print_group(results, rows):
    """A speedup below 1 means that Pyramid is worse than the baseline."""
    def ratio(speedup):
        return f"{speedup:.2f}" if speedup else ""
    print_header(["#", "workload", OURS, BASELINE, "speedup", *PEERS])
    for row in rows:
        for name in row.units:
            values = medians(results, row, name)
            ours, baseline, *peers = (row.format(name, values.get(title)) for title in (OURS, BASELINE, *PEERS))
            if results["rows"][str(row.number)].get("baseline_failed"):
                baseline = f"{baseline}, then failed" if baseline else "failed"
            print_line([row.number, f"{row.title}: {name}", ours, baseline,
                        ratio(row.speedup(name, values.get(OURS), values.get(BASELINE))), *peers])
    for row in rows:
        if (steal := results["rows"][str(row.number)]["steal"]) > STEAL_MAX:
            print(f"warning: a run of row {row.number} had {steal:.1%} steal time", file=sys.stderr)


def parse_arguments():
    def path(text):
        return Path(text).resolve()

    def rows(text):
        if selected := ({str(row.number): [row] for row in ROWS} | GROUPS | {"all": ROWS}).get(text):
            return selected
        raise argparse.ArgumentTypeError(f"choose 1 to {len(ROWS)}, {', '.join(GROUPS)} or all")
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--programs", type=path, required=True, help="the directory with `pyramid`")
    parser.add_argument("--load", type=path, required=True, help="the program `pyramid-load`")
    parser.add_argument("--slow-sync", type=path, required=True, help="the program built from slow_sync.c")
    parser.add_argument("--nats", type=path, help="the program `nats-server`")
    parser.add_argument("--kafka", type=path, help="the directory with the JAR files of Kafka")
    parser.add_argument("--baseline", type=path, metavar="DIR", help="also measure the `pyramid` in this directory")
    parser.add_argument("--json", type=Path, metavar="FILE", default="performance.json")
    parser.add_argument("rows", type=rows, nargs="*", metavar="ROW", default=[GROUPS[it] for it in DEFAULT_GROUPS],
                        help=f"the number of a row, the name of a group, or `all`; by default {', '.join(DEFAULT_GROUPS)}")
    return parser.parse_args()


def main():
    arguments, start = parse_arguments(), time.monotonic()
    numbers, baseline = {row.number for rows in arguments.rows for row in rows}, arguments.baseline
    with tempfile.TemporaryDirectory() as scratch:
        tools = Tools(arguments.programs / "pyramid", scratch, arguments.load, arguments.slow_sync, arguments.kafka,
                      arguments.nats)
        results = {"commit": checkout_commit(), "baseline": baseline and baseline.name, "machine": describe_machine(tools)}
        results["rows"] = earlier_rows(arguments.json, results)
        print(results["machine"], flush=True)
        recorder = Recorder(results, arguments.json)
        for group, rows in GROUPS.items():
            if rows := [row for row in rows if row.number in numbers]:
                print(f"\n{group}:\n", flush=True)
                recorder.run_group(rows, tools, baseline)
                print_group(results, rows)
    if lines := list(goals(results)):
        print()
        print_header(["#", "goal", "measured", "required", "result"])
        for line in lines:
            print_line(line)
    print(f"\nThe run took {(time.monotonic() - start) / 60:.0f} minutes.")
    if recorder.baseline_failures:
        print(f"The baseline failed in these rows: {', '.join(map(str, recorder.baseline_failures))}.")
    if recorder.failures:
        sys.exit(f"these runs failed: {'; '.join(dict.fromkeys(recorder.failures))}")


if __name__ == "__main__":
    main()
