"""Checks the installed functions with plpgsql_check, because PostgreSQL resolves names only when a branch runs."""

import os

from fixtures import PostgreSQLDatabase
from outbox import DatabaseTest

# A trigger function is checked with each of its tables. Two findings are no faults: PL/pgSQL converts a value
# when it assigns it, and Pyramid's own settings exist only after a function has set them.
FINDINGS = """
    SELECT DISTINCT proname, finding.lineno, finding.level, finding.message
    FROM pg_proc
    LEFT JOIN pg_trigger ON tgfoid = pg_proc.oid,
    checker.plpgsql_check_function_tb(pg_proc.oid, coalesce(tgrelid, 0), fatal_errors => false, extra_warnings => false) finding
    WHERE proname LIKE 'pyramid%' AND prolang = (SELECT oid FROM pg_language WHERE lanname = 'plpgsql')
        AND finding.message <> 'target type is different type than source type'
        AND finding.message NOT LIKE 'unrecognized configuration parameter "pyramid.%'
    ORDER BY 1, 2"""


class PlpgsqlCheck(DatabaseTest):
    maxDiff = None

    def setUp(self):
        super().setUp()
        self.admin = PostgreSQLDatabase(self.server, self.db.name, role="postgres")
        if not self.admin.query("SELECT 1 FROM pg_available_extensions WHERE name = 'plpgsql_check'"):
            if os.environ.get("PG_BIN"):
                self.skipTest("this PostgreSQL has no plpgsql_check")
            self.fail("plpgsql_check is missing (on Debian: apt-get install postgresql-VERSION-plpgsql-check)")
        self.admin.run_script("CREATE SCHEMA checker; CREATE EXTENSION plpgsql_check SCHEMA checker")

    def test_installed_functions_have_no_findings(self):
        self.assertEqual(self.admin.query(FINDINGS), [])

    def test_wrong_column_in_an_unused_branch_is_found(self):
        definition = self.db.value("SELECT pg_get_functiondef('pyramid_begin(text)'::regprocedure)")
        planted = "\nBEGIN\n    IF false THEN PERFORM planted FROM public.pyramid_positions; END IF;\n"
        self.db.run_script(definition.replace("\nBEGIN\n", planted, 1))
        self.assertIn(("pyramid_begin", 'column "planted" does not exist'), [(it[0], it[3]) for it in self.admin.query(FINDINGS)])
