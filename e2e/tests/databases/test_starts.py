"""A consumer is exact, or halts before it applies a wrong record. Each test follows the printed command."""

import base64
import json
import os
import re
import shlex
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from subprocess import PIPE

import psycopg
from psycopg import errors

from fixtures import CHANGE_GUIDE, COPIED_SCRIPTS, PostgreSQL, SQLiteDatabase, TestCase, code_blocks, is_listening, positions_of
from harness import ROOT, ticket
from roles import RELEASED_SQL, as_role

TABLES = "CREATE TABLE invoices (n integer); CREATE TABLE mails (n integer)"
[REPLAY] = (it.replace("shop/", "") for it in code_blocks(CHANGE_GUIDE, "Replay a stream"))
COPIED_REPLAY = (COPIED_SCRIPTS / "replay.sql").read_text().replace("shop/", "")
RENAME = code_blocks(CHANGE_GUIDE, "Rename a subscription")[0].replace("shop/", "")


class Server(ThreadingHTTPServer):
    request_queue_size = 128

    def handle_error(self, *_):
        """A pusher that stops closes its connections."""


class Consumer(TestCase):
    """Runs `pyramid dev` with a handler that stores the number of each record in the tables of its path."""

    deadline_seconds = 90
    mode = "Broadcast"
    shards = 1

    def setUp(self):
        super().setUp()
        self.db = self.create_database()
        self.tables = {"/": ["invoices"], "/mail": ["mails"]}
        self.is_ready = True
        self.appended = 0
        self.process = None
        test = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self):
                push = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                try:
                    status, text = test.handle(push, self.headers["Pyramid-Ticket"], test.tables[self.path]) if test.is_ready else (503, "")
                except psycopg.Error as error:
                    status, text = 500, str(error)
                self.send_response(status)
                self.send_header("Content-Length", str(len(text.encode())))
                self.end_headers()
                self.wfile.write(text.encode())

            def log_message(self, *_):
                pass

        server = self.enterContext(Server(("127.0.0.1", 8081), Handler))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.addCleanup(server.shutdown)

    def create_database(self):
        db = PostgreSQL(self).create_database()
        db.migrate()
        db.query(TABLES)
        return db

    def handle(self, push, ticket, tables):
        with self.db.connect(autocommit=False) as db:
            if db.execute("SELECT pyramid_begin(%s)", [ticket]).fetchone()[0]:
                numbers = [json.loads(it["value"])["n"] for it in push["records"]]
                for table in tables * bool(numbers):
                    db.execute(f"INSERT INTO {table} SELECT unnest(%s::integer[])", [numbers])
            return 200, db.execute("SELECT pyramid_finish()").fetchone()[0]

    def subscription(self, name="billing", stream="orders", path="/", **spec):
        spec |= {"streams": [{"name": stream}], "target": {"protocol": "HTTP", "port": 8081, "path": path},
                 "delivery": {"mode": self.mode, "shards": self.shards}}
        return json.dumps({"apiVersion": "pyramid.dev/v1", "kind": "Subscription", "metadata": {"name": name}, "spec": spec})

    def subscription_of(self, name, *streams):
        manifest = json.loads(self.subscription(name))
        manifest["spec"]["streams"] = [{"name": it} for it in streams]
        return json.dumps(manifest)

    def deploy(self, *manifests):
        """Replaces the pusher, as a rollout does."""
        self.stop()
        (self.directory / "app.yaml").write_text("\n---\n".join(manifests or [self.subscription()]))
        self.process = self.start_dev("-f", "app.yaml")

    def stop(self):
        if self.process:
            self.process.terminate()
            self.process.wait()

    def append(self, count, stream="orders"):
        lines = "".join(json.dumps({"n": n}) + "\n" for n in range(self.appended, self.appended + count))
        self.pyramid("stream", "append", stream, "--key-field=n", input=lines)
        self.appended += count

    def start_with(self, count):
        self.deploy()
        self.append(count)
        self.assert_applied(range(count))

    def numbers(self, table="invoices"):
        return [n for (n,) in self.db.query(f"SELECT n FROM {table} ORDER BY n")]

    def rows(self, name):
        status = self.run_command("pyramid", "sub", "status", name, "--output=json").stdout
        return json.loads(status)["streams"] if status else []

    def assert_applied(self, expected, name="billing", table="invoices"):
        """Waits until every shard is at the end of its stream, and compares the table."""
        expected = sorted(expected)
        self.until(f"{table} has {len(expected)} rows", lambda: len(self.numbers(table)) >= len(expected))

        def has_caught_up():
            rows = self.rows(name)
            return len(rows) == self.shards and all(it["state"] == "WAITING" and it["lag_records"] == 0 for it in rows)

        self.until(f"{name} has caught up", has_caught_up)
        self.assertEqual(self.numbers(table), expected)

    def wait_halted(self, state, text="", name="billing"):
        """Waits until all shards have the state, and returns the commands in a message."""
        def message():
            rows = self.rows(name)
            is_halted = len(rows) == self.shards and all(it["state"] == state and text in it["message"] for it in rows)
            return is_halted and rows[0]["message"]

        return re.findall("`(.+?)`", self.until(f"{name} is {state} with {text!r}", message))

    def follow(self, command):
        if command.startswith("SELECT"):
            return self.db.run_script(command)
        return self.pyramid(*shlex.split(command)[1:], "--reason=repaired", "--yes")

    def wake(self):
        """Makes the pusher check its positions now, instead of at its next turn."""
        self.deploy((self.directory / "app.yaml").read_text())

    def trim(self, offset):
        self.pyramid("stream", "trim", "orders", str(offset), "--yes")

    def export_with_a_backlog(self):
        """Exports the offsets 20 to 120, of which the consumer has applied those up to 100, at different positions."""
        self.start_with(97)
        for _ in range(3):
            self.append(1)
        self.assert_applied(range(100))
        self.trim(20)
        self.pyramid("sub", "pause", "billing")
        self.until("delivery is paused", lambda: {it["state"] for it in self.rows("billing")} == {"PAUSED"})
        self.is_ready = False
        self.append(20)
        (self.directory / "orders.jsonl").write_text(self.pyramid("export", "orders"))

    def restore_stream(self, stream):
        self.until(f"{stream} is created", lambda: self.run_command("pyramid", "stream", "create", stream).returncode == 0)
        self.pyramid("stream", "append", stream, "--import", "--file=orders.jsonl", "--producer=restore")

    def switch_to_restored_stream(self):
        self.export_with_a_backlog()
        self.restore_stream("restored")
        self.deploy(self.subscription(stream="restored"))
        self.is_ready = True
        self.pyramid("sub", "resume", "billing")
        commands = self.wait_halted("HALTED_AMBIGUOUS_START", "billing:orders")
        self.assertEqual(self.numbers(), list(range(100)))
        return commands


