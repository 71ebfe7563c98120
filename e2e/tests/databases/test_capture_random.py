"""Interleaves writers, a backfill, a pusher and recoveries in an order that a seed decides, and compares the stream with the table.

One thread runs all sessions, and a statement that would wait fails instead, so a seed repeats its run exactly. Two gates
stop a step of the backfill before and after its snapshot. CAPTURE_SEEDS=FROM:TO searches with other seeds.
"""

import json
import os
import random
from contextlib import suppress

import psycopg

from capture import ModelPusher, require_capture, steps_back
from fixtures import PostgreSQL, TestCase

KEYS = 24
ACTIONS_PER_SEED = 90
READ = "SELECT * INTO page FROM @@.pyramid_outbox_capture_read(stream_name, member, chain.backfill_key, wanted);"
# A step reads only a few rows, and passes the gates.
INSTRUMENTS = [("524288;\nbound", "500;\nbound"), (READ, f"PERFORM public.gate(1); {READ} PERFORM public.gate(2);")]
HELPERS = """
    CREATE FUNCTION gate(number integer) RETURNS void SET lock_timeout = 0 LANGUAGE sql
        AS 'SELECT pg_advisory_lock_shared(number); SELECT pg_advisory_unlock_shared(number); SELECT pg_sleep(0)';
    CREATE SEQUENCE versions;
    CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF (NEW.id, NEW.cents) IS DISTINCT FROM (OLD.id, OLD.cents) THEN NEW.version := nextval('versions'); END IF;
        RETURN NEW;
    END $$;
    -- The application's own trigger fires before Pyramid's, and changes the same key again.
    CREATE FUNCTION interfere() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF TG_OP = 'DELETE' AND OLD.cents = 1 THEN
            INSERT INTO item (id, cents) VALUES (OLD.id, 0) ON CONFLICT DO NOTHING;
        ELSIF NEW.cents = 2 THEN
            UPDATE item SET cents = 3 WHERE id = NEW.id;
        END IF;
        RETURN NULL;
    END $$"""
TABLE = """
    CREATE TABLE item (id int, day timestamptz DEFAULT '2020-01-01Z', cents int, version bigint, secret int DEFAULT 0, PRIMARY KEY (id, day)) {};
    CREATE TRIGGER stamp BEFORE INSERT OR UPDATE ON item FOR EACH ROW EXECUTE FUNCTION stamp();
    CREATE TRIGGER interfere AFTER INSERT OR UPDATE OR DELETE ON item FOR EACH ROW EXECUTE FUNCTION interfere();
    INSERT INTO item (id, cents) SELECT id, id % 2 FROM generate_series(1, {}) AS id"""
PARTITIONS = """PARTITION BY RANGE (id);
    CREATE TABLE low PARTITION OF item FOR VALUES FROM (0) TO (12);
    CREATE TABLE high PARTITION OF item FOR VALUES FROM (12) TO (100)"""
# Each fault removes one rule of the design from the migration.
FAULTS = {
    "the step does not lock the chain": [
        ("chain := @@.pyramid_outbox_lock(stream_name);\nSELECT * INTO capture",
         "SELECT * INTO chain FROM @@.pyramid_outbox_streams WHERE stream = stream_name;\nSELECT * INTO capture"),
        ("RETURN (@@.pyramid_outbox_next_batch(stream_name, caller_id, new_target, target_epoch, cursor_value)).outcome IN ('nothing', 'batch');",
         "RETURN true;")],
    "waiting changes follow the step": [("@@.pyramid_outbox_take(stream_name, page.waiting)", "'{}'::uuid[]")],
    "waiting changes are from a later snapshot": [
        ("take(stream_name, page.waiting)", "take(stream_name, ARRAY(SELECT mark FROM @@.pyramid_outbox_waiting(stream_name, 0, 1000) ORDER BY id))")],
    "a step passes the changes that do not fit its batch": [("ORDER BY id, mark LIMIT rows_max);\nkeys", "ORDER BY id, mark LIMIT 1);\nkeys")],
    "the step locks the table after its snapshot": [
        ("EXECUTE 'LOCK TABLE ONLY ' || member || ' IN ACCESS SHARE MODE';", "NULL;"),
        ("EXECUTE 'LOCK TABLE ' || member || ' IN ACCESS SHARE MODE';", ""),
        ("PERFORM public.gate(1); ", ""), ("keys := '{}';\ncontents", "PERFORM public.gate(1); keys := '{}';\ncontents")],
    "the trigger trusts NEW": [("IF NEW.xmax <> 0 THEN", "IF false THEN")],
    "the trigger trusts OLD": [("IF NOT EXISTS (SELECT FROM @@.@capture@_find(OLD, old_key)) THEN", "IF true THEN")],
    "the trigger trusts an old snapshot": [(" AND age(pyramid_row.xmin) <= 0", "")],
    "a new key leaves the old one": [("ELSIF old_key IS NOT NULL THEN", "ELSIF TG_OP = 'DELETE' THEN")],
    "TRUNCATE publishes nothing": [("WHERE tableoid = $2 OR tableoid <> ALL ($3)", "WHERE false")],
    "TRUNCATE trusts an old snapshot": [("IN ('repeatable read', 'serializable') THEN\nRAISE feature_not_supported", "= '' THEN\nRAISE feature_not_supported")],
    "a key depends on the session": [(" SET TimeZone = ''UTC''", "")],
    "a recovery does not repeat the backfill": [("AND is_backfill AND marks = '{}'", "AND false")],
    "a step leaves out the rows with another first column": [("'>) ', parsed) || ranges;", "'>) ', parsed) || '{}'::text[];")],
}


