"""Runs the lines of docs/reference/sql.md for each migration tool, with the real tool."""

import os
import re

from capture import CAPTURE_LINE
from fixtures import HOST, PostgreSQL, TestCase, positions_of, run
from harness import ROOT, ticket

TOOLS = ROOT / ".tools"
PYTHON = TOOLS / "python-orms/bin/python"
POSITIONS = {"s:a": "7:0:1"}
TABLES = ["pyramid_outbox", "pyramid_outbox_batches", "pyramid_outbox_lost", "pyramid_outbox_queue", "pyramid_outbox_settings",
          "pyramid_outbox_streams", "pyramid_positions"]
CAPTURE = f"CREATE TABLE payment (id int PRIMARY KEY, customer_id int, amount numeric);\n{CAPTURE_LINE}"
FLYWAY_PROGRAM = """
class Migrate {
  public static void main(String[] args) {
    org.flywaydb.core.Flyway.configure().dataSource(args[0], "app", "").locations("filesystem:sql").load().migrate();
  }
}
"""
PRISMA_CONFIG = """
import { PrismaPg } from "@prisma/adapter-pg";
import { ColumnTypeEnum } from "@prisma/driver-adapter-utils";

// The adapter splits a script at each semicolon, and cannot read the catalog's types "char" and name.
const CATALOG_TYPES = { 18: ColumnTypeEnum.Character, 19: ColumnTypeEnum.Text };
const TEXT = 25;

class Adapter extends PrismaPg {
  async connect() {
    const connection = await super.connect();
    connection.executeScript = async (script) => void (await connection.underlyingDriver().query(script));
    const { queryRaw } = connection;
    connection.queryRaw = async (query) => {
      const { fields, rows } = await connection.performIO(query);
      const known = fields.map((field) => (field.dataTypeID in CATALOG_TYPES ? { ...field, dataTypeID: TEXT } : field));
      const result = await queryRaw.call({ performIO: async () => ({ fields: known, rows }) }, query);
      return { ...result, columnTypes: fields.map((field, i) => CATALOG_TYPES[field.dataTypeID] ?? result.columnTypes[i]) };
    };
    return connection;
  }
}

export default {
  experimental: { adapter: true },
  engine: "js",
  adapter: async () => new Adapter({ connectionString: process.env.DATABASE_URL }),
};
"""
PRISMA_SCHEMA = """
datasource db {
  provider = "postgresql"
  url      = env("DATABASE_URL")
}
"""
PRISMA_MODEL = """
model Invoice {
  id Int @id
}
"""


def lines_for(tool):
    section = (ROOT / "docs/reference/sql.md").read_text().split(f"\n### {tool}\n")[1].split("\n### ")[0]
    return re.findall(r"(?s)```\w+\n(.*?)```", section)


class Project(TestCase):
    """An application's directory, with an empty database."""

    def setUp(self):
        super().setUp()
        self.db = PostgreSQL(self).create_database()

    def shell(self, script):
        """Runs commands in the test's directory, and returns their output."""
        functions = f'alembic() {{ "{PYTHON}" -m alembic "$@"; }}; python() {{ "{PYTHON}" "$@"; }}'
        environment = self.db.environment(PATH=f"{TOOLS}/nodejs:{TOOLS}/prisma/node_modules/.bin:{TOOLS}:{os.environ['PATH']}")
        return run("sh", "-ec", f'cd "{self.directory}"; {functions}\n{script}', env=environment)

    def edit(self, files, pattern, replacement):
        [path] = self.directory.glob(files)
        text, count = re.subn(pattern, replacement, path.read_text())
        self.assertGreater(count, 0, f"{path} lacks {pattern}")
        path.write_text(text)

    def set_up_alembic(self):
        """Applies Pyramid's migration, but does not yet keep Alembic from dropping its tables."""
        commands, upgrade, _ = lines_for("Alembic")
        self.shell(f"alembic init migrations\n{commands}")
        self.edit("alembic.ini", "(?m)^sqlalchemy.url.*", "sqlalchemy.url = " + self.db.url.replace(":", "+psycopg:", 1))
        self.edit("migrations/env.py", "target_metadata = None", "import sqlalchemy\ntarget_metadata = sqlalchemy.MetaData()")
        self.edit("migrations/versions/*_pyramid.py", r"(?s)def upgrade.*?pass\n", upgrade)
        self.shell("alembic upgrade head")