class AnyHandler:
    """The events that need no ticket."""

    def test_stream_that_is_restored_under_its_name(self):
        self.export_with_a_backlog()
        self.pyramid("stream", "remove", "orders", "--yes")
        self.restore_stream("orders")
        self.is_ready = True
        self.pyramid("sub", "resume", "billing")
        [move] = self.wait_halted("HALTED_STREAM_RECREATED", "it is a copy")
        # Before the import, the status has advised the start of the stream.
        self.pyramid("sub", "pause", "billing")
        self.follow(re.sub(r"(--to \d+:\d+):\d+", r"\1:0", move))
        self.pyramid("sub", "resume", "billing")
        self.wait_halted("HALTED_STREAM_RECREATED", "has already applied")
        self.follow(move)
        self.assert_applied(range(120))

    def test_move_that_stays_does_not_move_a_restored_backup(self):
        self.start_with(40)
        self.is_ready = False
        self.append(60)
        self.trim(60)
        self.stop()
        backup = self.dump()
        self.is_ready = True
        self.deploy()
        [move] = self.wait_halted("HALTED_TRIMMED", "--through" if self.shards > 1 else "")
        self.pyramid("sub", "pause", "billing")
        self.follow(move)
        self.pyramid("sub", "resume", "billing")
        self.assert_applied([*range(40), *range(60, 100)])
        self.assertIn("left over", self.pyramid("sub", "status", "billing"))

        # The pusher keeps running the first time, and is replaced the second time.
        for is_replaced in [False, True]:
            self.pyramid("sub", "pause", "billing")
            self.until("delivery is paused", lambda: {it["state"] for it in self.rows("billing")} == {"PAUSED"})
            self.restore(backup)
            if is_replaced:
                self.wake()
            self.pyramid("sub", "resume", "billing")
            [move] = self.wait_halted("HALTED_TRIMMED", "a move applies only once")
            self.assertEqual(self.numbers(), list(range(40)))
        self.follow(move)
        self.assert_applied([*range(40), *range(60, 100)])

    def test_emptied_database_halts_on_a_trim_only_if_it_is_the_only_one(self):
        self.start_with(100)
        self.trim(60)

        def is_halted_after_emptying():
            self.stop()
            self.db.run_script("DELETE FROM invoices; DELETE FROM pyramid_positions")
            self.deploy()
            final = {"WAITING"}, {"HALTED_TRIMMED"}
            self.until("delivery has ended", lambda: len(rows := self.rows("billing")) == self.shards and {it["state"] for it in rows} in final)
            return not self.numbers()

        if self.mode == "Exclusive":
            # The Writer records the positions every few seconds.
            self.until("the emptied database halts", is_halted_after_emptying)
            self.follow(*self.wait_halted("HALTED_TRIMMED"))
        else:
            self.assertFalse(is_halted_after_emptying())
        self.assert_applied(range(60, 100))

    def dump(self):
        return self.db.dump()

    def restore(self, backup):
        self.db.run_script(backup)


