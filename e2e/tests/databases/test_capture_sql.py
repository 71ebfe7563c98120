"""Single cases of captured tables, with a model in place of the pusher."""

import psycopg

from capture import ModelPusher, from_guide, require_capture
from fixtures import COPIED_SCRIPTS, PostgreSQLDatabase, run
from outbox import OUTBOX_TABLES, DatabaseTest
from roles import RELEASED_SQL, as_role, is_denied

ITEM = "(id int PRIMARY KEY, n int, secret text)"


class CaptureSql(DatabaseTest):
    def setUp(self):
        super().setUp()
        self.session = self.enterContext(self.db.connect())
        self.other = self.enterContext(self.db.connect())

    def capture(self, name, definition=ITEM, rows="", columns="{n}"):
        require_capture(self, self.db)
        self.session.execute(f"CREATE TABLE {name} {definition}; {rows}; SELECT pyramid_capture('{name}', '{name}', '{columns}')")
        return ModelPusher(self.enterContext(self.db.connect()), name)

    def assert_fails(self, error, statement, session=None):
        session = session or self.session
        self.assertRaisesRegex(psycopg.DatabaseError, error, session.execute, statement)
        session.execute("ROLLBACK")

    def assert_state(self, pusher, state, problem=""):
        [(found, text)] = self.db.query("SELECT state, coalesce(problem, '') FROM pyramid_captures() WHERE stream = %s", [pusher.stream])
        self.assertEqual(found, state, text)
        self.assertIn(problem, text)


def numbers(pusher):
    return {key: row["n"] for key, row in pusher.finish().items()}


