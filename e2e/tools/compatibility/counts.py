"""Shows how many names a user can meet, and fails if a count differs from its limit in counts.txt.

The counts come from the reference pages and the CRDs, so that no program has to be built.
"""

import argparse
import re
import sys
from pathlib import Path

import yaml

import names

HERE = Path(__file__).resolve().parent
LIMITS = HERE / "counts.txt"


def fields(schema):
    """Counts the fields of a schema at all levels."""
    children = [it for it in (schema.get("items"), schema.get("additionalProperties")) if isinstance(it, dict)]
    properties = schema.get("properties", {})
    return len(properties) + sum(map(fields, [*children, *properties.values()]))


def count(root):
    """A flag counts once, however many commands have it, and once more for each server that has it."""
    page = names.sections((root / names.SOURCES["commands"]).read_text("utf-8"))
    flags = {(heading.strip("`") if heading.startswith("`pyramid-") else "pyramid", flag)
             for heading, text in page.items() for flag in re.findall(r"(?m)^- \*\*`[^`]*?(--[\w-]+)", text)}
    crds = [yaml.safe_load(it.read_text("utf-8")) for it in (root / "helm/pyramid/crds").glob("*.yaml")]
    return {
        "commands": sum(heading.startswith("`pyramid ") for heading in page),
        "flags": len(flags),
        "fields": sum(fields(it["spec"]["versions"][0]["schema"]["openAPIV3Schema"]) for it in crds),
        "annotations": len(dict(names.annotations((root / names.SOURCES["annotations"]).read_text("utf-8")))),
    }


def unlisted_annotations(root):
    """Unlike the other pages, that of the annotations is written by hand, so it could hide one."""
    page = (root / names.SOURCES["annotations"]).read_text("utf-8")
    listed = {name.split()[1] for name, _ in names.annotations(page)} | names.UNPROMISED_ANNOTATIONS
    for name in re.findall(r'"(pyramid\.dev/[\w-]+)"', (root / "crds/src/annotation.rs").read_text("utf-8")):
        if name not in listed:
            yield f"annotations: {name} is not counted; add it to {names.SOURCES['annotations']}"


def differences(counts, limits):
    for kind, number in counts.items():
        if number > limits[kind]:
            yield f"{kind}: {number} exceed the limit of {limits[kind]}; prefer a default, or raise the limit"
        elif number < limits[kind]:
            yield f"{kind}: only {number} are left; lower the limit from {limits[kind]}"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkout", type=Path, nargs="?", default=HERE.parents[2], help="count another checkout")
    root = parser.parse_args().checkout
    counts = count(root)
    print(", ".join(f"{number} {kind}" for kind, number in counts.items()) + f"; {sum(counts.values())} in all")
    limits = {kind: int(number) for kind, number in re.findall(r"(?m)^(\w+) (\d+)$", LIMITS.read_text("utf-8"))}
    if found := [*unlisted_annotations(root), *differences(counts, limits)]:
        sys.exit("\n".join([*found, f"The limits are in {LIMITS.relative_to(HERE.parents[2])}."]))


if __name__ == "__main__":
    main()