class Events(AnyHandler):
    def test_renamed_subscription(self):
        self.start_with(100)
        self.deploy(self.subscription("invoicing"))
        self.append(10)
        rename, _ = self.wait_halted("HALTED_AMBIGUOUS_START", "billing:orders", "invoicing")
        self.assertEqual(self.numbers(), list(range(100)))
        self.follow(rename)
        self.assert_applied(range(110), "invoicing")

    def test_second_subscription_of_the_same_handler(self):
        self.start_with(100)
        self.deploy(self.subscription("again"))
        _, start = self.wait_halted("HALTED_AMBIGUOUS_START", name="again")
        self.follow(start)
        self.assert_applied([*range(100)] * 2, "again")

    def test_stream_that_is_restored_under_a_new_name(self):
        rename, _ = self.switch_to_restored_stream()
        self.follow(rename)
        self.assert_applied(range(120))
        self.assertNotRegex(self.logged(), "stream halted: .*it is a copy of the old stream")

    def test_restored_stream_that_is_wanted_again(self):
        _, start = self.switch_to_restored_stream()
        self.follow(start)
        self.assert_applied([*range(100), *range(20, 120)])

    def test_replay_of_a_trimmed_stream(self):
        self.start_with(100)
        self.trim(60)
        for script in [REPLAY, COPIED_REPLAY]:
            self.db.run_script(script)
            self.wake()
            [move] = self.wait_halted("HALTED_TRIMMED")
            self.assertEqual(self.numbers(), [])
            self.follow(move)
            self.assert_applied(range(60, 100))

    def test_ordinary_events_cause_no_halt(self):
        def rollout():
            self.deploy()

        def restore():
            self.stop()
            self.db.run_script(backup)
            self.deploy()

        def run(script):
            return lambda: (self.db.run_script(script), self.wake())

        def upgrade():
            """Keeps the rows, in the tables of revision 1."""
            self.stop()
            positions = ", ".join(map(repr, positions_of(self.db).items()))
            self.db.run_script(f"""
                CREATE SCHEMA kept; ALTER TABLE invoices SET SCHEMA kept; DROP SCHEMA public CASCADE; CREATE SCHEMA public;
                {RELEASED_SQL} INSERT INTO pyramid_positions VALUES {positions}; {TABLES}; INSERT INTO invoices TABLE kept.invoices""")
            self.db.migrate()
            self.deploy()

        self.start_with(20)
        backup = self.db.dump()
        for event in [rollout, restore, run(REPLAY), run(COPIED_REPLAY), run("TRUNCATE invoices, pyramid_positions"),
                      run("BEGIN; DELETE FROM pyramid_positions; DELETE FROM invoices; COMMIT"), upgrade]:
            event()
            self.append(10)
            self.assert_applied(range(self.appended))
        self.assertEqual(self.db.value("SELECT count(handler) > 0 FROM pyramid_positions"), True)

        # Each of these starts after a trim, beside the position of `billing`.
        self.trim(60)
        self.deploy(self.subscription("mailer", path="/mail"))
        self.assert_applied(range(60, 90), "mailer", "mails")
        # `pyramid dev` refuses two subscriptions with one target, which a Pod may have.
        self.pyramid("sub", "apply", "sibling", "--stream=orders", "--attach=pusher", f"--shards={self.shards}")
        self.start("pyramid-pusher", "--writer=127.0.0.1:7400", "--tls=.pyramid/tls/pusher", f"--store-dir={self.directory}/.pyramid/objects",
                   "--subscriptions=billing=http://127.0.0.1:8081/,sibling=http://127.0.0.1:8081/",
                   "--local-listen=127.0.0.1:0", "--ops-listen=127.0.0.1:0")
        self.assert_applied([*range(90), *range(60, 90)], "sibling")
        self.assertNotIn("stream halted", self.logged())


