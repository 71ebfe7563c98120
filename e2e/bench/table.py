#!/usr/bin/env python3
"""Publishes a run of `make bench` in the performance page and the page of measurements.

The figures are kept in the directory `results`. A run replaces each file there whose rows it has measured.
It replaces the text between each `<!-- bench: NAME -->` and the next `<!-- end -->`.
"""

import argparse
import json
import re
import sys
from pathlib import Path
from statistics import median

import plot
from comparison import COMMITTED, DELIVERED, MEMORY, RATE, SERVER_CPU
from rows import BASELINE, GROUPS, OURS, ROWS, RUN_COUNT, RUNS, values_of

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "e2e/bench/results"
# The groups of rows in each file. A whole run takes hours, so each file can be measured on its own.
FILES = {"databases": ["databases"], "comparison": ["comparison"], "pods": ["pods"],
         "writer": ["window", "limits", "traffic", "history"]}
PAGES = (ROOT / "docs/reference/performance.md", ROOT / "docs/internals/measurements.md")
CHART = ROOT / "docs/images/performance.svg"
DATABASE_COLUMNS = {"outbox-grpc": "Pyramid's outbox, gRPC", "outbox-http": "Pyramid's outbox, HTTP",
                    "debezium-synced": "Debezium, tuned, synced", "debezium-tuned": "Debezium, tuned",
                    "debezium-default": "Debezium, default"}
COLUMNS = {OURS: "Measured", **DATABASE_COLUMNS, "grpc": "Pyramid, gRPC", "http": "Pyramid, HTTP", "kafka-synced": "Kafka, synced",
           "nats-synced": "NATS, synced", "kafka-default": "Kafka, default", "nats-default": "NATS, default",
           BASELINE: "Baseline", "baseline-grpc": "Baseline, gRPC", "baseline-http": "Baseline, HTTP",
           "baseline-outbox-grpc": "Baseline's outbox, gRPC", "baseline-outbox-http": "Baseline's outbox, HTTP"}
# The pages describe one commit, so the baseline is only in the JSON files.
PUBLISHED = [it for it in COLUMNS if not it.startswith(BASELINE)]
# The summary of the comparison has these figures of its rows.
SUMMARY = [("one", "p50"), ("fixed-200", DELIVERED["p50"]), ("fixed-3000", DELIVERED["p50"]), ("fixed-3000", DELIVERED["p99"]),
           ("producers", RATE), ("producers", SERVER_CPU), ("highest", RATE), ("batches", RATE), ("batches", SERVER_CPU),
           ("batches", MEMORY)]
# The chart has these figures.
CHARTED = [("databases-200", COMMITTED["p50"]), ("databases-highest", RATE), ("one", "p50"), ("fixed-3000", DELIVERED["p50"]),
           ("producers", RATE), ("batches", RATE)]
CHARTED_COLUMNS = {"outbox-grpc": "Pyramid, gRPC", "outbox-http": "Pyramid, HTTP", "debezium-synced": "Debezium, synced",
                   "debezium-tuned": "Debezium, no sync"}
CHARTED_COLUMNS |= {it: COLUMNS[it] for it in ("grpc", "http", "kafka-synced", "nats-synced")}


def markdown(titles, lines):
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (titles, ["---"] * len(titles), *lines))


def table(results, rows, columns):
    """Leaves out the rows that were not measured, and the columns that none of the rows has."""
    rows = [row for row in rows if row.name in results["rows"]]
    columns, lines = [it for it in columns if any(it in results["rows"][row.name] for row in rows)], []
    for row in rows:
        cells = results["rows"][row.name]
        missing = {it: "failed" if it in cells else "not run" for it in columns if it not in cells or "failed" in cells[it]}
        first, *others = row.units
        runs = len(cells.get(OURS, {}).get(RUNS, ()))
        title = f"{row.title}, in {runs} runs" if runs else row.title
        lines.append([title, first, *(missing.get(it) or row.format_range(first, cells[it]) for it in columns)])
        for name in others:
            if values_of(results, row, name):
                lines.append(["", name, *(row.format_range(name, cells.get(it, {})) for it in columns)])
    return markdown(["Workload", "Figure", *map(COLUMNS.get, columns)], lines)


def summary(results):
    def cell(row, name, column):
        return ROWS[row].format_range(name, results["rows"][row].get(column, {})) or "no result"

    columns = [it for it in PUBLISHED if it not in (OURS, *DATABASE_COLUMNS)]
    lines = ([ROWS[row].title, name, *(cell(row, name, it) for it in columns)] for row, name in SUMMARY)
    return markdown(["Workload", "Figure", *map(COLUMNS.get, columns)], lines)


