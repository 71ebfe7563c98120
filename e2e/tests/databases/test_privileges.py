"""What roles can do with Pyramid's tables and functions, in databases that have default privileges."""

import re
from contextlib import suppress

import psycopg

from fixtures import PostgreSQL, TestCase, positions_of
from harness import ticket
from outbox import OUTBOX_TABLES, OutboxTest
from roles import RELEASED_SQL, as_role, is_denied, privileges_of, warnings_of

BEGIN = f"SELECT pyramid_begin('{ticket('s:a', None, {'s:a': '7:0:1'})}')"
PUBLISH = "SELECT pyramid_publish('orders', key => 'ann', value => 'tea')"
API_ROLES = ["anon", "authenticated", "service_role"]
ARGUMENTS = {"text": "'orders'", "text[]": "'{orders}'", "bytea": "'a'", "jsonb": "'{}'", "json": "'{}'", "boolean": "true",
             "regtype": "'text'", "tid": "'(0,1)'", "bigint": "1", "integer": "1", "numeric": "0"}


class DefaultPrivileges(TestCase):
    """As in Supabase, the roles of a web API get every new object. So do PUBLIC, a group, and a role with a login."""

    def setUp(self):
        super().setUp()
        self.server = PostgreSQL(self)
        self.db = self.server.create_database()
        self.sql = self.pyramid("sql", "postgresql")
        as_role(self.db, "postgres").query("""
            REVOKE CREATE ON SCHEMA public FROM PUBLIC; GRANT CREATE ON SCHEMA public TO app;
            CREATE ROLE anon; CREATE ROLE authenticated; CREATE ROLE service_role; CREATE ROLE "Report's";
            CREATE ROLE worker LOGIN; CREATE ROLE visitor LOGIN IN ROLE anon""")
        for kind in ["TABLES", "SEQUENCES", "FUNCTIONS"]:
            self.db.query(f'ALTER DEFAULT PRIVILEGES GRANT ALL ON {kind} TO anon, authenticated, service_role, "Report\'s", worker')

    def all_privileges(self):
        return {role: privileges_of(self.db, role) for role in [*API_ROLES, "Report's", "worker", "public"]}

    def test_only_roles_with_a_login_inherit(self):
        self.db.query("ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO PUBLIC; CREATE TABLE pyramid_visits ()")
        warnings = warnings_of(self.db, self.sql)
        privileges = self.all_privileges()
        self.assertEqual(privileges.pop("worker"), privileges_of(self.db, "app"))
        self.assertEqual(privileges, dict.fromkeys(privileges, {}))
        self.assertTrue(self.db.value("SELECT has_table_privilege('anon', 'pyramid_visits', 'DELETE')"))
        named = {re.search("privileges of (.*) on its", message)[1] for message, _ in warnings}
        self.assertEqual(named, {*API_ROLES, '"Report\'s"', "PUBLIC"})

        [advice] = [message for message, _ in warnings if "Report" in message]
        self.db.query(re.search(r"SELECT .*\)", advice)[0])
        self.assertEqual(privileges_of(self.db, "Report's"), {"pyramid_outbox": ["INSERT"]})

    def test_upgrade_revokes_once_and_only_from_the_api(self):
        self.db.run_script(RELEASED_SQL)
        before = self.all_privileges()
        warnings = warnings_of(self.db, self.sql)
        self.assertEqual(self.all_privileges(), before | dict.fromkeys(API_ROLES, {}))

        self.assertEqual(len(warnings), len(API_ROLES))
        for _, detail in warnings:
            self.db.query(detail.partition("run: ")[2])
        self.db.query("DROP FUNCTION pyramid_test_ticket")
        self.assertEqual(warnings_of(self.db, self.sql), [])
        self.assertEqual(self.all_privileges(), before)

    def test_superuser_upgrades_for_the_owner(self):
        self.db.run_script(RELEASED_SQL)
        as_role(self.db, "postgres").migrate()
        self.assertEqual(self.db.query("SELECT DISTINCT proowner::regrole::text FROM pg_proc WHERE proname ~ '^pyramid_'"), [("app",)])

    def test_role_without_grants_gets_nothing_from_any_function(self):
        def contents():
            tables = [*OUTBOX_TABLES.split(", "), "pyramid_positions", "pyramid_outbox_id_seq"]
            return [self.db.query(f"SELECT * FROM {table}") for table in tables]

        self.db.migrate()
        self.db.query(f"{PUBLISH}; INSERT INTO pyramid_positions VALUES ('orders', '7:0:1')")
        identity = self.db.value("SELECT database_id::text FROM pyramid_outbox_settings")
        self.db.query("SELECT pyramid_outbox_next_batch('orders', %s, 'a/7', 0, '')", [identity])
        before = contents()
        arguments = ARGUMENTS | {"uuid": f"'{identity}'"}
        answered = set()
        for name, types in self.db.query(
            "SELECT proname, proargtypes::oid[]::regtype[]::text[] FROM pg_proc WHERE proname ~ '^pyramid_' AND prorettype <> 'trigger'::regtype"
        ):
            types = ["text" if it.startswith("any") else it for it in types]
            listed = ", ".join(f"{'VARIADIC ' * (name == 'pyramid_grant' and it == 'text[]')}{arguments.get(it, 'NULL')}::{it}" for it in types)
            with suppress(psycopg.DatabaseError):
                as_role(self.db, "visitor").query(f"SELECT {name}({listed})")
                answered.add(name)
        self.assertEqual(contents(), before)
        # A function that has answered reads no table of Pyramid, and only those for a new row or a captured table have their owner's privileges.
        self.assertEqual(self.db.query(r"""
            SELECT proname FROM pg_proc
            WHERE proname = ANY (%s) AND prosrc ~ 'FROM \S+pyramid_(outbox(?!_capture_key)|positions)' OR proname ~ '^pyramid_' AND prosecdef ORDER BY 1""", [list(answered)]
        ), [(f"pyramid_outbox_{it}",) for it in ["backfill", "capture_page", "cause", "end_cause", "order"]])
        for statement in [BEGIN, PUBLISH, "SELECT * FROM pyramid_outbox_unarchived", "SELECT pyramid_grant('visitor', 'send')"]:
            self.assertTrue(is_denied(as_role(self.db, "visitor"), statement), statement)

    def test_forged_push_shows_no_former_name(self):
        self.db.migrate()
        self.db.query("INSERT INTO pyramid_positions (name, position, former_names) VALUES ('billing:orders', '7:0:1', '{secret:orders}')")
        push = '{"prefix": "billing:orders", "cursor": "", "cause": {}}'
        forge = "SELECT set_config('pyramid.matched_push', %s, true), set_config('pyramid.begun_in', 'public', true)"
        for role, is_handler in [("visitor", False), ("app", True)]:
            with as_role(self.db, role).connect() as connection, connection.transaction():
                if is_handler:
                    with connection.transaction():
                        connection.execute("UPDATE pyramid_positions SET position = '7:0:2'")
                connection.execute(forge, [push])
                cause = connection.execute("SELECT pyramid_outbox_cause()").fetchone()[0]
            self.assertEqual("secret" in cause, is_handler, cause)