class Broadcast(Events, Consumer):
    pass


class Exclusive(Events, Consumer):
    mode = "Exclusive"


class BroadcastWithShards(Events, Consumer):
    shards = 4


class ExclusiveWithShards(Events, Consumer):
    mode = "Exclusive"
    shards = 4


class WithoutTicket(AnyHandler, Consumer):
    mode = "Exclusive"
    shards = 4

    def create_database(self):
        db = SQLiteDatabase(self.directory / "consumer.db")
        db.migrate()
        db.run_script(TABLES)
        return db

    def handle(self, push, _ticket, tables):
        with self.db.connect() as db:
            db.execute("BEGIN IMMEDIATE")
            [stored] = db.execute("SELECT max(position) FROM pyramid_positions WHERE name = :cursor", push).fetchone()
            if stored != push["base"]:
                return 409, json.dumps({"position": stored})
            db.executemany(f"INSERT INTO {tables[0]} VALUES (:n)", [json.loads(it["value"]) for it in push["records"]])
            db.executemany("REPLACE INTO pyramid_positions VALUES (?, ?)", push["positions"].items())
            db.execute("COMMIT")
            return 200, json.dumps({"position": push["next"]})

    def dump(self):
        with self.db.connect() as db:
            return "\n".join(db.iterdump())

    def restore(self, backup):
        self.db.run_script(f"DROP TABLE invoices; DROP TABLE mails; DROP TABLE pyramid_positions; {backup}")

    def test_stream_that_is_restored_under_a_new_name(self):
        self.switch_to_restored_stream()
        self.stop()
        self.rename(self.db, "billing:orders", "billing:restored")
        self.wake()
        self.assert_applied(range(120))

        # The renamed rows do not hold up a replay.
        self.stop()
        self.db.run_script(code_blocks(CHANGE_GUIDE, "Without PostgreSQL")[0].replace("shop/billing:shop/orders", "billing:restored"))
        self.wake()
        self.assert_applied(range(20, 120))


class UnderTraffic(Consumer):
    def recover(self):
        self.pyramid("drain")
        self.pyramid("drain", "--undo")
        self.process.kill()
        self.process.wait()
        (self.directory / ".pyramid/identity").unlink()
        for name in ["wal", "checkpoint"]:
            shutil.rmtree(self.directory / ".pyramid" / name, ignore_errors=True)
        self.pyramid("recover", "--take-over", "--allow-loss", "--segment-bytes=16MiB")

    def test_replays_and_a_rename_in_a_recovered_stream_with_more_and_more_shards(self):
        def produce():
            while not is_done.is_set():
                self.append(25)

        self.start_with(100)
        self.recover()
        self.tables["/new"] = ["invoices"]
        self.deploy(self.subscription(), self.subscription("invoicing", path="/new", state="Paused"))
        is_done = threading.Event()
        with ThreadPoolExecutor(1) as threads:
            producing = threads.submit(produce)
            try:
                for self.shards in [1, 2, 4, 8]:
                    for name in ["billing", "invoicing"]:
                        self.pyramid("sub", "scale", name, f"--shards={self.shards}", "--yes")
                    for script in [REPLAY, COPIED_REPLAY]:
                        self.db.run_script(script)
                        self.until("the replay is under way", self.numbers)
                self.db.run_script(RENAME)
                self.pyramid("sub", "resume", "invoicing")
                renamed_at = len(self.numbers())
                self.until("the new name delivers", lambda: len(self.numbers()) > renamed_at)
            finally:
                is_done.set()
            producing.result()
        self.assert_applied(range(self.appended), "invoicing")
        self.assertNotIn("stream halted", self.logged())

    def test_replay_with_latest_returns_to_the_first_start(self):
        self.deploy(self.subscription("mailer", path="/mail"))
        self.append(10)
        self.deploy(self.subscription(startFrom={"position": "Latest"}))
        self.until("the consumer has started", lambda: "billing:orders" in positions_of(self.db))
        self.append(10)
        self.assert_applied(range(10, 20))
        self.db.run_script(REPLAY)
        self.append(1)
        self.assert_applied(range(10, 21))

    def test_wait_covers_a_replay(self):
        self.start_with(100)
        self.db.run_script(REPLAY)
        self.pyramid("sub", "wait", "billing")
        self.assertEqual(self.numbers(), list(range(100)))
        self.db.run_script(REPLAY)
        self.append(1)
        self.pyramid("sub", "wait", "billing")
        self.assertEqual(self.numbers(), list(range(101)))

    def test_rebuild_without_downtime(self):
        manifest, wait, switch, clean_up = code_blocks(CHANGE_GUIDE, "Rebuild without downtime")
        self.db.query("""ALTER TABLE invoices RENAME TO invoices_v1; CREATE VIEW invoices AS TABLE invoices_v1;
                         CREATE TABLE invoices_v2 (n integer); CREATE TABLE own_mails (n integer)""")
        self.tables = {"/": ["invoices_v1", "own_mails"], "/v2": ["invoices_v2", "own_mails"], "/mail": ["mails"]}
        mailer = self.subscription("mailer", path="/mail")
        self.deploy(self.subscription(), mailer)
        self.append(100)
        self.assert_applied(range(100))

        self.deploy(self.subscription(), mailer, manifest)
        self.assertEqual(len(self.numbers()), 100)
        self.run_command("sh", "-ec", wait, check=True)
        self.db.run_script(switch)
        self.assertEqual(self.numbers(), list(range(100)))
        self.assert_applied(range(100), "mailer", "mails")
        self.assertEqual(len(self.numbers("own_mails")), 200)

        self.deploy(mailer, manifest)
        self.db.run_script(clean_up.replace("shop/", ""))
        self.append(1)
        self.assert_applied(range(101), "billing-v2")
        self.assertEqual(set(positions_of(self.db)), {"billing-v2:orders", "mailer:orders"})
        self.assertNotIn("stream halted", self.logged())


