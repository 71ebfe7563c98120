"""Runs programs in a temporary directory for each test.

The tests use the ports of the documentation, so `e2e/tests/process/http.rs` runs them in a private
network, with the programs in PATH.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
import unittest
import uuid
from base64 import b64encode
from pathlib import Path

import httpx

ROOT = Path(__file__).resolve().parents[3]
RECIPES = ROOT / "docs/examples/recipes"
DEADLINE_SECONDS = 120


def page_section(page, heading):
    """Returns the text below a second-level heading of a page, including its subsections."""
    return (ROOT / page).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]


def ticket(cursor, base, positions, timeout_ms=DEADLINE_SECONDS * 1000, revision=1):
    """Returns the ticket of a push, as a pusher that needs this revision of the SQL would."""
    cursors = {position: [name for name in positions if positions[name] == position] for position in positions.values()}
    push = {"prefix": "", "cursor": cursor, "base": base, "next": (len(positions) > 1 and base) or positions.get(cursor),
            "positions": cursors, "timeout_ms": timeout_ms}
    return f"{revision}.{b64encode(json.dumps(push).encode()).decode()}"


class TestCase(unittest.TestCase):
    maxDiff = 2000
    deadline_seconds = DEADLINE_SECONDS
    poll_seconds = 0.02

    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.log = self.enterContext(open(self.directory / "log", "a"))
        self.api = self.enterContext(httpx.Client(
            base_url="http://127.0.0.1:7410/v1", headers={"Pyramid-Version": "1"}, timeout=DEADLINE_SECONDS))

    def start(self, *command, **options):
        options = {"stdout": self.log, "stderr": self.log} | options
        process = self.enterContext(subprocess.Popen(command, cwd=self.directory, **options))
        self.addCleanup(process.kill)
        return process

    def start_python(self, program, *arguments):
        return self.start(sys.executable, program, *arguments)

    def start_dev(self, *flags, **options):
        dev = self.start("pyramid", "dev", "--segment-bytes=16MiB", "--output=json", *flags, stdout=subprocess.PIPE, **options)
        self.dev = json.loads(dev.stdout.readline() or self.fail(self.logged()))
        return dev

    def run_command(self, *command, **options):
        return subprocess.run(command, cwd=self.directory, capture_output=True, text=True, **options)

    def pyramid(self, *arguments, **options):
        result = self.run_command("pyramid", *arguments, **options)
        self.assertEqual(result.returncode, 0, result)
        return result.stdout

    def demo_path(self):
        """Returns a PATH with the programs of `make demo` in place of the complete ones."""
        complete = Path(shutil.which("pyramid")).parent
        demo = complete.with_name("demo")
        self.assertTrue((demo / "pyramid").exists(), "build the demo's programs with `make build-with-demo`")
        self.assertIn("this build lacks Kubernetes", self.run_command(demo / "pyramid", "--help").stdout)
        return self.path_with(demo)

    def path_with(self, programs):
        """Returns a PATH with the programs of this directory in place of those of the build."""
        complete = Path(shutil.which("pyramid")).parent
        others = [it for it in os.environ["PATH"].split(":") if it != str(complete)]
        return ":".join([str(programs), str(Path(sys.executable).parent), *others])

    def reset_database(self, db):
        """Leaves only Pyramid's migration in a PostgreSQL database."""
        db.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        db.execute(self.pyramid("sql", "postgresql"))

    def records(self, stream):
        return [json.loads(line) for line in self.pyramid("stream", "read", stream, "--output=json").splitlines()]

    def import_records(self, stream, records):
        """Appends whole records in their JSON form, as the lines of an export."""
        end = {"export": "end", "first_offset": 0, "next_offset": len(records), "line_count": len(records) + 2}
        lines = map(json.dumps, [{"export": "start", "stream": stream}, *records, end])
        self.pyramid("stream", "append", stream, "--import", f"--producer={uuid.uuid4()}", input="\n".join(lines))

    def wait_applied(self, stream):
        """Waits until all applications have the whole stream."""
        def is_applied():
            end = self.api.get(f"/streams/{stream}").json()["next"]
            return self.api.get(f"/streams/{stream}/applied", params={"position": end}).is_success

        self.until(f"{stream} is applied", is_applied)

    def logged(self):
        return (self.directory / "log").read_text()

    def until(self, what, condition):
        deadline = time.monotonic() + self.deadline_seconds
        while not (value := condition()):
            self.assertLess(time.monotonic(), deadline, f"timed out waiting until {what}\n{self.logged()[-3000:]}")
            time.sleep(self.poll_seconds)
        return value
