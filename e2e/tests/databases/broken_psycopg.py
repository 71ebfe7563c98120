"""psycopg handlers with one mistake each, which the path selects. Do not copy them.

The arguments are the port and the version. The version `correct` serves every path without a mistake.
"""

import json
import os
import sys
import time
from collections import defaultdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psycopg

PORT, VERSION = sys.argv[1:]
INSERT = "INSERT INTO orders (subscription, number) VALUES (%s, %s)"
# This wait makes the pushes of the shards overlap.
RECORD_SECONDS = 0.02


def connect():
    return psycopg.connect(os.environ["DATABASE_URL"])


# Each subscription stands for an application with one global connection.
shared = defaultdict(connect)
cursors_with_a_lost_response = set()


def begin(db, ticket):
    return db.execute("SELECT pyramid_begin(%s)", [ticket]).fetchone()[0]


def save(db, push, record):
    db.execute(INSERT, [push["subscription"], json.loads(record["value"])["number"]])


def finish(db):
    return db.execute("SELECT pyramid_finish()").fetchone()[0]


def correct(push, ticket):
    with connect() as db:
        if begin(db, ticket):
            for record in push["records"]:
                save(db, push, record)
        return finish(db)


def ignores_begin(push, ticket):
    with connect() as db:
        begin(db, ticket)
        for record in push["records"]:
            save(db, push, record)
        response = finish(db)
    # After a lost response, the pusher sends records that are already applied.
    if push["records"] and push["cursor"] not in cursors_with_a_lost_response:
        cursors_with_a_lost_response.add(push["cursor"])
        raise ConnectionError("the response is lost")
    return response


def shares_connection(push, ticket):
    db = shared[push["subscription"]]
    try:
        if begin(db, ticket):
            for record in push["records"]:
                time.sleep(RECORD_SECONDS)
                save(db, push, record)
        response = finish(db)
        db.commit()
        return response
    except Exception:
        db.rollback()
        raise


def shares_and_reconnects(push, ticket):
    """Each push keeps the connection that it began on.

    A handler that reads a global variable for each statement can switch connections within a push. It then writes
    into the transaction of another push, and loses and repeats records. Pyramid does not catch that.
    """
    if shared[push["subscription"]].closed:
        shared[push["subscription"]] = connect()
    return shares_connection(push, ticket)


class Request(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self):
        push = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        handle = correct if VERSION == "correct" else globals()[self.path[1:].replace("-", "_")]
        try:
            status, body = 200, handle(push, self.headers["Pyramid-Ticket"])
        except Exception as error:
            status, body = 500, repr(error)
        encoded = body.encode()
        self.send_response_only(status)
        self.send_header("Content-Length", len(encoded))
        self.end_headers()
        self.wfile.write(encoded)


ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("127.0.0.1", int(PORT)), Request).serve_forever()
