"""Generates the tables of conditions and reasons from the comments on their constants.

The page's text before and after the tables is written by hand.
"""

import re
import sys
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from markup import ROOT, code

SOURCE = "crds/src/condition.rs"
PAGE = "docs/reference/conditions.md"
START = f"<!-- The tables up to the next comment are generated from {SOURCE} by `make reference`. Do not edit them. -->"
END = "<!-- End of the generated tables. -->"

RESOURCES = ("Writer", "Stream", "Subscription")
RESOURCE = f"(?:{'|'.join(RESOURCES)})"
CONSTANT = re.compile(r'(?m)((?:^ */// ?.*\n)*) *pub const \w+: &str =\s+"(\w+)";')
COMMENT = re.compile(
    rf"(?P<resources>{RESOURCE}(?:, {RESOURCE})*)(?: \((?P<conditions>[^)]+)\))?: (?P<meaning>.+)(?:\nAction: (?P<action>.+))?"
)


class Entry(NamedTuple):
    name: str
    resources: str
    conditions: str
    meaning: str
    action: str


def page() -> Iterator[str]:
    written = (ROOT / PAGE).read_text(encoding="utf-8")
    if START not in written or END not in written:
        sys.exit(f"{PAGE} lacks the comments around its generated tables")
    yield written.partition(START)[0] + START
    yield from tables((ROOT / SOURCE).read_text(encoding="utf-8"))
    yield END + written.partition(END)[2].rstrip()


def tables(source: str) -> Iterator[str]:
    yield table(["Condition", "Resources", "Meaning if it is `True`"], ([it.name, it.resources, it.meaning] for it in entries(source, "types")))
    reasons = sorted(entries(source, "reasons"))
    yield "### Reasons of several resources"
    yield table(
        ["Reason", "Resources", "Conditions", "Meaning", "Action"],
        (it for it in reasons if it.resources not in RESOURCES),
    )
    for resource in RESOURCES:
        yield f"### Reasons of a {resource}"
        yield table(
            ["Reason", "Conditions", "Meaning", "Action"],
            ([it.name, it.conditions, it.meaning, it.action] for it in reasons if it.resources == resource),
        )


def entries(source: str, module: str) -> Iterator[Entry]:
    body = source.partition(f"pub mod {module} {{\n")[2].partition("\n}\n")[0]
    constants = CONSTANT.findall(body)
    if not constants or len(constants) != body.count("pub const "):
        sys.exit(f"{SOURCE}: cannot read the constants of the module {module}")
    for comment, name in constants:
        paragraphs = re.sub(r"(?m)^ */// ?", "", comment).split("\n\n")
        parts = COMMENT.fullmatch("\n".join(" ".join(it.split()) for it in paragraphs))
        if not parts or bool(parts["conditions"]) != (module == "reasons"):
            sys.exit(f"{SOURCE}: write the comment on {name} in the form of the other {module}")
        yield Entry(code(name), parts["resources"], parts["conditions"] or "", parts["meaning"], parts["action"] or "None.")


def table(header: list[str], rows: Iterable[Iterable[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in [header, ["---"] * len(header), *rows])
