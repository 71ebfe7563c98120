"""A Writer with the stream `orders`, a database with an outbox, and the pushers that send it."""

import json
import os
import re
import shutil
import sys
from contextlib import contextmanager, suppress

import httpx
import psycopg

from fixtures import HOST, PORTS, PgBouncer, PostgreSQL, TestCase
from harness import RECIPES, ROOT

GUIDE = "".join((ROOT / f"docs/guides/{it}.md").read_text() for it in ["outbox", "maintain-the-outbox", "fix-the-outbox"])
OUTBOX_TABLES = ", ".join(f"pyramid_outbox{it}" for it in ["", "_batches", "_lost", "_queue", "_settings", "_streams"])
TO_CONSUMER = "--subscriptions=totals=http://127.0.0.1:8081/"
CANNOT_SEND = "the outbox cannot send"
COMMAND = "command to copy"
BELOW_BOUND = "rows waited below the bound of the outbox's scans, and are sent late"
OPEN_CALLS = """
    SELECT 1 FROM pg_stat_activity
    WHERE state = 'active' AND query ~ '^SET .*next_batches' AND query_start < %s AND coalesce(wait_event, 'PgSleep') = 'PgSleep'"""
SAMPLE = re.compile(r'(?m)^pyramid_pusher_outbox_(\w+)\{(.+)\} (\S+)$')


def from_guide(text):
    """Returns the guide's only code block, or else its first code span, that has this text."""
    blocks = [it for it in re.findall(r"(?s)```\w+\n(.*?)```", GUIDE) if text in it]
    [found] = blocks or [it for it in re.findall(r"`([^`\n]+)`", GUIDE) if text in it][:1]
    return found


def headers_of(record):
    return {it["name"]: it.get("value", "") for it in record["headers"]}


class Pusher:
    """A pusher for the Writer of `pyramid dev` in the directory `data`. `url` is None if the flags name the database."""

    def __init__(self, test, url, *flags, streams="orders", node=None, writer=f"{HOST}:7400", data=".pyramid", tls=None,
                 log_format="json", **options):
        self.test = test
        self.local_port = next(PORTS)
        self.ops = f"{node.address if node else HOST}:{next(PORTS)}"
        self.log = test.directory / f"pusher-{self.local_port}.log"
        with open(self.log, "w") as log:
            self.process = (node or test).start(
                "pyramid-pusher", f"--writer={writer}", f"--tls={tls or data + '/tls/pusher'}", f"--store-dir={test.directory}/{data}/objects",
                f"--local-listen=127.0.0.1:{self.local_port}", f"--ops-listen={self.ops}", f"--log-format={log_format}",
                *([f"--outbox={streams}"] if streams else []), *([f"--outbox-url={url}"] if url else []), *flags, stderr=log, **options)

    def kill(self):
        self.assert_running()
        self.process.kill()
        self.process.wait()
        # The database finishes the pusher's last call, which may be waiting for a row, and would put that row into a batch.
        with suppress(psycopg.OperationalError):
            killed_at = self.test.server.admin.value("SELECT now()")
            self.test.until("the last call has ended", lambda: not self.test.server.admin.query(OPEN_CALLS, [killed_at]))

    def assert_running(self):
        self.test.assertIsNone(self.process.poll(), f"the pusher has exited\n{self.log.read_text()[-3000:]}")

    def events(self, message):
        """Returns the log lines with this message."""
        self.assert_running()
        complete_lines = self.log.read_text().split("\n")[:-1]
        return [it for it in map(json.loads, complete_lines) if it.get("message") == message]

    def wait_logged(self, message, **fields):
        def matching():
            return [it for it in self.events(message) if fields.items() <= it.items()]

        return self.test.until(f"the pusher logs {message!r} with {fields}", matching)[-1]

    def metrics(self, stream="orders"):
        """Returns the outbox's gauges of a stream by the end of their names. That of `error` is its reason."""
        self.assert_running()
        try:
            text = self.test.api.get(f"http://{self.ops}/metrics").text
        except httpx.ConnectError:
            return {}
        gauges = {}
        for name, labels, value in SAMPLE.findall(text):
            labels = dict(re.findall(r'(\w+)="(.*?)"', labels))
            if labels["stream"] == stream:
                gauges[name] = labels.get("reason", float(value))
        return gauges

    def wait_error(self, reason, stream="orders"):
        """Waits until both the metrics and the log report the reason. Returns the logged error."""
        self.test.until(f"the pusher reports {reason}", lambda: self.metrics(stream).get("error") == reason)
        return self.wait_logged(CANNOT_SEND, reason=reason)["error"]

    def wait_remedy(self, reason, word, stream="orders"):
        """Returns the command with this word that the error with this reason advises."""
        def commands():
            return [it["command"] for it in self.events(COMMAND)
                    if it.get("reason") == reason and it.get("stream", stream) == stream and word in it["command"]]

        self.test.until(f"the pusher reports {reason}", lambda: self.metrics(stream).get("error") == reason)
        return self.test.until(f"the pusher advises {word}", commands)[-1]

    def wait_idle(self, stream="orders"):
        idle = {"unsent_rows": 0, "oldest_unsent_age_seconds": 0, "paused": 0, "lost_transactions": 0, "withheld_rows": 0}
        self.test.until(f"the pusher reports that {stream} is sent", lambda: (gauges := self.metrics(stream)).keys() == idle.keys()
                        and gauges | {"lost_transactions": 0, "withheld_rows": 0} == idle)


