"""Runs the recipes that use no cursors, and kills them while records flow."""

import json
import os
import re
import runpy
import sys
import threading
from base64 import b64encode
from contextlib import AbstractContextManager
from hashlib import sha256
from types import SimpleNamespace
from unittest import mock

import duckdb
import httpx
import psycopg
import yaml
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import TracerProvider

from harness import DEADLINE_SECONDS, RECIPES, ROOT, TestCase, ticket

ORDERS = [json.dumps({"customer": f"c{n % 7}", "cents": n * 37 % 10_000, "n": n}) for n in range(2000)]
PARKING_CURSORS = {"orders": "billing:orders", "billing-parked": "repair:billing-parked"}
PUSH_OVER_HTTP = "--subscribe=orders=http://127.0.0.1:8081/"


class Recipes(TestCase):
    def database(self):
        db = self.enterContext(psycopg.connect(os.environ["DATABASE_URL"], autocommit=True))
        self.reset_database(db)
        return db

    def append_orders(self, orders):
        self.pyramid("stream", "append", "orders", input="\n".join(orders))

    def values(self, stream):
        return [record["value"] for record in self.records(stream)]

    def end(self, stream):
        return self.api.get(f"/streams/{stream}").json()["next_offset"]

    def crash_while_working(self, command, feed, progress):
        """Feeds a quarter of the orders to each of four runs, and kills three as soon as they progress."""
        for start in range(0, len(ORDERS), 500):
            before = progress()
            feed(ORDERS[start:start + 500])
            program = self.start_python(*command)
            self.until("the program makes progress", lambda: progress() != before)
            if start + 500 < len(ORDERS):
                program.kill()
                program.wait()
        return program

    def check_conformance(self, command, count_query, bad_record):
        """Runs `pyramid test-app` on the running handler and a second one. The callers cover restarts."""
        self.start(sys.executable, *command, env=os.environ | {"PORT": "8082"})
        self.until("the second handler listens", lambda: self.run_command("curl", "127.0.0.1:8082").returncode == 0)
        result = self.run_command(
            "pyramid", "test-app", "http://127.0.0.1:8081/", "http://127.0.0.1:8082/", "--output=json",
            "--record", '{"customer":"a","cents":1}', "--bad-record", bad_record,
            "--count-command", f'psql -XAtc "{count_query}" "$DATABASE_URL"')
        others = {it["check"]: it["state"] for it in map(json.loads, result.stdout.splitlines()) if it["state"] != "ok"}
        self.assertEqual(others, {"The position survives a restart": "not_checked"}, result)

    def test_commands_of_the_http_guide(self):
        self.start_dev(PUSH_OVER_HTTP)
        self.start_python(RECIPES / "consumer.py")
        blocks = re.findall("(?s)```sh\n(.*?)```", (ROOT / "docs/guides/append-records.md").read_text())
        result = self.run_command("bash", "-eo", "pipefail", "-c", "".join(it for it in blocks if re.search(r"\bapi\b", it)))
        self.assertEqual(result.returncode, 0, result)
        self.assertEqual(len(self.records("orders")), 10)

    def test_filtered_export_is_imported(self):
        self.start_dev()
        self.pyramid("stream", "create", "orders", "copy")
        self.import_records("orders", [{"key": key, "value": value} for key, value in [("ann", "tea"), ("bob", "jam"), ("ann", "milk")]])
        (self.directory / "orders.jsonl").write_text(self.pyramid("export", "orders"))
        command = re.search("(?s)jq -cs .*?> some.jsonl", (ROOT / "docs/guides/manage-streams.md").read_text())[0]
        self.run_command("sh", "-c", command, check=True)
        self.pyramid("stream", "append", "copy", "--import", "--producer=copy", "--file=some.jsonl")
        self.assertEqual([it["value"] for it in self.records("copy")], ["tea", "milk"])

    def test_search_for_a_hot_key_counts_every_form_of_key(self):
        self.start_dev()
        self.pyramid("stream", "create", "orders")
        keys = [{"key_encoded": "%FF"}] * 4 + [{"key": "FF"}] * 3 + [{"key": "null"}] * 2 + [{}]
        self.import_records("orders", [it | {"value": ""} for it in keys])
        command = re.search(".*uniq -c.*", (ROOT / "docs/guides/scale-a-consumer.md").read_text())[0]
        result = self.run_command("sh", "-c", f"accepted=0; {command}")
        self.assertEqual([line.split()[0] for line in result.stdout.splitlines()], ["4", "3", "2", "1"], result)

    def test_copy_of_a_table_accepts_a_value_in_base64(self):
        with mock.patch("uvicorn.run"):
            recipe = runpy.run_path(RECIPES / "debezium_copy.py")
        self.addCleanup(recipe["pool"].close)
        row, db = {"order_id": 1, "line": 2, "product": "tea\x85", "quantity": 3}, mock.Mock()
        recipe["apply"](db, {"value_base64": b64encode(json.dumps({"op": "c", "after": row}, ensure_ascii=False).encode())})
        db.execute.assert_called_once_with(recipe["UPSERT"], list(row.values()))

    def test_migrations_have_nothing_like_a_placeholder(self):
        files = [ROOT / "docs/examples/orders.sql", *RECIPES.glob("*.sql")]
        self.assertEqual([it for file in files for it in re.findall(r"(?<!:):\w+|\$\d|[%?]", file.read_text())], [])

    def test_projection(self):
        db = self.database()
        self.start_dev(PUSH_OVER_HTTP, "--park-to=parked")

        def totals():
            exists = db.execute("SELECT to_regclass('totals')").fetchone()[0]
            return dict(db.execute("SELECT * FROM totals").fetchall()) if exists else {}

        self.crash_while_working([RECIPES / "projection.py"], lambda orders: self.append_orders([*orders, "bad"]), totals)
        self.wait_applied("orders")
        orders = list(map(json.loads, ORDERS))
        names = {order["customer"] for order in orders}
        self.assertEqual(totals(), {name: sum(it["cents"] for it in orders if it["customer"] == name) for name in names})
        self.assertEqual(set(self.values("parked")), {"bad"})
        self.check_conformance([RECIPES / "projection.py"], "SELECT sum(cents) FROM totals", '{"customer":"a","cents":1e30}')

    def check_deletion(self, command, query):
        """A deletion event deletes the orders before it, in its own push and in earlier ones, and no later order."""
        db = self.database()
        self.start_dev(PUSH_OVER_HTTP, "--park-to=parked")
        self.start_python(*command)

        def order(name, cents):
            return {"key": name, "value": json.dumps({"customer": name, "cents": cents})}

        # The database cannot hold the last two keys. The handler may reject them, but must not fail forever.
        deletions = [{"key_encoded": key, "value": ""} for key in ["ann", "jos%C3%A9", "a%00", "a%FF"]]
        for records in [[order("ann", 1), order("bob", 2), order("josé", 4)], [order("ann", 8), *deletions[:2], order("ann", 16)], deletions[2:]]:
            self.import_records("orders", records)
            self.wait_applied("orders")
        self.assertEqual(sorted(db.execute(query)), [("ann", 16), ("bob", 2)])
        return db

    def test_projection_deletes_a_customer_as_in_the_erasure_guide(self):
        self.check_deletion([RECIPES / "projection.py"], "SELECT * FROM totals")

    def test_parallel_handler_deletes_a_customer(self):
        self.check_deletion([RECIPES / "parallel.py"], "SELECT invoice->>'customer', (invoice->>'cents')::int FROM invoices")

    def test_handler_of_parked_records_deletes_a_customer(self):
        self.check_deletion([RECIPES / "parked.py"], "SELECT * FROM orders")

    def test_chain_deletes_a_customer_and_passes_the_event_on(self):
        db = self.check_deletion([RECIPES / "chain.py", "billing"], "SELECT customer, cents FROM invoices")
        published = {key for (key,) in db.execute("SELECT key FROM pyramid_outbox WHERE value = ''")}
        self.assertLessEqual({b"ann", "josé".encode()}, published)

    def test_parked_records(self):
        db = self.database()
        subscription = "{apiVersion: pyramid.dev/v1, kind: Subscription, metadata: {name: %s}, spec: {%s, target: {protocol: HTTP, port: 8081}}}"
        (self.directory / "app.yaml").write_text("\n---\n".join([
            subscription % ("billing", "streams: [{name: orders}], onReject: {parkTo: {name: billing-parked}}"),
            subscription % ("repair", "streams: [{name: billing-parked}]")]))
        self.start_dev("-f", "app.yaml")
        # This version rejects each hundredth order, and its copy.
        broken = self.directory / "broken.py"
        broken.write_text((RECIPES / "parked.py").read_text().replace('int(order["cents"])', 'int(order["cents"] if order["n"] % 100 else "")'))
        expected = sorted((it["customer"], it["cents"]) for it in map(json.loads, ORDERS))

        def rows(table="orders"):
            exists = db.execute("SELECT to_regclass(%s)", [table]).fetchone()[0]
            return sorted(db.execute(f"SELECT * FROM {table}").fetchall()) if exists else []

        last = self.crash_while_working([broken], self.append_orders, rows)
        self.wait_applied("orders")
        self.assertEqual((len(rows()), len(rows("missed"))), (1980, 20))
        last.kill()
        last.wait()
        self.start_python(RECIPES / "parked.py")
        # Each copy now exists at least twice, as after a crash or with a second Pod.
        copies = self.pyramid("export", "billing-parked")
        self.pyramid("stream", "append", "billing-parked", "--import", "--producer=copy", input=copies)
        self.pyramid("sub", "retry", "repair")
        self.wait_applied("billing-parked")
        self.assertEqual((rows(), rows("missed")), (expected, []))

        # A rebuild applies the originals, and so none of the copies. Resuming checks the positions.
        for name in ["billing", "repair"]:
            self.pyramid("sub", "pause", name)
        self.until("both are paused", lambda: self.pyramid("sub", "status", "--output=json").count('"state":"PAUSED"') == 4)
        db.execute("TRUNCATE pyramid_positions, missed, orders")
        self.pyramid("sub", "resume", "repair")
        self.until("the copies wait", lambda: "not ready" in self.pyramid("sub", "status", "repair"))
        self.pyramid("sub", "resume", "billing")
        ends = {cursor: self.api.get(f"/streams/{stream}").json()["next"] for stream, cursor in PARKING_CURSORS.items()}
        self.until("the database is rebuilt", lambda: dict(row[:2] for row in rows("pyramid_positions")) == ends)
        self.assertEqual(rows(), expected)

    def test_only_the_parking_stream_has_copies(self):
        db = self.database()
        self.start_dev(PUSH_OVER_HTTP, PUSH_OVER_HTTP.replace("orders=", "misnamed="))
        self.start_python(RECIPES / "parked.py")
        copy = {"value": ORDERS[0], "headers": [{"name": "parked-position", "value": "1:0:0"}]}
        for stream in ["orders", "misnamed"]:
            self.import_records(stream, [copy])
        self.wait_applied("orders")
        self.until("the handler refuses it", lambda: "PARKING_STREAM" in self.pyramid("sub", "status", "dev-misnamed"))
        self.assertEqual(db.execute("SELECT FROM orders").rowcount, 1)

    def test_two_pods_apply_each_parked_record_once(self):
        db = self.database()
        self.start_dev()
        for name, stream, flags in [("repair", "billing-parked", []), ("billing", "orders", ["--park-to=billing-parked", "--park-max-in-a-row=1000"])]:
            self.pyramid("stream", "create", stream)
            self.pyramid("sub", "apply", name, f"--stream={stream}", "--attach=pusher", *flags)

        def start_pod(number):
            # Pod 1 rejects each 100th original, and Pod 2 each 200th. Record 99 is parked, but cannot be omitted.
            source = (RECIPES / "parked.py").read_text().replace("8081", f"808{number}").replace(
                'int(order["cents"])', f'int("" if not record["headers"] and (order["n"] + 1) % {100 * number} == 0 else order["cents"])'
            ).replace('db.execute(ADD_MISSED', 'assert not push["omitted"]["position"].endswith(":99"); db.execute(ADD_MISSED')
            return [self.start_python("-c", source), self.start(
                "pyramid-pusher", "--writer=127.0.0.1:7400", "--tls=.pyramid/tls/pusher", f"--pod-name=pod-{number}",
                f"--subscriptions=billing=http://127.0.0.1:808{number}/,repair=http://localhost:808{number}/",
                "--local-listen=127.0.0.1:0", "--ops-listen=127.0.0.1:0", "--store-dir=.pyramid/objects")]

        def is_applied(*streams):
            positions = dict(db.execute("SELECT name, position FROM pyramid_positions").fetchall())
            return all(positions.get(PARKING_CURSORS[it]) == self.api.get(f"/streams/{it}").json()["next"] for it in streams)

        pods = {1: start_pod(1)}
        self.append_orders(ORDERS[:500])
        self.until("Pod 1 parks a record that Pod 2 will apply", lambda: self.end("billing-parked"))
        pods[2] = start_pod(2)
        for start, number in [(500, 1), (1000, 2), (1500, 1)]:
            self.until("the orders are applied", lambda: is_applied("orders"))
            self.append_orders(ORDERS[start:start + 500])
            for process in pods[number]:
                process.kill()
                process.wait()
            pods[number] = start_pod(number)
        self.until("the copies are applied", lambda: is_applied("orders", "billing-parked"))
        self.assertEqual(sorted(db.execute("SELECT * FROM orders")), sorted((it["customer"], it["cents"]) for it in map(json.loads, ORDERS)))
        self.assertEqual(db.execute("SELECT * FROM missed").fetchall(), [])

    def test_sql_computes_the_shards_of_the_test_vectors(self):
        section = (ROOT / "docs/internals/formats.md").read_text().partition("### The hash of a key")[2]
        vectors = re.findall(r'^\| `"(.*)"` \| `(0x\w+)` \| (\d+) \|$', section, re.MULTILINE)
        query, db = re.search("```sql\n(.*)", section)[1], self.database()
        self.assertEqual(len(vectors), 4)
        for key, key_hash, shard in vectors:
            self.assertEqual(int.from_bytes(sha256(key.encode()).digest()[:8], "little"), int(key_hash, 16))
            self.assertEqual(db.execute(query.replace("customer-17", key)).fetchone(), (int(shard),))

    def test_parallel_handler_is_exact_and_in_order(self):
        db = self.database()
        self.start_dev(PUSH_OVER_HTTP, "--park-to=parked")

        def invoices():
            exists = db.execute("SELECT to_regclass('invoices')").fetchone()[0]
            return [it for (it,) in db.execute("SELECT invoice FROM invoices ORDER BY id")] if exists else []

        def by_customer(rows):
            return sorted(((it["customer"], it["cents"]) for it in rows), key=lambda it: it[0])

        # The conformance test sends thousands of orders of one customer.
        source = (RECIPES / "parallel.py").read_text().replace("sleep(0.02)", "sleep(0.0002)")
        self.crash_while_working(["-c", source], self.append_orders, lambda: len(invoices()))
        self.append_orders(["bad"])
        self.wait_applied("orders")
        self.assertEqual(by_customer(invoices()), by_customer(map(json.loads, ORDERS)))
        self.assertEqual(self.values("parked"), ["bad"])
        self.check_conformance(["-c", source], "SELECT count(*) FROM invoices", "bad")

    def test_parallel_handler_overlaps_customers_and_commits_once(self):
        db = self.database()
        with mock.patch("uvicorn.run"):
            recipe = runpy.run_path(RECIPES / "parallel.py")
        self.addCleanup(recipe["pool"].close)
        push = {"records": [{"value": it} for it in ORDERS[:21]]}
        all_customers = threading.Barrier(7, timeout=DEADLINE_SECONDS)

        def handle(failing):
            def price(customer, cents):
                all_customers.wait()
                if cents == failing:
                    raise ConnectionError
                return "{}"

            with mock.patch.dict(recipe["handle"].__globals__, price=price):
                recipe["handle"](push, ticket("orders", None, {"orders": "7:0:21"}))

        def row_counts():
            return [db.execute(f"SELECT FROM {table}").rowcount for table in ["pyramid_positions", "invoices"]]

        self.assertRaises(ConnectionError, handle, failing=json.loads(ORDERS[20])["cents"])
        self.assertEqual(row_counts(), [0, 0])
        handle(failing=None)
        self.assertEqual(row_counts(), [1, 21])

    def test_parquet_export(self):
        self.start_dev()
        self.pyramid("stream", "create", "orders")
        source = (RECIPES / "parquet_export.py").read_text().replace("100_000_000", "10_000")
        crash = "os.kill(os.getpid(), 9); "

        def export(source=source):
            return self.run_command(sys.executable, "-c", source, "orders", "lake/orders")

        def exported():
            query = 'SELECT "offset", epoch_ms(time), next, key, key_encoded, value, value_base64, headers FROM read_parquet(?) ORDER BY 1'
            return duckdb.execute(query, [f"{self.directory}/lake/orders/*.parquet"]).fetchall()

        empty = export()
        self.assertEqual((empty.returncode, empty.stdout), (0, "no new records\n"))
        for arguments, message in [([], "Usage:"), (["missing", "lake/missing"], "NOT_FOUND")]:
            self.assertRegex(self.run_command(sys.executable, "-c", source, *arguments).stderr, f"^.*{message}.*\n?$")
        # Each run is killed at another step of writing a file.
        for start, step in zip(range(0, len(ORDERS), 500), ["os.fsync(directory_fd)", "duckdb.execute(CONVERT)", "os.rename("]):
            self.append_orders(ORDERS[start:start + 500])
            self.assertEqual(export(source.replace(step, crash + step)).returncode, -9)
        self.append_orders(ORDERS[1500:])
        self.pyramid("stream", "seal", "orders", "--wait")
        odd = [{"value_base64": "AP8=", "headers": [{"name": "a", "value_base64": "/w=="}]},
               {"key": "ann", "value": ""}, {"key_encoded": "%FF", "value": "a\u2028\n"},
               {"value": '{"customer":"c0","cents":"1,00"}'}, {"value": "", "erased": True},
               {"value": '{"customer":"\x7f","cents":1}'}]
        self.import_records("orders", odd)
        runs = [self.start_python("-c", source, "orders", "lake/orders") for _ in range(2)]
        self.assertEqual([run.wait() for run in runs], [0, 0], self.logged())
        self.assertIn("exported up to offset 2005\n", self.logged())
        blank = {"value": None, "value_base64": None}
        expected = [(it["offset"], it["time_ms"], it["next"], *map(it.get, ["key", "key_encoded", "value", "value_base64"]),
                     [blank | header for header in it["headers"]])
                    for it in map(json.loads, self.api.get("/streams/orders/records").content.splitlines())]
        self.assertEqual((len(expected), exported()), (len(ORDERS) + len(odd), expected))
        erased = duckdb.execute('SELECT "offset" FROM read_parquet(?) WHERE erased', [f"{self.directory}/lake/orders/*.parquet"])
        self.assertEqual(erased.fetchall(), [(2004,)])
        query = re.search("(?s)```sql\n(SELECT[^`]*parquet[^`]*)```", (ROOT / "docs/guides/recipes.md").read_text())[1]
        totals = duckdb.execute(query.replace("'lake/", f"'{self.directory}/lake/")).fetchall()
        self.assertEqual(sum(cents for _, cents in totals), sum(json.loads(it)["cents"] for it in ORDERS) + 1)

        # It stops instead of leaving a gap, or of mixing two streams.
        self.append_orders(ORDERS)
        self.pyramid("stream", "trim", "orders", "3000", "--yes")
        self.assertIn("TRIMMED", export().stderr)
        self.pyramid("stream", "rm", "orders", "--yes")
        self.pyramid("stream", "create", "orders")
        self.append_orders(ORDERS * 2)
        self.assertIn("lake/orders holds another stream", export().stderr)
        self.assertEqual(exported(), expected)

    def test_tracing(self):
        trace.set_tracer_provider(TracerProvider())
        tracing = runpy.run_path(RECIPES / "tracing.py")
        self.addCleanup(tracing["pyramid"].close)
        self.start_dev(PUSH_OVER_HTTP)
        token = context.attach(baggage.set_baggage("tenant", "acme"))
        with trace.get_tracer("shop").start_as_current_span("checkout") as checkout:
            tracing["append"]("orders", "tea")
            calls = []
            tracing["publish"](SimpleNamespace(execute=lambda _, arguments: calls.append(arguments)), "orders", "ann", "tea")
        context.detach(token)
        self.assertEqual(set(json.loads(calls[0][3])), {"traceparent", "baggage"})
        with tracing["processing"]("orders", self.records("orders")[0]) as span:
            self.assertEqual(span.parent.trace_id, checkout.get_span_context().trace_id)
            self.assertEqual(baggage.get_baggage("tenant"), "acme")
        self.api.post("/streams/orders/records", headers={"Pyramid-Key": "ann", "baggage": "user=ann"}).raise_for_status()
        self.assertEqual(self.records("orders")[1]["headers"], [])

    def test_testcontainers_example(self):
        test = self

        class Container(AbstractContextManager):
            """Runs the commands of the example as processes, because there is no Docker."""

            def __init__(self, image):
                self.with_exposed_ports = self.with_kwargs = lambda *_, **__: self
                self.get_exposed_port = lambda port: port
                self.exec = lambda command: test.pyramid(*self.arguments(command)[1:])

            def arguments(self, command):
                return command.replace("/dev/shm/data", ".pyramid").split()

            def with_command(self, command):
                self.process = test.start("pyramid", *self.arguments(command))

            def __exit__(self, *_):
                pass

        [code] = re.findall(r"(?s)```python\n(.*?)```", (ROOT / "docs/examples/compose/README.md").read_text())
        exec(code, {"DockerContainer": Container, "httpx": httpx, "wait_for_logs": lambda _, text: self.until(text, lambda: text in self.logged())})
        self.assertEqual([it["value"] for it in self.records("orders")], ["tea"])

    def test_compose_example_and_reload(self):
        example = ROOT / "docs/examples/compose"
        services = yaml.safe_load((example / "compose.yaml").read_text())["services"]
        # The test has a private mount namespace.
        (self.directory / "hosts").write_text(f"127.0.0.1 localhost\n127.0.0.2 {' '.join(services)}\n")
        self.run_command("mount", "--bind", "hosts", "/etc/hosts", check=True)
        self.addCleanup(self.run_command, "umount", "/etc/hosts")
        manifests = self.directory / "manifests.yaml"
        manifests.write_text((example / "manifests.yaml").read_text())
        flags = [flag.replace("/data", ".pyramid").replace("/manifests/", "") for flag in services["pyramid"]["command"]]
        self.start_dev(*flags[1:])
        self.assertIn("warning: with --expose", self.logged())
        for name in ["billing", "search"]:
            self.start("orders", *(flag.replace("/data/", name) for flag in services[name]["command"]))
        self.api.post("http://pyramid:7410/v1/streams/orders/records", content="tea").raise_for_status()
        self.assertEqual(self.api.get("http://billing:7410/v1/streams/orders").status_code, 403)

        def table(name):
            return self.run_command("orders", f"--database={name}orders.db", "--print").stdout

        def edit(old, new, message):
            count = self.logged().count(message)
            manifests.write_text(manifests.read_text().replace(old, new))
            self.until(message, lambda: self.logged().count(message) > count)

        self.wait_applied("orders")
        self.assertEqual([table("billing"), table("search")], ["tea\n"] * 2)
        edit("port: 8081", "prot: 8081", "Subscription search: unknown field spec.target.prot")
        edit("prot: 8081}", "port: 8081}\n  state: Paused\n  delivery: {maxPushRecords: 1}", "reloaded the manifests")
        edit("streams: [{name: orders}]", "streams: [{name: orders}, {name: returns}]", "reloaded the manifests")
        self.api.post("/streams/returns/records", content="milk").raise_for_status()
        self.until("billing gets the new stream", lambda: "milk" in table("billing"))
        self.assertEqual(table("search"), "tea\n")
        edit("Paused", "Active", "reloaded the manifests")
        self.until("search is resumed", lambda: "milk" in table("search"))
