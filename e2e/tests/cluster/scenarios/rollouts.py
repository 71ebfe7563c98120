"""The consumers of the cluster scenario with rollouts. Their tables are in rollouts.rs.

Usage: VERSION=NAME rollouts.py exact | hook

The version `slow` starts late, and `broken` fails every request. All others work.
"""

import json
import os
import signal
import socket
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

from psycopg_pool import ConnectionPool

SLOW_START_SECONDS = 30

CONSUMER = sys.argv[1]
VERSION = os.environ["VERSION"]
POD = socket.gethostname()

INSERT = "INSERT INTO deliveries (consumer, version, key, number) VALUES (%s, %s, %s, %s)"

pool = ConnectionPool("postgresql://orders@postgresql/postgres", min_size=2, max_size=8, open=True)


def exact(headers, body):
    with pool.connection() as db:
        if db.execute("SELECT pyramid_begin(%s)", [headers["Pyramid-Ticket"]]).fetchone()[0]:
            for record in json.loads(body)["records"]:
                db.execute(INSERT, [CONSUMER, VERSION, record["key"], int(record["value"])])
        return 200, db.execute("SELECT pyramid_finish()").fetchone()[0]


def hook(headers, body):
    with pool.connection() as db:
        db.execute(INSERT, [CONSUMER, VERSION, headers["ce-partitionkey"], int(body)])
    return 200, {}


class Handler(BaseHTTPRequestHandler):
    disable_nagle_algorithm = True

    def do_GET(self):
        self.respond(lambda: (200 if self.path == "/healthz" else 404, {}))

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.respond(lambda: {"exact": exact, "hook": hook}[CONSUMER](self.headers, body))

    def respond(self, handle):
        status, response = (500, {}) if VERSION == "broken" else handle()
        body = json.dumps(response).encode()
        self.send_response_only(status)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)


class Server(ThreadingHTTPServer):
    daemon_threads = False  # Closing the server waits for the requests.
    request_queue_size = 128  # All shards connect at once.


def may_listen():
    with pool.connection() as db:
        return db.execute("SELECT bool_or(may_listen) FROM starts WHERE pod = %s", [POD]).fetchone()[0]


with pool:
    with pool.connection() as db:
        db.execute("INSERT INTO starts (consumer, version, pod) VALUES (%s, %s, %s)", [CONSUMER, VERSION, POD])
    if VERSION == "slow":
        time.sleep(SLOW_START_SECONDS)
        # On a slow machine, the scenario may still be checking that the rollout waits.
        while not may_listen():
            time.sleep(0.2)
    with Server(("127.0.0.1", 8081), Handler) as server:
        signal.signal(signal.SIGTERM, lambda *_: Thread(target=server.shutdown).start())
        server.serve_forever()
