"""Follows docs/guides/erase-records.md. `e2e/tests/process/erasure.rs` then searches the data directory."""

import json
import os
import re
import subprocess
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psycopg

from harness import DEADLINE_SECONDS, RECIPES, ROOT, TestCase

GUIDE = (ROOT / "docs/guides/erase-records.md").read_text().replace(" --service-account privacy", "")
STREAMS = ["orders", "orders-parked", "large-orders"]
# The search knows these markers. The first stands for the guide's customer.
PERSON, OTHER = "marker-00004711", "marker-00000017"
SLOW_SECONDS = 0.3

CONSUMER = """
import json, os, psycopg
from flask import Flask, request

app = Flask(__name__)

@app.post("/")
def handle():
    push = request.json
    with psycopg.connect(os.environ["DATABASE_URL"]) as db:
        row = db.execute("SELECT position FROM crm_position").fetchone()
        if row[0] != push["base"]:
            return {"position": row[0]}, 409
        for record in push["records"]:
            if json.loads(record["value"]).get("deleted"):
                db.execute("DELETE FROM crm WHERE customer = %s", [record["key"]])
            else:
                db.execute("INSERT INTO crm VALUES (%s, %s)", [record["key"], record["value"]])
        db.execute("UPDATE crm_position SET position = %s", [push["next"]])
    return {"position": push["next"]}

app.run("127.0.0.1", 8082, threaded=False)
"""


def block(language, text):
    """Returns the guide's code block that has this text."""
    [found] = [it for it in re.findall(f"(?s)```{language}\n(.*?)```", GUIDE) if text in it]
    return found.replace("customer-4711", PERSON)


def manifests():
    def subscription(port, **spec):
        return {"streams": [{"name": "orders"}], "target": {"protocol": "HTTP", "port": port}} | spec

    hook = subscription(8083, delivery={"guarantee": "AtLeastOnce", "mode": "Exclusive"}, onReject={"parkTo": {"name": "orders-parked"}})
    specs = {"relay": subscription(8081), "crm": subscription(8082), "hook": hook}
    items = [{"kind": "Stream", "metadata": {"name": name}} for name in STREAMS]
    items += [{"kind": "Subscription", "metadata": {"name": name}, "spec": spec} for name, spec in specs.items()]
    return "\n---\n".join(json.dumps({"apiVersion": "pyramid.dev/v1"} | it) for it in items)


class Guide(TestCase):
    def start_endpoint(self):
        """Starts a slow endpoint that rejects the person's orders. It responds only once `self.is_open` is set."""
        self.is_open = is_open = threading.Event()

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self):
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                is_open.wait()
                time.sleep(SLOW_SECONDS)
                self.send_response(422 if PERSON.encode() in body else 200)
                self.send_header("Content-Length", "0")
                self.end_headers()

            def log_message(self, *_):
                """A request is not worth a line."""

        server = self.enterContext(ThreadingHTTPServer(("127.0.0.1", 8083), Handler))
        threading.Thread(target=server.serve_forever).start()
        self.addCleanup(server.shutdown)
        self.addCleanup(is_open.set)

    def test_nothing_has_the_person_afterwards(self):
        (self.directory / ".pyramid").symlink_to(os.environ["DATA_DIR"])
        (self.directory / "manifests.yaml").write_text(manifests())
        db = self.enterContext(psycopg.connect(os.environ["DATABASE_URL"], autocommit=True))
        db.execute(self.pyramid("sql", "postgresql"))
        db.execute("""CREATE TABLE customers (id text); CREATE TABLE crm (customer text, body text);
                      CREATE TABLE crm_position AS SELECT NULL::text AS position""")
        self.start_endpoint()
        dev = self.start_dev("-f", "manifests.yaml", "--recovery-window=3s", "--chunk-url-lifetime=3s",
                             "--outbox=orders", f"--outbox-url={os.environ['DATABASE_URL']}")
        self.start_python(RECIPES / "relay.py")
        consumer = self.start_python("-c", CONSUMER)

        for customer in [PERSON, OTHER]:
            db.execute("INSERT INTO customers VALUES (%s)", [customer])
            for cents in [100, 9000]:
                db.execute("SELECT pyramid_publish('orders', key => %s, value => %s)", [customer, json.dumps({"name": customer, "cents": cents})])
        self.until("the consumer has all orders", lambda: db.execute("SELECT count(*) FROM crm").fetchone() == (4,))
        self.pyramid("stream", "seal", "orders", "--wait")
        consumer.kill()
        consumer.wait()

        # The relay of the recipes expects an amount in every event.
        db.execute(block("sql", "pyramid_publish").replace('"deleted":true', '"deleted":true,"cents":0'))
        self.until("the deletion is sent", lambda: "deleted" in self.shell(block("sh", "--last 1")).stdout)
        db.execute("SELECT pyramid_publish('invoices', key => %s, value => 'of another stream')", [PERSON])
        delete, count, _ = block("sql", "DELETE FROM pyramid_outbox").split(";")
        self.until("the rows are archived and deleted", lambda: db.execute(delete) and db.execute(count).fetchone() == (0,))
        self.assertEqual(db.execute("DELETE FROM pyramid_outbox WHERE stream = 'invoices'").rowcount, 1)
        erase = block("sh", "--key customer-4711 --reason").strip() + " --yes --output json"
        refused = self.shell(f"{erase} --timeout 0s", code=1)
        self.assertRegex(refused.stderr, "nothing was erased: subscription crm .*subscription hook")

        # The endpoint's records are parked only after the command has counted them.
        erasing = self.start("sh", "-c", f"{erase} --timeout {DEADLINE_SECONDS}s", stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        self.until("the command waits", lambda: "waiting, because" in (erasing.stderr.readline() or self.fail("it has ended")))
        self.is_open.set()
        self.start_python("-c", CONSUMER)
        printed, notices = erasing.communicate()
        self.assertEqual(erasing.returncode, 0, notices)
        counts = dict(zip(STREAMS, [3, 2, 1]))
        self.assertEqual({it["stream"]: it["matching_records"] for it in map(json.loads, printed.splitlines())}, counts)
        db.execute("SELECT pyramid_publish('orders', key => %s, value => %s)", [OTHER, json.dumps({"cents": 1})])
        self.until("the outbox continues", lambda: db.execute("SELECT count(*) FROM crm").fetchone() == (3,))

        def receipts():
            found = [json.loads(it) for it in self.shell(block("sh", "stream erasures").strip() + " --output json").stdout.splitlines()]
            return all(it["completed_time_ms"] for it in found) and found

        self.poll_seconds = 0.5
        complete = self.until("the erasures are complete", receipts)
        self.assertEqual({it["stream"]: it["erased_records"] for it in complete}, counts)
        self.assertTrue(all(it["requester"] for it in complete), complete)
        for table in ["customers", "pyramid_outbox", "crm"]:
            rows = str(db.execute(f"SELECT * FROM {table}").fetchall())
            self.assertEqual((PERSON in rows, OTHER in rows), (False, True), table)
        kept = [[it.get("key") for it in self.records(stream) if not it.get("erased")] for stream in STREAMS]
        self.assertEqual(kept, [[OTHER] * 3, [], [OTHER]])
        # Nothing may be cleaned up after the completion.
        dev.kill()
        dev.wait()

    def shell(self, script, code=0):
        result = self.run_command("sh", "-ec", script)
        self.assertEqual(result.returncode, code, result)
        return result
