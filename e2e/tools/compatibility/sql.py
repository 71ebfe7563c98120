"""The SQL that `pyramid sql` prints, and that users copy into their migrations.

A baseline has the whole files, so that e2e/tests/databases/test_upgrade.py can install and upgrade them.
"""

import os
import re
import subprocess
import sys


def program(root):
    return root / os.environ.get("CARGO_TARGET_DIR", "target") / "debug/pyramid"


def reader(database):
    """Returns a function that gets the migration for this database from a checkout's built CLI."""
    def read(root):
        if not program(root).exists():
            sys.exit(f"{program(root)} is missing; run `make build`")
        return subprocess.check_output([program(root), "sql", database])
    return read


def statements(migration):
    """Returns the lines without their indentation, and without those that have only a comment."""
    lines = map(str.strip, migration.decode().splitlines())
    return [line for line in lines if line and not line.startswith("--")]


def revision(migration):
    return int(re.search(rb"own_revision CONSTANT integer := (\d+);", migration)[1])


def postgresql_changes(old, new):
    """Users and pushers tell installations apart only by the revision, so it must name one text."""
    if revision(new) <= revision(old) and statements(new) != statements(old):
        yield f"SQL for PostgreSQL: changed without a revision above {revision(old)}"


def unrevised_changes(database):
    """Users apply these migrations only once, so a change would never reach an existing database."""
    def changes(old, new):
        if statements(new) != statements(old):
            yield f"SQL for {database}: changed, but it has no revisions"
    return changes