class Grants(OutboxTest):
    def role(self, name, *purposes):
        self.server.admin.query(f"CREATE ROLE {name} LOGIN")
        self.db.query("SELECT pyramid_grant(%s, VARIADIC %s::text[])", [name, list(purposes)])
        return as_role(self.db, name)

    def test_each_purpose_suffices_for_itself_only(self):
        self.db.query("REVOKE EXECUTE ON ALL ROUTINES IN SCHEMA public FROM PUBLIC")
        publisher, sender, handler = self.role("shop", "publish"), self.role("pusher", "send"), self.role("projector", "handle")
        self.assertEqual(privileges_of(self.db, "shop"), {"pyramid_outbox": ["INSERT"]})
        marks = self.publish("tea", db=publisher)
        self.db.query("ALTER TABLE pyramid_outbox DISABLE TRIGGER USER")
        marks += self.publish("milk", db=publisher)
        self.assertEqual(self.db.query("SELECT mark::text FROM pyramid_outbox ORDER BY created_at"), [(it,) for it in marks])
        self.db.migrate()

        self.db.query("UPDATE pyramid_outbox_settings SET retention = '0'")
        self.start_pusher(db=sender)
        self.wait_sent()
        self.assert_stream("tea", "milk")
        self.archive()
        self.until("the rows have expired", lambda: not self.db.query("SELECT 1 FROM pyramid_outbox"))

        with handler.connect(autocommit=False) as connection:
            connection.execute(BEGIN)
            connection.execute("SELECT pyramid_finish()")
        self.assertEqual(positions_of(self.db), {"s:a": "7:0:1"})
        for db, statement in [(publisher, BEGIN), (sender, BEGIN), (sender, PUBLISH), (handler, PUBLISH)]:
            self.assertTrue(is_denied(db, statement), (db.url, statement))

    def test_wrong_call_grants_nothing(self):
        publisher = self.role("shop", "publish")
        for db, arguments, error in [
            (self.db, "'nobody', 'publish'", "the role 'nobody' does not exist"),
            (self.db, "'public', 'publish'", "the role 'public' does not exist"),
            (self.db, "NULL, 'publish'", "the role NULL does not exist"),
            (self.db, "'shop', 'send', 'read'", "must be 'publish', 'send' or 'handle'"),
            (self.db, "'shop', NULL", "must be 'publish', 'send' or 'handle'"),
            (publisher, "'shop', 'send'", "call this function as app"),
        ]:
            self.assertRaisesRegex(psycopg.DatabaseError, error, db.query, f"SELECT pyramid_grant({arguments})")
        self.assertEqual(privileges_of(self.db, "shop"), {"pyramid_outbox": ["INSERT"]})