class DatabaseTest(TestCase):
    """Has `self.server`, and on it `self.db` with Pyramid's migration."""

    server_settings = {}

    def setUp(self):
        super().setUp()
        self.server = PostgreSQL(self, **self.server_settings)
        self.db = self.create_database("shop")

    def create_database(self, name):
        db = self.server.create_database(name)
        db.migrate()
        return db

    def publish(self, *values, stream="orders", key="customer-17", db=None):
        """Publishes the values in one transaction. Returns their marks."""
        rows = (db or self.db).query("SELECT pyramid_publish(%s, %s, value)::text FROM unnest(%s::text[]) value", [stream, key, list(values)])
        return [mark for (mark,) in rows]

    def cursor_name(self, db=None):
        return (db or self.db).value("SELECT concat('outbox-', (SELECT database_id FROM pyramid_outbox_settings))")

    def lost_marks(self, db=None):
        return [str(mark) for _, _, mark, _ in (db or self.db).query(from_guide("FROM pyramid_outbox_lost ORDER BY"))]


class OutboxTest(DatabaseTest):
    """Also has a Writer, which archives its log only in `archive`. A recovery loses everything after that."""

    archive_interval = "10m"

    def setUp(self):
        self.pushers = []
        super().setUp()
        self.start_writer()
        self.pyramid("stream", "create", "orders")

    def logged(self):
        return "\n".join([super().logged()[-1000:], *(it.log.read_text()[-1000:] for it in self.pushers[-2:])])

    def start_writer(self):
        self.writer = self.start_dev_for_nodes(f"--archive-interval={self.archive_interval}")

    def archive(self):
        self.pyramid("drain")
        self.pyramid("drain", "--undo")

    def recover_writer(self, *flags):
        self.writer.kill()
        self.writer.wait()
        (self.directory / ".pyramid/identity").unlink()
        for name in ["wal", "checkpoint"]:
            shutil.rmtree(self.directory / ".pyramid" / name, ignore_errors=True)
        self.pyramid("recover", "--take-over", "--allow-loss", "--segment-bytes=16MiB", *flags)
        self.start_writer()

    def url(self, db):
        """Returns the URL at which pushers reach a database."""
        return db.url

    def start_pusher(self, *flags, db=None, **options):
        """Takes the options of `Pusher`. Its `url` defaults to that of `db`, or else of `self.db`, without TLS."""
        url = options.pop("url", f"{self.url(db or self.db)}?sslmode=disable")
        self.pushers.append(Pusher(self, url, *flags, **options))
        return self.pushers[-1]

    def cursor(self, stream="orders", name=None):
        name = name or self.cursor_name()
        cursors = map(json.loads, self.pyramid("stream", "cursor", "ls", stream, "--output=json").splitlines())
        return next((it["value"] for it in cursors if it["name"] == name), "")

    def wait_sent(self, stream="orders", db=None):
        """Waits until no row waits and the cursor names the last batch. It does not trust a pusher's report."""
        def is_sent():
            [(is_waiting, last_batch, start)] = (db or self.db).query("""
                SELECT EXISTS (SELECT FROM pyramid_outbox_queue WHERE stream = %(stream)s)
                           OR EXISTS (SELECT FROM pyramid_outbox WHERE stream = %(stream)s AND NOT is_tracked AND id < 1::bigint << 62),
                       (SELECT name FROM pyramid_outbox_batches WHERE stream = %(stream)s ORDER BY number DESC LIMIT 1),
                       coalesce((SELECT start_number FROM pyramid_outbox_streams WHERE stream = %(stream)s), 0)""", {"stream": stream})
            cursor = self.cursor(stream, self.cursor_name(db))
            return not is_waiting and (cursor == last_batch if cursor else (last_batch or "0:").startswith(f"{start}:"))

        self.until(f"the rows of {stream} are sent", is_sent)

    def send(self, *values):
        """Publishes the values, and runs a pusher until the stream has all rows."""
        self.publish(*values)
        pusher = self.start_pusher()
        self.wait_sent()
        pusher.wait_idle()
        pusher.kill()

    def next_batch(self, cursor):
        """Returns the call that a pusher makes for `orders` with this value of the cursor."""
        stream_id, epoch, _ = self.api.get("/streams/orders").json()["next"].split(":")
        target = f"{self.dev['cluster_id']}/{stream_id}"
        return f"pyramid_outbox_next_batch('orders', (SELECT database_id FROM pyramid_outbox_settings), '{target}', {epoch}, '{cursor}')"

    def erase(self, *arguments, code=0):
        """Erases records. The code is 4 if an outbox or a parking stream stays pending."""
        result = self.run_command("pyramid", "stream", "erase", *arguments, "--reason=test", "--yes")
        self.assertEqual(result.returncode, code, result)
        return result

    def erase_without_pusher(self, *arguments):
        """Erases as a program that does not wait for the outbox, whose killed pusher would cost it 15 s."""
        def count():
            return len(self.pyramid("stream", "erasures", "orders", "--output=json").splitlines())

        before = count()
        erasing = self.start("pyramid", "stream", "erase", "orders", *arguments, "--reason=test", "--yes")
        self.until("the erasure is in effect", lambda: count() > before)
        erasing.kill()

    def end(self, stream="orders"):
        return self.api.get(f"/streams/{stream}").json()["next_offset"]

    def wait_for_records(self, count, stream="orders"):
        self.until(f"{stream} has {count} records", lambda: self.end(stream) >= count)

    def assert_stream(self, *values, stream="orders"):
        self.assertEqual([it["value"] for it in self.records(stream)], list(values))

    def start_consumer(self):
        """Starts an application for pushers with TO_CONSUMER. Returns its database, which is on another server."""
        db = PostgreSQL(self).create_database()
        db.migrate()
        self.start(sys.executable, RECIPES / "projection.py", env=db.environment())
        self.pyramid("sub", "apply", "totals", "--stream=orders", "--attach=pusher")
        return db

    def wait_consumed(self, pusher):
        """Asks a pusher with TO_CONSUMER, because that of `pyramid dev` is not in the subscription."""
        url = f"http://127.0.0.1:{pusher.local_port}/v1/streams/orders/applied"
        end = self.api.get("/streams/orders").json()["next"]
        self.until("the consumer has all records", lambda: self.api.get(url, params={"position": end}).is_success)


