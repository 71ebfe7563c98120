#!/usr/bin/env python3
"""Plots benchmark results as a small SVG with logarithmic axes.

    plot.py X Y TITLE < LINES > FILE.svg

LINES are JSON objects with the numeric fields X and Y; other lines are ignored. Y may list several
fields, separated by commas, which are drawn in one plot.
"""

import json
import math
import sys

WIDTH, HEIGHT, LEFT, TOP, RIGHT, BOTTOM = 480, 300, 64, 56, 16, 40
COLOURS = ("#1f6feb", "#d1542c", "#2c8f4f")


def short(number):
    """Formats 10000 as 10k."""
    for size, letter in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if number >= size:
            return f"{number / size:g}{letter}"
    return f"{number:g}"


def axis(numbers):
    """Returns the exponents of the powers of ten that enclose the numbers."""
    low, high = math.floor(math.log10(min(numbers))), math.ceil(math.log10(max(numbers)))
    return range(low, max(high, low + 1) + 1)


def text(x, y, words, anchor="middle", colour="#555"):
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}" fill="{colour}">{words}</text>'


def main():
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    across, names, title = sys.argv[1], sys.argv[2].split(","), sys.argv[3]
    points = [json.loads(line) for line in sys.stdin if line.startswith("{")]
    xs, ys = axis([point[across] for point in points]), axis([p[name] for p in points for name in names])

    def place(x, y):
        width, height = WIDTH - LEFT - RIGHT, HEIGHT - TOP - BOTTOM
        return (LEFT + width * (math.log10(x) - xs[0]) / (xs[-1] - xs[0]),
                HEIGHT - BOTTOM - height * (math.log10(y) - ys[0]) / (ys[-1] - ys[0]))

    lines = [f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" '
             'font-family="sans-serif" font-size="11">',
             f'<rect width="{WIDTH}" height="{HEIGHT}" fill="white"/>',
             text(WIDTH / 2, 18, title, colour="#111")]
    for power in xs:
        x, bottom = place(10 ** power, 10 ** ys[0])
        lines.append(text(x, bottom + 16, short(10.0 ** power)))
    for power in ys:
        left, y = place(10 ** xs[0], 10 ** power)
        lines.append(f'<path d="M{left:.0f} {y:.1f}H{WIDTH - RIGHT}" stroke="#ddd"/>')
        lines.append(text(left - 6, y + 4, short(10.0 ** power), "end"))
    lines.append(text(WIDTH / 2, HEIGHT - 8, across.replace("_", " ")))
    for number, (name, colour) in enumerate(zip(names, COLOURS)):
        places = (place(point[across], point[name]) for point in points)
        path = " L".join(f"{x:.1f} {y:.1f}" for x, y in places)
        lines.append(f'<path d="M{path}" fill="none" stroke="{colour}" stroke-width="2"/>')
        lines.append(text(LEFT + 160 * number, TOP - 14, name.replace("_", " "), "start", colour))
    print("\n".join([*lines, "</svg>"]))


if __name__ == "__main__":
    main()
