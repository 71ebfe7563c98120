"""The SQL that `pyramid sql` prints, and that users copy into their migrations.

A baseline has the whole files, so that e2e/tests/databases/test_upgrade.py can install and upgrade them.
"""

import re

MIGRATIONS = "dataplane/sql"


def reader(database):
    """Returns a function that makes the migration for this database from a checkout."""
    def read(root):
        crate = root / MIGRATIONS
        if database != "postgresql":
            return (crate / f"{database}.sql").read_bytes()
        revision = re.search(r"(?:latest:|REVISION: u32 =) (\d+)", (crate / "src/revision.rs").read_text("utf-8"))[1]
        sql = (crate / "postgresql/migration.sql").read_text("utf-8").replace("@revision@", revision)
        return re.sub(r"(?m)^-- include: (\S+)\n", lambda it: (crate / "postgresql" / it[1]).read_text("utf-8"), sql).encode()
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
