"""How the pusher reaches its outbox: TLS, passwords, privileges, and servers that stop responding."""

import itertools
import os
import re
import shutil
import signal
import socket
from urllib.parse import quote

import psycopg

from fixtures import HOST, PORTS, SERVER_USER, PgBouncer, PostgreSQLDatabase, StreamingStandby, code_blocks, program, run
from harness import ROOT
from outbox import CANNOT_SEND, OUTBOX_TABLES, OutboxTest

NEW_KEY = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
CA_ADVICE = "put the database's CA into the key ca.crt"
PASSWORD = "Sesame@/?&%:é1"
CONNECTED = "connected to the outbox's database"
SOURCES = list((ROOT / "sidecar/outbox/src").rglob("*.rs"))


class ConnectionTest(OutboxTest):
    """Its pushers log in as `sender`, which has the privileges of `app` and a password."""

    def setUp(self):
        super().setUp()
        self.numbers = itertools.count()
        self.server.admin.query("CREATE ROLE sender LOGIN IN ROLE app")
        self.set_password(PASSWORD)
        self.allow("host")

    def set_password(self, password):
        self.server.admin.run_script(f"SET password_encryption = 'scram-sha-256'; ALTER ROLE sender PASSWORD '{password}'")

    def allow(self, connection_type):
        rules = f"{connection_type} all sender all scram-sha-256\nhost all sender all reject\nhost all,replication all all trust\n"
        (self.server.data / "pg_hba.conf").write_text(rules)
        self.reload()

    def reload(self):
        loaded = "SELECT pg_conf_load_time()"
        before = self.server.admin.value(loaded)
        self.server.admin.query("SELECT pg_reload_conf()")
        self.until("the settings are loaded", lambda: self.server.admin.value(loaded) > before)

    def uri(self, query="", password=PASSWORD, hosts=None):
        return f"postgresql://sender:{quote(password, safe='')}@{hosts or f'{HOST}:{self.server.port}'}/shop{query}\n"

    def write_secret(self, directory, uri, ca=None):
        directory.mkdir(exist_ok=True)
        for name, text in {"ca.crt": ca and ca.read_text(), "uri": uri}.items():
            if text:
                (directory / "new").write_text(text)
                (directory / "new").rename(directory / name)

    def start_with_secret(self, uri, ca=None, *flags, **options):
        self.secret = self.directory / f"secret-{next(self.numbers)}"
        self.write_secret(self.secret, uri, ca)
        return self.start_pusher(f"--outbox-dir={self.secret}", *flags, url=None, **options)

    def backends(self):
        """Returns the process id of each of the pushers' connections, and whether it has TLS."""
        return dict(self.server.admin.query(
            "SELECT pid, ssl FROM pg_stat_activity JOIN pg_stat_ssl USING (pid) WHERE application_name = 'pyramid-outbox'"))

    def assert_sends(self, db=None):
        end = self.end()
        self.publish("tea", db=db)
        self.wait_for_records(end + 1)

    def assert_connects(self, uri, ca=None, *, has_tls, **options):
        pusher = self.start_with_secret(uri, ca, **options)
        self.assert_sends()
        self.until(f"the only connection has TLS: {has_tls}", lambda: list(self.backends().values()) == [has_tls])
        pusher.kill()

    def assert_refused(self, uri, ca, *texts):
        pusher = self.start_with_secret(uri, ca)
        error = pusher.wait_error("DATABASE")
        for text in texts:
            self.assertIn(text, error)
        self.assertEqual(pusher.events(CONNECTED), [])
        pusher.kill()

    def create_ca(self, *options):
        """Returns the path of a self-signed certificate. Its key is next to it."""
        ca = self.directory / f"ca-{next(self.numbers)}.crt"
        run(program("openssl"), "req", "-x509", *NEW_KEY, "-subj", "/CN=shop", "-out", ca, "-keyout", ca.with_suffix(".key"), *options)
        return ca

    def issue(self, ca, name=f"IP:{HOST}"):
        """Gives the server a certificate. Without a name, it is made as in PostgreSQL's manual."""
        certificate = self.directory / "server.crt"
        request = run(program("openssl"), "req", "-new", *NEW_KEY, "-subj", "/CN=db", "-keyout", certificate.with_suffix(".key"))
        extensions = self.directory / "extensions"
        extensions.write_text(f"subjectAltName = {name}")
        run(program("openssl"), "x509", "-req", "-CA", ca, "-CAkey", ca.with_suffix(".key"), "-CAcreateserial", "-out", certificate,
            *(["-extfile", extensions] if name else []), input=request)
        self.serve(certificate)

    def serve(self, certificate):
        for suffix in [".crt", ".key"]:
            copy = shutil.copy(certificate.with_suffix(suffix), self.server.data / f"server{suffix}")
            shutil.chown(copy, SERVER_USER)
        self.server.admin.query("ALTER SYSTEM SET ssl = on")
        self.reload()

    def serve_on_socket(self):
        """Restarts the server with a Unix socket, and returns the socket's directory."""
        self.server.crash()
        (self.server.data / "pg_hba.conf").write_text("local all all scram-sha-256\nhost all app,postgres all trust\n")
        sockets = self.server_directory()
        server = self.start(program("postgres"), "-D", self.server.data, "-h", HOST, "-p", str(self.server.port), "-k", sockets, user=SERVER_USER)
        self.wait_started(server, lambda: psycopg.pq.PGconn.ping(self.db.url.encode()) == psycopg.pq.Ping.OK)
        return sockets