class Records(CaptureSql):
    def test_application_notices_nothing(self):
        pusher = self.capture("item", "(id serial PRIMARY KEY, n int)")
        self.session.execute("CREATE TABLE blob (id bytea PRIMARY KEY); SELECT pyramid_capture('blob', 'blobs', '{}')")
        self.server.admin.query("CREATE ROLE clerk LOGIN")
        self.session.execute("GRANT ALL ON item, item_id_seq, blob TO clerk")
        clerk = self.enterContext(as_role(self.db, "clerk").connect())
        for number, prefix in [(2, ""), (4, "SET CONSTRAINTS ALL IMMEDIATE;")]:
            clerk.execute(f"{prefix} INSERT INTO item (n) VALUES (1), (1)")
            self.assertEqual(clerk.execute("SELECT lastval()").fetchone(), (number,))
        self.assertEqual(self.db.value("SELECT last_value FROM pyramid_captured_lastval"), 0)
        self.assertEqual(clerk.execute("UPDATE item SET n = 2 WHERE id < 3 RETURNING id, n").fetchall(), [(1, 2), (2, 2)])
        self.assertEqual(clerk.execute("DELETE FROM item WHERE id > 1").rowcount, 3)
        clerk.execute("INSERT INTO blob VALUES (%s)", [b"\0\xff"])
        self.assertEqual(numbers(pusher), {"1": 2})
        self.assertEqual(ModelPusher(self.other, "blobs").finish(), {r"\x00ff": {"id": r"\x00ff"}})

        # Serializable inserts of neighbouring keys do not conflict.
        with self.session.transaction(), self.other.transaction():
            for statement in ["SET TRANSACTION ISOLATION LEVEL SERIALIZABLE", *["INSERT INTO item (n) VALUES (0)"] * 2]:
                self.session.execute(statement)
                self.other.execute(statement)

    def test_records_depend_on_neither_the_session_nor_names(self):
        self.session.execute("CREATE EXTENSION citext; CREATE TYPE size AS ENUM ('small', 'large'); CREATE DOMAIN code AS varchar(5)")
        pusher = self.capture("typed", "(a citext, b timestamptz, c char(3), d size, e code, n numeric, f float8, i interval, r daterange, l int[], "
                              "PRIMARY KEY (a, b, c, d, e))", r"""
            INSERT INTO typed SELECT a, '2020-03-04 05:06:07.123456Z', 'ab', d, 'e' || e, 12345678901234567890.10, 0.1::float8 + 0.2, '-1 day +1 hour',
                '[2020-03-04,)', '{1,NULL}' FROM unnest(ARRAY['a', 'B', 'c"\']) a, unnest(enum_range(NULL::size)) d, generate_series(1, 400) e""", "{n,f,i,r,l}")
        before = pusher.finish()
        self.assertEqual((len(before), len(pusher.records())), (2400, 2400))
        self.assertEqual(pusher.records()[0], (
            '["a","2020-03-04T05:06:07.123456+00:00","ab ","small","e1"]',
            '{"a":"a","b":"2020-03-04T05:06:07.123456+00:00","c":"ab ","d":"small","e":"e1","n":12345678901234567890.10,'
            '"f":0.30000000000000004,"i":"P-1DT1H","r":"[2020-03-04,)","l":[1,null]}'))
        self.other.execute("""
            SET TimeZone = 'Asia/Tokyo'; SET DateStyle = 'German'; SET extra_float_digits = -3; SET IntervalStyle = sql_standard;
            UPDATE typed SET a = 'A' WHERE a = 'a' AND e = 'e1'; UPDATE typed SET a = 'a' WHERE a = 'a' AND e = 'e1'""")
        self.assertEqual(pusher.finish(), before)

        self.session.execute("""CREATE SCHEMA "A b"; CREATE TABLE "A b"."Order %s" ("orderId" text PRIMARY KEY, key int, "it's $1" int);
            INSERT INTO "A b"."Order %s" VALUES ('a', 1, NULL); SELECT pyramid_capture('"A b"."Order %s"', 'names', ARRAY['key', 'it''s $1'])""")
        pusher = ModelPusher(self.other, "names")
        self.session.execute('ALTER TABLE "A b"."Order %s" RENAME key TO k; ALTER TABLE "A b"."Order %s" RENAME "orderId" TO id')
        pusher.finish()
        self.session.execute("""ALTER TABLE "A b"."Order %s" RENAME TO o; ALTER TABLE "A b".o ADD secret text DEFAULT 'hunter2';
            UPDATE "A b".o SET secret = ''; UPDATE "A b".o SET k = 2; TRUNCATE "A b".o""")
        pusher.finish()
        self.assertEqual([value for _, value in pusher.records()], [f'{{"orderId":"a","key":{it},"it\'s $1":null}}' for it in [1, 2]] + [""])

    def test_serializable_upserts_do_not_conflict(self):
        pusher = self.capture("item", rows="INSERT INTO item VALUES (1, 0), (2, 0)")
        pusher.finish()
        for statement in ["BEGIN ISOLATION LEVEL SERIALIZABLE", "INSERT INTO item VALUES ({0}, 1) ON CONFLICT (id) DO UPDATE SET n = 1",
                          "INSERT INTO item VALUES ({0}00, 1)", "COMMIT"]:
            for key, session in enumerate([self.session, self.other], 1):
                session.execute(statement.format(key))
        self.assertEqual(numbers(pusher), {"1": 1, "2": 1, "100": 1, "200": 1})

    def test_one_transaction_truncates_the_tables_and_then_the_outbox(self):
        for name in ["item", "payment"]:
            self.capture(name, rows=f"INSERT INTO {name} VALUES (1, 1)").finish()
        self.session.execute("TRUNCATE item; TRUNCATE payment; TRUNCATE pyramid_outbox, pyramid_outbox_queue")
        self.assertEqual(self.db.value("SELECT count(*) FROM pyramid_outbox"), 0)

    def test_byte_that_is_no_character_names_its_row(self):
        require_capture(self, self.db)
        self.server.admin.query("CREATE DATABASE legacy OWNER app ENCODING SQL_ASCII LOCALE 'C' TEMPLATE template0")
        self.db = PostgreSQLDatabase(self.server, "legacy")
        self.db.migrate()
        self.session = self.enterContext(psycopg.connect(self.db.url, autocommit=True, client_encoding="utf8"))
        self.session.execute(r"""CREATE TABLE item (id text PRIMARY KEY, n text); INSERT INTO item VALUES ('a', E'\xfc'), (E'b\xfc', ''), ('c', 'tea');
                                 SELECT pyramid_capture('item', 'item', '{n}')""")
        pusher = ModelPusher(self.session, "item")
        for problem, remedy in [("the key 'a' has a byte", "UPDATE item SET n = 'u' WHERE id = 'a'"),
                                ("the key of a row has a byte", "DELETE FROM item WHERE id LIKE 'b%'")]:
            pusher.finish()
            self.assertIn(problem, self.session.execute("SELECT problem FROM pyramid_captures()").fetchone()[0])
            self.session.execute(remedy)
        self.assertEqual(numbers(pusher), {"a": "u", "c": "tea"})
        self.assert_fails("cannot capture .* no character", r"INSERT INTO item VALUES ('d', E'\xfc')")

    def test_large_rows(self):
        fits = 999000 - len('{"id":1,"n":""}')
        pusher = self.capture("item", "(id int PRIMARY KEY, n text, secret text)",
                              f"INSERT INTO item VALUES (1, repeat('x', {fits})), (2, repeat('x', {fits + 1})), (3, 'a')")
        self.assertEqual(list(pusher.finish()), ["1"])
        self.assert_state(pusher, "stuck", "the row with the key '2' has 999001 bytes")
        self.assert_fails("stream item, because the row with the key '4' has 999001 bytes", f"INSERT INTO item VALUES (4, repeat('x', {fits + 1}))")
        self.session.execute("INSERT INTO item VALUES (4, 'a', repeat('x', 2000000)); DELETE FROM item WHERE id = 2")
        self.assertEqual(sorted(pusher.finish()), ["1", "3", "4"])
        self.assert_state(pusher, "live")

        pusher = self.capture("named", "(id text PRIMARY KEY)", "INSERT INTO named VALUES (''), (repeat('k', 2048)), (repeat('k', 2049))", "{}")
        self.assert_fails("the key of a row has 2049 bytes", "INSERT INTO named VALUES (repeat('l', 2049))")
        self.session.execute("DELETE FROM named WHERE length(id) <> 2048")
        self.assertEqual(list(pusher.finish()), ["k" * 2048])


