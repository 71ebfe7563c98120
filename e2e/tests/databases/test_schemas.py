"""Each function uses the tables of its own schema, or fails with the remedy."""

import psycopg

from fixtures import PostgreSQL, TestCase, program, run
from harness import ticket
from outbox import OutboxTest
from roles import RELEASED_SQL

FIRST = ticket("s:a", None, {"s:a": "7:0:0"})
SECOND = ticket("s:a", "7:0:0", {"s:a": "7:0:9"})
CALLS = [
    "SELECT {}pyramid_publish('orders', value => 'tea')",
    f"SELECT {{}}pyramid_begin('{SECOND}')",
    "SELECT {}pyramid_finish()",
    "SELECT {}pyramid_finish(1)",
    "SELECT {}pyramid_grant('app', 'send')",
    "SELECT {}pyramid_outbox_allow('orders', 'a/7')",
    "SELECT {}pyramid_outbox_detach()",
    "DELETE FROM {}pyramid_outbox",
    "UPDATE {}pyramid_outbox SET stream = 'other'",
]


def install(db, schema):
    db.run_script(f"CREATE SCHEMA IF NOT EXISTS {schema}; SET search_path = {schema}; {run('pyramid', 'sql', 'postgresql')}")


def rename_and_reload(db, schema, new_name):
    """Keeps a schema under another name, and loads its dump under the old name."""
    dump = run(program("pg_dump"), f"--schema={schema}", db.url)
    db.run_script(f"ALTER SCHEMA {schema} RENAME TO {new_name}; {dump}")


class Schemas(TestCase):
    def setUp(self):
        super().setUp()
        self.db = PostgreSQL(self).create_database()
        install(self.db, "shop")
        self.connection = self.enterContext(self.db.connect())
        self.handle(f"SELECT shop.pyramid_begin('{FIRST}')", "SELECT shop.pyramid_publish('orders', value => 'tea')", "SELECT shop.pyramid_finish()")

    def handle(self, *statements):
        with self.connection.transaction():
            return [self.connection.execute(it) for it in statements][-1].fetchone()[0]

    def contents(self, schema):
        return self.db.query(f"""
            SELECT (SELECT position FROM {schema}.pyramid_positions), (SELECT count(*) FROM {schema}.pyramid_outbox),
                (SELECT count(*) FROM {schema}.pyramid_outbox_queue WHERE stream = 'orders')""")[0]

    def assert_refused(self, schema):
        """Tries each call with the schema's name and through the search_path, on an old and on a new connection."""
        for connection in [self.connection, self.enterContext(self.db.connect())]:
            for path, prefix in [("public", f"{schema}."), (f"{schema}, shop", "")]:
                connection.execute(f"SET search_path = {path}")
                for call in CALLS:
                    with self.subTest(call, path=path), self.assertRaisesRegex(psycopg.DatabaseError, "schema shop was renamed.*pyramid sql"):
                        connection.execute(call.format(prefix))
            connection.execute("RESET search_path")

    def test_search_path_does_not_redirect_a_call(self):
        install(self.db, "tenant")
        self.connection.execute("SET search_path = tenant, shop")
        response = self.handle(
            f"SELECT shop.pyramid_begin('{SECOND}')", "SELECT shop.pyramid_publish('orders', value => 'milk')",
            "SET LOCAL search_path = ''", "SELECT shop.pyramid_finish(before_offset => 3)")
        self.assertRegex(response, "accepted 7:0:3$")
        self.assertEqual([self.contents("shop"), self.contents("tenant")], [("7:0:3", 2, 2), (None, 0, 0)])

    def test_upgrade_on_the_default_path_creates_no_second_installation(self):
        self.db.run_script(f'CREATE SCHEMA "Sales"; SET search_path = "Sales"; {RELEASED_SQL}')
        self.assertRaisesRegex(RuntimeError, 'first run SET search_path = "Sales"', self.db.migrate)
        install(self.db, '"Sales"')
        self.db.migrate()
        self.assertEqual(self.contents("public"), (None, 0, 0))

    def test_partial_finish_in_another_schema_fails(self):
        install(self.db, "tenant")
        self.db.query("INSERT INTO tenant.pyramid_positions VALUES ('s:a', '7:0:9')")
        with self.assertRaisesRegex(psycopg.DatabaseError, "with the name of their schema"):
            self.handle("SET LOCAL search_path = shop", f"SELECT pyramid_begin('{SECOND}')", "SET LOCAL search_path = tenant", "SELECT pyramid_finish(3)")
        self.assertEqual([self.contents("shop")[0], self.contents("tenant")[0]], ["7:0:0", "7:0:9"])

    def test_renamed_schema_works_after_the_migration(self):
        self.db.query("ALTER SCHEMA shop RENAME TO store")
        self.assert_refused("store")
        self.assertRaisesRegex(RuntimeError, "first run SET search_path = store", self.db.migrate)
        install(self.db, "store")
        self.handle(f"SELECT store.pyramid_begin('{SECOND}')", "SELECT store.pyramid_publish('orders', value => 'milk')", "SELECT store.pyramid_finish()")
        self.assertEqual(self.contents("store"), ("7:0:9", 2, 2))

    def test_renamed_schema_never_uses_the_tables_of_its_successor(self):
        for count, old in enumerate(["shop_old", '"Old (shop)"', "hop"], start=1):
            # The connection compiles the functions under the old name.
            for call in CALLS:
                with self.connection.transaction(force_rollback=True):
                    try:
                        self.connection.execute(call.format("shop."))
                    except psycopg.DatabaseError as error:
                        self.assertNotIn("renamed", str(error))
            rename_and_reload(self.db, "shop", old)
            self.assert_refused(old)
            self.connection.execute("SELECT shop.pyramid_publish('orders', value => 'live')")
            self.assertEqual([self.contents("shop"), self.contents(old)], [("7:0:0", count + 1, count + 1), ("7:0:0", count, count)])

        with self.assertRaises(psycopg.DatabaseError) as refusal:
            self.db.query("SELECT shop_old.pyramid_outbox_detach()")
        self.db.run_script(refusal.exception.diag.message_primary.partition("first run ")[2] + ";" + self.pyramid("sql", "postgresql"))
        self.assertEqual(self.db.value("SELECT shop_old.pyramid_outbox_detach()"), 1)
        self.assertEqual(self.contents("shop"), ("7:0:0", 4, 4))


class Sending(OutboxTest):
    def test_pusher_of_a_renamed_schema_sends_only_its_rows(self):
        install(self.db, "shop")
        self.db.query("SELECT shop.pyramid_publish('orders', value => 'old')")
        rename_and_reload(self.db, "shop", "shop_old")
        self.db.query("SELECT shop.pyramid_publish('orders', value => 'live')")
        pusher = self.start_pusher(url=f"{self.db.url}?sslmode=disable&schema=shop_old")
        self.assertIn("was renamed to shop_old", pusher.wait_error("NOT_INSTALLED"))
        self.run_command("sh", "-ec", pusher.wait_remedy("NOT_INSTALLED", "pyramid sql postgresql"), env=self.db.environment(), check=True)
        self.wait_for_records(1)
        self.assert_stream("old")