class Copies(Consumer):
    def switch_to_copy(self):
        (self.directory / "orders.jsonl").write_text(self.pyramid("export", "orders"))
        self.restore_stream("restored")
        self.deploy(self.subscription(stream="restored"))
        rename, _ = self.wait_halted("HALTED_AMBIGUOUS_START")
        self.follow(rename)

    def test_position_from_before_a_loss_is_not_translated(self):
        data = self.directory / ".pyramid"
        self.start_with(80)
        self.pyramid("drain")
        shutil.copytree(data / "objects", self.directory / "archived")
        self.pyramid("drain", "--undo")
        self.append(20)
        self.assert_applied(range(100))
        self.process.kill()
        self.process.wait()
        (data / "identity").unlink()
        for name in ["wal", "checkpoint", "objects"]:
            shutil.rmtree(data / name, ignore_errors=True)
        shutil.copytree(self.directory / "archived", data / "objects")
        self.pyramid("recover", "--take-over", "--allow-loss", "--segment-bytes=16MiB")
        self.deploy()
        self.append(40)
        self.switch_to_copy()
        self.wait_halted("HALTED_STREAM_RECREATED", "another or an unknown epoch")
        self.assertEqual(self.numbers(), list(range(100)))
        self.db.run_script("SELECT pyramid_replay('billing', 'invoices')")
        self.assert_applied([*range(80), *range(100, 140)])

    def test_replay_of_a_copy_that_lacks_the_first_records(self):
        self.start_with(100)
        self.trim(60)
        self.switch_to_copy()
        self.assert_applied(range(100))
        self.db.run_script("SELECT pyramid_replay('billing', 'invoices')")
        self.wake()
        [move] = self.wait_halted("HALTED_STREAM_RECREATED", "offsets 0 to 60")
        self.assertEqual(self.numbers(), [])
        self.follow(move)
        self.assert_applied(range(60, 100))

    def test_second_copy_of_the_same_export(self):
        self.start_with(100)
        self.switch_to_copy()
        self.append(1, "restored")
        self.assert_applied(range(101))
        self.restore_stream("second")
        self.deploy(self.subscription(stream="second"))
        rename, _ = self.wait_halted("HALTED_AMBIGUOUS_START", "billing:restored")
        self.follow(rename)
        [move] = self.wait_halted("HALTED_STREAM_RECREATED", "replace OFFSET")
        self.follow(move.replace("OFFSET", "100"))
        self.assert_applied(range(101))

    def test_copy_beside_its_source_is_not_offered_a_rename(self):
        def message():
            return next((it["message"] for it in self.rows("billing") if it["state"] == "HALTED_AMBIGUOUS_START"), None)

        self.start_with(10)
        (self.directory / "orders.jsonl").write_text(self.pyramid("export", "orders"))
        self.restore_stream("restored")
        self.deploy(self.subscription_of("billing", "orders", "restored"))
        [start] = re.findall("`(.+?)`", self.until("the copy halts", message))
        self.follow(start)
        self.until("both streams are applied", lambda: self.numbers() == sorted([*range(10)] * 2))