class Definitions(CaptureSql):
    def test_what_cannot_be_followed_is_refused(self):
        if self.db.value("SELECT current_setting('server_version_num')::integer") < 140000:
            return self.assert_fails("needs PostgreSQL 14", f"CREATE TABLE t {ITEM}; SELECT pyramid_capture('t', 't', '{{n}}')")
        self.capture("item")
        for error, table, arguments in [
            ("needs a primary key", "TABLE t (n int)", "'t', '{n}'"),
            ("needs a primary key", "TABLE t (n int PRIMARY KEY DEFERRABLE)", "'t', '{n}'"),
            ("is an array or JSON", "EXTENSION hstore; CREATE TABLE t (n hstore PRIMARY KEY)", "'t', '{n}'"),
            ("is unlogged", f"UNLOGGED TABLE t {ITEM}", "'t', '{n}'"),
            ("not a table of the application", "VIEW t AS SELECT 1 AS n", "'t', '{n}'"),
            ("inherits from", f"TABLE t {ITEM}; CREATE TABLE heir () INHERITS (t)", "'t', '{n}'"),
            ("is a partition", f"TABLE p {ITEM} PARTITION BY HASH (id); CREATE TABLE t PARTITION OF p FOR VALUES WITH (MODULUS 1, REMAINDER 0)", "'t', '{n}'"),
            ("row-level security", f"TABLE t {ITEM}; ALTER TABLE t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY", "'t', '{n}'"),
            ("has no column 'N'", f"TABLE t {ITEM}", "'t', '{N}'"),
            ("has no column NULL", f"TABLE t {ITEM}", "'t', '{NULL}'"),
            ("list its columns", f"TABLE t {ITEM}", "'t'"),
            ("composite type", "TABLE t (id int PRIMARY KEY, n item[])", "'t', '{n}'"),
            ("an array or JSON", "TABLE t (n jsonb PRIMARY KEY)", "'t', '{n}'"),
            ("already has the rows of public.item", f"TABLE t {ITEM}", "'item', '{n}'"),
            ("no pusher can send", f"TABLE t {ITEM}", "'a,b', '{n}'"),
        ]:
            with self.subTest(table):
                self.assert_fails(error, f"CREATE {table}; SELECT pyramid_capture('t', {arguments})")
        return self.assert_fails("has no capture", "SELECT pyramid_backfill('typo')")

    def test_captured_and_published_records_never_share_a_stream(self):
        pusher = self.capture("item", rows="INSERT INTO item VALUES (1, 1)")
        self.server.admin.query("CREATE ROLE shop LOGIN")
        self.session.execute("SELECT pyramid_grant('shop', 'publish')")
        shop = self.enterContext(as_role(self.db, "shop").connect())
        self.assert_fails("Publish to another stream", "SELECT pyramid_publish('item', '2', 'event')", shop)
        shop.execute("SELECT pyramid_publish('events', '2', 'event')")
        self.assert_fails("no row can move from or to item", "UPDATE pyramid_outbox SET stream = 'item'")
        self.assertEqual(numbers(pusher), {"1": 1})

        capture = f"CREATE TABLE t {ITEM}; SELECT pyramid_capture('t', 'events', '{{n}}')"
        self.assert_fails("has records from pyramid_publish", capture)
        self.assertTrue(ModelPusher(self.other, "events").send())
        self.assert_fails("has records from pyramid_publish", capture)
        self.session.execute("SELECT pyramid_uncapture('item')")
        shop.execute("SELECT pyramid_publish('item', '2', 'event')")

    def test_rename_needs_the_end_of_the_capture_and_then_a_repair(self):
        pusher = self.capture("item")
        for names in ["'item', 'new'", "'old', 'item'"]:
            self.assert_fails("To move a capture, call pyramid_uncapture", f"SELECT pyramid_outbox_rename({names})")
        self.session.execute("INSERT INTO item VALUES (1, 1)")
        self.assert_fails("no row can move from or to item", "UPDATE pyramid_outbox SET stream = 'new'")
        pusher.finish()
        self.session.execute("""
            SELECT pyramid_uncapture('item'); SELECT pyramid_outbox_rename('item', 'new'); SELECT pyramid_capture('item', 'new', '{n}');
            INSERT INTO item VALUES (2, 2)""")
        self.assertEqual(self.db.query("SELECT stream, state FROM pyramid_captures()"), [("new", "needs repair")])
        self.assertEqual(self.db.query("SELECT DISTINCT stream FROM pyramid_outbox"), [("new",)])

    def test_repeat_changes_nothing_and_other_columns_backfill(self):
        pusher = self.capture("item", rows="INSERT INTO item VALUES (1, 1, 's')")
        pusher.finish()
        self.other.execute("BEGIN; UPDATE item SET n = 2")
        self.session.execute("SELECT pyramid_capture('item', 'item', '{n,id,n}')")
        self.db.migrate()
        self.assert_fails("another transaction is using public.item", "SELECT pyramid_capture('item', 'item', '{n,secret}')")
        self.other.execute("ROLLBACK")
        self.assert_state(pusher, "live")
        self.session.execute("SELECT pyramid_capture('item', 'item', '{secret}')")
        self.assertEqual(pusher.finish(), {"1": {"id": 1, "secret": "s"}})
        self.session.execute("SELECT pyramid_backfill('item')")
        pusher.finish()
        self.assertEqual(len(pusher.records()), 3)
        self.session.execute("SELECT pyramid_uncapture('item'); SELECT pyramid_uncapture('item'); UPDATE item SET secret = ''; DROP TABLE item")
        self.assertEqual((pusher.send(), self.db.query("SELECT * FROM pyramid_captures()")), (False, []))

    def test_later_changes_are_refused_or_show(self):
        self.session.execute("CREATE TYPE mood AS ENUM ('good')")
        for number, (change, state, problem, remedy) in enumerate([
            ("ALTER TABLE {0} DROP n CASCADE", "broken", "column was dropped", ""),
            ("ALTER TABLE {0} DISABLE TRIGGER USER; ALTER TABLE {0} ENABLE TRIGGER USER", "broken", "was disabled", ""),
            ("ALTER TABLE {0} DROP CONSTRAINT {0}_pkey", "broken", "needs a primary key", "ALTER TABLE {0} ADD PRIMARY KEY (id)"),
            ("ALTER TABLE {0} DROP CONSTRAINT {0}_pkey, ADD PRIMARY KEY (id, n)", "broken", "primary key of public.t3 has changed", ""),
            ("ALTER TABLE {0} DROP CONSTRAINT {0}_pkey, ADD PRIMARY KEY (id)", "needs repair", "primary key was dropped", ""),
            ("ALTER TABLE {0} SET UNLOGGED", "broken", "is unlogged", "ALTER TABLE {0} SET LOGGED"),
            ("SELECT pyramid_uncapture('{0}'); ALTER TABLE {0} ALTER n TYPE bigint; SELECT pyramid_capture('{0}', '{0}', '{{n}}')", "needs repair", "", ""),
            ("ALTER TABLE {0} ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY; CREATE POLICY own ON {0} USING (true); SELECT FROM {0} FOR UPDATE; "
             "UPDATE {0} SET n = 2", "broken", "row-level security hides", "TRUNCATE {0}; ALTER TABLE {0} NO FORCE ROW LEVEL SECURITY"),
            ("ALTER TYPE mood RENAME VALUE 'good' TO 'fine'; ALTER TYPE mood ADD VALUE 'good'", "needs repair", "enum was renamed", ""),
        ]):
            with self.subTest(change):
                name = f"t{number}"
                pusher = self.capture(name, "(id int PRIMARY KEY, n int, m mood[])", f"INSERT INTO {name} VALUES (1, 1, '{{good}}')", "{n,m}")
                pusher.finish()
                for refused in ["DROP n", "ALTER n TYPE bigint"]:
                    self.assert_fails("depend|used by a function", f"ALTER TABLE {name} {refused}")
                self.session.execute(change.format(name))
                self.session.execute(f"DELETE FROM {name}")
                self.assert_state(pusher, state, problem)
                pusher.finish()
                self.session.execute(f"{remedy.format(name)}; SELECT pyramid_capture('{name}', '{name}', '{{m}}')")
                self.assert_state(pusher, "needs repair")

    def test_withheld_row_needs_a_repair_however_it_is_settled(self):
        for number, settle in enumerate(["pyramid_outbox_drop_withheld('erased')", "pyramid_outbox_settle('{}', '{}', 'revive', NULL)"]):
            pusher = self.capture(f"t{number}", rows=f"INSERT INTO t{number} VALUES (1, 1)")
            pusher.finish()
            self.session.execute(f"UPDATE t{number} SET n = 2")
            marks = self.db.value("SELECT array_agg(mark)::text FROM pyramid_outbox_queue")
            self.session.execute("SELECT pyramid_outbox_put_aside(%s, %s, 'erased')", [pusher.stream, marks])
            self.session.execute(f"SELECT {settle.format(pusher.stream, marks)}")
            self.assert_state(pusher, "needs repair")

    def test_backfill_does_not_restart_by_itself_after_an_erasure(self):
        pusher = self.capture("item", rows="INSERT INTO item SELECT i, i FROM generate_series(1, 1500) AS i")
        pusher.step()
        check = "SELECT pyramid_outbox_note_erasures('item', '{}', jsonb_build_object('check', jsonb_build_object('is_witnessed', %s)))"
        for is_witnessed, state in [(False, "needs repair"), (True, "backfilling")]:
            with self.session.transaction(force_rollback=True):
                self.session.execute(check, [is_witnessed])
                self.assertEqual(self.session.execute("SELECT state FROM pyramid_captures()").fetchone(), (state,))
        pusher.finish()
        pusher.archive()
        self.session.execute("""UPDATE pyramid_outbox_streams SET erasures = '{"checked": "1:7"}'""")
        for restart in ["pyramid_outbox_cut('item', 0)", "pyramid_capture('item', 'item', '{}')"]:
            with self.session.transaction(force_rollback=True):
                self.session.execute(f"SELECT {restart}")
                self.assertEqual(self.session.execute("SELECT state FROM pyramid_captures()").fetchone(), ("needs repair",), restart)

    def test_change_that_is_over_before_a_poll_needs_a_repair(self):
        pusher = self.capture("item", "(id int PRIMARY KEY, n int GENERATED ALWAYS AS (id + 1) STORED)", "INSERT INTO item VALUES (1)")
        pusher.finish()
        trigger = self.db.value("SELECT min(tgname::text) FROM pg_trigger WHERE tgrelid = 'item'::regclass")
        for harmless in ["ALTER TABLE item RENAME n TO m", "VACUUM (FULL, FREEZE) item, pg_trigger", "REINDEX TABLE CONCURRENTLY item"]:
            self.session.execute(harmless)
        self.assert_state(pusher, "live")
        changes = [f"DISABLE TRIGGER {trigger}, ENABLE ALWAYS TRIGGER {trigger}"]
        changes += ["ALTER m SET EXPRESSION AS (id + 2)"] * (self.session.info.server_version >= 170000)
        for change in changes:
            with self.session.transaction(force_rollback=True):
                self.session.execute(f"ALTER TABLE item {change}")
                self.assertEqual(self.session.execute("SELECT state FROM pyramid_captures()").fetchone(), ("needs repair",), change)

    def test_key_of_a_domain_without_null(self):
        self.session.execute("CREATE DOMAIN base AS char(2) NOT NULL; CREATE DOMAIN code AS base")
        pusher = self.capture("item", "(id code PRIMARY KEY, n int)", "INSERT INTO item VALUES ('de', 1), ('fr', 2)")
        self.assertEqual(numbers(pusher), {"de": 1, "fr": 2})

    def test_busy_or_moved_partitions_stop_nothing(self):
        pusher = self.capture("item", f"{ITEM} PARTITION BY RANGE (id)",
                              "CREATE TABLE p0 PARTITION OF item FOR VALUES FROM (0) TO (10); INSERT INTO item VALUES (1, 1)")
        self.session.execute("CREATE TABLE p1 PARTITION OF item FOR VALUES FROM (10) TO (20)")
        with self.other.transaction():
            self.other.execute("INSERT INTO p1 VALUES (11, 2)")
            self.assertEqual(numbers(pusher), {"1": 1})
        self.assertEqual(numbers(pusher), {"1": 1, "11": 2})
        self.assert_state(pusher, "live")
        self.session.execute(f"CREATE TABLE root {ITEM} PARTITION BY RANGE (id); ALTER TABLE root ATTACH PARTITION item DEFAULT; DELETE FROM root")
        self.assert_state(pusher, "broken", "is a partition")

    def test_partitions(self):
        pusher = self.capture("item", f"{ITEM} PARTITION BY RANGE (id)",
                              "CREATE TABLE p0 PARTITION OF item FOR VALUES FROM (0) TO (10); INSERT INTO item VALUES (1, 1)")
        pusher.finish()
        self.session.execute("""CREATE TABLE p1 (secret text, n int, id int NOT NULL); INSERT INTO p1 VALUES ('', 5, 15);
                                ALTER TABLE item ATTACH PARTITION p1 FOR VALUES FROM (10) TO (20)""")
        self.assert_state(pusher, "backfilling")
        self.assertEqual((numbers(pusher), len(pusher.records())), ({"1": 1, "15": 5}, 2))
        self.session.execute("UPDATE item SET id = 2 WHERE id = 15; UPDATE item SET id = 11 WHERE id = 1; TRUNCATE p1")
        self.assertEqual(numbers(pusher), {"2": 5})
        self.assert_state(pusher, "live")

        self.session.execute("BEGIN; CREATE TABLE p2 PARTITION OF item FOR VALUES FROM (20) TO (30); INSERT INTO p2 VALUES (21, 1); COMMIT")
        for change, problem in [("TRUNCATE p2", "may have been truncated"), ("DROP TABLE p0", "dropped or detached"),
                                ("ALTER TABLE item DETACH PARTITION p0; TRUNCATE p0", "dropped or detached"),
                                ("ALTER TABLE item DETACH PARTITION p0; ALTER TABLE item ATTACH PARTITION p0 DEFAULT", "dropped or detached")]:
            with self.session.transaction(force_rollback=True):
                self.session.execute(change)
                self.assertRegex(self.session.execute("SELECT state || problem FROM pyramid_captures()").fetchone()[0], f"needs repair.*{problem}")
        self.session.execute("TRUNCATE item")
        self.assertEqual(numbers(pusher), {})

    def test_dumps_renames_and_emptied_tables_keep_the_capture(self):
        pusher = self.capture("item", rows="INSERT INTO item SELECT i, i FROM generate_series(1, 1500) AS i")
        pusher.step()
        before = self.db.query("SELECT stream, state, backfilled_rows, (SELECT count(*) FROM pyramid_outbox) FROM pyramid_captures()")
        self.assertEqual(before, [("item", "backfilling", 1000, 1000)])
        self.db.run_script(self.db.dump())
        self.assertEqual(self.db.query("SELECT stream, state, backfilled_rows, (SELECT count(*) FROM pyramid_outbox) FROM pyramid_captures()"),
                         [("item", "needs repair", 1000, 1000)])
        self.assert_state(pusher, "needs repair", "loaded from a dump")
        self.session.execute("UPDATE item SET n = 0 WHERE id = 1500")
        self.assertEqual(len(pusher.finish()), 1001)

        self.session.execute(f"TRUNCATE item, {OUTBOX_TABLES}")
        self.session.execute("INSERT INTO item VALUES (2, 2)")
        self.assertEqual(numbers(ModelPusher(self.other, "item")), {"2": 2})

        as_role(self.db, "postgres").query("ALTER SCHEMA public RENAME TO shop")
        self.assert_fails("schema public was renamed", "DELETE FROM shop.item")
        self.db.run_script(f"SET search_path = shop; {run('pyramid', 'sql', 'postgresql')}")
        self.session.execute("SET search_path = shop; DELETE FROM item")
        self.assertEqual(self.session.execute("SELECT count(*) FROM pyramid_outbox WHERE value = ''").fetchone(), (1,))


