"""Handlers for PostgreSQL that add up `cents`. The argument names a class. Do not copy them."""

import json
import os
import sys
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psycopg
from psycopg_pool import ConnectionPool

SELECT = "SELECT position FROM pyramid_positions WHERE name = %(cursor)s"
START = "INSERT INTO pyramid_positions VALUES (%(cursor)s, %(next)s) ON CONFLICT DO NOTHING"
ADVANCE = "UPDATE pyramid_positions SET position = %(next)s WHERE name = %(cursor)s AND position = %(base)s"
STORE = "INSERT INTO pyramid_positions VALUES (%s, %s) ON CONFLICT (name) DO UPDATE SET position = excluded.position"
ADD = "INSERT INTO totals VALUES (%s, %s) ON CONFLICT (customer) DO UPDATE SET cents = totals.cents + excluded.cents"


class Correct:
    """Compares in the UPDATE. It parses all records before it writes any, in one batch."""

    options = {}
    select = SELECT

    def __init__(self):
        self.pool = ConnectionPool(os.environ["DATABASE_URL"], min_size=2, max_size=16, kwargs=self.options, open=True)

    def stored(self, db, push):
        row = db.execute(self.select, push).fetchone()
        return row and row[0]

    def matches(self, db, push):
        return db.execute(ADVANCE if push["base"] else START, push).rowcount == 1

    def apply(self, db, orders):
        db.cursor().executemany(ADD, [(order["customer"], order["cents"]) for order in orders])

    def store(self, db, push):
        db.cursor().executemany(STORE, push["positions"].items())

    def roll_back(self, db):
        db.rollback()

    def handle(self, push):
        with self.pool.connection() as db:
            if not self.matches(db, push):
                return 409, {"position": self.stored(db, push)}
            orders = []
            for record in push["records"]:
                try:
                    orders.append(json.loads(record["value"]))
                except ValueError:
                    self.roll_back(db)
                    return 422, {"offset": record["offset"], "reason": "not an order"}
            self.apply(db, orders)
            self.store(db, push)
        return 200, {"position": push["next"]}


class Autocommit(Correct):
    options = {"autocommit": True}


class SelectsForUpdate(Correct):
    select = SELECT + " FOR UPDATE"

    def matches(self, db, push):
        return self.stored(db, push) == push["base"]


class AutocommitWithPositionsLast(SelectsForUpdate):
    options = {"autocommit": True}


class LocksInTheProcess(SelectsForUpdate):
    """The handler for SQLite, ported line by line."""

    select = SELECT
    lock = threading.Lock()

    def handle(self, push):
        with self.lock:
            return super().handle(push)


class RewritesASharedRow(Correct):
    def apply(self, db, orders):
        for order in orders:
            (cents,) = db.execute("SELECT cents FROM totals WHERE customer = 'all'").fetchone()
            db.execute("UPDATE totals SET cents = %s WHERE customer = 'all'", [cents + order["cents"]])


class Serializable(RewritesASharedRow):
    """This one is correct, although the database aborts many of its transactions."""

    options = {"options": "-c default_transaction_isolation=serializable"}


class KeysByStream(Correct):
    def handle(self, push):
        return super().handle(push | {"cursor": push["stream"], "positions": {push["stream"]: push["next"]}})


class DoesNotRollBack(Correct):
    def roll_back(self, db):
        pass


class UsesTheTicket(Correct):
    """This one is correct too. It calls Pyramid's functions, and fails the push of a bad record."""

    def connection(self):
        return self.pool.connection()

    def parse(self, records):
        return [json.loads(record["value"]) for record in records]

    def handle(self, push):
        with self.connection() as db:
            if db.execute("SELECT pyramid_begin(%(ticket)s)", push).fetchone()[0]:
                self.apply(db, self.parse(push["records"]))
            return 200, db.execute("SELECT pyramid_finish()").fetchone()[0]


class AcceptsAPart(UsesTheTicket):
    """This one is correct too. It applies about half of each push."""

    def handle(self, push):
        half = (len(push["records"]) + 1) // 2
        first_left = next((record["offset"] for record in push["records"][half:]), None)
        with self.connection() as db:
            if db.execute("SELECT pyramid_begin(%(ticket)s)", push).fetchone()[0]:
                self.apply(db, self.parse(push["records"][:half]))
            return 200, db.execute("SELECT pyramid_finish(before_offset => %s)", [first_left]).fetchone()[0]


class WritesOnAnotherConnection(UsesTheTicket):
    def apply(self, db, orders):
        with self.pool.connection() as other:
            super().apply(other, orders)


class SharesOneConnection(UsesTheTicket):
    def __init__(self):
        self.db = psycopg.connect(os.environ["DATABASE_URL"])

    @contextmanager
    def connection(self):
        db = self.db
        try:
            yield db
            db.commit()
        except Exception:
            db.rollback()
            raise


class SharesAndReconnects(SharesOneConnection):
    def connection(self):
        if self.db.closed:
            self.db = psycopg.connect(os.environ["DATABASE_URL"])
        return super().connection()


class DropsBadRecords(UsesTheTicket):
    def parse(self, records):
        return super().parse(record for record in records if record["value"].startswith("{"))


class DropsASingleBadRecord(DropsBadRecords):
    def parse(self, records):
        return (DropsBadRecords if len(records) == 1 else UsesTheTicket).parse(self, records)


class ContinuesAfterABadRecord(DropsBadRecords):
    """Accepts only the records before a bad one, but also applies those after it."""

    def handle(self, push):
        first_bad = next((record["offset"] for record in push["records"] if not record["value"].startswith("{")), None)
        with self.connection() as db:
            if db.execute("SELECT pyramid_begin(%(ticket)s)", push).fetchone()[0]:
                self.apply(db, self.parse(push["records"]))
            return 200, db.execute("SELECT pyramid_finish(before_offset => %s)", [first_bad]).fetchone()[0]


class Request(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self):
        push = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        try:
            response = (403, {}) if "Origin" in self.headers else handler.handle(push | {"ticket": self.headers["Pyramid-Ticket"]})
        except Exception as error:
            response = (500, repr(error))
        self.respond(*response)

    def respond(self, status, body):
        encoded = json.dumps(body).encode()
        self.send_response_only(status)
        self.send_header("Content-Length", len(encoded))
        self.end_headers()
        self.wfile.write(encoded)


if __name__ == "__main__":
    handler = globals()[sys.argv[1]]()
    ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Request).serve_forever()