class Tls(ConnectionTest):
    def test_default_verifies_the_issuer_and_the_name(self):
        ca = self.create_ca()
        self.assert_refused(self.uri(), ca, "server does not support TLS", "sslmode=disable")
        self.issue(ca, "DNS:other")
        self.assert_refused(self.uri(), ca, "not valid for name", "sslmode=verify-ca")
        self.issue(ca)
        self.assert_refused(self.uri(), None, CA_ADVICE)
        self.assert_refused(self.uri(), self.create_ca(), CA_ADVICE)
        self.assert_refused(self.uri(), ca.with_suffix(".key"), "no certificate in PEM format")
        self.assert_connects(self.uri(), ca, has_tls=True)
        self.assert_connects(self.uri(f"?sslrootcert={ca}"), has_tls=True)
        self.assert_connects(self.uri(), has_tls=True, env=os.environ | {"SSL_CERT_FILE": str(ca)})

    def test_explicit_modes_mean_the_same_as_in_libpq(self):
        ca = self.create_ca()
        other_ca = self.create_ca()
        self.assert_refused(self.uri("?sslmode=require"), None, "server does not support TLS")
        self.assert_connects(self.uri("?sslmode=prefer"), has_tls=False)
        self.issue(ca, "DNS:other")
        self.assert_refused(self.uri("?sslmode=verify-full"), ca, "not valid for name")
        self.assert_refused(self.uri("?sslmode=verify-ca"), other_ca, CA_ADVICE)
        self.assert_refused(self.uri("?sslmode=require"), other_ca, CA_ADVICE)
        self.assert_connects(self.uri("?sslmode=verify-ca"), ca, has_tls=True)
        self.assert_connects(self.uri("?sslmode=prefer"), has_tls=True)
        self.assert_connects(self.uri("?sslmode=prefer"), other_ca, has_tls=False)
        self.assert_connects(self.uri("?sslmode=allow"), has_tls=False)
        self.allow("hostssl")
        self.assert_connects(self.uri("?sslmode=allow"), has_tls=True)
        self.allow("hostnossl")
        self.assert_connects(self.uri("?sslmode=prefer"), has_tls=False)

    def test_home_made_certificates_work(self):
        self.issue(self.create_ca(), name=None)
        self.assert_connects(self.uri("?sslmode=require&channel_binding=require"), has_tls=True)
        certificate = self.create_ca("-addext", f"subjectAltName = IP:{HOST}")
        self.serve(certificate)
        self.assert_refused(self.uri(), self.create_ca(), CA_ADVICE)
        self.assert_connects(self.uri(), certificate, has_tls=True)

    def test_channel_binding_can_be_required(self):
        self.assert_refused(self.uri("?sslmode=prefer&channel_binding=require"), None, "did not use channel binding")

    def test_ca_rotates_without_a_restart(self):
        old_ca = self.create_ca()
        new_ca = self.create_ca()
        self.issue(old_ca)
        pusher = self.start_with_secret(self.uri(), old_ca)
        self.assert_sends()
        self.write_secret(self.secret, self.uri(), new_ca)
        self.assertIn(CA_ADVICE, pusher.wait_error("DATABASE"))
        self.issue(new_ca)
        self.assert_sends()

    def test_unix_socket_needs_no_tls(self):
        self.assert_connects(self.uri(f"?host={self.serve_on_socket()}"), has_tls=False)


