"""Checks that `pyramid test-app` passes a correct handler, and names the fault of each wrong one."""

import json
import os
import shutil
import signal
import sys
import threading
import time
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from subprocess import PIPE

from playwright.sync_api import sync_playwright

from harness import RECIPES, TestCase

TEST_APP = ["pyramid", "test-app", "http://127.0.0.1:8081/", "--record", '{"order":{i}}', "--output=json"]
SECOND_TARGET = "http://127.0.0.1:8082/"
COUNT = "--count-command=curl -s 127.0.0.1:8081"
RESTART_RULE = "The position survives a restart"
ROLLBACK_RULE = "A bad record is refused, and its push has no effect"
DUPLICATE_RULE = "A duplicate record is committed or refused"


def with_next(push, position):
    return push | {"next": position, "positions": {push["cursor"]: position}}


class Application:
    """A correct handler with a database in memory. Each subclass has one fault."""

    def __init__(self):
        self.lock, self.positions, self.applied = threading.Lock(), {}, 0

    def allows(self, headers):
        return "Origin" not in headers

    def matches(self, stored, base):
        return stored == base

    def apply(self, push):
        # A database would refuse a push without a timeout too.
        if not push["timeout_ms"] or any(record["value"] == "bad" for record in push["records"]):
            return 500, None
        self.applied += len(push["records"])
        self.positions.update(push["positions"])
        return 200, push["next"]

    def handle(self, push):
        with self.lock:
            stored = self.positions.get(push["cursor"])
            return self.apply(push) if self.matches(stored, push["base"]) else (409, stored)


class ChecksOutsideTheTransaction(Application):
    def handle(self, push):
        stored = self.positions.get(push["cursor"])
        if stored != push["base"]:
            return 409, stored
        time.sleep(0.02)
        with self.lock:
            return self.apply(push)


class AcceptsEverything(Application):
    def matches(self, stored, base):
        return True


class ComparesOnlyTheOffset(Application):
    def matches(self, stored, base):
        return str(stored).split(":")[-1] == str(base).split(":")[-1]


class IgnoresEmptyPushes(Application):
    def apply(self, push):
        return super().apply(push) if push["records"] or not push["base"] else (200, push["next"])


class HasOnePosition(Application):
    def handle(self, push):
        return super().handle(with_next(push | {"cursor": "all"}, push["next"]))


class RestartsWithEachPusher(Application):
    def matches(self, stored, base):
        return base is None or stored == base


class Has32BitOffsets(Application):
    def apply(self, push):
        history, offset = push["next"].rsplit(":", 1)
        return super().apply(with_next(push, f"{history}:{int(offset) % 2**32}"))


class DoesNotRollBack(Application):
    def apply(self, push):
        status, position = super().apply(push)
        self.applied += status == 500
        return status, position


class AppliesTenRecords(Application):
    def apply(self, push):
        return super().apply(push | {"records": push["records"][:10]})


class AppliesBeforeTheCheck(Application):
    def handle(self, push):
        status, position = super().handle(push)
        self.applied += len(push["records"]) * (status == 409)
        return status, position


class IgnoresTheCursor(Application):
    def handle(self, push):
        return super().handle(with_next(push | {"cursor": push["stream"]}, push["next"]))


class StoresOnlyNext(Application):
    def apply(self, push):
        return super().apply(with_next(push, push["next"]))


class KeepsOldShards(Application):
    def apply(self, push):
        positions = {name: it for name, it in push["positions"].items() if name == push["cursor"] or name not in self.positions}
        return super().apply(push | {"positions": positions})


class OverwritesTheSplitMarker(Application):
    def apply(self, push):
        return super().apply(push | {"positions": push["positions"] | {push["cursor"]: push["next"]}})


class CountsRecords(Application):
    def apply(self, push):
        if push["records"]:
            history, offset = push["base"].rsplit(":", 1)
            push = with_next(push, f"{history}:{int(offset) + len(push['records'])}")
        return super().apply(push)


class RefusesKeys(Application):
    def apply(self, push):
        return (400, None) if any("key" in record for record in push["records"]) else super().apply(push)


class SavesAllPositionsAtOnce(Application):
    def handle(self, push):
        if "#" not in push["cursor"] or push["next"] == push["base"]:
            return super().handle(push)
        read = dict(self.positions)
        time.sleep(0.02)
        response = super().handle(push)
        if response[0] == 200:
            self.positions = read | push["positions"]
        return response


