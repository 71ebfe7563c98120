"""One `pyramid dev` that sends several outboxes."""

import json
import re
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx

from fixtures import HOST, PostgreSQL, TestCase, run

PASSWORD = "hunter2"


def url_flag(db, password=PASSWORD):
    return f"--outbox-url={db.url.replace('@', f':{password}@')}?sslmode=disable"


def name_of(db):
    return db.url.removeprefix("postgresql://")


def publish(db, stream, *values, schema="public"):
    db.query(f"SELECT {schema}.pyramid_publish(%s, key => it, value => it) FROM unnest(%s::text[]) AS it", [stream, list(values)])


class SeveralOutboxes(TestCase):
    def setUp(self):
        super().setUp()
        self.server = PostgreSQL(self)

    def database(self, name, server=None):
        db = (server or self.server).create_database(name)
        db.migrate()
        return db

    def serve(self, db, statement):
        """Starts a handler that runs the statement with each record's value, and returns its URL."""
        class Request(BaseHTTPRequestHandler):
            def do_POST(self):
                push = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                with db.connect(autocommit=False) as transaction:
                    if transaction.execute("SELECT pyramid_begin(%s)", [self.headers["Pyramid-Ticket"]]).fetchone()[0]:
                        for record in push["records"]:
                            transaction.execute(statement, [record["value"]])
                    response = transaction.execute("SELECT pyramid_finish()").fetchone()[0]
                self.send_response(200)
                self.end_headers()
                self.wfile.write(response.encode())

        server = self.enterContext(ThreadingHTTPServer(("127.0.0.1", 0), Request))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.addCleanup(server.shutdown)
        return f"http://127.0.0.1:{server.server_port}/"

    def wait_for(self, stream, *values):
        self.until(f"{stream} has {values}", lambda: len(self.records(stream)) >= len(values))
        self.assertCountEqual([it["value"] for it in self.records(stream)], values)

    def outboxes(self, stream):
        return json.loads(self.pyramid("stream", "info", stream, "--output=json"))["outboxes"]

    def wait_for_states(self, stream, *states):
        self.until(f"the outboxes of {stream} are {states}", lambda: tuple(it["state"] for it in self.outboxes(stream)) == states)

    def test_chain_of_three_services(self):
        shop, billing, ledger = map(self.database, ["shop", "billing", "ledger"])
        ledger.query("CREATE TABLE entries (id serial, invoice text)")
        bill = self.serve(billing, "SELECT pyramid_publish('invoices', key => 'all', value => 'invoice of ' || %s)")
        book = self.serve(ledger, "INSERT INTO entries (invoice) VALUES (%s)")
        flags = ["--outbox=orders", url_flag(shop), "--outbox=invoices", url_flag(billing),
                 f"--subscribe=orders={bill}", f"--subscribe=invoices={book}"]
        orders = [f"order {number}" for number in range(100)]
        for sent in [50, 100]:
            dev = self.start_dev(*flags)
            publish(shop, "orders", *orders[sent - 50:sent])
            self.until("the ledger has the invoices", lambda sent=sent: ledger.value("SELECT count(*) FROM entries") >= sent)
            dev.terminate()
            self.assertEqual(dev.wait(), 0, self.logged())
        self.assertEqual(ledger.query("SELECT invoice FROM entries ORDER BY id"), [(f"invoice of {it}",) for it in orders])

    def test_two_schemas_and_a_repeated_url(self):
        db = self.server.create_database()
        for schema in ["shop", "billing"]:
            db.run_script(f"CREATE SCHEMA {schema}; SET search_path = {schema};\n" + run("pyramid", "sql", "postgresql"))
        shop, billing = (f"{url_flag(db)}&schema={it}" for it in ["shop", "billing"])
        self.start_dev("--outbox=orders", shop, "--outbox=invoices,audit", billing, "--outbox=audit", shop)
        for schema, stream in [("shop", "orders"), ("billing", "invoices"), ("shop", "audit"), ("billing", "audit")]:
            publish(db, stream, schema, schema=schema)
        self.wait_for("orders", "shop")
        self.wait_for("invoices", "billing")
        self.wait_for("audit", "shop", "billing")
        self.wait_for_states("audit", "SENDING", "SENDING")

    def test_one_database_under_two_urls_sends_each_row_once(self):
        db = self.database("shop")
        self.start_dev("--outbox=orders", url_flag(db, password="other"), "--outbox=orders", url_flag(db))
        orders = [str(number) for number in range(20)]
        for order in orders:
            publish(db, "orders", order)
        self.wait_for("orders", *orders)

    def test_database_that_is_down_is_named_and_stops_no_other(self):
        up, down = self.database("europe"), self.database("asia", PostgreSQL(self))
        publish(down, "orders", "tea")
        down.server.crash()
        self.start_dev("--log-format=json", *(flag for db in [down, up] for flag in ["--outbox=orders", url_flag(db)]))
        publish(up, "orders", "coffee")
        self.wait_for("orders", "coffee")
        self.wait_for_states("orders", "FAILING", "SENDING")
        self.assertIn(name_of(down), self.outboxes("orders")[0]["message"])

        metrics = httpx.get(f"http://{self.dev['pusher_ops']}/metrics").text
        self.assertEqual(re.findall("(?m)^pyramid_pusher_outbox_error(.*)", metrics), [f'{{stream="orders",reason="DATABASE",outbox="{name_of(down)}"}} 1'])
        self.assertIn(f'pyramid_pusher_outbox_unsent_rows{{stream="orders",outbox="{name_of(up)}"}}', metrics)
        lines = [json.loads(line) for line in self.logged().splitlines() if '"target":"pyramid_outbox' in line]
        self.assertEqual({it["outbox"] for it in lines if it.get("reason") == "DATABASE"}, {name_of(down)})
        self.assertEqual({it["outbox"] for it in lines if it.get("server") == f"{HOST} port {up.server.port}"}, {name_of(up)})

        down.server.start(down.server.data)
        self.wait_for("orders", "coffee", "tea")
        self.assertNotIn(PASSWORD, metrics + self.logged())
