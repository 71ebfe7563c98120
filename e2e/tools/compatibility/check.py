"""Refuses changes that break an interface of a released version.

A directory beside this file is the baseline of one version, and `--freeze` writes that of the current
one. A directory `revision-N` has the final SQL of that revision, from `make golden-sql`.
See docs/internals/compatibility-checks.md#breaking-changes.
"""

import argparse
import re
import sys
from pathlib import Path

import names
import protos
import schemas
import sql

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]

# For each file of a baseline, a function that makes its bytes from a checkout, and one that yields
# the breaking changes from old to new bytes.
INTERFACES = {
    "chart.yaml": (schemas.read_chart, schemas.chart_changes),
    "crds.yaml": (schemas.read_crds, schemas.crd_changes),
    "mysql.sql": (sql.reader("mysql"), sql.unrevised_changes("MySQL")),
    "names.txt": (names.read, names.changes),
    "openapi.yaml": (schemas.read_openapi, schemas.openapi_changes),
    "postgresql.sql": (sql.reader("postgresql"), sql.postgresql_changes),
    "protos.binpb": (protos.read, protos.changes),
    "sqlite.sql": (sql.reader("sqlite"), sql.unrevised_changes("SQLite")),
}

CHANGELOG = "docs/reference/changelog.md"

ADVICE = """
These changes break what a release has promised in docs/reference/compatibility.md.
Keep the old form working, and add the new one beside it. Do not edit a baseline.
To break it on purpose, see docs/internals/compatibility-checks.md#breaking-something-on-purpose.
To change the SQL, see docs/internals/compatibility-checks.md#changing-the-sql.
If a change breaks nothing, such as a looser validation rule, copy its line without the version
into e2e/tools/compatibility/harmless.txt, below a comment that says why."""


def current_version():
    return re.search(r'(?m)^version = "(.+)"$', (ROOT / "Cargo.toml").read_text("utf-8"))[1]


def numbers(version):
    return tuple(map(int, re.findall(r"\d+", version)[:3]))


def entries(path):
    return {line for line in path.read_text("utf-8").splitlines() if line and not line.startswith("#")}


def may_break(file, change):
    """Returns False for a stored format and for SQL without a new revision, which no step of a user can make up for."""
    return not file.endswith(".sql") and not change.startswith(protos.STORED)


def deliberate_breaks():
    """Returns the changes in breaks.txt. Exits unless the changelog has the step of each."""
    changelog = (ROOT / CHANGELOG).read_text("utf-8")
    steps = dict(line.partition(" => ")[::2] for line in entries(HERE / "breaks.txt"))
    if unannounced := sorted(change for change, step in steps.items() if not step.strip() or step not in changelog):
        sys.exit("\n".join([f"{CHANGELOG} lacks the steps of these lines of e2e/tools/compatibility/breaks.txt:", *unannounced]))
    return steps.keys()


def freeze(current):
    version = current_version()
    baseline = HERE / version
    name = baseline.relative_to(ROOT)
    if baseline.exists():
        sys.exit(f"{name} exists, so {version} is frozen; raise the version in Cargo.toml first")
    baseline.mkdir()
    for file, content in current.items():
        (baseline / file).write_bytes(content)
    print(f"wrote {name}")


def check(current):
    baselines = sorted((path for path in HERE.glob("[0-9]*") if path.is_dir()), key=lambda it: numbers(it.name))
    if not baselines:
        sys.exit("e2e/tools/compatibility has no baseline; restore it, or run `make freeze`")
    revisions = sorted(HERE.glob("revision-*"), key=lambda it: numbers(it.name))
    versions = {}
    breakable = set()
    for baseline in baselines + revisions:
        for file in ["postgresql.sql"] if baseline in revisions else INTERFACES:
            _, changes = INTERFACES[file]
            for change in set(changes((baseline / file).read_bytes(), current[file])):
                versions.setdefault(change, []).append(baseline.name)
                if may_break(file, change):
                    breakable.add(change)
    harmless = entries(HERE / "harmless.txt")
    deliberate = deliberate_breaks()
    if breaking := sorted(versions.keys() - harmless - (deliberate & breakable)):
        sys.exit("\n".join([*(f"since {versions[it][0]}: {it}" for it in breaking), ADVICE]))
    for file, listed in [("harmless.txt", harmless), ("breaks.txt", deliberate)]:
        if unused := sorted(listed - versions.keys()):
            sys.exit("\n".join([f"remove these lines from e2e/tools/compatibility/{file}, because they match no change:", *unused]))
    print(f"no breaking changes since {', '.join(path.name for path in baselines + revisions)}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--freeze", action="store_true", help="write the baseline of the version in Cargo.toml")
    action = freeze if parser.parse_args().freeze else check
    action({file: read(ROOT) for file, (read, _) in INTERFACES.items()})


if __name__ == "__main__":
    main()