class IgnoresTheSubscription(Application):
    def name(self, cursor):
        return cursor.split(":", 1)[1]

    def handle(self, push):
        positions = {self.name(cursor): position for cursor, position in push["positions"].items()}
        return super().handle(push | {"cursor": self.name(push["cursor"]), "positions": positions})


class IgnoresCase(IgnoresTheSubscription):
    def name(self, cursor):
        return cursor.lower()


class TruncatesCursors(IgnoresTheSubscription):
    def name(self, cursor):
        return cursor[:773]


class AppliesWithTheNextPush(Application):
    """Its position is ahead of its records until it accepts another push."""

    queued = 0

    def apply(self, push):
        self.applied += self.queued
        self.queued = len(push["records"]) if len(push["records"]) >= 256 else 0
        return super().apply(push | {"records": []} if self.queued else push)


class AppliesBadRecords(Application):
    """This one is correct, but cannot show a rollback."""

    def apply(self, push):
        return super().apply(push | {"records": [record | {"value": ""} for record in push["records"]]})


class DropsBadRecords(Application):
    def apply(self, push):
        return super().apply(push | {"records": [record for record in push["records"] if record["value"] != "bad"]})


class LimitsTheRequestSize(Application):
    """This one is correct too."""

    def handle(self, push):
        return (413, None) if len(json.dumps(push)) > 100_000 else super().handle(push)


class AcceptsOneRecord(Application):
    """This one is correct too."""

    def apply(self, push):
        records = push["records"][:1]
        return super().apply(with_next(push | {"records": records}, records[0]["next"]) if records else push)


class IgnoresDuplicates(Application):
    """This one is correct too. It has a unique key on the value."""

    def __init__(self):
        super().__init__()
        self.values = set()

    def on_duplicate(self, push):
        return super().apply(push | {"records": []})

    def apply(self, push):
        values = {record["value"] for record in push["records"]} - {"bad"}
        if values & self.values:
            return self.on_duplicate(push)
        status, position = super().apply(push)
        if status == 200:
            self.values |= values
        return status, position


class RefusesDuplicates(IgnoresDuplicates):
    """This one is correct too."""

    def on_duplicate(self, push):
        return 500, None


class CatchesADuplicateKey(IgnoresDuplicates):
    def on_duplicate(self, push):
        return 200, push["next"]


class CommitsARefusal(IgnoresDuplicates):
    def on_duplicate(self, push):
        super().on_duplicate(push)
        return 503, None


class CommitsAfterTheResponse(Application):
    """This one is correct too. It commits only when another push waits for its lock on the old position."""

    pending = None

    def apply(self, push):
        if push["next"] == push["base"] and len(push["positions"]) == 1:
            return 200, push["next"]
        self.pending = push
        return 200, push["next"]

    def handle(self, push):
        if self.pending and (push["cursor"], push["base"]) == (self.pending["cursor"], self.pending["base"]):
            super().apply(self.pending)
            self.pending = None
        return super().handle(push)


class ChecksOnlyTheHost(Application):
    def allows(self, headers):
        return headers["Host"].startswith("127.0.0.1:")


class ChecksOnlyTheContentType(Application):
    def allows(self, headers):
        return headers["Content-Type"] == "application/json"


class AssumesJsonWithoutAType(ChecksOnlyTheHost):
    def allows(self, headers):
        return super().allows(headers) and headers["Content-Type"] in (None, "application/json")


class ChecksAllButTheOrigin(ChecksOnlyTheHost):
    def allows(self, headers):
        return super().allows(headers) and headers["Content-Type"] == "application/json"


@contextmanager
def serving(application, port):
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            push = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            status, position = application.handle(push) if application.allows(self.headers) else (403, None)
            self.respond(status, {"position": position})

        def do_GET(self):
            self.respond(200, application.applied)

        def respond(self, status, body):
            self.send_response_only(status)
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

    with ThreadingHTTPServer(("127.0.0.1", port), Handler) as server:
        server.handle_error = lambda *_: None  # Cancelled pushes cause errors.
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02}).start()
        try:
            yield server
        finally:
            server.shutdown()