class Logins(ConnectionTest):
    def test_password_rotates_and_is_never_shown(self):
        ca = self.create_ca()
        self.issue(ca)
        pusher = self.start_with_secret(None, ca, "--log=trace")
        self.assertIn("Secret with the key uri", pusher.wait_error("DATABASE"))
        self.write_secret(self.secret, self.uri())
        self.publish("Confidential")
        self.wait_for_records(1)
        pusher.wait_idle()

        # The old connection would continue to work, and hide that the new password does not.
        self.write_secret(self.secret, self.uri(password="Sesame2"))
        self.until("the login fails", lambda: "password authentication failed" in pusher.events(CANNOT_SEND)[-1]["error"])
        shown = "".join(self.api.get(f"http://{pusher.ops}/{page}").text for page in ["metrics", "readyz"])
        self.set_password("Sesame2")
        self.assert_sends()
        pusher.wait_idle()

        self.write_secret(self.secret, "postgresql://sender:1/Sesame3@db/shop")
        self.until("the URL is refused", lambda: "percent-encode" in pusher.events(CANNOT_SEND)[-1]["error"])
        shown += pusher.log.read_text()
        self.assertIn('"TRACE"', shown.upper())
        self.assertNotRegex(shown, "Sesame|Confidential")

    def test_documented_grants_suffice_in_another_schema(self):
        db = self.server.create_database("billing")
        db.run_script(f'CREATE SCHEMA "My Events"; SET search_path = "My Events";\n{self.pyramid("sql", "postgresql")}')
        db.query("""SELECT "My Events".pyramid_publish('orders', 'ann', 'tea')""")
        self.server.admin.query("CREATE ROLE limited LOGIN")
        db.query('GRANT USAGE ON SCHEMA "My Events" TO limited')
        pusher = self.start_pusher(url=f"postgresql://limited@{HOST}:{self.server.port}/billing?sslmode=disable")
        self.assertIn("permission denied", pusher.wait_error("DATABASE"))

        [grants] = [it for it in code_blocks("docs/guides/outbox.md", "Install it") if "pyramid_grant" in it]
        db.run_script(f'SET search_path = "My Events";\n{grants.replace("app", "limited")}')
        self.wait_for_records(1)
        pusher.wait_idle()
        # The same grants cover publishing, also the first row after a reset.
        db.run_script(f'SET search_path = "My Events"; TRUNCATE {OUTBOX_TABLES} RESTART IDENTITY')
        PostgreSQLDatabase(self.server, "billing", role="limited").query("""SELECT "My Events".pyramid_publish('orders', 'ann', 'milk')""")
        self.wait_for_records(2)

    def test_url_of_prisma_chooses_the_schema_behind_a_pooler(self):
        self.db.run_script(f'CREATE SCHEMA "Events"; SET search_path = "Events";\n{self.pyramid("sql", "postgresql")}')
        self.publish("of another application")
        self.db.query("""SELECT "Events".pyramid_publish('orders', 'ann', 'tea')""")
        pooler = PgBouncer(self, self.server)
        self.start_with_secret(self.uri("?sslmode=disable&schema=Events&pgbouncer=true&connection_limit=1", hosts=f"{HOST}:{pooler.port}"))
        self.wait_for_records(1)
        self.assert_stream("tea")


