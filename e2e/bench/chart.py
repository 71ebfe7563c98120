#!/usr/bin/env python3
"""Draws docs/performance.svg from the JSON results of `make bench`."""

import argparse
import json
from pathlib import Path

from plot import text
from rows import DURABLE_COLUMNS, by_column, figures_of, row_numbered

HERE = Path(__file__).resolve().parent
CHART = HERE.parents[1] / "docs" / "performance.svg"

# Each line of the chart has a title, the name of a figure, and the rows with one and with three replicas.
LINES = [
    ("One append at a time, p50 (shorter is better)", "p50", (1, 2)),
    ("Append to application at 1,000/s, p50 (shorter is better)", "p50", (13, 15)),
    ("16 producers × 100 records of 1 KiB (longer is better)", "", (7, 23)),
    ("16 producers × 1,000 records of 1 KiB (longer is better)", "", (8, 11)),
]
COLORS = {"Pyramid": "#1f6feb"} | dict.fromkeys(DURABLE_COLUMNS, "#57606a")
UNSYNCED_COLOR = "#c4ccd4"
# The sizes are in pixels. The bars of the two panels of a line start at PANEL_X.
WIDTH, MARGIN, LINE_HEIGHT, BAR_WIDTH_MAX, PANEL_X = 800, 16, 20, 230, (150, 480)


def bars(name, rows, results):
    """Returns the SVG elements of each system that has a figure, at y = 0. Both panels have the same scale."""
    panels = [by_column(row, name, figures_of(row, results)) for row in rows]
    largest = max(value or 0 for panel in panels for value in panel.values())
    systems = {}
    for x, row, panel in zip(PANEL_X, rows, panels):
        for title, value in panel.items():
            if value is not None:
                width, color = BAR_WIDTH_MAX * value / largest, COLORS.get(title, UNSYNCED_COLOR)
                systems.setdefault(title, [text(PANEL_X[0] - 8, 0, title, 'text-anchor="end"')]).extend([
                    f'<rect x="{x}" y="-12" width="{width:.1f}" height="15" fill="{color}"/>',
                    text(x + width + 6, 0, row.format(name, value))])
    return systems.values()


def chart(results):
    """Returns the bar chart as SVG. It leaves out the systems and rows that have no figures."""
    y = MARGIN + 12
    parts = [text(x, y, title, 'font-weight="bold" font-size="15"')
             for x, title in zip(PANEL_X, ("One replica", "Three replicas"))]
    for title, name, numbers in LINES:
        if systems := bars(name, [row_numbered(number) for number in numbers], results):
            y += LINE_HEIGHT + 12
            parts.append(text(MARGIN, y, title, 'font-weight="bold"'))
            for elements in systems:
                y += LINE_HEIGHT
                parts.append(f'<g transform="translate(0 {y})">{"".join(elements)}</g>')
    y += LINE_HEIGHT + 12
    note = (f"Systems with pale bars acknowledge before they sync. Commit {results['commit']}, "
            f"{results['machine']['cores']} cores for all servers and clients.")
    size = f'width="{WIDTH}" height="{y + MARGIN}"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13">',
                      f'<rect {size} fill="white"/>', *parts, text(MARGIN, y, note, 'fill="#57606a"'), "</svg>\n"])


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("results", type=Path, nargs="?", default=HERE / "results.json", metavar="RESULTS",
                        help="the file that `measure.py --json` wrote; by default e2e/bench/results.json")
    parser.add_argument("--output", type=Path, default=CHART, metavar="FILE")
    arguments = parser.parse_args()
    arguments.output.write_text(chart(json.loads(arguments.results.read_text(encoding="utf-8"))), encoding="utf-8")


if __name__ == "__main__":
    main()