class Handlers(TestCase):
    def results(self, *flags):
        """Returns the state of each rule that did not pass, and checks that the summary and the exit code agree."""
        result = self.run_command(*TEST_APP, *flags)
        rules = [json.loads(line) for line in result.stdout.splitlines()]
        states = {rule["check"]: rule["state"] for rule in rules if rule["state"] != "ok"}
        code = 3 if "failed" in states.values() else 4 if states else 0
        self.assertEqual((len(rules), result.returncode), (28 if "--never-rejects" in flags else 29, code), result)
        self.assertIn("warning: this writes", result.stderr)
        self.assertIn({0: "\nPASSED: ", 3: "\nFAILED: ", 4: "\nINCOMPLETE: "}[code], result.stderr)
        ending = "".join(f"Not checked: {rule['check']}: {rule['message']}\n" for rule in rules if rule["state"] == "not_checked")
        self.assertTrue(result.stderr.endswith(ending), result.stderr)
        return states

    def results_of(self, application):
        with serving(application, 8081), serving(application, 8082):
            return self.results(SECOND_TARGET, COUNT, "--bad-record=bad")

    def state_of(self, check, application):
        """Runs the test only as far as one rule."""
        with serving(application, 8081), serving(application, 8082):
            test_app = self.start(*TEST_APP, SECOND_TARGET, COUNT, "--bad-record=bad", stdout=PIPE)
            state = next((rule["state"] for rule in map(json.loads, test_app.stdout) if rule["check"] == check), None)
            test_app.kill()
            test_app.wait()
        return state

    def test_correct_handlers_fail_no_rule(self):
        for application in [IgnoresDuplicates, AcceptsOneRecord, LimitsTheRequestSize]:
            self.assertEqual(self.results_of(application()), {RESTART_RULE: "not_checked"}, application)
        self.assertEqual(self.results_of(AppliesBadRecords()), dict.fromkeys([ROLLBACK_RULE, RESTART_RULE], "not_checked"))

    def test_commit_may_follow_the_response(self):
        self.assertEqual(self.state_of("Records are accepted", CommitsAfterTheResponse()), "ok")

    def test_duplicate_may_be_refused(self):
        self.assertEqual(self.state_of(DUPLICATE_RULE, RefusesDuplicates()), "ok")

    def test_instance_that_has_died_fails(self):
        class DiesOfACancelledPush(Application):
            def handle(self, push):
                if len(push["records"]) == 64 and second.socket.fileno() >= 0:
                    second.shutdown()
                    second.socket.close()
                return super().handle(push)

        application = DiesOfACancelledPush()
        with serving(application, 8081), serving(application, 8082) as second:
            result = self.run_command(*TEST_APP, SECOND_TARGET)
        last = json.loads(result.stdout.splitlines()[-1])
        self.assertEqual((result.returncode, last["check"], last["state"]), (3, "Every instance keeps running", "failed"), result)
        self.assertIn("127.0.0.1:8082", last["message"])

    def test_rule_does_not_pass_without_its_arguments(self):
        application = Application()
        common = [ROLLBACK_RULE, "Parallel shards lose no update", RESTART_RULE]
        need_a_count = ["Records and positions are committed together", "A cancelled push takes effect once or not at all"]
        need_two_instances = ["Two instances share their positions", "Of concurrent pushes, only one takes effect",
                              "A first position is never replaced", "Parallel shards keep their positions"]
        with serving(application, 8081), serving(application, 8082):
            self.assertEqual(self.results(SECOND_TARGET), dict.fromkeys(common + need_a_count, "not_checked"))
            self.assertEqual(self.results(COUNT), dict.fromkeys(common + need_two_instances, "not_checked"))

    def test_targets_are_two_processes_on_one_database(self):
        result = self.run_command(*TEST_APP, "http://localhost:8081/other")
        self.assertEqual(result.returncode, 2, result)
        self.assertIn("both targets have the same address", result.stderr)
        with serving(Application(), 8081), serving(Application(), 8082):
            self.assertEqual(self.results(SECOND_TARGET)["Two instances share their positions"], "failed")

    def test_slow_handler_gets_no_verdict(self):
        has_ended = threading.Event()

        class Slow(Application):
            def apply(self, push):
                has_ended.wait()
                return super().apply(push)

        with serving(Slow(), 8081):
            result = self.run_command(*TEST_APP, "--timeout=1s")
            has_ended.set()
        self.assertEqual((result.returncode, result.stdout), (1, ""))
        self.assertIn("raise --timeout", result.stderr)

    def test_each_wrong_handler_fails_its_rule(self):
        for application, rule in [
            (ChecksOutsideTheTransaction, "Of concurrent pushes, only one takes effect"),
            (AcceptsEverything, "A repeated push has no effect"),
            (ComparesOnlyTheOffset, "Another epoch or stream id is another position"),
            (IgnoresEmptyPushes, "A skip moves the position without records"),
            (AcceptsEverything, "A stale push or a gap has no effect"),
            (HasOnePosition, "Each stream has its own position"),
            (RestartsWithEachPusher, "The first push stores a position, once"),
            (Has32BitOffsets, "Large offsets are exact"),
            (DoesNotRollBack, ROLLBACK_RULE),
            (DropsBadRecords, ROLLBACK_RULE),
            (CatchesADuplicateKey, DUPLICATE_RULE),
            (CommitsARefusal, DUPLICATE_RULE),
            (AppliesTenRecords, "Records are accepted"),
            (AppliesBeforeTheCheck, "An overlapping push has no effect"),
            (IgnoresTheCursor, "Each shard has its own position"),
            (IgnoresTheSubscription, "Each subscription has its own position"),
            (IgnoresCase, "Cursors are case-sensitive"),
            (TruncatesCursors, "The longest cursor fits"),
            (AppliesWithTheNextPush, "Records and positions are committed together"),
            (StoresOnlyNext, "A split stores a position for each shard"),
            (KeepsOldShards, "A split stores a position for each shard"),
            (OverwritesTheSplitMarker, "A split marker accepts nothing"),
            (CountsRecords, "Records can have keys and gaps"),
            (RefusesKeys, "Records can have keys and gaps"),
            (SavesAllPositionsAtOnce, "Parallel shards keep their positions"),
            (ChecksOnlyTheHost, "A request from a web page has no effect"),
            (ChecksOnlyTheContentType, "A request from a web page has no effect"),
            (AssumesJsonWithoutAType, "A request from a web page has no effect"),
            (ChecksAllButTheOrigin, "A request from a web page has no effect"),
        ]:
            self.assertEqual(self.state_of(rule, application()), "failed", application)
        self.assertEqual(self.state_of("Records can have keys and gaps", IgnoresTheCursor()), "not_checked")

    def test_restart_shows_whether_the_position_is_durable(self):
        pid_file = self.directory / "pid"
        start = f"{sys.executable} {RECIPES}/consumer.py >>log 2>&1 & echo $! >pid"
        stop = "kill -9 $(cat pid); while curl -s 127.0.0.1:8081; do sleep 0.1; done"
        self.run_command("sh", "-c", start)
        self.addCleanup(lambda: os.kill(int(pid_file.read_text()), signal.SIGKILL))
        self.start(sys.executable, RECIPES / "consumer.py", env=os.environ | {"PORT": "8082"})
        script = 'import sqlite3; print(*sqlite3.connect("consumer.db").execute("SELECT count(*) FROM orders").fetchone())'
        count = f"--count-command={sys.executable} -Sc '{script}'"
        self.assertEqual(self.results(SECOND_TARGET, count, "--never-rejects", "--restart", f"{stop}; {start}"), {})
        self.assertEqual(self.results("--restart", "true")[RESTART_RULE], "not_checked")
        results = self.results("--restart", f"{stop}; rm consumer.db*; {start}")
        self.assertEqual(results[RESTART_RULE], "failed")

    def test_browser_cannot_push_to_the_samples(self):
        flags = ["--no-sandbox", "--host-resolver-rules=MAP attacker.test 127.0.0.1"]
        chromium = self.enterContext(sync_playwright()).chromium
        page = self.enterContext(chromium.launch(executable_path=shutil.which("chromium"), args=flags)).new_page()
        push = {"subscription": "s", "stream": "forged", "cursor": "forged", "base": None, "next": "1:0:0",
                "positions": {"forged": "1:0:0"}, "stream_next_offset": 0, "timeout_ms": 30000, "records": []}
        request = {"method": "POST", "headers": {"Content-Type": "application/json"}, "body": json.dumps(push)}
        for command in [[sys.executable, RECIPES / "consumer.py"], ["orders", "--http", "--listen=127.0.0.1:8081", "--database=db"]]:
            sample = self.start(*command)
            self.until("the sample listens", lambda: self.run_command("curl", "127.0.0.1:8081").returncode == 0)
            if page.url == "about:blank":
                # Flask's error page stands for a page whose name leads to the handler, as after DNS rebinding.
                page.goto("http://attacker.test:8081/page")
            for policy in ["", "no-referrer"]:
                status = page.evaluate("it => fetch('/', it).then(it => it.status)", request | {"referrerPolicy": policy})
                self.assertEqual(status, 403, command)
            self.assertEqual(self.api.post("http://127.0.0.1:8081/", json=push).status_code, 200)
            sample.kill()
            sample.wait()
