"""Follows docs/guides/erase-records.md. `e2e/tests/process/erasure.rs` then searches the data directory."""

import json
import os
import re
import subprocess
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psycopg

from harness import RECIPES, ROOT, TestCase

GUIDE = (ROOT / "docs/guides/erase-records.md").read_text().replace(" --service-account privacy", "")
STREAMS = ["orders", "mailer-parked", "large-orders"]
# The search knows these markers. The first is in the records of the guide's customer, and the second is a personal key.
PERSON, PERSONAL_KEY, OTHER = "marker-00004711", "marker-00000099", "marker-00000017"
CUSTOMER = "customer-4711"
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
            if not record["value"]:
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
    return found


def manifests():
    def subscription(port, **spec):
        return {"streams": [{"name": "orders"}], "target": {"protocol": "HTTP", "port": port}} | spec

    mailer = subscription(8083, delivery={"guarantee": "AtLeastOnce", "mode": "Exclusive"}, onReject={"parkTo": {"name": "mailer-parked"}})
    parked = subscription(8083, delivery=mailer["delivery"], streams=[{"name": "mailer-parked"}], state="Paused")
    specs = {"relay": subscription(8081), "crm": subscription(8082), "mailer": mailer, "mailer-parked": parked}
    items = [{"kind": "Stream", "metadata": {"name": name}} for name in STREAMS]
    items += [{"kind": "Subscription", "metadata": {"name": name}, "spec": spec} for name, spec in specs.items()]
    return "\n---\n".join(json.dumps({"apiVersion": "pyramid.dev/v1"} | it) for it in items)


class Guide(TestCase):
    def start_endpoint(self):
        """Starts a slow endpoint that rejects all records of the person, until it is fixed. It responds only once `self.is_open` is set."""
        self.is_open = is_open = threading.Event()
        self.is_fixed = is_fixed = threading.Event()
        self.accepted = accepted = []

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self):
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                is_open.wait()
                time.sleep(SLOW_SECONDS)
                is_accepted = self.headers["ce-partitionkey"] != CUSTOMER or is_fixed.is_set()
                accepted.extend([(self.headers["ce-partitionkey"], body)] * is_accepted)
                self.send_response(200 if is_accepted else 422)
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

        for customer, name in [(CUSTOMER, PERSON), (PERSONAL_KEY, PERSONAL_KEY), (OTHER, OTHER)]:
            db.execute("INSERT INTO customers VALUES (%s)", [customer])
            for cents in [100, 9000]:
                db.execute("SELECT pyramid_publish('orders', key => %s, value => %s)", [customer, json.dumps({"name": name, "cents": cents})])
        self.until("the consumer has all orders", lambda: db.execute("SELECT count(*) FROM crm").fetchone() == (6,))
        self.pyramid("stream", "seal", "orders", "--wait")
        # This Broadcast consumer is away during the erasure.
        consumer.kill()
        consumer.wait()
        self.pyramid("sub", "pause", "crm")

        def command(text, key=CUSTOMER):
            return block("sh", text).replace(CUSTOMER, key).strip() + " --yes --output json"

        def delete_at_source(key):
            db.execute(block("sql", "pyramid_publish").replace(CUSTOMER, key))
            self.until("the deletion is sent", lambda: '"value":""' in self.shell(block("sh", "--last 1").replace(CUSTOMER, key)).stdout)

        # The endpoint's records are parked only after the command has erased the originals.
        delete_at_source(CUSTOMER)
        erase = "--key customer-4711 --reason"
        erasing = self.start("sh", "-c", command(erase), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        notices = ""
        while "subscription mailer " not in notices:
            notices += erasing.stderr.readline() or self.fail(f"the command has not waited: {notices}")
        self.is_open.set()
        notices += erasing.communicate()[1]
        self.assertEqual(erasing.returncode, 0, notices)
        self.assertNotRegex(notices, "for copies.*crm")
        self.assertRegex(notices, "warning: subscription crm lacks .*, including a deletion event")
        self.until("the event is parked", lambda: any(it.get("key") == CUSTOMER and not it["value"] for it in self.records("mailer-parked")))
        self.assertIn("subscription mailer has parked a deletion event in mailer-parked", self.shell(command(erase)).stderr)
        self.is_fixed.set()
        self.pyramid("sub", "resume", "mailer-parked")
        self.until("the endpoint gets the event", lambda: (CUSTOMER, b"") in self.accepted)
        self.assertEqual({body for key, body in self.accepted if key == CUSTOMER}, {b""})
        self.until("the warning changes", lambda: re.search("mailer has parked .* has read it there", self.shell(command(erase)).stderr))

        delete_at_source(PERSONAL_KEY)
        self.shell(command(erase, PERSONAL_KEY))
        second_step = command("--include-deletion-events", PERSONAL_KEY)
        self.assertIn("subscription crm", self.shell(second_step, code=1).stderr)
        self.start_python("-c", CONSUMER)
        self.pyramid("sub", "resume", "crm")
        erased = self.until("the events are erased", lambda: (it := self.run_command("sh", "-c", second_step)).returncode == 0 and it)
        self.assertEqual(re.findall(r"subscription (\S+) of orders is Broadcast", erased.stderr), ["crm", "relay"])
        db.execute("SELECT pyramid_publish('orders', key => %s, value => %s)", [OTHER, json.dumps({"cents": 1})])
        self.until("the outbox continues", lambda: db.execute("SELECT count(*) FROM crm").fetchone() == (3,))

        def receipts():
            found = [json.loads(it) for it in self.shell(block("sh", "stream erasures").strip() + " --output json").stdout.splitlines()]
            return all(it["completed_time_ms"] for it in found) and found

        self.poll_seconds = 0.5
        complete = self.until("the erasures are complete", receipts)
        self.assertEqual([complete[0][it] for it in ["stream", "erased_records", "spares_deletion_events"]], ["orders", 2, True])
        self.assertTrue(all(it["requester"] for it in complete), complete)
        for table in ["customers", "pyramid_outbox", "crm"]:
            rows = str(db.execute(f"SELECT * FROM {table}").fetchall())
            self.assertEqual([it in rows for it in [PERSON, PERSONAL_KEY, OTHER]], [False, False, True], table)
        kept = [{(it["key"], it["value"] == "") for it in self.records(stream) if not it.get("erased")} for stream in STREAMS]
        event, order = (CUSTOMER, True), (OTHER, False)
        self.assertEqual(kept, [{event, order}, {event}, {event, order}])
        # Nothing may be cleaned up after the completion.
        dev.kill()
        dev.wait()

    def shell(self, script, code=0):
        result = self.run_command("sh", "-ec", script)
        self.assertEqual(result.returncode, code, result)
        return result
