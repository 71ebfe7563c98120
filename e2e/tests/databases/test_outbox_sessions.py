"""The pusher's sessions in a database with several schemas, a pooler, a synchronous standby or a switchover."""

import re
import signal
import socket
import threading
from contextlib import suppress
from urllib.parse import quote

from fixtures import HOST, PORTS, PgBouncer, PostgreSQLDatabase, StreamingStandby
from outbox import CANNOT_SEND, COMMAND, PooledTest
from test_outbox_connection import CONNECTED, ConnectionTest

USES_SCHEMA = "using the outbox of this schema"
KEEPS_CONNECTION = "cannot log in to the outbox's database again; keeping the open connection"


def install(test, schema):
    test.db.run_script(f"CREATE SCHEMA {schema}; SET search_path = {schema};\n{test.pyramid('sql', 'postgresql')}")


class ForgetfulPgBouncer(PgBouncer):
    """Drops the parameter `options` of each login."""

    def configure(self, server):
        super().configure(server)
        self.settings.write_text(f"{self.settings.read_text()}\nignore_startup_parameters = options\n")


class Proxy:
    """Like a Service or a DNS name, it sends only new connections to a new `server`."""

    def __init__(self, test, server):
        self.server = server
        self.port = next(PORTS)
        self.listener = test.enterContext(socket.create_server((HOST, self.port)))
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        with suppress(OSError):
            while True:
                client, _ = self.listener.accept()
                server = socket.create_connection((HOST, self.server.port))
                for ends in [(client, server), (server, client)]:
                    threading.Thread(target=self.copy, args=ends, daemon=True).start()

    @staticmethod
    def copy(source, sink):
        with suppress(OSError):
            while data := source.recv(65536):
                sink.sendall(data)
            sink.shutdown(socket.SHUT_RDWR)


class Schemas(ConnectionTest):
    """The outbox in `public` belongs to another application, and has a row for a stream with the same name."""

    def setUp(self):
        super().setUp()
        self.publish("of the shop")

    def pooled(self, pooler, query):
        return self.uri(f"?sslmode=disable&{query}", hosts=f"{HOST}:{pooler.port}")

    def test_named_schema_is_used_behind_a_pooler(self):
        install(self, '"My Billing"')
        strict, forgetful = PgBouncer(self, self.server), ForgetfulPgBouncer(self, self.server)
        cases = [
            (strict, r'-csearch_path="My\ Billing"'),
            (strict, r'--search-path=missing,"My\ Billing",public'),
            (forgetful, r'-c jit=off -c SEARCH_PATH="My\ Billing"'),
        ]
        for end, (pooler, options) in enumerate(cases, 1):
            self.db.query("""SELECT "My Billing".pyramid_publish('orders', value => %s::text)""", [options])
            pusher = self.start_with_secret(self.pooled(pooler, f"options={quote(options)}"))
            self.assertEqual(pusher.wait_logged(USES_SCHEMA)["schema"], '"My Billing"')
            self.wait_for_records(end)
            pusher.kill()
        self.assert_stream(*(options for _, options in cases))

    def test_no_other_outbox_replaces_the_named_one(self):
        pooler = ForgetfulPgBouncer(self, self.server)
        for uri in [self.uri("?sslmode=disable&schema=billing"), self.pooled(pooler, "options=-csearch_path%3Dbilling")]:
            pusher = self.start_with_secret(uri)
            self.assertIn("the URL names, billing (other schemas have one: public)", pusher.wait_error("NOT_INSTALLED"))
        install(self, "billing")
        self.db.query("SELECT billing.pyramid_publish('orders', value => 'of billing')")
        self.wait_for_records(1)
        self.assert_stream("of billing")

    def test_schema_that_the_role_may_not_use_is_not_skipped(self):
        install(self, "app")
        self.db.query("REVOKE USAGE ON SCHEMA app FROM app")
        pusher = self.start_pusher(url=f"{self.db.url}?sslmode=disable&options=-csearch_path%3D$user,public")
        self.assertIn("permission denied for schema app", pusher.wait_error("DATABASE"))
        self.assert_stream()

    def test_new_url_does_not_inherit_the_schema(self):
        self.db = self.create_database("first")
        pusher = self.start_with_secret(f"{self.db.url}?sslmode=disable")
        pusher.wait_idle()
        self.write_secret(self.secret, self.uri("?sslmode=disable&schema=billing"))
        pusher.wait_error("NOT_INSTALLED")
        self.assert_stream()