class Overlap(Consumer):
    shards = 32

    def test_probes_of_all_streams_share_the_push_slots(self):
        def count_probes(push, ticket, tables):
            nonlocal running, most, probes
            if b"pause_ms" not in base64.b64decode(ticket.split(".")[1]):
                with connections:
                    return handle(push, ticket, tables)
            with changed:
                running += 1
                probes += 1
                most = max(most, running)
                changed.notify_all()
                # A probe stays open for long enough that any excess would show.
                changed.wait_for(lambda: most > 64, timeout=1)
                running -= 1
            return 409, json.dumps({"position": None})

        handle, connections, changed = self.handle, threading.Semaphore(30), threading.Condition()
        running = most = probes = 0
        self.handle = count_probes
        self.deploy(self.subscription_of("billing", "a", "b", "c", "d"))
        self.until("the streams have been probed", lambda: probes >= 256)
        self.assertIn(most, range(2, 65))


class MixedConnections(Consumer):
    def test_first_foreign_response_halts_until_a_retry(self):
        handle, responses = self.handle, []

        def swap_responses(*arguments):
            responses.append(handle(*arguments))
            return responses[0]

        self.start_with(10)
        self.handle = swap_responses
        self.append(10)
        [retry] = self.wait_halted("HALTED_MIXED_CONNECTIONS", "different connections")
        self.handle = handle
        self.append(10)
        self.wait_halted("HALTED_MIXED_CONNECTIONS")
        self.assertEqual(self.numbers(), list(range(20)))
        self.pyramid(*shlex.split(retry)[1:])
        self.assert_applied(range(30))


class NodePool(TestCase):
    def setUp(self):
        super().setUp()
        self.db = PostgreSQL(self).create_database()
        self.db.migrate()
        self.db.query(TABLES)
        modules = os.environ.get("NODE_PATH", f"{ROOT}/.tools/prisma/node_modules")
        environment = self.db.environment(PATH=f"{ROOT}/.tools/nodejs:{os.environ['PATH']}", NODE_PATH=modules)
        node = self.start("node", ROOT / "e2e/tests/databases/pool_query.cjs", "8081", env=environment)
        self.wait_started(node, lambda: is_listening(8081, "127.0.0.1"))

    def test_test_app_names_the_mistake(self):
        test_app = self.start("pyramid", "test-app", "http://127.0.0.1:8081/", '--record={"n":{i}}', "--output=json", stdout=PIPE)
        rule = next(it for it in map(json.loads, test_app.stdout) if it["check"] == "A push stays on one connection")
        self.assertEqual(rule["state"], "failed", self.logged()[-3000:])
        self.assertIn("pool.query", rule["fix"])

    def test_pusher_halts_before_it_splits(self):
        self.start_dev("--subscribe=billing:orders=http://127.0.0.1:8081/")
        self.until("the consumer has started", lambda: positions_of(self.db))
        self.pyramid("sub", "scale", "billing", "--shards=32", "--yes")
        self.until("delivery halts", lambda: "HALTED_MIXED_CONNECTIONS" in self.run_command("pyramid", "sub", "status", "billing").stdout)
        self.assertEqual(list(positions_of(self.db)), ["billing:orders"])


