"""The workloads that read a history from the model of S3, with real pushers at their defaults.

Each workload takes `Tools`, checks what was delivered, and returns its figures by name.
"""

import json
import random
import re
import signal
import subprocess
import threading
import time
import urllib.request
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from postgresql import distant_postgresql
from systems import S3_BYTES_PER_SECOND, S3_SECONDS, Program, Pyramid, free_port

HERE = Path(__file__).resolve().parent
RECIPE = HERE.parents[1] / "docs/examples/recipes/projection.py"

# An item has about 100 bytes, so this history fills 13 chunks.
LARGE_ORDERS = 100_000
LARGE_ORDER_ITEMS = 10
# PostgreSQL gets more and smaller orders.
SMALL_ORDERS = 200_000
SMALL_ORDER_ITEMS = 2
APPEND_RECORDS = 200
CUSTOMERS = 100_000
# With this exponent, the busiest customer has 2% of the orders.
SKEW = 3
SHARDS = 32
PODS = 8
HANDLER_SECONDS_PER_RECORD = 0.008
# To take the CPU out of a reader's rate, the store is this many times slower, and the rate is multiplied by it.
SLOWDOWN = 40
TIMEOUT_SECONDS = 300

# The names of figures.
DECODED = "decoded, relative to one read"
GETS = "GET requests, relative to one read"
DURATION = "duration, relative to the handler of the busiest shard"
CLI = "the CLI"
PUSHER = "a pusher with three subscriptions"
REBUILD = "rebuild"
HANDLER_ALONE = "its handler without Pyramid"
STATEMENTS_ALONE = "its statements without Pyramid"
REBUILD_TIME = "duration, relative to the statements"
ROUND_TRIP = "measured round trip"


class History(Pyramid):
    """A Writer with the stream `orders`, and the programs that read it."""

    options = ("--max-memory-bytes=1GiB",)
    s3_slowdown = 1

    def fill(self, count, items, skew=1):
        """Appends the same orders in every run, and ships them. Returns each customer's number of orders."""
        rng = random.Random(0)
        # No basket repeats within an append, which is the unit of compression.
        baskets = [json.dumps([random_item(rng) for _ in range(items)]) for _ in range(10 * APPEND_RECORDS)]
        customers = [f"c{int(rng.random() ** skew * CUSTOMERS)}" for _ in range(count)]

        def line(offset):
            order = f'{{"customer":"{customers[offset]}","cents":1,"items":{baskets[offset % len(baskets)]}}}'
            return json.dumps({"key": customers[offset], "value": order})

        self.stream("create", "orders")
        url = f"http://{self.info()['local']}/v1/streams/orders/records"
        for first in range(0, count, APPEND_RECORDS):
            lines = "\n".join(map(line, range(first, first + APPEND_RECORDS)))
            self.end = json.loads(request(url, lines, "application/vnd.pyramid.records+jsonl"))["next"]
        self.stream("seal", "orders", "--wait")
        info = json.loads(self.stream("info", "orders", "--output=json"))
        require(info["shipped_offset"] == count, f"the history is incomplete: {info}")
        self.chunks = info["chunk_count"]
        self.plain_bytes = self.metrics()["chunks_shipped_plain_bytes_total"]
        return Counter(customers)

    def subscribe(self, name, stream, *flags):
        command = [self.tools.pyramid, "sub", "apply", name, f"--stream={stream}", "--attach=pusher", *flags]
        subprocess.run(command, cwd=self.directory, stdout=subprocess.DEVNULL, check=True)

    def start_program(self, name, arguments, ready, environment=None):
        directory = self.directory / name
        directory.mkdir()
        program = Program(arguments, ready, directory, environment)
        self.cleanup.callback(program.stop, signal.SIGKILL)
        program.start()
        return program

    def start_pod(self, name, subscriptions, handler_port):
        """Starts a pusher, and returns the URLs of its HTTP API and of its metrics."""
        info = self.info()
        targets = ",".join(f"{it}=http://127.0.0.1:{handler_port}/" for it in subscriptions)
        local = f"127.0.0.1:{free_port()}"
        ops = f"127.0.0.1:{free_port()}"
        self.start_program(name, [
            self.tools.pyramid.with_name("pyramid-pusher"), f"--writer={info['writer']}", f"--tls={info['tls']}/pusher",
            f"--pod-name={name}", f"--subscriptions={targets}", f"--local-listen={local}", f"--ops-listen={ops}"],
            r"(?m)^ready", self.s3_environment)
        return f"http://{local}/v1", f"http://{ops}/metrics"

    def chunk_gets(self):
        return json.loads(request(f"{self.s3_url}/control"))["requests"].get("GET .chunk", 0)

    def modelled_rate(self, read):
        """Calls `read`, and returns the MB/s that it would reach at the real speed of S3."""
        speed = (S3_SECONDS * SLOWDOWN, S3_BYTES_PER_SECOND / SLOWDOWN)
        request(f"{self.s3_url}/control", json.dumps({"speed": speed}))
        gets = self.chunk_gets()
        start = time.monotonic()
        read()
        seconds = (time.monotonic() - start) / SLOWDOWN
        require(self.chunk_gets() - gets >= self.chunks, "the reader did not get all chunks from the store")
        return self.plain_bytes / 1e6 / seconds