def chart(results):
    def panel(row, name):
        values = values_of(results, row, name)
        bars = [(title, values.get(it, 0), row.format(name, values.get(it)) or "no result", title.startswith("Pyramid"))
                for it, title in CHARTED_COLUMNS.items() if it in results["rows"][row.name]]
        title = f"Two databases: {row.title.lower()}" if row in GROUPS["databases"] else row.title
        return plot.bar_panel(title, f"{name}; {'higher' if row.is_rate(name) else 'lower'} is better", bars)

    return plot.grid([panel(ROWS[row], name) for row, name in CHARTED], plot.BARS_WIDTH, plot.BARS_HEIGHT)


def machines(stored):
    def line(name, results):
        found = results["machine"]
        steal = [run["steal"] for row in results["rows"].values() for column, cell in row.items()
                 for run in cell.get(RUNS, [cell]) if column in PUBLISHED and "steal" in run]
        return [", ".join(f"`{it}`" for it in FILES[name]), results["commit"], f"`{results['profile']}`",
                f"{found['cores']} ({found['cpu']})", found["postgresql"], f"{results['seconds']:g} s",
                f"{found['disk_megabytes_per_second']:,} MB/s", f"{found['sync_ms']:.2f} and {found['delayed_sync_ms']:.2f} ms",
                f"{median(steal):.1%} and {max(steal):.1%}"]

    titles = ["Groups of rows", "Commit", "Build profile", "Cores", "PostgreSQL", "Load", "Disk writes",
              "Sync, without and with the delay", "Steal time, in the median and the worst row"]
    return markdown(titles, (line(*it) for it in stored.items()))


def warm_up(results):
    def line(column, runs):
        seconds = ", ".join(str(it["seconds"]) for it in runs)
        return [COLUMNS[column], f"{seconds} s", f"{sum(it['is_warm'] for it in runs)} of {len(runs)}", runs[-1]["state"]]

    lines = (line(it, results["warm_up"][it]) for it in PUBLISHED if it in results["warm_up"])
    return markdown(["Column", "Warm-up of each run", "Runs that reached the condition", "At the end of the last warm-up"], lines)


def lacks_runs(results, row):
    cells = [it for column, it in results["rows"][row.name].items() if column in PUBLISHED and "failed" not in it]
    return row.combine and any(len(it.get(RUNS, ())) < RUN_COUNT for it in cells)


def files(stored):
    """Returns the published files by path. `stored` has the results for each of FILES."""
    results = {key: {name: it for part in stored.values() for name, it in part[key].items()} for key in ("rows", "warm_up")}
    parts = {group: table(results, rows, PUBLISHED) for group, rows in GROUPS.items()}
    parts |= {"summary": summary(results), "machines": machines(stored), "warm-up": warm_up(results)}
    pages = {path: re.sub(r"(?s)(<!-- bench: (\S+) -->).*?(<!-- end -->)", lambda it: f"{it[1]}\n\n{parts.pop(it[2])}\n\n{it[3]}",
                          path.read_text(encoding="utf-8")) for path in PAGES}
    if parts:
        sys.exit(f"no page has a place for {' and '.join(parts)}; add `<!-- bench: NAME -->` and `<!-- end -->` to {PAGES[-1]}")
    texts = {RESULTS / f"{name}.json": json.dumps(it, indent=1, ensure_ascii=False) + "\n" for name, it in stored.items()}
    return pages | {CHART: chart(results)} | texts


def read(path):
    try:
        results = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        sys.exit(f"read {path}: {error}")
    if not results.get("commit") or not isinstance(results.get("rows"), dict):
        sys.exit(f"{path} lacks the commit or the rows; run `make bench-publish` in a git checkout")
    if results.get("is_quick"):
        sys.exit(f"{path} was measured without a warm-up; run `make bench-publish`")
    return results


def latest(path, new_path, names):
    """Returns the rows with these names from the new run if it has any of them, and otherwise the published ones."""
    results = read(new_path) if new_path else {"rows": {}}
    if not any(it in results["rows"] for it in names):
        return read(path)
    if missing := " ".join(it for it in names if it not in results["rows"] or lacks_runs(results, ROWS[it])):
        sys.exit(f'{new_path} lacks rows, or some of their {RUN_COUNT} runs; run `make bench-publish ROWS="{missing}"`')
    rows = {it: results["rows"][it] for it in names}
    warm_ups = {column: it for column, it in results["warm_up"].items() if any(column in cells for cells in rows.values())}
    return results | {"rows": rows, "warm_up": warm_ups}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("results", type=Path, nargs="?", metavar="RESULTS", help="the file that `measure.py --json` wrote")
    parser.add_argument("--check", action="store_true", help="change nothing, and fail if a published file differs")
    arguments = parser.parse_args()
    stored = {name: latest(RESULTS / f"{name}.json", arguments.results, [row.name for it in groups for row in GROUPS[it]])
              for name, groups in FILES.items()}
    for path, content in files(stored).items():
        if not arguments.check:
            path.write_text(content, encoding="utf-8")
        elif not path.exists() or path.read_text(encoding="utf-8") != content:
            sys.exit(f"{path} differs from the results; run e2e/bench/table.py to update it")


if __name__ == "__main__":
    main()
