#!/usr/bin/env python3
"""Writes the table of docs/performance.md and its chart from the JSON results of a complete `make bench`."""

import argparse
import json
import re
import sys
from pathlib import Path

from chart import CHART, chart
from rows import (DURABLE_COLUMNS, HTTP_RATE, OTHER_COLUMNS, PERCENTILES, PROCESSOR, ROWS, STREAMS, by_column,
                  figures_of, row_numbered)

HERE = Path(__file__).resolve().parent
PAGE = HERE.parents[1] / "docs" / "performance.md"
START, END = "<!-- table: written by e2e/bench/table.py -->", "<!-- end of table -->"

# Each line of the table has a row number, a label and the names of its figures. If several rows have
# the same number, the line shows the first.
LINES = [
    (1, "One append at a time, p50 / p99", PERCENTILES),
    (2, "The same with three replicas", PERCENTILES),
    (6, "16 producers × 1 record", [""]),
    (7, "16 producers × 100 records", [""]),
    (8, "16 producers × 1,000 records", [""]),
    (8, "Server CPU time per record", [PROCESSOR]),
    (23, "16 producers × 100 records, three replicas", [""]),
    (11, "16 producers × 1,000 records, three replicas", [""]),
    (9, "16 producers × 1,000 records of 100 B", [""]),
    (10, "16 producers × 100 records of 16 KiB", [""]),
    (24, "HTTP: one append at a time, p50 / p99", [f"one at a time, {name}" for name in PERCENTILES]),
    (24, "HTTP: 16 producers × 100 records", [HTTP_RATE]),
    (12, "Sustained to S3", [""]),
    (13, "Append to application at 1,000/s, p50 / p99", PERCENTILES),
    (15, "The same with three replicas", PERCENTILES),
    (16, "Catch-up from the server", [""]),
    (17, "Catch-up from S3", [""]),
    (18, f"Creating {STREAMS:,} streams", ["created"]),
    (18, "Memory per stream", ["memory per stream"]),
    (19, "Restart after `kill -9`", [""]),
    (21, "One append at a time, p99: idle / building chunks", ["p99", "p99 while chunks are built"]),
    (25, "A quiet tenant's p99: alone / while another overloads the Writer",
     ["quiet p99 alone", "quiet p99 under overload"]),
]


def missing(results):
    """Describes what the results lack of a complete run."""
    absent_rows, absent_systems = set(), set()
    for row in ROWS:
        figures = figures_of(row, results)
        if figures:
            absent_systems |= {system.name for system in row.systems
                               if not set(row.names) <= set(figures.get(system.name, ()))}
        else:
            absent_rows.add(row.number)
    problems = [f"the {key}" for key in ("commit", "machine") if not results.get(key)]
    if absent_rows:
        problems.append(f"rows {', '.join(map(str, sorted(absent_rows)))}")
    return problems + [f'figures of "{name}"' for name in sorted(absent_systems)]


def line(number, label, names, results):
    """Returns the cells of one line. The best figure of the systems that sync is bold."""
    row = row_numbered(number)
    columns = {}
    for name in names:
        values = by_column(row, name, figures_of(row, results))
        durable = {title: values[title] for title in ("Pyramid", *DURABLE_COLUMNS) if values[title] is not None}
        best = row.best(name, durable.values()) if len(durable) > 1 else None
        for title, value in values.items():
            text = row.format(name, value)
            is_best = title in durable and value == best
            columns.setdefault(title, []).append(f"**{text}**" if is_best else text)
    return [str(number), label, *(" / ".join(filter(None, texts)) for texts in columns.values())]


def table(results):
    machine = results["machine"]
    sync = re.search(r"synced write of 4 KiB: p50 ([\d.]+ ms)", machine["limits"])[1]
    caption = (f"Commit {results['commit']}, measured on {machine['cores']} cores ({machine['cpu']}) "
               f"with a disk that syncs a write in {sync}:")
    header = ["Row", "Workload", "Pyramid", *OTHER_COLUMNS]
    lines = [header, ["---"] * len(header), *(line(*it, results) for it in LINES)]
    return "\n".join([caption, "", *(f"| {' | '.join(cells)} |" for cells in lines)])


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("results", type=Path, nargs="?", default=HERE / "results.json", metavar="RESULTS",
                        help="the file that `measure.py --json` wrote; by default e2e/bench/results.json")
    parser.add_argument("--check", action="store_true", help="change nothing, and fail if page or chart differ")
    arguments = parser.parse_args()
    try:
        results = json.loads(arguments.results.read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        sys.exit(f"read {arguments.results}: {error}")
    if problems := missing(results):
        sys.exit(f"{arguments.results} is not from a complete run: it lacks {'; '.join(problems)}\n"
                 "run `make bench` in a git checkout, without ROWS and BASELINE")
    page = PAGE.read_text(encoding="utf-8")
    before, _, rest = page.partition(START)
    _, end, after = rest.partition(END)
    if not end:
        sys.exit(f"{PAGE} must have the line {START} followed by {END}")
    updated = f"{before}{START}\n\n{table(results)}\n\n{END}{after}"
    if not arguments.check:
        PAGE.write_text(updated, encoding="utf-8")
        CHART.write_text(chart(results), encoding="utf-8")
    elif updated != page:
        sys.exit(f"the table in {PAGE} differs from {arguments.results}; run e2e/bench/table.py to update it")
    elif not CHART.exists() or CHART.read_text(encoding="utf-8") != chart(results):
        sys.exit(f"{CHART} differs from {arguments.results}; run e2e/bench/chart.py to update it")


if __name__ == "__main__":
    main()
