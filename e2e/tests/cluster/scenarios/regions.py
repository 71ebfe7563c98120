"""The consumers and relays of the cluster scenario with two regions. Their tables are in regions.sql."""

import json
import os
import signal
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx
from psycopg_pool import ConnectionPool

RELAYS = 10

pool = ConnectionPool(os.environ["DATABASE_URL"], min_size=1, max_size=4, open=True)
pyramid = httpx.Client(base_url="http://127.0.0.1:7410/v1", headers={"Pyramid-Version": "1"}, timeout=60)


def consume(consumer, ticket, push):
    """Stores the orders, and has no way to undo that."""
    with pool.connection() as db:
        if db.execute("SELECT pyramid_begin(%s)", [ticket]).fetchone()[0]:
            with db.cursor().copy("COPY applied (consumer, key, number, append_ms) FROM STDIN") as copy:
                for record in push["records"]:
                    copy.write_row([consumer, record["key"], record["value"], record["time_ms"]])
        return 200, db.execute("SELECT pyramid_finish()").fetchone()[0]


def relay(part, _ticket, push):
    """Copies one part of the orders to the stream of that part."""
    outputs = [record for record in push["records"] if int(record["value"]) % RELAYS == part]
    response = pyramid.post(f"/streams/part-{part}/push", json=push | {"records": outputs})
    return response.status_code, response.json()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self):
        push = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        kind, number = push["subscription"].split("-")
        status, response = {"shop/consumer": consume, "shop/relay": relay}[kind](int(number), self.headers["Pyramid-Ticket"], push)
        body = json.dumps(response).encode()
        self.send_response_only(status)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)


class Server(ThreadingHTTPServer):
    request_queue_size = 128  # All subscriptions connect at once.


signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
Server(("127.0.0.1", 8081), Handler).serve_forever()
