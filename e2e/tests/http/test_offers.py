"""Collects the commands that Pyramid offers, and runs each as it is copied.

They run in a new shell without `pyramid` on its PATH, in the directory of a second `pyramid dev` that has the
same names and the same problems, and with the variables that select that instance.
The first instance must change, and the second must not.
"""

import json
import os
import pty
import re
import shlex
import shutil
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import takewhile

import httpx
from harness import TestCase

PYRAMID = os.path.realpath(shutil.which("pyramid"))
# These names need quotes, and look like flags.
STREAM, SUBSCRIPTION = "-it's", "-billing"
FREE_PORTS = [f"--{it}=127.0.0.1:0" for it in ("listen", "admin-listen", "local-listen")]


class Application(BaseHTTPRequestHandler):
    """Rejects the record `bad`, and fails on `error`."""

    def do_POST(self):
        push = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        first = next((it for it in push["records"] if it["value"] in ["bad", "error"]), None)
        stored = self.server.positions.get(push["cursor"])
        if push["base"] != stored:
            status, body = 409, {"position": stored}
        elif first:
            status, body = 422 if first["value"] == "bad" else 500, {"offset": first["offset"], "reason": "no"}
        else:
            self.server.positions.update(push["positions"])
            status, body = 200, {"position": push["next"]}
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_):
        pass


def offers(text):
    """Returns the commands in backticks. Only a mention, which has no argument, may lack the program's path."""
    commands = re.findall("`([^`]*)`", text)
    incomplete = [it for it in commands if it.startswith("pyramid ") and not re.fullmatch("pyramid( [a-z][a-z-]*){1,2}( --until)?", it)]
    assert not incomplete, text
    return [it for it in commands if it.startswith(PYRAMID)]


def texts(value):
    """Returns all strings of a JSON value."""
    below = value.values() if isinstance(value, dict) else value if isinstance(value, list) else []
    return value if isinstance(value, str) else "\n".join(map(texts, below))


class Instance:
    """A `pyramid dev` in the default data directory of its own folder, and its application."""

    def __init__(self, test, name):
        self.test, self.folder = test, test.directory / name
        self.folder.mkdir()
        server = test.enterContext(ThreadingHTTPServer(("127.0.0.1", 0), Application))
        server.positions = {}
        threading.Thread(target=server.serve_forever).start()
        test.addCleanup(server.shutdown)
        self.log = self.folder / "log"
        subscribe = f"--subscribe={SUBSCRIPTION}:{STREAM}=http://127.0.0.1:{server.server_port}/"
        command = [PYRAMID, "dev", "--segment-bytes=16MiB", subscribe, *FREE_PORTS]
        log = test.enterContext(self.log.open("w"))
        self.process = test.enterContext(subprocess.Popen(command, cwd=self.folder, stdout=log, stderr=log))
        test.addCleanup(self.process.kill)
        self.banner = test.until("it is ready", lambda: re.search("(?s)Pyramid is ready.*Ctrl-C", self.log.read_text()))[0]
        self.console = re.search(r"Console +(\S+)", self.banner)[1]

    def run(self, *arguments):
        result = subprocess.run([PYRAMID, *arguments], cwd=self.folder, capture_output=True, text=True, check=False)
        return result.stdout + result.stderr

    def append(self, *values):
        self.run("stream", "append", "--", STREAM, *values)

    def status(self):
        return json.loads(self.run("sub", "status", "--output=json", "--", SUBSCRIPTION))

    def wait_for(self, state):
        self.test.until(f"the subscription is {state}", lambda: self.status()["state"] == state)

    def stored(self):
        """Returns everything that a command could change."""
        status = self.status()
        streams = [json.loads(it) for it in self.run("stream", "ls", "--output=json").splitlines()]
        return status["paused"], status["skips"], [(it["name"], it["next_offset"]) for it in streams]

    def console_commands(self, verb):
        def walk(value):
            if isinstance(value, dict):
                yield from map(" ".join, value.get("commands", []))
            for below in value.values() if isinstance(value, dict) else value if isinstance(value, list) else []:
                yield from walk(below)

        def find():
            found = set(walk(httpx.get(f"{self.console}api/status").json()))
            return any(f" {verb} " in it for it in found) and found

        return self.test.until(f"the console offers {verb}", find)

    def logged_commands(self):
        return re.findall("command to copy.* command=(.*)", self.log.read_text())