class Run:
    """One seed, with a table and a stream of its own."""

    def __init__(self, sessions, seed):
        self.owner, self.stepper, sender, *self.writers = sessions
        self.random = random.Random(seed)
        self.is_partitioned = seed % 2 == 1
        self.gate = None
        self.owner.execute("DROP TABLE IF EXISTS item CASCADE")
        self.owner.execute(TABLE.format(PARTITIONS * self.is_partitioned, KEYS))
        self.owner.execute(f"SELECT pyramid_capture('item', 'items-{seed}', '{{cents,version}}')")
        self.pusher = ModelPusher(sender, f"items-{seed}")
        self.faults = []
        self.focus = 1

    def key(self):
        """Most changes aim at the rows that the backfill reads next."""
        return self.focus + self.random.randrange(3) if self.random.random() < 0.7 else self.random.randint(1, KEYS)

    def change(self, session):
        key, cents = self.key(), self.random.randrange(6)
        statement = self.random.choice([
            *[f"UPDATE item SET cents = cents + 10 WHERE id = {key}"] * 4,
            f"UPDATE item SET cents = {cents} WHERE id BETWEEN {key} AND {key + 1}",
            f"UPDATE item SET secret = secret + 1 WHERE id = {key}",
            f"UPDATE item SET id = {self.random.randint(1, 2 * KEYS)} WHERE id = {key}",
            f"INSERT INTO item (id, cents) VALUES ({key}, {cents}) ON CONFLICT (id, day) DO UPDATE SET cents = excluded.cents",
            f"DELETE FROM item WHERE id = {key}",
            f"SAVEPOINT undone; UPDATE item SET cents = -1 WHERE id = {key}; ROLLBACK TO undone",
            "COPY",
        ])
        if statement == "COPY":
            with session.cursor().copy("COPY item (id, cents) FROM STDIN") as copy:
                copy.write_row([self.random.randint(KEYS, 2 * KEYS), cents])
        else:
            session.execute(statement)

    def write(self):
        """Takes the next step of a transaction, which can stay open for the rest of the run."""
        session = self.random.choice(self.writers)
        try:
            if session.info.transaction_status.name == "IDLE":
                session.execute("BEGIN ISOLATION LEVEL " + self.random.choice(["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"]))
                if self.random.random() < 0.2:
                    session.execute("SET CONSTRAINTS ALL IMMEDIATE")
            self.change(session)
            if self.random.random() < 0.7:
                session.execute("COMMIT" if self.random.random() < 0.9 else "ROLLBACK")
        except (psycopg.errors.LockNotAvailable, psycopg.errors.SerializationFailure, psycopg.errors.UniqueViolation):
            session.execute("ROLLBACK")

    def use_old_snapshot(self):
        session, key = self.writers[0], self.key()
        with suppress(psycopg.errors.SerializationFailure):
            session.execute("COMMIT")
        with suppress(psycopg.errors.LockNotAvailable, psycopg.errors.UniqueViolation, psycopg.errors.FeatureNotSupported,
                      psycopg.errors.SerializationFailure), session.transaction():
            session.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            if self.random.random() < 0.5:
                self.owner.execute(f"DELETE FROM item WHERE id = {key}")
                [version] = session.execute(f"INSERT INTO item (id, cents) VALUES ({key}, 0) RETURNING version").fetchone()
                session.execute(f"DELETE FROM item WHERE version = {version}")
            else:
                self.owner.execute(f"INSERT INTO item (id, cents) VALUES ({self.random.randint(2 * KEYS, 99)}, 0)")
                session.execute("TRUNCATE item")

    def truncate(self):
        with suppress(psycopg.errors.LockNotAvailable):
            table = self.random.choice(["item", "low", "high"]) if self.is_partitioned else "item"
            self.owner.execute(f"TRUNCATE {table}; INSERT INTO item (id, cents) SELECT generate_series(1, {KEYS}, 2), 0 ON CONFLICT DO NOTHING")

    def rewrite(self):
        with suppress(psycopg.errors.LockNotAvailable):
            self.owner.execute("ALTER TABLE item ALTER secret TYPE int USING secret + 1")

    def advance_step(self):
        """Starts a step, or lets it continue to its next gate or its end."""
        connection = self.stepper.pgconn
        if self.gate is None:
            while self.pusher.send():
                pass
            [last_key] = self.owner.execute("SELECT backfill_key FROM pyramid_outbox_streams WHERE stream = %s", [self.pusher.stream]).fetchone()
            self.focus = json.loads(last_key)[0] + 1 if last_key else 1
            self.owner.execute("SELECT pg_advisory_lock(1), pg_advisory_lock(2)")
            connection.send_query(f"SELECT {self.pusher.call('backfill', 'NULL')}".encode())
            self.gate = 1
        else:
            self.owner.execute("SELECT pg_advisory_unlock(%s)", [self.gate])
            self.gate += 1
        is_at_gate = "SELECT FROM pg_locks WHERE locktype = 'advisory' AND NOT granted AND objid = %s"
        while connection.consume_input() or connection.is_busy():
            if self.owner.execute(is_at_gate, [self.gate]).rowcount:
                return
        while result := connection.get_result():
            if result.error_message:
                self.faults.append(result.error_message)
        self.owner.execute("SELECT pg_advisory_unlock_all()")
        self.gate = None

    def is_chain_free(self):
        return self.owner.execute("SELECT FROM pyramid_outbox_streams WHERE stream = %s FOR UPDATE SKIP LOCKED", [self.pusher.stream]).rowcount

    def send(self):
        if self.is_chain_free():
            self.pusher.send()

    def archive(self):
        if self.is_chain_free():
            self.pusher.archive()

    def recover(self):
        """The stream loses its last batches, also archived ones, as after a failover to a copy of the bucket."""
        self.faults += steps_back(self.pusher.records())
        del self.pusher.batches[self.random.randint(0, len(self.pusher.batches)):]

    def find_faults(self):
        weights = {self.write: 50, self.advance_step: 22, self.send: 14, self.archive: 5, self.use_old_snapshot: 4, self.rewrite: 2,
                   self.recover: 1, self.truncate: 1}
        for action in self.random.choices(list(weights), list(weights.values()), k=ACTIONS_PER_SEED):
            action()
        while self.gate:
            self.advance_step()
        for session in self.writers:
            with suppress(psycopg.errors.SerializationFailure):
                session.execute("COMMIT")
        rows = self.pusher.finish()
        table = {f'[{row["id"]},"{row["day"]}"]': row for [row] in self.owner.execute("SELECT to_jsonb(item) - 'secret' FROM item")}
        wrong = [(key, table.get(key), rows.get(key)) for key in table.keys() | rows.keys() if table.get(key) != rows.get(key)]
        return self.faults + wrong + steps_back(self.pusher.records()) + [it for it in [self.pusher.state()] if it != "live"]


