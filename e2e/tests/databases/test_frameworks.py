"""Runs the lines of docs/guides/use-a-framework.md with the real frameworks and the real pusher.

The directory `frameworks` has the rest of each application. There, a comment `GUIDE: TEXT` stands for the
code block that contains TEXT. A block that starts with a path in a comment becomes that file.
"""

import json
import re
import shutil
import textwrap
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx

from fixtures import HOST, code_blocks, is_listening, positions_of
from harness import DEADLINE_SECONDS
from test_migration_tools import PYTHON, TOOLS, Project

GUIDE = "docs/guides/use-a-framework.md"
SCAFFOLDING = Path(__file__).with_name("frameworks")
PORT = 8080
SHARDS = 4
# Middleware may trim a value or replace it with null. The last one is twice as large in JSON.
AWKWARD_VALUES = [" tea\n", "", "null", '{"item": []}', "thé ☕", "'?%s$1", '"' * 1_000_000]
FAIL_AT_COMMIT = """
CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE check_violation; END';
CREATE CONSTRAINT TRIGGER fail AFTER UPDATE ON customers INITIALLY DEFERRED
    FOR EACH ROW WHEN (NEW.last_item = 'fails at the commit') EXECUTE FUNCTION fail();
"""


class Framework:
    """The tests that every framework must pass. A subclass provides `heading`, `install` and `command`."""

    order_port = PORT
    refuses_local_proxies = True

    def block(self, text):
        [block] = [block for block in code_blocks(GUIDE, self.heading) if text in block]
        return block

    def write_files(self, heading):
        for block in code_blocks(GUIDE, heading):
            if path := re.match(r"(?:#|//) (\S+)\n", block):
                (self.directory / path[1]).write_text(block)

    def copy_application(self, name):
        def copy(source, target):
            def expand(comment):
                return textwrap.indent(self.block(comment[2]), comment[1])

            Path(target).write_text(re.sub(r"(?m)^( *)(?:#|//) GUIDE: (.*)\n", expand, Path(source).read_text()))

        shutil.copytree(SCAFFOLDING / name, self.directory, copy_function=copy, dirs_exist_ok=True)
        self.directory.chmod(0o711)
        self.write_files(self.heading)

    def environment(self, port):
        return self.db.environment()

    def serve(self, port=PORT):
        # Only PHP reads the variable. Without it, its server handles one request at a time.
        environment = self.environment(port) | {"PHP_CLI_SERVER_WORKERS": str(SHARDS)}
        self.wait_started(self.start(*self.command(port), env=environment), lambda: is_listening(port, "127.0.0.1"))

    def order(self, customer, *items, path="order"):
        url = f"http://127.0.0.1:{self.order_port}/{path}"
        return httpx.post(url, json={"id": customer, "items": items}, timeout=DEADLINE_SECONDS).is_success

    def append(self, records):
        lines = "\n".join(json.dumps({"key": key, "value": value}) for key, value in records)
        headers = {"Content-Type": "application/vnd.pyramid.records+jsonl"}
        self.api.post("/streams/orders/records", content=lines, headers=headers).raise_for_status()

    def stream(self):
        return [(record["key"], record["value"]) for record in self.records("orders")]

    def invoices(self):
        return [item for [item] in self.db.query("SELECT item FROM invoices ORDER BY id")]

    def expected_invoices(self):
        """The handlers skip an empty value, which is a deletion event."""
        return [value for _, value in self.stream() if value]

    def shards(self):
        return json.loads(self.pyramid("sub", "status", "dev-orders", "--output=json"))["streams"]

    def test_publish_and_handle(self):
        self.install()
        self.serve()
        self.db.run_script(f"INSERT INTO customers (id) SELECT generate_series(1, 20); {FAIL_AT_COMMIT}")
        self.start_dev(f"--subscribe=orders=http://127.0.0.1:{PORT}/pyramid", "--outbox=orders", f"--outbox-url={self.db.url}?sslmode=disable")
        self.check_refusals()
        self.check_publishing()
        self.check_concurrent_orders("order")
        self.check_more()
        self.check_split()
        self.check_bad_record()

    def check_more(self):
        """Checks what only one framework needs, while the application runs."""

    def push(self, record, host="127.0.0.1", port=PORT, forwarded_for=None):
        """Sends a record without the pusher, and returns the status."""
        headers = {"Pyramid-Ticket": self.db.value("SELECT pyramid_test_ticket()")}
        if forwarded_for:
            headers["X-Forwarded-For"] = forwarded_for
        return httpx.post(f"http://{host}:{port}/pyramid", json={"records": [{"offset": 0} | record]},
                          headers=headers, timeout=DEADLINE_SECONDS).status_code

    def check_refusals(self):
        forged = {"value": "forged"}
        for claimed_address in [None, "127.0.0.1"]:
            self.assertEqual(self.push(forged, HOST, self.order_port, claimed_address), 403 if self.order_port == PORT else 404)
        if self.refuses_local_proxies:
            self.assertEqual(self.push(forged, forwarded_for=HOST), 403)
        self.assertGreaterEqual(self.push({"value_base64": "/w=="}), 400)
        self.assertEqual(self.invoices(), [])

    def check_publishing(self):
        self.assertFalse(self.order(1, "fails at the commit"))
        self.assertFalse(self.order(1, "too large to publish" * 50_001))
        self.assertIsNone(self.db.value("SELECT last_item FROM customers WHERE id = 1"))

        cart = ["tea", "tea", "tea", "jam"]
        self.assertTrue(self.order(1, *cart))
        self.until("the last order has an invoice", lambda: "jam" in self.invoices())
        self.assertEqual(self.stream(), [("customer-1", item) for item in cart])
        self.assertEqual(self.invoices(), cart)

    def check_concurrent_orders(self, path):
        """The last record of each key must agree with its row."""
        orders = [(customer, f"{path} {customer} {number}") for customer in range(1, 21) for number in range(4)]
        expected_count = len(self.stream()) + len(orders)
        with ThreadPoolExecutor(4) as pool:
            self.assertTrue(all(pool.map(lambda order: self.order(*order, path=path), orders)))
        self.until("all orders are published", lambda: len(self.stream()) >= expected_count)
        self.assertEqual(dict(self.stream()), dict(self.db.query("SELECT 'customer-' || id, last_item FROM customers")))

    def check_split(self):
        self.append(("awkward", value) for value in AWKWARD_VALUES[:-1])
        self.append([("awkward", AWKWARD_VALUES[-1])])
        self.wait_applied("orders")
        self.assertTrue(self.invoices() == self.expected_invoices(), "the invoices differ from the stream")

        self.pyramid("sub", "scale", "dev-orders", f"--shards={SHARDS}", "--yes")
        self.until("the stream is split", lambda: len(positions_of(self.db)) == 1 + SHARDS)
        self.append((f"key {number % 40}", f"item {number}") for number in range(400))
        self.wait_applied("orders")
        self.assertCountEqual(self.invoices(), self.expected_invoices())

    def check_bad_record(self):
        earlier = self.invoices()
        bad_offset = len(self.stream()) + 1
        self.append(("one key", value) for value in ["before", "bad", "after"])
        self.until("the bad record is retried", lambda: any(
            (shard["state"], shard["accepted_offset"]) == ("RETRYING", bad_offset) for shard in self.shards()))
        self.assertEqual(self.invoices()[len(earlier):], ["before"])

    def test_test_app(self):
        self.install()
        self.serve(PORT + 1)
        restart = self.start_supervised(*self.command(PORT), env=self.environment(PORT))
        self.until("the application listens", lambda: is_listening(PORT, "127.0.0.1"))
        self.pyramid("test-app", *(f"http://127.0.0.1:{port}/pyramid" for port in [PORT, PORT + 1]),
                     "--record=tea", "--bad-record=bad", f"--restart={restart}", f"--timeout={DEADLINE_SECONDS}s",
                     f"--count-command=psql -XAtc 'SELECT count(*) FROM invoices' {self.db.url}")

    def fill_database(self):
        self.db.run_script("INSERT INTO invoices (item) VALUES ('tea'); INSERT INTO pyramid_positions VALUES ('s:a', '7:0:1')")

    def assert_database_is_new(self, db):
        self.assertEqual((db.value("SELECT count(*) FROM invoices"), positions_of(db)), (0, {}))
        with db.connect(autocommit=False) as connection:
            self.assertEqual(connection.execute("SELECT pyramid_begin(pyramid_test_ticket())").fetchone(), (True,))
            connection.execute("SELECT pyramid_publish('orders', value => 'tea')")
            connection.execute("SELECT pyramid_finish()")
            connection.execute("SET CONSTRAINTS ALL IMMEDIATE")
            connection.execute("SELECT pyramid_outbox_poll('{orders}', '{NULL}', true)")
            connection.rollback()


