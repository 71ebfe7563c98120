"""The application of the cluster scenarios with shards, and its clients of the pusher.

Usage: shards.py serve | append COUNT | copy-rows FROM TO | erased | applied [KEY] | kill-pusher
"""

import json
import os
import signal
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import Request, urlopen

RECORD_SECONDS = 0.02
KEYS = 4096
APPEND_RECORDS = 2000


def apply(db, ticket, records):
    """Follows the handler's rule, and returns the response."""
    if db.execute("SELECT pyramid_begin(%s)", [ticket]).fetchone()[0]:
        time.sleep(RECORD_SECONDS * len(records))
        with db.cursor().copy("COPY orders (key, number) FROM STDIN") as copy:
            for record in records:
                copy.write_row([record["key"], record["value"]])
    return db.execute("SELECT pyramid_finish()").fetchone()[0]


def serve():
    from psycopg_pool import ConnectionPool

    pool = ConnectionPool(os.environ["DATABASE_URL"], min_size=2, max_size=40, open=True)

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def do_POST(self):
            push = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            with pool.connection() as db:
                body = apply(db, self.headers["Pyramid-Ticket"], push["records"]).encode()
            self.send_response_only(200)
            self.send_header("Content-Length", len(body))
            self.end_headers()
            self.wfile.write(body)

    class Server(ThreadingHTTPServer):
        request_queue_size = 128  # All shards connect at once.

    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    Server(("127.0.0.1", 8081), Handler).serve_forever()


def call(path, body=None, headers=None):
    url = f"http://127.0.0.1:7410/v1/streams/orders{path}"
    return urlopen(Request(url, body, {"Pyramid-Version": "1", **(headers or {})}))


def api(*request):
    with call(*request) as response:
        return json.load(response)


def post_records(numbers, headers):
    lines = (json.dumps({"key": f"customer-{it % KEYS}", "value": str(it)}) for it in numbers)
    api("/records", "\n".join(lines).encode(), {"Content-Type": "application/vnd.pyramid.records+jsonl", **headers})


def append(count):
    """Appends until the stream has `count` records. After a failure, run it again."""
    producer = api("/producers/shards", b"")
    for first in range(producer["next_sequence"], int(count), APPEND_RECORDS):
        numbers = range(first, min(first + APPEND_RECORDS, int(count)))
        post_records(numbers, {"Pyramid-Producer": producer["producer"], "Pyramid-Sequence": str(first)})


def copy_rows(first, end):
    """Appends these records with a cursor, which must be at `first`, or at `end` after a lost response."""
    headers = {"Pyramid-Cursor": "rows", "Pyramid-Cursor-Base": first if int(first) else "", "Pyramid-Cursor-Next": end}
    try:
        post_records(range(int(first), int(end)), headers)
    except HTTPError as error:
        problem = json.load(error)
        assert problem.get("cursor_value") == end, problem


def print_erased():
    """Prints the offsets of the erased records. All others must be unchanged."""
    with call("/records") as lines:
        for record in map(json.loads, lines):
            if record.get("erased"):
                assert not record.get("key") and not record.get("value"), record
                print(record["offset"])
            else:
                assert record["value"] == str(record["offset"]), record


def applied(key=None):
    """Waits until the whole stream is applied, or its records with this key."""
    api("/applied?" + urlencode({"position": api("")["next"], "timeout_ms": 60000} | ({"key": key} if key else {})))


def kill_pusher():
    """The containers of the Pod share their processes."""
    [pusher] = [it for it in Path("/proc").glob("[0-9]*/comm") if it.read_text() == "pyramid-pusher\n"]
    os.kill(int(pusher.parent.name), signal.SIGKILL)


COMMANDS = {
    "serve": serve,
    "append": append,
    "copy-rows": copy_rows,
    "erased": print_erased,
    "applied": applied,
    "kill-pusher": kill_pusher,
}
COMMANDS[sys.argv[1]](*sys.argv[2:])