class Checker(TestCase):
    def setUp(self):
        super().setUp()
        self.server = PostgreSQL(self, fsync="off", autovacuum="off")
        require_capture(self, self.server.admin)

    def search(self, seeds, replacements=(), name="shop"):
        """Returns the first seed that finds faults, and those faults."""
        sql = self.pyramid("sql", "postgresql")
        for old, new in [*INSTRUMENTS, *replacements]:
            self.assertEqual(sql.count(old), 1, old)
            sql = sql.replace(old, new)
        db = self.server.create_database(name)
        db.run_script(f"{sql}; {HELPERS}; SELECT pyramid_publish('other', value => 'starts the sequence')")
        sessions = [self.enterContext(psycopg.connect(it.url, autocommit=True, prepare_threshold=None)) for it in [db] * 6]
        for session, zone in zip([sessions[0], *sessions[3:]], ["UTC", "Asia/Tokyo", "America/Lima", "UTC"], strict=True):
            session.execute(f"SET lock_timeout = 1; SET TimeZone = '{zone}'; SET client_min_messages = error")
        try:
            return next(((seed, faults) for seed in seeds if (faults := Run(sessions, seed).find_faults())), None)
        finally:
            for session in sessions:
                session.close()


class Seeds(Checker):
    def test_stream_ends_with_the_table_and_never_goes_back(self):
        self.assertIsNone(self.search(range(*map(int, os.environ.get("CAPTURE_SEEDS", "0:8").split(":")))))


class PlantedFaults(Checker):
    def test_each_rule_is_needed(self):
        for number, (name, replacements) in enumerate(FAULTS.items()):
            with self.subTest(name):
                found = self.search(range(100), replacements, f"fault_{number}")
                self.assertIsNotNone(found)
                # A fault must cause a wrong record, and not only an error.
                self.assertIsInstance(found[1][0], tuple)
                print(f"seed {found[0]} finds that {name}")