class Spring(Framework, Project):
    heading = "Spring with JPA"
    refuses_local_proxies = False

    def install(self):
        self.copy_application("spring")
        self.shell(self.block("pyramid sql"))
        self.shell(f"javac -J-XX:TieredStopAtLevel=1 -parameters -cp '{TOOLS}/spring/*' -d classes Shop.java")

    def command(self, port):
        # On Kubernetes, Spring believes the header X-Forwarded-For.
        return ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx256m", "-cp", f"classes:src/main/resources:{TOOLS}/spring/*",
                "shop.Shop", f"--server.port={port}", "--spring.main.cloud-platform=kubernetes",
                f"--spring.datasource.url=jdbc:postgresql://{HOST}:{self.db.server.port}/shop?user=app"]

    def check_more(self):
        response = httpx.post(f"http://127.0.0.1:{PORT}/transactional-test", timeout=DEADLINE_SECONDS)
        self.assertEqual(response.raise_for_status().json()[-3:], ["bread", "tea", "jam"])
        self.check_concurrent_orders("order-without-lock")


class Rails(Framework, Project):
    heading = "Rails"

    def create_project(self):
        self.db.server.admin.query("ALTER ROLE app CREATEDB")
        self.shell("rails new . --database=postgresql --minimal --skip-bundle --skip-git --skip-listen --skip-sprockets")
        # Debian's Rails needs neither of these gems.
        self.edit("Gemfile", r"gem '(byebug|tzinfo-data)'.*", "")
        # The test's own log has the name of Rails' directory.
        self.edit("config/application.rb", r"config.load_defaults.*", r"\g<0>; config.paths['log'] = 'rails.log'")
        self.copy_application("rails")
        self.shell(self.block("pyramid sql"))
        self.edit("db/migrate/*_install_pyramid.rb", r"def change\s+end\n", self.block("def up"))

    def install(self):
        self.create_project()
        self.shell("bin/rails db:migrate")

    def command(self, port):
        return ["bin/rails", "server", "--environment=production", f"--port={port}", f"--pid={port}.pid"]

    def environment(self, port):
        return self.db.environment(SECRET_KEY_BASE="test", RAILS_LOG_TO_STDOUT="1")

    def check_more(self):
        self.assertRegex(self.logged(), r'"records"=>"\[FILTERED\]"')

    def test_loading_the_schema_installs_the_sql(self):
        self.install()
        self.assertNotIn('create_table "pyramid_', (self.directory / "db/schema.rb").read_text())
        for task in ["db:schema:load", "db:reset", "db:drop db:prepare"]:
            self.fill_database()
            self.shell(f"bin/rails {task}")
            self.assert_database_is_new(self.db)

    def test_transactional_test(self):
        self.install()
        output = self.shell('export DATABASE_URL="$DATABASE_URL"_test RAILS_ENV=test; bin/rails db:test:prepare; bin/rails test')
        self.assertIn("1 runs, 1 assertions, 0 failures, 0 errors", output)

    def test_remedy_for_tables_from_schema_rb_works(self):
        self.create_project()
        self.shell("mv config/initializers/pyramid.rb .; bin/rails db:migrate")
        loaded = self.db.server.create_database("loaded")
        load_schema = f"DATABASE_URL={loaded.url} bin/rails db:schema:load"
        # Rails 6.1 cannot even load its dump of the settings, but has created other tables by then.
        self.assertRaises(RuntimeError, self.shell, load_schema)
        with self.assertRaisesRegex(RuntimeError, f"differs from Pyramid.*{GUIDE}") as refusal:
            loaded.migrate()

        loaded.query(re.search("run (DROP TABLE .*? CASCADE)", str(refusal.exception))[1])
        loaded.migrate()
        self.assert_database_is_new(loaded)
        self.shell(f"mv pyramid.rb config/initializers; bin/rails db:schema:dump; {load_schema}")
        self.assert_database_is_new(loaded)


class Laravel(Framework, Project):
    heading = "Laravel"

    def install(self):
        self.copy_application("laravel")
        self.shell("mkdir bootstrap/cache")
        self.add_migration("install_pyramid")
        self.shell("php artisan migrate")

    def add_migration(self, name):
        self.shell(self.block("pyramid sql").replace("install_pyramid", name))
        self.edit(f"database/migrations/*_{name}.php", r"function up\(\)\s+\{\n", rf"\g<0>{self.block('file_get_contents')}")

    def command(self, port):
        # Without the cache, each request would compile the framework.
        return ["php", "-d", "opcache.enable_cli=1", "-S", f"0.0.0.0:{port}", "index.php"]

    def test_database_can_be_rebuilt_repeatedly(self):
        self.install()
        for command in ["migrate:fresh"] * 3 + ["migrate:refresh"]:
            self.fill_database()
            self.shell(f"php artisan {command}")
            self.assert_database_is_new(self.db)

        self.edit("database/migrations/*_create_shop.php", re.escape(self.block("DROP FUNCTION")), "")
        self.assertRaisesRegex(RuntimeError, "pyramid_positions was dropped", self.shell, "php artisan migrate:fresh")

    def test_dropped_positions_are_still_refused(self):
        self.install()
        self.db.query("DROP TABLE pyramid_positions")
        self.add_migration("upgrade_pyramid")
        self.assertRaisesRegex(RuntimeError, "pyramid_positions was dropped", self.shell, "php artisan migrate")


class Django(Framework, Project):
    heading = "Django"

    def install(self):
        self.shell("python -m django startproject project .; python manage.py startapp shop")
        database = {"ENGINE": "django.db.backends.postgresql", "HOST": HOST, "PORT": self.db.server.port, "USER": "app", "NAME": "shop"}
        self.edit("project/settings.py", r"\Z", textwrap.dedent(f"""
            INSTALLED_APPS += ["shop"]
            DATABASES = {dict(default=database)}
            DEBUG = False
            ALLOWED_HOSTS = ["127.0.0.1", "{HOST}"]
            # Django would refuse the oldest version of PostgreSQL that Pyramid supports.
            from django.db.backends.postgresql.features import DatabaseFeatures
            DatabaseFeatures.minimum_database_version = (13,)
            """))
        self.copy_application("django")
        self.shell(self.block("pyramid sql"))
        self.edit("shop/migrations/*_pyramid.py", r"(?s) *operations = .*", textwrap.indent(self.block("RunSQL"), " " * 4))
        self.edit("shop/migrations/*_pyramid.py", r"\A", "from pathlib import Path\n")
        # The models' migration comes later, and must leave Pyramid's tables alone.
        self.shell("python manage.py migrate shop; python manage.py makemigrations; python manage.py migrate shop")

    def command(self, port):
        return [PYTHON, "manage.py", "runserver", "--noreload", f"0.0.0.0:{port}"]

    def test_transactional_test(self):
        self.install()
        self.db.server.admin.query("ALTER ROLE app CREATEDB")
        self.write_files("Test your application")
        self.assertIn("Ran 1 test", self.shell("python manage.py test 2>&1"))


class Express(Framework, Project):
    heading = "Express"
    order_port = PORT + 100
    refuses_local_proxies = False

    def install(self):
        self.copy_application("express")
        (self.directory / "package.json").write_text('{"type": "module"}')
        (self.directory / "node_modules").symlink_to(TOOLS / "express/node_modules")
        self.db.run_script((SCAFFOLDING / "spring/src/main/resources/db/migration/V1__shop.sql").read_text())
        self.shell(self.block("pyramid sql"))

    def command(self, port):
        return [TOOLS / "nodejs/node", "shop.js"]

    def environment(self, port):
        return self.db.environment(HANDLER_PORT=str(port), SHOP_PORT=str(port + 100))

    def check_more(self):
        self.assertRaises(httpx.ConnectError, httpx.post, f"http://{HOST}:{PORT}/pyramid")