class Steps(CaptureSql):
    def test_step_waits_for_no_writer_and_no_writer_for_a_step(self):
        pusher = self.capture("item", rows="INSERT INTO item VALUES (1, 1), (2, 2)")
        self.session.execute("SELECT pyramid_publish('other', value => 'starts the sequence')")
        self.other.execute("BEGIN; UPDATE item SET n = 10 WHERE id = 1; SET CONSTRAINTS ALL IMMEDIATE")
        with pusher.connection.transaction():
            self.assertTrue(pusher.step())
            self.session.execute("SET lock_timeout = 1; UPDATE item SET n = 20 WHERE id = 2")
        self.other.execute("COMMIT")
        self.assertEqual(numbers(pusher), {"1": 10, "2": 20})
        self.session.execute("SELECT pyramid_backfill('item')")
        with self.other.transaction():
            self.other.execute("LOCK TABLE item")
            self.assertFalse(pusher.step())

    def test_backfill_yields_pauses_and_leaves_the_outbox(self):
        pusher = self.capture("item", rows="INSERT INTO item SELECT i, i FROM generate_series(1, 3500) AS i")
        self.assertEqual([pusher.step(), pusher.step()], [True, False])
        pusher.send()
        self.session.execute("UPDATE item SET n = 0 WHERE id <= 2100")
        self.assertFalse(pusher.step())
        self.session.execute(from_guide("backfill_share = 0"))
        self.assertEqual(len(pusher.finish()), 2100)
        self.assert_state(pusher, "paused")
        self.session.execute("UPDATE pyramid_outbox_settings SET backfill_share = 0.01")
        self.assertEqual(len(pusher.finish()), 3500)
        pusher.archive()
        self.assertEqual(self.db.query("SELECT headers ->> 'capture-op', count(*) FROM pyramid_outbox GROUP BY 1"), [("update", 2100)])

    def test_deletion_event_of_a_repair_survives_a_recovery(self):
        pusher = self.capture("item", rows="INSERT INTO item VALUES (1, 1)")
        pusher.finish()
        batch_count = len(pusher.batches)
        self.session.execute(f"""SELECT {pusher.call("backfill", "'{1,2}'")}""")
        pusher.finish()
        pusher.archive()
        del pusher.batches[batch_count:]
        pusher.finish()
        self.assertIn(("2", ""), pusher.records())

    def test_backfill_waits_while_the_writer_cannot_archive(self):
        pusher = self.capture("item", rows="INSERT INTO item VALUES (1, 1)")
        pusher.finish()
        self.session.execute("""
            SELECT pyramid_backfill('item'), count(pyramid_outbox_add_batch('item', ARRAY[gen_random_uuid()], false, 0)) FROM generate_series(1, 1000);
            UPDATE pyramid_outbox_batches SET sent_at = now() - interval '61 seconds'""")
        pusher.batches.append((self.db.value("SELECT name FROM pyramid_outbox_last_batch('item')"), []))
        self.assertFalse(pusher.step())
        pusher.archive()
        self.assertTrue(pusher.step())

    def test_only_a_sender_can_read_and_only_listed_columns(self):
        require_capture(self, self.db)
        db = self.server.create_database("upgraded")
        self.server.admin.query("CREATE ROLE application LOGIN; CREATE ROLE pusher LOGIN; CREATE ROLE visitor LOGIN; CREATE ROLE shop LOGIN")
        db.run_script(RELEASED_SQL + (COPIED_SCRIPTS / "grants-header.sql").read_text())
        db.migrate()
        db.query(f"CREATE TABLE item {ITEM}; INSERT INTO item VALUES (1, 1, 'hunter2'); SELECT pyramid_grant('shop', 'publish', 'handle')")
        as_role(db, "postgres").query("SELECT pyramid_capture('item', 'item', '{n}')")
        pusher = ModelPusher(self.enterContext(as_role(db, "pusher").connect()), "item")
        name = db.value("SELECT pyramid_outbox_capture_name('item')")
        for role in ["visitor", "shop"]:
            for statement in [
                f"SELECT {pusher.call('backfill', 'NULL')}", "SELECT pyramid_outbox_capture_page('item', NULL)", "SELECT pyramid_captures()",
                "SELECT pyramid_uncapture('item')", "SELECT pyramid_capture('item', 'mine', '{secret}')", "SELECT pyramid_backfill('item')",
                f"SELECT {name}_find('(1,1,)', '1')", "SELECT nextval('pyramid_captured_lastval')",
                f"""CREATE TEMPORARY TABLE mine {ITEM}; CREATE TRIGGER t AFTER INSERT ON mine FOR EACH ROW EXECUTE FUNCTION {name}('item');
                    INSERT INTO mine VALUES (2)""",
            ]:
                self.assertTrue(is_denied(as_role(db, role), statement), (role, statement))
        self.assertEqual(pusher.finish(), {"1": {"id": 1, "n": 1}})
        for statement in ["TABLE item", "SELECT pyramid_capture('item', 'item', '{secret}')"]:
            self.assertTrue(is_denied(as_role(db, "pusher"), statement), statement)
        as_role(db, "postgres").query("SET session_replication_role = replica; INSERT INTO item VALUES (2, 2)")
        self.assertEqual(numbers(pusher), {"1": 1, "2": 2})