class Strangers(OutboxTest):
    """`stranger` has no grant, but every role can create objects in `public`, as before PostgreSQL 15."""

    def setUp(self):
        super().setUp()
        self.server.admin.query("CREATE ROLE stranger LOGIN")
        self.admin, self.stranger = self.open_to_all("shop")

    def open_to_all(self, name):
        admin, stranger = (PostgreSQLDatabase(self.server, name, role=it) for it in ["postgres", "stranger"])
        admin.query("GRANT ALL ON SCHEMA public TO PUBLIC")
        return admin, stranger

    def test_overloads_are_never_called(self):
        # Each function or operator that the outbox mentions gets overloads for the types that it passes around.
        words = set(re.findall(r"\b([a-z_0-9]+)\(", self.pyramid("sql", "postgresql") + "".join(it.read_text() for it in SOURCES)))
        built_in = [name for (name,) in self.db.query("SELECT DISTINCT proname FROM pg_proc WHERE proname = ANY (%s) AND pronamespace = 11", [list(words)])]
        types = ["name", "text", "text[]", "uuid", "uuid[]", "name[]", "oid", "bigint", "integer", "regclass", "double precision"]
        trap = "RETURNS boolean LANGUAGE plpgsql AS 'BEGIN RAISE LOG ''the trap has closed''; RETURN true; END'"
        statements = [f'CREATE FUNCTION "{name}"({it}) {trap}' for name in built_in for it in types]
        for left, right in itertools.product(types, repeat=2):
            statements.append(f"CREATE FUNCTION trap({left}, {right}) {trap}")
            statements += [f"CREATE OPERATOR {it} (LEFTARG = {left}, RIGHTARG = {right}, FUNCTION = trap)" for it in ["=", "||", "+", "*", ">"]]
        statements.append(f"CREATE FUNCTION pyramid_publish(text, text, bytea, jsonb) {trap}")
        self.send("tea")
        self.publish("milk")
        backup = self.db.dump()
        self.send("lost")
        self.db.run_script(backup)
        self.db.query("UPDATE pyramid_outbox_settings SET retention = '0'")
        self.stranger.run_script(";".join(statements))

        pusher = self.start_pusher()
        self.db.query("SELECT pyramid_publish('orders'::text, 'ann'::text, 'rice'::text, '{\"a\":\"b\"}'::jsonb)")
        self.wait_for_records(4)
        self.archive()
        self.until("the rows have expired", lambda: not self.db.query("SELECT 1 FROM pyramid_outbox"))
        pusher.wait_idle()
        self.assertNotIn("LOG:  the trap has closed", (self.directory / "log").read_text())

    def test_outbox_of_a_stranger_is_ignored(self):
        db = self.server.create_database("private")
        admin, stranger = self.open_to_all("private")
        stranger.migrate()
        # A group that both roles share proves nothing.
        admin.query("CREATE ROLE staff ROLE app, stranger; ALTER FUNCTION pyramid_outbox_poll OWNER TO staff")
        stranger.run_script(f"GRANT ALL ON {OUTBOX_TABLES}, pyramid_outbox_id_seq TO PUBLIC; SELECT pyramid_publish('orders', value => 'forged')")
        # A superuser has the privileges of every role, which must not count as trust.
        pushers = [self.start_pusher(db=it) for it in [db, admin]]
        for pusher in pushers:
            self.assertIn("belongs to the role staff, which could run code as the pusher", pusher.wait_error("NOT_INSTALLED"))
        db.run_script(f"CREATE SCHEMA own; SET search_path = own; {self.pyramid('sql', 'postgresql')} SELECT pyramid_publish('orders', value => 'tea')")
        self.until("the own row is sent", lambda: self.records("orders"))
        for pusher in pushers:
            # It runs no function of the stranger, so it cannot count the row that waits there.
            self.until("the rows are unknown", lambda: not {"error", "unsent_rows"} & pusher.metrics("orders").keys())
        self.assert_stream("tea")

    def test_migration_refuses_a_planted_function(self):
        self.server.create_database("planted")
        admin, stranger = self.open_to_all("planted")
        stranger.query("CREATE FUNCTION pyramid_outbox_check_indexes() RETURNS void LANGUAGE sql AS ''")
        self.assertRaisesRegex(RuntimeError, "pyramid_outbox_check_indexes belongs to the role stranger", admin.migrate)

    def test_stranger_can_take_no_lock_of_the_outbox(self):
        self.send("tea")
        with self.stranger.connect() as connection:
            for call in ["lock('orders')", "claim('{orders}', 'me', NULL)", "detach()", "allow('orders', 'a/7')", "draw_identity()"]:
                self.assertRaises(psycopg.errors.InsufficientPrivilege, connection.execute, f"SELECT pyramid_outbox_{call}")
            connection.execute("CREATE TABLE own (); CREATE TRIGGER own AFTER INSERT ON own FOR EACH ROW EXECUTE FUNCTION pyramid_outbox_order()")
            self.assertRaisesRegex(psycopg.errors.InsufficientPrivilege, "is only for", connection.execute, "INSERT INTO own DEFAULT VALUES")
        self.assertEqual(self.db.query("SELECT proname FROM pg_proc WHERE proname ~ '^pyramid_(outbox|publish)' AND prosrc ~ 'advisory'"), [])

    def test_role_without_grants_publishes_through_a_definer_function(self):
        self.db.query("CREATE FUNCTION sell() RETURNS uuid SECURITY DEFINER LANGUAGE sql AS $$ SELECT pyramid_publish('orders', value => 'tea') $$")
        self.stranger.query("SELECT sell()")
        self.send()
        self.assert_stream("tea")


