"""Runs the bank of docs/guides/recipes.md on three replicas, and kills its clients and the leader."""

import json
import os
import random
import runpy
import signal
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import groupby
from pathlib import Path

import psycopg

from harness import RECIPES, TestCase, ticket

ACCOUNTS = [f"account-{n}" for n in range(10_000)]
OPENING_CENTS = 100
# Each process has four clients.
PROCESSES = 4
CLIENT = Path(__file__).with_name("bank_client.py")


class Bank(TestCase):
    def setUp(self):
        super().setUp()
        self.db = self.enterContext(psycopg.connect(os.environ["DATABASE_URL"], autocommit=True))
        self.reset_database(self.db)
        self.random = random.Random(72)
        # These map a command id to its events, and to the outcome that a client has reported.
        self.events, self.outcomes = {}, {}

    def open_accounts(self):
        self.start_python(RECIPES / "bank.py")
        dev = self.start_dev("--replicas=3", "--subscribe=accounts=http://127.0.0.1:8081/")
        # After a kill, the replicas could still write to the directory while it is removed.
        self.addCleanup(dev.wait)
        self.addCleanup(dev.terminate)
        events = [{"key": it, "value": json.dumps({"command": it, "cents": OPENING_CENTS})} for it in ACCOUNTS]
        self.import_records("accounts", events)
        self.wait_applied("accounts")

    def kill_leader(self):
        def leader():
            replicas = map(json.loads, self.run_command("pyramid", "replica", "list", "--output=json").stdout.splitlines())
            return next((it["pid"] for it in replicas if it["role"] == "leader"), None)

        os.kill(self.until("a replica leads", leader), signal.SIGKILL)

    def run_transfers(self, phase, pairs, has_faults):
        """Transfers between each pair of accounts, and returns the attempts per append."""
        transfers = [[f"{phase}-{n}", *pair, self.random.randint(1, OPENING_CENTS)] for n, pair in enumerate(pairs)]
        self.events |= {command: [(source, -cents), (target, cents)] for command, source, target, cents in transfers}
        journal = self.enterContext(open(self.directory / phase, "a"))

        def reports():
            return [json.loads(line) for line in Path(journal.name).read_text().split("\n")[:-1]]

        def outcomes():
            return {it["command"]: it["is_done"] for it in reports() if "command" in it}

        def start(number):
            """Starts a process, which repeats the commands that have no outcome yet."""
            known = outcomes()
            remaining = [it for it in transfers[number::PROCESSES] if it[0] not in known]
            return self.start(sys.executable, "-B", CLIENT, json.dumps(remaining), str(0.1 * has_faults), stdout=journal)

        clients = [start(number) for number in range(PROCESSES)]
        for number in range(2 if has_faults else 0):
            self.until("the clients make progress", lambda: len(outcomes()) >= (number + 1) * len(transfers) // 5)
            clients[number].kill()
            clients[number].wait()
            clients[number] = start(number)
            if number == 0:
                self.kill_leader()
        self.until("the clients exit", lambda: all(it.poll() is not None for it in clients))
        self.assertEqual([it.returncode for it in clients], [0] * PROCESSES, self.logged()[-3000:])
        self.outcomes |= outcomes()
        attempts, appends = sum("attempt" in it for it in reports()), sum(outcomes().values())
        print(f"bank, {phase}: {attempts} attempts for {appends} appends, {attempts / appends:.3f} per append")
        return attempts / appends

    def check_deposit_is_not_missed(self):
        """A transfer is not declined because the projection lacks the deposit before it."""
        bank = runpy.run_path(RECIPES / "bank.py")
        self.addCleanup(bank["pool"].close)
        self.addCleanup(bank["pyramid"].close)
        paths = []
        bank["pyramid"].event_hooks = {"request": [lambda request: paths.append(request.url.path)]}
        with ThreadPoolExecutor() as threads, psycopg.connect(os.environ["DATABASE_URL"]) as lock:
            lock.execute("LOCK balances IN EXCLUSIVE MODE")
            deposited = threads.submit(bank["deposit"], "deposit", "new", 5)
            self.until("the deposit is written", deposited.done)
            spent = threads.submit(bank["transfer"], "spend", "new", ACCOUNTS[0], 5)
            self.until("the transfer waits", lambda: spent.done() or paths[-1].endswith("/applied"))
        self.events |= {"deposit": [("new", 5)], "spend": [("new", -5), (ACCOUNTS[0], 5)], "overdraw": None}
        self.outcomes |= {"deposit": deposited.result(), "spend": spent.result()}
        self.outcomes["overdraw"] = bank["transfer"]("overdraw", "new", ACCOUNTS[0], 1)
        self.assertEqual([self.outcomes[it] for it in ["deposit", "spend", "overdraw"]], [True, True, False])
        self.assertRaises(ValueError, bank["transfer"], "mint", "new", "new", 1)
        self.assertFalse(bank["transfer"]("a" * 255, "a" * 255, "new", 1))
        for invalid in ["", "é" * 128, "\0", "\ud83d"]:
            self.assertRaises(ValueError, bank["deposit"], invalid, "new", 1)
            self.assertRaises(ValueError, bank["deposit"], "invalid", invalid, 1)

    def check_log(self):
        """The log has each successful command once and no other, and no balance is ever negative."""
        self.wait_applied("accounts")
        log = [json.loads(it["value"]) | {"account": it["key"]} for it in self.records("accounts")]
        balances = Counter()
        for offset, event in enumerate(log):
            balances[event["account"]] += event["cents"]
            self.assertGreaterEqual(balances[event["account"]], 0, f"offset {offset}: {event}")
        written = [(command, [(it["account"], it["cents"]) for it in events])
                   for command, events in groupby(log[len(ACCOUNTS):], lambda it: it["command"])]
        self.assertEqual(self.outcomes.keys(), self.events.keys())
        self.assertCountEqual(written, [(it, self.events[it]) for it, is_done in self.outcomes.items() if is_done])
        self.assertEqual(balances.total(), len(ACCOUNTS) * OPENING_CENTS + 5)
        self.assertEqual(dict(self.db.execute("SELECT * FROM balances").fetchall()), dict(balances))

    def test_projection_refuses_an_incomplete_history(self):
        bank = runpy.run_path(RECIPES / "bank.py")
        self.addCleanup(bank["pool"].close)
        self.addCleanup(bank["pyramid"].close)
        first = {"cursor": "s:a", "base": None, "next": "1:0:0", "positions": {"s:a": "1:0:0"}, "records": []}
        for error, change in [
            ("cannot be split", {"positions": {"s:a": "1:0:9007199254740002", "s:a#0/2": "1:0:0", "s:a#1/2": "1:0:0"}}),
            ("needs every event", {"omitted": {"cause": "skipped", "position": "1:0:0"}}),
            ("needs the first events", {"next": "1:0:10", "positions": {"s:a": "1:0:10"}}),
        ]:
            push = first | change
            self.assertRaisesRegex(RuntimeError, error, bank["project"], push, ticket("s:a", None, push["positions"]))
        self.assertEqual(self.db.execute("SELECT * FROM pyramid_positions").fetchall(), [])

    def test_no_command_stops_the_projection(self):
        self.start_python(RECIPES / "bank.py")
        self.start_dev("--subscribe=accounts=http://127.0.0.1:8081/")
        self.until("the projection has a position", lambda: self.db.execute("SELECT FROM pyramid_positions").rowcount)
        bank = runpy.run_path(RECIPES / "bank.py")
        self.addCleanup(bank["pool"].close)
        self.addCleanup(bank["pyramid"].close)
        for cents in [True, 0.5, float("inf")]:
            self.assertRaises(ValueError, bank["deposit"], "invalid", "ann", cents)
        accounts = ["bob\x1d", "\x85", "a%20+b", "a\u2028\n"]
        for account in accounts:
            self.assertTrue(bank["deposit"](account, account, 1))
        self.wait_applied("accounts")
        self.assertEqual(dict(self.db.execute("SELECT * FROM balances").fetchall()), dict.fromkeys(accounts, 1))

    def test_deletion_events_are_applied_in_order(self):
        self.start_python(RECIPES / "bank.py")
        self.start_dev("--subscribe=accounts=http://127.0.0.1:8081/")

        def deposit(key, cents):
            return {"key_encoded": key, "value": json.dumps({"command": str(cents), "cents": cents})}

        # One push has all of these. A lenient decoding of the last key would name the third account.
        deletions = [{"key_encoded": key, "value": ""} for key in ["ann", "bob", "a%00", "a%FF"]]
        self.import_records("accounts", [deposit("ann", 1), deposit("bob", 2), deposit("a%EF%BF%BD", 4), *deletions, deposit("ann", 8)])
        self.wait_applied("accounts")
        self.assertEqual(dict(self.db.execute("SELECT * FROM balances").fetchall()), {"ann": 8, "a\ufffd": 4})

    def test_bank(self):
        self.open_accounts()
        self.check_deposit_is_not_missed()
        self.wait_applied("accounts")
        # No account occurs twice, so each refusal is needless, however far the projection lags.
        unrelated = self.random.sample(ACCOUNTS, 1200)
        self.assertLess(self.run_transfers("unrelated", zip(unrelated[::2], unrelated[1::2]), has_faults=False), 1.1)
        self.run_transfers("random-with-kills", [self.random.sample(ACCOUNTS, 2) for _ in range(400)], has_faults=True)
        self.run_transfers("contended-with-kills", [self.random.sample(ACCOUNTS[:6], 2) for _ in range(160)], has_faults=True)
        self.check_log()
