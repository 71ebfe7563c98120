"""Refuses changes that break an interface of a released version.

Each directory beside this file is the baseline of one version, and `--freeze` writes that of the
current one. See docs/internals/testing.md#breaking-changes.
"""

import argparse
import re
import sys
from pathlib import Path

import names
import protos
import schemas

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]

# For each file of a baseline, a function that makes its bytes from a checkout, and one that yields
# the breaking changes from old to new bytes.
INTERFACES = {
    "chart.yaml": (schemas.read_chart, schemas.chart_changes),
    "crds.yaml": (schemas.read_crds, schemas.crd_changes),
    "names.txt": (names.read, names.changes),
    "openapi.yaml": (schemas.read_openapi, schemas.openapi_changes),
    "protos.binpb": (protos.read, protos.changes),
}

ADVICE = """
These changes break what a release has promised in docs/reference/compatibility.md.
Keep the old form working, and add the new one beside it. Do not edit a baseline.
If a change breaks nothing, such as a looser validation rule, copy its line without the version
into e2e/tools/compatibility/harmless.txt, below a comment that says why."""


def freeze(current):
    version = re.search(r'(?m)^version = "(.+)"$', (ROOT / "Cargo.toml").read_text("utf-8"))[1]
    baseline = HERE / version
    name = baseline.relative_to(ROOT)
    if baseline.exists():
        sys.exit(f"{name} exists, so {version} is frozen; raise the version in Cargo.toml first")
    baseline.mkdir()
    for file, content in current.items():
        (baseline / file).write_bytes(content)
    print(f"wrote {name}")


def check(current):
    baselines = sorted(path for path in HERE.glob("[0-9]*") if path.is_dir())
    if not baselines:
        sys.exit("e2e/tools/compatibility has no baseline; restore it, or run `make freeze`")
    versions = {}
    for baseline in baselines:
        for file, (_, changes) in INTERFACES.items():
            for change in set(changes((baseline / file).read_bytes(), current[file])):
                versions.setdefault(change, []).append(baseline.name)
    lines = (HERE / "harmless.txt").read_text("utf-8").splitlines()
    harmless = {line for line in lines if line and not line.startswith("#")}
    if breaking := sorted(versions.keys() - harmless):
        sys.exit("\n".join([*(f"since {versions[it][0]}: {it}" for it in breaking), ADVICE]))
    if unused := sorted(harmless - versions.keys()):
        sys.exit("\n".join(["remove these lines from e2e/tools/compatibility/harmless.txt, because they match no change:", *unused]))
    print(f"no breaking changes since {', '.join(path.name for path in baselines)}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--freeze", action="store_true", help="write the baseline of the version in Cargo.toml")
    action = freeze if parser.parse_args().freeze else check
    action({file: read(ROOT) for file, (read, _) in INTERFACES.items()})


if __name__ == "__main__":
    main()