class SynchronousStandby(PooledTest):
    is_pooled = False

    def interrupt_waits(self, function, count):
        """Interrupts each wait for the standby, until `count` of them were those of a batch."""
        interrupted = set()

        def is_done():
            waits = self.server.admin.query(
                f"SELECT query_start, query ~ 'next_batch', {function}(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")
            interrupted.update(start for start, is_batch, _ in waits if is_batch)
            self.assertEqual(self.end(), 1, "a row was sent that the standby lacks")
            return len(interrupted) >= count

        self.until(f"{count} waits are interrupted", is_done)

    def test_cancelled_wait_sends_nothing(self):
        setting = "local" if self.is_pooled else "off"
        self.server.admin.run_script(f"ALTER ROLE app SET synchronous_commit = {setting}; ALTER ROLE app SET client_min_messages = error")
        standby = StreamingStandby(self.server)
        self.server.admin.run_script("ALTER SYSTEM SET synchronous_standby_names = '*'; SELECT pg_reload_conf()")
        self.until("the standby is synchronous", lambda: self.server.admin.query("SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'"))
        self.publish("tea")
        pusher = self.start_pusher()
        self.wait_sent()
        standby.fall_behind()

        # The first call forms the batch. The later ones find it, also in another pusher.
        self.publish("milk")
        self.interrupt_waits("pg_cancel_backend", 3)
        self.assertIn("synchronous standby was cancelled", pusher.wait_logged(CANNOT_SEND, reason="DATABASE")["error"])
        self.interrupt_waits("pg_terminate_backend", 1)
        pusher.kill()
        self.start_pusher()
        self.interrupt_waits("pg_cancel_backend", 3)

        standby.admin.run_script(f"ALTER SYSTEM SET primary_conninfo = '{self.server.admin.url}'; SELECT pg_reload_conf()")
        self.wait_sent()
        self.assert_stream("tea", "milk")


class PooledSynchronousStandby(SynchronousStandby):
    is_pooled = True


class Switchovers(PooledTest):
    """Each test waits for the pusher's second login, 30 s after its start."""

    is_pooled = False

    def sessions(self):
        return self.server.admin.query("SELECT pid FROM pg_stat_activity WHERE application_name = 'pyramid-outbox'")

    def test_idle_pusher_follows_a_proxy(self):
        proxy = Proxy(self, self.server)
        self.publish("tea")
        pusher = self.start_pusher(url=f"{PostgreSQLDatabase(proxy, 'shop').url}?sslmode=disable")
        self.wait_sent()
        standby = StreamingStandby(self.server)
        standby.fall_behind()
        standby.promote()
        proxy.server = standby
        self.publish("milk", db=PostgreSQLDatabase(standby, "shop"))
        self.wait_for_records(2)
        self.until("the old server has no session", lambda: not self.sessions())
        self.assert_stream("tea", "milk")
        self.assertEqual((len(pusher.events(CONNECTED)), pusher.events(CANNOT_SEND)), (2, []))

    def test_paused_pusher_lets_a_smart_shutdown_finish(self):
        pusher = self.start_pusher()
        pusher.wait_idle()
        self.pause(pusher)
        self.server.process.send_signal(signal.SIGTERM)
        self.until("the server has stopped", lambda: self.server.process.poll() is not None)
        pusher.wait_error("DATABASE")

    def test_only_a_read_only_database_ends_a_working_session(self):
        fenced_db = self.create_database("fenced")
        self.pyramid("stream", "create", "refunds")
        fenced = self.start_pusher(db=fenced_db, streams="refunds")
        limited = self.start_pusher()
        fenced.wait_idle("refunds")
        limited.wait_idle()
        self.server.admin.query("ALTER DATABASE fenced SET default_transaction_read_only = on")
        with self.db.connect() as connection:
            self.server.admin.query("ALTER DATABASE shop CONNECTION LIMIT 1")
            self.assertIn("too many connections", limited.wait_logged(KEEPS_CONNECTION)["error"])
            connection.execute("SELECT pyramid_publish('orders', value => 'tea')")
        self.wait_for_records(1)
        self.assertEqual(limited.events(CANNOT_SEND), [])
        self.assertIn("does not allow writes", fenced.wait_error("DATABASE", "refunds"))