class MigrationTools(Project):
    def assert_push_is_stored(self):
        with self.db.connect(autocommit=False) as connection:
            connection.execute("SELECT pyramid_begin(%s)", [ticket("s:a", None, POSITIONS)])
            connection.execute("SELECT pyramid_publish('orders', value => 'tea')")
            connection.execute("SELECT pyramid_finish()")
        self.assert_tables_are_kept()

    def assert_captured(self):
        self.db.query("INSERT INTO payment VALUES (1, 7, 2.5)")
        self.assertEqual(self.db.query("SELECT stream, state FROM pyramid_captures()"), [("payments", "backfilling")])
        self.assertEqual(self.db.value("SELECT value FROM pyramid_outbox WHERE stream = 'payments'"), b'{"id":1,"customer_id":7,"amount":2.5}')

    def assert_tables_are_kept(self):
        self.assertEqual(positions_of(self.db), POSITIONS)
        self.assertEqual(self.db.value("SELECT unsent_rows FROM pyramid_outbox_poll('{orders}', '{NULL}', true)"), 1)

    def test_alembic(self):
        _, _, argument = lines_for("Alembic")
        self.set_up_alembic()
        self.assert_push_is_stored()

        self.assertRaisesRegex(RuntimeError, "remove_table.*pyramid_positions", self.shell, "alembic check")
        self.edit("migrations/env.py", r"context\.configure\(", rf"\g<0>{argument}")
        self.shell("alembic revision --autogenerate; alembic upgrade head")
        self.assert_tables_are_kept()

        self.shell("alembic revision -m capture")
        self.edit("migrations/versions/*_capture.py", r"(?s)def upgrade.*?pass\n", f'def upgrade():\n    op.execute("""{CAPTURE}""")\n')
        self.shell("alembic upgrade head")
        self.assert_captured()

    def test_prisma(self):
        [commands] = lines_for("Prisma")
        # The variables keep Prisma from downloading its native engines, which the adapter replaces.
        variables = "export CHECKPOINT_DISABLE=1 PRISMA_SCHEMA_ENGINE_BINARY=/bin/false PRISMA_QUERY_ENGINE_LIBRARY=/bin/false"
        schema = self.directory / "prisma/schema.prisma"
        schema.parent.mkdir()
        schema.write_text(PRISMA_SCHEMA)
        (self.directory / "node_modules").symlink_to(TOOLS / "prisma/node_modules")
        (self.directory / "prisma.config.mjs").write_text(PRISMA_CONFIG)
        self.shell(f"{variables}\n{commands}")
        self.assert_push_is_stored()

        # `db push` hangs with this engine, so the test computes the difference that it would apply.
        self.shell(f"{variables}; prisma db pull --print | sed -n '/^datasource/,$p' > database.prisma")
        diff = f"{variables}; prisma migrate diff --script --from-schema-datamodel database.prisma --to-schema-datamodel {schema}"
        schema.write_text(schema.read_text() + PRISMA_MODEL)
        script = self.shell(diff)
        self.assertIn('CREATE TABLE "Invoice"', script.replace('"public".', ""))
        self.assertNotIn("pyramid_", script)
        schema.write_text(PRISMA_SCHEMA)
        self.assertCountEqual(re.findall(r"DROP TABLE .*(pyramid_\w+)", self.shell(diff)), TABLES)

        (schema.parent / "migrations/1_capture").mkdir()
        (schema.parent / "migrations/1_capture/migration.sql").write_text(CAPTURE)
        self.shell(f"{variables}; prisma migrate deploy")
        self.assert_captured()

    def test_flyway(self):
        [commands] = lines_for("Flyway")
        self.shell(f"mkdir sql\n{commands}")
        (self.directory / "sql/V3__capture.sql").write_text(CAPTURE)
        (self.directory / "Migrate.java").write_text(FLYWAY_PROGRAM)
        self.shell(f"java -XX:TieredStopAtLevel=1 -cp '{TOOLS}/flyway/*' Migrate.java jdbc:postgresql://{HOST}:{self.db.server.port}/shop")
        self.assert_push_is_stored()
        self.assert_captured()

    def test_goose(self):
        [commands] = lines_for("goose")
        self.shell(f'mkdir migrations\n{commands}\ngoose -dir migrations postgres "$DATABASE_URL" up')
        self.assert_push_is_stored()
        (self.directory / "migrations/00003_capture.sql").write_text(f"-- +goose Up\n{CAPTURE}")
        self.shell('goose -dir migrations postgres "$DATABASE_URL" up')
        self.assert_captured()
