"""Publishes, sends and handles in databases with other roles, schemas, quoted names, session settings and a pooler."""

import json
import sys
from dataclasses import dataclass, field
from urllib.parse import quote

from psycopg import sql

from fixtures import PgBouncer
from harness import RECIPES
from outbox import OutboxTest, headers_of
from roles import as_role

SETTINGS = {
    "TimeZone": "Asia/Kathmandu", "DateStyle": "German, DMY", "IntervalStyle": "sql_standard", "extra_float_digits": "-15",
    "bytea_output": "escape", "standard_conforming_strings": "off", "escape_string_warning": "off", "array_nulls": "off",
    "quote_all_identifiers": "on", "transform_null_equals": "on", "default_transaction_isolation": "serializable",
    "synchronous_commit": "off", "client_min_messages": "error", "plan_cache_mode": "force_custom_plan", "row_security": "off",
    "statement_timeout": "1h", "check_function_bodies": "off",
}


@dataclass
class Case:
    schema: str = "public"
    roles: tuple = ("app", "app", "app")  # These publish, send and handle.
    settings: dict = field(default_factory=dict)
    is_pooled: bool = False


CASES = {
    "roles": Case(roles=("shop", "pusher", "projector")),
    "quoted_names": Case(schema='My "Events".ü', roles=("The Shop", "o'pusher", "Select")),
    "keyword": Case(schema="order"),
    "settings": Case(settings=SETTINGS),
    "pooler": Case(schema="Events", is_pooled=True),
    "all_at_once": Case(schema="Sales 2", roles=("Shop 2", "Pusher 2", "Projector 2"), settings=SETTINGS, is_pooled=True),
}


class LoginPooler(PgBouncer):
    """Logs in with the role of each client, where PgBouncer of the other tests has one role for all."""

    def __init__(self, test, server, roles):
        self.users = test.server_directory() / "users.txt"
        self.users.write_text("".join(f'"{role}" ""\n' for role in set(roles)))
        super().__init__(test, server)

    def configure(self, server):
        super().configure(server)
        settings = self.settings.read_text().replace(" user=app", "")
        self.settings.write_text(settings.replace("auth_type = any", f"auth_type = trust\nauth_file = {self.users}"))


class UnusualDatabase(OutboxTest):
    """The schema `public` has another application's installation, unless the case uses that schema."""

    def prepare(self, case):
        schema = sql.Identifier(case.schema)
        admin = as_role(self.db, "postgres")
        for name, value in case.settings.items():
            admin.query(sql.SQL(f"ALTER DATABASE shop SET {name} = {{}}").format(value))
        with self.db.connect() as connection:
            connection.execute(sql.SQL("CREATE SCHEMA IF NOT EXISTS {0}; SET search_path = {0}").format(schema))
            connection.execute(self.pyramid("sql", "postgresql"))
            for role, purpose in zip(case.roles, ["publish", "send", "handle"], strict=True):
                if role != "app":
                    admin.query(sql.SQL("CREATE ROLE {} LOGIN").format(sql.Identifier(role)))
                connection.execute("SELECT pyramid_grant(%s, %s)", [role, purpose])
        # The sample calls the functions without a schema, and creates its own table.
        handler = sql.Identifier(case.roles[2])
        admin.query(sql.SQL("GRANT CREATE ON SCHEMA {0} TO {1}; ALTER ROLE {1} SET search_path = {0}").format(schema, handler))

    def run_case(self, case):
        if case.schema != "public":
            self.publish("of another application")
        self.prepare(case)
        schema = sql.Identifier(case.schema)
        server = LoginPooler(self, self.server, case.roles) if case.is_pooled else self.server
        publisher, sender, handler = (type(self.db)(server, "shop", quote(role, safe="")) for role in case.roles)

        self.start(sys.executable, RECIPES / "projection.py", env=handler.environment())
        self.pyramid("sub", "apply", "totals", "--stream=orders", "--attach=pusher", "--shards=2")
        pusher = self.start_pusher("--subscriptions=totals=http://127.0.0.1:8081/", url=f"{sender.url}?sslmode=disable&schema={quote(case.schema)}")
        orders = [(f"2027-01-0{1 + number % 3}", json.dumps({"customer": f"c\\{number % 3}", "cents": number})) for number in range(12)]
        publish = sql.SQL("SELECT {}.pyramid_publish('orders', %s::date, %s::text, %s::jsonb)").format(schema)
        for day, value in orders:
            publisher.query(publish, [day, value, '{"NULL":"NULL"}'])
        self.wait_for_records(len(orders))
        self.wait_consumed(pusher)

        self.assertEqual([(it["key"], it["value"], headers_of(it)["NULL"]) for it in self.records("orders")], [(*it, "NULL") for it in orders])
        self.assertEqual(handler.query("SELECT customer, cents FROM totals ORDER BY 1"), [("c\\0", 18), ("c\\1", 22), ("c\\2", 26)])


for name, case in CASES.items():
    setattr(UnusualDatabase, f"test_{name}", lambda self, case=case: self.run_case(case))