class Moves(CaptureSql):
    def test_upgrade_needs_no_repair_and_a_move_repeats_nothing(self):
        pusher = self.capture("item", rows="INSERT INTO item SELECT i, i FROM generate_series(1, 2500) AS i")
        pusher.step()
        pusher.send()
        self.server.upgrade()
        self.assertEqual(self.db.query("SELECT state, backfilled_rows FROM pyramid_captures()"), [("backfilling", 1000)])
        self.server.admin.query("ALTER SYSTEM SET wal_level = logical")
        self.server.crash()
        self.server.start(self.server.data)
        moved = self.server.move_logically()
        self.db.query("UPDATE item SET n = 0 WHERE id IN (1, 2000)")
        self.server.end_move(moved)
        self.assertEqual(moved.value("SELECT count(*) FROM pyramid_outbox"), 1002)
        moved.query("UPDATE item SET n = -1 WHERE id = 1")
        pusher.connection = self.enterContext(moved.connect())
        pusher.connection.execute("SELECT pyramid_outbox_hold('item'); UPDATE pyramid_outbox_settings SET is_new_copy = false")
        self.assertEqual(numbers(pusher), dict(moved.query("SELECT id::text, n FROM item WHERE id <= 1000 OR id = 2000")))
        self.assertEqual((len(pusher.records()), pusher.state()), (1003, "needs repair"))