class Offers(TestCase):
    def setUp(self):
        super().setUp()
        self.first, self.second = self.both = Instance(self, "Ann's shop"), Instance(self, "other")
        data = self.second.folder / ".pyramid"
        writer, admin = (re.search(rf"{it} +(\S+)", self.second.banner)[1] for it in ("Writer", "Admin"))
        self.variables = {"PATH": "/usr/bin:/bin", "PYRAMID_WRITER": writer, "PYRAMID_ADMIN": admin, "PYRAMID_TLS": f"{data}/tls",
                          "PYRAMID_OBJECT_STORE": f"file:{data}/objects", "PYRAMID_KEK_FILE": f"{data}/kek"}

    def paste(self, command, code=0):
        """Runs a command on a terminal, answers its questions, and returns its output."""
        before = self.second.stored()
        terminal, device = pty.openpty()
        os.write(terminal, b"a reason\ny\n" if re.search(" sub (skip|move) ", command) else b"y\n")
        result = subprocess.run(["/bin/sh", "-c", command], cwd=self.second.folder, env=self.variables, stdin=device,
                                capture_output=True, text=True, timeout=self.deadline_seconds, check=False)
        os.close(terminal)
        os.close(device)
        self.assertEqual(result.returncode, code, result)
        self.assertEqual(self.second.stored(), before, command)
        offers(result.stderr)  # These are only for an interrupted command, but must be complete too.
        return result.stdout

    def paste_all(self, text):
        """Also runs the commands that these commands offer. Returns the subcommands that have run."""
        waiting, done = offers(text), []
        while waiting:
            if (command := waiting.pop(0)) not in done:
                done.append(command)
                waiting += offers(self.paste(command))
        return [" ".join(takewhile(lambda it: it[0] not in "-/", shlex.split(it)[1:3])) for it in done]

    def check_trouble(self, state, verb, is_logged=True):
        """The status, its JSON, the console and the log must offer the same commands, which end the trouble."""
        for instance in self.both:
            instance.wait_for(state)
        text = self.until(f"{verb} is offered", lambda: (it := self.first.run("sub", "status", "--", SUBSCRIPTION)) and f" {verb} " in it and it)
        self.assertEqual(self.first.console_commands(verb), set(offers(text)))
        if is_logged:
            self.assertEqual(offers(self.first.status()["streams"][0]["message"]), offers(text))
            waited = self.first.run("sub", "wait", "--output=json", "--", SUBSCRIPTION).splitlines()
            self.assertEqual([offers(texts(json.loads(waited[0]))), offers(waited[1])], [offers(text)] * 2)
            self.until("the log has the commands", lambda: self.first.logged_commands() == offers(text))
            self.assertEqual(offers(self.first.log.read_text())[-len(offers(text)):], offers(text))
        verbs = self.paste_all(text)
        self.first.wait_for("CAUGHT_UP")
        self.assertEqual(self.second.status()["state"], state)
        return verbs

    def test_halt_at_a_rejected_record(self):
        for instance in self.both:
            instance.append("good", "bad", "good")
        self.assertEqual(self.check_trouble("HALTED", "skip")[:3], ["sub retry", "sub skip", "sub status"])

    def test_record_that_keeps_failing(self):
        for instance in self.both:
            instance.append("good", "error")
        self.assertEqual(self.check_trouble("RETRYING", "skip", is_logged=False)[0], "sub skip")
        self.assertEqual([it["reason"] for it in self.first.status()["skips"]], ["a reason"])

    def test_pause_and_halt_at_trimmed_records(self):
        for instance in self.both:
            instance.append("a")
            instance.wait_for("CAUGHT_UP")
            paused = instance.run("sub", "pause", "--", SUBSCRIPTION)
            self.until("the pusher has paused", lambda it=instance: it.status()["streams"][0]["state"] == "PAUSED")
            instance.append("b", "c")
            instance.run("stream", "seal", "--wait", "--", STREAM)
            instance.run("stream", "trim", "--yes", "--", STREAM, "3")
            self.assertEqual(instance.console_commands("resume"), set(offers(paused)))
        self.second.run("sub", "resume", "--", SUBSCRIPTION)
        self.paste(*offers(self.first.run("sub", "status", "--", SUBSCRIPTION)))
        self.assertEqual(self.check_trouble("HALTED", "move")[0], "sub move")

    def test_banner_errors_and_results(self):
        lines = [it.strip() for it in self.first.banner.splitlines() if PYRAMID in it]
        self.assertEqual([self.paste(it) for it in lines][1], '{"item":"tea"}\n')
        for arguments, verbs in [
            (["stream", "info", "--", "-new"], ["stream create"]),
            (["sub", "status", "missing"], ["sub ls"]),
            (["sub", "skip", "--stream=other", "--offset=0", "--", SUBSCRIPTION], ["sub status"]),
            (["stream", "erase", "--offset=0", "--reason=test", "--yes", "--", STREAM], ["stream erasures"]),
            (["keys", "create", "new keys"], ["keys install"]),
        ]:
            with self.subTest(arguments):
                text = self.first.run(*arguments)
                self.assertEqual(self.paste_all(text)[:len(verbs)], verbs, text)
        self.assertEqual((self.first.folder / ".pyramid/kek").read_text(), (self.first.folder / "new keys").read_text())

    def test_missing_permission_is_granted(self):
        listed = json.loads(self.first.run("stream", "permissions", "--output=json", "--", STREAM))
        self.first.run("stream", "revoke", *(f"--append={it}" for it in listed["appenders"]), "--", STREAM)
        self.assertEqual(self.paste_all(self.first.run("stream", "append", "--", STREAM, "a")), ["stream grant"])
        self.first.append("a")
        self.assertEqual(self.first.run("stream", "read", "--", STREAM), "a\n")

    def test_steps_after_a_recovery(self):
        self.first.append("a")
        self.first.process.terminate()
        self.first.process.wait()
        recovered = self.first.run("recover", "--data-dir=new", "--object-store=file:.pyramid/objects", "--kek-file=.pyramid/kek")
        [verify] = offers(recovered)
        self.assertIn("consumers: the subscriptions cannot be listed", self.paste(verify, code=4))
        start = re.search("Or start a local Writer: (.*)", recovered)[1]
        dev = subprocess.Popen(["/bin/sh", "-c", f"exec {start} {' '.join(FREE_PORTS)} --output=json"], cwd=self.second.folder,
                               env={"PATH": "/usr/bin:/bin"}, stdout=subprocess.PIPE, stderr=self.log)
        self.addCleanup(self.enterContext(dev).kill)
        self.assertEqual(json.loads(dev.stdout.readline())["kek_file"], str(self.first.folder.resolve() / "new/kek"))
        self.assertEqual(self.first.run("stream", "read", "--data-dir=new", "--", STREAM), "a\n")
