"""Line charts as SVG."""

WIDTH, HEIGHT, COLUMNS = 560, 260, 2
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


def plot(charts):
    """Returns an SVG file with a grid of charts. Each chart is a tuple of the arguments of `panel`."""
    rows = -(-len(charts) // COLUMNS)
    size = f'width="{WIDTH * min(len(charts), COLUMNS)}" height="{HEIGHT * rows}"'
    parts = [f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13">',
             f'<rect {size} fill="white"/>']
    for number, chart in enumerate(charts):
        row, column = divmod(number, COLUMNS)
        parts += [f'<g transform="translate({column * WIDTH} {row * HEIGHT})">', *panel(*chart), "</g>"]
    return "\n".join([*parts, "</svg>\n"])