class Sockets(ConnectionTest):
    server_settings = {"log_statement": "all"}

    def test_user_timeout_is_set_only_where_it_works(self):
        """A Unix socket lacks the option, as every socket on macOS does."""
        def polls(stream):
            return [it for it in (self.directory / "log").read_text().splitlines() if f"pyramid_outbox_poll(ARRAY[E'{stream}'" in it]

        sockets = self.serve_on_socket()
        self.start_pusher(streams="tcp")
        self.start_pusher(url=self.uri(f"?host={sockets}").strip(), streams="unix")
        self.assertIn("tcp_user_timeout", self.until("one pusher polls", lambda: polls("tcp"))[0])
        self.assertNotIn("tcp_user_timeout", self.until("the other pusher polls", lambda: polls("unix"))[0])


class Commands(PooledTest):
    """Pastes what the text log advises, for names that need quotes."""

    is_pooled = False
    log_format = "text"
    schema = '"Sales; ""EU"""'
    stream = "it's a \\ \"tea\" `list`"

    def setUp(self):
        super().setUp()
        install(self, self.schema)
        self.pyramid("stream", "create", self.stream)

    def run_pusher(self):
        url = f"{self.db.url}?sslmode=disable&schema=Sales;%20%22EU%22"
        self.pusher = self.start_pusher(url=url, streams=self.stream, log_format=self.log_format)

    def advised(self, word):
        def commands():
            if self.log_format == "json":
                return [it["command"] for it in self.pusher.events(COMMAND)]
            return re.findall(f"(?m){COMMAND} .*? command=(.*)\n", self.pusher.log.read_text())

        return self.until(f"the pusher advises {word}", lambda: [it for it in commands() if word in it])[0]

    def publish_row(self, value):
        self.db.query(f"SELECT {self.schema}.pyramid_publish(%s, value => %s::text)", [self.stream, value])

    def wait_last(self, value):
        self.until(f"{value} is sent", lambda: [it["value"] for it in self.records(self.stream)[-1:]] == [value])

    def test_statements_of_the_pusher_and_of_the_sql_run(self):
        self.publish_row("tea")
        self.run_pusher()
        self.wait_last("tea")
        self.pyramid("stream", "rm", self.stream, "--yes")
        self.pyramid("stream", "create", self.stream)
        self.publish_row("milk")
        self.db.run_script(self.advised("pyramid_outbox_allow"))
        self.wait_last("milk")

        self.db.query(f"DELETE FROM {self.schema}.pyramid_outbox_settings")
        self.db.run_script(self.advised("INSERT INTO"))
        self.publish_row("rice")
        self.wait_last("rice")

        self.db.query(f"DELETE FROM {self.schema}.pyramid_outbox")
        identity = f"SELECT database_id FROM {self.schema}.pyramid_outbox_settings"
        before = self.db.value(identity)
        self.db.run_script(self.advised("pyramid_outbox_detach"))
        self.assertNotEqual(self.db.value(identity), before)

    def test_upgrade_reaches_the_schema_of_the_pusher(self):
        self.publish_row("tea")
        self.db.query(f"CREATE OR REPLACE FUNCTION {self.schema}.pyramid_revision() RETURNS integer LANGUAGE sql AS 'SELECT 1'")
        self.run_pusher()
        command = self.advised("pyramid sql postgresql")
        self.assertEqual(self.records(self.stream), [])
        result = self.run_command("bash", "-o", "pipefail", "-c", command, env=self.db.environment())
        self.assertEqual(result.returncode, 0, result)
        self.wait_last("tea")

    def test_revoke_makes_the_outbox_trusted(self):
        self.publish_row("tea")
        admin = PostgreSQLDatabase(self.server, "shop", role="postgres")
        admin.run_script(f"""
            CREATE ROLE migrator; REASSIGN OWNED BY app TO migrator; ALTER DATABASE shop OWNER TO postgres; DROP SCHEMA public CASCADE;
            GRANT ALL ON SCHEMA {self.schema} TO PUBLIC;
            GRANT ALL ON ALL TABLES IN SCHEMA {self.schema} TO app;
            GRANT ALL ON ALL SEQUENCES IN SCHEMA {self.schema} TO app;
            GRANT ALL ON ALL FUNCTIONS IN SCHEMA {self.schema} TO app""")
        self.run_pusher()
        admin.run_script(self.advised("REVOKE"))
        self.wait_last("tea")


class JsonCommands(Commands):
    log_format = "json"
