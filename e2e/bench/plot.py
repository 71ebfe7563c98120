"""Line and bar charts as SVG."""

WIDTH, HEIGHT, COLUMNS = 560, 260, 2
BARS_WIDTH, BARS_HEIGHT = 400, 170
COLORS = ("#1f6feb", "#bc4c00", "#1a7f37", "#8250df")


def text(x, y, words, attributes=""):
    return f'<text x="{x:.0f}" y="{y:.0f}" {attributes}>{words}</text>'


def panel(title, x_label, lines):
    """Returns the elements of one chart. `lines` has the (x, y) points by name. Both axes start at 0."""
    x_max, y_max = (max(point[axis] for points in lines.values() for point in points) for axis in (0, 1))
    parts = ['<path d="M60 35V220H440" fill="none" stroke="gray"/>',
             text(60, 20, title, 'font-weight="bold"'), text(250, 252, x_label, 'text-anchor="middle"')]
    for share in (0, 0.5, 1):
        parts += [text(60 + 380 * share, 236, f"{x_max * share:,.0f}", 'text-anchor="middle"'),
                  text(54, 224 - 180 * share, f"{y_max * share:,.0f}", 'text-anchor="end"')]
    for row, ((name, points), color) in enumerate(zip(lines.items(), COLORS)):
        path = " ".join(f"{60 + 380 * x / x_max:.0f},{220 - 180 * y / y_max:.0f}" for x, y in points)
        parts += [f'<polyline points="{path}" fill="none" stroke="{color}" stroke-width="2"/>',
                  text(448, 50 + 18 * row, name, f'fill="{color}"')]
    return parts


def bar_panel(title, subtitle, bars):
    """Returns the elements of one chart. Each bar has a name, a value, its label, and whether it is highlighted."""
    value_max = max(value for _, value, _, _ in bars) or 1
    parts = [text(10, 20, title, 'font-weight="bold"'), text(10, 38, subtitle, 'fill="#57606a"')]
    for row, (name, value, label, is_highlighted) in enumerate(bars):
        y, length = 50 + 26 * row, 190 * value / value_max
        parts += [text(114, y + 14, name, 'text-anchor="end"'),
                  f'<rect x="120" y="{y}" width="{length:.0f}" height="19" fill="{COLORS[0] if is_highlighted else "#8c959f"}"/>',
                  text(126 + length, y + 14, label)]
    return parts


def grid(panels, width, height):
    """Returns an SVG file with the elements of each panel in a cell of that size."""
    rows = -(-len(panels) // COLUMNS)
    size = f'width="{width * min(len(panels), COLUMNS)}" height="{height * rows}"'
    parts = [f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13">',
             f'<rect {size} fill="white"/>']
    for number, elements in enumerate(panels):
        row, column = divmod(number, COLUMNS)
        parts += [f'<g transform="translate({column * width} {row * height})">', *elements, "</g>"]
    return "\n".join([*parts, "</svg>\n"])


def plot(charts):
    """Returns an SVG file with line charts. Each chart is a tuple of the arguments of `panel`."""
    return grid([panel(*it) for it in charts], WIDTH, HEIGHT)
