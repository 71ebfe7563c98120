#!/usr/bin/env python3
"""Publishes the results of `make bench`: in the performance page, its chart, README.md and results.json.

It replaces the text between each `<!-- bench: NAME -->` and the next `<!-- end -->`.
"""

import argparse
import json
import re
import sys
from pathlib import Path

from chart import chart
from peers import KAFKA_NOT_SYNCED, KAFKA_SYNCED, Kafka
from rows import DURABLE_PEERS, GROUPS, OURS, PEERS, ROWS, medians, runs_of
from summary import NOISE, lead

ROOT = Path(__file__).resolve().parents[2]
RESULTS, CHART = ROOT / "e2e/bench/results.json", ROOT / "docs/images/performance.svg"
PAGES = (ROOT / "docs/reference/performance.md", ROOT / "README.md")


def is_complete(results, row):
    """Returns whether the results have all runs of the row, for all its systems."""
    runs = runs_of(results, row, row.main_figure)
    is_current = results["rows"].get(str(row.number), {}).get("title") == row.title
    columns = (title for it in row.systems
               for title in ((KAFKA_SYNCED, KAFKA_NOT_SYNCED) if issubclass(it, Kafka) else (it.name,)))
    return is_current and all(len(runs.get(title, ())) >= row.runs_for(title) for title in columns)


def merge(results, published):
    """Keeps the published rows that the results lack, with the commit and the machine of their measurement."""
    rows = {}
    for row in ROWS:
        number = str(row.number)
        if is_complete(results, row):
            rows[number] = results["rows"][number]
        elif is_complete(published, row):
            rows[number] = {"commit": published["commit"], "machine": published["machine"]} | published["rows"][number]
        else:
            sys.exit(f"row {number} has no complete result; run `make bench-publish ROWS={number}`")
    return results | {"rows": rows}


def table(results, rows):
    """The best figure of the systems that sync is bold."""
    titles = (OURS, *PEERS) if any(len(row.systems) > 1 for row in rows) else (OURS,)
    lines = [["Row", "Workload", "Figure", *titles], ["---"] * (3 + len(titles))]
    for row in rows:
        for name in row.units:
            if not (values := medians(results, row, name)):
                continue
            cells = {title: row.format(name, values.get(title)) for title in titles}
            durable = [title for title in (OURS, *DURABLE_PEERS) if title in values]
            if len(durable) > 1 and row.units[name]:
                best = row.format(name, row.best(name, [values[title] for title in durable]))
                cells |= {title: f"**{best}**" for title in durable if cells[title] == best}
            lines.append([*((str(row.number), row.title) if name == row.main_figure else ("", "")), name, *cells.values()])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def summary(results):
    """Describes the main rows in two sentences."""
    def ours(row):
        return row.format(row.main_figure, medians(results, row, row.main_figure)[OURS])
    rows = one_append, _, batches, _ = GROUPS["main"]
    speedups = [lead(results, row)[1] for row in rows]
    counts = {"ahead": sum(it > NOISE for it in speedups), "level": sum(1 / NOISE <= it <= NOISE for it in speedups),
              "behind": sum(it < 1 / NOISE for it in speedups)}
    standing = " and ".join(f"{word} in {count}" for word, count in counts.items() if count)
    return (f"With three replicas, 1,000 streams and syncs of 2 ms, all on {results['machine']['cores']} cores, an append "
            f"takes {ours(one_append)}, and bursts of batches reach {ours(batches).removesuffix('/s')} records of 1 KiB per second.\n"
            f"Against the better of synced Kafka and synced NATS, Pyramid is {standing} of the {len(rows)} main workloads.")


def readme(results):
    """Describes the speed in one sentence with a link."""
    row = GROUPS["main"][0]
    latency = row.format(row.main_figure, medians(results, row, row.main_figure)[OURS])
    return f"In [our benchmarks](docs/reference/performance.md), a synced append to three replicas takes {latency}."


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
    parts = {"summary": summary(results), "readme": readme(results), "machine": machine(results)}
    parts |= {group: table(results, rows) for group, rows in GROUPS.items()}
    pages = {page: re.sub(r"(?s)(<!-- bench: (\S+) -->).*?(<!-- end -->)", lambda it: f"{it[1]}\n\n{parts[it[2]]}\n\n{it[3]}",
                          page.read_text(encoding="utf-8")) for page in PAGES}
    return pages | {CHART: chart(results), RESULTS: json.dumps(results, indent=1, ensure_ascii=False) + "\n"}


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
