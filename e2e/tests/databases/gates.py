"""Holds pushes inside the database, so that a fault hits an unchanged handler in its transaction."""

from contextlib import closing, contextmanager

# As in `pyramid_may_wait`.
LONG_WAITERS_MAX = 4
YOUNG_AGE_MAX_SECONDS = 2


@contextmanager
def holding(db, lock_statement):
    with closing(db.connect()) as connection:
        connection.cursor().execute(lock_statement)
        yield


class PostgreSQLGate:
    # A push outlasts the earlier one that it waits for, because both have the same timeout.
    # That holds for up to LONG_WAITERS_MAX locked shards.
    waits_per_timeout_max = 1

    def __init__(self, db, table):
        self.db = db
        db.query(f"""
            CREATE FUNCTION gate() RETURNS trigger LANGUAGE plpgsql AS
                'BEGIN PERFORM pg_advisory_xact_lock_shared(TG_ARGV[0]::bigint); RETURN NEW; END';
            CREATE SEQUENCE inserted_positions;
            CREATE TRIGGER gate BEFORE INSERT ON pyramid_positions FOR EACH ROW
                WHEN (nextval('inserted_positions') = 1) EXECUTE FUNCTION gate(1);
            CREATE TRIGGER gate BEFORE INSERT ON {table} FOR EACH ROW EXECUTE FUNCTION gate(2)""")

    def hold_first_push(self):
        return holding(self.db, "SELECT pg_advisory_lock(1)")

    def hold_records(self):
        return holding(self.db, "SELECT pg_advisory_lock(2)")

    def held_sessions(self):
        return [pid for (pid,) in self.db.query("SELECT pid FROM pg_stat_activity WHERE wait_event = 'advisory'")]

    def waiting_transactions(self):
        """Returns the transactions that wait for another push."""
        return set(self.db.query("SELECT pid, xact_start FROM pg_stat_activity WHERE wait_event IN ('PgSleep', 'transactionid', 'tuple')"))

    def terminate(self, session):
        self.db.query("SELECT pg_terminate_backend(%s)", [session])


class MySQLGate:
    # A push waits for half of its timeout.
    waits_per_timeout_max = 2

    def __init__(self, db, table):
        self.db = db
        self.table = table

    def hold_first_push(self):
        return holding(self.db, "LOCK TABLES pyramid_positions READ")

    def hold_records(self):
        return holding(self.db, f"LOCK TABLES {self.table} READ")

    def held_sessions(self):
        rows = self.db.query("SELECT id FROM information_schema.processlist WHERE state = 'Waiting for table metadata lock'")
        return [session for (session,) in rows]

    def waiting_transactions(self):
        """Returns the transactions that wait for another push."""
        return set(self.db.server.admin.query("SELECT trx_id FROM information_schema.innodb_trx WHERE trx_state = 'LOCK WAIT'"))

    def terminate(self, session):
        self.db.query("KILL %s", [session])


def install_gate(db, table):
    return {"postgresql": PostgreSQLGate, "mysql": MySQLGate}[db.dialect](db, table)
