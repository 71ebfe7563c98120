"""Runs `pyramid test-app` against the samples that `make test` does not build."""

import consumers
from fixtures import PostgreSQL, TestCase
from harness import DEADLINE_SECONDS


class Conformance(TestCase):
    def check(self, sample):
        db = PostgreSQL(self).create_database()
        sample.migrate(db)
        restart = self.start_supervised(*sample.command, env=db.environment(PORT="50051"))
        self.start(*sample.command, env=db.environment(PORT="50052"))
        self.pyramid("test-app", "50051", "50052", "--record=tea", "--bad-record=", f"--restart={restart}", f"--timeout={DEADLINE_SECONDS}s",
                     f"--count-command=psql -XAtc 'SELECT count(*) FROM orders' {db.url}")

    def test_typescript(self):
        self.check(consumers.TYPESCRIPT)

    def test_java(self):
        self.check(consumers.JAVA)
