"""Stores a run, prints its tables, and publishes it in the page of measurements."""

import hashlib
import json
import re
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from table import ROOT, markdown

from .gaps import Gap, Result, Sample, rank

PAGE = ROOT / "docs/internals/measurements.md"
BLOCK = re.compile(r"(?s)<!-- bench-features: (?P<digest>\w+) -->\n\n(?P<text>.*?)\n\n<!-- end -->")


@dataclass(frozen=True)
class Run:
    commit: str
    machine: str
    scale: float
    results: list[Result]

    def save(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(asdict(self), indent=1) + "\n")

    @staticmethod
    def load(path: Path) -> "Run":
        try:
            run = json.loads(path.read_text())
        except (OSError, ValueError) as error:
            raise SystemExit(f"read {path}: {error}") from error
        results = [Result(**it | {"samples": [Sample(**sample) for sample in it["samples"]]}) for it in run["results"]]
        return Run(**run | {"results": results})


def aligned(titles: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    """The first and the last column have text, and the others numbers."""
    widths = [max(map(len, column)) for column in zip(titles, *lines, strict=True)]
    return "\n".join("  ".join([first.ljust(widths[0]), *map(str.rjust, numbers, widths[1:]), last]).rstrip()
                     for first, *numbers, last in (titles, *lines))


def describe(gaps: Sequence[Gap]) -> str:
    return "; ".join(it.description for it in gaps if it.factor > 1)


def microseconds(result: Result) -> str:
    return f"{result.item_seconds * 1e6:,.1f}" if result.item_seconds else ""


def figures(results: Sequence[Result]) -> tuple[list[str], list[list[str]]]:
    """Returns the titles and the lines of the table. The figures after `Items` are those of the largest size."""
    def line(result: Result, gaps: list[Gap]) -> list[str]:
        small, large = result.samples[0], result.samples[-1]
        database = [f"{large.database_cpu_seconds:.2f}", f"{large.database_peak_mib:.0f}"] if large.database_peak_mib else ["", ""]
        return [result.name, f"{gaps[0].factor:.1f}", f"{small.seconds:.3f}", f"{large.count:,}", f"{large.seconds:.2f}",
                f"{large.cpu_seconds:.2f}", f"{large.peak_mib:.0f}", *database, f"{large.client_cpu_seconds:.2f}", microseconds(result), describe(gaps)]

    titles = ["Case", "Gap", "Small, s", "Items", "Time, s", "CPU, s", "MiB", "SQL CPU, s", "SQL MiB", "Client, s", "µs per item", "Gaps"]
    return titles, [line(*it) for it in rank(results)]


def comparison(before: Sequence[Result], after: Sequence[Result]) -> str:
    """Keeps the order of the earlier run. Cases that were not run again still count as the cheapest of their work."""
    def cells(result: Result, gaps: list[Gap]) -> list[str]:
        large = result.samples[-1]
        return [f"{gaps[0].factor:.1f}", f"{result.samples[0].seconds:.3f}", f"{large.seconds:.2f}",
                f"{large.cpu_seconds + large.database_cpu_seconds:.2f}", f"{large.peak_mib:.0f}", microseconds(result)]

    names = {it.name for it in after}
    now = {it.name: (it, gaps) for it, gaps in rank([*after, *(it for it in before if it.name not in names)]) if it.name in names}
    lines = [[old.name, *(f"{left} → {right}" if left else "" for left, right in zip(cells(old, gaps), cells(*now[old.name]), strict=True)),
              describe(now[old.name][1])] for old, gaps in rank(before) if old.name in now]
    return aligned(["Case", "Gap", "Small, s", "Time, s", "CPU with SQL, s", "MiB", "µs per item", "Gaps after"], lines)


def digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def publish(run: Run, names: Sequence[str]) -> None:
    if run.scale != 1 or {it.name for it in run.results if not it.error} != set(names):
        raise SystemExit("only a run of all cases, at scale 1 and without a failure, can be published")
    text = f"Commit {run.commit} was measured on {run.machine}.\n\n{markdown(*figures(run.results))}"
    block = f"<!-- bench-features: {digest(text)} -->\n\n{text}\n\n<!-- end -->"
    PAGE.write_text(BLOCK.sub(lambda _: block, PAGE.read_text(encoding="utf-8")), encoding="utf-8")
    check_page(names)


def check_page(names: Sequence[str]) -> None:
    """Fails if the published table was edited, or has other cases than these."""
    block = BLOCK.search(PAGE.read_text(encoding="utf-8"))
    if not block or block["digest"] != digest(block["text"]):
        raise SystemExit(f"the table of features in {PAGE} is missing or was edited; run `make bench-features PUBLISH=1`")
    if different := set(names).symmetric_difference(re.findall(r"(?m)^\| (\S+/\S+) \|", block["text"])):
        raise SystemExit(f"{PAGE} and the benchmark differ in {', '.join(sorted(different))}; run `make bench-features PUBLISH=1`")