class Application(ThreadingHTTPServer):
    """A consumer with a database in memory, which all Pods share. It serves within a `with` block."""

    request_queue_size = SHARDS * PODS

    def __init__(self, seconds_per_record=0):
        super().__init__(("127.0.0.1", 0), PushHandler)
        self.seconds_per_record = seconds_per_record
        self.changed = threading.Condition()
        self.positions = {}
        # The applied offsets of each cursor.
        self.offsets = {}

    def __enter__(self):
        threading.Thread(target=self.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def apply(self, push, offsets):
        """Returns the status and the position of the response."""
        time.sleep(len(offsets) * self.seconds_per_record)
        with self.changed:
            stored = self.positions.get(push["cursor"])
            if stored != push["base"]:
                return 409, stored
            self.positions.update(push["positions"])
            if offsets:
                self.offsets.setdefault(push["cursor"], []).extend(offsets)
                self.changed.notify()
            return 200, push["next"]

    def wait_for_history(self):
        with self.changed:
            shards = self.offsets.values()
            self.changed.wait_for(lambda: sum(map(len, shards)) >= LARGE_ORDERS, TIMEOUT_SECONDS)
            applied = sorted(offset for shard in shards for offset in shard)
            require(applied == list(range(LARGE_ORDERS)), f"{len(applied)} records were applied, but not each once")
            require(all(shard == sorted(shard) for shard in shards), "records were applied out of order")


class PushHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self):
        # Parsing the records, which come last, would take CPU time from the pushers.
        head, _, records = self.rfile.read(int(self.headers["Content-Length"])).partition(b',"records":')
        offsets = list(map(int, re.findall(rb'\{"offset":(\d+)', records)))
        status, position = self.server.apply(json.loads(head + b"}"), offsets)
        body = json.dumps({"position": position}).encode()
        self.send_response_only(status)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)


def sharded_rebuild(tools):
    """Counts how often the shards read a history. The Pods start one after another, so shards also move."""
    with Application(HANDLER_SECONDS_PER_RECORD) as application, History(tools) as history:
        history.fill(LARGE_ORDERS, LARGE_ORDER_ITEMS, SKEW)
        history.subscribe("rebuild", "orders", "--mode=Exclusive", f"--shards={SHARDS}")
        gets = history.chunk_gets()
        start = time.monotonic()
        pods = [history.start_pod(f"pod-{number}", ["rebuild"], application.server_port) for number in range(PODS)]
        application.wait_for_history()
        seconds = time.monotonic() - start
        decoded = [decoded_bytes(metrics) for _, metrics in pods]
        require(all(decoded), f"only {sum(map(bool, decoded))} of {PODS} Pods took part")
        handler_seconds = max(map(len, application.offsets.values())) * HANDLER_SECONDS_PER_RECORD
        return {DECODED: sum(decoded) / history.plain_bytes, GETS: (history.chunk_gets() - gets) / history.chunks,
                DURATION: seconds / handler_seconds}


