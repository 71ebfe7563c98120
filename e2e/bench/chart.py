"""The bar chart of the main rows."""

from plot import text
from rows import DURABLE_PEERS, GROUPS, OURS, PEERS, medians

COLORS = {OURS: "#1f6feb"} | dict.fromkeys(DURABLE_PEERS, "#57606a")
UNSYNCED_COLOR = "#c4ccd4"
# The sizes are in pixels.
WIDTH, MARGIN, LINE_HEIGHT, BAR_X, BAR_WIDTH_MAX = 800, 16, 20, 150, 540


def chart(results):
    """Returns the chart as SVG."""
    y, parts = 0, []
    for row in GROUPS["main"]:
        name = row.main_figure
        found = medians(results, row, name)
        values = {title: found[title] for title in (OURS, *PEERS)}
        y += LINE_HEIGHT + 12
        heading = f"{row.title}, {name} ({'longer' if row.is_rate(name) else 'shorter'} is better)"
        parts.append(text(MARGIN, y, heading, 'font-weight="bold"'))
        for title, value in values.items():
            y += LINE_HEIGHT
            width, color = BAR_WIDTH_MAX * value / max(values.values()), COLORS.get(title, UNSYNCED_COLOR)
            parts += [text(BAR_X - 8, y, title, 'text-anchor="end"'),
                      f'<rect x="{BAR_X}" y="{y - 12}" width="{width:.1f}" height="15" fill="{color}"/>',
                      text(BAR_X + width + 6, y, row.format(name, value))]
    y += LINE_HEIGHT + 12
    commits = dict.fromkeys(results["rows"][str(row.number)].get("commit", results["commit"]) for row in GROUPS["main"])
    note = (f"Pale bars acknowledge before they sync. Commit {' and '.join(commits)}, "
            f"{results['machine']['cores']} cores for all servers and clients.")
    size = f'width="{WIDTH}" height="{y + MARGIN}"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13">',
                      f'<rect {size} fill="white"/>', *parts, text(MARGIN, y, note, 'fill="#57606a"'), "</svg>\n"])
