"""Handlers that copy payments into PostgreSQL, with the integer id in the key. The argument names a class."""

import hashlib
import json
import os
import re
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from psycopg_pool import ConnectionPool

UPSERT = "INSERT INTO payments VALUES (%s, %s) ON CONFLICT (id) DO UPDATE SET cents = excluded.cents"
DELETE = "DELETE FROM payments WHERE id = %s"


class Rejected(Exception):
    pass


class Correct:
    def __init__(self):
        self.pool = ConnectionPool(os.environ["DATABASE_URL"], min_size=2, max_size=16, open=True)

    def parse(self, record):
        """Returns the id and the amount, which is `None` in a deletion event."""
        try:
            return int(record["key"]), json.loads(record["value"])["cents"] if record["value"] else None
        except (KeyError, ValueError) as error:
            raise Rejected({"offset": record["offset"], "reason": repr(error)}) from error

    def apply(self, db, changes):
        with db.pipeline():
            for payment, cents in changes:
                if cents is None:
                    self.delete(db, payment)
                else:
                    db.execute(UPSERT, [payment, cents])

    def delete(self, db, payment):
        db.execute(DELETE, [payment])

    def handle(self, ticket, records):
        with self.pool.connection() as db:
            if db.execute("SELECT pyramid_begin(%s)", [ticket]).fetchone()[0]:
                self.apply(db, [self.parse(it) for it in records])
            else:
                self.refuse(db, records)
            return db.execute("SELECT pyramid_finish()").fetchone()[0]

    def refuse(self, db, records):
        pass


class IgnoresDeletions(Correct):
    def delete(self, db, payment):
        pass


class OnlyInserts(Correct):
    """It ignores deletion events, so it fails on a second record of a deleted key."""

    def apply(self, db, changes):
        db.cursor().executemany("INSERT INTO payments VALUES (%s, %s)", [it for it in changes if it[1] is not None])


class AppliesRefusedPushes(Correct):
    def refuse(self, db, records):
        with self.pool.connection() as other:
            self.apply(other, [self.parse(it) for it in records])


class RejectsDeletions(Correct):
    def parse(self, record):
        return super().parse(record | {"value": record["value"] or "no JSON"})


class DeletesFirst(Correct):
    def apply(self, db, changes):
        super().apply(db, sorted(changes, key=lambda it: it[1] is not None))


class DeletesLast(Correct):
    def apply(self, db, changes):
        super().apply(db, sorted(changes, key=lambda it: it[1] is None))


class StopsAtDeletion(Correct):
    def apply(self, db, changes):
        end = next((index + 1 for index, (_, cents) in enumerate(changes) if cents is None), None)
        super().apply(db, changes[:end])


class DeletesAll(Correct):
    def delete(self, db, payment):
        db.execute("DELETE FROM payments")


class DeletesInRefusedPushes(AppliesRefusedPushes):
    def refuse(self, db, records):
        super().refuse(db, [it for it in records if not it["value"]])


class DropsBadValues(Correct):
    """It would reject a bad record that lacks a key."""

    def apply(self, db, changes):
        super().apply(db, filter(None, changes))

    def parse(self, record):
        is_bad = "key" in record and record["value"][:1] not in ["", "{"]
        return None if is_bad else super().parse(record)


def check_shard(push):
    """Exits at a key that a pusher would not send to this shard."""
    if shard := re.search(r"#(\d+)/(\d+)$", push["cursor"]):
        for record in push["records"]:
            if hashlib.sha256(record["key"].encode()).digest()[0] % int(shard[2]) != int(shard[1]):
                os._exit(1)
            print("in a shard:", record["key"], "deleted" if not record["value"] else "written", flush=True)


class Request(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self):
        push = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        check_shard(push)
        try:
            status, body = 200, handler.handle(self.headers["Pyramid-Ticket"], push["records"])
        except Rejected as rejection:
            status, body = 422, rejection.args[0]
        except Exception as error:
            status, body = 500, repr(error)
        encoded = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(encoded)))
        self.end_headers()
        self.wfile.write(encoded)

    def log_message(self, *_):
        pass


handler = globals()[sys.argv[1]]()
ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Request).serve_forever()
