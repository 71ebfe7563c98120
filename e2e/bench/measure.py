#!/usr/bin/env python3
"""Benchmarks Pyramid against Kafka, Debezium, NATS JetStream and another build of Pyramid.

Each result is printed and saved at once, and a failure does not stop the other rows. table.py publishes FILE.
If FILE was measured with the same programs, generator and settings, the selected cells are replaced in it.
Otherwise it becomes FILE.old.
"""

import argparse
import hashlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from comparison import BY_PROCESS, SECONDS, PyramidWithPushers
from databases import Debezium, PyramidOutbox
from peers import Kafka, Nats, SyncedNats
from rows import BASELINE, COMPARISON, DATABASES, GROUPS, OURS, ROWS, RUN_COUNT, RUNS
from summary import describe_machine, goals
from systems import Tools, machine_seconds
from table import COLUMNS, markdown, table

# Above this share of steal time, other virtual machines distort the figures, especially percentiles.
STEAL_MAX = 0.01
QUICK_SECONDS = 5


class Recorder:
    """Runs the selected rows and columns, one system at a time."""

    def __init__(self, results, arguments):
        self.results, self.arguments, self.failures, self.start = results, arguments, [], time.monotonic()
        # The current run, counted from 0, the figures of each cell's runs so far, and the warm-ups of each column.
        self.run_number, self.runs, self.warm_ups = 0, defaultdict(list), defaultdict(list)

    def log(self, text):
        print(f"{time.monotonic() - self.start:5.0f} s  {text}", file=sys.stderr, flush=True)

    def save(self, row, column, figures):
        self.results["rows"].setdefault(row.name, {})[column] = figures
        self.write()

    def clear(self, row, columns):
        """Removes the selected ones of these cells, so that a run that fails or is stopped leaves no earlier figure."""
        cells = self.results["rows"].get(row.name, {})
        for column in set(columns) & set(self.arguments.columns):
            cells.pop(column, None)
        if not cells:
            self.results["rows"].pop(row.name, None)
        self.write()

    def write(self):
        if file := self.arguments.json:
            part = Path(f"{file}.part")
            part.write_text(json.dumps(self.results, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
            part.replace(file)

    @contextmanager
    def attempt(self, rows, columns):
        """After an error, marks those of the cells as failed that have no result in the current run."""
        try:
            yield
        except Exception as error:
            self.failures.append(f"{' '.join(it.name for it in rows)} ({' '.join(columns)})")
            self.log(f"error: {self.failures[-1]}: {type(error).__name__}: {error}")
            for row in rows:
                for column in columns:
                    if len(self.runs[row.name, column]) <= self.run_number:
                        self.save(row, column, {"failed": True})

    def run(self, row, column, subject):
        """A cell has no result if any of its runs fails."""
        runs = self.runs[row.name, column]
        runs.append(self.run_once(row, column, subject))
        if len(runs) > self.run_number:
            combined = {name: row.combine(it[name] for it in runs) for name in runs[0]} | {RUNS: runs} if self.run_number else runs[0]
            self.save(row, column, combined)

    def run_once(self, row, column, subject):
        if not self.arguments.quick:
            # Otherwise the kernel would write the dirty pages of the previous row during this one.
            os.sync()
        stolen, start = machine_seconds("steal"), time.monotonic()
        figures = row.measure(subject)
        steal, by_process = (machine_seconds("steal") - stolen) / (time.monotonic() - start), figures.pop(BY_PROCESS, None)
        self.log(f"{row.name} ({column}): " + "; ".join(f"{it} {row.format(it, figures[it])}" for it in row.units if it in figures))
        if by_process:
            self.log("    µs per record: " + ", ".join(f"{name} {value:,.1f}" for name, value in by_process.items()))
        if steal > STEAL_MAX:
            self.log(f"    warning: {steal:.1%} steal time")
        return {name: round(value, 3) for name, value in (figures | {"steal": steal}).items()}

    def run_alone(self, row, column, tools):
        if column in self.arguments.columns:
            with self.attempt([row], [column]):
                self.run(row, column, tools)

    def compare(self, rows, setup, tools, prefix):
        """One cluster serves all its columns. Many streams come last, because even idle ones cost CPU time."""
        modes = {prefix + it: it for it in setup.warm_up_seconds if prefix + it in self.arguments.columns}
        if not rows or not modes:
            return
        with self.attempt(rows, modes), setup(tools) as system:
            for streams in sorted({1, *(row.streams for row in rows)}):
                for column, mode in modes.items():
                    self.run_column([row for row in rows if row.streams == streams], column, system, mode, streams)

    def run_column(self, rows, column, system, mode, streams):
        """The rows share a client, which is replaced after a failure."""
        pending, needs_warm_up = list(rows), streams == 1 and not self.arguments.quick
        while pending or needs_warm_up:
            is_connected = False
            with self.attempt(pending, [column]), system.connect(mode, streams, self.arguments.seconds) as client:
                is_connected = True
                if needs_warm_up:
                    self.warm_ups[column].append(client.warm_up(mode))
                    needs_warm_up = False
                    self.results["warm_up"][column] = self.warm_ups[column]
                    self.log(f"warm-up ({column}): {self.warm_ups[column][-1]}")
                while pending and client.is_usable:
                    row = pending.pop(0)
                    with self.attempt([row], [column]):
                        self.run(row, column, client)
            if not is_connected or needs_warm_up:
                return


def checkout_commit():
    """Returns the commit of this checkout, with `-dirty` after local changes, or `None` without git."""
    command = ["git", "describe", "--always", "--dirty", "--abbrev=8", "--exclude=*"]
    try:
        return subprocess.run(command, cwd=Path(__file__).parent, check=True, capture_output=True,
                              text=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return None


def digest(directory, *others):
    """Identifies a build, also one of a checkout with local changes."""
    programs = (directory / it for it in ("pyramid", "pyramid-writer", "pyramid-pusher"))
    return hashlib.sha256(b"".join(it.read_bytes() for it in (*programs, *others))).hexdigest()[:16]


def open_results(arguments, tools):
    """Returns the results that this run continues, or empty ones."""
    results, file = {"warm_up": {}, "rows": {}}, arguments.json
    if not file:
        return results
    machine, baseline = describe_machine(tools), arguments.baseline and digest(arguments.baseline)
    settings = {"programs": digest(arguments.programs, tools.load), "seconds": arguments.seconds, "is_quick": arguments.quick}
    if file.exists():
        earlier = json.loads(file.read_text(encoding="utf-8"))
        if (settings.items() <= earlier.items() and len({baseline, earlier["baseline"]} - {None}) < 2
                and all(earlier["machine"][it] == machine[it] for it in ("cpu", "cores"))):
            return earlier | {"baseline": baseline or earlier["baseline"]}
        file.replace(f"{file}.old")
    return {"commit": arguments.commit, "profile": arguments.profile, **settings, "baseline": baseline, "machine": machine} | results


def print_line(values):
    print(f"| {' | '.join(map(str, values))} |", flush=True)


def print_header(titles):
    print_line(titles)
    print_line(["---"] * len(titles))


def parse_arguments():
    def path(text):
        return Path(text).resolve()

    def rows(text):
        if selected := ({name: [row] for name, row in ROWS.items()} | GROUPS).get(text):
            return selected
        raise argparse.ArgumentTypeError(f"choose from {', '.join(GROUPS | ROWS)}")

    def columns(text):
        if set(text.split(",")) <= set(COLUMNS):
            return text.split(",")
        raise argparse.ArgumentTypeError(f"choose from {', '.join(COLUMNS)}")
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--programs", type=path, required=True, help="the directory with Pyramid's programs")
    parser.add_argument("--load", type=path, required=True, help="the program `pyramid-load`")
    parser.add_argument("--slow-sync", type=path, required=True, help="the program built from slow_sync.c")
    parser.add_argument("--nats", type=path, help="the program `nats-server`")
    parser.add_argument("--kafka", type=path, help="the directory with the JAR files of Kafka")
    parser.add_argument("--kafka-tools", type=path, help="the directory with the JAR files of Kafka Connect")
    parser.add_argument("--debezium", type=path, help="the directory with the JAR files of Debezium's connector for PostgreSQL")
    # Resolving the link would leave the virtual environment.
    parser.add_argument("--python", type=lambda it: Path(it).absolute(), default=sys.executable,
                        help="an interpreter with the packages of the recipes; by default this one")
    parser.add_argument("--baseline", type=path, metavar="DIR", help="also measure the programs in this directory")
    parser.add_argument("--json", type=Path, metavar="FILE", help="save the results in this file")
    parser.add_argument("--logs", type=path, metavar="DIR", help="keep the logs of the row `pods` there, even if nothing fails")
    parser.add_argument("--commit", default=checkout_commit(), help="the commit of the programs; by default that of this checkout")
    parser.add_argument("--profile", default="unknown", help="the build profile of the programs")
    parser.add_argument("--seconds", type=float,
                        help=f"the duration of a load of the comparison, which also scales its warm-up; by default {SECONDS}")
    parser.add_argument("--runs", type=int, help=f"how often the rows with a range run; by default {RUN_COUNT}")
    parser.add_argument("--quick", action="store_true", help=f"for tuning: one run, no warm-up, and loads of {QUICK_SECONDS} s")
    parser.add_argument("--columns", type=columns, default=list(COLUMNS), help=f"some of {','.join(COLUMNS)}")
    parser.add_argument("rows", type=rows, nargs="*", metavar="ROW", default=list(GROUPS.values()),
                        help=f"some of {', '.join(GROUPS | ROWS)}")
    arguments = parser.parse_args()
    arguments.seconds = arguments.seconds or (QUICK_SECONDS if arguments.quick else SECONDS)
    arguments.runs = arguments.runs or (1 if arguments.quick else RUN_COUNT)
    if arguments.debezium and not (arguments.kafka and arguments.kafka_tools):
        parser.error("--debezium needs --kafka and --kafka-tools")
    return arguments


def comparisons(tools, baseline):
    """Returns the rows of each comparison, with its clusters as a setup, its tools and the prefix of its columns."""
    def installed(*peers):
        return [(setup, tools, "") for setup, program in peers if program]

    logs = [(PyramidWithPushers, tools, ""), *installed((SyncedNats, tools.nats), (Kafka, tools.kafka), (Nats, tools.nats))]
    databases = [(PyramidOutbox, tools, ""), *installed((Debezium, tools.debezium))]
    if baseline:
        logs.append((PyramidWithPushers, baseline, f"{BASELINE}-"))
        databases.append((PyramidOutbox, baseline, f"{BASELINE}-"))
    return [(DATABASES, databases), (COMPARISON, logs)]


def measure(recorder, rows, tools, baseline):
    compared = comparisons(tools, baseline)
    columns = [prefix + mode for _, clusters in compared for setup, _, prefix in clusters for mode in setup.warm_up_seconds]
    for row in rows:
        recorder.clear(row, [*columns, OURS, BASELINE] if baseline else [*columns, OURS])
    for recorder.run_number in range(recorder.arguments.runs):
        recorder.log(f"run {recorder.run_number + 1} of {recorder.arguments.runs}")
        due = [row for row in rows if row.combine or not recorder.run_number]
        for group, clusters in compared:
            # Each run starts with another system, because an earlier system can leave the machine faster or slower.
            first = recorder.run_number % len(clusters)
            for cluster in clusters[first:] + clusters[:first]:
                recorder.compare([row for row in due if row in group], *cluster)
        for row in due:
            if row not in DATABASES + COMPARISON:
                recorder.run_alone(row, OURS, tools)
                if baseline and row.has_baseline:
                    recorder.run_alone(row, BASELINE, baseline)


def main():
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    rows = [row for row in ROWS.values() if any(row in it for it in arguments.rows)]
    with tempfile.TemporaryDirectory() as scratch:
        tools = Tools(arguments.programs / "pyramid", scratch, arguments.load, arguments.slow_sync, arguments.kafka,
                      arguments.nats, arguments.python, arguments.logs, arguments.kafka_tools, arguments.debezium)
        baseline = arguments.baseline and replace(tools, pyramid=arguments.baseline / "pyramid")
        results = open_results(arguments, tools)
        recorder = Recorder(results, arguments)
        measure(recorder, rows, tools, baseline)
    if not arguments.quick:
        for group in GROUPS.values():
            if measured := [row for row in group if row.name in results["rows"]]:
                print(f"\n{table(results, measured, COLUMNS)}")
        print("\n" + markdown(["Goal", "Column", "Measured", "Required", "Result"], goals(results)))
    if recorder.failures:
        sys.exit(f"these runs failed: {'; '.join(recorder.failures)}")


if __name__ == "__main__":
    main()
