"""A handler that publishes an invoice for each order, in the ways that the rows of its table `habits` name."""

import json
import os
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psycopg


def handle(db, ticket, records):
    if not db.execute("SELECT pyramid_begin(%s)", [ticket]).fetchone()[0]:
        return db.execute("SELECT pyramid_finish()").fetchone()[0]
    habits = {name for (name,) in db.execute("SELECT name FROM habits")}
    if "checks constraints" in habits:
        db.execute("SET CONSTRAINTS ALL IMMEDIATE")
    before_offset = records[3]["offset"] if "accepts three" in habits and len(records) > 3 else None
    for record in records[:3] if before_offset else records:
        order = int(record["value"])
        invoice = {"order": order} | ({"number": str(uuid.uuid4())} if "draws numbers" in habits else {})
        db.execute("INSERT INTO invoices VALUES (%s)", [order])
        if order % 2 == 0 or "skips odd orders" not in habits:
            db.execute("SELECT pyramid_publish('invoices', key => %s, value => %s)", [record["key"], json.dumps(invoice)])
    return db.execute("SELECT pyramid_finish(%s)", [before_offset]).fetchone()[0]


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        push = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        with psycopg.connect(os.environ["DATABASE_URL"]) as db:
            body = handle(db, self.headers["Pyramid-Ticket"], push["records"]).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