class Functions(TestCase):
    """The tickets without checks are those of the released pusher."""

    POSITIONS = {"s:a": "6:0:9007199254740002", "s:a#0/2": "7:0:5", "s:a#1/2": "7:0:16", "s:ab": "8:0:1", "st:a": "7:0:2"}

    def setUp(self):
        super().setUp()
        self.db = PostgreSQL(self).create_database()
        self.db.migrate()
        self.db.query("""CREATE TABLE customers (id integer PRIMARY KEY); CREATE TABLE invoices (id integer REFERENCES customers);
                         INSERT INTO customers VALUES (1); INSERT INTO invoices VALUES (1)""")
        self.db.query("INSERT INTO pyramid_positions VALUES " + ", ".join(map(repr, self.POSITIONS.items())))

    def start_at(self, cursor, position, db=None, **checks):
        text = ticket(cursor, None, {cursor: position})
        if checks:
            push = json.loads(base64.b64decode(text.split(".")[1])) | {"checks": checks}
            text = "2." + base64.b64encode(json.dumps(push).encode()).decode()
        with (db or self.db).connect(autocommit=False) as connection:
            connection.execute("SELECT pyramid_begin(%s)", [text])
            return connection.execute("SELECT pyramid_finish()").fetchone()[0]

    def test_first_push_beside_other_rows(self):
        copy, trimmed_copy = ({"first_offset": 0, "sources": {"5": first}} for first in [0, 60])
        for rows, proposed, checks, outcome in [
            # A replay of a copy.
            ([("n:a#start", "9:0:40", "h", "5:0:0")], "9:0:0", trimmed_copy, "stored 5:0:0"),
            ([("n:a#start", "9:0:40", "h", "5:0:60")], "9:0:0", trimmed_copy, "accepted 9:0:0"),
            ([("n:a#start", "5:0:99", None, None)], "9:0:0", trimmed_copy, "stored 5:0:0"),
            ([("n:a#start", "9:0:40", "h", "5:0:70")], "9:0:40", {"sources": {"5": 60}}, "stored 5:0:70"),
            # A replay after a recovery, with Latest and with Earliest.
            ([("n:a#start", "9:1:40", "h", "9:0:20")], "9:1:60", {}, "stored 9:0:20"),
            ([("n:a#start", "9:1:40", "h", "9:0:20")], "9:1:20", {"first_offset": 20}, "accepted 9:1:20"),
            # A replay, and then another stream or another name.
            ([("n:old#start", "5:0:99", "h", "5:0:0")], "9:0:0", copy, "accepted 9:0:0"),
            ([("n:old#start", "5:0:99", None, None)], "9:0:0", copy, "accepted 9:0:0"),
            ([("n:old#start", "5:0:99", "h", "5:0:0")], "9:0:0", trimmed_copy, "elsewhere 5 n:old"),
            ([("o:a#start", "9:0:99", "h", "9:0:0")], "9:0:0", {"first_offset": 0}, "accepted 9:0:0"),
            ([("n:a#start", "renamed", None, None)], "9:0:0", {"first_offset": 0}, "stored renamed"),
            ([("n:a#start", "new", None, None), ("n:old", "5:0:99", "h", None)], "9:0:0", trimmed_copy, "accepted 9:0:0"),
            # A name that was given up earlier, also with shards.
            ([("b:a", "9:0:40", "h", None), ("i:a", "9:0:100", "h", None)], "9:0:0", {}, "elsewhere 9 i:a"),
            ([("b:a", "9:0:9007199254740002", "h", None), ("b:a#0/2", "9:0:40", "h", None), ("i:a", "9:0:100", "h", None)],
             "9:0:0", {}, "elsewhere 9 i:a"),
            # A second copy of the stream in which the database has started.
            ([("n:first", "8:0:100", "h", "5:0:0")], "9:0:0", copy, "elsewhere 8 n:first"),
            ([("n:other", "8:0:100", "h", "8:0:0")], "9:0:0", copy, "accepted 9:0:0"),
            # A replay with Latest, whose start is in an unrelated stream.
            ([("n:a#start", "9:0:40", "h", "4:0:7")], "9:0:40", {}, "stored 4:0:7"),
            # A rename after an upgrade, since which only the stream `b` has had a record.
            ([("o:a", "9:0:50", None, None), ("o:b", "4:0:51", "h", None)], "9:0:0", {}, "elsewhere 9 o:a"),
            ([("o:a", "9:0:50", None, None), ("o:b", "4:0:51", "other", None)], "9:0:0", {}, "accepted 9:0:0"),
        ]:
            self.db.query("DELETE FROM pyramid_positions")
            for row in rows:
                self.db.query("INSERT INTO pyramid_positions (name, position, handler, start) VALUES (%s, %s, %s, %s)", row)
            self.assertEqual(self.start_at("n:a", proposed, handler="h", **checks), f"pyramid 2 {outcome}", rows)

    def test_replay_returns_to_the_first_start_of_the_same_stream(self):
        self.db.server.admin.query("CREATE ROLE pod LOGIN")
        self.db.query("GRANT SELECT, INSERT, UPDATE ON pyramid_positions TO pod")
        pod = as_role(self.db, "pod")
        self.start_at("n:a", "7:0:20", pod)
        for proposed, outcome in [("7:1:60", "stored 7:1:20"), ("7:1:20", "accepted 7:1:20"), ("7:2:15", "accepted 7:2:15"), ("8:0:60", "accepted 8:0:60")]:
            self.db.query("SELECT pyramid_replay('n'), pyramid_replay('n:a', 'customers', 'invoices')")
            self.assertEqual(self.start_at("n:a", proposed, pod), f"pyramid 2 {outcome}")
            self.assertEqual(positions_of(self.db), self.POSITIONS | {"n:a": outcome.split()[1]})
        self.assertEqual(self.db.query("TABLE customers"), [])

    def test_replay_with_latest_needs_the_first_start(self):
        replay, refused = "SELECT pyramid_replay('n:a');", "elsewhere 9 n:a#start"
        for script, proposed, checks, outcome in [
            (replay, "9:0:100", {}, refused),
            (replay + "SELECT pyramid_start('n:a')", "9:0:100", {}, "accepted 9:0:100"),
            (replay, "9:0:0", {"first_offset": 0}, "accepted 9:0:0"),
            # The Writer knows the start of an Exclusive subscription.
            (replay, "9:0:20", {}, "accepted 9:0:20"),
            (COPIED_REPLAY.replace("billing:orders", "n:a"), "9:0:100", {}, "accepted 9:0:100"),
        ]:
            self.db.query("DELETE FROM pyramid_positions; INSERT INTO pyramid_positions VALUES ('n:a', '9:0:100')")
            self.db.run_script(script)
            self.assertEqual(self.start_at("n:a", proposed, handler="h", **checks), f"pyramid 2 {outcome}", script)

    def test_only_a_delete_under_the_lock_leaves_a_start(self):
        self.db.run_script(COPIED_REPLAY.replace("billing:orders", "s:a"))
        self.assertEqual(positions_of(self.db), {"s:a#start": "7:0:5", "s:ab": "8:0:1", "st:a": "7:0:2"})
        self.db.query("DELETE FROM pyramid_positions")
        self.assertEqual(positions_of(self.db), {})

    def test_rename_keeps_the_former_names_through_a_replay(self):
        def former_names(name):
            return self.db.value("SELECT former_names FROM pyramid_positions WHERE name = %s", [name])

        self.db.query("SELECT pyramid_rename('s', 't')")
        renamed = {"t" + name[1:]: position for name, position in self.POSITIONS.items() if name.startswith("s:")}
        retired = dict.fromkeys(self.POSITIONS, "renamed") | {"st:a": "7:0:2"}
        self.assertEqual(positions_of(self.db), renamed | retired)
        self.db.query("SELECT pyramid_replay('t:a'), pyramid_rename('t:a', 'u:b')")
        self.assertEqual([self.start_at(it, "7:0:0") for it in ["t:a", "u:b"]], ["pyramid 2 stored renamed", "pyramid 2 accepted 7:0:0"])
        self.assertEqual(former_names("u:b"), ["s:a", "t:a"])
        self.db.query("SELECT pyramid_rename('u:b', 's:a')")
        self.assertEqual(former_names("s:a"), ["t:a", "u:b"])

    def test_wrong_call_changes_nothing(self):
        for call, error in [
            ("pyramid_replay('typo', 'invoices')", "typo has no position.*positions of s:a, s:ab, st:a"),
            ("pyramid_replay('s:a#0/2', 'invoices')", "without a shard"),
            ("pyramid_replay(NULL)", "but got NULL"),
            ("pyramid_replay('s', 'invoices', NULL)", "one of your own tables"),
            ("pyramid_replay('s', 'pyramid_positions')", "one of your own tables"),
            ("pyramid_replay('s', 'customers')", "foreign key"),
            ("pyramid_rename('typo', 'new')", "typo has no position"),
            ("pyramid_rename('s', 'st')", "st already has a position"),
            ("pyramid_rename('s', 's')", "must differ"),
            ("pyramid_rename('s', 't:a')", "both or neither"),
            ("pyramid_start('s:a')", "has already started"),
        ]:
            self.assertRaisesRegex(psycopg.DatabaseError, error, self.db.query, f"SELECT {call}")
        self.assertRaisesRegex(errors.InvalidTransactionState, "READ COMMITTED", self.db.query,
                               "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT pyramid_replay('s')")
        self.assertEqual((positions_of(self.db), self.db.query("TABLE invoices")), (self.POSITIONS, [(1,)]))
