"""The endpoint and the producer of the cluster scenario with at-least-once delivery.

Usage: at_least_once.py endpoint [TOKEN] | producer [KEYS]
"""

import json
import signal
import sys
import time
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from urllib.request import Request, urlopen

RECORD_SECONDS = 0.05
KEYS = 64
APPEND_RECORDS = 4
APPEND_INTERVAL_SECONDS = 0.1


def endpoint(token=None):
    """Logs each request in a table that outlives the Pod, and finishes open requests on SIGTERM."""
    from psycopg_pool import ConnectionPool

    pool = ConnectionPool("postgresql://orders@postgresql/postgres", min_size=2, open=True)

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            number = int(self.rfile.read(int(self.headers["Content-Length"])))
            if token and (self.headers["Authorization"], self.headers["Host"]) != (token, "mailer.example"):
                return self.send_error(401)
            if number < 0:  # The upgrade test parks these.
                return self.send_error(500)
            row = [self.headers["ce-id"], self.headers["ce-partitionkey"], number]
            with pool.connection() as db:
                db.execute("INSERT INTO requests (event, key, number) VALUES (%s, %s, %s)", row)
            time.sleep(RECORD_SECONDS)
            self.send_response_only(204)
            self.end_headers()

    class Server(ThreadingHTTPServer):
        daemon_threads = False  # Closing the server waits for the requests.
        request_queue_size = 128  # All shards connect at once.

    with pool, Server(("127.0.0.1", 8081), Handler) as server:
        signal.signal(signal.SIGTERM, lambda *_: Thread(target=server.shutdown).start())
        server.serve_forever()


def post(path, body, headers):
    """Repeats a request until it succeeds."""
    request = Request(f"http://127.0.0.1:7410/v1/streams/orders{path}", body, {"Pyramid-Version": "1", **headers})
    while True:
        time.sleep(APPEND_INTERVAL_SECONDS)
        try:
            with urlopen(request) as response:
                return json.load(response)
        except (OSError, HTTPException) as error:
            print(error, file=sys.stderr)


def producer(keys=KEYS):
    """Appends records whose value is their offset, until it is stopped."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    opened = post("/producers/numbers", b"", {})
    for first in range(opened["next_sequence"], sys.maxsize, APPEND_RECORDS):
        numbers = range(first, first + APPEND_RECORDS)
        lines = (json.dumps({"key": f"customer-{it % int(keys)}", "value": str(it)}) for it in numbers)
        headers = {
            "Content-Type": "application/vnd.pyramid.records+jsonl",
            "Pyramid-Producer": opened["producer"],
            "Pyramid-Sequence": str(first),
        }
        post("/records", "\n".join(lines).encode(), headers)


{"endpoint": endpoint, "producer": producer}[sys.argv[1]](*sys.argv[2:])