def one_reader(tools):
    """Measures a search for one key, and a new Pod whose other two subscriptions are idle."""
    with Application() as application, History(tools) as history:
        [(customer, orders)] = history.fill(LARGE_ORDERS, LARGE_ORDER_ITEMS).most_common(1)
        history.stream("create", "quiet")
        subscriptions = {"rebuild": "orders", "idle-1": "quiet", "idle-2": "quiet"}
        for name, stream in subscriptions.items():
            history.subscribe(name, stream)

        def search():
            lines = history.stream("read", "orders", f"--key={customer}").splitlines()
            require([json.loads(it)["customer"] for it in lines] == [customer] * orders, "the search found other orders")

        def catch_up():
            history.start_pod("pod", subscriptions, application.server_port)
            application.wait_for_history()

        return {CLI: history.modelled_rate(search), PUSHER: history.modelled_rate(catch_up)}


def postgresql_rebuild(tools):
    """Rebuilds the table of the unchanged recipe, and then does the same work without Pyramid."""
    with distant_postgresql() as database, History(tools) as history:
        expected = history.fill(SMALL_ORDERS, SMALL_ORDER_ITEMS)
        history.subscribe("rebuild", "orders")
        database.query(subprocess.check_output([tools.pyramid, "sql", "postgresql"], text=True))
        records = history.stream("read", "orders", "--output=json")
        port = free_port()
        recipe = history.start_program("handler", [tools.python, RECIPE], "Uvicorn running",
                                       {"DATABASE_URL": database.url, "PORT": str(port)})

        def check_and_clear():
            totals = json.loads(database.query("SELECT json_object_agg(customer, cents) FROM totals"))
            require(totals == expected, "the totals in PostgreSQL are wrong")
            database.query("TRUNCATE totals, pyramid_positions; CHECKPOINT")

        def without_pyramid(part):
            command = [tools.python, HERE / "recipe_alone.py", RECIPE, database.url, part]
            report = json.loads(subprocess.check_output(command, input=records, timeout=TIMEOUT_SECONDS))
            check_and_clear()
            return report

        start = time.monotonic()
        api, _ = history.start_pod("pod", ["rebuild"], port)
        request(f"{api}/streams/orders/applied?position={history.end}&timeout_ms=60000")
        seconds = time.monotonic() - start
        # Otherwise, the pusher would fill the cleared table again.
        recipe.stop(signal.SIGKILL)
        check_and_clear()
        handler = without_pyramid("handler")
        statements = without_pyramid("statements")
        return {REBUILD: SMALL_ORDERS / seconds, HANDLER_ALONE: SMALL_ORDERS / handler["seconds"],
                STATEMENTS_ALONE: SMALL_ORDERS / statements["seconds"], REBUILD_TIME: seconds / statements["seconds"],
                ROUND_TRIP: statements["round_trip_ms"]}


def random_item(rng):
    return {"sku": f"{rng.getrandbits(56):014x}", "name": f"{rng.getrandbits(48):012x}",
            "quantity": rng.randrange(10, 20), "cents": rng.randrange(1000, 2000), "currency": "EUR"}


def decoded_bytes(metrics_url):
    return sum(map(float, re.findall(r"(?m)^pyramid_pusher_read_bytes_total\S* (\S+)$", request(metrics_url))))


def request(url, body=None, content_type="application/json"):
    message = urllib.request.Request(url, body and body.encode(), {"Pyramid-Version": "1", "Content-Type": content_type})
    with urllib.request.urlopen(message, timeout=TIMEOUT_SECONDS) as response:
        return response.read().decode()


def require(condition, problem):
    if not condition:
        raise RuntimeError(problem)
