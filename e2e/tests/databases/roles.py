"""Roles besides the database's owner, and what they can do with Pyramid's objects."""

import psycopg

from fixtures import PostgreSQLDatabase
from harness import ROOT

RELEASED_SQL = (ROOT / "e2e/tools/compatibility/0.1.0/postgresql.sql").read_text()


def as_role(db, role):
    return PostgreSQLDatabase(db.server, db.name, role=role)


def warnings_of(db, script):
    """Runs a script, and returns the message and the detail of each warning."""
    notices = []
    with db.connect() as connection:
        connection.add_notice_handler(lambda it: notices.append((it.severity, it.message_primary, it.message_detail)))
        connection.execute(script)
    return [(message, detail) for severity, message, detail in notices if severity == "WARNING"]


def privileges_of(db, role):
    """Returns the privileges that a role has on each of Pyramid's tables, views and sequences."""
    return dict(db.query("""
        SELECT relname, array_agg(privilege ORDER BY privilege)
        FROM pg_class, unnest('{SELECT,INSERT,UPDATE,DELETE,TRUNCATE,REFERENCES,TRIGGER,USAGE}'::text[]) AS privilege
        WHERE relname ~ '^pyramid_(outbox|positions)' AND CASE
            WHEN relkind = 'S' THEN privilege IN ('SELECT', 'UPDATE', 'USAGE') AND has_sequence_privilege(%(role)s, oid, privilege)
            ELSE relkind IN ('r', 'v') AND privilege <> 'USAGE' AND has_table_privilege(%(role)s, oid, privilege)
        END
        GROUP BY relname""", {"role": role}))


def is_denied(db, statement):
    try:
        db.query(statement)
    except psycopg.errors.InsufficientPrivilege:
        return True
    return False