class Servers(ConnectionTest):
    def test_mute_and_read_only_hosts_are_passed_over(self):
        standby = StreamingStandby(self.server)
        mute = self.enterContext(socket.create_server((HOST, next(PORTS))))
        hosts = ",".join(f"{HOST}:{port}" for port in [mute.getsockname()[1], standby.port, self.server.port])
        pusher = self.start_with_secret(self.uri("?sslmode=disable", hosts=hosts))
        self.assert_sends()
        self.assertEqual({it["server"] for it in pusher.events(CONNECTED)}, {f"{HOST} port {self.server.port}"})

    def test_idle_pusher_leaves_a_pooler_that_became_read_only(self):
        standby = StreamingStandby(self.server)
        pooler = PgBouncer(self, self.server)
        pusher = self.start_with_secret(self.uri("?sslmode=disable", hosts=f"{HOST}:{pooler.port},{HOST}:{standby.port}"))
        pusher.wait_idle()
        standby.fall_behind()
        standby.promote()
        self.server.admin.query("ALTER SYSTEM SET default_transaction_read_only = on")
        self.reload()
        self.assert_sends(PostgreSQLDatabase(standby, "shop"))

    def test_frozen_server_process_is_replaced(self):
        pusher = self.start_with_secret(self.uri("?sslmode=disable"))
        pusher.wait_idle()
        # Its kernel still acknowledges all packets, as a proxy would.
        [backend] = self.backends()
        os.kill(backend, signal.SIGSTOP)
        self.addCleanup(os.kill, backend, signal.SIGCONT)
        self.assertIn("has not responded within 10 s", pusher.wait_logged(CANNOT_SEND, reason="DATABASE")["error"])
        self.assert_sends()

    def test_slow_statement_gets_more_time(self):
        [(arguments, result)] = self.db.query(
            "SELECT pg_get_function_arguments(oid), pg_get_function_result(oid) FROM pg_proc WHERE proname = 'pyramid_outbox_records'")
        self.db.run_script(f"""
            ALTER FUNCTION pyramid_outbox_records RENAME TO fast_records;
            CREATE FUNCTION pyramid_outbox_records({arguments}) RETURNS {result} LANGUAGE sql
            AS 'SELECT pg_sleep(11); SELECT * FROM fast_records($1, $2, $3)'""")
        pusher = self.start_with_secret(self.uri("?sslmode=disable"))
        self.publish("x" * 100_000)  # Only a large batch needs this function.
        self.wait_for_records(1)
        self.assertIn("has not responded within 10 s", pusher.events(CANNOT_SEND)[0]["error"])
