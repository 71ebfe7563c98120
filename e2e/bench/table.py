#!/usr/bin/env python3
"""Publishes Pyramid's own results of `make bench` in the performance page and in results.json.

It replaces the text between each `<!-- bench: NAME -->` and the next `<!-- end -->`.
"""

import argparse
import json
import re
import sys
from pathlib import Path

from rows import GROUPS, OURS, ROWS, medians, runs_of

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "e2e/bench/results.json"
PAGE = ROOT / "docs/reference/performance.md"


def is_complete(results, row):
    """Returns whether the results have all of Pyramid's runs of the row."""
    runs = runs_of(results, row, row.main_figure)
    is_current = results["rows"].get(str(row.number), {}).get("title") == row.title
    return is_current and len(runs.get(OURS, ())) >= row.runs


def only_ours(result):
    """Returns a row's result without the runs of other systems."""
    return result | {"columns": {OURS: result["columns"][OURS]}}


def merge(results, published):
    """Keeps the published rows that the results lack, with the commit and the machine of their measurement."""
    rows = {}
    for row in ROWS:
        number = str(row.number)
        if is_complete(results, row):
            rows[number] = only_ours(results["rows"][number])
        elif is_complete(published, row):
            rows[number] = {"commit": published["commit"], "machine": published["machine"]} | published["rows"][number]
        else:
            sys.exit(f"row {number} has no complete result; run `make bench-publish ROWS={number}`")
    return results | {"rows": rows}


def table(results, rows):
    lines = [["Row", "Workload", "Figure", "Measured"], ["---"] * 4]
    for row in rows:
        for name in row.units:
            if values := medians(results, row, name):
                heading = (str(row.number), row.title) if name == row.main_figure else ("", "")
                lines.append([*heading, name, row.format(name, values[OURS])])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def machine(results):
    """Describes each run from which the rows are."""
    runs = {}
    for number, row in results["rows"].items():
        found = row.get("machine", results["machine"])
        runs.setdefault(
            f"Commit {row.get('commit', results['commit'])} was measured on {found['cores']} cores ({found['cpu']}). "
            f"The disk writes {found['disk_megabytes_per_second']:,} MB/s, and syncs in {found['sync_ms']:.2f} ms, or in "
            f"{found['delayed_sync_ms']:.2f} ms with the delay of the main rows.", {})[number] = row["steal"]
    return "\n\n".join(f"**Row{'s' * (len(steal) > 1)} {', '.join(steal)}.** " * (len(runs) > 1) + text
                       + f" Other virtual machines took up to {max(steal.values()):.0%} of the CPU time of a run."
                       for text, steal in runs.items())


def files(results):
    """Returns the published files by path."""
    parts = {"machine": machine(results)} | {group: table(results, rows) for group, rows in GROUPS.items()}
    page = re.sub(r"(?s)(<!-- bench: (\S+) -->).*?(<!-- end -->)", lambda it: f"{it[1]}\n\n{parts[it[2]]}\n\n{it[3]}",
                  PAGE.read_text(encoding="utf-8"))
    return {PAGE: page, RESULTS: json.dumps(results, indent=1, ensure_ascii=False) + "\n"}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("results", type=Path, nargs="?", default=RESULTS, metavar="RESULTS",
                        help="the file that `measure.py --json` wrote; by default e2e/bench/results.json")
    parser.add_argument("--check", action="store_true", help="change nothing, and fail if a published file differs")
    arguments = parser.parse_args()
    try:
        results = json.loads(arguments.results.read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        sys.exit(f"read {arguments.results}: {error}")
    if not results.get("commit") or not isinstance(results.get("rows"), dict):
        sys.exit(f"{arguments.results} lacks the commit or the rows; run `make bench-publish` in a git checkout")
    results = merge(results, json.loads(RESULTS.read_text(encoding="utf-8")))
    for path, content in files(results).items():
        if not arguments.check:
            path.write_text(content, encoding="utf-8")
        elif not path.exists() or path.read_text(encoding="utf-8") != content:
            sys.exit(f"{path} differs from {arguments.results}; run e2e/bench/table.py to update it")


if __name__ == "__main__":
    main()