class PooledTest(OutboxTest):
    """Pushers connect through PgBouncer, unless `is_pooled` is false."""

    is_pooled = True

    def setUp(self):
        super().setUp()
        self.pooler = PgBouncer(self, self.server) if self.is_pooled else None

    def url(self, db):
        return self.pooler.database(db.name).url if self.is_pooled else db.url

    def follow_guide(self, text, **replacements):
        """Runs a command or a script of the guide. Returns what a command has printed."""
        code = from_guide(text)
        for placeholder, value in replacements.items():
            self.assertIn(placeholder, code)
            code = code.replace(placeholder, value)
        if "pyramid " not in code:
            return self.db.run_script(code)
        result = self.run_command("bash", "-eo", "pipefail", "-c", code, env=self.db.environment())
        self.assertEqual(result.returncode, 0, result)
        return result.stdout

    def pause(self, *pushers):
        self.follow_guide("cursor set orders outbox-paused")
        for pusher in pushers:
            pusher.wait_logged("the outbox is paused")
            self.until("the metrics show the pause", lambda: pusher.metrics().get("paused") == 1)

    def resume(self):
        self.follow_guide("cursor rm orders outbox-paused")

    def review(self, *flags):
        """Repairs an outbox that has stopped. Returns the values of the rows that stay withheld."""
        environment = os.environ | {"PYRAMID_OUTBOX_URL": f"{self.url(self.db)}?sslmode=disable"}
        self.until("the stream shows the error", lambda: "failing with" in self.pyramid("stream", "info", "orders"))
        result = self.run_command("pyramid", "outbox", "review", "orders", "--yes", *flags, env=environment)
        withheld = [value.decode() for (value,) in self.db.query("SELECT value FROM pyramid_outbox_withheld()")]
        self.assertEqual(result.returncode, 3 if withheld else 0, result)
        self.wait_sent()
        return withheld

    def set_cursor_from_last_record(self):
        value, *_, name = headers_of(self.records("orders")[-1])["outbox-batch"].split()
        self.pyramid("stream", "cursor", "set", "orders", name, value, "--yes")

    def rename_orders(self, name):
        self.db.query("SELECT pyramid_outbox_rename('orders', %s)", [name])

    @contextmanager
    def stopped(self, reason, message="", **options):
        """Starts a pusher that must append nothing. After the remedy in the block, it must continue without a restart."""
        before = self.end()
        pusher = self.start_pusher(**options)
        self.assertRegex(pusher.wait_error(reason), message or ".")
        self.assertEqual(pusher.wait_logged(CANNOT_SEND)["guide"], "docs/guides/outbox.md#if-the-outbox-stops")
        self.assertEqual(self.end(), before)
        yield pusher
        pusher.wait_idle()
        self.wait_sent(db=options.get("db"))
        pusher.kill()

    def values_from(self, offset):
        return [json.loads(it)["value"] for it in self.pyramid("stream", "read", "orders", f"--from={offset}", "--output=json").splitlines()]

    def rows(self):
        return [value.decode() for (value,) in self.db.query("SELECT value FROM pyramid_outbox ORDER BY created_at")]

    def archive_batches(self):
        """Archives the log, and waits until a running pusher has noted that."""
        self.wait_sent()
        self.archive()
        self.until("all batches count as archived", lambda: self.db.value("SELECT every(archived_at IS NOT NULL) FROM pyramid_outbox_batches"))

    def age(self, interval):
        self.db.run_script(f"""
            UPDATE pyramid_outbox SET created_at = created_at - interval '{interval}';
            UPDATE pyramid_outbox_batches SET sent_at = sent_at - interval '{interval}', archived_at = archived_at - interval '{interval}'""")

    def wait_for_rows(self, *values):
        self.until(f"the table has only {values}", lambda: self.rows() == list(values))
